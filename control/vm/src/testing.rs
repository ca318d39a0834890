//! Helpers for the tests of this crate.
#![allow(clippy::unwrap_used)]

use files::layout::Layout;

/// A new control directory.
pub(crate) fn cluster() -> (tempfile::TempDir, Layout) {
    let dir = tempfile::tempdir().unwrap();
    files::layout::create(dir.path(), &[queue::paths::create, crate::paths::create]).unwrap();
    let layout = Layout::new(dir.path());
    (dir, layout)
}

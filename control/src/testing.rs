//! Helpers for the tests of this crate.
#![allow(clippy::unwrap_used)]

use files::layout::Layout;
use plan::JobId;
use queue::submission::Spec;

/// A new control directory.
pub(crate) fn cluster() -> (tempfile::TempDir, Layout) {
    let dir = tempfile::tempdir().unwrap();
    crate::init(dir.path()).unwrap();
    let layout = Layout::new(dir.path());
    (dir, layout)
}

/// The submission of a script without options.
pub(crate) fn spec(id: u64) -> Spec {
    Spec {
        id: JobId(id),
        name: "job.sh".into(),
        submitted_ms: 5,
        account: "sge".into(),
        script_file: "job.sh".into(),
        ..Spec::default()
    }
}

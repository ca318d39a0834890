//! Helpers for the tests of this crate.
#![allow(clippy::unwrap_used)]

use files::disk::Disk;
use files::drop_box;
use files::layout::Layout;
use plan::JobId;
use queue::claims;
use queue::paths::QueuePaths;
use queue::submission::{self, Spec};

/// A new control directory.
pub(crate) fn cluster() -> (tempfile::TempDir, Layout) {
    let dir = tempfile::tempdir().unwrap();
    crate::init(dir.path()).unwrap();
    let layout = Layout::new(dir.path());
    // Some tests lower the cluster version, at which this file does not exist.
    std::fs::remove_file(layout.config().join(plan::config::compatibility::FILE)).unwrap();
    (dir, layout)
}

/// Submits a script as `qsub` does, but syncs nothing.
pub(crate) fn submit(layout: &Layout) -> JobId {
    let id = claims::claim(layout).unwrap();
    let bytes = submission::encode(&spec(id.0), b"true\n").unwrap();
    assert!(drop_box::publish(&Disk::default(), &layout.submitted(id), &bytes, |_| Ok(())).unwrap());
    id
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

//! Helpers for the tests of this crate.
#![allow(clippy::unwrap_used)]

use files::disk::Disk;
use files::drop_box;
use files::layout::Layout;
use files::user_key::UserKey;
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

/// A signed submission.
pub(crate) fn signed(layout: &Layout, spec: &Spec) -> Vec<u8> {
    submission::encode_signed(spec, b"true\n", &UserKey::own(&layout.keys()).unwrap()).unwrap()
}

/// Submits a script as `qsub` does.
pub(crate) fn submit(layout: &Layout) -> JobId {
    let claim = claims::Claim::new(layout).unwrap();
    claim.fill(&Disk::default(), layout, &signed(layout, &spec(claim.id.0))).unwrap();
    claim.id
}

/// Submits a script as `qsub` does below cluster version 4, but syncs nothing.
pub(crate) fn submit_unsigned(layout: &Layout) -> JobId {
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

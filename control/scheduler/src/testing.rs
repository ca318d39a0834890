//! Helpers for the tests of this crate.
#![allow(clippy::unwrap_used)]

use files::disk::Disk;
use files::layout::Layout;
use files::sealed::{self, Kind};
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
    // Some tests lower the cluster version, at which the stock file of version 5 is refused.
    configure(&layout, "");
    (dir, layout)
}

/// Replaces `scheduler.toml`.
pub(crate) fn configure(layout: &Layout, policy: &str) {
    let path = layout.config().join(plan::config::policy::FILE);
    files::publish(&path, policy.as_bytes(), 0o644).unwrap();
    files::saved::mark(&path, policy.as_bytes());
}

/// A signed submission.
pub(crate) fn signed(layout: &Layout, spec: &Spec) -> Vec<u8> {
    let key = UserKey::own(&layout.keys()).unwrap();
    submission::encode(spec, b"true\n", &key).unwrap()
}

/// A submission of format 2, which has no signature.
pub(crate) fn unsigned(id: u64) -> Vec<u8> {
    let content = format!("{}\ntrue\n", serde_json::to_string(&spec(id)).unwrap());
    sealed::seal(Kind { name: "submission", version: 2 }, content.as_bytes())
}

/// Submits a script as `qsub` does.
pub(crate) fn submit(layout: &Layout) -> JobId {
    let claim = claims::Claim::new(layout).unwrap();
    claim.fill(&Disk::default(), layout, &signed(layout, &spec(claim.id.0))).unwrap();
    claim.id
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

//! Takes the records that users hand to the scheduler out of those users' quotas.
//!
//! 1. Each kind of record has a separate quota. A user whose files or submissions have used up theirs can therefore still
//!    delete a job and stop a VM (`tests`: `a_full_quota_blocks_no_command`).

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use files::disk;
use files::layout::{Layout, exists};
use files::version::SEPARATE_QUOTAS;
use files::{At, Result};
use queue::paths::QueuePaths;
use rustix::fs::{OFlags, XattrFlags};
use rustix::io::Errno;
use vm::paths::VmPaths;

use super::Master;

/// The attribute that puts a directory into a separate quota. The quota's number follows.
const ATTRIBUTE: &str = "user.brickyard.quota.separate.";
/// What each user may have of each kind.
const LIMITS: &str = "bytes=4294967296 files=1000000";
/// Exists in `master` once the users' directories of steps have their quota.
const STEPS_MARKER: &str = "separate-quotas";

/// The kinds of record, by the numbers of their quotas.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Submissions = 1,
    Commands = 2,
    Steps = 3,
}

impl Master {
    /// Gives the directories their quotas, if the cluster version allows that. The cleanup repeats it after a failure.
    pub(super) fn separate_quotas(&mut self) {
        if self.cluster_version < SEPARATE_QUOTAS || self.has_separate_quotas {
            return;
        }
        match separate(&self.layout) {
            Ok(()) => self.has_separate_quotas = true,
            Err(error) => tracing::warn!(%error, "a user whose quota is full may be unable to delete jobs"),
        }
    }
}

fn separate(layout: &Layout) -> Result<()> {
    // A user who runs the whole cluster has no other users to keep apart, and cannot set quotas.
    if !rustix::process::geteuid().is_root()
        || !disk::is_on_fuse(&open(&layout.ids())?).at("examine", layout.root())?
    {
        return Ok(());
    }
    for (dir, kind) in [
        (layout.ids(), Kind::Submissions),
        (layout.keys(), Kind::Submissions),
        (layout.incoming(), Kind::Commands),
        (layout.vm_requests(), Kind::Commands),
        (layout.streams(), Kind::Steps),
        (layout.steps(), Kind::Steps),
    ] {
        set(&open(&dir)?, kind).at("set the quota of", &dir)?;
    }
    let marker = layout.master().join(STEPS_MARKER);
    if exists(&marker)? {
        return Ok(());
    }
    // A user's directory of steps lasts, and may be older than the quota. What users have put there may be anything.
    for name in disk::names(&layout.steps())? {
        let dir = layout.steps().join(name);
        if let Err(error) =
            open(&dir).and_then(|opened| set(&opened, Kind::Steps).at("set the quota of", &dir))
        {
            tracing::debug!(%error, "an entry stays in its owner's quota");
        }
    }
    disk::publish(&marker, b"", 0o644)
}

fn open(dir: &Path) -> Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW;
    File::options().read(true).custom_flags(flags.bits().cast_signed()).open(dir).at("open", dir)
}

fn set(dir: &File, kind: Kind) -> Result<(), Errno> {
    rustix::fs::fsetxattr(dir, format!("{ATTRIBUTE}{}", kind as u8), LIMITS.as_bytes(), XattrFlags::empty())
}

//! Decides from which time `--keep` counts back. A mount gives its files the cluster's time, whatever the local clock says.
//!
//! 1. A local clock that is ahead removes no recent version (`a_clock_that_is_ahead_removes_no_recent_version`).

use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use jiff::Timestamp;
use rustix::fs::{self, Mode, OFlags};
use trees::Node;

use super::BackupOptions;

/// How far the local clock may be ahead of the cluster's.
const CLOCK_AHEAD_MAX_S: i64 = 600;

/// The local time, limited by a time that the cluster has reached. `newest_change_s` is the newest change time that the
/// run has seen.
pub(super) fn confirmed_now(options: &BackupOptions, newest_change_s: i64) -> Result<Timestamp> {
    let source = Node::open_directory(&options.source)?;
    // A file without a name does not change its directory.
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let reached_s = match fs::openat(&source.fd, ".", flags, Mode::empty()) {
        Ok(file) => Node::new(file)?.meta.ctime(),
        // The directory is not writable, or the kernel is too old. An earlier time only delays the removal.
        Err(_) => newest_change_s.max(source.meta.ctime()),
    };
    Ok(Timestamp::from_second(options.now.as_second().min(reached_s.saturating_add(CLOCK_AHEAD_MAX_S)))?)
}

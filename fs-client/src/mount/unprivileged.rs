//! What a user other than root needs in order to mount and unmount: `/dev/fuse` and `fusermount3`.

use std::io;
use std::path::Path;
use std::process::Command;

use super::kernel;
use crate::error::MountProblem;

fn fusermount() -> Command {
    // `fuser` honours the same variable when it mounts.
    Command::new(std::env::var_os("FUSERMOUNT_PATH").unwrap_or_else(|| "fusermount3".into()))
}

/// Checks that this user can mount.
pub(super) fn check() -> Result<(), MountProblem> {
    if let Err(error) = kernel::open_device() {
        return Err(MountProblem::System(format!(
            "/dev/fuse cannot be opened: {error}; ask root for 'chmod 666 /dev/fuse', or run this with sudo"
        )));
    }
    fusermount().arg("--version").output().map(drop).map_err(|_| MountProblem::NotRoot)
}

/// Unmounts one of this user's mounts. With `detach` it may still be in use.
pub(super) fn unmount(path: &Path, detach: bool) -> io::Result<()> {
    let output = fusermount().arg(if detach { "-uz" } else { "-u" }).arg("--").arg(path).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim_end().to_owned()))
}

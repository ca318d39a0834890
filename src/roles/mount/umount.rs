//! `umount.fuse.brickyard`: makes `umount` wait for the mount's last flush. The kernel does not wait for a FUSE filesystem.
//!
//! The helper holds a private clone of the mount while `umount` removes the visible one. No program can write after
//! that, so a flush through the clone is the last one.

use std::ffi::OsString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use cli::launch::mount::{MountArgs, UMOUNT_PROGRAM};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

/// With these flags it does not wait: lazy, forced, and in another mount namespace.
const AT_ONCE: [&str; 3] = ["-l", "-f", "-N"];

/// Records a mount in libmount's table, as a network filesystem. Without a record `umount` takes the type from `statfs`,
/// which is `fuse`, and misses this helper.
pub(super) fn register(options: &MountArgs) -> Result<()> {
    let (mut mount, mountpoint) = (Command::new("mount"), options.mountpoint.canonicalize()?);
    mount.args(["--fake", "--internal-only", "--no-canonicalize"]);
    if options.bind_root {
        // A record applies only if it has the mount's root. libmount looks that up for a bind mount.
        mount.args(["-o", "bind,_netdev", "--"]).arg(&mountpoint);
    } else {
        mount.args(["-t", "fuse.brickyard", "-o", "_netdev", "--", options.source.as_str()]);
    }
    let status = mount.arg(mountpoint).status().context("cannot run mount")?;
    ensure!(status.success(), "`mount --fake` has failed");
    Ok(())
}

/// The entry point. `umount(8)` passes the mount point first, and then its flags.
pub fn main(args: Vec<OsString>) -> ExitCode {
    unmount(&args).unwrap_or_else(|error| super::fail(&error))
}

fn unmount(args: &[OsString]) -> Result<ExitCode> {
    let Some((mountpoint, flags)) = args.split_first() else {
        bail!("usage: {UMOUNT_PROGRAM} MNT [FLAGS of umount]")
    };
    let waits = !flags.iter().any(|flag| AT_ONCE.iter().any(|name| flag == name));
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    // Only root can clone a mount. Other users unmount without the wait.
    let clone = waits.then(|| open_tree(rustix::fs::CWD, mountpoint, how).ok()).flatten();
    // -i skips this helper. -c avoids a request to the filesystem, and only root may use it.
    let own = if rustix::process::geteuid().is_root() { "-ic" } else { "-i" };
    let status = Command::new("umount").arg(own).args(args).status().context("cannot run umount")?;
    if !status.success() {
        return Ok(status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .map_or(ExitCode::FAILURE, ExitCode::from));
    }
    clone.as_ref().map(flush).transpose().with_context(|| {
        format!(
            "{} is unmounted, but not all of its data is stored; see the mount's log",
            mountpoint.display()
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

fn flush(mount: &OwnedFd) -> Result<(), Errno> {
    match rustix::fs::getxattr(
        format!("/proc/self/fd/{}", mount.as_raw_fd()),
        fs_client::SYNC_XATTR,
        &mut [0u8; 0],
    ) {
        // A dead mount has nothing to flush, and one of an older version lacks the attribute.
        Ok(_) | Err(Errno::NOTCONN | Errno::NODATA) => Ok(()),
        Err(error) => Err(error),
    }
}

//! What a user other than root needs in order to mount and unmount: `/dev/fuse` and `fusermount3`.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::device;
use crate::error::MountProblem;

fn fusermount() -> Command {
    Command::new(std::env::var_os("FUSERMOUNT_PATH").unwrap_or_else(|| "fusermount3".into()))
}

/// Checks that this user can mount.
pub(in crate::mount) fn check() -> Result<(), MountProblem> {
    if let Err(error) = device::open() {
        return Err(MountProblem::System(format!(
            "/dev/fuse cannot be opened: {error}; ask root for 'chmod 666 /dev/fuse', or run this with sudo"
        )));
    }
    fusermount().arg("--version").output().map(drop).map_err(|_| MountProblem::NotRoot)
}

/// Mounts at `path`, and returns the device on which the requests arrive.
pub(super) fn mount(path: &Path, options: &str) -> io::Result<OwnedFd> {
    // The program sends the device over the socket that the variable names.
    let (ours, theirs) = UnixStream::pair()?;
    run(fusermount()
        .env("_FUSE_COMMFD", "0")
        .stdin(OwnedFd::from(theirs))
        .args(["-o", options, "--"])
        .arg(path))?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(&ours, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let device = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    device.ok_or_else(|| io::Error::other("fusermount3 has returned no device"))
}

/// Unmounts one of this user's mounts. With `detach` it may still be in use.
pub(in crate::mount) fn unmount(path: &Path, detach: bool) -> io::Result<()> {
    run(fusermount().arg(if detach { "-uz" } else { "-u" }).arg("--").arg(path))
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim_end().to_owned()))
}

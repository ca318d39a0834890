//! Mounts the filesystem: with `mount(2)` as root, and through `fusermount3` as any other user.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;

use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, UnmountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};

use super::device::{self, Device};
use super::init::{Agreed, InitOptions};
use super::queue::{Queue, Ring};
use super::unprivileged;

/// The subtype in the mount table: `fuse.brickyard`.
const SUBTYPE: &str = "brickyard";

/// The mount flags that `fusermount3` accepts, with its name for each. It always sets `nodev` and `nosuid`.
const USER_FLAGS: [(MountFlags, &str); 9] = [
    (MountFlags::NODEV, "nodev"),
    (MountFlags::NOSUID, "nosuid"),
    (MountFlags::NOEXEC, "noexec"),
    (MountFlags::SYNCHRONOUS, "sync"),
    (MountFlags::DIRSYNC, "dirsync"),
    (MountFlags::NOSYMFOLLOW, "nosymfollow"),
    (MountFlags::NOATIME, "noatime"),
    (MountFlags::NODIRATIME, "nodiratime"),
    (MountFlags::RDONLY, "ro"),
];

/// How to mount.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct Options<'a> {
    /// The source that `/proc/mounts` shows.
    pub(in crate::mount) source: &'a str,
    /// See `mount(8)`.
    pub(in crate::mount) flags: MountFlags,
    /// Whether other users than the mounting one have access. Only root may set it.
    pub(in crate::mount) allow_other: bool,
    /// Options for the security module, such as `context="..."`. Only root may set them.
    pub(in crate::mount) contexts: &'a [String],
}

/// A mount whose request loop has not started yet.
pub(in crate::mount) struct Connection {
    pub(super) device: Device,
    pub(super) wanted: InitOptions,
    pub(super) agreed: Agreed,
    /// One for each CPU, or none.
    pub(super) queues: Vec<(Queue, Ring)>,
}

/// Mounts at `path` and answers the kernel's `INIT`.
///
/// # Errors
/// The system refuses the mount, or the kernel is too old. Nothing stays mounted then.
pub(in crate::mount) fn attach(
    path: &Path,
    options: Options<'_>,
    wanted: InitOptions,
) -> io::Result<Connection> {
    let is_root = rustix::process::geteuid().is_root();
    let device =
        if is_root { mount(path, options)? } else { unprivileged::mount(path, &user_options(options))? };
    let device = Device::of(device);
    let (agreed, queues) = wanted.negotiate(&device).inspect_err(|_| {
        let removed = if is_root {
            rustix::mount::unmount(path, UnmountFlags::DETACH).map_err(io::Error::from)
        } else {
            unprivileged::unmount(path, true)
        };
        if let Err(error) = removed {
            tracing::warn!(%error, "could not remove a mount whose negotiation failed");
        }
    })?;
    Ok(Connection { device, wanted, agreed, queues })
}

/// The last argument of `mount(2)`.
fn mount_data(device: RawFd, options: Options<'_>) -> String {
    let gid = rustix::process::getegid().as_raw();
    // With `default_permissions` the kernel checks owner, mode and ACL.
    let own =
        format!("fd={device},rootmode=40000,user_id=0,group_id={gid},default_permissions,subtype={SUBTYPE}");
    let more = options
        .allow_other
        .then_some("allow_other")
        .into_iter()
        .chain(options.contexts.iter().map(String::as_str));
    more.fold(own, |data, option| format!("{data},{option}"))
}

/// Mounts at `path`, and returns the device on which the requests arrive.
fn mount(path: &Path, options: Options<'_>) -> io::Result<OwnedFd> {
    let device = device::open()?;
    let data = CString::new(mount_data(device.as_raw_fd(), options))?;
    rustix::mount::mount(options.source, path, "fuse", options.flags, data.as_c_str())?;
    Ok(device)
}

/// Makes a detached mount with the source `dead`, on which every call fails.
pub(in crate::mount) fn dead_mount() -> io::Result<OwnedFd> {
    let device = device::open()?;
    let options = Options { source: "dead", flags: MountFlags::empty(), allow_other: true, contexts: &[] };
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", options.source)?;
    for option in mount_data(device.as_raw_fd(), options).split(',') {
        match option.split_once('=') {
            Some((key, value)) => fsconfig_set_string(&context, key, value)?,
            None => fsconfig_set_flag(&context, option)?,
        }
    }
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

/// The options of `fusermount3`.
fn user_options(options: Options<'_>) -> String {
    let source = options.source.replace('\\', "\\\\").replace(',', "\\,");
    let flags = USER_FLAGS.iter().filter(|(flag, _)| options.flags.contains(*flag));
    let own = format!("fsname={source},subtype={SUBTYPE},default_permissions");
    flags.fold(own, |all, (_, name)| format!("{all},{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_stays_one_option() {
        let options =
            Options { source: r"a,b\:/", flags: MountFlags::RDONLY, allow_other: false, contexts: &[] };
        assert_eq!(user_options(options), r"fsname=a\,b\\:/,subtype=brickyard,default_permissions,ro");
    }

    #[test]
    fn contexts_reach_the_kernel() {
        let contexts = ["context=\"system_u:object_r:nfs_t:s0:c1,c2\"".to_owned()];
        let options =
            Options { source: "", flags: MountFlags::empty(), allow_other: true, contexts: &contexts };
        assert!(mount_data(3, options).ends_with(&format!(",allow_other,{}", contexts[0])));
    }
}

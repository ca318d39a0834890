//! Mounts the filesystem and negotiates the FUSE features, both through `fuser`.
//!
//! The resulting descriptor goes to this crate's own request loop ([`mod@super::serve`]).
//!
//! | caller | mount | negotiation |
//! |---|---|---|
//! | root | `mount(2)`, called here because `fuser` cannot pass `nodiratime` and `nosymfollow` | `fuser` |
//! | other users | `fuser`, through `fusermount3` | `fuser` |

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::mpsc;

use fuser::{InitFlags, KernelConfig, MountOption, Session, SessionACL};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};

use super::device::{self, Device};

/// The subtype in the mount table: `fuse.brickyard`.
const SUBTYPE: &str = "brickyard";
/// The oldest minor version of FUSE 7 that is supported: Linux 5.4.
const OLDEST_MINOR: u32 = 31;
/// From this minor version on (Linux 5.10), an invalidation also voids replies that the kernel has not processed yet.
const RELIABLE_INVALIDATION_MINOR: u32 = 32;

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

/// The features and limits to request from the kernel.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct InitOptions {
    /// Largest payload of one request, in bytes.
    pub(in crate::mount) max_write: u32,
    /// Most background requests in flight.
    pub(in crate::mount) max_background: u16,
    /// The kernel forwards lock requests instead of handling them locally.
    pub(in crate::mount) asks_for_locks: bool,
    /// Threads that read requests.
    pub(in crate::mount) threads: usize,
}

impl InitOptions {
    pub(super) fn flags(self) -> InitFlags {
        // Without ATOMIC_O_TRUNC the kernel truncates in a request of its own. Without HANDLE_KILLPRIV_V2 it asks for a
        // file's capabilities before each write, and the mount can hold the write back there.
        let mut flags = InitFlags::FUSE_ASYNC_READ
            // The kernel would clear set-ID bits by sending a whole mode, which can undo another machine's `chmod`.
            | InitFlags::FUSE_HANDLE_KILLPRIV
            // The kernel then asks for the attributes before each read.
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_EXPORT_SUPPORT
            | InitFlags::FUSE_BIG_WRITES
            // The umask does not apply in a directory with a default ACL.
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_MAX_PAGES
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            // A link's target never changes, and no inode number is used twice.
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_SETXATTR_EXT
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        flags.set(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS, self.asks_for_locks);
        flags
    }

    fn negotiate(self, kernel: &mut KernelConfig) -> io::Result<Agreed> {
        let fuser::Version(major, minor) = kernel.kernel_abi();
        if (major, minor) < (7, OLDEST_MINOR) {
            return Err(io::Error::other(format!(
                "the kernel speaks version {major}.{minor} of FUSE, and 7.{OLDEST_MINOR} is needed: use Linux 5.4 or a later one"
            )));
        }
        let flags = self.flags() & kernel.capabilities();
        let refused = |what: String| io::Error::other(format!("FUSE negotiation failed: {what}"));
        kernel.add_capabilities(flags).map_err(|flags| refused(format!("{flags:?} not available")))?;
        kernel.set_max_write(self.max_write).map_err(|most| refused(format!("max_write must be {most}")))?;
        kernel
            .set_max_background(self.max_background.max(1))
            .map_err(|_| refused("max_background".into()))?;
        tracing::debug!(minor, ?flags, "negotiated with the kernel");
        Ok(Agreed { flags, reliable_invalidation: minor >= RELIABLE_INVALIDATION_MINOR })
    }
}

/// The result of the negotiation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Agreed {
    pub(super) flags: InitFlags,
    /// See [`RELIABLE_INVALIDATION_MINOR`].
    pub(super) reliable_invalidation: bool,
}

/// A `fuser` filesystem that handles `INIT` and nothing else.
#[derive(Debug)]
pub(super) struct Handshake {
    wanted: InitOptions,
    outcome: mpsc::Sender<Agreed>,
}

impl fuser::Filesystem for Handshake {
    fn init(&mut self, _: &fuser::Request, kernel: &mut KernelConfig) -> io::Result<()> {
        self.outcome.send(self.wanted.negotiate(kernel)?).map_err(io::Error::other)
    }
}

/// A mount whose request loop has not started yet.
#[derive(Debug)]
pub(in crate::mount) struct Connection {
    pub(super) device: Device,
    pub(super) wanted: InitOptions,
    pub(super) agreed: Agreed,
    /// Must outlive the request loop: dropping it removes a live mount that `fusermount3` made.
    pub(super) session: Session<Handshake>,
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
    let (outcome, agreed) = mpsc::channel();
    let handshake = Handshake { wanted, outcome };
    let session = if rustix::process::geteuid().is_root() {
        mount_as_root(path, options, handshake)?
    } else {
        mount_as_user(path, options, handshake)?
    };
    let agreed = agreed.try_recv().map_err(io::Error::other)?;
    Ok(Connection { device: Device::of(session.as_fd().try_clone_to_owned()?), wanted, agreed, session })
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

fn mount_as_root(path: &Path, options: Options<'_>, handshake: Handshake) -> io::Result<Session<Handshake>> {
    let device = mount(path, options)?;
    Session::from_fd(handshake, device, SessionACL::All, fuser::Config::default()).inspect_err(|_| {
        if let Err(error) = rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH) {
            tracing::warn!(%error, "could not remove a mount whose negotiation failed");
        }
    })
}

fn mount_as_user(path: &Path, options: Options<'_>, handshake: Handshake) -> io::Result<Session<Handshake>> {
    let flags = USER_FLAGS.iter().filter(|(flag, _)| options.flags.contains(*flag));
    let mut config = fuser::Config::default();
    config.mount_options = flags.map(|(_, name)| MountOption::CUSTOM((*name).to_owned())).collect();
    config.mount_options.extend([
        MountOption::FSName(options.source.to_owned()),
        MountOption::Subtype(SUBTYPE.to_owned()),
        MountOption::DefaultPermissions,
    ]);
    Session::new(handshake, path, &config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_reach_the_kernel() {
        let contexts = ["context=\"system_u:object_r:nfs_t:s0:c1,c2\"".to_owned()];
        let options =
            Options { source: "", flags: MountFlags::empty(), allow_other: true, contexts: &contexts };
        assert!(mount_data(3, options).ends_with(&format!(",allow_other,{}", contexts[0])));
    }
}

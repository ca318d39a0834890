//! Finds, validates and unmounts mount points.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, UnmountFlags, move_mount};

use super::SharedPath;
use super::kernel::{self, unprivileged};
use super::table::{self, FS_TYPE, Listed, mounted_at};
use crate::error::{Error, MountProblem};

/// The mount point of a Brickyard mount.
#[derive(Debug, Clone)]
pub(crate) struct MountPoint {
    pub(crate) path: SharedPath,
    /// `major:minor`, as the kernel's directories name it.
    device: String,
}

/// Recent kernels can abort a mount because of one late reply, and a wait for a lock or a watch has no time limit.
pub(crate) fn warn_of_request_timeout() {
    for setting in ["default_request_timeout", "max_request_timeout"] {
        if std::fs::read(format!("/proc/sys/fs/fuse/{setting}")).is_ok_and(|value| value.trim_ascii() != b"0")
        {
            tracing::warn!(
                "fs.fuse.{setting} is set, so a long wait for a lock or a server ends this mount; set it to 0 and mount again"
            );
        }
    }
}

/// The absolute path. It does not access the last component, which may be a mount that hangs.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            Ok(parent.canonicalize()?.join(name))
        }
        _ => path.canonicalize(),
    }
}

/// Like [`absolute`], but follows symbolic links at the end. Reading a link does not access the mount that it points
/// to.
pub(super) fn follow_links(path: &Path) -> io::Result<PathBuf> {
    /// As in the kernel.
    const LINKS_MAX: usize = 40;
    let mut path = absolute(path)?;
    for _ in 0..LINKS_MAX {
        let Ok(target) = path.read_link() else { break };
        path = absolute(&path.with_file_name("").join(target))?;
    }
    Ok(path)
}

/// The absolute path of an existing Brickyard mount, for a remount.
///
/// # Errors
/// [`MountProblem::NotMounted`], among others.
pub(crate) fn find(wanted: &Path) -> Result<PathBuf, Error> {
    let failed = |problem| Error::MountPoint { path: wanted.to_owned(), problem };
    let path = absolute(wanted).map_err(|error| failed(MountProblem::System(error.to_string())))?;
    match mounted_at(&path) {
        Some(listed) if listed.fs_type == FS_TYPE => Ok(path),
        _ => Err(failed(MountProblem::NotMounted)),
    }
}

/// The Brickyard mount that contains a path. The path need not exist yet.
pub fn mount_that_has(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let meta = path.ancestors().find_map(|there| std::fs::metadata(there).ok())?;
    let device = format!("{}:{}", rustix::fs::major(meta.dev()), rustix::fs::minor(meta.dev()));
    let ours = |listed: &Listed| listed.device == device && listed.fs_type == FS_TYPE;
    table::read().into_iter().find(ours).map(|listed| listed.path)
}

/// Validates a mount point, removes dead mounts from it, and returns its absolute path.
pub(crate) fn prepare(wanted: &Path, allow_non_empty: bool) -> Result<PathBuf, Error> {
    let failed = |problem| Error::MountPoint { path: wanted.to_owned(), problem };
    if !Path::new("/dev/fuse").exists() {
        return Err(failed(MountProblem::NoFuse));
    }
    if !rustix::process::geteuid().is_root() {
        unprivileged::check().map_err(failed)?;
    }
    let system = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => failed(MountProblem::Missing),
        io::ErrorKind::NotADirectory => failed(MountProblem::NotDirectory),
        _ => failed(MountProblem::System(error.to_string())),
    };
    let path = follow_links(wanted).map_err(system)?;
    // Repeated crashes may have stacked several dead mounts.
    for _ in 0..16 {
        let Some(listed) = mounted_at(&path).filter(|listed| listed.fs_type == FS_TYPE) else { break };
        // The kernel never answers `statfs` from its cache. If the mount's process is dying, the call returns when the
        // kernel has aborted the connection.
        match rustix::fs::statfs(&path) {
            Ok(_) => return Err(failed(MountProblem::AlreadyMounted)),
            Err(Errno::NOTCONN | Errno::CONNABORTED) => {
                tracing::warn!(mountpoint = %path.display(), device = listed.device,
                    "unmounting a mount whose process has died");
                match unmount(&path, UnmountFlags::DETACH) {
                    // The dead mount's keeper has unmounted it.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                    unmounted => unmounted.map_err(system)?,
                }
            }
            Err(error) => return Err(failed(MountProblem::DeadForeign(error.to_string()))),
        }
    }
    let path = match path.canonicalize() {
        Ok(path) => path,
        Err(error) if error.raw_os_error() == Some(Errno::NOTCONN.raw_os_error()) => {
            return Err(failed(MountProblem::DeadForeign(error.to_string())));
        }
        Err(error) => return Err(system(error)),
    };
    if mounted_at(&path).is_some_and(|listed| listed.fs_type == FS_TYPE) {
        return Err(failed(MountProblem::AlreadyMounted));
    }
    if !path.metadata().map_err(system)?.is_dir() {
        return Err(failed(MountProblem::NotDirectory));
    }
    let empty = path.read_dir().map_err(system)?.next().is_none();
    if !empty && !allow_non_empty {
        return Err(failed(MountProblem::NotEmpty));
    }
    if !rustix::process::geteuid().is_root()
        && rustix::fs::access(&path, rustix::fs::Access::WRITE_OK).is_err()
    {
        return Err(failed(MountProblem::System("this user has no write access to the mount point".into())));
    }
    Ok(path)
}

/// See [`Mount::mark_if_dead`](super::Mount::mark_if_dead).
pub(crate) fn mark_if_dead(path: &Path) -> io::Result<bool> {
    if MountPoint::of_mount(path).is_none() {
        return Ok(false);
    }
    // The descriptor keeps naming this mount, even if a new one takes its place meanwhile.
    let root = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    if !matches!(rustix::fs::fstatfs(&root), Err(Errno::NOTCONN | Errno::CONNABORTED)) {
        return Ok(false);
    }
    let marker = kernel::dead_mount()?;
    let from_descriptor = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    let beneath = MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_BENEATH;
    // With the marker beneath the old mount, the local directory never shows. Linux before 6.5 refuses that.
    let is_placed = move_mount(&marker, "", &root, "", from_descriptor | beneath).is_ok();
    match rustix::mount::unmount(format!("/proc/self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
        Ok(()) if !is_placed => move_mount(&marker, "", CWD, path, from_descriptor)?,
        Ok(()) => {}
        // Another process has unmounted it.
        Err(Errno::INVAL) => return Ok(is_placed),
        Err(error) => return Err(error.into()),
    }
    Ok(true)
}

fn unmount(path: &Path, flags: UnmountFlags) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return unprivileged::unmount(path, flags.contains(UnmountFlags::DETACH));
    }
    Ok(rustix::mount::unmount(path, flags | UnmountFlags::NOFOLLOW)?)
}

impl MountPoint {
    pub(crate) fn new(path: PathBuf, device: String) -> Self {
        Self { path: SharedPath::new(path), device }
    }

    /// The Brickyard mount at a path.
    pub(crate) fn of_mount(path: &Path) -> Option<Self> {
        let listed = mounted_at(path).filter(|listed| listed.fs_type == FS_TYPE)?;
        Some(Self::new(path.to_owned(), listed.device))
    }

    pub(crate) fn device(&self) -> &str {
        &self.device
    }

    /// Whether the mount is still at its path.
    pub(crate) fn is_attached(&self) -> bool {
        mounted_at(&self.path).is_some_and(|listed| listed.device == self.device)
    }

    /// Unmounts, unless another mount has replaced this one.
    pub(crate) fn unmount(&self, flags: UnmountFlags) -> io::Result<()> {
        if self.is_attached() { unmount(&self.path, flags) } else { Ok(()) }
    }

    /// Aborts the FUSE connection, even if the mount is in use. It reaches the control files through a detached mount,
    /// so they need not be mounted already.
    pub(crate) fn abort(&self) -> io::Result<()> {
        use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
        let minor = self.device.rsplit(':').next().unwrap_or_default();
        if !rustix::process::geteuid().is_root() {
            // Only root can mount the control files, but those of a connection belong to its user.
            return std::fs::write(format!("/sys/fs/fuse/connections/{minor}/abort"), "1");
        }
        let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_create(context.as_fd())?;
        let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        let control = rustix::mount::fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        let abort = rustix::fs::openat(&control, format!("{minor}/abort"), flags, Mode::empty())?;
        rustix::io::write(&abort, b"1")?;
        Ok(())
    }

    /// Sets the kernel's read-ahead. A failure is harmless.
    pub(crate) fn set_readahead(&self, kib: u32) {
        let file = format!("/sys/class/bdi/{}/read_ahead_kb", self.device);
        if let Err(error) = std::fs::write(&file, kib.to_string()) {
            tracing::debug!(file, %error, "could not set the kernel's read-ahead");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Each kind of unusable mount point has its own error.
    #[test]
    fn unusable_mount_points_are_told_apart() {
        if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let problem = |path: &Path| match prepare(path, false) {
            Err(Error::MountPoint { problem, .. }) => Some(problem),
            _ => None,
        };
        assert_eq!(problem(&dir.path().join("missing")), Some(MountProblem::Missing));
        let file = dir.path().join("file");
        std::fs::write(&file, "x").unwrap();
        assert_eq!(problem(&file), Some(MountProblem::NotDirectory));
        assert_eq!(problem(dir.path()), Some(MountProblem::NotEmpty));
        assert!(prepare(dir.path(), true).is_ok());
        let empty = dir.path().join("empty");
        std::fs::create_dir(&empty).unwrap();
        assert_eq!(problem(&empty), None);
    }
}

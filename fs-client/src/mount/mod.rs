//! The FUSE mount. It translates the kernel's requests to calls of the library.
//!
//! 1. Every wait has a time limit. Stopping flushes, detaches, waits, and then aborts the connection
//!    (`stopping_ends_though_a_file_is_open`).
//! 2. The request threads never wait for the network. They reply from memory or pass the request to a task.
//! 3. An external `umount` ends the mount ([`Mount::wait`]; `umount_ends_the_mount`).

mod attributes;
mod caching;
mod changes;
mod check;
mod convert;
mod dir;
mod fs;
mod handles;
pub mod handover;
mod held;
mod io_limits;
mod json;
mod kernel;
mod lent;
mod load;
mod locks;
mod lookups;
mod permissions;
mod process;
mod root;
mod table;
mod tally;
pub mod volume;
mod workload;

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, join3};
use rustix::mount::{MountFlags, UnmountFlags};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use wire::id::Ino;
use wire::meta::FileKind;
use wire::status::FsError;

use self::check::MountPoint;
pub use self::check::mount_that_has;
pub use self::fs::SYNC_XATTR;
pub use self::kernel::{unpin_thread, watch_from, watch_position};
use self::root::Root;
use crate::client::Client;
use crate::config::MountConfig;
use crate::error::{Error, MountProblem};

/// The time limit of the kernel's handshake.
const HANDSHAKE: Duration = Duration::from_secs(20);

/// A mounted filesystem.
#[derive(Debug)]
pub struct Mount {
    client: Client,
    point: MountPoint,
    stop_timeout: Duration,
    adapter: Arc<fs::Adapter>,
    server: kernel::Server,
    /// A successor process serves the mount.
    is_handed_over: AtomicBool,
    /// Becomes true when the kernel has released the mount.
    ended: watch::Receiver<bool>,
    _watcher: Watcher,
}

/// The task that handles interrupted requests, follows what the kernel holds, and reports the load. Dropping this stops it.
#[derive(Debug)]
struct Watcher(AbortHandle);

impl Drop for Watcher {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Mount {
    /// Mounts at `mountpoint`, after removing any dead mount there.
    ///
    /// # Errors
    /// [`Error::MountPoint`] with the problem and its remedy, also if [`MountConfig::root`] does not exist.
    pub async fn start(client: Client, mountpoint: &Path, config: MountConfig) -> Result<Mount, Error> {
        Mount::start_boxed(client, mountpoint, config).await
    }

    /// The future is boxed so that the FUSE adapter is compiled here, and not in each caller.
    #[inline(never)]
    fn start_boxed(
        client: Client,
        mountpoint: &Path,
        config: MountConfig,
    ) -> BoxFuture<'_, Result<Mount, Error>> {
        Box::pin(Mount::attach_and_serve(client, mountpoint, config))
    }

    async fn attach_and_serve(
        client: Client,
        mountpoint: &Path,
        config: MountConfig,
    ) -> Result<Mount, Error> {
        let root = Root { ino: root(&client, &config.root).await?, is_bound: config.binds_root };
        let wanted = mountpoint.to_owned();
        let allow_non_empty = config.allow_non_empty;
        let checked = blocking(mountpoint, move || check::prepare(&wanted, allow_non_empty)).await??;
        let (done, ended) = watch::channel(false);
        let adapter = Arc::new(fs::Adapter::new(client, root, &config));
        let (path, handler) = (checked.clone(), adapter.clone());
        let (stop_timeout, readahead) = (config.stop_timeout, config.kernel_readahead_kib);
        let (point, server) = blocking(mountpoint, move || begin(handler, &path, &config, done)).await??;
        point.set_readahead(readahead);
        check::warn_of_request_timeout();
        tracing::info!(mountpoint = %point.path.display(), device = point.device(), io_uring = server.has_queues(), "mounted");
        Ok(Mount::of_parts((adapter, server), point, ended, stop_timeout))
    }

    fn of_parts(
        (adapter, server): (Arc<fs::Adapter>, kernel::Server),
        point: MountPoint,
        ended: watch::Receiver<bool>,
        stop_timeout: Duration,
    ) -> Mount {
        let (client, watched) = (adapter.client.clone(), point.clone());
        client.follow_mount(move || !watched.is_attached());
        let reporting = adapter.load.clone().keep_reporting(client.clone());
        let upkeep =
            join3(adapter.interrupts().clone().watch(), adapter.lent.clone().follow_holders(), reporting);
        let watcher = Watcher(client.runtime().spawn(upkeep).abort_handle());
        let is_handed_over = AtomicBool::new(false);
        Mount { client, point, stop_timeout, adapter, server, is_handed_over, ended, _watcher: watcher }
    }

    /// Runs the first checks of [`Mount::start`], for a caller that has other work to do before it mounts. It removes
    /// any dead mount at `mountpoint`. Blocks.
    ///
    /// # Errors
    /// [`Error::MountPoint`] with the problem and its remedy.
    pub fn check(mountpoint: &Path, config: &MountConfig) -> Result<(), Error> {
        check::prepare(mountpoint, config.allow_non_empty).map(drop)
    }

    /// Gives a mount whose process has died the source `dead`, and returns whether there was one. Calls on it go on failing,
    /// but `mount -a` no longer takes it for the mount of its line. Only root can do this. Blocks.
    ///
    /// # Errors
    /// The system refuses to unmount or to mount.
    pub fn mark_if_dead(mountpoint: &Path) -> std::io::Result<bool> {
        check::mark_if_dead(mountpoint)
    }

    /// Remounts `mountpoint` with the kernel flags of `config`, such as `read_only` and `no_dev`. Any process may be
    /// serving the mount, and its own settings do not change. Blocks.
    ///
    /// # Errors
    /// [`Error::MountPoint`] if no Brickyard filesystem is mounted there, or if the system refuses. It refuses
    /// `read_only` while a file is open for writing.
    pub fn change(mountpoint: &Path, config: &MountConfig) -> Result<(), Error> {
        let path = check::find(mountpoint)?;
        rustix::mount::mount_remount(&path, options(config).flags, c"").map_err(|error| {
            let problem = match error {
                rustix::io::Errno::BUSY => MountProblem::Busy,
                error => MountProblem::System(error.to_string()),
            };
            Error::MountPoint { path, problem }
        })
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.point.path
    }

    /// Waits until any process unmounts the filesystem.
    pub async fn wait(&self) {
        let mut ended = self.ended.clone();
        // The sender is gone only with the thread that serves the mount.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// Flushes and unmounts. A busy mount is detached, and its connection is aborted if it does not end in time. The
    /// client keeps running.
    ///
    /// # Errors
    /// Written data could not be made durable in time. The filesystem is unmounted anyway. After [`Error::Deadline`]
    /// the client keeps trying to write the data.
    pub async fn stop(&self) -> Result<(), Error> {
        self.adapter.handovers.end();
        let synced = self.sync().await;
        self.adapter.ending.send_replace(true);
        if !*self.ended.borrow() {
            self.unmount().await;
        }
        // The kernel may have written back dirty pages during the unmount.
        match (synced, self.sync().await) {
            (Err(Error::Deadline { .. }), Err(later)) => Err(later),
            (synced, rest) => synced.and(rest),
        }
    }

    async fn sync(&self) -> Result<(), Error> {
        match timeout(self.stop_timeout, self.client.sync_all()).await {
            Ok(result) => result,
            Err(_) => Err(Error::Deadline {
                what: "written data to become durable".to_owned(),
                waited_ms: self.stop_timeout.as_millis() as u64,
                last: "the bricks do not answer".to_owned(),
            }),
        }
    }

    async fn unmount(&self) {
        for flags in [UnmountFlags::empty(), UnmountFlags::DETACH] {
            let point = self.point.clone();
            let work = tokio::task::spawn_blocking(move || point.unmount(flags));
            match timeout(self.stop_timeout, work).await {
                Ok(Ok(Ok(()))) => break,
                Ok(Ok(Err(error))) => tracing::debug!(?flags, %error, "could not unmount"),
                Ok(Err(_)) | Err(_) => tracing::warn!(?flags, "unmounting takes too long"),
            }
        }
        if timeout(self.stop_timeout, self.wait()).await.is_ok() {
            return;
        }
        // A process still has a file open, or another mount namespace holds a copy.
        match self.point.abort() {
            Ok(()) => tracing::warn!("aborted a mount that was still in use"),
            Err(error) => {
                tracing::warn!(%error, "the mount is still in use, and cannot be aborted through /sys/fs/fuse")
            }
        }
        if timeout(Duration::from_secs(2), self.wait()).await.is_err() {
            tracing::warn!("the kernel has not released the mount; it ends with this process");
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if !*self.ended.borrow()
            && !self.is_handed_over.load(Ordering::Relaxed)
            && let Err(error) = self.point.unmount(UnmountFlags::DETACH)
        {
            tracing::debug!(%error, "could not detach a mount that was dropped");
        }
    }
}

/// The directory that becomes the mount's root.
async fn root(client: &Client, path: &Path) -> Result<Ino, Error> {
    let problem = match client.resolve(path.as_os_str().as_bytes(), true).await {
        Ok(attr) if attr.kind == FileKind::Directory => return Ok(attr.ino),
        Ok(_) | Err(Error::Fs(FsError::NotDirectory)) => MountProblem::RootNotDirectory,
        Err(Error::Fs(FsError::NotFound)) => MountProblem::RootMissing,
        Err(error) => return Err(error),
    };
    Err(Error::MountPoint { path: path.to_owned(), problem })
}

/// Runs work that may block on an unresponsive filesystem.
async fn blocking<T: Send + 'static>(
    mountpoint: &Path,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    match timeout(HANDSHAKE, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(_)) | Err(_) => Err(Error::MountPoint {
            path: mountpoint.to_owned(),
            problem: MountProblem::DeadForeign(format!("no reply for {} s", HANDSHAKE.as_secs())),
        }),
    }
}

fn options(config: &MountConfig) -> kernel::Options<'_> {
    let root = rustix::process::geteuid().is_root();
    let flags = [
        (!root || config.no_dev, MountFlags::NODEV),
        (!root || config.no_suid, MountFlags::NOSUID),
        (config.no_exec, MountFlags::NOEXEC),
        (config.sync, MountFlags::SYNCHRONOUS),
        (config.dir_sync, MountFlags::DIRSYNC),
        (config.no_symlink_follow, MountFlags::NOSYMFOLLOW),
        (config.no_atime, MountFlags::NOATIME),
        (config.no_dir_atime, MountFlags::NODIRATIME),
        (config.read_only, MountFlags::RDONLY),
    ];
    let flags =
        flags.into_iter().filter(|(is, _)| *is).fold(MountFlags::empty(), |all, (_, flag)| all | flag);
    kernel::Options { source: &config.source, flags, allow_other: config.allow_other && root, contexts: &[] }
}

/// Mounts and begins to serve; `done` becomes true when serving ends.
fn begin(
    adapter: Arc<fs::Adapter>,
    path: &Path,
    config: &MountConfig,
    done: watch::Sender<bool>,
) -> Result<(MountPoint, kernel::Server), Error> {
    let failed =
        |detail: String| Error::MountPoint { path: path.to_owned(), problem: MountProblem::System(detail) };
    let wanted = adapter.init_options(config.threads, config.max_background);
    let connection =
        kernel::attach(path, kernel::Options { contexts: &config.contexts, ..options(config) }, wanted)
            .map_err(|e| failed(refusal(&e)))?;
    let point =
        MountPoint::of_mount(path).ok_or_else(|| failed("it is not in the mount table".to_owned()))?;
    let calls = adapter.kernel.clone();
    calls.locate(&point.path, point.device());
    let interrupts = adapter.interrupts().clone();
    let done = move || {
        done.send_replace(true);
    };
    let bind = |server| if config.binds_root { root::bind(path).map(|()| server) } else { Ok(server) };
    let server = kernel::serve(connection, adapter, interrupts, done).and_then(bind).map_err(|error| {
        if let Err(error) = point.unmount(UnmountFlags::DETACH) {
            tracing::warn!(%error, "could not unmount after failing to serve the mount");
        }
        failed(error.to_string())
    })?;
    // The kernel gives a new root mode 0. A call whose reply a notification has voided would be checked against that.
    if let Err(error) = calls.fetch_root() {
        tracing::debug!(%error, "could not give the kernel the permissions of the root");
    }
    Ok((point, server))
}

/// Explains a failed mount. Root is denied only inside a container.
fn refusal(error: &std::io::Error) -> String {
    if error.kind() == std::io::ErrorKind::PermissionDenied && rustix::process::geteuid().is_root() {
        return format!(
            "{error}; a container needs --device /dev/fuse --cap-add SYS_ADMIN, and no policy that forbids mount(2)"
        );
    }
    error.to_string().trim_end().to_owned()
}

/// Paths are shared between the mount and its blocking helpers.
type SharedPath = Arc<PathBuf>;

//! Drops the kernel's pages, reads and refreshes its size of a file, and takes the lock that a change holds.
//!
//! FUSE has no message that lowers a size or ends a call. The mount therefore opens the file through its own private
//! directory (`fs/private.rs`), and makes system calls on it.
//!
//! 1. A thread that calls the mount has a descriptor table of its own. Otherwise it would keep `/dev/fuse` open after
//!    `kill -9`, and wait for ever for its reply. It can therefore neither log nor wake the runtime.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, statx};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use rustix::process::{PidfdFlags, PidfdGetfdFlags};
use wire::id::Ino;

use super::gate::Invalidation;
use super::notifier::Notifier;
use super::{cpus, device};
use crate::client::{Blocking, Kernel, Probe};
use crate::mount::root::{BOUND_NAME, Root};
use crate::mount::{process, table};

/// The name of the private directory.
pub(in crate::mount) const PRIVATE_NAME: &[u8] = &[b'#'; wire::meta::MAX_NAME_BYTES + 1];
/// The node id of the private directory. No inode and no watch has it.
pub(in crate::mount) const PRIVATE_NODE: u64 = u64::MAX >> 1;
pub(super) const BY_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
/// The longest wait for a probe's file. A lookup in the root waits for any call that changes the root.
const OPEN_LIMIT: Duration = Duration::from_secs(1);
/// The pause between two checks whether a drop waits for a page.
const POLL_PERIOD: Duration = Duration::from_micros(200);

/// The page cache of one mount.
#[derive(Debug)]
pub(in crate::mount) struct KernelPages {
    /// Set before the first request.
    pub(in crate::mount) notifier: OnceLock<Notifier>,
    point: OnceLock<Location>,
    root: Root,
    threads: OwnThreads,
}

/// Where the filesystem was mounted.
#[derive(Debug, Clone)]
struct Location {
    path: PathBuf,
    /// `major:minor`.
    device: String,
}

/// The threads that make calls on the mount.
#[derive(Debug, Clone, Default)]
struct OwnThreads(Arc<Mutex<HashSet<u32>>>);

impl OwnThreads {
    fn spawn(&self, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
        let threads = self.0.clone();
        Builder::new().spawn(move || {
            threads.lock().insert(this_thread());
            work();
            threads.lock().remove(&this_thread());
        })
    }
}

impl KernelPages {
    pub(in crate::mount) fn new(root: Root) -> Self {
        Self { notifier: OnceLock::new(), point: OnceLock::new(), root, threads: OwnThreads::default() }
    }

    /// Records the mount point and the device number, before the first request.
    pub(in crate::mount) fn locate(&self, path: &Path, device: &str) {
        self.point.get_or_init(|| Location { path: path.to_owned(), device: device.to_owned() });
    }

    /// The mount's `major:minor`.
    pub(in crate::mount) fn device(&self) -> &str {
        self.point.get().map_or("", |point| &point.device)
    }

    /// Makes the kernel write back the stores of mappings, as it does at any `close`. It keeps the pages of an unchanged
    /// file. Blocks.
    pub(in crate::mount) fn write_back(&self, ino: Ino) -> io::Result<()> {
        let threads = self.threads.clone();
        self.call_on_file(ino, move |file| {
            // The reply to an own thread may lower the kernel's size, which only a correction may do.
            threads.0.lock().remove(&this_thread());
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            rustix::fs::open(format!("/proc/thread-self/fd/{}", file.as_raw_fd()), flags, Mode::empty())
                .map(drop)
        })
    }

    /// Makes a new thread on this CPU ask for the size of an attribute of the root. Nobody learns the outcome.
    pub(in crate::mount) fn ask_from(&self, cpu: usize, attribute: &'static str) -> io::Result<()> {
        let ask = move |root: OwnedFd| {
            cpus::pin(cpu)?;
            let path = format!("/proc/thread-self/fd/{}", root.as_raw_fd());
            Ok(rustix::fs::getxattr(path, attribute, &mut [0_u8; 0])?)
        };
        self.with_opened(|root| rustix::io::dup(root), move |root| drop(root.and_then(ask))).map(drop)
    }

    /// Whether a request comes from the mount itself. Such a request must not wait for an update.
    pub(in crate::mount) fn is_own_thread(&self, thread: u32) -> bool {
        self.threads.0.lock().contains(&thread)
    }

    /// Opens a file in a new thread, and passes it to `work` there.
    fn with_file(
        &self,
        ino: Ino,
        work: impl FnOnce(io::Result<OwnedFd>) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let path = [PRIVATE_NAME, format!("/{}", ino.0).as_bytes()].concat();
        self.with_opened(move |root| rustix::fs::openat(root, path.as_slice(), BY_PATH, Mode::empty()), work)
    }

    /// The same, and waits for the outcome. `work` does not run if the file cannot be opened in time.
    pub(super) fn call_on_file<T: Send + 'static>(
        &self,
        ino: Ino,
        work: impl FnOnce(&OwnedFd) -> rustix::io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let ((opened, is_opened), (done, outcome)) = (sync_channel(0), channel());
        let _thread = self.with_file(ino, move |file| {
            if opened.send(()).is_ok() {
                drop(done.send(file.and_then(|file| work(&file).map_err(io::Error::from))));
            }
        })?;
        is_opened.recv_timeout(OPEN_LIMIT).map_err(|_| io::ErrorKind::TimedOut)?;
        outcome.recv().map_err(io::Error::other)?
    }

    /// As [`KernelPages::with_file`], for what `open_below` opens, given the mount's root.
    pub(super) fn with_opened(
        &self,
        open_below: impl Fn(&OwnedFd) -> rustix::io::Result<OwnedFd> + Send + 'static,
        work: impl FnOnce(io::Result<OwnedFd>) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let (kernel, point) = self.notifier.get().zip(self.point.get()).ok_or(io::ErrorKind::NotConnected)?;
        let (connection, point) = ((kernel.0.as_fd().as_raw_fd(), self.root), point.clone());
        let gate = kernel.0.gate.clone();
        self.threads.spawn(move || {
            gate.lock_waits.enter();
            work(open(&point, connection, open_below));
            gate.lock_waits.leave();
        })
    }

    fn drop_until_blocked(&self, ino: Ino, range: Range<u64>, patience: Duration) {
        let (Some(kernel), (running, ended)) = (self.notifier.get().cloned(), channel()) else { return };
        let spawned = Builder::new().spawn(move || {
            // The receiver waits for this message.
            let _ = running.send(this_thread());
            kernel.forget_pages(ino.0, range);
        });
        let (Ok(thread), begun) = (ended.recv(), Instant::now()) else {
            return tracing::warn!(error = ?spawned.err(), "could not start a thread to drop pages");
        };
        while ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout)
            && (begun.elapsed() < patience || !may_be_blocked(thread))
        {}
    }

    fn open_probe(&self, ino: Ino) -> io::Result<Box<dyn Probe + '_>> {
        // A fetch can wait for a page, as a notification does.
        let _running = self.notifier.get().map(|kernel| kernel.0.gate.invalidation());
        let (threads, (asks, asked), (opened, outcome)) = (self.threads.clone(), channel(), channel());
        let thread = self.with_file(ino, move |file| match file {
            Ok(file) => drop(opened.send(Ok(())).map(|()| serve(&Arc::new(file), &asked, &threads))),
            Err(error) => drop(opened.send(Err(error))),
        })?;
        outcome.recv_timeout(OPEN_LIMIT).map_err(|_| io::ErrorKind::TimedOut)??;
        Ok(Box::new(OwnFile { asks: Some(asks), thread: Some(thread), _running }))
    }
}

fn this_thread() -> u32 {
    rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned()
}

/// Whether a thread of this process may be waiting for a page.
fn may_be_blocked(thread: u32) -> bool {
    process::read(thread, "status").is_none_or(|text| text.contains("State:\tD"))
}

impl Kernel for KernelPages {
    fn void_replies(&self, ino: Ino) {
        self.notifier.get().inspect(|kernel| _ = kernel.forget_attributes(ino.0));
    }

    fn drop_pages(&self, ino: Ino, range: Range<u64>) -> Blocking<'_, ()> {
        Box::pin(async move {
            self.notifier.get().inspect(|kernel| kernel.forget_pages(ino.0, range));
        })
    }

    fn drop_unlocked_pages(&self, ino: Ino, range: Range<u64>, patience: Duration) -> Blocking<'_, ()> {
        Box::pin(async move { self.drop_until_blocked(ino, range, patience) })
    }

    fn probe(&self, ino: Ino) -> Blocking<'_, io::Result<Box<dyn Probe + '_>>> {
        Box::pin(async move { self.open_probe(ino) })
    }

    fn lock_inode(&self, ino: Ino) -> Receiver<()> {
        let (refused, refusal) = channel();
        // The call needs no permission. The mount always answers it with `EOPNOTSUPP`.
        let lock = move |file: OwnedFd| {
            let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
            if rustix::fs::removexattr(path, "system.brickyard") != Err(Errno::OPNOTSUPP) {
                // The caller need not wait for this message.
                let _ = refused.send(());
            }
        };
        if let Err(error) = self.with_file(ino, move |file| drop(file.map(lock))) {
            tracing::warn!(%error, "could not ask the kernel for the end of a write");
        }
        refusal
    }
}

/// Rule 1. Opens a file, wherever the mount is now.
fn open(
    point: &Location,
    connection: (RawFd, Root),
    open_below: impl Fn(&OwnedFd) -> rustix::io::Result<OwnedFd>,
) -> io::Result<OwnedFd> {
    device::leave_descriptors()?;
    let below = |root: OwnedFd| {
        let found = statx(&root, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
        if format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) != point.device {
            return Err(io::Error::other("the mount has left its mount point"));
        }
        Ok(open_below(&root)?)
    };
    let at = |path: &Path| below(rustix::fs::open(path, BY_PATH, Mode::empty())?);
    at(&point.path).or_else(|error| {
        let mut places = table::read().into_iter().filter(|listed| listed.device == point.device);
        let moved = places.find_map(|listed| at(&listed.path).ok());
        moved.or_else(|| mount_again(connection).and_then(below).ok()).ok_or(error)
    })
}

/// The root of a further mount of the connection, which has no mount point. It needs root and Linux 5.15.
fn mount_again((device, root): (RawFd, Root)) -> io::Result<OwnedFd> {
    let context = rustix::mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let process = rustix::process::pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?;
    let device = rustix::process::pidfd_getfd(process, device, PidfdGetfdFlags::empty())?;
    rustix::mount::fsconfig_set_string(&context, "fd", device.as_raw_fd().to_string())?;
    rustix::mount::fsconfig_create(&context)?;
    let top = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    Ok(if root.is_bound { rustix::fs::openat(&top, BOUND_NAME, BY_PATH, Mode::empty())? } else { top })
}

/// Whether to fetch, and where the size goes.
type Ask = (bool, Sender<io::Result<u64>>);

fn serve(file: &Arc<OwnedFd>, asked: &Receiver<Ask>, threads: &OwnThreads) {
    let size = |file: &OwnedFd, how| -> io::Result<u64> {
        Ok(statx(file, "", AtFlags::EMPTY_PATH | how, StatxFlags::BASIC_STATS)?.stx_size)
    };
    // The caller need not wait for an answer. It gets an error if no thread can be started.
    for (fetches, answer) in asked {
        if !fetches {
            drop(answer.send(size(file, AtFlags::STATX_DONT_SYNC)));
            continue;
        }
        let file = file.clone();
        drop(threads.spawn(move || {
            let size = size(&file, AtFlags::STATX_FORCE_SYNC);
            drop(file);
            drop(answer.send(size));
        }));
    }
}

/// The thread that has a file open.
struct OwnFile<'a> {
    asks: Option<Sender<Ask>>,
    thread: Option<JoinHandle<()>>,
    _running: Option<Invalidation<'a>>,
}

impl OwnFile<'_> {
    fn ask(&self, fetches: bool) -> Receiver<io::Result<u64>> {
        let (answer, answered) = channel();
        // After a failure the receiver has no sender, which is an error for the caller.
        drop(self.asks.as_ref().map(|asks| asks.send((fetches, answer))));
        answered
    }
}

impl Probe for OwnFile<'_> {
    fn size(&self) -> io::Result<u64> {
        self.ask(false).recv().map_err(io::Error::other)?
    }

    fn fetch(&self) -> Blocking<'static, io::Result<u64>> {
        let answer = self.ask(true);
        Box::pin(async move { answer.recv().map_err(io::Error::other)? })
    }
}

impl Drop for OwnFile<'_> {
    /// Waits until the file is closed, because it keeps the mount busy.
    fn drop(&mut self) {
        self.asks = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::warn!("the thread that reads the kernel's size of a file has failed");
        }
    }
}

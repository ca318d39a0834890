//! Drops the kernel's pages, and reads and refreshes its size of a file.
//!
//! FUSE has no notification that sets a size. The mount opens the file through its own mount point, and calls `statx`.
//!
//! 1. A thread that calls the mount has a descriptor table of its own. Otherwise it would keep `/dev/fuse` open after
//!    `kill -9`, and wait for ever for its reply. It can therefore neither log nor wake the runtime.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, statx};
use wire::id::Ino;

use super::device;
use super::gate::Invalidation;
use super::notifier::Notifier;
use crate::client::{Kernel, Probe};
use crate::locked;
use crate::mount::check::MountPoint;

/// The pause between two checks whether a drop waits for a page.
const POLL_PERIOD: Duration = Duration::from_micros(200);

/// The page cache of one mount.
#[derive(Debug, Default)]
pub(in crate::mount) struct KernelPages {
    /// Set before the first request.
    pub(in crate::mount) notifier: OnceLock<Notifier>,
    pub(in crate::mount) point: OnceLock<MountPoint>,
    /// The threads that run [`Probe::fetch`].
    fetching: Arc<Mutex<HashSet<u32>>>,
}

impl KernelPages {
    /// Whether a request comes from [`Probe::fetch`]. Such a request must not wait for an update.
    pub(in crate::mount) fn is_fetching(&self, thread: u32) -> bool {
        locked(&self.fetching).contains(&thread)
    }
}

fn this_thread() -> u32 {
    rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned()
}

/// Whether a thread of this process may be waiting for a page.
fn may_be_blocked(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/self/task/{thread}/status"))
        .map_or(true, |text| text.contains("State:\tD"))
}

impl Kernel for KernelPages {
    fn void_replies(&self, ino: Ino) {
        self.notifier.get().inspect(|kernel| kernel.forget_attributes(ino.0));
    }

    fn drop_pages(&self, ino: Ino, range: Range<u64>) {
        self.notifier.get().inspect(|kernel| kernel.forget_pages(ino.0, range));
    }

    fn drop_unlocked_pages(&self, ino: Ino, range: Range<u64>, patience: Duration) {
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

    fn probe(&self, ino: Ino) -> io::Result<Box<dyn Probe + '_>> {
        let (Some(kernel), Some(point), true) =
            (self.notifier.get(), self.point.get().cloned(), rustix::process::geteuid().is_root())
        else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        // A fetch can wait for a page, as a notification does.
        let _running = kernel.0.gate.invalidation();
        let (fetching, (asks, asked), (opened, outcome)) = (self.fetching.clone(), channel(), channel());
        let thread = Builder::new().spawn(move || match open(&point, ino) {
            Ok(file) => drop(opened.send(Ok(())).map(|()| serve(&Arc::new(file), &asked, &fetching))),
            Err(error) => drop(opened.send(Err(error))),
        })?;
        outcome.recv().map_err(io::Error::other)??;
        Ok(Box::new(OwnFile { asks: Some(asks), thread: Some(thread), _running }))
    }
}

/// Rule 1.
fn open(point: &MountPoint, ino: Ino) -> io::Result<OwnedFd> {
    device::leave_descriptors()?;
    let root =
        rustix::fs::open(&*point.path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let found = statx(&root, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    if format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) != point.device() {
        return Err(io::Error::other("the mount has left its mount point"));
    }
    device::open_node(&root, ino.0)
}

/// Whether to fetch, and where the size goes.
type Ask = (bool, Sender<io::Result<u64>>);

fn serve(file: &Arc<OwnedFd>, asked: &Receiver<Ask>, fetching: &Arc<Mutex<HashSet<u32>>>) {
    let size = |file: &OwnedFd, how| -> io::Result<u64> {
        Ok(statx(file, "", AtFlags::EMPTY_PATH | how, StatxFlags::BASIC_STATS)?.stx_size)
    };
    // The caller need not wait for an answer. It gets an error if no thread can be started.
    for (fetches, answer) in asked {
        if !fetches {
            drop(answer.send(size(file, AtFlags::STATX_DONT_SYNC)));
            continue;
        }
        let (file, fetching) = (file.clone(), fetching.clone());
        drop(Builder::new().spawn(move || {
            locked(&fetching).insert(this_thread());
            let size = size(&file, AtFlags::STATX_FORCE_SYNC);
            locked(&fetching).remove(&this_thread());
            drop(file);
            drop(answer.send(size));
        }));
    }
}

/// The thread that has a file open.
struct OwnFile<'a> {
    asks: Option<Sender<Ask>>,
    thread: Option<JoinHandle<()>>,
    _running: Invalidation<'a>,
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

    fn fetch(&self) -> Receiver<io::Result<u64>> {
        self.ask(true)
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

//! Waiting for changes in a few directories.
//!
//! On a Brickyard mount the changes come from `.brickyard.watch`, which reports those of all machines. Elsewhere
//! they come from inotify, which misses those of other machines.
//!
//! 1. A change made after [`Watch::add`] is never missed. `a_change_before_the_wait_is_seen`
//! 2. A full scan is requested at a fixed interval, however many changes are reported in between.
//!    `a_stream_of_changes_does_not_put_off_the_scan`
//! 3. A watch that rests scans less often while nothing changes, and as usual after a change.
//!    `a_resting_watch_scans_less_often_until_a_change`

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, PollFd, PollFlags};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use serde::Deserialize;

use crate::Stop;
use crate::disk::{self, UNFINISHED, is_on_fuse};

/// The usual time between two tries or checks.
pub const POLL: Duration = Duration::from_secs(1);
/// Makes [`fallback`] a minute, so that a test notices a wait which no event ends.
pub const SLOW_POLLS_VARIABLE: &str = "BRICKYARD_TEST_SLOW_POLLS";
/// The interval of scans while the mount reports every change.
const SCAN_EVERY: Duration = Duration::from_secs(15);
/// The longest interval of scans of a watch that rests.
const SCAN_AT_REST: Duration = Duration::from_secs(240);
/// The special file in every directory of a Brickyard mount.
const MOUNT_WATCH: &str = ".brickyard.watch";

/// The longest wait for an event. It makes up for a notice that is lost.
pub fn fallback() -> Duration {
    static IS_SLOW: LazyLock<bool> = LazyLock::new(|| std::env::var_os(SLOW_POLLS_VARIABLE).is_some());
    if *IS_SLOW { 60 * POLL } else { POLL }
}

/// Calls `check` until it returns a result or an error: at once, and after each change in `dir`.
pub fn until<T, E>(dir: &Path, mut check: impl FnMut() -> Result<Option<T>, E>) -> Result<T, E> {
    // A watch costs a thread, and the first check often succeeds.
    let mut watch: Option<Watch<()>> = None;
    loop {
        if let Some(result) = check()? {
            return Ok(result);
        }
        match &mut watch {
            Some(watch) => _ = watch.wait(fallback(), &[]),
            None => watch = Some(Watch::of(dir)),
        }
    }
}

/// Which changes matter in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    /// Names that appear. For a directory that the watcher itself empties.
    Arrivals,
    /// Files that are written. For a directory whose files are created empty.
    Writes,
    /// Names that appear or vanish, and files that are written.
    Everything,
}

/// What has happened since the last wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes<T> {
    /// Changes may have gone unreported, so everything has to be scanned.
    pub scan: bool,
    /// The changed names, by the tag of their directory.
    pub names: BTreeMap<T, BTreeSet<String>>,
}

impl<T> Default for Changes<T> {
    fn default() -> Self {
        Changes { scan: false, names: BTreeMap::new() }
    }
}

impl<T: Ord> Changes<T> {
    /// Requests a full scan.
    pub fn everything() -> Self {
        Changes { scan: true, names: BTreeMap::new() }
    }

    /// Whether the directory with this tag may have changed.
    pub fn touches(&self, tag: &T) -> bool {
        self.scan || self.names.contains_key(tag)
    }

    /// The same for a directory in which only some names matter.
    pub fn touches_name(&self, tag: &T, matters: impl Fn(&str) -> bool) -> bool {
        self.scan || self.names.get(tag).is_some_and(|names| names.iter().any(|name| matters(name)))
    }

    /// The names to examine in a directory: those reported, or all of them at a full scan. Some may no longer exist.
    pub fn names_in(&self, tag: &T, dir: &Path) -> crate::Result<Vec<String>> {
        if self.scan {
            return disk::names(dir);
        }
        Ok(self.names.get(tag).into_iter().flatten().cloned().collect())
    }

    /// Notes a changed name. A temporary one is left out, because its final name is reported on its own.
    pub fn note(&mut self, tag: T, name: &str) {
        if !name.starts_with(UNFINISHED) {
            self.names.entry(tag).or_default().insert(name.to_owned());
        }
    }

    /// Whether nothing has changed, and no scan is due.
    pub fn is_empty(&self) -> bool {
        !self.scan && self.names.is_empty()
    }
}

/// What the threads that read a mount's watches share with the waiter.
#[derive(Debug)]
struct Inbox<T> {
    changes: Mutex<Changes<T>>,
    /// An eventfd.
    filled: OwnedFd,
    /// Ends the threads.
    closed: Stop,
}

impl<T: Ord> Inbox<T> {
    fn put(&self, add: impl FnOnce(&mut Changes<T>)) -> io::Result<()> {
        let mut changes = self.changes.lock();
        add(&mut changes);
        if !changes.is_empty() {
            rustix::io::write(&self.filled, &1u64.to_ne_bytes())?;
        }
        Ok(())
    }

    fn take(&self) -> Changes<T> {
        let mut changes = self.changes.lock();
        // This fails only if nothing was put in.
        let _ = rustix::io::read(&self.filled, &mut [0; 8]);
        std::mem::take(&mut changes)
    }
}

/// A line of `.brickyard.watch`. One without a name says that events were lost, or that the directory is gone.
#[derive(Deserialize)]
struct Event {
    what: String,
    name: String,
}

/// Reads one directory's `.brickyard.watch` on a thread of its own, because polling that file takes a round trip.
struct MountWatch<T> {
    path: PathBuf,
    tag: T,
    interest: Interest,
    inbox: Arc<Inbox<T>>,
}

impl<T: Ord + Clone> MountWatch<T> {
    fn run(self, first: File) {
        let mut opened = Ok(first);
        loop {
            if let Err(error) = opened.and_then(|file| self.follow(file)) {
                tracing::debug!(%error, path = %self.path.display(), "the watch failed: polling");
            }
            if self.inbox.closed.wait(POLL) {
                return;
            }
            opened = File::open(&self.path);
            if self.inbox.put(|changes| changes.scan = true).is_err() {
                return;
            }
        }
    }

    fn follow(&self, mut file: File) -> io::Result<()> {
        let closed = self.inbox.closed.fd().ok_or(io::ErrorKind::OutOfMemory)?;
        let mut buffer = vec![0; 64 << 10];
        while !self.inbox.closed.is_set() {
            let mut fds =
                [PollFd::new(&file, PollFlags::IN), PollFd::from_borrowed_fd(closed, PollFlags::IN)];
            match rustix::event::poll(&mut fds, None) {
                Ok(_) if !fds[0].revents().is_empty() => {}
                Ok(_) | Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            }
            let len = file.read(&mut buffer)?;
            if len == 0 {
                return Err(io::ErrorKind::NotFound.into());
            }
            self.inbox.put(|changes| {
                for line in buffer[..len].split_inclusive(|byte| *byte == b'\n') {
                    match serde_json::from_slice::<Event>(line) {
                        Ok(event) if self.matters(&event.what) => changes.note(self.tag.clone(), &event.name),
                        Ok(_) => {}
                        Err(_) => changes.scan = true,
                    }
                }
            })?;
        }
        Ok(())
    }

    fn matters(&self, what: &str) -> bool {
        match self.interest {
            Interest::Arrivals => !matches!(what, "unlink" | "rmdir" | "rename_from"),
            Interest::Writes => what == "write",
            Interest::Everything => true,
        }
    }
}

/// A set of watched directories, each with a tag.
#[derive(Debug)]
pub struct Watch<T> {
    stop: Stop,
    inotify: Option<OwnedFd>,
    tags: BTreeMap<i32, T>,
    /// Exists once a directory on a Brickyard mount is watched.
    inbox: Option<Arc<Inbox<T>>>,
    /// Whether every directory that other machines may change has a mount's watch.
    complete: bool,
    scanned: Instant,
    /// The interval of scans while `complete` is set, and the limit to which it grows while nothing changes.
    interval: Duration,
    longest_interval: Duration,
}

impl Watch<()> {
    /// A watch of all changes in one directory.
    pub fn of(dir: &Path) -> Self {
        let mut watch = Watch::new(Stop::new());
        watch.add(dir, (), Interest::Everything);
        watch
    }
}

impl<T: Ord + Clone + Send + 'static> Watch<T> {
    /// A watch of nothing yet. Setting `stop` ends every wait.
    pub fn new(stop: Stop) -> Self {
        Watch {
            stop,
            inotify: None,
            tags: BTreeMap::new(),
            inbox: None,
            complete: true,
            scanned: Instant::now(),
            interval: SCAN_EVERY,
            longest_interval: SCAN_EVERY,
        }
    }

    /// Makes the scans rarer while nothing changes. For a watch that every host has, and whose owner needs the scans only
    /// to check its own recent work.
    #[must_use]
    pub fn resting_when_quiet(mut self) -> Self {
        self.longest_interval = SCAN_AT_REST;
        self
    }

    /// Watches a directory that other machines may change. One that cannot be watched is covered by the scans.
    pub fn add(&mut self, dir: &Path, tag: T, interest: Interest) {
        if let Err(error) = self.add_on_mount(dir, tag.clone(), interest) {
            tracing::debug!(%error, dir = %dir.display(), "no watch of the mount: using inotify");
            self.complete = false;
            self.add_local(dir, tag, interest);
        }
    }

    fn add_on_mount(&mut self, dir: &Path, tag: T, interest: Interest) -> io::Result<()> {
        // On another filesystem a user could create a file of that name.
        if !is_on_fuse(&File::open(dir)?)? {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let path = dir.join(MOUNT_WATCH);
        let file = File::open(&path)?;
        let inbox = match &self.inbox {
            Some(inbox) => inbox.clone(),
            None => {
                let filled = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
                self.inbox
                    .insert(Arc::new(Inbox { changes: Mutex::default(), filled, closed: Stop::new() }))
                    .clone()
            }
        };
        let watch = MountWatch { path, tag, interest, inbox };
        std::thread::Builder::new().name("watch".into()).spawn(move || watch.run(file)).map(drop)
    }

    /// Watches a directory that only this machine changes.
    pub fn add_local(&mut self, dir: &Path, tag: T, interest: Interest) {
        let arrivals = WatchFlags::MOVED_TO | WatchFlags::CREATE;
        let what = WatchFlags::ONLYDIR
            | match interest {
                Interest::Arrivals => arrivals,
                Interest::Writes => WatchFlags::MODIFY,
                Interest::Everything => {
                    arrivals | WatchFlags::DELETE | WatchFlags::MOVED_FROM | WatchFlags::MODIFY
                }
            };
        let fd = self
            .inotify
            .take()
            .map_or_else(|| inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK), Ok);
        match fd.and_then(|fd| inotify::add_watch(&*self.inotify.insert(fd), dir, what)) {
            Ok(descriptor) => _ = self.tags.insert(descriptor, tag),
            Err(error) => {
                tracing::debug!(%error, dir = %dir.display(), "no inotify: polling");
                self.complete = false;
            }
        }
    }

    fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.inotify.iter().chain(self.inbox.as_ref().map(|inbox| &inbox.filled)).map(AsFd::as_fd)
    }

    /// Waits for a change, for the stop token, for one of `also` to be readable, or for `timeout` (at most [`fallback`]).
    pub fn wait(&mut self, timeout: Duration, also: &[BorrowedFd<'_>]) -> Changes<T> {
        let interval = if self.complete && !crate::saved::is_awaited() { self.interval } else { POLL };
        let interval = interval.max(fallback());
        let fds: Vec<_> = self.fds().chain(also.iter().copied()).collect();
        self.stop
            .wait_with(&fds, timeout.min(fallback()).min(interval.saturating_sub(self.scanned.elapsed())));
        let mut changes = self.inbox.as_ref().map(|inbox| inbox.take()).unwrap_or_default();
        self.read_inotify(&mut changes);
        if !changes.is_empty() {
            self.interval = SCAN_EVERY;
        } else if self.scanned.elapsed() >= interval {
            self.interval = (self.interval * 4).min(self.longest_interval);
        }
        changes.scan |= self.scanned.elapsed() >= interval;
        if changes.scan {
            self.scanned = Instant::now();
        }
        changes
    }

    fn read_inotify(&self, changes: &mut Changes<T>) {
        let Some(fd) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(fd, &mut buffer);
        loop {
            match reader.next() {
                Ok(event) => match self.tags.get(&event.wd()).zip(event.file_name()) {
                    Some((tag, name)) => changes.note(tag.clone(), &name.to_string_lossy()),
                    // The queue has overflowed, or a directory is gone.
                    None => changes.scan = true,
                },
                Err(Errno::INTR) => {}
                Err(error) => return changes.scan |= error != Errno::AGAIN,
            }
        }
    }
}

impl<T> Drop for Watch<T> {
    fn drop(&mut self) {
        self.inbox.iter().for_each(|inbox| inbox.closed.set());
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_change_before_the_wait_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = Watch::new(Stop::new());
        watch.add(dir.path(), "here", Interest::Arrivals);
        std::fs::write(dir.path().join(".tmp.x"), b"x").unwrap();
        std::fs::rename(dir.path().join(".tmp.x"), dir.path().join("x")).unwrap();
        assert_eq!(watch.wait(POLL, &[]).names, BTreeMap::from([("here", BTreeSet::from(["x".to_owned()]))]));
    }

    #[test]
    fn a_stream_of_changes_does_not_put_off_the_scan() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = Watch::new(Stop::new());
        watch.add(dir.path(), (), Interest::Everything);
        let begun = Instant::now();
        loop {
            std::fs::write(dir.path().join("busy"), b"x").unwrap();
            let changes = watch.wait(POLL, &[]);
            assert!(!changes.names.is_empty() && begun.elapsed() < Duration::from_secs(60));
            if changes.scan {
                break;
            }
        }
    }

    #[test]
    fn a_resting_watch_scans_less_often_until_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = Watch::new(Stop::new()).resting_when_quiet();
        watch.add_local(dir.path(), (), Interest::Arrivals);
        let mut scans_after = |seconds| {
            watch.scanned = Instant::now().checked_sub(Duration::from_secs(seconds)).unwrap();
            watch.wait(Duration::ZERO, &[]).scan
        };
        assert_eq!([15, 15, 60, 60].map(&mut scans_after), [true, false, true, false]);
        std::fs::write(dir.path().join("x"), b"").unwrap();
        assert_eq!([0, 15].map(&mut scans_after), [false, true]);
    }

    #[test]
    fn a_file_with_the_watchs_name_means_nothing_on_another_filesystem() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(MOUNT_WATCH), b"").unwrap();
        let mut watch = Watch::new(Stop::new());
        watch.add(dir.path(), (), Interest::Arrivals);
        assert!(watch.inbox.is_none() && !watch.complete);
    }
}

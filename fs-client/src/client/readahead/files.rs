//! Read-ahead across files: the first bytes of the files that follow in a directory. This module does no I/O.
//!
//! Each file that a program begins to read earns credit, which the client spends on the files after it. They wait in
//! memory for their reader, so the order of the reads does not matter.
//!
//! 1. The bytes are used only while a read lease shows the file as it was at the request
//!    (`files_read_ahead_never_show_old_bytes`).
//! 2. The first file of a directory brings no others, unless most recent files were read ahead
//!    (`one_file_in_each_directory_reads_nothing_ahead`).
//! 3. The client reads at most [`FILES_PER_READ`] files ahead for each one that programs read, and one more window. It
//!    reads far fewer after many have expired unused (`sparse_readers_waste_little`).
//! 4. The memory and the reads in flight are bounded (`memory_and_reads_in_flight_are_bounded`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{ChangeId, FileVersions};

use super::Outcome;
use crate::error::Error;

/// How much of a file is read ahead, in bytes.
pub(crate) const FIRST_BYTES: u64 = 256 << 10;
/// The most files that one read looks ahead, and the most reads in flight.
pub(crate) const MAX_WINDOW: usize = 64;
/// The credit that a file earns when a program begins to read it.
const FILES_PER_READ: usize = 4;
/// With this score, the first small file of a directory brings its neighbours. See [`Run::score`].
const TRUSTED_SCORE: u32 = 3;
const MAX_SCORE: u32 = 16;
/// Above this waste, only one in [`WASTEFUL_MISSES`] of the files that were not read ahead earns credit.
const TOLERATED_WASTE: usize = 256;
const WASTEFUL_MISSES: usize = 64;
const MAX_WASTE: usize = 4 * TOLERATED_WASTE;
/// The files take at most this share of the process's memory, and at most [`MAX_BYTES`].
const MEMORY_DIVISOR: u64 = 32;
const MAX_BYTES: u64 = 512 << 20;
/// A smaller file counts as this many bytes.
const MIN_SLOT_BYTES: u64 = 16 << 10;
/// The most files, and the most directories, whose reads are remembered.
const MAX_REMEMBERED: usize = 1 << 16;
/// The kernel has dropped most pages if so many files are read again within twice as many opens.
const REREADS_AFTER_DROP: u64 = 16;
/// Reads that are further apart are unrelated. A file that a program has begun to read is dropped after this time.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// A file that no program has read is dropped after this time.
const MAX_AGE: Duration = Duration::from_secs(60);

/// Identifies the content of a file that no client is writing.
pub(crate) type Stamp = (ChangeId, FileVersions);

/// A file as a read lease shows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leased {
    pub(crate) ino: Ino,
    pub(crate) stamp: Stamp,
    pub(crate) size: u64,
}

/// A read in flight.
#[derive(Debug)]
pub(crate) struct Fetch {
    done: watch::Sender<Outcome>,
    _in_flight: OwnedSemaphorePermit,
}

impl Fetch {
    pub(crate) fn finish(self, read: Result<Bytes, Error>) {
        self.done.send_replace(Some(read));
    }

    /// Returns when the file has expired, and no reader waits for it.
    pub(crate) async fn abandoned(&self) {
        self.done.closed().await;
    }
}

#[derive(Debug)]
struct Slot {
    stamp: Stamp,
    outcome: watch::Receiver<Outcome>,
    bytes: u64,
    expires: Instant,
    is_used: bool,
}

/// A file that a program has begun to read. The kernel probably has its pages.
#[derive(Debug)]
struct Begun {
    stamp: Stamp,
    at: Instant,
}

/// The latest reads of files that the kernel has had before.
#[derive(Debug, Default)]
struct Rereads {
    first_handle: u64,
    count: u64,
}

impl Rereads {
    /// Counts one. Returns whether the kernel has dropped the pages of most files.
    fn add(&mut self, handle: u64) -> bool {
        if handle.abs_diff(self.first_handle) > 2 * REREADS_AFTER_DROP {
            *self = Self { first_handle: handle, count: 0 };
        }
        self.count += 1;
        self.count == REREADS_AFTER_DROP
    }
}

/// Reads of files that follow each other without a long pause.
#[derive(Debug, Default)]
struct Run {
    files: usize,
    dirs: HashSet<Ino>,
    /// How many files may be read ahead. A window can overdraw it.
    credit: isize,
    /// It rises by one with each file that was read ahead, and any other file halves it.
    score: u32,
}

/// The files that are read ahead for all programs of a client.
#[derive(Debug)]
pub(crate) struct NextFiles {
    slots: HashMap<Ino, Slot>,
    /// The memory that further slots may take.
    free_bytes: u64,
    in_flight: Arc<Semaphore>,
    begun: HashMap<Ino, Begun>,
    rereads: Rereads,
    last_begun_at: Instant,
    run: Run,
    /// The files that have expired unused, less those that were used since.
    waste: usize,
}

impl Default for NextFiles {
    fn default() -> Self {
        Self::new(MAX_BYTES.min(wire::memory::limit_bytes() as u64 / MEMORY_DIVISOR))
    }
}

impl NextFiles {
    fn new(free_bytes: u64) -> Self {
        Self {
            slots: HashMap::new(),
            free_bytes,
            in_flight: Arc::new(Semaphore::new(MAX_WINDOW)),
            begun: HashMap::new(),
            rereads: Rereads::default(),
            last_begun_at: Instant::now(),
            run: Run::default(),
            waste: 0,
        }
    }

    /// Notes that a program begins to read a file. Returns whether its neighbours may be read ahead. Handles are
    /// numbered in the order of their opens.
    pub(crate) fn begin(&mut self, dir: Ino, file: Leased, handle: u64) -> bool {
        let now = Instant::now();
        let earlier = self.begun.get(&file.ino).filter(|begun| begun.stamp == file.stamp);
        if earlier.is_some_and(|begun| now < begun.at + MAX_PAUSE) {
            return false;
        }
        if (earlier.is_some() && self.rereads.add(handle)) || self.begun.len() >= MAX_REMEMBERED {
            self.begun.clear();
        }
        if now >= self.last_begun_at + MAX_PAUSE || self.run.dirs.len() >= MAX_REMEMBERED {
            self.run = Run::default();
        }
        self.begun.insert(file.ino, Begun { stamp: file.stamp, at: now });
        self.last_begun_at = now;
        let slot = self.slots.get_mut(&file.ino).filter(|slot| slot.stamp == file.stamp);
        let is_hit = slot.is_some();
        if let Some(slot) = slot {
            slot.is_used = true;
            slot.expires = now + MAX_PAUSE;
            self.waste = self.waste.saturating_sub(1);
        }
        let run = &mut self.run;
        let is_trusted = run.score >= TRUSTED_SCORE && file.size <= FIRST_BYTES;
        let is_known_dir = !run.dirs.insert(dir);
        run.files += 1;
        run.score = if is_hit { MAX_SCORE.min(run.score + 1) } else { run.score / 2 };
        if is_hit || self.waste <= TOLERATED_WASTE || run.files.is_multiple_of(WASTEFUL_MISSES) {
            run.credit = (run.credit + FILES_PER_READ as isize).min(MAX_WINDOW as isize);
        }
        run.credit > 0 && (is_hit || is_known_dir || is_trusted)
    }

    /// Makes slots for some of the files that follow the one of [`NextFiles::begin`]. The caller reads the files, which
    /// come with their index in `following`.
    pub(crate) fn add(&mut self, following: &[Leased]) -> Vec<(usize, Fetch)> {
        let mut fetches = Vec::new();
        // Half a window at a time, so that one request brings several inline files and a disk reads neighbours together.
        if !following.iter().take(MAX_WINDOW / 2).any(|file| self.lacks(file)) {
            return fetches;
        }
        let most = FILES_PER_READ * self.run.files.saturating_sub(1);
        for (index, file) in following.iter().enumerate() {
            let bytes = file.size.clamp(MIN_SLOT_BYTES, FIRST_BYTES);
            if !self.lacks(file) {
                continue;
            }
            if fetches.len() >= most || bytes > self.free_bytes {
                break;
            }
            let Ok(permit) = self.in_flight.clone().try_acquire_owned() else { break };
            let (done, outcome) = watch::channel(None);
            let expires = Instant::now() + MAX_AGE;
            self.remove(file.ino);
            self.slots.insert(file.ino, Slot { stamp: file.stamp, outcome, bytes, expires, is_used: false });
            self.free_bytes -= bytes;
            fetches.push((index, Fetch { done, _in_flight: permit }));
        }
        self.run.credit -= fetches.len() as isize;
        fetches
    }

    /// Whether this content was neither read nor read ahead.
    fn lacks(&self, file: &Leased) -> bool {
        self.slots.get(&file.ino).is_none_or(|slot| slot.stamp != file.stamp)
            && self.begun.get(&file.ino).is_none_or(|begun| begun.stamp != file.stamp)
    }

    /// The outcome of a file's read, if the file had this stamp then.
    pub(crate) fn find(&self, file: Ino, stamp: Stamp) -> Option<watch::Receiver<Outcome>> {
        self.slots.get(&file).filter(|slot| slot.stamp == stamp).map(|slot| slot.outcome.clone())
    }

    /// Drops a file whose reader has come to the end of the bytes.
    pub(crate) fn remove(&mut self, file: Ino) {
        self.free_bytes += self.slots.remove(&file).map_or(0, |slot| slot.bytes);
    }

    /// Drops old files.
    pub(crate) fn expire(&mut self) {
        let now = Instant::now();
        for (_, slot) in self.slots.extract_if(|_, slot| now >= slot.expires) {
            self.free_bytes += slot.bytes;
            self.waste = MAX_WASTE.min(self.waste + usize::from(!slot.is_used));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 20_000;

    fn leased(ino: u64) -> Leased {
        Leased { ino: Ino(ino), stamp: Stamp::default(), size: FILE_BYTES }
    }

    #[derive(Debug, Default, PartialEq, Eq)]
    struct Counts {
        ahead: usize,
        used: usize,
    }

    /// Begins to read a file in directories of `per_dir` files, and returns the reads that this starts. The number of
    /// the file is also that of its handle.
    fn begin(next: &mut NextFiles, per_dir: u64, file: u64) -> Vec<(usize, Fetch)> {
        let dir = file / per_dir;
        let following = (1..per_dir).map(|step| leased(dir * per_dir + (file + step) % per_dir));
        let following: Vec<Leased> = following.take(MAX_WINDOW).collect();
        if next.begin(Ino(dir), leased(file), file) { next.add(&following) } else { Vec::new() }
    }

    /// Reads files in this order, one every 10 ms.
    async fn read(next: &mut NextFiles, per_dir: u64, files: impl Iterator<Item = u64>) -> Counts {
        let mut counts = Counts::default();
        for (nth, file) in files.enumerate() {
            counts.ahead += begin(next, per_dir, file).len();
            counts.used += usize::from(next.find(Ino(file), Stamp::default()).is_some());
            next.remove(Ino(file));
            tokio::time::advance(Duration::from_millis(10)).await;
            if nth % 20 == 0 {
                next.expire();
            }
        }
        counts
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_finds_every_file_after_the_second() {
        let counts = read(&mut NextFiles::new(MAX_BYTES), 1_000_000, 100..1100).await;
        assert!(counts.used == 998 && counts.ahead <= counts.used + MAX_WINDOW, "{counts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn files_are_read_ahead_again_only_if_the_kernel_has_dropped_most() {
        let mut next = NextFiles::new(MAX_BYTES);
        read(&mut next, 1000, 0..1000).await;
        assert_eq!(read(&mut next, 1000, (0..1000).step_by(10)).await, Counts::default());
        tokio::time::advance(MAX_PAUSE).await;
        assert_eq!(read(&mut next, 1000, 0..1000).await.used as u64, 1000 - REREADS_AFTER_DROP);
    }

    #[tokio::test(start_paused = true)]
    async fn a_shuffled_pass_finds_most_files_and_reads_none_twice() {
        let shuffled = (0..4000).map(|nth| nth * 1571 % 4000);
        let counts = read(&mut NextFiles::new(MAX_BYTES), 200, shuffled).await;
        assert!(counts.used > 3200 && counts.ahead == counts.used, "{counts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_file_in_each_directory_reads_nothing_ahead() {
        let counts = read(&mut NextFiles::new(MAX_BYTES), 100, (0..500).map(|dir| dir * 100)).await;
        assert_eq!(counts, Counts::default());
    }

    #[tokio::test(start_paused = true)]
    async fn sparse_readers_waste_little() {
        let mut next = NextFiles::new(MAX_BYTES);
        let mut files = (0..).map(|nth| nth * 100);
        let two = read(&mut next, 1 << 30, files.by_ref().take(2)).await;
        assert_eq!(two.ahead, FILES_PER_READ);
        let first_minute = read(&mut next, 1 << 30, files.by_ref().take(6400)).await;
        assert!(first_minute.ahead <= 6400 * FILES_PER_READ + MAX_WINDOW, "{first_minute:?}");
        let later = read(&mut next, 1 << 30, files.take(6400)).await;
        assert!(later.ahead <= 6400 / 16 + 2 * MAX_WINDOW, "{later:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn memory_and_reads_in_flight_are_bounded() {
        let mut next = NextFiles::new(100 * FILE_BYTES);
        let in_flight: Vec<_> = (0..100).flat_map(|nth| begin(&mut next, 1 << 30, nth * 100)).collect();
        assert_eq!(in_flight.len(), MAX_WINDOW);
        drop(in_flight);
        let counts = read(&mut next, 1 << 30, (100..200).map(|nth| nth * 100)).await;
        assert_eq!(counts.ahead, 100 - MAX_WINDOW);
        tokio::time::advance(MAX_AGE).await;
        next.expire();
        assert_eq!(next.free_bytes, 100 * FILE_BYTES);
    }
}

//! Read-ahead across files: the first bytes of the files that follow in a directory. This module does no I/O.
//!
//! 1. The bytes are used only while a read lease shows the file as it was at the request
//!    (`files_read_ahead_never_show_old_bytes`).
//! 2. Few files are read in vain, because only a file that is used makes room for another at once
//!    (`random_readers_waste_little`).

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{FileVersions, Timestamp};

use super::Outcome;

/// How much of a file is read ahead, in bytes.
pub(crate) const FIRST_BYTES: u64 = 256 << 10;
/// The files that may be read ahead and unused: at first, and at most.
const MIN_WINDOW: usize = 4;
pub(crate) const MAX_WINDOW: usize = 64;
/// The most files in memory, including those that a reader has begun.
const MAX_FILES: usize = 2 * MAX_WINDOW;
/// A file is dropped after this time. Reads that are further apart are unrelated.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Identifies the content of a file that no client is writing.
pub(crate) type Stamp = (Timestamp, FileVersions);

#[derive(Debug)]
struct Slot {
    stamp: Stamp,
    outcome: watch::Receiver<Outcome>,
    since: Instant,
    is_used: bool,
}

/// The last file that a program began to read.
#[derive(Debug, Clone, Copy)]
struct Begun {
    dir: Ino,
    file: Ino,
    at: Instant,
}

/// The files that are read ahead for all programs of a client.
#[derive(Debug, Default)]
pub(crate) struct NextFiles {
    slots: HashMap<Ino, Slot>,
    last: Option<Begun>,
    /// How far the window has grown beyond [`MIN_WINDOW`].
    credit: usize,
}

impl NextFiles {
    /// Notes that a program begins to read a file. Returns how many of the next files to read ahead.
    pub(crate) fn begin(&mut self, dir: Ino, file: Ino) -> usize {
        let last = self.last.replace(Begun { dir, file, at: Instant::now() });
        let last = last.filter(|last| last.at.elapsed() < MAX_AGE);
        if last.is_some_and(|last| last.file == file) {
            return 0;
        }
        let is_hit =
            self.slots.get_mut(&file).is_some_and(|slot| !std::mem::replace(&mut slot.is_used, true));
        self.credit = match last {
            Some(_) => (self.credit + usize::from(is_hit)).min(MAX_WINDOW - MIN_WINDOW),
            None => 0,
        };
        let is_scan = self.credit > 0 || last.is_some_and(|last| last.dir == dir);
        let (window, unused) =
            (MIN_WINDOW + self.credit, self.slots.values().filter(|slot| !slot.is_used).count());
        // Half a window at a time, so that one request brings several inline files.
        if !is_scan || (is_hit && unused > window / 2) {
            return 0;
        }
        window.saturating_sub(unused).min(MAX_FILES.saturating_sub(self.slots.len()))
    }

    /// Makes a slot for a file, unless it has one. The caller reads the file into it.
    pub(crate) fn add(&mut self, file: Ino, stamp: Stamp) -> Option<watch::Sender<Outcome>> {
        if self.slots.get(&file).is_some_and(|slot| slot.stamp == stamp) {
            return None;
        }
        let (done, outcome) = watch::channel(None);
        self.slots.insert(file, Slot { stamp, outcome, since: Instant::now(), is_used: false });
        Some(done)
    }

    /// The outcome of a file's read, if the file had this stamp then.
    pub(crate) fn find(&self, file: Ino, stamp: Stamp) -> Option<watch::Receiver<Outcome>> {
        self.slots.get(&file).filter(|slot| slot.stamp == stamp).map(|slot| slot.outcome.clone())
    }

    /// Drops a file whose reader has come to the end of the bytes.
    pub(crate) fn remove(&mut self, file: Ino) {
        self.slots.remove(&file);
    }

    /// Drops old files. The window shrinks if one of them was read in vain.
    pub(crate) fn expire(&mut self) {
        let is_old = |slot: &Slot| slot.since.elapsed() >= MAX_AGE;
        if self.slots.values().any(|slot| is_old(slot) && !slot.is_used) {
            self.credit /= 2;
        }
        self.slots.retain(|_, slot| !is_old(slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads files of one directory in this order. Returns how many were read ahead, and how many of those were used.
    fn read(files: impl Iterator<Item = u64>) -> (usize, usize) {
        let (mut next, stamp, mut counts) = (NextFiles::default(), Stamp::default(), (0, 0));
        for file in files {
            let wanted = next.begin(Ino(1), Ino(file));
            counts.0 += (file + 1..).filter_map(|later| next.add(Ino(later), stamp)).take(wanted).count();
            counts.1 += usize::from(next.find(Ino(file), stamp).is_some());
            next.remove(Ino(file));
        }
        counts
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_finds_every_file_after_the_second() {
        let (ahead, used) = read(100..1100);
        assert_eq!(used, 998);
        assert!(ahead <= used + MAX_WINDOW, "{ahead}");
    }

    #[tokio::test(start_paused = true)]
    async fn random_readers_waste_little() {
        assert_eq!(read((1..1000).map(|file| file * 100)), (MIN_WINDOW, 0));
    }
}

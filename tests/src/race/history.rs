//! The operations of a race, their log format, and the content that they write.
//!
//! Files consist of words of 8 bytes. A word names the operation that wrote it, and its own index in that write. No
//! written word is zero. Offsets and lengths count words, and times are nanoseconds of `CLOCK_MONOTONIC`.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, bail};
use rustix::time::{ClockId, clock_gettime};

/// The bytes of a word.
pub const WORD: u64 = 8;
/// The words of a page.
pub const PAGE: u64 = 512;
/// The end of an operation that has not succeeded. It may take effect at any time, or never.
pub const NEVER: u64 = u64::MAX;
/// The low bits of a word hold its index.
const INDEX_BITS: u32 = 24;

/// The present time, on the clock of a history.
pub fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The bytes that an operation writes.
pub fn content(id: u64, len: u64) -> Vec<u8> {
    (0..len).flat_map(|index| (id << INDEX_BITS | index).to_le_bytes()).collect()
}

/// Neighbouring words that one operation wrote, or zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The operation, or 0 for zeros.
    pub id: u64,
    /// The index of the first word in that write.
    pub index: u64,
    /// The number of words.
    pub len: u64,
}

impl Extent {
    /// Splits the bytes of a read. They must be whole words.
    pub fn all_of(bytes: &[u8]) -> Result<Vec<Extent>> {
        let (words, []) = bytes.as_chunks() else { bail!("{} bytes are not whole words", bytes.len()) };
        let mut extents: Vec<Extent> = Vec::new();
        for word in words.iter().copied().map(u64::from_le_bytes) {
            let (id, index) = (word >> INDEX_BITS, word & ((1 << INDEX_BITS) - 1));
            match extents.last_mut() {
                Some(last) if last.id == id && index == if id == 0 { 0 } else { last.index + last.len } => {
                    last.len += 1;
                }
                _ => extents.push(Extent { id, index, len: 1 }),
            }
        }
        Ok(extents)
    }
}

/// What an operation does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Creates the empty file `file.ID`, which keeps that name.
    Create,
    /// Writes with `pwrite`, or stores into a mapping and calls `msync`: the offset and the length.
    Write(u64, u64),
    /// Appends so many words.
    Append(u64),
    /// Sets the size.
    Truncate(u64),
    /// Calls `fsync`.
    Sync,
    /// Renames a link of the file over the shared name with this index in [`NAMES`](super::worker::NAMES).
    Publish(u64),
    /// Reads with one `pread`: the offset and the length.
    Read(u64, u64),
    /// Calls `pread`, and then copies from a mapping: the offset and the length.
    Load(u64, u64),
    /// Stores into a mapping without `msync`: the offset and the length.
    Store(u64, u64),
    /// Reads the whole file in the way with this index in [`Way::ALL`](crate::mapped::Way::ALL).
    ReadAll(u64),
    /// Waits for a shared lock.
    LockShared,
    /// Waits for an exclusive lock.
    LockExclusive,
    /// Ends a lock.
    Unlock,
}

impl Action {
    fn numbers(self) -> [u64; 3] {
        match self {
            Action::Create => [0, 0, 0],
            Action::Write(at, len) => [1, at, len],
            Action::Append(len) => [2, 0, len],
            Action::Truncate(size) => [3, size, 0],
            Action::Sync => [4, 0, 0],
            Action::Publish(name) => [5, name, 0],
            Action::Read(at, len) => [6, at, len],
            Action::Load(at, len) => [7, at, len],
            Action::Store(at, len) => [8, at, len],
            Action::ReadAll(way) => [9, 0, way],
            Action::LockShared => [10, 0, 0],
            Action::LockExclusive => [11, 0, 0],
            Action::Unlock => [12, 0, 0],
        }
    }

    fn of(kind: u64, at: u64, len: u64) -> Option<Action> {
        use Action as A;
        let all = [
            A::Create,
            A::Write(at, len),
            A::Append(len),
            A::Truncate(at),
            A::Sync,
            A::Publish(at),
            A::Read(at, len),
            A::Load(at, len),
            A::Store(at, len),
            A::ReadAll(len),
            A::LockShared,
            A::LockExclusive,
            A::Unlock,
        ];
        all.get(kind as usize).copied()
    }
}

/// One operation of a worker.
#[derive(Debug, Clone)]
pub struct Operation {
    /// Unique in the history: see [`Operation::worker`].
    pub id: u64,
    /// The inode number, or the file's index in a race under locks.
    pub file: u64,
    /// What it does.
    pub action: Action,
    /// A time before the call.
    pub begun: u64,
    /// A time after the call succeeded, or [`NEVER`].
    pub ended: u64,
    /// What a read returned.
    pub seen: Vec<Extent>,
}

impl Operation {
    /// The ids of a worker begin at its number times this.
    pub const IDS_PER_WORKER: u64 = 1_000_000;

    /// The number of its worker. Worker 0 creates the files. The others count from 1, and take the mounts in turn.
    pub fn worker(&self) -> u64 {
        self.id / Self::IDS_PER_WORKER
    }

    /// The extents that a read returned, each with its place in the file.
    pub fn extents(&self) -> impl Iterator<Item = (Range<u64>, Extent)> {
        let mut at = self.action.numbers()[1];
        self.seen.iter().map(move |extent| {
            at += extent.len;
            (at - extent.len..at, *extent)
        })
    }

    /// Logs the start.
    pub(super) fn log_start(&self, log: &mut impl Write) -> Result<()> {
        let [kind, at, len] = self.action.numbers();
        Ok(log.write_all(
            format!("+ {} {} {} {kind} {at} {len}\n", self.id, self.file, self.begun).as_bytes(),
        )?)
    }

    /// Logs the success.
    pub(super) fn log_end(&self, log: &mut impl Write) -> Result<()> {
        let mut line = format!("- {}", self.ended);
        line.extend(self.seen.iter().map(|Extent { id, index, len }| format!(" {id} {index} {len}")));
        Ok(log.write_all((line + "\n").as_bytes())?)
    }
}

/// All operations of a race.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The operations on each inode, in the order in which they began.
    pub files: BTreeMap<u64, Vec<Operation>>,
}

impl History {
    /// Reads the workers' logs in a directory. It ignores a last line that a killed worker has left incomplete.
    pub fn load(logs: &Path) -> Result<History> {
        let mut operations: Vec<Operation> = Vec::new();
        for entry in std::fs::read_dir(logs)? {
            let text = std::fs::read_to_string(entry?.path())?;
            for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
                parse(line, &mut operations).with_context(|| format!("a bad line in a log: {line}"))?;
            }
        }
        Ok(operations.into_iter().collect())
    }

    /// The operations on all files.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.files.values().flatten()
    }
}

impl FromIterator<Operation> for History {
    fn from_iter<T: IntoIterator<Item = Operation>>(operations: T) -> History {
        let mut history = History::default();
        for operation in operations {
            history.files.entry(operation.file).or_default().push(operation);
        }
        history.files.values_mut().for_each(|operations| operations.sort_by_key(|operation| operation.begun));
        history
    }
}

fn parse(line: &str, operations: &mut Vec<Operation>) -> Option<()> {
    let (sign, numbers) = line.split_once(' ')?;
    let numbers: Vec<u64> =
        numbers.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
    match (sign, &numbers[..]) {
        ("+", &[id, file, begun, kind, at, len]) => {
            let action = Action::of(kind, at, len)?;
            operations.push(Operation { id, file, action, begun, ended: NEVER, seen: Vec::new() });
        }
        ("-", [ended, seen @ ..]) => {
            let last = operations.last_mut()?;
            last.ended = *ended;
            last.seen =
                seen.as_chunks().0.iter().map(|&[id, index, len]| Extent { id, index, len }).collect();
        }
        _ => return None,
    }
    Some(())
}

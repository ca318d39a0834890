//! Summaries of the journal: the [backlog](super::write_buffer) on the disk, for the time in which the index has no room for it.
//!
//! ```text
//! DIR/summary.0/.1   one record as in the journal (see `journal`), with the number of the last record that it sums up
//! its body           the index's progress that it builds on u64 | changes, as in the journal
//! ```
//! The files get their room while there is plenty, and are written over in place: nobody can take it.
//!
//! 1. The newest one is not written over, so a crash leaves it or the next (`a_torn_summary_loses_nothing`).
//! 2. One that can't be read is none. If it was needed, the journal does not fit the index, and is refused (`a_lost_summary_is_refused`).
//!
//! The bytes never change (`a_summary_is_golden`).

use std::io;

use bytes::Bytes;

use super::log::{LogError, read_record};
use super::record::{HEAD_BYTES, JournalError, RecordHead};
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk};

/// Each file takes no more than this part of the room there is.
const FREE_PART: u64 = 16;
/// Bytes of a record that are no changes.
const FRAME_BYTES: usize = HEAD_BYTES + size_of::<u64>();

/// What the index lacks of the journal up to some record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The [progress](crate::index::Index::progress) of the index that lacks this and no more.
    pub base: u64,
    /// That record.
    pub upto: u64,
    /// As in the body of a record.
    pub changes: Bytes,
}

/// Bytes of each file on a disk of so many. The changes of large files take a 350th of their data or less, so up to 6 GiB all can be written
/// over; beyond that it is bounded by the memory a backlog takes, and the time to write it.
fn room_on(disk_bytes: u64) -> u64 {
    let bytes = (disk_bytes / 200).clamp(8 << 20, 32 << 20).max((disk_bytes / 8192).min(64 << 20));
    bytes.min(disk_bytes / 32)
}

/// The summary in a file, if a whole one of this store is there.
///
/// # Errors
/// See [`JournalError`].
pub fn read<D: Disk>(file: &D, store: u64) -> Result<Option<Summary>, JournalError> {
    let (head, body) = match read_record(file, store, 0) {
        Ok(Some(record)) => record,
        Ok(None) => return Ok(None),
        Err(LogError::Journal(error)) => return Err(error),
        Err(error) => {
            tracing::warn!(%error, "a summary of the journal can't be read: look at the disk");
            return Ok(None);
        }
    };
    let base = body.first_chunk().ok_or(JournalError::Malformed(head.seq))?;
    Ok(Some(Summary { base: u64::from_le_bytes(*base), upto: head.seq, changes: body.slice(base.len()..) }))
}

/// The two files.
#[derive(Debug)]
pub struct Summaries<D> {
    files: [D; 2],
    store: u64,
    /// Which of them is written next.
    next: usize,
}

impl<D: Disk> Summaries<D> {
    /// Opens them, and gives what they hold.
    ///
    /// # Errors
    /// See [`LogError`].
    pub fn open(files: [D; 2], store: u64) -> Result<(Summaries<D>, [Option<Summary>; 2]), LogError> {
        let found = [read(&files[0], store)?, read(&files[1], store)?];
        let [first, second] = found.each_ref().map(|found| found.as_ref().map(|summary| summary.upto));
        let next = usize::from(first > second);
        if found[1 - next].is_some() {
            // Rule 1: who wrote it may have been killed before it was durable.
            files[1 - next].sync()?;
        }
        Ok((Summaries { files, store, next }, found))
    }

    /// Gives them the room that they lack, as far as the disk can spare it.
    ///
    /// # Errors
    /// What the disk says, but that it is full.
    pub fn set_room_aside(&self) -> io::Result<()> {
        let space = self.files[0].space()?;
        let free = space.available_bytes + self.files.iter().map(D::len).sum::<u64>();
        let bytes = room_on(space.total_bytes).min(free / FREE_PART) / BLOCK as u64 * BLOCK as u64;
        match self.files.iter().try_for_each(|file| file.allocate(bytes)) {
            Err(error) if crate::disk::is_full(&error) => Ok(()),
            done => done,
        }
    }

    /// Most bytes of changes that the next one can have.
    pub fn room_bytes(&self) -> u64 {
        (self.files[self.next].len() / BLOCK as u64 * BLOCK as u64).saturating_sub(FRAME_BYTES as u64)
    }

    /// Makes a summary durable that [fits](Summaries::room_bytes). Returns the bytes that were written.
    ///
    /// # Errors
    /// What the disk says; the one before is as it was.
    pub fn write(&mut self, summary: &Summary) -> io::Result<u64> {
        let file = &self.files[self.next];
        let body = [&summary.base.to_le_bytes(), &summary.changes[..]].concat();
        let head = RecordHead::of(self.store, summary.upto, &body, file.align());
        let mut bytes = Aligned::zeros(head.stride_bytes as usize);
        bytes[..HEAD_BYTES].copy_from_slice(&head.encode());
        bytes[HEAD_BYTES..][..body.len()].copy_from_slice(&body);
        file.write(&[(0, &bytes)])?;
        file.sync()?;
        self.next = 1 - self.next;
        Ok(bytes.len() as u64)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk::faulty::FaultyDisk;

    const MIB: u64 = 1 << 20;

    #[test]
    fn their_room_grows_with_the_disk() {
        assert_eq!([64, 400, 3200, 100_000, 4 << 20].map(|mib| room_on(mib * MIB) / MIB), [2, 8, 16, 32, 64]);
    }

    #[test]
    fn a_summary_is_golden() {
        let files = [FaultyDisk::new(MIB), FaultyDisk::new(MIB)];
        let (mut summaries, found) = Summaries::open(files.clone(), 7).unwrap();
        assert_eq!(found, [None, None]);
        summaries.set_room_aside().unwrap();
        let summary = Summary { base: 0x0102, upto: 0x0304, changes: Bytes::from_static(b"changes") };
        assert_eq!(summaries.write(&summary).unwrap(), 512);
        let body = b"\x02\x01\0\0\0\0\0\0changes";
        let golden = [&RecordHead::of(7, 0x0304, body, 512).encode()[..], body, &[0]].concat();
        assert_eq!(files[0].peek(0, golden.len()), golden);
        assert_eq!(Summaries::open(files.clone(), 7).unwrap().1, [Some(summary), None]);
        assert_eq!(Summaries::open(files, 8).unwrap().1, [None, None], "of another store");
    }
}

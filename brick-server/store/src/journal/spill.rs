//! Spill files hold the [write buffer](super::write_buffer) on disk while the index has no space for it.
//!
//! ```text
//! DIR/summary.0/.1   one journal record, with the sequence number of the last record that it covers
//! its body           the progress of the index that it applies to u64 | changes, as in the journal
//! ```
//! The store preallocates the files while space is ample and overwrites them in place, so a full disk does not affect
//! them.
//!
//! 1. A write never replaces the newest spill, so a crash leaves that one or its successor
//!    (`torn_spill_loses_nothing`).
//! 2. An unreadable spill counts as absent. If it was needed, the journal does not match the index and the store does
//!    not open (`lost_spill_is_detected`).
//!
//! The bytes never change (`spill_is_golden`).

use std::io;

use bytes::Bytes;

use super::log::{LogError, read_record};
use super::record::{HEAD_BYTES, JournalError, RecordHead};
use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk};

/// Each file takes at most one over this of the free space.
const FREE_PART: u64 = 16;
/// The bytes of a spill before its changes.
const FRAME_BYTES: usize = HEAD_BYTES + size_of::<u64>();

/// The changes that the index lacks, up to some journal record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spill {
    /// The [progress](crate::index::Index::progress) of the index that these changes apply to.
    pub base: u64,
    /// The last journal record that they cover.
    pub upto: u64,
    /// The changes, encoded as in a journal record.
    pub changes: Bytes,
}

/// The size of each file for a disk of `disk_bytes`. The index changes of large files take at most 1/350 of their data,
/// so a disk of up to 6 GiB can be overwritten entirely. The upper limit bounds the write buffer's memory and the time
/// to write it.
fn file_bytes_for(disk_bytes: u64) -> u64 {
    let bytes = (disk_bytes / 200).clamp(8 << 20, 32 << 20).max((disk_bytes / 8192).min(64 << 20));
    bytes.min(disk_bytes / 32)
}

/// The spill in a file, if it is intact and belongs to this store.
///
/// # Errors
/// See [`JournalError`].
pub fn read<D: Disk>(file: &D, store: u64) -> Result<Option<Spill>, JournalError> {
    let (head, body) = match read_record(file, store, 0) {
        Ok(Some(record)) => record,
        Ok(None) => return Ok(None),
        Err(LogError::Journal(error)) => return Err(error),
        Err(error) => {
            tracing::warn!(%error, "cannot read a spill file; check the disk");
            return Ok(None);
        }
    };
    let base = body.first_chunk().ok_or(JournalError::Malformed(head.seq))?;
    Ok(Some(Spill { base: u64::from_le_bytes(*base), upto: head.seq, changes: body.slice(base.len()..) }))
}

/// The two spill files.
#[derive(Debug)]
pub struct SpillFiles<D> {
    files: [D; 2],
    store: u64,
    /// The index of the file to write next.
    next: usize,
}

impl<D: Disk> SpillFiles<D> {
    /// Opens the files and returns their content.
    ///
    /// # Errors
    /// See [`LogError`].
    pub fn open(files: [D; 2], store: u64) -> Result<(SpillFiles<D>, [Option<Spill>; 2]), LogError> {
        let found = [read(&files[0], store)?, read(&files[1], store)?];
        let [first, second] = found.each_ref().map(|found| found.as_ref().map(|spill| spill.upto));
        let next = usize::from(first > second);
        if found[1 - next].is_some() {
            // Rule 1: the process that wrote it may have been killed before the flush.
            files[1 - next].sync()?;
        }
        Ok((SpillFiles { files, store, next }, found))
    }

    /// Grows the files to their target size, as far as the free space allows.
    ///
    /// # Errors
    /// Any I/O error other than a full disk.
    pub fn preallocate(&self) -> io::Result<()> {
        let space = self.files[0].space()?;
        let free = space.available_bytes + self.files.iter().map(D::len).sum::<u64>();
        let bytes = file_bytes_for(space.total_bytes).min(free / FREE_PART) / BLOCK as u64 * BLOCK as u64;
        match self.files.iter().try_for_each(|file| file.allocate(bytes)) {
            Err(error) if crate::disk::is_full(&error) => Ok(()),
            done => done,
        }
    }

    /// The most bytes of changes that the next spill can hold.
    pub fn capacity_bytes(&self) -> u64 {
        (self.files[self.next].len() / BLOCK as u64 * BLOCK as u64).saturating_sub(FRAME_BYTES as u64)
    }

    /// Durably writes a spill that [fits](SpillFiles::capacity_bytes). Returns the bytes written.
    ///
    /// # Errors
    /// Any I/O error. The previous spill stays intact.
    pub fn write(&mut self, spill: &Spill) -> io::Result<u64> {
        let file = &self.files[self.next];
        let body = [&spill.base.to_le_bytes(), &spill.changes[..]].concat();
        let head = RecordHead::of(self.store, spill.upto, &body, file.align());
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
    fn file_size_grows_with_the_disk() {
        assert_eq!(
            [64, 400, 3200, 100_000, 4 << 20].map(|mib| file_bytes_for(mib * MIB) / MIB),
            [2, 8, 16, 32, 64]
        );
    }

    #[test]
    fn spill_is_golden() {
        let files = [FaultyDisk::new(MIB), FaultyDisk::new(MIB)];
        let (mut spills, found) = SpillFiles::open(files.clone(), 7).unwrap();
        assert_eq!(found, [None, None]);
        spills.preallocate().unwrap();
        let spill = Spill { base: 0x0102, upto: 0x0304, changes: Bytes::from_static(b"changes") };
        assert_eq!(spills.write(&spill).unwrap(), 512);
        let body = b"\x02\x01\0\0\0\0\0\0changes";
        let golden = [&RecordHead::of(7, 0x0304, body, 512).encode()[..], body, &[0]].concat();
        assert_eq!(files[0].peek(0, golden.len()), golden);
        assert_eq!(SpillFiles::open(files.clone(), 7).unwrap().1, [Some(spill), None]);
        assert_eq!(SpillFiles::open(files, 8).unwrap().1, [None, None], "of another store");
    }
}

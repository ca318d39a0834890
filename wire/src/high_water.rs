//! The durable high-water mark of a journal, stored beside it. A journal that ends before its mark has lost its tail.
//!
//! ```text
//! "BYREACH1" | number of the last record (u64) | crc32c of both (u32)
//! ```
//!
//! A journal alone cannot show such a loss: its end looks the same whether later records were lost or never written.
//! The writer therefore updates the mark after each record has reached stable storage. It does not flush the mark. The
//! mark survives a crash of the process, and after a power failure it lags by what the page cache held.
//!
//! 1. The mark is never ahead of the journal, unless the journal was damaged or rolled back.
//! 2. A damaged mark counts as no mark (`read_returns_the_last_intact_mark`).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const BLOCK_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"BYREACH1";
const MARK_BYTES: usize = 20;

fn encode(records: u64) -> [u8; MARK_BYTES] {
    let mut mark = [0; MARK_BYTES];
    mark[..8].copy_from_slice(MAGIC);
    mark[8..16].copy_from_slice(&records.to_le_bytes());
    let sum = crc32c::crc32c(&mark[..16]);
    mark[16..].copy_from_slice(&sum.to_le_bytes());
    mark
}

fn decode(mark: &[u8; MARK_BYTES]) -> Option<u64> {
    let (body, sum) = mark.split_at(16);
    let records = body.strip_prefix(MAGIC)?.try_into().ok()?;
    (crc32c::crc32c(body).to_le_bytes() == *sum).then(|| u64::from_le_bytes(records))
}

/// The high-water mark of an open journal. It occupies one whole block of a file.
#[derive(Debug)]
pub struct HighWaterMark {
    file: File,
    at: u64,
}

impl HighWaterMark {
    /// Reads the mark in the block at byte offset `at`. Returns `None` if the mark is missing or damaged.
    ///
    /// # Errors
    /// The read fails.
    pub fn read(file: &File, at: u64) -> io::Result<Option<u64>> {
        let mut mark = [0; MARK_BYTES];
        match file.read_exact_at(&mut mark, at) {
            Ok(()) => Ok(decode(&mark)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Resets the mark to the journal's last record. It writes the whole block, so that updates need no free space.
    ///
    /// # Errors
    /// The write fails.
    pub fn create(file: File, at: u64, records: u64) -> io::Result<HighWaterMark> {
        let mut block = encode(records).to_vec();
        block.resize(BLOCK_BYTES, 0);
        file.write_all_at(&block, at)?;
        Ok(HighWaterMark { file, at })
    }

    /// Records that the journal is on stable storage up to this record. The write stays within one sector.
    ///
    /// # Errors
    /// The write fails.
    pub fn record(&self, records: u64) -> io::Result<()> {
        self.file.write_all_at(&encode(records), self.at)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const AT: u64 = 8192;

    #[test]
    fn read_returns_the_last_intact_mark() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(HighWaterMark::read(&file, AT).unwrap(), None);
        let mark = HighWaterMark::create(file.try_clone().unwrap(), AT, 7).unwrap();
        assert_eq!(
            (HighWaterMark::read(&file, AT).unwrap(), file.metadata().unwrap().len()),
            (Some(7), 12_288)
        );
        mark.record(0x0102_0304_0506_0708).unwrap();
        assert_eq!(HighWaterMark::read(&file, AT).unwrap(), Some(0x0102_0304_0506_0708));
        file.write_all_at(&[0], AT + 9).unwrap();
        assert_eq!(HighWaterMark::read(&file, AT).unwrap(), None, "a damaged mark counts as none");
    }

    #[test]
    fn disk_format_is_stable() {
        let mark = encode(0x0102_0304_0506_0708);
        assert_eq!(mark[..16], *b"BYREACH1\x08\x07\x06\x05\x04\x03\x02\x01");
        assert_eq!(mark[16..], crc32c::crc32c(&mark[..16]).to_le_bytes());
        assert_eq!(decode(&mark), Some(0x0102_0304_0506_0708));
    }
}

//! Estimates the content of a compressed file that states no size, while a program unpacks it.
//!
//! A small file has a large content only if that has long runs of one byte, such as the holes of a disk. Their compressed
//! form repeats itself, and that of other data does not. The estimate is the number of such repetitive bytes in the file,
//! times the ratio at which the program is expanding its input.
//!
//! 1. A file whose holes pass the limit is refused within its first large hole (`a_bomb_is_refused_early`).
//! 2. Data that follows a hole does not count as a hole (`a_sparse_disk_is_not_taken_for_a_bomb`).

use std::fs::File;
use std::io::{self, Seek};

use super::format::Bytes;
use super::recognize::Compression;

/// The ratio is measured over so much output. The programs read ahead, so less would give no measurement.
const STEP_BYTES: u64 = 256 << 20;
/// A piece of the file of this size is repetitive if its first [`PROBE_BYTES`] occur in it again.
const WINDOW_BYTES: usize = 1 << 10;
const PROBE_BYTES: usize = 8;
const BUFFER_BYTES: usize = 1 << 20;

/// Follows a program that reads `input`, and shares its position.
#[derive(Debug)]
pub(super) struct Estimator<'a> {
    input: &'a File,
    compression: Compression,
    limit: u64,
    /// The bytes read and written at the last measurement.
    last: (u64, u64),
    /// The repetitive bytes of the file, once they are counted.
    repetitive: Option<u64>,
}

impl<'a> Estimator<'a> {
    pub fn new(input: &'a File, compression: Compression, limit: u64) -> Self {
        Estimator { input, compression, limit, last: (0, 0), repetitive: None }
    }

    /// The estimate, if it is past the limit. `written` is the program's output so far.
    pub fn excess(&mut self, written: u64) -> io::Result<Option<u64>> {
        if written - self.last.1 < STEP_BYTES {
            return Ok(None);
        }
        let (read, size) = (self.input.stream_position()?, self.input.metadata()?.len());
        let (read_before, written_before) = std::mem::replace(&mut self.last, (read, written));
        // The margin makes up for the input that the program has read ahead.
        let measured = (written - written_before) / 8 * 9 / read.saturating_sub(read_before).max(1);
        let ratio = measured.min(self.ratio_max());
        if size.saturating_mul(ratio) <= self.limit {
            return Ok(None);
        }
        let repetitive = self.repetitive.map_or_else(|| self.count_repetitive(size), Ok)?;
        self.repetitive = Some(repetitive);
        Ok(Some(repetitive.saturating_mul(ratio)).filter(|estimate| *estimate > self.limit))
    }

    /// The ratio at which the format's usual program packs zeros.
    fn ratio_max(&self) -> u64 {
        match self.compression {
            Compression::Gzip => 1032,
            Compression::Bzip2 { level } => 160_000 * u64::from(level),
            Compression::Zstd(_) | Compression::Xz => 32_768,
        }
    }

    fn count_repetitive(&self, size: u64) -> io::Result<u64> {
        let mut windows = 0;
        for offset in (0..size).step_by(BUFFER_BYTES) {
            let Bytes(bytes) = Bytes::read(self.input, offset, BUFFER_BYTES)?;
            windows += bytes
                .as_chunks::<WINDOW_BYTES>()
                .0
                .iter()
                .filter(|window| self.is_repetitive(*window))
                .count();
        }
        Ok((windows * WINDOW_BYTES) as u64)
    }

    fn is_repetitive(&self, window: &[u8]) -> bool {
        let repeats = window[1..].windows(PROBE_BYTES).any(|piece| *piece == window[..PROBE_BYTES]);
        // A block of bzip2 with tables or counters also repeats itself. A hole is a series of tiny blocks.
        repeats && (!matches!(self.compression, Compression::Bzip2 { .. }) || bzip2_blocks(window) >= 8)
    }
}

/// Counts the magic numbers that begin a block, which may lie at any bit.
fn bzip2_blocks(bytes: &[u8]) -> usize {
    const MAGIC: u64 = 0x3141_5926_5359;
    let mut bits = 0_u64;
    let ends_magic = |byte: &&u8| {
        bits = bits << 8 | u64::from(**byte);
        (0..8).any(|shift| (bits >> shift) & 0xffff_ffff_ffff == MAGIC)
    };
    bytes.iter().filter(ends_magic).count()
}

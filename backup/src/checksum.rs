//! The checksum of a file's content.
//!
//! It is the exclusive or of the file's size and of one BLAKE3 hash for each block, keyed by the block's number. A block
//! of zeros adds nothing. It detects accidents, and is no defence against someone who can write to the backup.
//!
//! 1. A hole counts as zeros, and is not read (`a_hole_counts_as_zeros_and_is_not_read`).
//! 2. The checksum after a change follows from the changed blocks alone (`a_patch_gives_the_checksum_of_the_new_content`).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use trees::copy::{next_data, resize};

const BLOCK_BYTES: u64 = 4096;
const ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
const BUFFER_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checksum(pub(crate) u128);

impl Checksum {
    pub fn of(file: &File) -> io::Result<Checksum> {
        let size = file.metadata()?.len();
        Ok(Checksum(sum_blocks(file, 0..size)? ^ u128::from(size)))
    }

    /// Copies the first `size` bytes into an empty file, keeps the holes, and returns the checksum of what it wrote and
    /// the bytes that it read. If the source shrinks meanwhile, the copy ends in zeros.
    pub fn copy(from: &File, to: &File, size: u64) -> io::Result<(Checksum, u64)> {
        let mut read_bytes = 0;
        let sum = visit_blocks(from, 0..size, |data, offset| {
            read_bytes += data.len() as u64;
            to.write_all_at(data, offset)
        })?;
        resize(to, size)?;
        Ok((Checksum(sum ^ u128::from(size)), read_bytes))
    }

    /// The checksum of `new`, given that of `old`. Apart from its size, `new` differs only within `ranges`. Damage in the
    /// rest of `old` therefore shows in `new` too.
    pub fn patched(self, old: &File, new: &File, ranges: &[Range<u64>]) -> io::Result<Checksum> {
        let old_size = old.metadata()?.len();
        let new_size = new.metadata()?.len();
        let mut ranges = ranges.to_vec();
        ranges.push(new_size..old_size);
        ranges.sort_by_key(|range| range.start);
        let mut sum = self.0 ^ u128::from(old_size) ^ u128::from(new_size);
        let mut end = 0;
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            // Two ranges can share a block, which must count once.
            let start = end.max(range.start - range.start % BLOCK_BYTES);
            end = end.max(range.end.next_multiple_of(BLOCK_BYTES));
            sum ^= sum_blocks(old, start..end.min(old_size))?;
            sum ^= sum_blocks(new, start..end.min(new_size))?;
        }
        Ok(Checksum(sum))
    }
}

/// Combines the hashes of the blocks in a range that starts at a block.
fn sum_blocks(file: &File, range: Range<u64>) -> io::Result<u128> {
    visit_blocks(file, range, |_, _| Ok(()))
}

/// The same, and passes their data to `visit` with its offset.
fn visit_blocks(
    mut file: &File,
    range: Range<u64>,
    mut visit: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<u128> {
    let mut sum = 0;
    let mut buffer = Vec::new();
    let mut end = range.start;
    while let Some(data) = next_data(file, end..range.end)? {
        let start = data.start - data.start % BLOCK_BYTES;
        end = data.end.next_multiple_of(BLOCK_BYTES).min(range.end);
        for offset in (start..end).step_by(BUFFER_BYTES as usize) {
            let length = BUFFER_BYTES.min(end - offset);
            buffer.clear();
            buffer.reserve(length as usize);
            file.seek(SeekFrom::Start(offset))?;
            file.take(length).read_to_end(&mut buffer)?;
            visit(&buffer, offset)?;
            buffer.resize(buffer.len().next_multiple_of(ZEROS.len()), 0);
            for (number, block) in (offset / BLOCK_BYTES..).zip(buffer.chunks(ZEROS.len())) {
                sum ^= hash_block(number, block);
            }
        }
    }
    Ok(sum)
}

fn hash_block(number: u64, block: &[u8]) -> u128 {
    if block == ZEROS {
        return 0;
    }
    let mut key = [0; blake3::KEY_LEN];
    key[..size_of::<u64>()].copy_from_slice(&number.to_le_bytes());
    let mut first = [0; size_of::<u128>()];
    first.copy_from_slice(&blake3::keyed_hash(&key, block).as_bytes()[..size_of::<u128>()]);
    u128::from_le_bytes(first)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::collection::vec;

    use super::*;

    fn file(pieces: &[(u64, &[u8])]) -> File {
        let file = tempfile::tempfile().unwrap();
        pieces.iter().for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).unwrap());
        file
    }

    fn sum(pieces: &[(u64, &[u8])]) -> Checksum {
        Checksum::of(&file(pieces)).unwrap()
    }

    /// Backups store the value, so it must never change.
    #[test]
    fn the_checksum_is_pinned() {
        assert_eq!(sum(&[]), Checksum(0));
        assert_eq!(
            sum(&[(0, b"one"), (3 << 20, b"two")]),
            Checksum(0x6c28_3c36_55cd_4857_98c4_5872_16e7_f6cf)
        );
    }

    #[test]
    fn a_hole_counts_as_zeros_and_is_not_read() {
        assert_eq!(sum(&[(20_000, b"x")]), sum(&[(0, &[0; 20_000]), (20_000, b"x")]));
        let huge = file(&[(1 << 42, b"x")]);
        let copy = file(&[]);
        assert_eq!(Checksum::copy(&huge, &copy, (1 << 42) + 1).unwrap(), (Checksum::of(&copy).unwrap(), 1));
    }

    #[test]
    fn blocks_that_move_or_vanish_and_a_lost_tail_of_zeros_show() {
        let sums = [
            sum(&[(0, b"a"), (4096, b"b"), (9000, b"\0")]),
            sum(&[(0, b"b"), (4096, b"a"), (9000, b"\0")]),
            sum(&[(0, b"a"), (4096, b"a"), (9000, b"\0")]),
            sum(&[(9000, b"\0")]),
            sum(&[(0, b"a"), (4096, b"b")]),
        ];
        for (number, sum) in sums.iter().enumerate() {
            assert!(!sums[..number].contains(sum), "{number}");
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config { failure_persistence: None, ..Default::default() })]
        #[test]
        fn a_patch_gives_the_checksum_of_the_new_content(
            old_size in 0..30_000_usize,
            new_size in 0..30_000_u64,
            writes in vec((0..30_000_u64, 0..6000_usize, 0..3_u8), 0..5),
        ) {
            let content = vec![7; old_size];
            let old = file(&[(0, &content)]);
            let new = file(&[(0, &content)]);
            let mut ranges = Vec::new();
            for (offset, length, byte) in writes {
                new.write_all_at(&vec![byte; length], offset).unwrap();
                ranges.push(offset..offset + length as u64);
            }
            new.set_len(new_size).unwrap();
            let patched = Checksum::of(&old).unwrap().patched(&old, &new, &ranges).unwrap();
            assert_eq!(patched, Checksum::of(&new).unwrap());
        }
    }
}

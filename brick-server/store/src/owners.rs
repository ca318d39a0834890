//! The owner table: for each block of the data files, the chunk that it was written for. Salvage uses it when the index
//! is lost.
//!
//! ```text
//! owner   inode u64 | index u48 | block u16 | version u48 | length of the chunk u32
//!         | checksum of the block u32 | check u16: low half of the crc32c of the 30 bytes before
//! ```
//! Numbers are little endian. The highest 16 bits of the version are stored in [unused high bits](SPARE) of other
//! fields. The owner of block *n* is at offset 32 *n*. A cloned block names its original chunk: only the index and the
//! journal know the clone. A merged block names the chunk of the lower layer.
//!
//! | version | since | why |
//! |---|---|---|
//! | 1 | 0.1.0 | the first |
//! | 2 | 0.1.0 | all 64 bits of the version, whose high bits hold a time; entries of version 1 read as before |
//!
//! 1. The table has the owners of all blocks that the journal no longer mentions, because a checkpoint flushes it first
//!    (`owners_survive_a_checkpoint`).

use std::collections::BTreeMap;
use std::io;

use wire::chunk::ChunkKey;
use wire::id::Ino;

use crate::disk::aligned::Aligned;
use crate::disk::{BLOCK, Disk, ReadPart, WritePart};

/// Bytes of one owner.
pub const OWNER_BYTES: usize = 32;
const IN_BLOCK: u64 = (BLOCK / OWNER_BYTES) as u64;
/// Blocks of the table that are changed at a time.
const BATCH: usize = 256;
/// The byte offsets and bit counts that hold bits 48 to 63 of the version: the top of index, block, length and inode.
const SPARE: [(usize, u32); 4] = [(13, 5), (15, 2), (25, 5), (7, 4)];

/// The chunk that a block was written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The chunk.
    pub key: ChunkKey,
    /// The block's number in the chunk.
    pub block: u16,
    /// The chunk's version at that write.
    pub version: u64,
    /// The chunk's length at that write, in bytes.
    pub len: u32,
    /// See [`crate::checksum`].
    pub checksum: u32,
}

impl Owner {
    /// The stored bytes. An owner with out-of-range numbers is stored as an empty entry.
    pub fn encode(&self) -> [u8; OWNER_BYTES] {
        let mut out = [0; OWNER_BYTES];
        out[..8].copy_from_slice(&self.key.ino.0.to_le_bytes());
        out[8..14].copy_from_slice(&self.key.index.to_le_bytes()[..6]);
        out[14..16].copy_from_slice(&self.block.to_le_bytes());
        out[16..22].copy_from_slice(&self.version.to_le_bytes()[..6]);
        out[22..26].copy_from_slice(&self.len.to_le_bytes());
        out[26..30].copy_from_slice(&self.checksum.to_le_bytes());
        let mut high = self.version >> 48;
        for (at, bits) in SPARE {
            if out[at].leading_zeros() < bits {
                return [0; OWNER_BYTES];
            }
            out[at] |= (high << (8 - bits)) as u8;
            high >>= bits;
        }
        let check = crc32c::crc32c(&out[..30]) as u16;
        out[30..].copy_from_slice(&check.to_le_bytes());
        out
    }

    /// Decodes an entry. Returns `None` if it is empty or damaged.
    pub fn decode(bytes: &[u8]) -> Option<Owner> {
        let mut bytes: [u8; OWNER_BYTES] = bytes.try_into().ok()?;
        if bytes == [0; OWNER_BYTES] || bytes[30..] != (crc32c::crc32c(&bytes[..30]) as u16).to_le_bytes() {
            return None;
        }
        let mut high = 0;
        for (at, bits) in SPARE.into_iter().rev() {
            high = high << bits | u64::from(bytes[at] >> (8 - bits));
            bytes[at] &= u8::MAX >> bits;
        }
        let number = |range: std::ops::Range<usize>| {
            let mut out = [0; 8];
            out[..range.len()].copy_from_slice(&bytes[range]);
            u64::from_le_bytes(out)
        };
        Some(Owner {
            key: ChunkKey { ino: Ino(number(0..8)), index: number(8..14) },
            block: number(14..16) as u16,
            version: high << 48 | number(16..22),
            len: number(22..26) as u32,
            checksum: number(26..30) as u32,
        })
    }
}

/// Bytes of the table for a disk with blocks below `end`.
pub fn table_bytes(end: u64) -> u64 {
    (end * OWNER_BYTES as u64).next_multiple_of(BLOCK as u64)
}

/// Writes owners without flushing the table. Returns the bytes written.
///
/// # Errors
/// Any I/O error.
pub fn write<D: Disk>(table: &D, owners: &BTreeMap<u64, Owner>) -> io::Result<u64> {
    let mut touched: Vec<u64> = owners.keys().map(|position| position / IN_BLOCK).collect();
    touched.dedup();
    for batch in touched.chunks(BATCH) {
        let mut memory: Vec<Aligned> = batch.iter().map(|_| Aligned::zeros(BLOCK)).collect();
        let offsets = || batch.iter().map(|block| block * BLOCK as u64);
        let mut parts: Vec<ReadPart<'_>> = offsets().zip(memory.iter_mut().map(|m| &mut **m)).collect();
        table.read(&mut parts)?;
        for (block, bytes) in batch.iter().zip(&mut memory) {
            for (position, owner) in owners.range(block * IN_BLOCK..(block + 1) * IN_BLOCK) {
                let at = (position % IN_BLOCK) as usize * OWNER_BYTES;
                bytes[at..at + OWNER_BYTES].copy_from_slice(&owner.encode());
            }
        }
        let parts: Vec<WritePart<'_>> = offsets().zip(memory.iter().map(|m| &**m)).collect();
        table.write(&parts)?;
    }
    Ok((touched.len() * BLOCK) as u64)
}

/// Calls `see` with each block's position and owner.
///
/// # Errors
/// Any I/O error.
pub fn each<D: Disk>(table: &D, see: &mut dyn FnMut(u64, Owner)) -> io::Result<()> {
    let mut at = 0;
    let len = table.len() / BLOCK as u64 * BLOCK as u64;
    while at < len {
        let mut bytes = Aligned::zeros((len - at).min((BATCH * BLOCK) as u64) as usize);
        table.read(&mut [(at, &mut bytes)])?;
        for (i, bytes) in bytes.chunks(OWNER_BYTES).enumerate() {
            if let Some(owner) = Owner::decode(bytes) {
                see(at / OWNER_BYTES as u64 + i as u64, owner);
            }
        }
        at += bytes.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::chunk::{MAX_CHUNK_BYTES, MAX_FILE_BYTES, MIN_CHUNK_BYTES};

    use super::*;

    /// In the last block of the largest chunk of the largest file.
    #[test]
    fn each_bit_of_a_version_is_kept() {
        let key = ChunkKey { ino: Ino((1 << 60) - 1), index: MAX_FILE_BYTES / u64::from(MIN_CHUNK_BYTES) };
        let block = (MAX_CHUNK_BYTES as usize / BLOCK - 1) as u16;
        for bit in 0..64 {
            let owner = Owner { key, block, version: 1 << bit, len: MAX_CHUNK_BYTES, checksum: 7 };
            assert_eq!(Owner::decode(&owner.encode()), Some(owner));
            let beyond = Owner { key: ChunkKey { ino: Ino(1 << 60), ..key }, ..owner };
            assert_eq!(Owner::decode(&beyond.encode()), None);
        }
    }

    /// Pins the bytes of version 2. A damaged entry decodes as empty.
    #[test]
    fn owners_are_golden() {
        let owner = Owner {
            key: ChunkKey { ino: Ino(0x0807_0605_0403_0201), index: 0x060d_0c0b_0a09 },
            block: 0x100f,
            version: 0x0181_1615_1413_1211,
            len: 0x0219_1817,
            checksum: 0x1e1d_1c1b,
        };
        let bytes = owner.encode();
        let golden: Vec<u8> = (1..=30).collect();
        assert_eq!(bytes[..30], golden);
        assert_eq!(bytes[30..], (crc32c::crc32c(&golden) as u16).to_le_bytes());
        assert_eq!(Owner::decode(&bytes), Some(owner));
        let mut corrupt = bytes;
        corrupt[9] ^= 4;
        assert_eq!(Owner::decode(&corrupt), None);
        assert_eq!(Owner::decode(&[0; OWNER_BYTES]), None);
    }
}

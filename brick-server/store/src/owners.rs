//! The table of owners: for each block of the data files, whose it was when it was written. With it
//! `salvage` finds files even where the index is lost.
//!
//! ```text
//! owner   inode u64 | index u48 | block u16 | version u48 | length of the chunk u32
//!         | checksum of the block u32 | check u16: low half of the crc32c of the 30 bytes before
//! ```
//! Numbers are little endian. The highest 16 bits of the version are in the [highest of other numbers](SPARE), which those never need.
//! The owner of block *n* is at 32 *n*. A block of a clone names the chunk
//! it was written for; the clone is known to index and journal only.
//!
//! | version | since | why |
//! |---|---|---|
//! | 1 | 0.1.0 | the first |
//! | 2 | 0.1.0 | all bits of a version: release 0.1.0 stores a time in the high bits. What 1 wrote reads as it did |
//!
//! 1. Whatever the journal does not tell any more, the table tells: it is flushed before the
//!    journal is trimmed (`owners_are_there_after_a_trim`).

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
/// Bytes of an owner, and how many of their highest bits have those of the version from the 48th on: of index, block, length and inode.
const SPARE: [(usize, u32); 4] = [(13, 5), (15, 2), (25, 5), (7, 4)];

/// Whose a block was when it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The chunk.
    pub key: ChunkKey,
    /// Which block of it.
    pub block: u16,
    /// The chunk's version then.
    pub version: u64,
    /// The chunk's length then, in bytes.
    pub len: u32,
    /// See [`crate::checksum`].
    pub checksum: u32,
}

impl Owner {
    /// The bytes that are stored; those of no owner if it has numbers that no file has.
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

    /// Reads what [`Owner::encode`] made; `None` if there is none.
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

/// Enters owners; not durable before the table is flushed. Returns the bytes written.
///
/// # Errors
/// What the disk says.
pub fn enter<D: Disk>(table: &D, owners: &BTreeMap<u64, Owner>) -> io::Result<u64> {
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

/// Shows every owner there is.
///
/// # Errors
/// What the disk says.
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

    /// The bytes of version 2, for good; damage is no owner.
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
        let mut rotten = bytes;
        rotten[9] ^= 4;
        assert_eq!(Owner::decode(&rotten), None);
        assert_eq!(Owner::decode(&[0; OWNER_BYTES]), None);
    }
}

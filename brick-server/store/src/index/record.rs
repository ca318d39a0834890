//! The byte layout of the index's records.
//!
//! ```text
//! key of a header   'h' | inode u64 BE | index u64 BE
//!   second copy     'c' | chain u32 BE | inode u64 BE | index u64 BE: lists one chain without reading the others
//! key of a group    'g' | inode u64 BE | index u64 BE | group u32 BE
//! header            1 | flags u8 (1: a writer) | chain u32 | version u64 | length u32
//!                     | blocks u32 | digest u64 | delta i32 | session u64 | call u64
//! group             2 | flags u8 (1: a run, 2: a hash, 4: shared blocks) | present u16, a bit a block
//!                     | shared u16, a bit a block, if any | BLAKE3 of the 64 KiB, if known
//!                     | position u48: of the first block of a run, or of each block
//!                     | checksum u32 a present block (see `checksum`)
//! group with a mask 3 | mask u16, a bit a block | as above from the flags on
//! key of the mark   'm'
//! mark              sequence number u64 of the last journal record that is in the index
//! ```
//! Numbers in values are little endian. A position is the number of a 4 KiB block of the data
//! files taken together.
//!
//! | record | version | since | why |
//! |---|---|---|---|
//! | header | 1 | 0.1.0 | the first |
//! | group | 1 | 0.1.0 | the first; not read any more, no directory of that format was ever in use |
//! | group | 2 | 0.2.0 | runs take 73 bytes instead of 163; BLAKE3 of a piece; blocks of clones |
//! | group | 3 | 0.3.0 | the mask of a layer; a group without one keeps version 2 |
//!
//! The bytes of a version never change (`the_records_are_golden`).

use wire::brick::{Mask, WriterId};
use wire::chunk::ChunkKey;
use wire::id::{CallSeq, ChainId, ChunkVersion, Ino, SessionId};

use crate::checksum;

/// Blocks of one group record: 64 KiB.
pub const GROUP_BLOCKS: u32 = Mask::WORD_BLOCKS;
/// Version of a header.
const HEADER_VERSION: u8 = 1;
/// Version of a group.
const GROUP_VERSION: u8 = 2;
/// Version of a group that has a mask.
const MASKED_GROUP_VERSION: u8 = 3;
const HAS_WRITER: u8 = 1;
/// Bytes of a header.
pub const HEADER_BYTES: usize = 50;
const IS_RUN: u8 = 1;
const HAS_HASH: u8 = 2;
const HAS_SHARED: u8 = 4;
/// The key of the mark: the number of the last journal record in the index.
pub const MARK_KEY: &[u8] = b"m";

/// A record that can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// It was written by a newer version.
    #[error("a {what} of record version {version}, this program knows {known}")]
    Newer {
        /// Which kind of record.
        what: &'static str,
        /// Its version.
        version: u8,
        /// The newest this program reads.
        known: u8,
    },
    /// Its bytes are invalid.
    #[error("malformed {what}")]
    Malformed {
        /// Which kind of record.
        what: &'static str,
    },
}

/// The metadata of a whole chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The chain that stores it.
    pub chain: ChainId,
    /// Its version. Version 0 stands for a chunk that does not exist.
    pub version: ChunkVersion,
    /// Its length, in bytes.
    pub len: u32,
    /// Blocks allocated.
    pub blocks: u32,
    /// The sum of [`digest_of`] over its blocks, and of [`digest_of_mask`] over its groups.
    pub digest: u64,
    /// The change of `blocks` by the last write.
    pub delta_blocks: i32,
    /// The request that made the last write. It identifies a retry.
    pub writer: Option<WriterId>,
}

/// The position and checksum of one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot {
    /// Its number on the disk.
    pub position: u64,
    /// The [`checksum`] of its 4 KiB.
    pub checksum: u32,
}

/// Up to 16 blocks that follow each other in a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Group {
    /// The blocks; `None` is a hole.
    pub slots: [Option<Slot>; GROUP_BLOCKS as usize],
    /// A bit for each block that another chunk may have, too.
    pub shared: u16,
    /// Its word of the chunk's [`Mask`].
    pub mask: u16,
    /// The BLAKE3 hash of the 64 KiB, if it was computed after their last write.
    pub hash: Option<[u8; 32]>,
}

impl Group {
    /// Whether it holds nothing, so that it needs no record.
    pub fn is_empty(&self) -> bool {
        self.covered() == 0
    }

    /// A bit for each block that has data.
    pub fn present(&self) -> u16 {
        self.slots.iter().rev().fold(0, |bits, slot| bits << 1 | u16::from(slot.is_some()))
    }

    /// A bit for each block in which the chunk hides the lower layers.
    pub fn covered(&self) -> u16 {
        self.present() | self.mask
    }

    /// Replaces the mask of group `number`, and updates the digest of its chunk.
    pub fn set_mask(&mut self, number: u32, mask: u16, header: &mut Header) {
        let old = std::mem::replace(&mut self.mask, mask);
        header.digest = header
            .digest
            .wrapping_sub(digest_of_word(number, old))
            .wrapping_add(digest_of_word(number, mask));
    }

    fn is_run(&self) -> bool {
        let (mut next, mut count) = (0, 0);
        for slot in self.slots.iter().flatten() {
            if count > 0 && slot.position != next {
                return false;
            }
            (next, count) = (slot.position + 1, count + 1);
        }
        count > 1
    }
}

/// The term of one block in its chunk's digest. A block of zeros adds nothing, like a hole.
pub fn digest_of(block: u32, checksum: u32) -> u64 {
    if checksum == checksum::OF_ZEROS {
        return 0;
    }
    mix(u64::from(block) << 32 | u64::from(checksum))
}

/// The term of a chunk's mask in its digest. It distinguishes inherited bytes from zeros and holes that hide them.
pub fn digest_of_mask(mask: &Mask) -> u64 {
    mask.words().fold(0, |sum, (number, bits)| sum.wrapping_add(digest_of_word(number, bits)))
}

fn digest_of_word(number: u32, bits: u16) -> u64 {
    // No block has a number with the highest bit.
    if bits == 0 { 0 } else { mix(1 << 63 | u64::from(number) << 32 | u64::from(bits)) }
}

/// The finaliser of SplitMix64: neighbouring inputs give unrelated outputs.
fn mix(input: u64) -> u64 {
    let mut x = input.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Key of a chunk's header.
pub fn header_key(key: ChunkKey) -> [u8; 17] {
    let mut out = [b'h'; 17];
    out[1..9].copy_from_slice(&key.ino.0.to_be_bytes());
    out[9..17].copy_from_slice(&key.index.to_be_bytes());
    out
}

/// The key of the header's copy in the listing by chain.
pub fn chain_key(chain: ChainId, key: ChunkKey) -> [u8; 21] {
    let mut out = [b'c'; 21];
    out[1..5].copy_from_slice(&chain.0.to_be_bytes());
    out[5..].copy_from_slice(&header_key(key)[1..]);
    out
}

/// Key of a group.
pub fn group_key(key: ChunkKey, group: u32) -> [u8; 21] {
    let mut out = [b'g'; 21];
    out[1..17].copy_from_slice(&header_key(key)[1..]);
    out[17..21].copy_from_slice(&group.to_be_bytes());
    out
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

/// The chunk of either key of a header.
pub fn parse_header_key(bytes: &[u8]) -> Option<ChunkKey> {
    let at = match (bytes.first()?, bytes.len()) {
        (b'h', 17) => 1,
        (b'c', 21) => 5,
        _ => return None,
    };
    Some(ChunkKey {
        ino: Ino(u64::from_be_bytes(number(bytes, at)?)),
        index: u64::from_be_bytes(number(bytes, at + 8)?),
    })
}

/// Chunk and number of a group's key.
pub fn parse_group_key(bytes: &[u8]) -> Option<(ChunkKey, u32)> {
    if bytes.len() != 21 || bytes[0] != b'g' {
        return None;
    }
    let key = ChunkKey {
        ino: Ino(u64::from_be_bytes(number(bytes, 1)?)),
        index: u64::from_be_bytes(number(bytes, 9)?),
    };
    Some((key, u32::from_be_bytes(number(bytes, 17)?)))
}

fn check_version(what: &'static str, known: u8, bytes: &[u8]) -> Result<(), RecordError> {
    match bytes.first() {
        Some(&version) if version == known => Ok(()),
        Some(&version) if version > known => Err(RecordError::Newer { what, version, known }),
        _ => Err(RecordError::Malformed { what }),
    }
}

impl Header {
    /// Whether the chunk belongs to `chain`. `None` matches any chain.
    pub fn is_of(&self, chain: Option<ChainId>) -> bool {
        chain.is_none_or(|chain| self.chain == chain)
    }

    /// The bytes that are stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        let writer = self.writer.unwrap_or(WriterId { session: SessionId(0), seq: CallSeq(0) });
        out.push(HEADER_VERSION);
        out.push(if self.writer.is_some() { HAS_WRITER } else { 0 });
        out.extend_from_slice(&self.chain.0.to_le_bytes());
        out.extend_from_slice(&self.version.0.to_le_bytes());
        out.extend_from_slice(&self.len.to_le_bytes());
        out.extend_from_slice(&self.blocks.to_le_bytes());
        out.extend_from_slice(&self.digest.to_le_bytes());
        out.extend_from_slice(&self.delta_blocks.to_le_bytes());
        out.extend_from_slice(&writer.session.0.to_le_bytes());
        out.extend_from_slice(&writer.seq.0.to_le_bytes());
        out
    }

    /// Reads what [`Header::encode`] made.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Header, RecordError> {
        check_version("header", HEADER_VERSION, bytes)?;
        let malformed = RecordError::Malformed { what: "header" };
        if bytes.len() != HEADER_BYTES {
            return Err(malformed);
        }
        let parse = || {
            let writer = WriterId {
                session: SessionId(u64::from_le_bytes(number(bytes, 34)?)),
                seq: CallSeq(u64::from_le_bytes(number(bytes, 42)?)),
            };
            Some(Header {
                chain: ChainId(u32::from_le_bytes(number(bytes, 2)?)),
                version: ChunkVersion(u64::from_le_bytes(number(bytes, 6)?)),
                len: u32::from_le_bytes(number(bytes, 14)?),
                blocks: u32::from_le_bytes(number(bytes, 18)?),
                digest: u64::from_le_bytes(number(bytes, 22)?),
                delta_blocks: i32::from_le_bytes(number(bytes, 30)?),
                writer: (bytes[1] & HAS_WRITER != 0).then_some(writer),
            })
        };
        parse().ok_or(malformed)
    }
}

impl Group {
    /// The bytes that are stored.
    pub fn encode(&self) -> Vec<u8> {
        let present = self.present();
        let shared = self.shared & present;
        let run = self.is_run();
        let mut out = Vec::with_capacity(8 + 32 + 10 * self.slots.len());
        let flag = |on: bool, flag: u8| if on { flag } else { 0 };
        if self.mask == 0 {
            out.push(GROUP_VERSION);
        } else {
            out.push(MASKED_GROUP_VERSION);
            out.extend_from_slice(&self.mask.to_le_bytes());
        }
        out.push(flag(run, IS_RUN) | flag(self.hash.is_some(), HAS_HASH) | flag(shared != 0, HAS_SHARED));
        out.extend_from_slice(&present.to_le_bytes());
        if shared != 0 {
            out.extend_from_slice(&shared.to_le_bytes());
        }
        if let Some(hash) = &self.hash {
            out.extend_from_slice(hash);
        }
        for slot in self.slots.iter().flatten().take(if run { 1 } else { usize::MAX }) {
            out.extend_from_slice(&slot.position.to_le_bytes()[..6]);
        }
        for slot in self.slots.iter().flatten() {
            out.extend_from_slice(&slot.checksum.to_le_bytes());
        }
        out
    }

    /// Reads what [`Group::encode`] made.
    ///
    /// # Errors
    /// See [`RecordError`].
    pub fn decode(bytes: &[u8]) -> Result<Group, RecordError> {
        let group = match *bytes {
            [GROUP_VERSION, ref rest @ ..] => Group::parse(0, rest),
            [MASKED_GROUP_VERSION, low, high, ref rest @ ..] if [low, high] != [0, 0] => {
                Group::parse(u16::from_le_bytes([low, high]), rest)
            }
            _ => check_version("group", MASKED_GROUP_VERSION, bytes).map(|()| None)?,
        };
        group.ok_or(RecordError::Malformed { what: "group" })
    }

    /// Reads a record from its flags on.
    fn parse(mask: u16, bytes: &[u8]) -> Option<Group> {
        let flags = *bytes.first()?;
        if flags & !(IS_RUN | HAS_HASH | HAS_SHARED) != 0 {
            return None;
        }
        let present = u16::from_le_bytes(number(bytes, 1)?);
        let mut group = Group { mask, ..Group::default() };
        let mut at = 3;
        if flags & HAS_SHARED != 0 {
            group.shared = u16::from_le_bytes(number(bytes, at)?);
            at += 2;
            if group.shared == 0 || group.shared & !present != 0 {
                return None;
            }
        }
        if flags & HAS_HASH != 0 {
            group.hash = Some(number(bytes, at)?);
            at += 32;
        }
        let count = present.count_ones() as usize;
        let positions = if flags & IS_RUN != 0 { 1 } else { count };
        let checksums = at + 6 * positions;
        if bytes.len() != checksums + 4 * count {
            return None;
        }
        let blocks = (0..GROUP_BLOCKS as usize).filter(|block| present & (1 << block) != 0);
        for (n, block) in blocks.enumerate() {
            let mut position = [0; 8];
            position[..6].copy_from_slice(bytes.get(at..at + 6)?);
            let mut position = u64::from_le_bytes(position);
            if flags & IS_RUN == 0 {
                at += 6;
            } else {
                position += n as u64;
            }
            let checksum = u32::from_le_bytes(number(bytes, checksums + 4 * n)?);
            group.slots[block] = Some(Slot { position, checksum });
        }
        // One group has one encoding.
        ((flags & IS_RUN != 0) == group.is_run()).then_some(group)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEADER: Header = Header {
        chain: ChainId(0x0102_0304),
        version: ChunkVersion(0x1112_1314_1516_1718),
        len: 0x2122_2324,
        blocks: 0x3132_3334,
        digest: 0x4142_4344_4546_4748,
        delta_blocks: -2,
        writer: Some(WriterId { session: SessionId(0x51), seq: CallSeq(0x61) }),
    };

    /// Pins the stored bytes.
    #[test]
    fn the_records_are_golden() {
        let golden = [
            1, 1, 4, 3, 2, 1, 0x18, 0x17, 0x16, 0x15, 0x14, 0x13, 0x12, 0x11, 0x24, 0x23, 0x22, 0x21, 0x34,
            0x33, 0x32, 0x31, 0x48, 0x47, 0x46, 0x45, 0x44, 0x43, 0x42, 0x41, 0xfe, 0xff, 0xff, 0xff, 0x51,
            0, 0, 0, 0, 0, 0, 0, 0x61, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(HEADER.encode(), golden);
        assert_eq!(Header::decode(&golden).unwrap(), HEADER);
        let mut group = Group::default();
        group.slots[0] = Some(Slot { position: 0x0605_0403_0201, checksum: 0x0d0c_0b0a });
        group.slots[15] = Some(Slot { position: 7, checksum: 8 });
        let golden = [2, 0, 1, 0x80, 1, 2, 3, 4, 5, 6, 7, 0, 0, 0, 0, 0, 0x0a, 0x0b, 0x0c, 0x0d, 8, 0, 0, 0];
        assert_eq!(group.encode(), golden);
        assert_eq!(Group::decode(&golden).unwrap(), group);
        group.slots[15] = Some(Slot { position: 0x0605_0403_0202, checksum: 8 });
        group.shared = 0x8000;
        group.hash = Some([0x77; 32]);
        let mut golden = vec![2, 7, 1, 0x80, 0, 0x80];
        golden.extend([0x77; 32]);
        golden.extend([1, 2, 3, 4, 5, 6, 0x0a, 0x0b, 0x0c, 0x0d, 8, 0, 0, 0]);
        assert_eq!(group.encode(), golden);
        assert_eq!(Group::decode(&golden).unwrap(), group);
        group.mask = 0x8102;
        golden.splice(..1, [3, 2, 0x81]);
        assert_eq!(group.encode(), golden);
        assert_eq!(Group::decode(&golden).unwrap(), group);
        assert_eq!(Group { mask: 5, ..Group::default() }.encode(), [3, 5, 0, 0, 0, 0]);
        let key = ChunkKey { ino: Ino(0x0102), index: 3 };
        assert_eq!(header_key(key), *b"h\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03");
        assert_eq!(group_key(key, 4), *b"g\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03\0\0\0\x04");
        assert_eq!(parse_header_key(&header_key(key)), Some(key));
        assert_eq!(chain_key(ChainId(4), key), *b"c\0\0\0\x04\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03");
        assert_eq!(parse_header_key(&chain_key(ChainId(4), key)), Some(key));
        assert_eq!(parse_group_key(&group_key(key, 4)), Some((key, 4)));
    }

    /// A record of a later version is reported as such, and not as damage.
    #[test]
    fn newer_record_version_is_reported() {
        let mut bytes = HEADER.encode();
        bytes[0] = 2;
        assert_eq!(
            Header::decode(&bytes).unwrap_err().to_string(),
            "a header of record version 2, this program knows 1"
        );
        assert_eq!(
            Group::decode(&[4]).unwrap_err().to_string(),
            "a group of record version 4, this program knows 3"
        );
        assert_eq!(Group::decode(&[]).unwrap_err(), RecordError::Malformed { what: "group" });
    }

    /// A block of zeros and a hole are the same content.
    #[test]
    fn zeros_add_nothing_to_a_digest() {
        assert_eq!(digest_of(7, checksum::OF_ZEROS), 0);
        assert_ne!(digest_of(7, 1), digest_of(8, 1));
    }

    proptest! {
        /// The decoders never panic, and accept only canonical encodings.
        #[test]
        fn decoders_never_panic(
            flags in 0u8..8, present: [u8; 2], tail in prop::collection::vec(any::<u8>(), 0..200)
        ) {
            let mut bytes = vec![2, flags, present[0], present[1]];
            bytes.extend(tail);
            if let Ok(group) = Group::decode(&bytes) {
                prop_assert_eq!(group.encode(), bytes.clone());
            }
            bytes[0] = 3;
            if let Ok(group) = Group::decode(&bytes) {
                prop_assert_eq!(group.encode(), bytes.clone());
            }
            bytes[0] = 1;
            let _ = Header::decode(&bytes);
        }

        /// Every group is read as it was written.
        #[test]
        fn groups_round_trip(
            first in 0u64..1 << 40,
            slots in prop::collection::vec(prop::option::of((0u64..3, any::<u32>())), 16),
            hash in prop::option::of(any::<[u8; 32]>()),
            shared: u16,
            mask in prop_oneof![Just(0), any::<u16>()],
        ) {
            let mut group = Group { hash, mask, ..Group::default() };
            let mut position = first;
            for (at, slot) in slots.into_iter().enumerate() {
                if let Some((gap, checksum)) = slot {
                    group.slots[at] = Some(Slot { position, checksum });
                    group.shared |= shared & 1 << at;
                    // Mostly runs, as on a real disk.
                    position += 1 + gap / 2;
                }
            }
            prop_assert_eq!(Group::decode(&group.encode()).unwrap(), group);
        }
    }
}

//! The checksum of users' data: the low 32 bits of XXH3 (Collet, 2019).
//!
//! It has to notice damage, and also to tell a block from an older or another one: replay, repair and the comparison of copies rely on
//! that. No CRC does, since all data that ends in its own CRC has the same one, as an ext4 superblock does with CRC32C. See
//! docs/internals/chunk-store.md.
//!
//! 1. Blocks that carry their own CRC32C are told apart (`blocks_with_their_own_crc_differ`; the store's tests write such blocks).
//! 2. Its values never change (`checksums_are_golden`).

use twox_hash::XxHash3_64;

/// Of a block of zeros.
pub const OF_ZEROS: u32 = 0x48c6_89ba;

/// Of a block, or of a record of the journal.
pub fn of(bytes: &[u8]) -> u32 {
    XxHash3_64::oneshot(bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::BLOCK;
    use crate::disk::faulty::Random;

    /// As the reference implementation has them.
    #[test]
    fn checksums_are_golden() {
        let counting: Vec<u8> = (0..BLOCK).map(|at| (at % 251) as u8).collect();
        assert_eq!([of(&[0; BLOCK]), of(b"body"), of(&counting)], [OF_ZEROS, 0x187f_e1fa, 0x04f1_bc71]);
    }

    #[test]
    fn blocks_with_their_own_crc_differ() {
        let [one, other] = [1, 2].map(|seed| Random(seed).sealed_blocks(BLOCK));
        assert_eq!(crc32c::crc32c(&one), crc32c::crc32c(&other));
        assert_ne!(of(&one), of(&other));
    }
}

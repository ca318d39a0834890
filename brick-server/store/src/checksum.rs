//! The checksum of user data: the low 32 bits of XXH3 (Collet, 2019).
//!
//! It must detect corruption, and also distinguish two valid blocks: replay, repair and replica comparison rely on
//! that. A CRC cannot, because all data that ends in its own CRC has the same CRC. An ext4 superblock is an example for
//! CRC32C. See docs/internals/chunk-store.md.
//!
//! 1. Blocks that end in their own CRC32C have different checksums (`blocks_with_their_own_crc_differ`). The engine's
//!    tests write such blocks.
//! 2. Its values never change (`checksums_are_golden`).

use twox_hash::XxHash3_64;

/// The checksum of a block of zeros.
pub const OF_ZEROS: u32 = 0x48c6_89ba;

/// The checksum of a block or of a journal record's body.
pub fn of(bytes: &[u8]) -> u32 {
    XxHash3_64::oneshot(bytes) as u32
}

#[cfg(test)]
mod tests {
    use wire::fuzz::Random;

    use super::*;
    use crate::disk::BLOCK;
    use crate::disk::faulty::sealed_blocks;

    /// The values are those of the reference implementation.
    #[test]
    fn checksums_are_golden() {
        let counting: Vec<u8> = (0..BLOCK).map(|at| (at % 251) as u8).collect();
        assert_eq!([of(&[0; BLOCK]), of(b"body"), of(&counting)], [OF_ZEROS, 0x187f_e1fa, 0x04f1_bc71]);
    }

    #[test]
    fn blocks_with_their_own_crc_differ() {
        let [one, other] = [1, 2].map(|seed| sealed_blocks(&mut Random(seed), BLOCK));
        assert_eq!(crc32c::crc32c(&one), crc32c::crc32c(&other));
        assert_ne!(of(&one), of(&other));
    }
}

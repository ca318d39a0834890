//! Restores one fragment from the others of its stripe, each of which may lack blocks.
//!
//! 1. A block is restored if any k other fragments have it, and the header if any one has it
//!    (`each_block_comes_from_any_k_fragments`).
//! 2. A complete source that differs from its hash is not used, and a complete result that does is not returned
//!    (`wrong_decode_is_rejected`). A piece with missing blocks has only the block checksums of its sources.

use std::ops::Range;

use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::coded::{Code, HEADER_BYTES};

use crate::codec::decode;
use crate::error::Error;
use crate::header::Header;

const BLOCK: usize = BLOCK_BYTES as usize;
const _: () = assert!(HEADER_BYTES == BLOCK_BYTES);

/// The readable blocks of a fragment.
#[derive(Debug, Clone)]
pub struct Fragment {
    key: ChunkKey,
    bytes: Vec<u8>,
    intact: Vec<bool>,
}

impl Fragment {
    /// The whole blocks of a chunk's bytes whose numbers are `is_intact`.
    pub fn new(key: ChunkKey, bytes: Vec<u8>, is_intact: impl Fn(u32) -> bool) -> Fragment {
        let intact = (0..(bytes.len() / BLOCK) as u32).map(is_intact).collect();
        Fragment { key, bytes, intact }
    }

    fn has(&self, block: usize) -> bool {
        self.intact.get(block) == Some(&true)
    }

    fn get(&self, blocks: Range<usize>) -> &[u8] {
        &self.bytes[blocks.start * BLOCK..blocks.end * BLOCK]
    }

    fn put(&mut self, first: usize, bytes: &[u8]) {
        self.bytes[first * BLOCK..][..bytes.len()].copy_from_slice(bytes);
        self.intact[first..][..bytes.len() / BLOCK].fill(true);
    }

    /// Its header, unless it lacks that block.
    fn header(&self) -> Result<Option<Header>, Error> {
        if !self.has(0) {
            return Ok(None);
        }
        let header = Header::decode(&self.bytes)?;
        header.position_of(self.key).ok_or(Error::NoHeader)?;
        Ok(Some(header))
    }

    /// Whether it has all blocks of its piece, and these differ from their hash.
    fn is_wrong(&self, header: &Header) -> bool {
        let mut piece = 1..blocks_of(header);
        let position = header.code().fragment_of(self.key.index).1;
        piece.all(|block| self.has(block)) && !header.has_piece(position, self.get(1..blocks_of(header)))
    }
}

fn blocks_of(header: &Header) -> usize {
    header.origin.layout.fragment_bytes() as usize / BLOCK
}

/// What [`Sources::restore`] has decoded.
#[derive(Debug, PartialEq, Eq)]
pub struct Restored {
    /// The fragment. It has zeros for the missing blocks.
    pub bytes: Vec<u8>,
    /// The ranges of `bytes` to write, in ascending order.
    pub new: Vec<Range<usize>>,
    /// Whether the fragment has all its blocks after those writes.
    pub is_complete: bool,
}

/// The other fragments of a stripe that have been read.
#[derive(Debug)]
pub struct Sources {
    code: Code,
    header: Option<Header>,
    fragments: Vec<Fragment>,
}

impl Sources {
    /// No fragment yet.
    pub fn new(code: Code) -> Sources {
        Sources { code, header: None, fragments: Vec::new() }
    }

    /// Adds a fragment. Earlier ones are preferred.
    ///
    /// # Errors
    /// Its header is invalid, or its piece differs from the hash. It is not added then.
    pub fn add(&mut self, fragment: Fragment) -> Result<(), Error> {
        let own = fragment.header()?;
        if own.as_ref().or(self.header.as_ref()).is_some_and(|header| fragment.is_wrong(header)) {
            return Err(Error::WrongPiece { position: self.code.fragment_of(fragment.key.index).1 });
        }
        if self.header.is_none()
            && let Some(header) = own
        {
            self.fragments.retain(|earlier| !earlier.is_wrong(&header));
            self.header = Some(header);
        }
        self.fragments.push(fragment);
        Ok(())
    }

    /// The fewest further fragments with which every block can be restored.
    pub fn lacking(&self) -> usize {
        let k = usize::from(self.code.data);
        let lacking = (1..self.blocks(self.header.as_ref())).map(|block| k - self.holders(block).count());
        lacking.max().unwrap_or(k).max(self.header.is_none().into())
    }

    /// The blocks of each fragment. Without a header, the longest fragment decides.
    fn blocks(&self, header: Option<&Header>) -> usize {
        let longest = self.fragments.iter().map(|fragment| fragment.intact.len()).max();
        header.map(blocks_of).or(longest).unwrap_or(0)
    }

    /// The first k fragments that have a block.
    fn holders(&self, block: usize) -> impl Iterator<Item = &Fragment> {
        self.fragments.iter().filter(move |fragment| fragment.has(block)).take(self.code.data.into())
    }

    /// Decodes the blocks that `own` lacks. If that completes the fragment, it also replaces the wrong ones.
    ///
    /// # Errors
    /// [`Error::WrongDecode`], and those of [`decode`].
    pub fn restore(&self, own: &Fragment) -> Result<Restored, Error> {
        let position = |fragment: &Fragment| self.code.fragment_of(fragment.key.index).1;
        let header = self.header.clone().map_or_else(|| own.header(), |header| Ok(Some(header)))?;
        let blocks = Vec::from_iter(0..self.blocks(header.as_ref()).max(1));
        let mut result = Fragment::new(own.key, vec![0; blocks.len() * BLOCK], |_| false);
        if let Some(header) = &header {
            result.put(0, &header.encode());
        }
        let positions = |block: &usize| self.holders(*block).map(position);
        for run in blocks[1..].chunk_by(|a, b| positions(a).eq(positions(b))) {
            let range = run[0]..run[0] + run.len();
            let sources =
                self.holders(range.start).map(|source| (position(source), source.get(range.clone())));
            let sources = Vec::from_iter(sources);
            if sources.len() == usize::from(self.code.data) {
                result.put(range.start, &decode(self.code, &sources, position(own))?);
            } else {
                let kept = range.filter(|block| own.has(*block));
                kept.for_each(|block| result.put(block, own.get(block..block + 1)));
            }
        }
        if header.is_some_and(|header| result.is_wrong(&header)) {
            return Err(Error::WrongDecode { position: position(own) });
        }
        let is_complete = blocks.iter().all(|block| result.has(*block));
        let is_new = |block: &usize| {
            let differs = || own.get(*block..block + 1) != result.get(*block..block + 1);
            result.has(*block) && (!own.has(*block) || (is_complete && differs()))
        };
        let new = Vec::from_iter(blocks.into_iter().filter(is_new));
        let runs = new.chunk_by(|a, b| a + 1 == *b);
        let new = runs.map(|run| run[0] * BLOCK..(run[0] + run.len()) * BLOCK).collect();
        Ok(Restored { bytes: result.bytes, new, is_complete })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::coded::CodedLayout;
    use wire::fuzz::Random;
    use wire::id::{GroupId, Ino};

    use super::*;
    use crate::{Origin, Stripe};

    const CODE: Code = Code { data: 4, parity: 2 };
    /// The blocks of a fragment, with its header.
    const BLOCKS: usize = 7;

    fn stripe() -> Stripe {
        let size = 4 * (BLOCKS - 1) * BLOCK;
        let layout = CodedLayout::new(CODE, size as u64, &[GroupId(1)]).unwrap();
        let origin = Origin { data: Ino(8), layout, file: Ino(7), replaces: Vec::new() };
        Stripe::encode(origin, 0, Random(1).bytes(size)).unwrap()
    }

    fn whole(stripe: &Stripe, position: usize) -> Fragment {
        Fragment::new(stripe.header.key(position), stripe.fragment(position), |_| true)
    }

    /// Any block may be missing, and any fragment short. The bytes of a missing block are wrong.
    fn damaged(stripe: &Stripe, position: usize, random: &mut Random) -> Fragment {
        let mut fragment = whole(stripe, position);
        for block in (0..BLOCKS).filter(|_| random.one_in(5)) {
            fragment.bytes[block * BLOCK] ^= 1;
            fragment.intact[block] = false;
        }
        if random.one_in(5) {
            fragment.intact.truncate(random.index(BLOCKS));
            fragment.bytes.truncate(fragment.intact.len() * BLOCK);
        }
        fragment
    }

    #[test]
    fn each_block_comes_from_any_k_fragments() {
        let stripe = stripe();
        let mut complete = 0;
        for seed in 0..300 {
            let mut random = Random(seed);
            let mut others = Vec::from_iter((0..6).map(|position| damaged(&stripe, position, &mut random)));
            let wanted = random.index(6);
            let own = others.remove(wanted);
            let mut sources = Sources::new(CODE);
            for other in &others {
                if sources.lacking() > 0 {
                    sources.add(other.clone()).unwrap();
                }
            }
            let restored = sources.restore(&own).unwrap();
            let right = stripe.fragment(wanted);
            let mut is_complete = true;
            for block in 0..BLOCKS {
                let holders = others.iter().filter(|other| other.has(block)).count();
                let is_decodable = holders >= if block == 0 { 1 } else { 4 };
                let is_written = restored.new.iter().any(|range| range.contains(&(block * BLOCK)));
                assert_eq!(is_written, is_decodable && !own.has(block), "seed {seed}, block {block}");
                is_complete &= is_decodable || own.has(block);
            }
            assert!(restored.new.iter().all(|range| restored.bytes[range.clone()] == right[range.clone()]));
            assert_eq!(restored.is_complete, is_complete, "seed {seed}");
            complete += usize::from(is_complete);
        }
        assert!((30..270).contains(&complete), "{complete}");
    }

    #[test]
    fn wrong_decode_is_rejected() {
        let stripe = stripe();
        let wrong = |position| {
            let mut fragment = whole(&stripe, position);
            fragment.bytes[2 * BLOCK] ^= 1;
            fragment
        };
        let mut sources = Sources::new(CODE);
        let mut headless = wrong(1);
        headless.intact[0] = false;
        sources.add(headless).unwrap();
        assert_eq!(sources.add(wrong(2)), Err(Error::WrongPiece { position: 2 }));
        (2..5).for_each(|position| sources.add(whole(&stripe, position)).unwrap());
        assert_eq!(sources.lacking(), 1, "the first header has shown that the earlier source is wrong");

        // A missing block hides the wrong one from the hash.
        let mut unverifiable = wrong(1);
        unverifiable.intact[3] = false;
        sources.add(unverifiable).unwrap();
        sources.add(whole(&stripe, 5)).unwrap();
        assert_eq!(sources.restore(&wrong(0)), Err(Error::WrongDecode { position: 0 }));

        sources.fragments.remove(3);
        let restored = sources.restore(&wrong(0)).unwrap();
        assert!(restored.is_complete && restored.bytes == stripe.fragment(0));
        assert_eq!(restored.new, vec![2 * BLOCK..3 * BLOCK; 1]);
    }
}

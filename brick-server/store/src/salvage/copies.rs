//! Decides which of several bricks' copies of a chunk is the newest.
//!
//! A version counts the writes of a chunk on one brick, and does not order the copies of different bricks. A recreated
//! chunk starts again at 1, and a head may raise a version alone and then leave (`docs/internals/replication.md`). The
//! last writer must agree with the version:
//!
//! | the last writes of both copies | the newer copy |
//! |---|---|
//! | are of one session | has the higher version and the later request |
//! | are the same request | has the higher version and is shorter, because it was truncated |
//! | anything else | is unknown |
//!
//! 1. The result depends on the set of copies, not on their order (`the_order_of_copies_does_not_matter`).
//! 2. Copies that cannot be ordered are all kept (`unordered_copies_are_kept`).

use serde::{Deserialize, Serialize};

/// The origin of a copy: the brick's number and its store id.
pub type Source = (u32, u64);

/// One brick's copy of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// The brick that has it.
    pub source: Source,
    /// Its chain, version and last writer, or `None` if it was assembled without a matching header.
    pub known: Option<CopyVersion>,
    /// Something newer may be lost.
    pub older: bool,
}

/// The facts that order copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyVersion {
    pub chain: u32,
    pub version: u64,
    /// The session and the request number of the last write.
    pub writer: Option<(u64, u64)>,
}

/// Where the output holds the bytes of a variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// In the file.
    Main,
    /// In a side file.
    Side,
    /// Nowhere: a newer variant exists, or this one is not written yet.
    None,
}

/// One distinct content of a chunk, and the copies that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    pub len: u32,
    pub digest: u64,
    pub copies: Vec<Copy>,
    /// The blocks that no brick has supplied yet.
    pub bad: Vec<u32>,
    pub place: Placement,
}

impl Variant {
    /// The highest version.
    pub fn version(&self) -> u64 {
        self.copies.iter().filter_map(|copy| copy.known).map(|known| known.version).max().unwrap_or(0)
    }

    fn best(&self) -> Option<CopyVersion> {
        self.copies.iter().filter_map(|copy| copy.known).max_by_key(|known| (known.version, known.writer))
    }
}

/// Whether `a`, of this length, is certainly newer than `b`.
fn is_newer((a, a_len): (CopyVersion, u32), (b, b_len): (CopyVersion, u32)) -> bool {
    let (Some(one), Some(other)) = (a.writer, b.writer) else { return false };
    let later = one.0 == other.0 && one.1 > other.1 || one == other && a_len < b_len;
    a.version > b.version && later
}

/// Places the variants: the likeliest in the file, and those that may be newer in side files.
pub fn placements(variants: &[Variant]) -> Vec<Placement> {
    let all =
        || variants.iter().flat_map(|variant| variant.copies.iter().map(|copy| (copy.known, variant.len)));
    let beaten = |known: CopyVersion, len| {
        all().any(|(other, by)| other.is_some_and(|o| is_newer((o, by), (known, len))))
    };
    let survives = |variant: &Variant| {
        variant.copies.iter().any(|copy| copy.known.is_none_or(|known| !beaten(known, variant.len)))
    };
    let mut living: Vec<usize> = (0..variants.len()).filter(|n| survives(&variants[*n])).collect();
    living.sort_by_key(|n| {
        let variant = &variants[*n];
        (std::cmp::Reverse((variant.best().is_some(), variant.version())), variant.digest, variant.len)
    });
    let mut out = vec![Placement::None; variants.len()];
    living.iter().for_each(|n| out[*n] = Placement::Side);
    let Some(mut first) = living.first().copied() else { return out };
    // A later request of the same session outweighs a higher version: the chunk was recreated.
    for n in &living {
        let calls =
            (variants[first].best().and_then(|k| k.writer), variants[*n].best().and_then(|k| k.writer));
        if let (Some(now), Some(other)) = calls
            && now.0 == other.0
            && other.1 > now.1
        {
            first = *n;
        }
    }
    out[first] = Placement::Main;
    out
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The brick, the version and the last writer.
    type One = (u32, u64, Option<(u64, u64)>);

    fn variant(digest: u64, len: u32, copies: &[One]) -> Variant {
        let copy = |&(brick, version, writer): &One| Copy {
            source: (brick, 0),
            known: Some(CopyVersion { chain: 1, version, writer }),
            older: false,
        };
        let copies = copies.iter().map(copy).collect();
        Variant { len, digest, copies, bad: Vec::new(), place: Placement::None }
    }

    /// After an overwrite or a truncation only the newer copy stays. Otherwise both stay.
    #[test]
    fn unordered_copies_are_kept() {
        use Placement::{Main, None as Gone, Side};
        let one = |digest, len, version, writer| variant(digest, len, &[(1, version, writer)]);
        let old = one(1, 100, 5, Some((7, 20)));
        for (new, wanted) in [
            (one(2, 100, 6, Some((7, 30))), [Gone, Main]),
            (one(2, 50, 6, Some((7, 20))), [Gone, Main]),
            // Assembled from two versions.
            (one(2, 150, 6, Some((7, 20))), [Side, Main]),
            (one(2, 100, 6, Some((8, 3))), [Side, Main]),
            (one(2, 100, 6, None), [Side, Main]),
            // One that was recreated, or one whose number was raised.
            (one(2, 100, 1, Some((7, 30))), [Side, Main]),
            (one(2, 100, 1, Some((8, 30))), [Main, Side]),
            (one(2, 100, 5, Some((7, 30))), [Side, Main]),
        ] {
            assert_eq!(placements(&[old.clone(), new.clone()]), wanted, "{new:?}");
            assert_eq!(placements(&[new.clone(), old.clone()]), [wanted[1], wanted[0]], "{new:?}");
        }
    }

    proptest! {
        /// In any order, the same variants are kept and the same one goes into the file.
        #[test]
        fn the_order_of_copies_does_not_matter(
            copies in prop::collection::vec((0..4_u64, 0..3_u64, 0..6_u64, 1..3_u64), 1..6), seed in any::<u64>()
        ) {
            let mut variants: Vec<Variant> = Vec::new();
            for (n, (content, version, call, session)) in copies.into_iter().enumerate() {
                let new = variant(content, 10 + content as u32, &[(n as u32, version, Some((session, call)))]);
                match variants.iter_mut().find(|variant| variant.digest == content) {
                    Some(variant) => variant.copies.extend(new.copies),
                    None => variants.push(new),
                }
            }
            let found: Vec<(Placement, u64)> = placements(&variants).into_iter().zip(variants.iter().map(|c| c.digest)).collect();
            prop_assert_eq!(found.iter().filter(|(place, _)| *place == Placement::Main).count(), 1);
            let turn = seed as usize % variants.len();
            variants.rotate_left(turn);
            variants.iter_mut().for_each(|variant| variant.copies.reverse());
            let mut again: Vec<_> = placements(&variants).into_iter().zip(variants.iter().map(|c| c.digest)).collect();
            again.rotate_right(turn);
            prop_assert_eq!(found, again);
        }
    }
}

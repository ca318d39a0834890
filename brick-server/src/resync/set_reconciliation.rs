//! Range-based set reconciliation (Meyer, 2023): two replicas find their differing chunks without listing the equal
//! ones. This module does no I/O.
//!
//! One replica asks for a digest of each span of keys, or for its chunks. It splits a differing span until few chunks
//! are left. Chunks that are known to be dirty start as their own spans, so one request is usually enough.
//!
//! 1. The result is that of complete lists (`reconciliation_finds_what_lists_show`).
//! 2. Equal chunks cost almost nothing (`equal_chunks_are_not_listed`).
//! 3. One in 2^64 differing spans has an equal digest. The salt depends on the asker's chunks, so a collision cannot be
//!    prepared.
//! 4. An answer that does not fit the question is rejected (`answers_that_do_not_fit_are_refused`).

use std::collections::BTreeMap;
use std::ops::Range;

use wire::brick::{ChunkSummary, Span, SpanDetail, SpanDigest};
use wire::chunk::ChunkKey;
use wire::id::Ino;

use super::dirty_ranges::Stamp;

/// The highest key.
pub const LAST_KEY: ChunkKey = ChunkKey { ino: Ino(u64::MAX), index: u64::MAX };
/// A span that differs is split in so many; one with no more chunks is listed.
const FAN_OUT: usize = 8;

/// The two copies of a chunk. At least one exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    /// Which.
    pub key: ChunkKey,
    /// The asker's copy.
    pub ours: Option<ChunkSummary>,
    /// The other's; if that was not listed since it is equal, the asker's once more.
    pub theirs: Option<ChunkSummary>,
}

impl Pair {
    /// Whether both copies are the same.
    pub fn is_equal(&self) -> bool {
        Stamp::of_summary(self.ours.as_ref()) == Stamp::of_summary(self.theirs.as_ref())
    }

    /// Whether the other has an earlier version than the asker, or none.
    pub fn is_behind(&self) -> bool {
        self.theirs.map(|copy| copy.version) < self.ours.map(|copy| copy.version)
    }
}

/// All chunks of both replicas up to some key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// In order of key.
    pub pairs: Vec<Pair>,
    /// That key; [`LAST_KEY`] with the last page.
    pub last: ChunkKey,
}

/// A span that has to be asked about.
#[derive(Debug)]
struct Open {
    after: Option<ChunkKey>,
    span: Span,
    /// Which of the asker's chunks are in it.
    ours: Range<usize>,
}

/// The asker's side, for one page.
#[derive(Debug)]
pub struct SetReconciliation {
    ours: Vec<ChunkSummary>,
    last: ChunkKey,
    salt: SpanDigest,
    /// In order.
    open: Vec<Open>,
    /// What the other has in the rest.
    theirs: Vec<ChunkSummary>,
}

impl SetReconciliation {
    /// Of the asker's next chunks behind `after`, in order; `end`: it has no more. `is_suspect`: whether one is likely to differ.
    pub fn new(
        after: Option<ChunkKey>,
        ours: Vec<ChunkSummary>,
        end: bool,
        is_suspect: impl Fn(ChunkKey) -> bool,
    ) -> SetReconciliation {
        let last = ours.last().filter(|_| !end).map_or(LAST_KEY, |chunk| chunk.key);
        let all = Open { after, span: Span { last, detail: SpanDetail::Chunks }, ours: 0..ours.len() };
        let suspects: Vec<bool> = ours.iter().map(|chunk| is_suspect(chunk.key)).collect();
        let run = |run: &[bool]| (run.len(), if run[0] { SpanDetail::Chunks } else { SpanDetail::Digest });
        let open = match ours.is_empty() {
            true => vec![all],
            false => all.split(&ours, suspects.chunk_by(|a, b| a == b).map(run)),
        };
        SetReconciliation { salt: digest([0; 8], &ours), ours, last, open, theirs: Vec::new() }
    }

    /// Of the digests that it asks for.
    pub fn salt(&self) -> SpanDigest {
        self.salt
    }

    /// The key before the first span that is to be asked about, and all spans from there; nothing when all is known.
    pub fn question(&self) -> Option<(Option<ChunkKey>, Vec<Span>)> {
        let after = self.open.first()?.after;
        let (mut spans, mut reached) = (Vec::new(), after);
        for open in &self.open {
            let between = open.after.filter(|_| open.after != reached);
            spans.extend(between.map(|last| Span { last, detail: SpanDetail::Nothing }));
            spans.push(open.span);
            reached = Some(open.span.last);
        }
        Some((after, spans))
    }

    /// The [answer] to that question; nothing if it is none.
    pub fn answered(
        mut self,
        digests: &[SpanDigest],
        mut chunks: &[ChunkSummary],
    ) -> Option<SetReconciliation> {
        let mut digests = digests.iter();
        for open in std::mem::take(&mut self.open) {
            if open.span.detail == SpanDetail::Chunks {
                let listed = take_up_to(&mut chunks, open.span.last);
                are_in_order(open.after, listed.iter().map(|chunk| chunk.key)).then_some(())?;
                self.theirs.extend_from_slice(listed);
                continue;
            }
            let (ours, theirs) = (&self.ours[open.ours.clone()], *digests.next()?);
            if theirs == digest(self.salt, ours) {
                self.theirs.extend_from_slice(ours);
            } else if theirs == digest(self.salt, &[]) {
                // It has none of them, as a new replica.
            } else if ours.len() <= FAN_OUT {
                self.open.push(Open { span: Span { detail: SpanDetail::Chunks, ..open.span }, ..open });
            } else {
                let parts =
                    ours.chunks(ours.len().div_ceil(FAN_OUT)).map(|part| (part.len(), SpanDetail::Digest));
                self.open.extend(open.split(&self.ours, parts));
            }
        }
        (digests.next().is_none() && chunks.is_empty()).then_some(self)
    }

    /// Instead of an answer the other has listed its first chunks from where the question began: the page ends with them. Nothing if they
    /// are no such list.
    pub fn cut_short(mut self, chunks: Vec<ChunkSummary>) -> Option<SetReconciliation> {
        let after = std::mem::take(&mut self.open).first()?.after;
        are_in_order(after, chunks.iter().map(|chunk| chunk.key)).then_some(())?;
        self.last = chunks.last()?.key.min(self.last);
        self.theirs.retain(|chunk| Some(chunk.key) <= after);
        self.theirs.extend(chunks);
        Some(self)
    }

    /// What was found, once there is no question left.
    pub fn page(self) -> Page {
        let mut pairs = BTreeMap::new();
        let neither = |key| Pair { key, ours: None, theirs: None };
        for chunk in self.ours {
            pairs.entry(chunk.key).or_insert(neither(chunk.key)).ours = Some(chunk);
        }
        for chunk in self.theirs {
            pairs.entry(chunk.key).or_insert(neither(chunk.key)).theirs = Some(chunk);
        }
        Page {
            pairs: pairs.into_values().take_while(|pair| pair.key <= self.last).collect(),
            last: self.last,
        }
    }
}

impl Open {
    /// In spans with so many of the asker's chunks each, one at least, which are all that it has.
    fn split(&self, ours: &[ChunkSummary], parts: impl Iterator<Item = (usize, SpanDetail)>) -> Vec<Open> {
        let (mut after, mut from) = (self.after, self.ours.start);
        let part = |(len, wanted): (usize, SpanDetail)| {
            let to = from + len;
            let last = if to == self.ours.end { self.span.last } else { ours[to - 1].key };
            let open = Open { after, span: Span { last, detail: wanted }, ours: from..to };
            (after, from) = (Some(last), to);
            open
        };
        parts.map(part).collect()
    }
}

/// Whether each key comes after the one before it.
pub fn are_in_order(mut after: Option<ChunkKey>, mut keys: impl Iterator<Item = ChunkKey>) -> bool {
    keys.all(|key| after.replace(key) < Some(key))
}

/// The other's side: the digests and the chunks that are wanted of what it has `held`, which is in order and begins with the first span.
pub fn answer(
    mut held: &[ChunkSummary],
    spans: &[Span],
    salt: SpanDigest,
) -> (Vec<SpanDigest>, Vec<ChunkSummary>) {
    let (mut digests, mut chunks) = (Vec::new(), Vec::new());
    for span in spans {
        let these = take_up_to(&mut held, span.last);
        match span.detail {
            SpanDetail::Nothing => {}
            SpanDetail::Digest => digests.push(digest(salt, these)),
            SpanDetail::Chunks => chunks.extend_from_slice(these),
        }
    }
    (digests, chunks)
}

/// Takes the first chunks off, up to a key.
fn take_up_to<'a>(chunks: &mut &'a [ChunkSummary], last: ChunkKey) -> &'a [ChunkSummary] {
    let (these, rest) = chunks.split_at(chunks.iter().take_while(|chunk| chunk.key <= last).count());
    *chunks = rest;
    these
}

fn digest(salt: SpanDigest, chunks: &[ChunkSummary]) -> SpanDigest {
    let fields = |chunk: &ChunkSummary| {
        [chunk.key.ino.0, chunk.key.index, chunk.version.0, chunk.len.into(), chunk.digest]
    };
    let bytes: Vec<u8> =
        salt.into_iter().chain(chunks.iter().flat_map(fields).flat_map(u64::to_le_bytes)).collect();
    let hash = blake3::hash(&bytes);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use wire::id::{ChainId, ChunkVersion};

    use super::*;

    fn chunk(number: u64) -> ChunkSummary {
        ChunkSummary {
            key: ChunkKey { ino: Ino(number / 3), index: number % 3 },
            chain: ChainId(1),
            version: ChunkVersion(1),
            len: 1,
            allocated_bytes: 4096,
            digest: 0,
            writer: None,
        }
    }

    fn behind(chunks: &[ChunkSummary], after: Option<ChunkKey>) -> &[ChunkSummary] {
        &chunks[chunks.partition_point(|chunk| Some(chunk.key) <= after)..]
    }

    /// All pairs, and the bytes of all questions and answers: by pages of so many, from one that looks at `most` chunks for an answer.
    fn reconciled(
        (ours, theirs): (&[ChunkSummary], &[ChunkSummary]),
        (page, most): (usize, usize),
        is_suspect: impl Fn(ChunkKey) -> bool,
    ) -> (Vec<Pair>, usize) {
        let (mut pairs, mut cost, mut after) = (Vec::new(), 0, None);
        while after != Some(LAST_KEY) {
            let rest = behind(ours, after);
            let mut reconciliation = SetReconciliation::new(
                after,
                rest[..page.min(rest.len())].to_vec(),
                rest.len() <= page,
                &is_suspect,
            );
            while let Some((after, spans)) = reconciliation.question() {
                assert!(are_in_order(after, spans.iter().map(|span| span.last)));
                let held = take_up_to(&mut behind(theirs, after), spans.last().unwrap().last);
                let (digests, chunks) = answer(held, &spans, reconciliation.salt());
                cost += postcard::to_vec(&(after, &spans, &digests, &chunks)).unwrap().len();
                reconciliation = match held.len() > most {
                    true => reconciliation.cut_short(held[..most].to_vec()).unwrap(),
                    false => reconciliation.answered(&digests, &chunks).unwrap(),
                };
            }
            let page = reconciliation.page();
            pairs.extend(page.pairs);
            after = Some(page.last);
        }
        (pairs, cost)
    }

    proptest! {
        /// Rule 1: few differences or many, in every field that counts.
        #[test]
        fn reconciliation_finds_what_lists_show(
            fates in prop::collection::vec((0usize..200, 0u8..6, 0u8..12), 0..400),
            differing in 0usize..200,
            page in 1usize..300,
            most in 1usize..600,
            suspected in 0u8..3,
        ) {
            let (mut pairs, mut suspects) = (Vec::new(), Vec::new());
            for (number, (lot, how, suspicion)) in (0..).zip(fates) {
                let it = chunk(number);
                let (ours, theirs) = match how {
                    _ if lot >= differing * differing / 200 => (Some(it), Some(it)),
                    0 => (Some(it), None),
                    1 | 2 => (None, Some(it)),
                    3 => (Some(it), Some(ChunkSummary { version: ChunkVersion(2), ..it })),
                    4 => (Some(it), Some(ChunkSummary { len: 2, ..it })),
                    _ => (Some(it), Some(ChunkSummary { digest: 1, ..it })),
                };
                pairs.push(Pair { key: it.key, ours, theirs });
                suspects.extend((suspicion < suspected * suspected).then_some(it.key));
            }
            let ours: Vec<_> = pairs.iter().filter_map(|pair| pair.ours).collect();
            let theirs: Vec<_> = pairs.iter().filter_map(|pair| pair.theirs).collect();
            prop_assert_eq!(reconciled((&ours, &theirs), (page, most), |key| suspects.contains(&key)).0, pairs);
        }
    }

    /// Rule 2. A list of them has 2 MB.
    #[test]
    fn equal_chunks_are_not_listed() {
        let ours: Vec<_> =
            (0..100_000).map(|number| ChunkSummary { digest: u64::MAX, ..chunk(number) }).collect();
        let is_written = |key: ChunkKey| key.ino.0 % 333 == 100 && key.index == 0;
        let older = |it: &ChunkSummary| if is_written(it.key) { ChunkSummary { len: 0, ..*it } } else { *it };
        let theirs: Vec<_> = ours.iter().map(older).collect();
        let cost =
            |theirs, knows: bool| reconciled((&ours, theirs), (4096, 8192), |key| knows && is_written(key)).1;
        assert!(cost(&ours, false) < 600 && cost(&[], false) < 600);
        // For each of the hundred.
        assert!(cost(&theirs, true) < 100 * 45, "{}", cost(&theirs, true));
        assert!(cost(&theirs, false) < 100 * 500, "{}", cost(&theirs, false));
    }

    /// Rule 4.
    #[test]
    fn answers_that_do_not_fit_are_refused() {
        let reconciliation = || {
            let is_suspect = |key| key >= chunk(5).key;
            SetReconciliation::new(Some(chunk(1).key), (2..8).map(chunk).collect(), false, is_suspect)
        };
        let fits = |digests, chunks: &[u64]| {
            let chunks: Vec<_> = chunks.iter().copied().map(chunk).collect();
            reconciliation().answered(&vec![[0; 8]; digests], &chunks).is_some()
        };
        assert!(fits(1, &[5, 7]));
        assert!(!fits(0, &[5, 7]) && !fits(2, &[5, 7]));
        assert!(!fits(1, &[7, 5]) && !fits(1, &[5, 5]) && !fits(1, &[4, 5]) && !fits(1, &[5, 8]));
        for chunks in [vec![], vec![chunk(1)], vec![chunk(3), chunk(2)]] {
            assert!(reconciliation().cut_short(chunks).is_none());
        }
    }

    /// Replicas of different builds have to agree.
    #[test]
    fn digests_are_as_the_protocol_says() {
        let it = ChunkSummary { version: ChunkVersion(3), len: 4, digest: 5, ..chunk(5) };
        let bytes = [9u64, 1, 2, 3, 4, 5].map(u64::to_le_bytes).concat();
        assert_eq!(digest(9u64.to_le_bytes(), &[it]), blake3::hash(&bytes).as_bytes()[..8]);
    }
}

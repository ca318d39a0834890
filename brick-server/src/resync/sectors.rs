//! Finds the differing sectors within some ranges, and gathers their bytes.
//!
//! The [dirty-range log](super::dirty_ranges) or the [piece digests](super::pieces) give the ranges. Short digests of
//! ever smaller [units](UNITS) then narrow them: 96 bytes find a sector of 512. This is rsync's idea (Tridgell and
//! Mackerras, 1996), without its search for moved bytes.
//!
//! 1. The sent bytes make the other copy equal, and no equal sector is sent (`sectors_that_differ_make_a_copy_equal`).
//! 2. If a database rewrites a page for one record, little more than that record is sent
//!    (`a_record_is_found_in_its_page`).
//! 3. One in 2^32 differing units has an equal digest. The chunk's digest then fails, and the chunk is [sent
//!    whole](super::push) (`a_unit_that_was_taken_for_equal_comes_all_the_same`). The sender's content keys the
//!    digests, so a collision does not repeat.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use wire::brick::Extent;
use wire::chunk::{BLOCK_BYTES, MAX_CHUNK_BYTES, MAX_IO_BYTES};

use super::pieces::Digest;

/// What disks of virtual machines write at least, in bytes.
const SECTOR_BYTES: u32 = 512;
/// What copies are compared by, in bytes, each within what the one before has found.
pub const UNITS: [u32; 4] = [BLOCK_BYTES, SECTOR_BYTES, 128, 32];
/// Units below a sector are compared only in ranges of up to this many. Longer ranges would save little, and each
/// request makes the replica read its disk.
const MOST_SMALL_UNITS: u32 = 16;
/// Of a short digest, in bytes.
const SHORT_BYTES: usize = 4;

/// Whether comparing a range by one of the [`UNITS`] may spare more than it costs.
pub fn is_worth_comparing(range: &Extent, unit_bytes: u32) -> bool {
    let is_left_to_smaller = range.len <= unit_bytes && UNITS.last() != Some(&unit_bytes);
    !is_left_to_smaller && (unit_bytes >= SECTOR_BYTES || range.len <= MOST_SMALL_UNITS * unit_bytes)
}

/// The ranges of both, which don't overlap, in order.
pub fn merged(mut ranges: Vec<Extent>, others: Vec<Extent>) -> Vec<Extent> {
    ranges.extend(others);
    ranges.sort_by_key(|range| range.offset);
    ranges
}

/// Whether ranges are fit for one call: none is empty, each begins behind the one before, and their [`hull`] is one read.
pub fn are_a_batch(ranges: &[Extent]) -> bool {
    let is_fit = |range: &Extent| {
        range.len > 0 && range.offset.checked_add(range.len).is_some_and(|end| end <= MAX_CHUNK_BYTES)
    };
    ranges.iter().all(is_fit)
        && ranges.windows(2).all(|two| two[0].end() <= two[1].offset)
        && hull(ranges).len <= MAX_IO_BYTES
}

/// Ranges in order, in a batch for each MiB of the chunk that has some: so no two batches share a block.
pub fn batches(ranges: &[Extent]) -> Vec<Vec<Extent>> {
    let mut batches: Vec<Vec<Extent>> = Vec::new();
    for range in ranges {
        let mut offset = range.offset;
        while offset < range.end() {
            let mib = offset / MAX_IO_BYTES;
            let part = Extent { offset, len: range.end().min((mib + 1) * MAX_IO_BYTES) - offset };
            match batches.last_mut() {
                Some(batch) if hull(batch).offset / MAX_IO_BYTES == mib => batch.push(part),
                _ => batches.push(vec![part]),
            }
            offset = part.end();
        }
    }
    batches
}

/// From the block in which the first of these ranges begins to the end of the last.
pub fn hull(ranges: &[Extent]) -> Extent {
    let offset = ranges.first().map_or(0, |first| first.offset - first.offset % BLOCK_BYTES);
    Extent { offset, len: ranges.last().map_or(0, Extent::end) - offset }
}

/// Bytes of all these ranges.
pub fn bytes_in(ranges: &[Extent]) -> usize {
    ranges.iter().map(|range| range.len as usize).sum()
}

/// The ranges in units of so many bytes; the last one of each may be shorter.
fn units(ranges: &[Extent], unit_bytes: u32) -> impl Iterator<Item = Extent> {
    ranges.iter().flat_map(move |range| {
        let unit = move |offset| Extent { offset, len: unit_bytes.min(range.end() - offset) };
        (range.offset..range.end()).step_by(unit_bytes as usize).map(unit)
    })
}

/// Units in order; those that follow each other as one range.
fn joined(units: impl Iterator<Item = Extent>) -> Vec<Extent> {
    let mut ranges: Vec<Extent> = Vec::new();
    for unit in units {
        match ranges.last_mut() {
            Some(last) if last.end() == unit.offset => last.len += unit.len,
            _ => ranges.push(unit),
        }
    }
    ranges
}

/// What a copy has in a range. All ranges that it is asked about lie within that.
#[derive(Debug, Clone)]
pub struct Window {
    offset: u32,
    bytes: Bytes,
    /// Its [key](Window::key), once it or a clone was asked for it.
    key: Arc<OnceLock<Digest>>,
}

impl Window {
    /// Of what a read of `range` gave; beyond the end of a copy are zeros.
    pub fn new(range: Extent, read: Bytes) -> Window {
        let len = range.len as usize;
        let bytes = match read.len() < len {
            true => [&read[..], &vec![0; len - read.len()]].concat().into(),
            false => read,
        };
        Window { offset: range.offset, bytes, key: Arc::default() }
    }

    /// Rule 3: the key for digests that are held against these bytes.
    pub fn key(&self) -> Digest {
        *self.key.get_or_init(|| *blake3::hash(&self.bytes).as_bytes())
    }

    fn place_of(&self, range: Extent) -> std::ops::Range<usize> {
        (range.offset - self.offset) as usize..(range.end() - self.offset) as usize
    }

    /// A short digest for each unit of the ranges, one after the other.
    pub fn digests(&self, ranges: &[Extent], unit_bytes: u32, key: &Digest) -> Vec<u8> {
        let mut digests = Vec::new();
        for unit in units(ranges, unit_bytes) {
            let digest = blake3::keyed_hash(key, &self.bytes[self.place_of(unit)]);
            digests.extend_from_slice(&digest.as_bytes()[..SHORT_BYTES]);
        }
        digests
    }

    /// Where in the ranges the copy differs whose [`Window::digests`] are `theirs`; nothing if those are not of these ranges.
    pub fn differing(
        &self,
        ranges: &[Extent],
        unit_bytes: u32,
        key: &Digest,
        theirs: &[u8],
    ) -> Option<Vec<Extent>> {
        let ours = self.digests(ranges, unit_bytes, key);
        if ours.len() != theirs.len() {
            return None;
        }
        let both = ours.chunks(SHORT_BYTES).zip(theirs.chunks(SHORT_BYTES));
        let differing = units(ranges, unit_bytes).zip(both).filter(|(_, (ours, theirs))| ours != theirs);
        Some(joined(differing.map(|(unit, _)| unit)))
    }

    /// Where in the ranges it differs from a copy that has nothing.
    pub fn without_zeros(&self, ranges: &[Extent]) -> Vec<Extent> {
        joined(
            units(ranges, SECTOR_BYTES)
                .filter(|sector| self.bytes[self.place_of(*sector)].iter().any(|byte| *byte != 0)),
        )
    }

    /// The bytes of the ranges, one after the other.
    pub fn gather(&self, ranges: &[Extent]) -> Bytes {
        match ranges {
            [only] => self.bytes.slice(self.place_of(*only)),
            _ => ranges
                .iter()
                .map(|range| &self.bytes[self.place_of(*range)])
                .collect::<Vec<_>>()
                .concat()
                .into(),
        }
    }

    /// All its bytes, with what another one has [gathered](Window::gather) laid over them.
    pub fn beneath(&self, ranges: &[Extent], mut gathered: &[u8]) -> Bytes {
        let mut bytes = self.bytes.to_vec();
        for range in ranges {
            let (these, rest) = gathered.split_at(range.len as usize);
            bytes[self.place_of(*range)].copy_from_slice(these);
            gathered = rest;
        }
        bytes.into()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: Digest = [7; 32];

    fn range(offset: u32, len: u32) -> Extent {
        Extent { offset, len }
    }

    /// What is sent of a range, and the bytes of the digests that found it.
    fn narrowed(ours: &Window, theirs: &Window, all: Extent) -> (Vec<Extent>, usize) {
        let (mut ranges, mut cost) = (vec![all], 0);
        for unit in UNITS {
            let (asked, rest): (Vec<_>, _) = ranges.into_iter().partition(|r| is_worth_comparing(r, unit));
            let digests = theirs.digests(&asked, unit, &KEY);
            ranges = merged(ours.differing(&asked, unit, &KEY, &digests).unwrap(), rest);
            cost += digests.len();
            assert!(are_a_batch(&ranges));
        }
        (ranges, cost)
    }

    proptest! {
        /// Rule 2, wherever in the page it lies.
        #[test]
        fn a_record_is_found_in_its_page(len in 200usize..=4096, at in 0usize..4096) {
            let (all, at) = (range(0, BLOCK_BYTES), at % (4097 - len));
            let mut page = vec![0; 4096];
            page[at..at + len].fill(1);
            let (ranges, cost) = narrowed(&Window::new(all, page.into()), &Window::new(all, Bytes::new()), all);
            prop_assert!(bytes_in(&ranges) + cost <= 2 * len, "{ranges:?}, found by {cost} bytes");
        }

        /// Rule 1, also where the other copy is shorter, and the last sector is not whole.
        #[test]
        fn sectors_that_differ_make_a_copy_equal(
            len in 1u32..40_000,
            their_len in 0usize..50_000,
            changes in prop::collection::vec((0usize..40_000, 1usize..700), 0..12),
        ) {
            let all = range(3 * BLOCK_BYTES, len);
            let mut ours: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let theirs = Window::new(all, ours[..their_len.min(ours.len())].to_vec().into());
            for (at, len) in changes {
                ours.iter_mut().skip(at).take(len).for_each(|byte| *byte = 255);
            }
            let ours = Window::new(all, ours.into());
            let (ranges, _) = narrowed(&ours, &theirs, all);
            for sector in units(&[all], SECTOR_BYTES) {
                let is_sent = ranges.iter().any(|r| r.offset < sector.end() && sector.offset < r.end());
                prop_assert_eq!(is_sent, ours.gather(&[sector]) != theirs.gather(&[sector]));
            }
            prop_assert_eq!(theirs.beneath(&ranges, &ours.gather(&ranges)), ours.bytes);
        }
    }

    /// Rule 3; and digests of something else are not compared.
    #[test]
    fn digests_are_of_one_key_and_one_question() {
        let all = [range(0, BLOCK_BYTES)];
        let copy = Window::new(all[0], Bytes::new());
        let digests =
            |sent| copy.digests(&all, SECTOR_BYTES, &Window::new(all[0], Bytes::from_static(sent)).key());
        assert_ne!(digests(b"this"), digests(b"that"));
        assert_eq!(copy.differing(&all, BLOCK_BYTES, &KEY, &digests(b"")), None);
    }

    #[test]
    fn a_batch_is_in_order_and_one_read() {
        let far = MAX_IO_BYTES - SECTOR_BYTES;
        assert!(are_a_batch(&[]) && are_a_batch(&[range(100, 3), range(far, 512)]));
        for ranges in [
            &[range(512, 0)][..],
            &[range(1024, 512), range(0, 512)],
            &[range(0, 513), range(512, 512)],
            &[range(512, 3), range(far, 513)],
            &[range(MAX_CHUNK_BYTES, 1)],
            &[range(512, u32::MAX)],
        ] {
            assert!(!are_a_batch(ranges), "{ranges:?}");
        }
        let across = [range(7, 1), range(far + 9, 2 * MAX_IO_BYTES), range(3 * MAX_IO_BYTES - 1, 1)];
        let cut = [
            vec![across[0], range(far + 9, 503)],
            vec![range(MAX_IO_BYTES, MAX_IO_BYTES)],
            vec![range(2 * MAX_IO_BYTES, far + 9), across[2]],
        ];
        assert_eq!(batches(&across), cut);
    }
}

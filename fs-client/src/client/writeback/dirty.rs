//! Dirty data: writes that have not been sent yet, merged into pieces.
//!
//! 1. Extents never overlap, and never cross a multiple of [`PIECE_BYTES`] (`dirty_data_equals_a_plain_buffer`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use crate::client::rpc::PIECE_BYTES;

#[derive(Debug)]
struct Extent {
    bytes: BytesMut,
    /// The number of the oldest write in it.
    write: u64,
}

/// The dirty data of one file.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    extents: BTreeMap<u64, Extent>,
    /// The extents to send as soon as no request in flight overlaps them.
    due: BTreeSet<u64>,
    total: u64,
}

fn slot_of(offset: u64) -> u64 {
    offset / PIECE_BYTES
}

impl Dirty {
    /// The number of dirty bytes.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// The end of the last extent, or 0.
    pub(super) fn end(&self) -> u64 {
        self.extents.last_key_value().map_or(0, |(at, extent)| at + extent.bytes.len() as u64)
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether data of this write or of an older one is here.
    pub(super) fn holds(&self, write: u64) -> bool {
        self.extents.values().any(|extent| extent.write <= write)
    }

    /// Counts all data as that of writes after this one.
    pub(super) fn renumber_after(&mut self, write: u64) {
        self.extents.values_mut().for_each(|extent| extent.write = extent.write.max(write + 1));
    }

    /// Buffers a write. A piece that it completes is due.
    pub(super) fn insert(&mut self, offset: u64, data: &[u8], write: u64) {
        let (mut at, mut rest) = (offset, data);
        while !rest.is_empty() {
            let (part, later) = rest.split_at(rest.len().min((PIECE_BYTES - at % PIECE_BYTES) as usize));
            self.insert_part(at, part, write);
            let slot = slot_of(at) * PIECE_BYTES;
            if self.extents.get(&slot).is_some_and(|extent| extent.bytes.len() as u64 == PIECE_BYTES) {
                self.due.insert(slot);
            }
            (at, rest) = (at + part.len() as u64, later);
        }
    }

    /// Buffers data that lies within one piece.
    fn insert_part(&mut self, start: u64, data: &[u8], write: u64) {
        let slot_start = slot_of(start) * PIECE_BYTES;
        // An extent that the data overlaps or continues.
        let base = self
            .extents
            .range_mut(slot_start..=start)
            .next_back()
            .filter(|(at, extent)| **at + extent.bytes.len() as u64 >= start);
        let (base, mut end) = match base {
            Some((at, extent)) => {
                let inside = (start - at) as usize;
                let overlap = data.len().min(extent.bytes.len() - inside);
                extent.bytes[inside..inside + overlap].copy_from_slice(&data[..overlap]);
                extent.bytes.extend_from_slice(&data[overlap..]);
                self.total += (data.len() - overlap) as u64;
                (*at, at + extent.bytes.len() as u64)
            }
            None => {
                let bytes = BytesMut::from(data);
                self.extents.insert(start, Extent { bytes, write });
                self.total += data.len() as u64;
                (start, start + data.len() as u64)
            }
        };
        // The extent absorbs the later ones that it overlaps.
        while let Some(at) = self.extents.range(base + 1..end).next().map(|(at, _)| *at) {
            let Some(swallowed) = self.extents.remove(&at) else { break };
            if self.due.remove(&at) {
                self.due.insert(base);
            }
            self.total -= swallowed.bytes.len() as u64;
            let Some(extent) = self.extents.get_mut(&base) else { break };
            let known = (end - at) as usize;
            if known < swallowed.bytes.len() {
                extent.bytes.extend_from_slice(&swallowed.bytes[known..]);
                self.total += (swallowed.bytes.len() - known) as u64;
                end = at + swallowed.bytes.len() as u64;
            }
            extent.write = extent.write.min(swallowed.write);
        }
    }

    /// Makes all data due.
    pub(super) fn hurry(&mut self) {
        self.due.extend(self.extents.keys());
    }

    /// Removes the due extents that are not `blocked`, and joins neighbours. Returns offset, data and oldest write.
    pub(super) fn take_due(&mut self, blocked: impl Fn(u64, u64) -> bool) -> Vec<(u64, Bytes, u64)> {
        let is_ready =
            |at: &u64| self.extents.get(at).is_some_and(|e| !blocked(*at, at + e.bytes.len() as u64));
        let ready: Vec<u64> = self.due.iter().copied().filter(is_ready).collect();
        let mut taken: Vec<(u64, Extent)> = Vec::new();
        for at in ready {
            self.due.remove(&at);
            let Some(extent) = self.extents.remove(&at) else { continue };
            self.total -= extent.bytes.len() as u64;
            match taken.last_mut() {
                Some((start, last))
                    if *start + last.bytes.len() as u64 == at && slot_of(*start) == slot_of(at) =>
                {
                    last.bytes.extend_from_slice(&extent.bytes);
                    last.write = last.write.min(extent.write);
                }
                _ => taken.push((at, extent)),
            }
        }
        let freeze = |(offset, Extent { bytes, write })| {
            // The data stays in memory until it is durable, so spare capacity is given back.
            let is_roomy = bytes.capacity() > bytes.len() + bytes.len() / 4;
            (offset, if is_roomy { Bytes::copy_from_slice(&bytes) } else { bytes.freeze() }, write)
        };
        taken.into_iter().map(freeze).collect()
    }

    /// Copies of the data within a range, in order.
    pub(super) fn overlapping(&self, start: u64, end: u64) -> Vec<(u64, Bytes)> {
        let first = slot_of(start) * PIECE_BYTES;
        self.extents
            .range(first..end)
            .filter_map(|(at, extent)| {
                let from = start.max(*at);
                let to = end.min(at + extent.bytes.len() as u64);
                (from < to).then(|| {
                    let inside = &extent.bytes[(from - at) as usize..(to - at) as usize];
                    (from, Bytes::copy_from_slice(inside))
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SPACE: usize = 3 << 20;

    fn laid_out(parts: impl IntoIterator<Item = (u64, Bytes)>) -> Vec<Option<u8>> {
        let mut cells = vec![None; SPACE];
        for (at, bytes) in parts {
            assert_eq!(slot_of(at), slot_of(at + bytes.len() as u64 - 1));
            for (cell, byte) in cells[at as usize..].iter_mut().zip(bytes) {
                assert!(cell.replace(byte).is_none(), "two extents overlap");
            }
        }
        cells
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn dirty_data_equals_a_plain_buffer(
            writes in proptest::collection::vec((0usize..SPACE - 1, 1usize..300_000, any::<u8>()), 1..40),
            due_after in 0usize..40,
        ) {
            let (mut dirty, mut model) = (Dirty::default(), vec![None; SPACE]);
            for (nth, (offset, len, fill)) in writes.into_iter().enumerate() {
                let len = len.min(SPACE - offset);
                dirty.insert(offset as u64, &vec![fill; len], nth as u64);
                model[offset..offset + len].fill(Some(fill));
                if nth == due_after {
                    dirty.hurry();
                }
            }
            prop_assert_eq!(dirty.total() as usize, model.iter().flatten().count());
            prop_assert!(laid_out(dirty.overlapping(0, SPACE as u64)) == model);
            dirty.hurry();
            let sent = dirty.take_due(|_, _| false).into_iter().map(|(at, bytes, _)| (at, bytes));
            prop_assert!(laid_out(sent) == model);
            prop_assert!(dirty.total() == 0 && !dirty.has_due());
        }
    }

    #[test]
    fn a_whole_piece_is_due_at_once_unless_it_is_blocked() {
        let mut dirty = Dirty::default();
        dirty.insert(0, &vec![1; PIECE_BYTES as usize - 1], 1);
        assert!(!dirty.has_due());
        dirty.insert(PIECE_BYTES - 1, &[2; 2], 2);
        assert!(dirty.take_due(|_, _| true).is_empty());
        let taken: Vec<_> = dirty
            .take_due(|_, _| false)
            .into_iter()
            .map(|(at, bytes, write)| (at, bytes.len(), write))
            .collect();
        assert_eq!((taken, dirty.total()), (vec![(0, PIECE_BYTES as usize, 1)], 1));
    }
}

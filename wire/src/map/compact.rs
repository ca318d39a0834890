//! Chain tables that are stored as differences, so that the map of a large cluster stays linear in its bricks.
//!
//! A compact table is a set of chains. The map stores only the chains in which it differs from the compact table before
//! it. The order of its chains is computed: slot `i` of `n` has the chain at `i * stride % n` in the sorted set. The
//! stride is the first number from `0.618 n` on that is coprime to `n`. The chains of one brick have neighbouring
//! numbers, and the stride separates them.
//!
//! 1. Files depend on that order, so it never changes (`slot_order_is_golden`).
//! 2. A later table changes no earlier one (`every_table_keeps_its_chains`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use crate::id::{ChainId, TableVersion};

#[derive(Debug, Serialize, Deserialize)]
struct CompactTable {
    /// The chains that are in this table or in the previous one, but not in both.
    difference: Vec<ChainId>,
    /// The slots, computed at the first use. All maps that have the table share them.
    #[serde(skip)]
    slots: OnceLock<Vec<ChainId>>,
}

impl PartialEq for CompactTable {
    fn eq(&self, other: &Self) -> bool {
        self.difference == other.difference
    }
}

impl Eq for CompactTable {}

/// The compact tables of a map.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CompactTables(BTreeMap<TableVersion, Arc<CompactTable>>);

impl CompactTables {
    /// The chain in each slot of a table.
    pub fn get(&self, version: TableVersion) -> Option<&[ChainId]> {
        Some(self.0.get(&version)?.slots.get_or_init(|| spread(&self.chains_of(version))))
    }

    /// Each table's difference from the previous one, oldest first. The first table differs from an empty one.
    pub fn differences(&self) -> impl ExactSizeIterator<Item = (TableVersion, &[ChainId])> {
        self.0.iter().map(|(version, table)| (*version, table.difference.as_slice()))
    }

    /// The version of the newest table.
    pub fn newest(&self) -> Option<TableVersion> {
        self.0.keys().next_back().copied()
    }

    /// Appends a table of these chains. `version` must be above all others.
    pub(super) fn push(&mut self, version: TableVersion, chains: &BTreeSet<ChainId>) {
        let previous: BTreeSet<ChainId> = self.chains_of(version).into_iter().collect();
        self.push_difference(version, previous.symmetric_difference(chains).copied().collect());
    }

    pub(super) fn push_difference(&mut self, version: TableVersion, difference: Vec<ChainId>) {
        self.0.insert(version, Arc::new(CompactTable { difference, slots: OnceLock::new() }));
    }

    /// The sorted chains that occur in an odd number of the differences up to `version`.
    fn chains_of(&self, version: TableVersion) -> Vec<ChainId> {
        let mut all: Vec<ChainId> =
            self.0.range(..=version).flat_map(|(_, table)| &table.difference).copied().collect();
        all.sort_unstable();
        all.chunk_by(ChainId::eq).filter(|run| run.len() % 2 == 1).map(|run| run[0]).collect()
    }
}

fn spread(sorted: &[ChainId]) -> Vec<ChainId> {
    let count = sorted.len() as u64;
    let stride = (count * 618 / 1000..count).find(|stride| gcd(*stride, count) == 1).unwrap_or(1);
    (0..count).map(|slot| sorted[(slot * stride % count) as usize]).collect()
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slot_order_is_golden() {
        let order = |count| -> Vec<u32> {
            spread(&(1..=count).map(ChainId).collect::<Vec<_>>()).iter().map(|chain| chain.0).collect()
        };
        assert_eq!(order(0), [0; 0]);
        assert_eq!(order(1), [1]);
        assert_eq!(order(10), [1, 8, 5, 2, 9, 6, 3, 10, 7, 4]);
        assert_eq!(order(8000)[..4], [1, 4948, 1895, 6842]);
    }

    proptest! {
        #[test]
        fn every_table_keeps_its_chains(
            sets in prop::collection::vec(prop::collection::btree_set((0u32..60).prop_map(ChainId), 0..40), 1..9),
        ) {
            let mut tables = CompactTables::default();
            for (version, set) in (3..).zip(&sets) {
                tables.push(TableVersion(version), set);
            }
            let decoded: CompactTables = postcard::from_bytes(&postcard::to_vec(&tables).unwrap()).unwrap();
            for (version, set) in (3..).zip(&sets) {
                let mut slots = decoded.get(TableVersion(version)).unwrap().to_vec();
                slots.sort_unstable();
                prop_assert!(slots.iter().eq(set));
            }
            prop_assert_eq!(decoded.get(TableVersion(2)), None);
        }
    }
}

//! Which chains new files are laid out by: those that have room.
//!
//! A file is spread over all chains of its table, and stays with it. So a full brick would stop every new file, however much room
//! the others have, if its chains stayed in the table for new ones.
//!
//! ```text
//!                 a member has less than 1/32 free
//!   takes new files ──────────────────────────────> takes none
//!                   <──────────────────────────────
//!                 all members have 1/32 more than that
//! ```
//!
//! Of the disk's size, whoever it is that has taken the rest. It takes a second until that is heard and heeded, and a small disk would be
//! full by then: it closes below 2 GiB, or a quarter if that is less (`small_disks_close_in_time`), as long as any chain has more
//! (`small_disks_are_used_before_full_ones`).
//!
//! 1. A chain with a full member gets no new files while another chain has room (`full_bricks_get_no_new_files`).
//! 2. Where none has room all take new files: what is left is used to the last (`what_is_left_is_used`).
//! 3. Little changes make no new table, and a table that was made before is used again (`tables_are_used_again`).
//! 4. There are at most [`MOST_TABLES`] tables of [`MOST_ENTRIES`] entries together; then the largest of them
//!    that has no full chain is used (`tables_are_few`). A table that a chain was made for is made in any case.

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId};
use wire::layout::TableVersion;
use wire::map::{Chain, ClusterMap, MemberState};

use crate::chain::plan::Space;

/// Tables that are made because of room, at most.
pub const MOST_TABLES: usize = 128;
/// Entries of all tables from which on none is made because of room.
pub const MOST_ENTRIES: usize = 1 << 16;
/// A brick with less free than this part of it takes no new files, until it has such a part more.
const CLOSES_BELOW: u64 = 32;
/// Nor one with less than so many bytes, which is what a fast link brings in a second or two,
const LEAST_BYTES: u64 = 2 << 30;
/// and less than this part of it.
const LEAST_PART: u64 = 4;

/// What becomes of the table for new files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// It stays.
    Stay,
    /// It is this one of those there are.
    Use(TableVersion),
    /// It is a new one of these chains, in this order.
    Make(Vec<ChainId>),
}

/// Whether a brick has so little room that its chains, once they take no new files, go on taking none while others have more.
pub fn is_short(space: &Space) -> bool {
    !has_room(space, LEAST_BYTES, false)
}

/// Whether a brick has room for new files, where it is to keep `least_bytes` from them; `is_open`: it takes them now.
fn has_room(space: &Space, least_bytes: u64, is_open: bool) -> bool {
    let size = space.total_bytes.max(space.disk_bytes);
    let closes_below = (size / CLOSES_BELOW).max(least_bytes.min(size / LEAST_PART));
    space.free_bytes >= closes_below + if is_open { 0 } else { size / CLOSES_BELOW }
}

/// The chains that are to take new files, by the room there is. A brick that nothing is known of is taken to have some.
pub fn open(map: &ClusterMap, space: &BTreeMap<BrickId, Space>) -> BTreeSet<ChainId> {
    let now: BTreeSet<ChainId> = map.current_table().unwrap_or_default().iter().copied().collect();
    let roomy = |least_bytes, open: &BTreeSet<ChainId>| -> BTreeSet<ChainId> {
        let is_roomy = |chain: &&Chain| {
            let holds = chain.members.iter().filter(|m| m.state != MemberState::Offline);
            let mut known = holds.filter_map(|member| space.get(&member.brick));
            known.all(|space| has_room(space, least_bytes, open.contains(&chain.id)))
        };
        map.chains.values().filter(is_roomy).map(|chain| chain.id).collect()
    };
    // Chains that are not full are not closed in favour of those that have hardly more: that would turn with every file.
    let ample = roomy(LEAST_BYTES, &now);
    let is_clear = ample == now || !roomy(LEAST_BYTES, &BTreeSet::new()).is_empty();
    let chains = if is_clear && !ample.is_empty() { ample } else { roomy(0, &now) };
    if chains.is_empty() { map.chains.keys().copied().collect() } else { chains }
}

/// The table for new files that is to take these chains, of those in the map.
pub fn choose(map: &ClusterMap, open: &BTreeSet<ChainId>) -> Choice {
    let is_same =
        |table: &[ChainId]| table.len() == open.len() && table.iter().all(|chain| open.contains(chain));
    if open.is_empty() || map.current_table().is_some_and(is_same) {
        return Choice::Stay;
    }
    if let Some((version, _)) = map.tables.iter().rev().find(|(_, table)| is_same(table)) {
        return Choice::Use(*version);
    }
    let entries: usize = map.tables.values().map(Vec::len).sum();
    if map.tables.len() < MOST_TABLES && entries + open.len() <= MOST_ENTRIES {
        return Choice::Make(deal(map, open));
    }
    let fits = map.tables.iter().filter(|(_, table)| table.iter().all(|chain| open.contains(chain)));
    match fits.max_by_key(|(_, table)| table.len()) {
        Some((version, _)) if Some(*version) != map.current => Choice::Use(*version),
        _ => Choice::Stay,
    }
}

/// A table of these chains: the first of every head before the second of any.
pub fn deal(map: &ClusterMap, chains: &BTreeSet<ChainId>) -> Vec<ChainId> {
    let mut count: BTreeMap<Option<BrickId>, usize> = BTreeMap::new();
    let mut dealt: Vec<(usize, ChainId)> = chains
        .iter()
        .filter_map(|id| map.chains.get(id))
        .map(|chain| {
            let nth = count.entry(chain.members.first().map(|m| m.brick)).or_default();
            *nth += 1;
            (*nth, chain.id)
        })
        .collect();
    dealt.sort_unstable();
    dealt.into_iter().map(|(_, chain)| chain).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::chain::plan_tests::cluster;

    /// Disks of 3,200 GiB, with so many free.
    fn space(map: &ClusterMap, free: &[u64]) -> BTreeMap<BrickId, Space> {
        let space = |free: u64| Space { total_bytes: 3200 << 30, free_bytes: free << 30, disk_bytes: 0 };
        map.bricks.keys().copied().zip(free.iter().copied().map(space)).collect()
    }

    /// Takes what is chosen; whether that is another table.
    fn turn(map: &mut ClusterMap, free: &[u64]) -> bool {
        let open = open(map, &space(map, free));
        match choose(map, &open) {
            Choice::Stay => return false,
            Choice::Use(version) => map.current = Some(version),
            Choice::Make(table) => map.add_table(table),
        }
        map.verify().unwrap();
        assert_eq!(choose(map, &open), Choice::Stay, "it is right then");
        true
    }

    fn born(hosts: &[u32]) -> ClusterMap {
        let mut map = cluster(hosts, 2);
        let all = map.chains.keys().copied().collect();
        let table = deal(&map, &all);
        assert_eq!(table.len(), map.chains.len());
        map.add_table(table);
        map
    }

    fn bricks_of_table(map: &ClusterMap) -> BTreeSet<u32> {
        let chains = map.current_table().unwrap().iter().map(|id| &map.chains[id]);
        chains.flat_map(|c| &c.members).map(|m| m.brick.0).collect()
    }

    #[test]
    fn full_bricks_get_no_new_files() {
        let mut map = born(&[0, 1, 2, 3]);
        assert!(!turn(&mut map, &[3000; 4]));
        assert!(turn(&mut map, &[3000, 99, 3000, 3000]));
        assert_eq!(bricks_of_table(&map), [0, 2, 3].into());
        // Who is away decides nothing.
        for chain in map.chains.values_mut() {
            crate::chain::gone(chain, &[BrickId(1)]);
        }
        assert!(turn(&mut map, &[3000, 99, 3000, 3000]));
        assert_eq!(bricks_of_table(&map), [0, 1, 2, 3].into());
        assert!(!turn(&mut map, &[3000]), "nothing is known of the others");
    }

    #[test]
    fn small_disks_close_in_time() {
        let disk =
            |mib: u64, free: u64| Space { total_bytes: mib << 20, free_bytes: free << 20, disk_bytes: 0 };
        for (mib, closes, opens) in [(320, 80, 90), (16_384, 2048, 2560), (131_072, 4096, 8192)] {
            let goes_on = |free| has_room(&disk(mib, free), LEAST_BYTES, true);
            assert!(goes_on(closes) && !goes_on(closes - 1), "{mib} MiB");
            assert!(is_short(&disk(mib, opens - 1)) && !is_short(&disk(mib, opens)), "{mib} MiB");
        }
    }

    #[test]
    fn small_disks_are_used_before_full_ones() {
        let mut map = born(&[0, 1, 2, 3]);
        let disk = |gib: u64| Space { total_bytes: 8 << 30, free_bytes: gib << 30, disk_bytes: 0 };
        let space = map.bricks.keys().copied().zip([0, 1, 1, 1].map(disk)).collect();
        let table = deal(&map, &open(&map, &space));
        map.add_table(table);
        assert_eq!(bricks_of_table(&map), [1, 2, 3].into());
        let space = map.bricks.keys().copied().zip([0, 1, 2, 2].map(disk)).collect();
        assert_eq!(choose(&map, &open(&map, &space)), Choice::Stay, "two have just enough to go on");
    }

    #[test]
    fn what_is_left_is_used() {
        let mut map = born(&[0, 1, 2]);
        assert!(turn(&mut map, &[80, 3000, 3000]));
        assert!(turn(&mut map, &[80, 80, 3000]), "only one has room, and none makes a chain alone");
        assert_eq!(map.current_table().unwrap().len(), map.chains.len());
        assert!(!turn(&mut map, &[0, 0, 0]));
    }

    #[test]
    fn tables_are_used_again() {
        let mut map = born(&[0, 1, 2, 3]);
        let first = map.current;
        assert!(turn(&mut map, &[99, 3000, 3000, 3000]));
        for free in [99, 100, 199, 150, 3] {
            assert!(!turn(&mut map, &[free, 3000, 3000, 3000]), "{free} is too little to begin again");
        }
        assert!(turn(&mut map, &[200, 3000, 3000, 3000]));
        assert_eq!(map.current, first);
        assert!(!turn(&mut map, &[100, 3000, 3000, 3000]), "enough to go on");
        assert!(turn(&mut map, &[99, 3000, 3000, 3000]));
        assert_eq!(map.tables.len(), 2);
    }

    #[test]
    fn tables_are_few() {
        let mut map = born(&[0, 1, 2, 3, 4, 5, 6, 7, 8]);
        for full in 0u32..512 {
            let free: Vec<u64> = (0..9).map(|brick| if full >> brick & 1 == 1 { 0 } else { 3000 }).collect();
            turn(&mut map, &free);
            let roomy = open(&map, &space(&map, &free));
            let table = map.current_table().unwrap();
            assert!(map.tables.len() <= MOST_TABLES);
            if map.tables.len() < MOST_TABLES {
                assert_eq!(table.iter().copied().collect::<BTreeSet<_>>(), roomy);
            }
        }
        assert_eq!(map.tables.len(), MOST_TABLES);
        turn(&mut map, &[0, 3000, 3000, 3000, 3000, 3000, 3000, 3000, 3000]);
        assert_eq!(bricks_of_table(&map).len(), 8, "one that was made before");
    }
}

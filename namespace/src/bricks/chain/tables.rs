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
//! 4. A table lists its chains while all listed tables together are small. Every later table is compact, so the map
//!    stays linear in the bricks (`a_cluster_grows_to_a_thousand_bricks`).
//! 5. Once the tables have used up their share of the map, the largest one without a full chain is used
//!    (`tables_are_few`). A table for new chains is made in any case.

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId};
use wire::layout::TableVersion;
use wire::map::{Chain, ClusterMap, MemberState};

use crate::bricks::chain::plan::Space;

/// The most listed tables.
const LISTED_TABLES: usize = 128;
/// The most entries of all listed tables.
const LISTED_ENTRIES: usize = 1 << 12;
/// The same under [`Forms::Listed`].
const LISTED_ENTRIES_ALONE: usize = 1 << 16;
/// From this many compact tables on, none is made because of room.
const COMPACT_TABLES: usize = 1 << 14;
/// The same for the entries of their differences, which take two or three bytes each.
const COMPACT_ENTRIES: usize = 1 << 17;
/// A brick with less free than this part of it takes no new files, until it has such a part more.
const CLOSES_BELOW: u64 = 32;
/// Nor one with less than so many bytes, which is what a fast link brings in a second or two,
const LEAST_BYTES: u64 = 2 << 30;
/// and less than this part of it.
const LEAST_PART: u64 = 4;

/// The forms that a new table may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forms {
    /// Only listed tables. The commands that 0.1.0 has logged must make the tables that they made then, because files
    /// were written by those.
    Listed,
    /// Compact tables too.
    Both,
}

/// What becomes of the table for new files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// It stays.
    Stay,
    /// It is this one of those there are.
    Use(TableVersion),
    /// It is a new one.
    Make,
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
pub fn choose(map: &ClusterMap, open: &BTreeSet<ChainId>, forms: Forms) -> Choice {
    let is_same =
        |table: &[ChainId]| table.len() == open.len() && table.iter().all(|chain| open.contains(chain));
    if open.is_empty() || map.current_table().is_some_and(is_same) {
        return Choice::Stay;
    }
    let largest = tables_within(map, open).max_by_key(|(_, chains)| *chains);
    let differences = || map.compact_tables.differences();
    let may_make = match forms {
        Forms::Listed => may_list(map, open, LISTED_ENTRIES_ALONE),
        Forms::Both => {
            differences().len() < COMPACT_TABLES
                && differences().map(|(_, chains)| chains.len()).sum::<usize>() < COMPACT_ENTRIES
        }
    };
    match largest {
        Some((version, chains)) if chains == open.len() => Choice::Use(version),
        _ if may_make => Choice::Make,
        Some((version, _)) if Some(version) != map.current => Choice::Use(version),
        _ => Choice::Stay,
    }
}

/// The tables that have only open chains, each with the number of its chains.
fn tables_within<'a>(
    map: &'a ClusterMap,
    open: &'a BTreeSet<ChainId>,
) -> impl Iterator<Item = (TableVersion, usize)> + 'a {
    let listed = map.tables.iter().filter(|(_, table)| table.iter().all(|chain| open.contains(chain)));
    let (mut inside, mut outside) = (BTreeSet::new(), BTreeSet::new());
    let compact = map.compact_tables.differences().filter_map(move |(version, difference)| {
        for chain in difference {
            let side = if open.contains(chain) { &mut inside } else { &mut outside };
            if !side.remove(chain) {
                side.insert(*chain);
            }
        }
        outside.is_empty().then_some((version, inside.len()))
    });
    listed.map(|(version, table)| (*version, table.len())).chain(compact)
}

fn may_list(map: &ClusterMap, chains: &BTreeSet<ChainId>, most_entries: usize) -> bool {
    let entries: usize = map.tables.values().map(Vec::len).sum();
    map.tables.len() < LISTED_TABLES && entries + chains.len() <= most_entries
}

/// Makes a table of these chains for new files. A listed table spreads a file evenly over a few bricks, which the
/// computed order of a compact one does only over many.
pub fn make(map: &mut ClusterMap, chains: &BTreeSet<ChainId>, forms: Forms) {
    if forms == Forms::Listed || may_list(map, chains, LISTED_ENTRIES) {
        map.add_table(deal(map, chains));
    } else {
        map.add_compact_table(chains);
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
    use crate::bricks::chain::plan_tests::cluster;

    /// Disks of 3,200 GiB, with so many free.
    fn space(map: &ClusterMap, free: &[u64]) -> BTreeMap<BrickId, Space> {
        let space = |free: u64| Space { total_bytes: 3200 << 30, free_bytes: free << 30, disk_bytes: 0 };
        map.bricks.keys().copied().zip(free.iter().copied().map(space)).collect()
    }

    /// Takes what is chosen; whether that is another table.
    fn turn(map: &mut ClusterMap, free: &[u64]) -> bool {
        turn_with(Forms::Both, map, free)
    }

    fn turn_with(forms: Forms, map: &mut ClusterMap, free: &[u64]) -> bool {
        let open = open(map, &space(map, free));
        match choose(map, &open, forms) {
            Choice::Stay => return false,
            Choice::Use(version) => map.current = Some(version),
            Choice::Make => make(map, &open, forms),
        }
        map.verify().unwrap();
        assert_eq!(choose(map, &open, forms), Choice::Stay, "it is right then");
        true
    }

    /// The room of nine bricks, of which those with a set bit are full.
    fn full_by_bits(full: u32) -> Vec<u64> {
        (0..9).map(|brick| if full >> brick & 1 == 1 { 0 } else { 3000 }).collect()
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
            crate::bricks::chain::gone(chain, &[BrickId(1)]);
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
        assert_eq!(
            choose(&map, &open(&map, &space), Forms::Both),
            Choice::Stay,
            "two have just enough to go on"
        );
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
    fn compact_tables_follow_the_room_and_are_used_again() {
        let mut map = born(&[0, 1, 2, 3, 4, 5, 6, 7, 8]);
        let made = [0, 1].map(|_| {
            for free in (0..512).map(full_by_bits) {
                turn(&mut map, &free);
                let table: BTreeSet<_> = map.current_table().unwrap().iter().copied().collect();
                assert_eq!(table, open(&map, &space(&map, &free)));
            }
            (map.tables.len(), map.compact_tables.differences().len())
        });
        assert!(made[0].1 > 0 && made[0] == made[1], "{made:?}");
    }

    #[test]
    fn tables_are_few() {
        let mut map = born(&[0, 1, 2, 3, 4, 5, 6, 7, 8]);
        for free in (0..512).map(full_by_bits) {
            turn_with(Forms::Listed, &mut map, &free);
        }
        assert_eq!((map.tables.len(), map.compact_tables.newest()), (LISTED_TABLES, None));
        turn_with(Forms::Listed, &mut map, &full_by_bits(1));
        assert_eq!(bricks_of_table(&map).len(), 8, "one that was made before");
    }
}

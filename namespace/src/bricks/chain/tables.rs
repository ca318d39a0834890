//! Chooses the chains for new files: those with free space.
//!
//! A file is spread over many chains of its table, and keeps that table. If the chains of a full brick stayed in the
//! table for new files, every new file would fail, however much space the other bricks have.
//!
//! ```text
//!          a replica has less than 1/32 free
//! open ─────────────────────────────────────────> closed
//!      <─────────────────────────────────────────
//!        all replicas have 1/32 more than that
//! ```
//!
//! The fractions refer to the size of the disk, even if other programs use part of it. The leader needs a second to
//! learn of a full disk and react, in which a small disk would fill up. A small disk therefore closes below 2 GiB, or
//! below a quarter if that is less (`small_disks_close_in_time`), as long as any chain has more
//! (`small_disks_are_used_before_full_ones`).
//!
//! 1. A chain with a full replica gets no new files while another chain has space (`full_bricks_get_no_new_files`).
//! 2. If no chain has space, all take new files, so that the remaining space is used (`all_chains_open_when_none_has_space`).
//! 3. Small changes create no table, and an earlier table is reused (`earlier_tables_are_reused`).
//! 4. A table lists its chains while all listed tables together are small. Every later table is compact, so the map
//!    stays linear in the bricks (`map_grows_in_proportion_to_the_bricks`).
//! 5. Once the tables have used up their share of the map, the largest one without a full chain is used
//!    (`number_of_tables_is_bounded`). New chains always get a table.
//! 6. Each replicated pool has its own tables. They omit lost chains, and dead chains with one replica
//!    (`dead_scratch_chains_get_no_new_files`).

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId, PoolId};
use wire::layout::TableVersion;
use wire::map::{Chain, ClusterMap, Pool, ReplicaState};
use wire::meta::MIN_FREE_BYTES;

use crate::bricks::chain::plan::Space;

/// The most listed tables.
const LISTED_TABLES: usize = 128;
/// The most entries of all listed tables.
const LISTED_ENTRIES: usize = 1 << 12;
/// The most entries of all listed tables under [`Forms::Listed`].
const LISTED_ENTRIES_ALONE: usize = 1 << 16;
/// With this many compact tables, a change of free space creates no further one.
const COMPACT_TABLES: usize = 1 << 14;
/// The same limit for the entries of their differences, which take two or three bytes each.
const COMPACT_ENTRIES: usize = 1 << 17;
/// A pool other than `default` has the limits on entries divided by this.
const POOL_DIVISOR: usize = 8;

/// The forms that a new table may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forms {
    /// Only listed tables. Commands that 0.1.0 logged must create the same tables as they did then, because files were
    /// written with those.
    Listed,
    /// Compact tables too.
    Both,
}

/// The choice of the table for new files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// Keep the current table.
    Stay,
    /// Switch to this existing table.
    Use(TableVersion),
    /// Create a table.
    Make,
}

/// Whether a brick has too little space for its closed chains to reopen while other chains have more.
pub fn is_low_on_space(space: &Space) -> bool {
    !has_space(space, MIN_FREE_BYTES, false)
}

/// Whether a brick has space for new files, if `min_free_bytes` are to stay free. `is_open` means that it takes new
/// files now.
fn has_space(space: &Space, min_free_bytes: u64, is_open: bool) -> bool {
    wire::meta::has_space(space.total_bytes.max(space.disk_bytes), space.free_bytes, min_free_bytes, is_open)
}

/// The chains of a pool that could take new files if they had space (invariant 6).
fn candidates(map: &ClusterMap, pool: PoolId) -> Vec<&Chain> {
    let mut chains: Vec<&Chain> = map.chains_in(pool).filter(|chain| !chain.is_lost()).collect();
    if map.is_unreplicated(pool) && chains.iter().any(|chain| chain.head().is_some()) {
        chains.retain(|chain| chain.head().is_some());
    }
    chains
}

/// The chains of a replicated pool that should take new files. A brick without a report is assumed to have space.
pub fn open(map: &ClusterMap, pool: &Pool<'_>, space: &BTreeMap<BrickId, Space>) -> BTreeSet<ChainId> {
    let now: BTreeSet<ChainId> = pool.current_table().unwrap_or_default().iter().copied().collect();
    let candidates = candidates(map, pool.id);
    let with_space = |min_free_bytes, open: &BTreeSet<ChainId>| -> BTreeSet<ChainId> {
        let all_have_space = |chain: &&Chain| {
            let holds = chain.members.iter().filter(|m| m.state != ReplicaState::Offline);
            let mut known = holds.filter_map(|replica| space.get(&replica.brick));
            known.all(|space| has_space(space, min_free_bytes, open.contains(&chain.id)))
        };
        candidates.iter().copied().filter(all_have_space).map(|chain| chain.id).collect()
    };
    // A chain that is not full does not close in favour of one with barely more space, or the table would change with
    // every file.
    let ample = with_space(MIN_FREE_BYTES, &now);
    let is_clear = ample == now || !with_space(MIN_FREE_BYTES, &BTreeSet::new()).is_empty();
    let chains = if is_clear && !ample.is_empty() { ample } else { with_space(0, &now) };
    if chains.is_empty() { candidates.iter().map(|chain| chain.id).collect() } else { chains }
}

/// The pool of these chains.
fn pool_of<'a>(map: &'a ClusterMap, chains: &BTreeSet<ChainId>) -> Option<Pool<'a>> {
    map.pool(chains.first()?.pool())
}

/// A pool's part of a limit on entries.
fn entries_for(pool: &Pool<'_>, entries: usize) -> usize {
    if pool.id == PoolId::DEFAULT { entries } else { entries / POOL_DIVISOR }
}

/// Chooses the table for new files, given the `open` chains of one pool.
pub fn choose(map: &ClusterMap, open: &BTreeSet<ChainId>, forms: Forms) -> Choice {
    let is_same =
        |table: &[ChainId]| table.len() == open.len() && table.iter().all(|chain| open.contains(chain));
    let Some(pool) = pool_of(map, open).filter(|pool| !pool.current_table().is_some_and(is_same)) else {
        return Choice::Stay;
    };
    let largest = tables_within(&pool, open).max_by_key(|(_, chains)| *chains);
    let differences = || pool.compact_tables.differences();
    let has_lost = || pool.current_table().unwrap_or_default().iter().any(|chain| map.is_lost(*chain));
    let may_make = match forms {
        Forms::Listed => may_list(&pool, open, LISTED_ENTRIES_ALONE),
        Forms::Both => {
            let entries: usize = differences().map(|(_, chains)| chains.len()).sum();
            differences().len() < COMPACT_TABLES && entries < entries_for(&pool, COMPACT_ENTRIES)
        }
    } || has_lost();
    match largest {
        Some((version, chains)) if chains == open.len() => Choice::Use(version),
        _ if may_make => Choice::Make,
        Some((version, _)) if Some(version) != pool.current => Choice::Use(version),
        _ => Choice::Stay,
    }
}

/// The tables that have only open chains, each with the number of its chains.
fn tables_within<'a>(
    pool: &Pool<'a>,
    open: &'a BTreeSet<ChainId>,
) -> impl Iterator<Item = (TableVersion, usize)> + use<'a> {
    let listed = pool.tables.iter().filter(|(_, table)| table.iter().all(|chain| open.contains(chain)));
    let (mut inside, mut outside) = (BTreeSet::new(), BTreeSet::new());
    let compact = pool.compact_tables.differences().filter_map(move |(version, difference)| {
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

fn may_list(pool: &Pool<'_>, chains: &BTreeSet<ChainId>, max_entries: usize) -> bool {
    let entries: usize = pool.tables.values().map(Vec::len).sum();
    pool.tables.len() < LISTED_TABLES && entries + chains.len() <= entries_for(pool, max_entries)
}

/// Creates a table of these chains for new files. A listed table spreads a file evenly even over a few bricks. The
/// computed order of a compact table does so only over many.
pub fn make(map: &mut ClusterMap, chains: &BTreeSet<ChainId>, forms: Forms) {
    let Some(pool) = pool_of(map, chains) else { return };
    let id = pool.id;
    if forms == Forms::Listed || may_list(&pool, chains, LISTED_ENTRIES) {
        map.add_table_to(id, interleave(map, chains));
    } else {
        map.add_compact_table_to(id, chains);
    }
}

/// Orders these chains for a table: every head's first chain precedes any head's second.
pub fn interleave(map: &ClusterMap, chains: &BTreeSet<ChainId>) -> Vec<ChainId> {
    let mut count: BTreeMap<Option<BrickId>, usize> = BTreeMap::new();
    let mut order: Vec<(usize, ChainId)> = chains
        .iter()
        .filter_map(|id| map.chains.get(id))
        .map(|chain| {
            let nth = count.entry(chain.members.first().map(|m| m.brick)).or_default();
            *nth += 1;
            (*nth, chain.id)
        })
        .collect();
    order.sort_unstable();
    order.into_iter().map(|(_, chain)| chain).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::bricks::chain::plan_tests::cluster;

    fn open(map: &ClusterMap, space: &BTreeMap<BrickId, Space>) -> BTreeSet<ChainId> {
        super::open(map, &map.default_pool(), space)
    }

    /// Disks of 3,200 GiB with this many GiB free.
    fn space(map: &ClusterMap, free: &[u64]) -> BTreeMap<BrickId, Space> {
        let space = |free: u64| Space { total_bytes: 3200 << 30, free_bytes: free << 30, disk_bytes: 0 };
        map.bricks.keys().copied().zip(free.iter().copied().map(space)).collect()
    }

    /// Applies the choice, and returns whether the table changed.
    fn update(map: &mut ClusterMap, free: &[u64]) -> bool {
        update_with(Forms::Both, map, free)
    }

    fn update_with(forms: Forms, map: &mut ClusterMap, free: &[u64]) -> bool {
        let open = open(map, &space(map, free));
        match choose(map, &open, forms) {
            Choice::Stay => return false,
            Choice::Use(version) => map.current = Some(version),
            Choice::Make => make(map, &open, forms),
        }
        map.verify().unwrap();
        assert_eq!(choose(map, &open, forms), Choice::Stay, "the choice is stable");
        true
    }

    /// The free space of nine bricks, of which those with a set bit are full.
    fn full_by_bits(full: u32) -> Vec<u64> {
        (0..9).map(|brick| if full >> brick & 1 == 1 { 0 } else { 3000 }).collect()
    }

    fn new_cluster(hosts: &[u32]) -> ClusterMap {
        let mut map = cluster(hosts, 2);
        let all = map.chains.keys().copied().collect();
        let table = interleave(&map, &all);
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
        let mut map = new_cluster(&[0, 1, 2, 3]);
        assert!(!update(&mut map, &[3000; 4]));
        assert!(update(&mut map, &[3000, 99, 3000, 3000]));
        assert_eq!(bricks_of_table(&map), [0, 2, 3].into());
        // An offline replica does not close its chain.
        for chain in map.chains.values_mut() {
            crate::bricks::chain::died(chain, &[BrickId(1)]);
        }
        assert!(update(&mut map, &[3000, 99, 3000, 3000]));
        assert_eq!(bricks_of_table(&map), [0, 1, 2, 3].into());
        assert!(!update(&mut map, &[3000]), "the others have not reported");
    }

    #[test]
    fn small_disks_close_in_time() {
        let disk =
            |mib: u64, free: u64| Space { total_bytes: mib << 20, free_bytes: free << 20, disk_bytes: 0 };
        for (mib, closes, opens) in [(320, 80, 90), (16_384, 2048, 2560), (131_072, 4096, 8192)] {
            let stays_open = |free| has_space(&disk(mib, free), MIN_FREE_BYTES, true);
            assert!(stays_open(closes) && !stays_open(closes - 1), "{mib} MiB");
            assert!(
                is_low_on_space(&disk(mib, opens - 1)) && !is_low_on_space(&disk(mib, opens)),
                "{mib} MiB"
            );
        }
    }

    #[test]
    fn small_disks_are_used_before_full_ones() {
        let mut map = new_cluster(&[0, 1, 2, 3]);
        let disk = |gib: u64| Space { total_bytes: 8 << 30, free_bytes: gib << 30, disk_bytes: 0 };
        let space = map.bricks.keys().copied().zip([0, 1, 1, 1].map(disk)).collect();
        let table = interleave(&map, &open(&map, &space));
        map.add_table(table);
        assert_eq!(bricks_of_table(&map), [1, 2, 3].into());
        let space = map.bricks.keys().copied().zip([0, 1, 2, 2].map(disk)).collect();
        assert_eq!(
            choose(&map, &open(&map, &space), Forms::Both),
            Choice::Stay,
            "two have just enough to stay open"
        );
    }

    #[test]
    fn all_chains_open_when_none_has_space() {
        let mut map = new_cluster(&[0, 1, 2]);
        assert!(update(&mut map, &[80, 3000, 3000]));
        assert!(update(&mut map, &[80, 80, 3000]), "one brick with space makes no chain");
        assert_eq!(map.current_table().unwrap().len(), map.chains.len());
        assert!(!update(&mut map, &[0, 0, 0]));
    }

    #[test]
    fn earlier_tables_are_reused() {
        let mut map = new_cluster(&[0, 1, 2, 3]);
        let first = map.current;
        assert!(update(&mut map, &[99, 3000, 3000, 3000]));
        for free in [99, 100, 199, 150, 3] {
            assert!(!update(&mut map, &[free, 3000, 3000, 3000]), "{free} is too little to reopen");
        }
        assert!(update(&mut map, &[200, 3000, 3000, 3000]));
        assert_eq!(map.current, first);
        assert!(!update(&mut map, &[100, 3000, 3000, 3000]), "enough to stay open");
        assert!(update(&mut map, &[99, 3000, 3000, 3000]));
        assert_eq!(map.tables.len(), 2);
    }

    #[test]
    fn compact_tables_follow_free_space_and_are_reused() {
        let mut map = new_cluster(&[0, 1, 2, 3, 4, 5, 6, 7, 8]);
        let made = [0, 1].map(|_| {
            for free in (0..512).map(full_by_bits) {
                update(&mut map, &free);
                let table: BTreeSet<_> = map.current_table().unwrap().iter().copied().collect();
                assert_eq!(table, open(&map, &space(&map, &free)));
            }
            (map.tables.len(), map.compact_tables.differences().len())
        });
        assert!(made[0].1 > 0 && made[0] == made[1], "{made:?}");
    }

    #[test]
    fn number_of_tables_is_bounded() {
        let mut map = new_cluster(&[0, 1, 2, 3, 4, 5, 6, 7, 8]);
        for free in (0..512).map(full_by_bits) {
            update_with(Forms::Listed, &mut map, &free);
        }
        assert_eq!((map.tables.len(), map.compact_tables.newest()), (LISTED_TABLES, None));
        update_with(Forms::Listed, &mut map, &full_by_bits(1));
        assert_eq!(bricks_of_table(&map).len(), 8, "an earlier table is reused");
    }
}

//! Computes the space of each pool from the reports of the bricks.
//!
//! 1. Every replica stores all data of its chain, so the fullest replica limits the chain's free space
//!    (`fullest_replica_limits_free_space`). The total covers the chains that take new files. It covers all
//!    chains if that gives more, because all of them take new files in the end.
//! 2. A brick that is down, or in no chain, adds no free space (`down_or_unused_brick_adds_no_free_space`).
//! 3. Space does not count as low while a report is missing, or while all replicas of a chain are down
//!    (`unknown_space_is_not_low`).
//! 4. A pool counts only its own chains. The fullest chain limits a placement group (`each_pool_has_its_own_space`).
//! 5. In a cluster with several pools, space that a pool's chains cannot reach is neither used nor free
//!    (`uneven_chains_use_no_space`). A cluster with one pool shows the capacity of its bricks.
//! 6. A coded pool whose bricks cannot hold one group has no free space (`coded_pool_needs_bricks_for_a_group`).

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId, PoolId};
use wire::map::{Chain, ClusterMap, Pool};
use wire::meta::{BrickReport, PoolStatus};

use super::chain::pools::{Copies, check_fit};

/// Shares are computed in fractions of a byte, so that rounding errors do not add up.
const SCALE: u128 = 1 << 16;

/// The status of a pool. `sizes` has the bytes of one copy of each chain.
pub fn status(
    map: &ClusterMap,
    pool: &Pool<'_>,
    reports: &[(BrickId, BrickReport)],
    sizes: &BTreeMap<ChainId, u64>,
) -> PoolStatus {
    let size = |chain: &ChainId| sizes.get(chain).copied();
    let stored_bytes = match pool.redundancy.code() {
        // The chains of a group have the same size, so one that is up stands for those that are not.
        Some(code) => (map.groups_in(pool.id))
            .filter_map(|group| group.chains.iter().filter_map(size).max())
            .fold(0, u64::saturating_add)
            .saturating_mul(code.data.into()),
        None => map.chains_in(pool.id).filter_map(|chain| size(&chain.id)).fold(0, u64::saturating_add),
    };
    let (total_bytes, free_bytes) = total_and_free(map, pool, reports);
    PoolStatus { pool: pool.id, total_bytes, free_bytes, stored_bytes, tolerance: map.tolerance(pool.id) }
}

/// The total and the free bytes of a pool, in bytes of files. `df` shows their difference as used.
pub fn total_and_free(map: &ClusterMap, pool: &Pool<'_>, reports: &[(BrickId, BrickReport)]) -> (u64, u64) {
    let sum = |bytes: fn(&BrickReport) -> u64| {
        let own = reports
            .iter()
            .filter(|(brick, _)| map.bricks.contains_key(brick) && map.accepts(pool.id, *brick));
        pool.redundancy.usable_bytes(own.fold(0, |sum: u64, (_, report)| sum.saturating_add(bytes(report))))
    };
    let in_chains = free_bytes(map, pool, reports);
    if !map.has_pools() {
        return (sum(|report| report.total_bytes), in_chains);
    }
    // A chain that lacks a replica will need the space for it.
    let free = in_chains.min(sum(|report| report.free_bytes));
    (sum(|report| report.total_bytes.saturating_sub(report.free_bytes)).saturating_add(free), free)
}

/// The bytes of new files that a pool can still store. A brick's chains share its free space evenly, as they share new
/// data.
fn free_bytes(map: &ClusterMap, pool: &Pool<'_>, reports: &[(BrickId, BrickReport)]) -> u64 {
    let all = || shares(&map.chains_in(pool.id).map(|chain| chain.id).collect(), map, reports);
    let parts: u128 = match (pool.redundancy.code(), pool.current_table()) {
        (Some(_), _) if check_fit(map, pool, Copies::Anywhere, |_| true).is_err() => 0,
        (Some(code), _) => {
            let shares = all();
            let least = |chains: &[ChainId]| chains.iter().filter_map(|id| shares.get(id)).min().copied();
            map.groups_in(pool.id).filter_map(|group| least(&group.chains)).sum::<u128>()
                * u128::from(code.data)
        }
        (None, Some(table)) => {
            let open: u128 = shares(&table.iter().copied().collect(), map, reports).values().sum();
            open.max(all().values().sum())
        }
        (None, None) => 0,
    };
    u64::try_from((parts + SCALE / 2) / SCALE).unwrap_or(u64::MAX)
}

/// The free space of each of these chains that has a live brick, in fractions of a byte.
fn shares(
    chains: &BTreeSet<ChainId>,
    map: &ClusterMap,
    reports: &[(BrickId, BrickReport)],
) -> BTreeMap<ChainId, u128> {
    let chains = || chains.iter().filter_map(|id| map.chains.get(id));
    let mut chains_of: BTreeMap<BrickId, u128> = BTreeMap::new();
    for replica in chains().flat_map(|chain| &chain.members) {
        *chains_of.entry(replica.brick).or_default() += 1;
    }
    let alive = |brick| map.is_alive(brick);
    let shares: BTreeMap<BrickId, u128> = reports
        .iter()
        .filter(|(brick, _)| alive(*brick))
        .filter_map(|(brick, report)| {
            let chains = chains_of.get(brick)?;
            Some((*brick, u128::from(report.free_bytes) * SCALE / chains))
        })
        .collect();
    let least =
        |chain: &Chain| chain.members.iter().filter_map(|replica| shares.get(&replica.brick)).min().copied();
    chains().filter_map(|chain| Some((chain.id, least(chain)?))).collect()
}

/// A brick with this many free bytes does not fill up between two renewals of a session.
const AMPLE_BYTES: u64 = 1 << 30;

/// Whether every chain that takes new files has a head, and ample space on each live replica.
pub fn is_ample(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> bool {
    let ample = reports.iter().filter(|(_, report)| report.free_bytes >= AMPLE_BYTES);
    let ample: BTreeSet<BrickId> = ample.map(|(brick, _)| *brick).collect();
    let has_space = |chain: &Chain| {
        let mut bricks = chain.members.iter().map(|replica| replica.brick);
        chain.head().is_some() && bricks.all(|brick| ample.contains(&brick) || !map.is_alive(brick))
    };
    let all_have_space = |table: &[ChainId]| table.iter().all(|id| map.chains.get(id).is_some_and(has_space));
    let mut replicated = map.all_pools().filter(|pool| pool.redundancy.code().is_none());
    replicated.all(|pool| pool.current_table().is_some_and(all_have_space))
}

/// Space is low when the free bytes are below the capacity divided by this.
const LOW_DIVISOR: u64 = 20;
/// Space is also low below this many free bytes, or below a quarter of the capacity if that is less.
const LOW_BYTES: u64 = 1 << 30;

/// The free bytes below which this capacity counts as low.
pub fn low_bytes(total_bytes: u64) -> u64 {
    (total_bytes / LOW_DIVISOR).max(LOW_BYTES.min(total_bytes / 4))
}

/// The pools for new data in which space is low.
#[derive(Debug, Clone, Default)]
pub struct Shortfall {
    /// The pools.
    pub pools: BTreeSet<PoolId>,
    /// The most bytes of files that one of them needs deleted, or 0 without such a pool. Pools may share their bricks.
    pub bytes: u64,
}

/// Finds the pools in which space is low. A full coded pool fails no write, so it is never among them.
pub fn shortfall(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> Shortfall {
    let mut shortfall = Shortfall::default();
    for pool in map.all_pools() {
        let bytes = shortfall_bytes(map, &pool, reports);
        shortfall.pools.extend((bytes > 0).then_some(pool.id));
        shortfall.bytes = shortfall.bytes.max(bytes);
    }
    shortfall
}

/// The bytes of files to delete so that a pool's space is no longer low, or 0 if it is not low.
fn shortfall_bytes(map: &ClusterMap, pool: &Pool<'_>, reports: &[(BrickId, BrickReport)]) -> u64 {
    let alive = |brick: &BrickId| map.is_alive(*brick);
    let capacities: BTreeMap<BrickId, u64> =
        reports.iter().filter(|(brick, _)| alive(brick)).map(|(brick, r)| (*brick, r.total_bytes)).collect();
    let is_known = map.bricks.values().all(|info| !info.alive || capacities.contains_key(&info.id));
    let table = pool.current_table().unwrap_or_default();
    let is_served = |id: &ChainId| {
        map.chains.get(id).is_some_and(|chain| chain.members.iter().any(|replica| alive(&replica.brick)))
    };
    if !is_known || table.is_empty() || !table.iter().all(is_served) {
        return 0;
    }
    let own = capacities.iter().filter(|(brick, _)| map.accepts(pool.id, **brick));
    let total = pool.redundancy.usable_bytes(own.fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes)));
    let free = free_bytes(map, pool, reports);
    let threshold = low_bytes(total);
    // The extra quarter keeps space from becoming low again at once.
    if free < threshold { (threshold + threshold / 4).saturating_sub(free) } else { 0 }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::bricks::chain::pool_tests::{add_pool, coded};
    use wire::id::{BootId, ChainEpoch, ClusterId, NodeId, StoreId};
    use wire::map::{BrickInfo, PoolRecord, Redundancy, Replica, ReplicaState};
    use wire::net::Endpoint;

    fn free_bytes(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> u64 {
        super::free_bytes(map, &map.default_pool(), reports)
    }

    fn shortfall_bytes(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> u64 {
        shortfall(map, reports).bytes
    }

    #[test]
    fn each_pool_has_its_own_space() {
        let mut map = map(6, &[(0, 1), (1, 2), (2, 0)]);
        let class = |brick| if brick < 3 { "ssd" } else { "hdd" }.to_owned();
        map.pools.disk_classes = (0..6).map(|brick| (BrickId(brick), class(brick))).collect();
        map.pools.default_disks = Some(class(0));
        let scratch = add_pool(&mut map, Some("hdd"), Redundancy::Copies(1));
        let archive = add_pool(&mut map, Some("hdd"), coded(2, 1, 3));
        let report = |free_bytes| BrickReport { total_bytes: 6000, free_bytes, ..BrickReport::default() };
        let of = |free: [u64; 6]| (0..6).map(BrickId).zip(free.map(report)).collect::<Vec<_>>();
        let reports = of([0, 0, 0, 4000, 4000, 1600]);
        let sizes: BTreeMap<ChainId, u64> = map.chains.keys().map(|chain| (*chain, 10)).collect();
        let figures = |pool| {
            let status = status(&map, &map.pool(pool).unwrap(), &reports, &sizes);
            (status.total_bytes, status.free_bytes, status.stored_bytes)
        };
        assert_eq!(figures(PoolId::DEFAULT), (9000, 0, 30));
        assert_eq!(figures(scratch), (18_000, 9600, 120));
        assert_eq!(figures(archive), (8800, 3200, 160));
        let mut reported = sizes.clone();
        reported.retain(|chain, _| map.chains[chain].head() != Some(BrickId(4)));
        let degraded = status(&map, &map.pool(archive).unwrap(), &reports, &reported);
        assert_eq!(degraded.stored_bytes, 160, "a brick that is down takes no data away");
        assert_eq!(shortfall(&map, &reports).pools, [PoolId::DEFAULT].into());
        assert_eq!(shortfall(&map, &of([6000, 6000, 6000, 0, 0, 0])).pools, [scratch].into());
        map.bricks.get_mut(&BrickId(4)).unwrap().alive = false;
        let free = super::free_bytes(&map, &map.pool(archive).unwrap(), &reports);
        assert_eq!(free, 3200, "a dead brick does not make the pool look full");
    }

    /// Bricks of 6000 bytes, of which each has used 60.
    fn nearly_empty(bricks: u32) -> Vec<(BrickId, BrickReport)> {
        let report = BrickReport { total_bytes: 6000, free_bytes: 5940, ..BrickReport::default() };
        (0..bricks).map(|brick| (BrickId(brick), report.clone())).collect()
    }

    #[test]
    fn uneven_chains_use_no_space() {
        // Brick 0 is in every chain, and brick 3 has been drained.
        let mut map = map(4, &[(0, 1), (0, 2)]);
        let space = |map: &ClusterMap| total_and_free(map, &map.default_pool(), &nearly_empty(4));
        assert_eq!(space(&map), (12_000, 5940));
        let other = PoolRecord::new(PoolId(1), "p".into(), None, Redundancy::Copies(1));
        map.pools.records.insert(PoolId(1), other);
        assert_eq!(space(&map), (5940 + 4 * 60 / 2, 5940));
    }

    #[test]
    fn more_copies_lower_the_free_space_at_once() {
        let mut map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        let pool = add_pool(&mut map, None, Redundancy::Copies(1));
        let space = |map: &ClusterMap| total_and_free(map, &map.pool(pool).unwrap(), &nearly_empty(3));
        assert_eq!(space(&map), (18_000, 17_820));
        map.pools.records.get_mut(&pool).unwrap().redundancy = Redundancy::Copies(3);
        assert_eq!(space(&map), (6000, 5940));
    }

    #[test]
    fn coded_pool_needs_bricks_for_a_group() {
        let mut map = map(4, &[(0, 1)]);
        let pool = add_pool(&mut map, None, coded(2, 1, 3));
        let mut free_without = |brick| {
            let chains = Vec::from_iter(map.chains_of(brick).map(|chain| chain.id));
            crate::bricks::chain::pools::lose(&mut map, &chains);
            map.bricks.remove(&brick);
            total_and_free(&map, &map.pool(pool).unwrap(), &nearly_empty(4)).1
        };
        assert_eq!(free_without(BrickId(3)), 2 * 5940, "rebuilds make the groups whole");
        assert_eq!(free_without(BrickId(2)), 0);
    }

    /// A map of live bricks, with chains of two replicas.
    fn map(bricks: u32, chains: &[(u32, u32)]) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        for id in (0..bricks).map(BrickId) {
            let info = BrickInfo {
                id,
                store: StoreId([1; 16]),
                node: NodeId([1; 16]),
                host: "h".into(),
                endpoint: Endpoint::Memory(1),
                boot: BootId(1),
                alive: true,
            };
            map.bricks.insert(id, info);
        }
        for (n, (a, b)) in chains.iter().enumerate() {
            let id = ChainId(n as u32);
            let replica = |brick: u32| Replica { brick: BrickId(brick), state: ReplicaState::Serving };
            let chain = Chain { id, epoch: ChainEpoch(1), members: vec![replica(*a), replica(*b)] };
            map.chains.insert(id, chain);
        }
        map.add_table(map.chains.keys().copied().collect());
        map
    }

    fn reports(free: &[u64]) -> Vec<(BrickId, BrickReport)> {
        let report = |free_bytes| BrickReport { free_bytes, ..BrickReport::default() };
        free.iter().enumerate().map(|(n, free)| (BrickId(n as u32), report(*free))).collect()
    }

    #[test]
    fn fullest_replica_limits_free_space() {
        let map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        assert_eq!(
            free_bytes(&map, &reports(&[1000, 1000, 1000])),
            1500,
            "half of the raw space, with two copies"
        );
        assert_eq!(free_bytes(&map, &reports(&[1001, 1001, 1001])), 1502);
        // Brick 2 is full, so only the chain of the other two has space.
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 0])), 500);
        let mut other = map.clone();
        other.add_table(vec![ChainId(0)]);
        assert_eq!(free_bytes(&other, &reports(&[1000, 1000, 10])), 1000, "the chains that take new files");
        assert_eq!(
            free_bytes(&other, &reports(&[1000, 1000, 900])),
            1400,
            "all chains, which will take new files"
        );
        assert_eq!(free_bytes(&map, &reports(&[1000, 0, 0])), 0, "no chain can use this space");
        assert_eq!(free_bytes(&map, &reports(&[u64::MAX, u64::MAX, u64::MAX])), u64::MAX);
    }

    #[test]
    fn one_nearly_full_brick_makes_space_not_ample() {
        let mut map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        assert!(is_ample(&map, &reports(&[AMPLE_BYTES; 3])));
        let nearly_full = reports(&[u64::MAX, u64::MAX, AMPLE_BYTES - 1]);
        assert!(!is_ample(&map, &nearly_full));
        assert!(!is_ample(&map, &reports(&[AMPLE_BYTES; 2])), "the third brick has not reported");
        map.add_table(vec![ChainId(0)]);
        assert!(is_ample(&map, &nearly_full), "new files avoid that brick");
    }

    #[test]
    fn unknown_space_is_not_low() {
        let mut map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        let of = |total: u64, free: u64| {
            let report = BrickReport { total_bytes: total, free_bytes: free, ..BrickReport::default() };
            (0..3).map(|n| (BrickId(n), report.clone())).collect::<Vec<_>>()
        };
        let reports = |free: u64| of(3200 << 30, free << 30);
        // 4800 GiB for one copy of everything.
        assert_eq!(shortfall_bytes(&map, &reports(160)), 0, "5 % are left");
        assert_eq!(shortfall_bytes(&map, &reports(140)), (300 - 210) << 30);
        assert_eq!(shortfall_bytes(&map, &reports(0)), 300 << 30);
        assert_eq!(shortfall_bytes(&map, &of(2 << 30, 0)), (768 + 192) << 20, "a quarter of a small cluster");
        assert_eq!(shortfall_bytes(&map, &reports(0)[..2]), 0, "one brick has not reported");
        map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
        assert_eq!(shortfall_bytes(&map, &reports(0)[..2]), 200 << 30, "the two live bricks are full");
        map.bricks.get_mut(&BrickId(1)).unwrap().alive = false;
        assert_eq!(shortfall_bytes(&map, &reports(0)), 0, "all replicas of a chain are down");
    }

    #[test]
    fn down_or_unused_brick_adds_no_free_space() {
        let mut map = map(4, &[(0, 1), (1, 2), (2, 0)]);
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 1000, 5000])), 1500);
        map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
        assert_eq!(
            free_bytes(&map, &reports(&[1000, 1000, 0, 5000])),
            1500,
            "the others continue without it"
        );
        map.bricks.get_mut(&BrickId(0)).unwrap().alive = false;
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 0, 5000])), 1000, "one chain has no live replica");
        assert_eq!(free_bytes(&map, &[]), 0);
    }
}

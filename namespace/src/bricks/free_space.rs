//! How much can still be stored.
//!
//! 1. Room counts only where data can go: everything in a chain lies on each of its members, so a chain has what its fullest
//!    member has for it, whatever the others have left (`a_chain_has_what_its_fullest_member_has`).
//!    It is that of the chains that take new files, or of all if that is more: in the end all take them.
//! 2. Room of bricks that are away, or in no chain, is none (`who_is_away_or_alone_has_no_room`).
//! 3. Where it is not known how much there is, or none only since bricks are away, nothing is short of it
//!    (`what_is_not_known_is_not_short`).

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId};
use wire::map::{Chain, ClusterMap};
use wire::meta::BrickReport;

/// Parts of a byte, so that many small rounding errors are not seen.
const PARTS: u128 = 1 << 16;

/// Bytes of new files that the cluster could still take. A brick's room is shared evenly by those of its chains that take them, as their
/// data is.
pub fn free_bytes(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> u64 {
    let Some(table) = map.current_table() else { return 0 };
    let (open, all) = (table.iter().copied().collect(), map.chains.keys().copied().collect());
    free_bytes_of(&open, map, reports).max(free_bytes_of(&all, map, reports))
}

fn free_bytes_of(chains: &BTreeSet<ChainId>, map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> u64 {
    let chains = || chains.iter().filter_map(|id| map.chains.get(id));
    let mut chains_of: BTreeMap<BrickId, u128> = BTreeMap::new();
    for member in chains().flat_map(|chain| &chain.members) {
        *chains_of.entry(member.brick).or_default() += 1;
    }
    let alive = |brick| map.is_alive(brick);
    let shares: BTreeMap<BrickId, u128> = reports
        .iter()
        .filter(|(brick, _)| alive(*brick))
        .filter_map(|(brick, report)| {
            let chains = chains_of.get(brick)?;
            Some((*brick, u128::from(report.free_bytes) * PARTS / chains))
        })
        .collect();
    let of_chains = chains().map(|chain| {
        chain.members.iter().filter_map(|member| shares.get(&member.brick)).min().copied().unwrap_or(0)
    });
    let parts: u128 = of_chains.sum();
    u64::try_from((parts + PARTS / 2) / PARTS).unwrap_or(u64::MAX)
}

/// A brick with so many free bytes does not fill up between two renewals of a session.
const AMPLE_BYTES: u64 = 1 << 30;

/// Whether every chain that takes new files has a head, and ample space on each live replica.
pub fn is_ample(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> bool {
    let roomy = reports.iter().filter(|(_, report)| report.free_bytes >= AMPLE_BYTES);
    let roomy: BTreeSet<BrickId> = roomy.map(|(brick, _)| *brick).collect();
    let has_room = |chain: &Chain| {
        let mut bricks = chain.members.iter().map(|member| member.brick);
        chain.head().is_some() && bricks.all(|brick| roomy.contains(&brick) || !map.is_alive(brick))
    };
    map.current_table().is_some_and(|table| table.iter().all(|id| map.chains.get(id).is_some_and(has_room)))
}

/// Room is short when less than this part of all is left,
const SHORT_PART: u64 = 20;
/// or, of small clusters, less than this and than a quarter.
const SHORT_BYTES: u64 = 1 << 30;

/// Bytes of files that have to go, so that there is room again; 0 while there is.
pub fn short_bytes(map: &ClusterMap, reports: &[(BrickId, BrickReport)]) -> u64 {
    let alive = |brick: &BrickId| map.is_alive(*brick);
    let told: BTreeMap<BrickId, u64> =
        reports.iter().filter(|(brick, _)| alive(brick)).map(|(brick, r)| (*brick, r.total_bytes)).collect();
    let is_known = map.bricks.values().all(|info| !info.alive || told.contains_key(&info.id));
    let table = map.current_table().unwrap_or_default();
    let is_served = |id: &ChainId| {
        map.chains.get(id).is_some_and(|chain| chain.members.iter().any(|member| alive(&member.brick)))
    };
    if !is_known || table.is_empty() || !table.iter().all(is_served) {
        return 0;
    }
    let total =
        told.values().fold(0u64, |sum, bytes| sum.saturating_add(*bytes)) / u64::from(map.replicas.max(1));
    let (free, least) = (free_bytes(map, reports), (total / SHORT_PART).max(SHORT_BYTES.min(total / 4)));
    // Somewhat more, so that it is not short again at once.
    if free < least { (least + least / 4).saturating_sub(free) } else { 0 }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::{BootId, ChainEpoch, ClusterId, NodeId, StoreId};
    use wire::map::{BrickInfo, Member, MemberState};
    use wire::net::Endpoint;

    /// Bricks that all live, and chains of two of them.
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
            let member = |brick: u32| Member { brick: BrickId(brick), state: MemberState::Serving };
            let chain = Chain { id, epoch: ChainEpoch(1), members: vec![member(*a), member(*b)] };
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
    fn a_chain_has_what_its_fullest_member_has() {
        let map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 1000])), 1500, "as much as two copies leave");
        assert_eq!(free_bytes(&map, &reports(&[1001, 1001, 1001])), 1502);
        // Brick 2 is full: only the chain of the other two takes anything.
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 0])), 500);
        let mut other = map.clone();
        other.add_table(vec![ChainId(0)]);
        assert_eq!(free_bytes(&other, &reports(&[1000, 1000, 10])), 1000, "where new files go to");
        assert_eq!(free_bytes(&other, &reports(&[1000, 1000, 900])), 1400, "and where they will");
        assert_eq!(free_bytes(&map, &reports(&[1000, 0, 0])), 0, "room that nothing can go to");
        assert_eq!(free_bytes(&map, &reports(&[u64::MAX, u64::MAX, u64::MAX])), u64::MAX);
    }

    #[test]
    fn one_brick_without_room_makes_room_not_ample() {
        let mut map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        assert!(is_ample(&map, &reports(&[AMPLE_BYTES; 3])));
        let nearly_full = reports(&[u64::MAX, u64::MAX, AMPLE_BYTES - 1]);
        assert!(!is_ample(&map, &nearly_full));
        assert!(!is_ample(&map, &reports(&[AMPLE_BYTES; 2])), "the third brick has not reported");
        map.add_table(vec![ChainId(0)]);
        assert!(is_ample(&map, &nearly_full), "new files avoid that brick");
    }

    #[test]
    fn what_is_not_known_is_not_short() {
        let mut map = map(3, &[(0, 1), (1, 2), (2, 0)]);
        let of = |total: u64, free: u64| {
            let report = BrickReport { total_bytes: total, free_bytes: free, ..BrickReport::default() };
            (0..3).map(|n| (BrickId(n), report.clone())).collect::<Vec<_>>()
        };
        let reports = |free: u64| of(3200 << 30, free << 30);
        // 4800 GiB for one copy of everything.
        assert_eq!(short_bytes(&map, &reports(160)), 0, "5 % are left");
        assert_eq!(short_bytes(&map, &reports(140)), (300 - 210) << 30);
        assert_eq!(short_bytes(&map, &reports(0)), 300 << 30);
        assert_eq!(short_bytes(&map, &of(2 << 30, 0)), (768 + 192) << 20, "a quarter of a small one");
        assert_eq!(short_bytes(&map, &reports(0)[..2]), 0, "one has not said how much it has");
        map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
        assert_eq!(short_bytes(&map, &reports(0)[..2]), 200 << 30, "two are left, and full");
        map.bricks.get_mut(&BrickId(1)).unwrap().alive = false;
        assert_eq!(short_bytes(&map, &reports(0)), 0, "a chain has no room since all its members are away");
    }

    #[test]
    fn who_is_away_or_alone_has_no_room() {
        let mut map = map(4, &[(0, 1), (1, 2), (2, 0)]);
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 1000, 5000])), 1500);
        map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 0, 5000])), 1500, "others go on without it");
        map.bricks.get_mut(&BrickId(0)).unwrap().alive = false;
        assert_eq!(free_bytes(&map, &reports(&[1000, 1000, 0, 5000])), 1000, "nobody takes anything for one");
        assert_eq!(free_bytes(&map, &[]), 0);
    }
}

//! Decides when to create chains and on which bricks: when a cluster first starts, and when a brick joins it.
//!
//! A replica moves as a whole, so a small cluster has several chains on each group of bricks. Their data can later
//! spread over many more bricks. A replicated pool never deletes a chain, because layouts refer to it. New chains are
//! empty and cost nothing. [`super::tables`] chooses the chains for new files.
//!
//! 1. No chain is created before there are enough bricks for all copies (`first_chains_wait_for_enough_bricks`).
//! 2. The replicas of a new chain are on different hosts if there are enough. Each brick is a head about equally often,
//!    and shares its chains with as many others as possible. This spreads the load, and the repair of a lost brick
//!    (`new_chains_are_sound`).
//! 3. After the due chains are created, none is due (`number_of_chains_stays_bounded`).
//! 4. Growth stops at [`MAX_CHAINS_PER_BRICK`] chains for each brick. Bricks that join later get their share through
//!    moved replicas ([`super::plan`], `number_of_chains_stays_bounded`).
//! 5. Large bricks get that many from the start. A repair needs space for a whole chain on one brick, so small chains let
//!    it work on fuller disks (`department_repairs_lost_disks_and_servers`).

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainEpoch, ChainId, PoolId};
use wire::map::{Chain, ClusterMap, Redundancy, Replica, ReplicaState};
use wire::meta::DesiredState;

use super::groups;
use super::plan::Space;
use super::tables::{self, Forms};
use crate::command::bricks::PoolSize;

/// The number of chains of which each brick is the head in a new cluster.
pub const HEADS_PER_BRICK: usize = 4;
/// No more chains are created once there are this many for each brick.
pub const MAX_CHAINS_PER_BRICK: usize = 4 * HEADS_PER_BRICK;
/// A brick of this size is large.
const LARGE_BRICK_BYTES: u64 = 1 << 40;
/// The groups of one pool in which each large brick is.
const GROUPS_PER_LARGE_BRICK: usize = 4 * groups::GROUPS_PER_BRICK;
/// Large bricks get no further chains once the map has this many, which take about a fifth of its limit.
const MAX_CHAINS_FOR_LARGE_BRICKS: usize = 16_384;

/// The bricks that can get new chains of a pool, each with its host.
pub fn usable<'a>(map: &'a ClusterMap, pool: PoolId, desired: &DesiredState) -> Vec<(BrickId, &'a str)> {
    let usable = map.bricks_for(pool).filter(|b| b.alive && !desired.draining.contains(&b.id));
    usable.map(|b| (b.id, b.host.as_str())).collect()
}

/// The chains to create in a replicated pool, each as its replicas with the head first. For a coded pool, the groups.
pub fn due(map: &ClusterMap, pool: PoolId, desired: &DesiredState) -> Vec<Vec<BrickId>> {
    if is_coded(map, pool) {
        return groups::due(map, pool, desired);
    }
    let usable = usable(map, pool, desired);
    // A new cluster waits for the configured number of bricks, or else for as many hosts as it has copies.
    let can_start = pool != PoolId::DEFAULT
        || map.chains_in(pool).next().is_some()
        || if desired.initial_bricks == 0 {
            let hosts: BTreeSet<&str> = usable.iter().map(|(_, host)| *host).collect();
            hosts.len() >= usize::from(map.replicas)
        } else {
            usable.len() >= desired.initial_bricks as usize
        };
    if can_start { of(map, pool, &usable) } else { Vec::new() }
}

/// The size that a pool should have for its large bricks, if it is smaller (invariant 5).
pub fn for_large_bricks(
    map: &ClusterMap,
    pool: PoolId,
    desired: &DesiredState,
    space: &BTreeMap<BrickId, Space>,
) -> Option<PoolSize> {
    let is_large =
        |brick: &BrickId| space.get(brick).is_some_and(|space| space.total_bytes >= LARGE_BRICK_BYTES);
    let large = usable(map, pool, desired).iter().filter(|(brick, _)| is_large(brick)).count();
    let spare = MAX_CHAINS_FOR_LARGE_BRICKS.saturating_sub(map.chains.len());
    let count = match map.pool(pool)?.redundancy.code() {
        Some(code) => {
            let groups = map.groups_in(pool).count();
            (large * GROUPS_PER_LARGE_BRICK / code.width()).min(groups + spare / code.width())
        }
        None => (large * MAX_CHAINS_PER_BRICK).min(live_chains(map, pool).count() + spare),
    };
    Some(PoolSize { pool, count }).filter(|size| !up_to(map, desired, *size).is_empty())
}

/// The chains or groups that a pool lacks for this size. A pool that still waits for its first ones gets none.
pub fn up_to(map: &ClusterMap, desired: &DesiredState, size: PoolSize) -> Vec<Vec<BrickId>> {
    let PoolSize { pool, count } = size;
    let Some(existing) = map.pool(pool).filter(|_| live_chains(map, pool).next().is_some()) else {
        return Vec::new();
    };
    if is_coded(map, pool) {
        return groups::up_to(map, pool, desired, count);
    }
    let replicas = usize::from(existing.redundancy.replicas());
    let usable = usable(map, pool, desired);
    if usable.len() < replicas {
        return Vec::new();
    }
    let mut matcher = Matcher::with_chains(&usable, live_chains(map, pool));
    let next = |_| {
        let head = matcher.order.iter().copied().min_by_key(|brick| matcher.chains.get(brick).copied())?;
        Some(matcher.group(head, replicas))
    };
    (live_chains(map, pool).count()..count).map_while(next).collect()
}

fn live_chains(map: &ClusterMap, pool: PoolId) -> impl Iterator<Item = &Chain> {
    map.chains_in(pool).filter(|chain| !chain.is_lost())
}

fn is_coded(map: &ClusterMap, pool: PoolId) -> bool {
    matches!(map.pool(pool).map(|pool| pool.redundancy), Some(Redundancy::Coded { .. }))
}

/// The chains to create on these bricks, however few hosts they span. The first chains cover all bricks, and later ones
/// are for the bricks that are in no chain of the pool.
pub fn of(map: &ClusterMap, pool: PoolId, bricks: &[(BrickId, &str)]) -> Vec<Vec<BrickId>> {
    let Some(replicas) = map.pool(pool).map(|pool| usize::from(pool.redundancy.replicas())) else {
        return Vec::new();
    };
    if bricks.len() < replicas {
        Vec::new()
    } else if map.chains_in(pool).next().is_none() {
        initial(bricks, replicas)
    } else {
        for_newcomers(map, pool, bricks, replicas)
    }
}

/// Creates what [`due`] or [`of`] has returned. New chains of a replicated pool join its table for new files.
pub fn create(map: &mut ClusterMap, pool: PoolId, due: &[Vec<BrickId>], forms: Forms) {
    if is_coded(map, pool) {
        due.iter().for_each(|bricks| groups::create(map, pool, bricks));
    } else if !due.is_empty() {
        let current = map.pool(pool).and_then(|pool| pool.current_table()).unwrap_or_default();
        let mut table: BTreeSet<ChainId> = current.iter().copied().filter(|id| !map.is_lost(*id)).collect();
        table.extend(due.iter().map(|bricks| add_chain(map, pool, bricks)));
        tables::make(map, &table, forms);
    }
}

/// Adds an empty chain to a pool.
pub fn add_chain(map: &mut ClusterMap, pool: PoolId, bricks: &[BrickId]) -> ChainId {
    let id = match map.pools.records.get_mut(&pool) {
        Some(record) => {
            let next = ChainId(record.next_chain.0 + 1);
            std::mem::replace(&mut record.next_chain, next)
        }
        None => ChainId(map.chains_in(pool).next_back().map_or(1, |last| last.id.0 + 1)),
    };
    let members =
        bricks.iter().map(|brick| Replica { brick: *brick, state: ReplicaState::Serving }).collect();
    let mut chain = Chain { id, epoch: ChainEpoch(1), members };
    let down: Vec<BrickId> = bricks.iter().copied().filter(|brick| !map.is_alive(*brick)).collect();
    super::died(&mut chain, &down);
    map.chains.insert(id, chain);
    id
}

/// The chains of a new cluster, in the order of its table: every head's first chain precedes any head's second.
fn initial(bricks: &[(BrickId, &str)], replicas: usize) -> Vec<Vec<BrickId>> {
    let mut matcher = Matcher::new(bricks);
    let order = matcher.order.clone();
    (0..HEADS_PER_BRICK).flat_map(|_| order.clone()).map(|head| matcher.group(head, replicas)).collect()
}

/// The chains for the bricks that are in none. Each gets as many as a brick of a new cluster.
fn for_newcomers(
    map: &ClusterMap,
    pool: PoolId,
    usable: &[(BrickId, &str)],
    replicas: usize,
) -> Vec<Vec<BrickId>> {
    let mut matcher = Matcher::with_chains(usable, live_chains(map, pool));
    let chains = live_chains(map, pool).count();
    let mut groups = Vec::new();
    let newcomers: Vec<_> = usable.iter().filter(|(brick, _)| !matcher.chains.contains_key(brick)).collect();
    for (brick, _) in newcomers {
        for nth in 0..HEADS_PER_BRICK * replicas {
            if chains + groups.len() >= MAX_CHAINS_PER_BRICK * usable.len() {
                return groups;
            }
            let mut group = matcher.group(*brick, replicas);
            group.rotate_left(nth % replicas);
            groups.push(group);
        }
    }
    groups
}

/// Finds partners for bricks.
struct Matcher<'a> {
    /// The bricks, ordered so that neighbours are on different hosts.
    order: Vec<BrickId>,
    hosts: BTreeMap<BrickId, &'a str>,
    /// The number of chains of each brick.
    chains: BTreeMap<BrickId, usize>,
    /// The number of chains that each pair shares. The lower brick number comes first.
    together: BTreeMap<[BrickId; 2], usize>,
}

impl<'a> Matcher<'a> {
    fn new(bricks: &[(BrickId, &'a str)]) -> Self {
        let mut by_host: BTreeMap<&str, Vec<BrickId>> = BTreeMap::new();
        for (brick, host) in bricks {
            by_host.entry(host).or_default().push(*brick);
        }
        let mut order = Vec::with_capacity(bricks.len());
        for round in 0.. {
            let before = order.len();
            order.extend(by_host.values().filter_map(|list| list.get(round)));
            if order.len() == before {
                break;
            }
        }
        Self {
            order,
            hosts: bricks.iter().copied().collect(),
            chains: BTreeMap::new(),
            together: BTreeMap::new(),
        }
    }

    /// A matcher that has counted the existing chains.
    fn with_chains<'c>(bricks: &[(BrickId, &'a str)], chains: impl Iterator<Item = &'c Chain>) -> Self {
        let mut matcher = Self::new(bricks);
        for chain in chains {
            let members: Vec<BrickId> = chain.members.iter().map(|m| m.brick).collect();
            matcher.count(&members);
        }
        matcher
    }

    fn count(&mut self, group: &[BrickId]) {
        for (nth, one) in group.iter().enumerate() {
            *self.chains.entry(*one).or_default() += 1;
            for other in &group[nth + 1..] {
                *self.together.entry(super::plan::pair(*one, *other)).or_default() += 1;
            }
        }
    }

    /// Chooses and counts a chain of `replicas` bricks with this head. There must be enough bricks.
    fn group(&mut self, head: BrickId, replicas: usize) -> Vec<BrickId> {
        let at = self.order.iter().position(|brick| *brick == head).unwrap_or(0);
        let mut group = vec![head];
        while group.len() < replicas {
            let after = (1..self.order.len()).map(|step| self.order[(at + step) % self.order.len()]);
            let next = after.filter(|brick| !group.contains(brick)).min_by_key(|brick| {
                let same_host =
                    group.iter().filter(|other| self.hosts.get(other) == self.hosts.get(brick)).count();
                let shared = |other: &BrickId| {
                    self.together.get(&super::plan::pair(*brick, *other)).copied().unwrap_or(0)
                };
                let shared: usize = group.iter().map(shared).sum();
                (same_host, shared, self.chains.get(brick).copied().unwrap_or(0))
            });
            match next {
                Some(next) => group.push(next),
                None => break,
            }
        }
        self.count(&group);
        group
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn named(host_count: usize, of_each: impl Fn(usize) -> usize) -> Vec<(BrickId, String)> {
        let hosts = (0..host_count).flat_map(|host| std::iter::repeat_n(host, of_each(host)));
        (0..).zip(hosts).map(|(id, host)| (BrickId(id), format!("host{host}"))).collect()
    }

    fn initial_chains(bricks: &[(BrickId, String)], replicas: usize) -> Vec<Vec<BrickId>> {
        let bricks: Vec<_> = bricks.iter().map(|(id, host)| (*id, host.as_str())).collect();
        initial(&bricks, replicas)
    }

    proptest! {
        #[test]
        fn new_chains_are_sound(sizes in prop::collection::vec(1usize..5, 1..8), replicas in 1usize..4) {
            let bricks = named(sizes.len(), |host| sizes[host]);
            prop_assume!(bricks.len() >= replicas);
            let hosts: BTreeMap<_, _> = bricks.iter().cloned().collect();
            let chains = initial_chains(&bricks, replicas);
            for chain in &chains {
                let members: BTreeSet<_> = chain.iter().collect();
                prop_assert_eq!(members.len(), replicas);
                let distinct_hosts: BTreeSet<_> = chain.iter().map(|brick| &hosts[brick]).collect();
                prop_assert_eq!(distinct_hosts.len(), replicas.min(sizes.len()));
            }
            for (brick, _) in &bricks {
                prop_assert_eq!(chains.iter().filter(|chain| chain[0] == *brick).count(), HEADS_PER_BRICK);
            }
        }

        /// With hosts of equal size, all bricks are in about the same number of chains.
        #[test]
        fn equal_hosts_share_chains_evenly(host_count in 1usize..12, per_host in 1usize..5, replicas in 1usize..4) {
            prop_assume!(host_count >= replicas);
            let bricks = named(host_count, |_| per_host);
            let chains = initial_chains(&bricks, replicas);
            for (brick, _) in &bricks {
                let count = chains.iter().filter(|chain| chain.contains(brick)).count();
                let fair = HEADS_PER_BRICK * replicas;
                prop_assert!(count.abs_diff(fair) <= replicas, "{} is in {}, not {}", brick, count, fair);
            }
        }
    }

    /// With six bricks and two copies, each brick shares chains with all others.
    #[test]
    fn six_bricks_share_the_load() {
        let bricks = named(1, |_| 6);
        let chains = initial_chains(&bricks, 2);
        for (brick, _) in &bricks {
            let partners: BTreeSet<_> = chains.iter().filter(|c| c.contains(brick)).flatten().collect();
            assert_eq!(partners.len(), 6, "{brick} and its partners");
        }
    }
}

//! The rules of pools: which bricks can hold one, and what the loss of a disk means for it. The functions are pure.
//!
//! 1. A pool that its bricks cannot hold is rejected with the numbers (`pool_needs_its_bricks_and_hosts`).
//! 2. From cluster version 5 on, a chain never continues from an empty disk, which would read as zeros. It becomes
//!    [lost](Chain::is_lost) (`lost_scratch_chain_never_serves_again`, `lone_pool_loses_its_chains_too`).

use std::collections::BTreeMap;

use crate::gates::{LOSS_DETECTION, POOLS};
use wire::id::{BrickId, ChainId, MapEpoch, PoolId};
use wire::map::{BrickInfo, Chain, ClusterMap, MAX_COPIES, Pool, Redundancy, ReplicaState};
use wire::meta::{MAX_CLASS_NAME_BYTES, PoolRejection};

use super::{groups, has_only_complete_copy};

/// Checks the name of a pool, storage class or disk class.
///
/// # Errors
/// [`PoolRejection::BadName`], with a name that is shortened if necessary.
pub fn check_name(name: &str) -> Result<(), PoolRejection> {
    let is_valid = name.len() <= MAX_CLASS_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    if is_valid { Ok(()) } else { Err(PoolRejection::BadName(shortened(name))) }
}

/// The start of a name from a request, for a rejection.
pub fn shortened(name: &str) -> String {
    name.chars().take(2 * MAX_CLASS_NAME_BYTES).collect()
}

/// Checks the ranges of copies, codes and limits.
///
/// # Errors
/// The value that is out of range.
pub fn check_redundancy(redundancy: Redundancy) -> Result<(), PoolRejection> {
    match redundancy {
        Redundancy::Copies(copies) if !(1..=MAX_COPIES).contains(&copies) => {
            Err(PoolRejection::BadCopies(copies))
        }
        Redundancy::Coded { code, .. } if !code.is_valid() => Err(PoolRejection::BadCode(code)),
        Redundancy::Coded { code, per_host } if !(1..=code.parity).contains(&per_host) => {
            Err(PoolRejection::BadPerHost { code })
        }
        _ => Ok(()),
    }
}

/// Whether all bricks are on one host. Such a cluster survives the loss of no host, so its pools have no limit for one.
pub fn is_one_host(map: &ClusterMap) -> bool {
    let mut hosts = map.bricks.values().map(|brick| &brick.host);
    hosts.next().is_some_and(|first| hosts.all(|host| host == first))
}

/// Whether the copies of a chain must be on different hosts. The planner prefers that, and does without it if it must.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Copies {
    /// They must, unless the cluster has one host.
    Apart,
    /// They need not.
    Anywhere,
}

/// Checks that the `usable` bricks of a pool's disk class can hold one chain or group.
///
/// # Errors
/// What is lacking.
pub fn check_fit(
    map: &ClusterMap,
    pool: &Pool<'_>,
    copies: Copies,
    usable: impl Fn(&BrickInfo) -> bool,
) -> Result<(), PoolRejection> {
    let mut by_host: BTreeMap<&str, u32> = BTreeMap::new();
    for brick in map.bricks_for(pool.id).filter(|brick| usable(brick)) {
        *by_host.entry(&brick.host).or_default() += 1;
    }
    let (name, needed) = (pool.name.to_owned(), u32::try_from(pool.redundancy.width()).unwrap_or(u32::MAX));
    let found: u32 = by_host.values().sum();
    if found < needed {
        return Err(PoolRejection::TooFewBricks {
            pool: name,
            disks: pool.disks.map(str::to_owned),
            needed,
            found,
        });
    }
    let per_host = match pool.redundancy {
        Redundancy::Coded { per_host, .. } => per_host,
        Redundancy::Copies(_) if copies == Copies::Apart && !is_one_host(map) => 1,
        Redundancy::Copies(_) => return Ok(()),
    };
    let found: u32 = by_host.values().map(|bricks| (*bricks).min(per_host.into())).sum();
    let hosts = u32::try_from(by_host.len()).unwrap_or(u32::MAX);
    if found < needed {
        Err(PoolRejection::TooFewHosts { pool: name, needed, per_host, hosts, found })
    } else {
        Ok(())
    }
}

/// The chains that become lost with a brick's disk (invariant 2). A chain with several copies instead continues with
/// an outdated replica, if it has one.
pub fn lost_with(map: &ClusterMap, brick: BrickId) -> Vec<ChainId> {
    let is_lost = |chain: &&Chain| {
        let has_no_successor = match map.version() {
            ..LOSS_DETECTION => chain.members.len() == 1,
            _ => successor(map, chain).is_none(),
        };
        has_only_complete_copy(chain, brick) && (has_no_successor || map.replicas_of(chain.id) == 1)
    };
    map.chains_of(brick)
        .filter(|chain| map.version() >= POOLS && is_lost(chain))
        .map(|chain| chain.id)
        .collect()
}

/// The outdated replica from which a chain can continue, with the first epoch whose writes it lacks. A running replica
/// is preferred, and then the one that has missed the least.
pub fn successor(map: &ClusterMap, chain: &Chain) -> Option<(BrickId, MapEpoch)> {
    let outdated = chain.members.iter().filter_map(|replica| {
        let since = map.missed.replicas.get(&(chain.id, replica.brick))?;
        Some((replica.state != ReplicaState::Offline, *since, replica.brick))
    });
    outdated.max().map(|(_, since, brick)| (brick, since))
}

/// Whether the loss of a brick's disk loses data of this chain.
pub fn loses_data(map: &ClusterMap, chain: &Chain, brick: BrickId) -> bool {
    has_only_complete_copy(chain, brick) && !groups::is_expendable(map, chain.id)
}

/// Declares chains lost.
pub fn lose(map: &mut ClusterMap, chains: &[ChainId]) {
    for id in chains {
        if let Some(chain) = map.chains.get_mut(id) {
            chain.members.clear();
            chain.epoch.0 += 1;
        }
    }
}

/// Removes a pool with its chains, tables and groups.
pub fn remove(map: &mut ClusterMap, pool: PoolId) {
    map.pools.records.remove(&pool);
    map.pools.groups.retain(|group, _| group.pool() != pool);
    map.chains.retain(|chain, _| chain.pool() != pool);
}

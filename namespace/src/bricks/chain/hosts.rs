//! The number of hosts whose loss a chain or a placement group survives, and which moves lower it. The functions are pure.
//!
//! 1. A change that leaves no way to keep that number is rejected, unless it is a forced drain
//!    (`change_that_costs_a_machine_is_rejected`).

use std::collections::BTreeMap;

use crate::gates::KEPT_HOSTS;
use wire::id::{BrickId, ChainId};
use wire::map::{BrickInfo, ClusterMap, Group, Pool};
use wire::meta::{DesiredState, PoolRejection};
use wire::version::Added;

/// The hosts that data on these bricks survives, if any `needed` of them can supply it.
fn survived(map: &ClusterMap, bricks: impl Iterator<Item = BrickId>, needed: u8) -> Option<u8> {
    map.tolerance_of(bricks, needed).map(|tolerance| tolerance.hosts)
}

/// Whether the data of a brick may move to a place where it survives fewer hosts.
pub fn is_forced(map: &ClusterMap, desired: &DesiredState, brick: BrickId) -> bool {
    map.version() < KEPT_HOSTS || desired.forced.contains(&brick)
}

/// The brick that has a position of a group once its bricks are up and its rebuilds have ended.
pub fn holder(map: &ClusterMap, group: &Group, position: u8) -> Option<BrickId> {
    let chain = group.rebuilds.get(&position).or(group.chains.get(usize::from(position)))?;
    map.chains.get(chain)?.with_all().next()
}

/// The brick that serves a position of a group now.
pub fn server(map: &ClusterMap, group: &Group, position: u8) -> Option<BrickId> {
    map.chains.get(group.chains.get(usize::from(position))?)?.head()
}

/// [`holder`] or [`server`].
pub type Locate = fn(&ClusterMap, &Group, u8) -> Option<BrickId>;

/// The hosts that a group survives if one position is on this brick, and `locate` gives the bricks of the others.
pub fn survived_with(
    map: &ClusterMap,
    (group, position): (&Group, u8),
    brick: BrickId,
    locate: Locate,
) -> Option<u8> {
    let code = map.pool(group.id.pool())?.redundancy.code()?;
    let others = (0..code.data + code.parity).filter(|other| *other != position);
    survived(map, others.filter_map(|other| locate(map, group, other)).chain([brick]), code.data)
}

/// Checks that the `usable` bricks let the data of the `departing` ones survive as many hosts as it does (invariant 1).
///
/// # Errors
/// [`PoolRejection::FewerHosts`].
pub fn check_kept(
    map: &ClusterMap,
    desired: &DesiredState,
    pool: &Pool<'_>,
    departing: impl Fn(BrickId) -> bool,
) -> Result<(), PoolRejection> {
    let needed = pool.redundancy.code().map_or(1, |code| code.data);
    let width = pool.redundancy.width();
    let is_usable = |brick: &&BrickInfo| !departing(brick.id) && !desired.draining.contains(&brick.id);
    let best = survived(map, spread(map.bricks_for(pool.id).filter(is_usable)).take(width), needed);
    let costs_a_host = |chains: &[ChainId]| {
        let replicas = chains.iter().filter_map(|id| map.chains.get(id)).flat_map(|chain| &chain.members);
        let bricks = replicas.map(|replica| replica.brick).filter(|brick| !is_forced(map, desired, *brick));
        // A move in progress adds a replica, which the data does not keep.
        let kept = spread(bricks.clone().filter_map(|brick| map.bricks.get(&brick))).take(width);
        bricks.clone().any(&departing) && survived(map, kept, needed) > best
    };
    let is_lowered = match pool.redundancy.code() {
        Some(_) => map.groups_in(pool.id).any(|group| costs_a_host(&group.chains)),
        None => map.chains_in(pool.id).any(|chain| costs_a_host(&[chain.id])),
    };
    if is_lowered { Err(PoolRejection::FewerHosts(Added(pool.name.to_owned()))) } else { Ok(()) }
}

/// The bricks in an order that takes one of each host in turn.
fn spread<'a>(bricks: impl Iterator<Item = &'a BrickInfo>) -> impl Iterator<Item = BrickId> {
    let mut taken: BTreeMap<&str, usize> = BTreeMap::new();
    let mut turns = Vec::new();
    for brick in bricks {
        let turn = taken.entry(&brick.host).or_default();
        turns.push((*turn, brick.id));
        *turn += 1;
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, brick)| brick)
}

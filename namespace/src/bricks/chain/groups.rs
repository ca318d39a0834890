//! The rules of placement groups: where their chains may be, and how a rebuild replaces one. The functions are pure.
//!
//! The invariants are tested by `histories_keep_every_group`.
//!
//! 1. No step puts two chains of a group on one brick, or more than the pool's limit on one host. A replica that is
//!    moving counts on both bricks, and a position that is being rebuilt counts for both chains.
//! 2. A new chain enters its group only when its rebuild has finished, so readers never see a partly filled one.
//! 3. A group's epoch grows with every change of its chains or rebuilds.
//! 4. A brick is in about [`GROUPS_PER_BRICK`] groups of a pool, and holds data pieces as often as any other
//!    (`new_groups_are_even`).

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId, GroupId, PoolId};
use wire::map::{Chain, ClusterMap, Code, Group, Redundancy};
use wire::meta::DesiredState;

use super::plan::Space;
use super::{growth, tables};
use crate::command::bricks::RebuildStep;

/// The groups of one pool in which each brick is, on average.
pub const GROUPS_PER_BRICK: usize = 8;

fn code_and_limit(map: &ClusterMap, pool: PoolId) -> Option<(Code, usize)> {
    match map.pool(pool)?.redundancy {
        Redundancy::Coded { code, per_host } => Some((code, per_host.into())),
        Redundancy::Copies(_) => None,
    }
}

/// The bricks of a group, each with its position.
fn bricks_of<'a>(map: &'a ClusterMap, group: &'a Group) -> impl Iterator<Item = (u8, BrickId)> + 'a {
    let chains = group.positions().filter_map(|(position, id)| Some((position, map.chains.get(&id)?)));
    chains.flat_map(|(position, chain)| chain.members.iter().map(move |replica| (position, replica.brick)))
}

/// Whether the group's other positions have used up the limit of the brick's host.
pub fn is_crowded(map: &ClusterMap, (group, position): (&Group, u8), brick: BrickId) -> bool {
    let host = |brick| map.bricks.get(&brick).map(|info| &info.host);
    let others = bricks_of(map, group).filter(|(at, other)| *at != position && host(*other) == host(brick));
    let on_host: BTreeSet<u8> = others.map(|(at, _)| at).collect();
    code_and_limit(map, group.id.pool()).is_none_or(|(_, per_host)| on_host.len() >= per_host)
}

/// Whether a brick may take a position (invariant 1).
pub fn admits(map: &ClusterMap, (group, position): (&Group, u8), brick: BrickId) -> bool {
    bricks_of(map, group).all(|(_, other)| other != brick) && !is_crowded(map, (group, position), brick)
}

/// Whether k other chains of the group serve, so that a position can be decoded.
pub fn can_decode(map: &ClusterMap, (group, position): (&Group, u8)) -> bool {
    let serves = |(at, chain): &(usize, &ChainId)| *at != usize::from(position) && map.is_served(**chain);
    let others = group.chains.iter().enumerate().filter(serves).count();
    code_and_limit(map, group.id.pool()).is_some_and(|(code, _)| others >= usize::from(code.data))
}

/// Whether fewer than k chains of the group are not lost, so that none of its stripes can ever be decoded.
pub fn is_beyond_repair(map: &ClusterMap, group: &Group) -> bool {
    let left = group.chains.iter().filter(|chain| !map.is_lost(**chain)).count();
    code_and_limit(map, group.id.pool()).is_some_and(|(code, _)| left < usize::from(code.data))
}

/// Whether a chain belongs to a group that loses no data with it.
pub fn is_expendable(map: &ClusterMap, chain: ChainId) -> bool {
    map.group_of(chain).is_some_and(|place| !place.0.chains.contains(&chain) || can_decode(map, place))
}

/// The groups that should take new layers: the whole ones with free space.
pub fn open(map: &ClusterMap, pool: PoolId, space: &BTreeMap<BrickId, Space>) -> Vec<GroupId> {
    let with = |has_space: fn(&Space) -> bool| -> Vec<GroupId> {
        let is_open = |group: &&Group| {
            group.is_whole(map)
                && bricks_of(map, group).all(|(_, brick)| space.get(&brick).is_none_or(has_space))
        };
        map.groups_in(pool).filter(is_open).map(|group| group.id).collect()
    };
    let ample = with(|space| !tables::is_low_on_space(space));
    if ample.is_empty() { with(|space| !space.is_full()) } else { ample }
}

/// How many chains a brick has in a pool, and how many of them have data pieces.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    chains: usize,
    data: usize,
}

/// The groups to create, each as its bricks in the order of the positions. A brick that joins a pool later gets most of
/// its share through moved replicas.
pub fn due(map: &ClusterMap, pool: PoolId, desired: &DesiredState) -> Vec<Vec<BrickId>> {
    let Some((code, _)) = code_and_limit(map, pool) else { return Vec::new() };
    let places = growth::usable(map, pool, desired).len() * GROUPS_PER_BRICK;
    up_to(map, pool, desired, places.div_ceil(code.width()))
}

/// The groups that a pool lacks if it should have `total` of them.
pub fn up_to(map: &ClusterMap, pool: PoolId, desired: &DesiredState, total: usize) -> Vec<Vec<BrickId>> {
    let Some((code, per_host)) = code_and_limit(map, pool) else { return Vec::new() };
    let mut usable = growth::usable(map, pool, desired);
    let numbers = map.groups_in(pool).count()..total;
    let mut counts: BTreeMap<BrickId, Count> = BTreeMap::new();
    let count = |counts: &mut BTreeMap<BrickId, Count>, position: usize, brick| {
        let count = counts.entry(brick).or_default();
        count.chains += 1;
        count.data += usize::from(position < usize::from(code.data));
    };
    for (position, brick) in map.groups_in(pool).flat_map(|group| bricks_of(map, group)) {
        count(&mut counts, position.into(), brick);
    }
    let mut groups = Vec::new();
    for number in numbers {
        let of = |brick: &BrickId| counts.get(brick).copied().unwrap_or_default();
        usable.sort_by_cached_key(|(brick, _)| (of(brick).chains, shuffled(*brick, number)));
        let mut on_host: BTreeMap<&str, usize> = BTreeMap::new();
        let within_limit = usable.iter().filter(|(_, host)| {
            let taken = on_host.entry(*host).or_default();
            *taken += 1;
            *taken <= per_host
        });
        let mut group: Vec<BrickId> = within_limit.map(|(brick, _)| *brick).take(code.width()).collect();
        if group.len() < code.width() {
            break;
        }
        // The bricks that have had parity most often come first.
        group.sort_by_key(|brick| std::cmp::Reverse(of(brick).chains - of(brick).data));
        group.iter().enumerate().for_each(|(position, brick)| count(&mut counts, position, *brick));
        groups.push(group);
    }
    groups
}

/// Orders the bricks differently for each group, so that a brick's groups have many different partners. Stored logs
/// depend on this function.
fn shuffled(brick: BrickId, number: usize) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mixed = ((number as u64) << 32 | u64::from(brick.0)).wrapping_mul(ODD);
    (mixed ^ mixed >> 32).wrapping_mul(ODD)
}

/// Creates a group on these bricks.
pub fn create(map: &mut ClusterMap, pool: PoolId, bricks: &[BrickId]) {
    let id = GroupId(map.groups_in(pool).last().map_or(pool.first_number(), |last| last.id.0) + 1);
    let chains = bricks.iter().map(|brick| growth::add_chain(map, pool, &[*brick])).collect();
    map.pools.groups.insert(id, Group { id, epoch: 1, chains, rebuilds: BTreeMap::new() });
}

/// Whether a step of a plan still fits the map.
pub fn fits(map: &ClusterMap, desired: &DesiredState, step: RebuildStep) -> bool {
    match step {
        RebuildStep::Begin { old, brick } => map.group_of(old).is_some_and(|(group, position)| {
            !group.rebuilds.contains_key(&position)
                && !map.is_served(old)
                && map.is_alive(brick)
                && map.accepts(old.pool(), brick)
                && !desired.draining.contains(&brick)
                && admits(map, (group, position), brick)
        }),
        RebuildStep::Cancel { new } => rebuild_of(map, new).is_some(),
    }
}

/// Applies a step that [`fits`].
pub fn apply(map: &mut ClusterMap, step: RebuildStep) {
    match step {
        RebuildStep::Begin { old, brick } => {
            let Some((id, position)) = map.group_of(old).map(|(group, at)| (group.id, at)) else { return };
            let new = growth::add_chain(map, old.pool(), &[brick]);
            if let Some(group) = change(map, id) {
                group.rebuilds.insert(position, new);
            }
        }
        RebuildStep::Cancel { new } => {
            let Some((id, position)) = rebuild_of(map, new) else { return };
            if let Some(group) = change(map, id) {
                group.rebuilds.remove(&position);
            }
            map.chains.remove(&new);
        }
    }
}

/// The group and the position for which a rebuild fills this chain.
fn rebuild_of(map: &ClusterMap, new: ChainId) -> Option<(GroupId, u8)> {
    let (group, position) = map.group_of(new)?;
    (group.rebuilds.get(&position) == Some(&new)).then_some((group.id, position))
}

/// Whether a rebuild into this chain is running, and the chain still has what was written to it.
pub fn can_finish(map: &ClusterMap, new: ChainId) -> bool {
    rebuild_of(map, new).is_some() && !map.chains.get(&new).is_none_or(Chain::is_lost)
}

/// Puts a chain for which [`can_finish`] holds into its group, and removes the old one.
pub fn finish(map: &mut ClusterMap, new: ChainId) {
    let Some((id, position)) = rebuild_of(map, new) else { return };
    let Some(group) = change(map, id) else { return };
    group.rebuilds.remove(&position);
    if let Some(chain) = group.chains.get_mut(usize::from(position)) {
        let old = std::mem::replace(chain, new);
        map.chains.remove(&old);
    }
}

/// A group, for changing it (invariant 3).
fn change(map: &mut ClusterMap, id: GroupId) -> Option<&mut Group> {
    let group = map.pools.groups.get_mut(&id)?;
    group.epoch += 1;
    Some(group)
}

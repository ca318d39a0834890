//! Plans which bricks join and leave chains. The goal is that every chain has its copies on the desired bricks and on
//! different hosts, and that every brick has its share of the load.
//!
//! The planner is pure and keeps no state. Its input is the map, the desired state and the current facts, so it simply
//! repeats a plan that a restart interrupted. A replica moves in three steps: the new one joins and resyncs, the old
//! one begins to leave, and the old one is removed once it has that map. The loads also identify the old replica,
//! because the join has made it the least needed one.
//!
//! 1. A step never removes a copy that the chain needs ([`super::leave`]; `histories_keep_every_copy`).
//! 2. When faults stop, the steps end. Every chain then has its copies, on different hosts if enough have space
//!    (`histories_keep_every_copy`).
//! 3. Even loads stay unchanged, and no move makes loads less even (`rebalancing_evens_loads_with_few_moves`).
//!    Rebalancing does not wait for a brick that is down (`rebalancing_does_not_wait_for_a_down_brick`). A chain's load is its size
//!    plus a small constant, so that empty chains are spread too (`rebalancing_evens_stored_bytes`).
//! 4. A brick takes part in at most [`DesiredState::syncs_per_brick`] moves at a time
//!    (`concurrent_moves_per_brick_are_limited`).
//! 5. A brick with pending truncations joins no chain, because it would truncate the data that it receives
//!    (`brick_with_pending_truncations_does_not_join`).
//! 6. A chain that lacks a replica gets one, waits for its turn, or is reported as stuck
//!    (`stuck_chain_reports_its_obstacle`).
//! 7. A syncing replica on a full brick is replaced if another brick has space
//!    (`full_syncing_replica_is_replaced`).
//! 8. A brick does not join a chain whose head cannot reach it. A replica that stays unreachable from its head is
//!    replaced (`long_partitioned_replica_is_replaced`).
//! 9. Free space is not reserved twice, because two resyncs that together fill a brick would both stall
//!    (`free_space_is_not_reserved_twice`).
//! 10. A chain has the copies and the disk class of its pool. Loads and limits count all pools together
//!     (`histories_keep_every_group`).
//! 11. One plan admits at most one brick to a placement group, so the map alone decides whether [`groups`] allows it.
//!     A group has one move at a time.
//! 12. No move lowers the number of hosts that a chain or a group survives, unless it is forced ([`separation`]).
//! 13. A brick that returns keeps its chains, and their unfinished replacements leave
//!     (`returning_brick_cancels_its_replacement`).

mod balance;
mod rebuilds;
mod separation;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BootId, BrickId, ChainEpoch, ChainId, GroupId, PoolId};
use wire::map::{Chain, ClusterMap, Group, ReplicaState};
use wire::meta::{BrickReport, DesiredState, RepairObstacle, is_full};

use crate::bricks::chain::{self, groups, hosts};
use crate::command::bricks::{ChainStep, RebuildStep};

/// The weight of the largest brick. Other weights are proportional to size. The scale is coarse, so that small changes
/// of size move no replica.
const MAX_WEIGHT: u64 = 16;
/// A chain's load grows by one for each such fraction of the largest brick that its data fills.
const SHARES: u64 = 256;
/// Joining replicas leave a brick's capacity divided by this free.
const RESERVE_DIVISOR: u64 = 20;

/// The capacity and free space of a brick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The bytes that the brick can hold.
    pub total_bytes: u64,
    /// The bytes that the brick can still store.
    pub free_bytes: u64,
    /// The size of the disk, which other programs may share, or 0 if it is unknown.
    pub disk_bytes: u64,
}

impl Space {
    /// The space in a brick's report.
    pub fn of(report: &BrickReport) -> Space {
        let BrickReport { total_bytes, free_bytes, disk_bytes, .. } = *report;
        Space { total_bytes, free_bytes, disk_bytes }
    }

    /// Whether the brick has almost no free space.
    pub fn is_full(&self) -> bool {
        is_full(self.total_bytes.max(self.disk_bytes), self.free_bytes)
    }
}

/// The planner's input besides the map and the desired state.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The space of each brick that has reported.
    pub space: BTreeMap<BrickId, Space>,
    /// The size of one copy of each chain in bytes, where it is known.
    pub sizes: BTreeMap<ChainId, u64>,
    /// The bricks that have been dead for so long that their replicas are replaced.
    pub lost: BTreeSet<BrickId>,
    /// The bricks with pending truncations.
    pub truncating: BTreeSet<BrickId>,
    /// The live bricks that have this map or a later one.
    pub having_map: BTreeSet<BrickId>,
    /// The partitioned pairs of bricks, with the lower number first.
    pub partitioned: BTreeSet<[BrickId; 2]>,
    /// The pairs that have been partitioned for as long as a brick may be down.
    pub long_partitioned: BTreeSet<[BrickId; 2]>,
    /// The bricks with slow disks. They get a replica only if no other brick can.
    pub slow: BTreeSet<BrickId>,
    /// Whether a rebalance must begin no further move for now. The moves in progress continue.
    pub holds_rebalance: bool,
    /// The chains that were moving when the administrator stopped a rebalance, at their epochs of that time. Those moves
    /// finish.
    pub stopped_moves: BTreeSet<(ChainId, ChainEpoch)>,
}

/// Two bricks in ascending order.
pub fn pair(a: BrickId, b: BrickId) -> [BrickId; 2] {
    if a < b { [a, b] } else { [b, a] }
}

/// The result of planning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// At most one step for each chain.
    pub steps: Vec<ChainStep>,
    /// The rebuilds to begin or cancel.
    pub rebuilds: Vec<RebuildStep>,
    /// The chains that lack a replica and cannot get one, each with the reason.
    pub stuck: Vec<(ChainId, RepairObstacle)>,
    /// Whether no move is in progress and none would make the loads more even.
    pub even: bool,
}

/// Applies a step to a copy of its chain, if the step still fits. Returns whether it did.
pub fn apply_step(
    map: &ClusterMap,
    chain: &mut Chain,
    desired: &DesiredState,
    truncating: &BTreeSet<BrickId>,
    step: &ChainStep,
) -> bool {
    match *step {
        ChainStep::Join { epoch, brick, .. } => {
            let alive = chain.members.iter().filter(|m| is_up(m.state)).count();
            epoch == chain.epoch
                && map.is_alive(brick)
                && !desired.draining.contains(&brick)
                && !truncating.contains(&brick)
                && map.accepts(chain.id.pool(), brick)
                && map.group_of(chain.id).is_none_or(|place| groups::admits(map, place, brick))
                && alive <= usize::from(map.replicas_of(chain.id))
                && chain::join(chain, brick)
        }
        ChainStep::Leave { epoch, brick, .. } => {
            let replicas = map.replicas_of(chain.id);
            epoch == chain.epoch && chain::leave(chain, brick, replicas)
        }
        ChainStep::Stay { epoch, brick, .. } => epoch == chain.epoch && chain::cancel_leave(chain, brick),
    }
}

fn is_up(state: ReplicaState) -> bool {
    matches!(
        state,
        ReplicaState::Serving | ReplicaState::Syncing | ReplicaState::Waiting | ReplicaState::Leaving
    )
}

/// A brick's load divided by its weight, as a fraction.
#[derive(Debug, Clone, Copy)]
struct RelativeLoad {
    shares: u64,
    weight: u64,
}

impl RelativeLoad {
    fn cmp(&self, other: &RelativeLoad) -> Ordering {
        (self.shares * other.weight).cmp(&(other.shares * self.weight))
    }
}

/// The working state of one plan.
struct Planner<'a> {
    map: &'a ClusterMap,
    desired: &'a DesiredState,
    facts: &'a Facts,
    /// The group and the position of each chain of a coded pool.
    places: BTreeMap<ChainId, (&'a Group, u8)>,
    /// The groups to which this plan admits a brick.
    admitting: BTreeSet<GroupId>,
    rebuilds: Vec<RebuildStep>,
    weight: BTreeMap<BrickId, u64>,
    /// The load that each chain puts on one replica.
    share: BTreeMap<ChainId, u64>,
    /// The load of each brick after the moves in progress.
    load: BTreeMap<BrickId, u64>,
    /// The replicas of each chain after those moves.
    planned: BTreeMap<ChainId, Vec<BrickId>>,
    /// The number of resyncs in which each brick takes part.
    syncs: BTreeMap<BrickId, u32>,
    /// The bytes reserved on each brick for its resyncs, as if they had copied nothing yet.
    reserved: BTreeMap<BrickId, u64>,
    steps: BTreeMap<ChainId, ChainStep>,
}

/// Plans the next steps.
pub fn plan(map: &ClusterMap, desired: &DesiredState, facts: &Facts) -> Plan {
    let mut planner = Planner::new(map, desired, facts);
    let stuck = planner.replace();
    planner.spread();
    let mut even = false;
    if desired.rebalancing && !facts.holds_rebalance {
        even = !planner.can_be_more_even();
        planner.balance();
    }
    let moving = map.chains.values().any(|c| c.syncing().chain(c.leaving()).next().is_some());
    let even = even && planner.steps.is_empty() && !moving;
    Plan { steps: planner.steps.into_values().collect(), rebuilds: planner.rebuilds, stuck, even }
}

/// The chains that lack a replica and cannot get one.
pub fn stuck(map: &ClusterMap, desired: &DesiredState, facts: &Facts) -> Vec<(ChainId, RepairObstacle)> {
    Planner::new(map, desired, facts).replace()
}

/// Whether a move would help between two bricks whose loads differ much.
pub fn is_uneven(map: &ClusterMap, desired: &DesiredState, facts: &Facts) -> bool {
    Planner::new(map, desired, facts).is_uneven()
}

/// The pools whose largest chain fits on none of the bricks that could replace one of its replicas.
pub fn too_full_to_repair(map: &ClusterMap, desired: &DesiredState, facts: &Facts) -> Vec<PoolId> {
    let planner = Planner::new(map, desired, facts);
    let fits_nowhere = |chain: &Chain| {
        let is_other = |brick: &&BrickId| planner.suits(**brick, chain) && chain.state_of(**brick).is_none();
        let mut others = map.bricks.keys().filter(is_other).peekable();
        others.peek().is_some() && others.all(|brick| !planner.has_space(*brick, chain))
    };
    let size = |chain: &&Chain| planner.known_size(chain.id).unwrap_or(0);
    let largest = |pool: PoolId| map.chains_in(pool).max_by_key(size).filter(|chain| size(chain) > 0);
    map.all_pools().map(|pool| pool.id).filter(|pool| largest(*pool).is_some_and(fits_nowhere)).collect()
}

impl<'a> Planner<'a> {
    /// Plans the replacement of replicas. Returns the chains that cannot get one.
    fn replace(&mut self) -> Vec<(ChainId, RepairObstacle)> {
        self.leave();
        let mut stuck = self.rebuild();
        self.fill();
        stuck.extend(self.stuck());
        stuck.sort_by_key(|(chain, _)| *chain);
        stuck
    }

    fn new(map: &'a ClusterMap, desired: &'a DesiredState, facts: &'a Facts) -> Self {
        let largest = facts.space.values().map(|s| s.total_bytes).max().unwrap_or(0).max(1);
        let weigh = |brick: &BrickId| {
            let Some(space) = facts.space.get(brick) else { return MAX_WEIGHT };
            let parts = u128::from(space.total_bytes) * u128::from(MAX_WEIGHT) + u128::from(largest / 2);
            u64::try_from(parts / u128::from(largest)).unwrap_or(MAX_WEIGHT).clamp(1, MAX_WEIGHT)
        };
        let mut planner = Self {
            map,
            desired,
            facts,
            places: (map.pools.groups.values())
                .flat_map(|group| group.positions().map(move |(position, chain)| (chain, (group, position))))
                .collect(),
            admitting: BTreeSet::new(),
            rebuilds: Vec::new(),
            weight: map.bricks.keys().map(|b| (*b, weigh(b))).collect(),
            share: BTreeMap::new(),
            load: BTreeMap::new(),
            planned: BTreeMap::new(),
            syncs: BTreeMap::new(),
            reserved: BTreeMap::new(),
            steps: BTreeMap::new(),
        };
        let share_of = |chain: ChainId| {
            let size = u128::from(planner.known_size(chain).unwrap_or(0));
            let shares = size * u128::from(SHARES) / u128::from(largest);
            1 + u64::try_from(shares).unwrap_or(SHARES).min(SHARES)
        };
        let share = map.chains.keys().map(|chain| (*chain, share_of(*chain))).collect();
        planner.share = share;
        for chain in map.chains.values() {
            let stays = |brick: &BrickId| planner.stays(chain, *brick);
            let planned: Vec<_> = chain.members.iter().map(|m| m.brick).filter(stays).collect();
            for brick in &planned {
                *planner.load.entry(*brick).or_default() += planner.share_of(chain.id);
            }
            planner.planned.insert(chain.id, planned);
            for replica in chain.syncing() {
                planner.begin_sync(chain, replica);
            }
        }
        // A chain without a head stays unchanged until it has one.
        for chain in map.chains.values().filter(|c| c.head().is_some()) {
            while planner.planned_replicas(chain.id).len() > planner.replicas(chain)
                || !planner.leaves_room_for_hosts(chain, planner.planned_replicas(chain.id))
            {
                let Some(surplus) = planner.least_needed(chain.id) else { break };
                planner.drop_from(chain.id, surplus);
            }
        }
        planner
    }

    /// Whether the brick is neither draining nor lost.
    fn keeps(&self, brick: BrickId) -> bool {
        !self.desired.draining.contains(&brick) && !self.facts.lost.contains(&brick)
    }

    /// Whether the brick is kept, and has the disk class of the chain's pool.
    fn suits(&self, brick: BrickId, chain: &Chain) -> bool {
        self.keeps(brick) && self.map.accepts(chain.id.pool(), brick)
    }

    /// Whether the chain's placement group, if it has one, allows the brick.
    fn is_admitted(&self, brick: BrickId, chain: &Chain) -> bool {
        self.places.get(&chain.id).is_none_or(|place| groups::admits(self.map, *place, brick))
    }

    /// The replicas that the chain should have.
    fn replicas(&self, chain: &Chain) -> usize {
        self.map.replicas_of(chain.id).into()
    }

    /// Whether the brick should stay in the chain, unless the chain has too many replicas.
    fn stays(&self, chain: &Chain, brick: BrickId) -> bool {
        self.suits(brick, chain)
            && !self.is_long_partitioned(chain, brick)
            && !self.is_too_full(chain, brick)
            && !self.weakens_group(chain, brick, hosts::holder)
    }

    /// Whether the brick is syncing in the chain and has long been partitioned from the head.
    fn is_long_partitioned(&self, chain: &Chain, brick: BrickId) -> bool {
        let is_syncing = chain.state_of(brick) == Some(ReplicaState::Syncing);
        is_syncing
            && chain.head().is_some_and(|head| self.facts.long_partitioned.contains(&pair(head, brick)))
    }

    /// Whether the brick is syncing in the chain but is full, and a replacement is available or has joined already.
    fn is_too_full(&self, chain: &Chain, brick: BrickId) -> bool {
        let others = chain.members.iter().filter(|m| m.brick != brick && is_up(m.state)).count();
        let is_candidate = |other: BrickId| self.is_up(other) && self.could_join(other, chain);
        chain.state_of(brick) == Some(ReplicaState::Syncing)
            && self.facts.space.get(&brick).is_some_and(Space::is_full)
            && (others >= self.replicas(chain) || self.map.bricks.keys().any(|other| is_candidate(*other)))
    }

    fn share_of(&self, chain: ChainId) -> u64 {
        self.share.get(&chain).copied().unwrap_or(1)
    }

    fn planned_replicas(&self, chain: ChainId) -> &[BrickId] {
        self.planned.get(&chain).map_or(&[], Vec::as_slice)
    }

    fn drop_from(&mut self, chain: ChainId, brick: BrickId) {
        if let Some(planned) = self.planned.get_mut(&chain) {
            planned.retain(|b| *b != brick);
        }
        let share = self.share_of(chain);
        if let Some(load) = self.load.get_mut(&brick) {
            *load = load.saturating_sub(share);
        }
    }

    fn add_to(&mut self, chain: ChainId, brick: BrickId) {
        self.planned.entry(chain).or_default().push(brick);
        *self.load.entry(brick).or_default() += self.share_of(chain);
    }

    fn begin_sync(&mut self, chain: &Chain, brick: BrickId) {
        for one in chain.head().into_iter().chain([brick]) {
            *self.syncs.entry(one).or_default() += 1;
        }
        self.reserve(brick, self.size_of(chain));
    }

    fn reserve(&mut self, brick: BrickId, bytes: u64) {
        self.reserved.insert(brick, bytes.saturating_add(self.reserved_of(brick)));
    }

    fn reserved_of(&self, brick: BrickId) -> u64 {
        self.reserved.get(&brick).copied().unwrap_or(0)
    }

    fn host(&self, brick: BrickId) -> &str {
        self.map.bricks.get(&brick).map_or("", |b| b.host.as_str())
    }

    /// Whether another of `members` is on the same host.
    fn shares_host(&self, brick: BrickId, members: &[BrickId]) -> bool {
        members.iter().any(|other| *other != brick && self.host(*other) == self.host(brick))
    }

    /// Whether the brick's host has too many of the chain's `planned` replicas, or too many chains of its group.
    fn is_crowded(&self, chain: ChainId, brick: BrickId, planned: &[BrickId]) -> bool {
        match self.places.get(&chain) {
            Some(place) => groups::is_crowded(self.map, *place, brick),
            None => self.shares_host(brick, planned),
        }
    }

    fn weight_of(&self, brick: BrickId) -> u64 {
        self.weight.get(&brick).copied().unwrap_or(MAX_WEIGHT)
    }

    /// Twice the brick's load, relative to its weight.
    fn relative_load(&self, brick: BrickId) -> RelativeLoad {
        let load = self.load.get(&brick).copied().unwrap_or(0);
        RelativeLoad { shares: 2 * load, weight: self.weight_of(brick) }
    }

    /// The gain from taking the chain off the brick, for each unit of the chain's load. It is the change in the sum of
    /// the squared loads, each divided by its weight. Every move lowers that sum.
    fn relief(&self, brick: BrickId, chain: ChainId) -> RelativeLoad {
        let RelativeLoad { shares, weight } = self.relative_load(brick);
        RelativeLoad { shares: shares.saturating_sub(self.share_of(chain)), weight }
    }

    /// The cost of putting the chain on the brick, in the same measure as [`Self::relief`].
    fn cost(&self, brick: BrickId, chain: ChainId) -> RelativeLoad {
        let RelativeLoad { shares, weight } = self.relative_load(brick);
        RelativeLoad { shares: shares + self.share_of(chain), weight }
    }

    /// Orders two bricks for a new replica of the chain, the better one first.
    fn by_preference(&self, chain: ChainId, a: BrickId, b: BrickId) -> Ordering {
        let is_slow = |brick| self.facts.slow.contains(&brick);
        is_slow(a).cmp(&is_slow(b)).then(self.cost(a, chain).cmp(&self.cost(b, chain))).then(a.cmp(&b))
    }

    /// The replica that has joined last, if it is still syncing and no rebalance wants it (invariant 13).
    fn unfinished_replacement(&self, chain: &Chain) -> Option<BrickId> {
        let is_wanted =
            self.desired.rebalancing || self.facts.stopped_moves.contains(&(chain.id, chain.epoch));
        let may_be_moving = is_wanted && chain.serving().count() >= self.replicas(chain);
        chain.syncing().last().filter(|_| !may_be_moving)
    }

    /// The planned replica that the chain needs least: one that shares a host, then one that is leaving, then an
    /// unfinished replacement, then the one with the highest relief. In a tie it is the oldest, because the others may
    /// have joined to replace it.
    fn least_needed(&self, chain: ChainId) -> Option<BrickId> {
        let planned = self.planned_replicas(chain);
        let leaves = |brick: BrickId| {
            let found = self.map.chains.get(&chain);
            found.and_then(|c| c.state_of(brick)) == Some(ReplicaState::Leaving)
        };
        let unfinished = self.map.chains.get(&chain).and_then(|chain| self.unfinished_replacement(chain));
        let urgency = |brick: BrickId| (leaves(brick), Some(brick) == unfinished);
        // `max_by` returns the last of equal elements.
        planned.iter().rev().copied().max_by(|a, b| {
            let hosts = self.is_crowded(chain, *a, planned).cmp(&self.is_crowded(chain, *b, planned));
            hosts
                .then(urgency(*a).cmp(&urgency(*b)))
                .then(self.relief(*a, chain).cmp(&self.relief(*b, chain)))
        })
    }

    /// Plans the departure of replicas that should not stay, at most one for each chain.
    fn leave(&mut self) {
        for chain in self.map.chains.values() {
            let serving = chain.serving().count();
            for replica in &chain.members {
                let brick = replica.brick;
                if replica.state == ReplicaState::Leaving {
                    if self.facts.having_map.contains(&brick) {
                        self.finish_leaving(chain, brick);
                        break;
                    }
                    continue;
                }
                // A syncing replica will soon be a copy. It leaves only if enough replicas serve, or if it is unwanted
                // and replacements are planned.
                let is_catching_up = is_up(replica.state) && replica.state != ReplicaState::Serving;
                let has_replacements = !self.stays(chain, brick)
                    && self.planned_replicas(chain.id).len() >= self.replicas(chain);
                let wait = is_catching_up && serving < self.replicas(chain) && !has_replacements;
                if self.planned_replicas(chain.id).contains(&brick) || wait || !self.can_spare(chain, brick) {
                    continue;
                }
                if chain::leave(&mut chain.clone(), brick, self.map.replicas_of(chain.id)) {
                    self.steps
                        .insert(chain.id, ChainStep::Leave { chain: chain.id, epoch: chain.epoch, brick });
                    break;
                }
            }
        }
    }

    /// Removes or resyncs a leaving replica that has the current map.
    fn finish_leaving(&mut self, chain: &Chain, brick: BrickId) {
        let (id, epoch) = (chain.id, chain.epoch);
        let wanted = self.planned_replicas(id).contains(&brick) || !self.can_spare(chain, brick);
        let step = if !wanted && chain::leave(&mut chain.clone(), brick, self.map.replicas_of(chain.id)) {
            ChainStep::Leave { chain: id, epoch, brick }
        } else {
            ChainStep::Stay { chain: id, epoch, brick }
        };
        self.steps.insert(id, step);
    }

    /// Whether the chain can take a new replica now.
    fn is_open(&self, chain: &Chain) -> bool {
        let up = chain.members.iter().filter(|m| is_up(m.state)).count();
        chain.head().is_some()
            && up <= self.replicas(chain)
            && !self.steps.contains_key(&chain.id)
            && !self.is_being_filled(chain.id)
            && !self.is_group_moving(chain.id)
            && self.places.get(&chain.id).is_none_or(|(group, _)| !self.admitting.contains(&group.id))
    }

    /// The size of one copy of the chain in bytes. Until the head reports it, the estimate is the head's used space
    /// divided by the number of its chains.
    fn size_of(&self, chain: &Chain) -> u64 {
        if let Some(size) = self.known_size(chain.id) {
            return size;
        }
        let used = |space: &Space| space.total_bytes.saturating_sub(space.free_bytes);
        let of_head = chain.head().and_then(|head| {
            let chains = self.map.chains_of(head).count().max(1) as u64;
            self.facts.space.get(&head).map(|space| used(space) / chains)
        });
        of_head.unwrap_or(0)
    }

    /// The bytes of a brick that joining replicas may use.
    fn usable_bytes(space: &Space) -> u64 {
        space.free_bytes.saturating_sub(space.total_bytes / RESERVE_DIVISOR)
    }

    /// Whether the brick has space for a copy of the chain, ignoring reservations.
    fn has_space(&self, brick: BrickId, chain: &Chain) -> bool {
        self.facts.space.get(&brick).is_none_or(|space| {
            let reserve = space.total_bytes / RESERVE_DIVISOR;
            // Without the first test, a replica that joins a small disk would have to be replaced at once.
            !space.is_full() && space.free_bytes >= self.size_of(chain).saturating_add(reserve)
        })
    }

    fn could_join(&self, brick: BrickId, chain: &Chain) -> bool {
        self.suits(brick, chain)
            && chain.state_of(brick).is_none()
            && chain.head().is_none_or(|head| !self.facts.partitioned.contains(&pair(head, brick)))
            && self.has_space(brick, chain)
            && self.is_admitted(brick, chain)
            && !self.weakens_group(chain, brick, hosts::holder)
    }

    /// Whether the brick runs, and is not about to stop for maintenance.
    fn is_up(&self, brick: BrickId) -> bool {
        self.map.bricks.get(&brick).is_some_and(|b| b.alive && b.boot != BootId(0))
            && self.facts.space.contains_key(&brick)
            && !self.desired.maintenance.contains(self.host(brick))
    }

    /// Whether the brick is up and could join the chain, and the space for it is not reserved.
    fn can_hold(&self, brick: BrickId, chain: &Chain) -> bool {
        let needed = self.size_of(chain).saturating_add(self.reserved_of(brick));
        self.is_up(brick)
            && self.could_join(brick, chain)
            && self.facts.space.get(&brick).is_some_and(|space| Self::usable_bytes(space) >= needed)
    }

    /// Whether the brick takes part in as many moves as it may.
    fn is_busy(&self, brick: BrickId) -> bool {
        self.syncs.get(&brick).copied().unwrap_or(0) >= self.desired.syncs_per_brick
    }

    /// Whether the brick can join the chain now.
    fn can_join(&self, brick: BrickId, chain: &Chain) -> bool {
        !self.is_busy(brick)
            && chain.head().is_some_and(|head| !self.is_busy(head))
            && !self.facts.truncating.contains(&brick)
            && self.can_hold(brick, chain)
    }

    fn join(&mut self, chain: &Chain, brick: BrickId) {
        self.add_to(chain.id, brick);
        self.begin_sync(chain, brick);
        self.admitting.extend(self.places.get(&chain.id).map(|(group, _)| group.id));
        self.steps.insert(chain.id, ChainStep::Join { chain: chain.id, epoch: chain.epoch, brick });
    }

    /// The best brick to join `members` in the chain. It is on another host if such a brick can join now or later.
    fn best(&self, chain: &Chain, members: &[BrickId]) -> Option<BrickId> {
        let on_other_host = |brick: &BrickId| !self.shares_host(*brick, members);
        let all = || self.map.bricks.keys().copied();
        let lightest = |a: &BrickId, b: &BrickId| self.by_preference(chain.id, *a, *b);
        let now = || all().filter(|b| self.can_join(*b, chain) && self.keeps_hosts(chain, *b));
        if let Some(best) = now().filter(on_other_host).min_by(lightest) {
            return Some(best);
        }
        let later = all().any(|b| on_other_host(&b) && self.could_join(b, chain));
        if later { None } else { now().min_by(lightest) }
    }

    /// Adds a replica to the chains that lack one, starting with those that have the fewest copies.
    fn fill(&mut self) {
        let mut short: Vec<&Chain> = self
            .map
            .chains
            .values()
            .filter(|c| self.planned_replicas(c.id).len() < self.replicas(c))
            .collect();
        short.sort_by_key(|c| (c.serving().filter(|b| self.keeps(*b)).count(), c.id));
        for chain in short {
            if self.is_open(chain)
                && let Some(brick) = self.best(chain, self.planned_replicas(chain.id))
            {
                self.join(chain, brick);
            }
        }
    }

    /// Why a chain that lacks a replica cannot get one, or `None` if it only waits for its turn.
    fn why_stuck(&self, chain: &Chain) -> Option<RepairObstacle> {
        if chain.head().is_none() {
            return Some(RepairObstacle::Unserved);
        }
        self.why_no_brick(chain)
    }

    /// Why no brick can take a replica of the chain, or `None` if one can.
    fn why_no_brick(&self, chain: &Chain) -> Option<RepairObstacle> {
        let is_other = |b: &BrickId| {
            self.suits(*b, chain)
                && chain.state_of(*b).is_none()
                && self.is_admitted(*b, chain)
                && self.keeps_hosts(chain, *b)
        };
        let others = || self.map.bricks.keys().copied().filter(is_other);
        if others().next().is_none() {
            return Some(RepairObstacle::NoBrick);
        }
        if !others().any(|b| self.has_space(b, chain)) {
            let most_bytes = others().filter_map(|b| self.facts.space.get(&b)).map(Self::usable_bytes).max();
            let needed_bytes = self.size_of(chain);
            return Some(RepairObstacle::NoSpace { free_bytes: most_bytes.unwrap_or(0), needed_bytes });
        }
        let with_space = || others().filter(|b| self.has_space(*b, chain));
        let is_in_maintenance = |b| self.map.is_alive(b) && self.desired.maintenance.contains(self.host(b));
        if with_space().any(|b| self.is_up(b)) {
            None
        } else if self.map.version() >= wire::version::VERDICT && with_space().any(is_in_maintenance) {
            Some(RepairObstacle::Maintenance(wire::version::Added(())))
        } else {
            Some(RepairObstacle::BricksDown)
        }
    }

    /// The chains that lack a replica and cannot get one.
    fn stuck(&self) -> Vec<(ChainId, RepairObstacle)> {
        let lacks = |c: &&Chain| {
            self.planned_replicas(c.id).len() < self.replicas(c)
                && !self.steps.contains_key(&c.id)
                && !c.is_lost()
                && !self.is_left_to_rebuilds(c)
        };
        let lacking = self.map.chains.values().filter(lacks);
        lacking.filter_map(|chain| Some((chain.id, self.why_stuck(chain)?))).collect()
    }

    /// Whether the chain has exactly its serving replicas, and no move is in progress or planned.
    fn is_at_rest(&self, chain: &Chain) -> bool {
        self.is_open(chain)
            && chain.members.len() == self.replicas(chain)
            && self.planned_replicas(chain.id).len() == self.replicas(chain)
            && chain.members.iter().all(|m| m.state == ReplicaState::Serving)
    }

    /// Separates replicas that share a host, if another host is available.
    fn spread(&mut self) {
        for chain in self.map.chains.values() {
            let planned = self.planned_replicas(chain.id).to_vec();
            let crowded = planned.iter().any(|b| self.is_crowded(chain.id, *b, &planned));
            if !crowded || !self.is_at_rest(chain) {
                continue;
            }
            let now = self.map.bricks.keys().copied().filter(|b| self.can_join(*b, chain));
            let on_other_host = now.filter(|b| !self.shares_host(*b, &planned));
            if let Some(brick) = on_other_host.min_by(|a, b| self.by_preference(chain.id, *a, *b)) {
                self.join(chain, brick);
                // This picks the same replica that will leave after the new one has resynced.
                if let Some(surplus) = self.least_needed(chain.id) {
                    self.drop_from(chain.id, surplus);
                }
            }
        }
    }
}

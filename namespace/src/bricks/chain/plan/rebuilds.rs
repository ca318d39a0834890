//! Plans which positions of placement groups get a new chain. Workers fill it, and [`groups::finish`] puts it in place.
//!
//! The invariants are tested by `histories_keep_every_group`.
//!
//! 1. A rebuild begins when a chain is lost, or is down and its brick is lost or draining. It needs k other chains that
//!    serve, unless the group is beyond repair. Groups with the fewest serving chains get their bricks first.
//! 2. A rebuild is cancelled when the old chain serves again, or when the new brick can no longer take the position.
//! 3. The new chain stays on its brick until the rebuild ends.

use wire::id::{BrickId, ChainId};
use wire::map::{Chain, Group};
use wire::meta::RepairObstacle;

use super::{Planner, Space};
use crate::bricks::chain::{groups, hosts};
use crate::command::bricks::RebuildStep;

impl Planner<'_> {
    /// The reported size of a chain. A chain that lacks its fragments will have the size of the others in its group.
    pub(super) fn known_size(&self, chain: ChainId) -> Option<u64> {
        let size = |chain: &ChainId| self.facts.sizes.get(chain).copied();
        match self.places.get(&chain) {
            Some((group, _)) if self.is_being_filled(chain) || !self.map.is_served(chain) => {
                group.chains.iter().filter_map(size).max()
            }
            _ => size(&chain),
        }
    }

    /// Whether the chain is the new one of a rebuild.
    pub(super) fn is_being_filled(&self, chain: ChainId) -> bool {
        self.places.get(&chain).is_some_and(|(group, position)| group.rebuilds.get(position) == Some(&chain))
    }

    /// Whether the chain belongs to a group, and no move of a replica can help it.
    pub(super) fn is_left_to_rebuilds(&self, chain: &Chain) -> bool {
        self.places.contains_key(&chain.id) && (chain.head().is_none() || self.is_being_filled(chain.id))
    }

    /// Whether another chain of the chain's group moves. That move changes which hosts have room.
    pub(super) fn is_group_moving(&self, chain: ChainId) -> bool {
        let moves = |id: &ChainId| {
            *id != chain && self.map.chains.get(id).is_some_and(|other| other.members.len() > 1)
        };
        self.places.get(&chain).is_some_and(|(group, _)| group.chains.iter().any(moves))
    }

    /// Plans the rebuilds. Returns the chains that need one and cannot get one.
    pub(super) fn rebuild(&mut self) -> Vec<(ChainId, RepairObstacle)> {
        let map = self.map;
        let mut damaged: Vec<&Group> =
            map.pools.groups.values().filter(|group| !group.is_whole(map)).collect();
        damaged.iter().for_each(|group| self.follow_rebuilds(group));
        damaged.sort_by_cached_key(|group| std::cmp::Reverse(group.chains.len() - group.serving(map)));
        let mut stuck = Vec::new();
        for group in damaged {
            for (position, id) in (0..=u8::MAX).zip(&group.chains) {
                let Some(old) = map.chains.get(id).filter(|old| self.is_due(old)) else { continue };
                // An empty chain makes such a group fit for new layers again.
                let is_given_up = old.is_lost() && groups::is_beyond_repair(map, group);
                if !groups::can_decode(map, (group, position)) && !is_given_up {
                    stuck.push((old.id, RepairObstacle::Unserved));
                } else if !group.rebuilds.contains_key(&position) && !self.begin_rebuild(group, old) {
                    stuck.extend(self.why_no_brick(old).map(|obstacle| (old.id, obstacle)));
                }
            }
        }
        stuck
    }

    /// Invariant 1.
    fn is_due(&self, chain: &Chain) -> bool {
        chain.head().is_none() && chain.with_all().all(|brick| !self.keeps(brick))
    }

    /// Cancels the rebuilds of invariant 2, and reserves the space that the others still need.
    fn follow_rebuilds(&mut self, group: &Group) {
        let map = self.map;
        for (position, id) in &group.rebuilds {
            let Some(new) = map.chains.get(id) else { continue };
            let is_back = group.chains.get(usize::from(*position)).is_some_and(|old| map.is_served(*old));
            let can_stay = |brick: &BrickId| {
                self.suits(*brick, new) && !self.facts.space.get(brick).is_some_and(Space::is_full)
            };
            match new.with_all().find(can_stay).filter(|_| !is_back) {
                Some(brick) => {
                    let written = self.facts.sizes.get(id).copied().unwrap_or(0);
                    self.reserve(brick, self.size_of(new).saturating_sub(written));
                }
                None => self.rebuilds.push(RebuildStep::Cancel { new: *id }),
            }
        }
    }

    /// Chooses a brick for the chain's position, with which the group survives the most hosts. Returns whether it did.
    fn begin_rebuild(&mut self, group: &Group, old: &Chain) -> bool {
        if self.admitting.contains(&group.id) {
            return false;
        }
        let candidates = self.map.bricks.keys().copied().filter(|brick| self.can_hold(*brick, old));
        let place = self.places.get(&old.id).copied();
        let survived = |brick: &BrickId| hosts::survived_with(self.map, place?, *brick, hosts::holder);
        let best = candidates
            .min_by(|a, b| survived(b).cmp(&survived(a)).then_with(|| self.by_preference(old.id, *a, *b)));
        let Some(brick) = best else { return false };
        *self.load.entry(brick).or_default() += self.share_of(old.id);
        self.reserve(brick, self.size_of(old));
        self.admitting.insert(group.id);
        self.rebuilds.push(RebuildStep::Begin { old: old.id, brick });
        true
    }
}

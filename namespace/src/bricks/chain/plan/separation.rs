//! Keeps moves from lowering the number of [hosts] that a chain or a placement group survives.
//!
//! 1. A replica stays until others serve from as many hosts, unless its brick is lost or its drain is forced
//!    (`histories_keep_every_copy`, `histories_keep_every_group`).
//! 2. No brick joins that would leave a replica in that state for good. The chain is reported as stuck instead
//!    (`drain_waits_for_another_host`).

use std::collections::BTreeSet;

use wire::id::BrickId;
use wire::map::Chain;

use super::Planner;
use crate::bricks::chain::hosts::{self, Locate};

impl Planner<'_> {
    /// Whether the chain must not lose the protection that this replica's host gives.
    fn is_protected(&self, chain: &Chain, brick: BrickId) -> bool {
        !hosts::is_forced(self.map, self.desired, brick)
            && !self.facts.lost.contains(&brick)
            && !self.is_long_partitioned(chain, brick)
            && !self.is_too_full(chain, brick)
    }

    fn count_hosts(&self, bricks: impl Iterator<Item = BrickId>) -> usize {
        bricks.map(|brick| self.host(brick)).collect::<BTreeSet<_>>().len()
    }

    /// Whether these replicas leave enough places for the hosts that a replicated chain must keep.
    pub(super) fn leaves_room_for_hosts(&self, chain: &Chain, replicas: &[BrickId]) -> bool {
        let duplicates = replicas.len() - self.count_hosts(replicas.iter().copied());
        if duplicates == 0 || self.places.contains_key(&chain.id) {
            return true;
        }
        let members = chain.members.iter().map(|replica| replica.brick);
        let hosts = self.count_hosts(members.filter(|brick| self.is_protected(chain, *brick)));
        duplicates + hosts <= self.replicas(chain)
    }

    /// Whether a group would survive fewer hosts if this brick replaced the head of its chain.
    pub(super) fn weakens_group(&self, chain: &Chain, brick: BrickId, locate: Locate) -> bool {
        let Some((place, head)) = self.places.get(&chain.id).zip(chain.head()) else { return false };
        let survived = |brick| hosts::survived_with(self.map, *place, brick, locate);
        head != brick && self.is_protected(chain, head) && survived(brick) < survived(head)
    }

    /// Whether the brick may become the next replica of the chain (invariant 2).
    pub(super) fn keeps_hosts(&self, chain: &Chain, brick: BrickId) -> bool {
        self.leaves_room_for_hosts(chain, &[self.planned_replicas(chain.id), &[brick]].concat())
            && !self.weakens_group(chain, brick, hosts::holder)
    }

    /// Whether a replica may leave its chain now (invariant 1).
    pub(super) fn can_spare(&self, chain: &Chain, brick: BrickId) -> bool {
        let others = || chain.serving().filter(move |other| *other != brick);
        if self.places.contains_key(&chain.id) {
            let weakens = |next| {
                self.weakens_group(chain, next, hosts::holder)
                    || self.weakens_group(chain, next, hosts::server)
            };
            return chain.head() != Some(brick) || !others().next().is_some_and(weakens);
        }
        self.count_hosts(others()) >= self.replicas(chain)
            || others().any(|other| self.host(other) == self.host(brick))
            || !self.is_protected(chain, brick)
    }
}

//! Plans the moves that even out the loads of bricks.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use wire::id::BrickId;
use wire::map::Chain;

use super::{Planner, RelativeLoad};

/// Two bricks differ much if the load of one is below this percentage of the other's.
const UNEVEN_BELOW_PERCENT: u64 = 85;

/// The move of one replica.
#[derive(Clone, Copy)]
struct Move<'a> {
    chain: &'a Chain,
    from: BrickId,
    to: BrickId,
}

/// The moves that a search considers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Moves {
    /// Those that can begin now.
    Now,
    /// Also those that wait for other moves.
    Eventually,
    /// Those of `Eventually` between bricks that differ much.
    Urgent,
}

impl<'a> Planner<'a> {
    /// Moves replicas from bricks with more than their share to bricks with less.
    pub(super) fn balance(&mut self) {
        while let Some(Move { chain, from, to }) = self.best_move(Moves::Now) {
            self.join(chain, to);
            self.drop_from(chain.id, from);
        }
    }

    pub(super) fn can_be_more_even(&self) -> bool {
        self.best_move(Moves::Eventually).is_some()
    }

    pub(super) fn is_uneven(&self) -> bool {
        self.best_move(Moves::Urgent).is_some()
    }

    /// The move that evens the loads most: the largest chain that helps, from the heaviest brick to the lightest.
    fn best_move(&self, moves: Moves) -> Option<Move<'a>> {
        let mut sources: Vec<_> = self.map.bricks.keys().copied().filter(|b| self.keeps(*b)).collect();
        let mut targets: Vec<_> = sources.iter().copied().filter(|b| self.may_receive(*b, moves)).collect();
        sources.sort_by(|a, b| self.relative_load(*b).cmp(&self.relative_load(*a)).then(a.cmp(b)));
        targets.sort_by(|a, b| self.relative_load(*a).cmp(&self.relative_load(*b)).then(a.cmp(b)));
        let mut chains_of: BTreeMap<BrickId, Vec<&'a Chain>> = BTreeMap::new();
        for chain in self.map.chains.values() {
            chain.members.iter().for_each(|replica| chains_of.entry(replica.brick).or_default().push(chain));
        }
        sources.into_iter().find_map(|from| {
            let mut chains = chains_of.remove(&from)?;
            chains.retain(|chain| {
                self.planned_replicas(chain.id).contains(&from) && self.may_move(chain, moves)
            });
            chains.sort_by_key(|chain| (std::cmp::Reverse(self.share_of(chain.id)), chain.id));
            // The smallest chain has the highest relief, and a brick's cost is above its relative load.
            let relief = self.relief(from, chains.last()?.id);
            let is_lighter = |to: &BrickId| {
                self.relative_load(*to).cmp(&relief) == Ordering::Less
                    && (moves != Moves::Urgent || self.differ_much(from, *to))
            };
            let lighter = targets.iter().copied().take_while(is_lighter);
            let mut candidates =
                lighter.flat_map(|to| chains.iter().map(move |chain| Move { chain, from, to }));
            candidates.find(|candidate| self.helps(*candidate) && self.is_allowed(*candidate, moves))
        })
    }

    fn may_receive(&self, brick: BrickId, moves: Moves) -> bool {
        self.is_up(brick)
            && !self.facts.slow.contains(&brick)
            && !(moves == Moves::Now && self.is_busy(brick))
    }

    fn may_move(&self, chain: &Chain, moves: Moves) -> bool {
        match (chain.head(), moves) {
            (None, _) => false,
            (Some(head), Moves::Now) => !self.is_busy(head) && self.is_at_rest(chain),
            (Some(_), Moves::Eventually | Moves::Urgent) => !self.is_being_filled(chain.id),
        }
    }

    fn is_allowed(&self, Move { chain, to, .. }: Move<'_>, moves: Moves) -> bool {
        if moves == Moves::Now { self.can_join(to, chain) } else { self.could_join(to, chain) }
    }

    fn differ_much(&self, heavier: BrickId, lighter: BrickId) -> bool {
        let percent = |brick, percent| {
            let load = self.relative_load(brick);
            RelativeLoad { shares: load.shares * percent, ..load }
        };
        percent(lighter, 100).cmp(&percent(heavier, UNEVEN_BELOW_PERCENT)) == Ordering::Less
    }

    /// Whether the move evens the loads, and respects the separation of hosts.
    fn helps(&self, Move { chain, from, to }: Move<'_>) -> bool {
        if self.cost(to, chain.id).cmp(&self.relief(from, chain.id)) != Ordering::Less {
            return false;
        }
        let others: Vec<_> = self.planned_replicas(chain.id).iter().copied().filter(|b| *b != from).collect();
        // The new replica must not share a host unless the old one did, and the old one must be the least needed
        // afterwards.
        let crowded = self.shares_host(from, &others);
        crowded || (!self.shares_host(to, &others) && !others.iter().any(|b| self.shares_host(*b, &others)))
    }
}

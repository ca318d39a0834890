//! Computes how many more failures a pool survives.
//!
//! 1. The weakest chain or placement group decides, and only serving replicas count (`weakest_group_decides`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{BrickInfo, Chain, ClusterMap};
use crate::id::{BrickId, ChainId, PoolId};

/// The further failures after which all data of a pool is still readable, whichever disks or hosts fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tolerance {
    /// The number of bricks.
    pub disks: u8,
    /// The number of hosts.
    pub hosts: u8,
}

impl ClusterMap {
    /// The tolerance of a pool. `None` if it has no chains, or if some of its data is unavailable now. Lost chains of
    /// a replicated pool do not count, because they never return.
    pub fn tolerance(&self, pool: PoolId) -> Option<Tolerance> {
        self.tolerance_with(pool, |_, _| true)
    }

    /// The tolerance of a pool if only those serving replicas count for which `counts` holds.
    pub fn tolerance_with(
        &self,
        pool: PoolId,
        counts: impl Fn(ChainId, BrickId) -> bool,
    ) -> Option<Tolerance> {
        self.tolerance_by(pool, counts, |brick| &brick.host)
    }

    /// As [`ClusterMap::tolerance_with`], but [`Tolerance::hosts`] counts the failure domains that `domain` gives.
    pub fn tolerance_by<'a, D: Ord>(
        &'a self,
        pool: PoolId,
        counts: impl Fn(ChainId, BrickId) -> bool,
        domain: impl Fn(&'a BrickInfo) -> D,
    ) -> Option<Tolerance> {
        let of = |bricks: Vec<BrickId>, needed| {
            Tolerance::of(bricks.iter().filter_map(|brick| self.bricks.get(brick)).map(&domain), needed)
        };
        let counted =
            |chain: &Chain| Vec::from_iter(chain.serving().filter(|brick| counts(chain.id, *brick)));
        let each: Option<Vec<Tolerance>> = match self.pool(pool)?.redundancy.code() {
            None => {
                let chains = self.chains_in(pool).filter(|chain| !chain.is_lost());
                chains.map(|chain| of(counted(chain), 1)).collect()
            }
            Some(code) => (self.groups_in(pool))
                .map(|group| {
                    let heads = group
                        .chains
                        .iter()
                        .filter_map(|chain| counted(self.chains.get(chain)?).first().copied());
                    of(heads.collect(), code.data)
                })
                .collect(),
        };
        each?
            .into_iter()
            .reduce(|a, b| Tolerance { disks: a.disks.min(b.disks), hosts: a.hosts.min(b.hosts) })
    }

    /// The tolerance of data that is readable from any `needed` of these bricks.
    pub fn tolerance_of(&self, bricks: impl Iterator<Item = BrickId>, needed: u8) -> Option<Tolerance> {
        Tolerance::of(bricks.filter_map(|brick| self.bricks.get(&brick)).map(|brick| &brick.host), needed)
    }
}

impl Tolerance {
    /// The tolerance of a service that needs any `needed` of some members, given the failure domain of each.
    pub fn of<D: Ord>(domains: impl Iterator<Item = D>, needed: u8) -> Option<Tolerance> {
        let mut by_domain: BTreeMap<D, u8> = BTreeMap::new();
        for domain in domains {
            *by_domain.entry(domain).or_default() += 1;
        }
        let mut counts: Vec<u8> = by_domain.into_values().collect();
        counts.sort_unstable();
        let disks = counts.iter().sum::<u8>().checked_sub(needed)?;
        let (mut spare, mut hosts) = (disks, 0);
        while let Some(left) = counts.pop().and_then(|count| spare.checked_sub(count)) {
            (spare, hosts) = (left, hosts + 1);
        }
        Some(Tolerance { disks, hosts })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::map::ReplicaState;
    use crate::map::pools::tests::{ARCHIVE, SCRATCH, with_pools};

    #[test]
    fn weakest_group_decides() {
        let mut map = with_pools();
        let of = |map: &ClusterMap, pool| map.tolerance(pool).map(|left| (left.disks, left.hosts));
        let all = [PoolId::DEFAULT, SCRATCH, ARCHIVE].map(|pool| of(&map, pool));
        assert_eq!(all, [Some((1, 1)), Some((0, 0)), Some((2, 1))]);
        for (chain, left) in [(2_000_001, Some((1, 0))), (2_000_003, Some((0, 0))), (2_000_005, None)] {
            map.chains.get_mut(&ChainId(chain)).unwrap().members[0].state = ReplicaState::LastServing;
            assert_eq!(of(&map, ARCHIVE), left);
        }
    }
}

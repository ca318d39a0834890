//! How well each chain and pool is protected.
//!
//! 1. A fragment's chain is judged by its placement group (`fragments_are_judged_by_their_group`).
//! 2. Bricks on one disk fail together (`bricks_on_one_disk_count_as_one`).
//! 3. A pool's tolerance counts only replicas that serve, can be reached and lack nothing
//!    (`incomplete_chain_protects_nothing`).
//! 4. Copies that share one machine are degraded if the pool has another machine (`copies_on_one_machine_are_degraded`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use files::words::counted;
use serde::{Deserialize, Serialize};
use wire::id::{BrickId, ChainId, PoolId};
use wire::map::{BrickInfo, Chain, ClusterMap, Redundancy};
use wire::meta::ClusterStatus;

use crate::bricks::report_of;

/// The condition of a chain, from the worst to the best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Its data can be neither read nor decoded.
    Unavailable,
    /// It lacks a replica or some fragments, or all its replicas share a machine.
    Degraded,
    /// All its replicas serve and can be reached.
    #[default]
    Whole,
}

/// A number of simultaneous failures, whichever parts they hit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// Failed bricks.
    pub bricks: u8,
    /// Failed disks instead, with all that is on them.
    pub disks: u8,
    /// Failed machines instead.
    pub hosts: u8,
}

impl Failures {
    /// Those of a part that needs no brick.
    pub(crate) fn of_hosts(hosts: usize) -> Failures {
        let hosts = u8::try_from(hosts).unwrap_or(u8::MAX);
        Failures { bricks: u8::MAX, disks: hosts, hosts }
    }

    /// Those that two parts both survive.
    pub(crate) fn least(self, other: Failures) -> Failures {
        Failures {
            bricks: self.bricks.min(other.bricks),
            disks: self.disks.min(other.disks),
            hosts: self.hosts.min(other.hosts),
        }
    }
}

/// The words after "survives the loss of".
impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let disks = counted(self.disks, "disk", "disks");
        match *self {
            Failures { bricks: 0, .. } => write!(f, "no disk"),
            Failures { bricks, disks: 0, .. } => {
                write!(f, "{}, but no disk", counted(bricks, "brick", "bricks"))
            }
            Failures { hosts: 0, .. } => write!(f, "{disks}, but no machine"),
            Failures { hosts, .. } => write!(f, "{disks} or {}", counted(hosts, "machine", "machines")),
        }
    }
}

/// The protection of all chains and pools.
#[derive(Debug, Clone)]
pub struct Protection {
    /// The health of every chain. A lost chain of a replicated pool counts as whole, because nothing will change it.
    pub chains: BTreeMap<ChainId, Health>,
    /// How many chains are degraded only because all their copies share a machine.
    pub on_one_machine: usize,
    /// The further failures that all data of a pool survives. A pool without chains or with unavailable data has no entry.
    pub survives: BTreeMap<PoolId, Failures>,
}

/// The name of a pool, or its number if it has been removed.
#[must_use]
pub fn pool_name(map: &ClusterMap, pool: PoolId) -> String {
    map.pool(pool).map_or_else(|| format!("#{}", pool.0), |pool| pool.name.to_owned())
}

/// Such as `2 copies` or `4+2 coding`.
#[must_use]
pub fn in_words(redundancy: Redundancy) -> String {
    match redundancy {
        Redundancy::Copies(copies) => counted(copies, "copy", "copies"),
        Redundancy::Coded { code, .. } => format!("{code} coding"),
    }
}

/// The chains whose data can be neither read nor decoded while only the chains with `serves` answer. Lost chains are
/// not among them.
pub fn unavailable(map: &ClusterMap, serves: impl Fn(&Chain) -> bool) -> BTreeSet<ChainId> {
    let down = map.chains.values().filter(|chain| !chain.is_lost() && !serves(chain));
    let mut down = BTreeSet::from_iter(down.map(|chain| chain.id));
    for group in map.pools.groups.values() {
        let serving = group.chains.iter().filter_map(|id| map.chains.get(id)).filter(|chain| serves(chain));
        let code = map.pool(group.id.pool()).and_then(|pool| pool.redundancy.code());
        let can_decode = code.is_some_and(|code| serving.count() >= usize::from(code.data));
        for id in group.chains.iter().filter(|_| can_decode).chain(group.rebuilds.values()) {
            down.remove(id);
        }
    }
    down
}

/// What identifies a disk among those of its host. Partitions of one device are different filesystems.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Disk<'a> {
    Device(&'a str),
    Filesystem(u64),
    Unknown(BrickId),
}

/// Rule 2.
pub(crate) fn disk_of<'a>(status: &'a ClusterStatus, brick: &'a BrickInfo) -> (&'a str, Disk<'a>) {
    let disk = match (status.devices.get(&brick.id), report_of(status, brick.id).share.filesystem) {
        (Some(device), _) => Disk::Device(&device.path),
        (None, 0) => Disk::Unknown(brick.id),
        (None, filesystem) => Disk::Filesystem(filesystem),
    };
    (&brick.host, disk)
}

impl Protection {
    /// Examines a cluster.
    #[must_use]
    pub fn of(status: &ClusterStatus) -> Protection {
        let replicas = Replicas::of(status);
        let map = &status.map;
        let unavailable = unavailable(map, |chain| replicas.reached(chain).next().is_some());
        let health = |chain: &Chain| match chain.id {
            id if unavailable.contains(&id) => Health::Unavailable,
            id if chain.is_lost() && !is_coded(map, id) => Health::Whole,
            _ if replicas.is_short(chain) || replicas.share_a_machine(chain) => Health::Degraded,
            _ => Health::Whole,
        };
        let is_on_one_machine =
            |chain: &&Chain| health(chain) == Health::Degraded && !replicas.is_short(chain);
        let mut protection = Protection {
            chains: map.chains.values().map(|chain| (chain.id, health(chain))).collect(),
            on_one_machine: map.chains.values().filter(is_on_one_machine).count(),
            survives: BTreeMap::new(),
        };
        let disks = BTreeMap::from_iter(map.bricks.values().map(|brick| (brick.id, disk_of(status, brick))));
        let protects = |chain, brick| replicas.protects(chain, brick);
        for pool in map.all_pools().map(|pool| pool.id) {
            if protection.of_pool(pool) != Health::Unavailable && map.tolerance(pool).is_some() {
                let by_disk = map.tolerance_by(pool, protects, |brick| disks.get(&brick.id));
                let failures = map.tolerance_with(pool, protects).zip(by_disk).map(|(by_host, by_disk)| {
                    Failures { bricks: by_host.disks, disks: by_disk.hosts, hosts: by_host.hosts }
                });
                protection.survives.insert(pool, failures.unwrap_or_default());
            }
        }
        protection
    }

    /// The health of a pool's worst chain.
    #[must_use]
    pub fn of_pool(&self, pool: PoolId) -> Health {
        let own = self.chains.iter().filter(|(id, _)| id.pool() == pool);
        own.map(|(_, health)| *health).min().unwrap_or_default()
    }

    /// The number of chains in a worse condition than `least`.
    #[must_use]
    pub fn count_below(&self, least: Health) -> usize {
        self.chains.values().filter(|health| **health < least).count()
    }
}

fn is_coded(map: &ClusterMap, chain: ChainId) -> bool {
    map.pool(chain.pool()).is_some_and(|pool| pool.redundancy.code().is_some())
}

/// What the status says of replicas beyond their states in the map.
struct Replicas<'a> {
    map: &'a ClusterMap,
    unreachable: BTreeSet<BrickId>,
    /// The chains of fragments that are known to lack something.
    incomplete: BTreeSet<ChainId>,
}

impl<'a> Replicas<'a> {
    fn of(status: &'a ClusterStatus) -> Self {
        let map = &status.map;
        let with_bad_blocks = status.bricks.iter().filter(|(_, report)| report.lost_blocks > 0);
        let on_those = with_bad_blocks.flat_map(|(brick, _)| map.chains_of(*brick)).map(|chain| chain.id);
        let mut incomplete: BTreeSet<ChainId> = on_those.filter(|chain| is_coded(map, *chain)).collect();
        incomplete.extend(status.jobs.incomplete.iter());
        let unreachable = status.unreachable_ms.iter().map(|(brick, _)| *brick).collect();
        Replicas { map, unreachable, incomplete }
    }

    fn reached(&self, chain: &'a Chain) -> impl Iterator<Item = BrickId> {
        chain.serving().filter(|brick| !self.unreachable.contains(brick))
    }

    /// Rule 3.
    fn protects(&self, chain: ChainId, brick: BrickId) -> bool {
        !self.unreachable.contains(&brick) && !self.incomplete.contains(&chain)
    }

    fn is_short(&self, chain: &Chain) -> bool {
        let copies = chain.serving().filter(|brick| self.protects(chain.id, *brick)).count();
        copies < usize::from(self.map.replicas_of(chain.id))
    }

    /// Rule 4.
    fn share_a_machine(&self, chain: &Chain) -> bool {
        let mut hosts =
            chain.serving().filter_map(|brick| self.map.bricks.get(&brick)).map(|info| &info.host);
        let Some(first) = hosts.next() else { return false };
        let mut others = hosts.peekable();
        others.peek().is_some()
            && others.all(|host| host == first)
            && self.map.bricks_for(chain.id.pool()).any(|info| info.host != *first)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::map::{Replica, ReplicaState};
    use wire::meta::Device;

    use super::*;
    use crate::testing::{FRAGMENTS, GROUP, SINGLE, map_without, servers};

    #[test]
    fn incomplete_chain_protects_nothing() {
        let mut status = ClusterStatus::of(map_without(&[]));
        assert_eq!(Protection::of(&status).survives[&GROUP.pool()].disks, 1);
        for chain in FRAGMENTS {
            status.jobs.incomplete.push(chain);
            let protection = Protection::of(&status);
            assert_eq!(protection.of_pool(GROUP.pool()), Health::Degraded);
            assert_eq!(protection.survives[&GROUP.pool()].disks, 0);
        }
    }

    #[test]
    fn copies_on_one_machine_are_degraded() {
        let mut status = ClusterStatus::of(map_without(&[]));
        let second = Replica { brick: BrickId(0), state: ReplicaState::Serving };
        status.map.replicas = 2;
        status.map.chains.get_mut(&SINGLE).unwrap().members.push(second);
        assert_eq!(Protection::of(&status).count_below(Health::Whole), 0);
        status.map.bricks.get_mut(&BrickId(0)).unwrap().host = "h3".to_owned();
        assert_eq!(Protection::of(&status).on_one_machine, 1);
        status.map.bricks.values_mut().for_each(|brick| brick.host = "h3".to_owned());
        assert_eq!(Protection::of(&status).count_below(Health::Whole), 0);
    }

    #[test]
    fn bricks_on_one_disk_count_as_one() {
        let mut status = servers(2);
        status.map.bricks.values_mut().for_each(|brick| brick.host = "one".to_owned());
        let survives = |status: &ClusterStatus| Protection::of(status).survives[&PoolId::DEFAULT].to_string();
        assert_eq!(survives(&status), "1 disk, but no machine");
        status.bricks.iter_mut().for_each(|(_, report)| report.share.filesystem = 7);
        assert_eq!(survives(&status), "1 brick, but no disk");
        // Two partitions.
        status.bricks[0].1.share.filesystem = 8;
        let device = Device { path: "/dev/sda".to_owned(), serial: None, dir: None };
        status.devices.extend([0, 1].map(|brick| (BrickId(brick), device.clone())));
        assert_eq!(survives(&status), "1 brick, but no disk");
    }
}

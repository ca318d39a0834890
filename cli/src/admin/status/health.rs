//! The one judgement of the cluster's health. `status`, `check`, `health`, the dashboard and the alerts all show it.
//!
//! 1. A fragment's chain is judged by its placement group (`fragments_are_judged_by_their_group`).
//! 2. A cluster is not healthy while a chain, a brick, a client or a check has evidence of lost data
//!    (`evidence_of_lost_data_is_never_healthy`).
//! 3. A pool's tolerance counts only replicas that serve, can be reached and lack nothing
//!    (`incomplete_chain_protects_nothing`).
//! 4. Copies that share one machine are degraded if the pool has another machine (`copies_on_one_machine_are_degraded`).

use std::collections::{BTreeMap, BTreeSet};

use dashboard::storage::{Condition, Failures, Health};
use wire::id::{BrickId, ChainId, PoolId};
use wire::map::{Chain, ClusterMap};
use wire::meta::ClusterStatus;

use super::{disks, rollback_as_text};
use crate::connect::quorum;
use crate::term::show::counted;

/// The health of a cluster.
#[derive(Debug, Clone)]
pub struct Judgement {
    /// The worst finding.
    pub condition: Condition,
    /// That finding in words, with what to do.
    pub summary: String,
    /// Why data counts as lost, even while the condition is a worse one.
    pub loss: Option<String>,
    /// The health of every chain. A lost chain of a replicated pool counts as whole, because nothing will change it.
    pub chains: BTreeMap<ChainId, Health>,
    /// How many chains are degraded only because all their copies share a machine.
    pub on_one_machine: usize,
    /// The further failures that all data of a pool survives. A pool without chains or with unavailable data has no entry.
    pub survives: BTreeMap<PoolId, Failures>,
}

impl Judgement {
    /// The health of a pool's worst chain.
    pub fn of_pool(&self, pool: PoolId) -> Health {
        let own = self.chains.iter().filter(|(id, _)| id.pool() == pool);
        own.map(|(_, health)| *health).min().unwrap_or_default()
    }

    fn count_below(&self, least: Health) -> usize {
        self.chains.values().filter(|health| **health < least).count()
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

/// Judges a cluster.
pub fn judge(status: &ClusterStatus) -> Judgement {
    let replicas = Replicas::of(status);
    let map = &status.map;
    let unavailable = unavailable(map, |chain| replicas.reached(chain).next().is_some());
    let health = |chain: &Chain| match chain.id {
        id if unavailable.contains(&id) => Health::Unavailable,
        id if chain.is_lost() && !is_coded(map, id) => Health::Whole,
        _ if replicas.is_short(chain) || replicas.share_a_machine(chain) => Health::Degraded,
        _ => Health::Whole,
    };
    let is_on_one_machine = |chain: &&Chain| health(chain) == Health::Degraded && !replicas.is_short(chain);
    let mut judgement = Judgement {
        condition: Condition::Healthy,
        summary: String::new(),
        loss: loss(status),
        chains: map.chains.values().map(|chain| (chain.id, health(chain))).collect(),
        on_one_machine: map.chains.values().filter(is_on_one_machine).count(),
        survives: BTreeMap::new(),
    };
    for pool in map.all_pools().map(|pool| pool.id) {
        if judgement.of_pool(pool) != Health::Unavailable && map.tolerance(pool).is_some() {
            let left = map.tolerance_with(pool, |chain, brick| replicas.protects(chain, brick));
            let failures = left.map(|left| Failures { disks: left.disks.into(), hosts: left.hosts.into() });
            judgement.survives.insert(pool, failures.unwrap_or_default());
        }
    }
    (judgement.condition, judgement.summary) = summarize(status, &judgement);
    judgement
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

/// Rule 2.
fn loss(status: &ClusterStatus) -> Option<String> {
    let lost_blocks = status.bricks.iter().map(|(_, report)| report.lost_blocks).max().unwrap_or(0);
    if status.loss.is_unchecked() {
        Some(
            "a disk was given up, or a read has found data missing; `brickyard check` names the files"
                .to_owned(),
        )
    } else if status.loss.files > 0 {
        Some(format!(
            "{} cannot be read; restore or delete the files that `brickyard check` names, and run it again",
            counted(status.loss.files, "file", "files")
        ))
    } else {
        (lost_blocks > 0)
            .then(|| "some blocks have no intact copy; `brickyard check` names their files".to_owned())
    }
}

fn summarize(status: &ClusterStatus, judgement: &Judgement) -> (Condition, String) {
    let map = &status.map;
    if let Some(behind) = &status.rollback {
        return (Condition::Behind, rollback_as_text(map.epoch, behind));
    }
    if let Some(damage) = &status.damage {
        let text = format!(
            "DAMAGED: the namespace cannot read or write all of its own state ({damage}): operations that need the \
             rest fail with an I/O error. Check its disk; if that is damaged, restore the namespace from a backup"
        );
        return (Condition::Damaged, text);
    }
    let all = map.chains.len();
    if all == 0 {
        return (Condition::Waiting, format!("{}; {}", without_chains(status), files::advice::ADD_BRICK));
    }
    let unserved = judgement.count_below(Health::Degraded);
    if unserved > 0 {
        let text = format!("DATA UNAVAILABLE: {unserved} of {all} chains have no serving copy");
        return (Condition::Unavailable, text);
    }
    let degraded = judgement.count_below(Health::Whole);
    let degradation = match degraded - judgement.on_one_machine {
        _ if degraded == 0 => None,
        0 => Some(format!("{degraded} of {all} chains have all their copies on one machine")),
        short => Some(format!("{short} of {all} chains lack a copy")),
    };
    match (&judgement.loss, degradation) {
        (Some(loss), None) => (Condition::Lost, format!("DATA LOST: {loss}")),
        (Some(loss), Some(degradation)) => {
            (Condition::Lost, format!("DATA LOST: {loss}; also, {degradation}"))
        }
        (None, Some(degradation)) => (Condition::Degraded, format!("degraded: {degradation}")),
        (None, None) => with_whole_chains(status),
    }
}

fn without_chains(status: &ClusterStatus) -> String {
    let up = status.map.bricks.values().filter(|brick| brick.alive).count();
    match status.desired.initial_bricks {
        0 => format!(
            "waiting for bricks on {}; {} registered",
            counted(status.map.replicas, "machine", "machines"),
            counted(up, "brick has", "bricks have")
        ),
        wanted => format!("waiting for bricks: {up} of {wanted} have registered"),
    }
}

fn with_whole_chains(status: &ClusterStatus) -> (Condition, String) {
    let awaited = status.awaiting_heartbeat.len();
    if awaited > 0 {
        let text = format!(
            "waiting to hear from {awaited} of {}: the namespace has just started, or changed its leader; a brick \
             without a heartbeat is marked dead in a few seconds",
            counted(status.map.bricks.len(), "brick", "bricks")
        );
        return (Condition::Waiting, text);
    }
    let unhealthy = quorum::unhealthy(&status.servers);
    if unhealthy > 0 {
        let text = format!(
            "degraded: every chain has all its copies, but {unhealthy} of {} of the namespace {} down or far behind",
            counted(status.servers.len(), "server", "servers"),
            if unhealthy == 1 { "is" } else { "are" }
        );
        return (Condition::Degraded, text);
    }
    if disks::any_needs_attention(status) {
        let text = "degraded: every chain has all its copies, but a disk is slow or a namespace server is low on space";
        return (Condition::Degraded, text.to_owned());
    }
    (Condition::Healthy, "healthy: every chain has all its copies".to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::map::{Replica, ReplicaState};
    use wire::meta::{BrickReport, Loss};

    use super::*;
    use crate::admin::status::pools::tests::{FRAGMENTS, GROUP, SINGLE, map_without};
    use crate::admin::status::tests::of;

    #[test]
    fn evidence_of_lost_data_is_never_healthy() {
        let with = |events, checked, files| {
            judge(&ClusterStatus { loss: Loss { events, checked, files }.into(), ..of(map_without(&[])) })
                .condition
        };
        assert_eq!(
            [with(1, 0, 0), with(1, 1, 2), with(1, 1, 0)],
            [Condition::Lost, Condition::Lost, Condition::Healthy]
        );
        let mut status = of(map_without(&[]));
        status.bricks.push((BrickId(3), BrickReport { lost_blocks: 1, ..BrickReport::default() }));
        assert_eq!(judge(&status).condition, Condition::Lost);
    }

    #[test]
    fn incomplete_chain_protects_nothing() {
        let mut status = of(map_without(&[]));
        assert_eq!(judge(&status).survives[&GROUP.pool()].disks, 1);
        for chain in FRAGMENTS {
            status.jobs.incomplete.push(chain);
            let judgement = judge(&status);
            assert_eq!(
                (judgement.condition, judgement.survives[&GROUP.pool()].disks),
                (Condition::Degraded, 0)
            );
        }
    }

    #[test]
    fn copies_on_one_machine_are_degraded() {
        let mut status = of(map_without(&[]));
        let second = Replica { brick: BrickId(0), state: ReplicaState::Serving };
        status.map.replicas = 2;
        status.map.chains.get_mut(&SINGLE).unwrap().members.push(second);
        assert_eq!(judge(&status).condition, Condition::Healthy);
        status.map.bricks.get_mut(&BrickId(0)).unwrap().host = "h3".to_owned();
        assert_eq!(judge(&status).summary, "degraded: 1 of 4 chains have all their copies on one machine");
        status.map.bricks.values_mut().for_each(|brick| brick.host = "h3".to_owned());
        assert_eq!(judge(&status).condition, Condition::Healthy);
    }
}

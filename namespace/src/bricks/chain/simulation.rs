//! A simulation of a cluster under the rules of chains. Bricks die, return, restart, lose their disks, drain and
//! rebalance, while replicas join, resync and leave. Faults come first, and after they stop the cluster must heal. An
//! oracle knows the data on each disk. A failure prints its seed, and `BRICKYARD_SEED` repeats it.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use wire::fuzz::Random;
use wire::id::{BootId, BrickId, ChainEpoch, ChainId};
use wire::map::{ClusterMap, ReplicaState};
use wire::meta::DesiredState;

use super::plan::{Facts, apply_step, plan};
use super::plan_tests::{cluster, facts};
use super::*;

struct World {
    rng: Random,
    /// True after the faults have stopped.
    is_healing: bool,
    map: ClusterMap,
    desired: DesiredState,
    facts: Facts,
    /// The last acknowledged write of each chain.
    written: BTreeMap<ChainId, u64>,
    /// The last write that each disk holds without a gap before it.
    held: BTreeMap<(BrickId, ChainId), u64>,
    /// A report of a finished resync that is still in flight.
    late: Option<(ChainId, ChainEpoch, BrickId)>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Random(seed);
        let bricks = 4 + rng.index(4) as u32;
        let per_host = 1 + rng.index(3) as u32;
        let replicas = 1 + rng.index(3) as u8;
        let hosts: Vec<u32> = (0..bricks).map(|b| b / per_host).collect();
        let map = cluster(&hosts, replicas);
        let mut facts = facts(&map);
        // Some chains are empty.
        facts.sizes =
            map.chains.keys().map(|chain| (*chain, (rng.index(8) as u64).saturating_sub(4) << 30)).collect();
        let written = map.chains.keys().map(|c| (*c, 0)).collect();
        let held = map.chains.values().flat_map(|c| c.members.iter().map(|m| ((m.brick, c.id), 0))).collect();
        Self { rng, is_healing: false, map, desired: DesiredState::new(0), facts, written, held, late: None }
    }

    fn any_brick(&mut self) -> BrickId {
        BrickId(self.rng.index(self.map.bricks.len()) as u32)
    }

    fn is_up(&self, brick: BrickId) -> bool {
        self.map.bricks[&brick].alive
    }

    fn each_chain(&mut self, mut event: impl FnMut(&mut Chain) -> bool) {
        for chain in self.map.chains.values_mut() {
            let before = (chain.members.clone(), chain.epoch);
            event(chain);
            assert!(
                chain.members == before.0 || chain.epoch > before.1,
                "the epoch of a changed chain must grow"
            );
        }
    }

    fn die(&mut self, bricks: &[BrickId]) {
        for brick in bricks {
            self.map.bricks.get_mut(brick).unwrap().alive = false;
        }
        self.each_chain(|chain| died(chain, bricks));
    }

    /// Some bricks lose power, or all do.
    fn lose_power(&mut self) {
        let among = 1 + self.rng.index(3);
        let up: Vec<_> = self.map.bricks.values().filter(|b| b.alive).map(|b| b.id).collect();
        let dead: Vec<_> = up.into_iter().filter(|_| self.rng.index(among) == 0).collect();
        self.die(&dead);
    }

    fn come_back(&mut self, brick: BrickId) {
        let info = self.map.bricks.get_mut(&brick).unwrap();
        info.alive = true;
        info.boot = BootId(info.boot.0 + 1);
        self.facts.lost.remove(&brick);
        self.each_chain(|chain| returned(chain, brick));
    }

    /// Replaces the brick's disk with an empty one.
    fn replace(&mut self, brick: BrickId) {
        self.map.bricks.get_mut(&brick).unwrap().alive = true;
        self.facts.lost.remove(&brick);
        for ((b, _), held) in &mut self.held {
            if *b == brick {
                *held = 0;
            }
        }
        let mut successors = Vec::new();
        self.each_chain(|chain| {
            if replaced(chain, brick) == Replaced::Lost {
                successors.push((chain.id, chain.with_all().next().unwrap()));
            }
            true
        });
        // The successor's data counts as complete from now on.
        for (chain, successor) in successors {
            let held = self.held.get(&(successor, chain)).copied().unwrap_or_default();
            self.held.insert((successor, chain), held);
            self.written.insert(chain, held);
        }
    }

    fn write(&mut self) {
        let chain = &self.map.chains[&ChainId(1 + self.rng.index(self.map.chains.len()) as u32)];
        if chain.head().is_some() {
            let written = self.written.get_mut(&chain.id).unwrap();
            *written += 1;
            for brick in chain.serving().chain(chain.leaving()) {
                self.held.insert((brick, chain.id), *written);
            }
        }
    }

    /// Finishes a resync. The head's report is sometimes delayed.
    fn sync(&mut self, at_once: bool) {
        let syncing: Vec<_> = self
            .map
            .chains
            .values()
            .flat_map(|c| c.syncing().map(|b| (c.id, c.epoch, b)).collect::<Vec<_>>())
            .collect();
        if syncing.is_empty() {
            return;
        }
        let report = syncing[self.rng.index(syncing.len())];
        if !at_once && self.rng.index(4) == 0 {
            self.late = Some(report);
            return;
        }
        let (id, epoch, brick) = report;
        // Writes reach a syncing replica from the moment it joins, so its copy is complete now.
        self.held.insert((brick, id), self.written[&id]);
        assert_eq!(sync_done(self.map.chains.get_mut(&id).unwrap(), epoch, brick), Ok(true));
    }

    /// Delivers the delayed report. One from an earlier epoch must have no effect.
    fn deliver_late(&mut self) {
        let Some((id, epoch, brick)) = self.late.take() else { return };
        let chain = self.map.chains.get_mut(&id).unwrap();
        let was = chain.state_of(brick);
        if chain.epoch != epoch {
            let done = sync_done(chain, epoch, brick);
            assert!(done != Ok(true), "a stale report made {brick} serve");
            assert_eq!(chain.state_of(brick), was);
        } else if sync_done(chain, epoch, brick) == Ok(true) {
            self.held.insert((brick, id), self.written[&id]);
        }
    }

    /// Plans and applies the steps. During faults, some bricks do not have the current map yet.
    fn plan(&mut self) -> usize {
        let alive: Vec<_> = self.map.bricks.values().filter(|b| b.alive).map(|b| b.id).collect();
        let slow = if self.is_healing { 0 } else { 3 };
        self.facts.having_map = alive.into_iter().filter(|_| self.rng.index(10) >= slow).collect();
        let planned = plan(&self.map, &self.desired, &self.facts);
        for step in &planned.steps {
            let mut chain = self.map.chains[&step.chain()].clone();
            let up_to_date = chain.serving().count();
            let hosts = self.protecting_hosts(&chain);
            assert!(
                apply_step(&self.map, &mut chain, &self.desired, &self.facts.truncating, step),
                "{step:?} {chain:?}"
            );
            let wanted = usize::from(self.map.replicas);
            assert!(
                chain.serving().count() >= up_to_date.min(wanted),
                "{step:?} removed a copy of {chain:?}"
            );
            assert!(self.hosts_of(chain.serving()) >= hosts.min(wanted), "{step:?} cost a host of {chain:?}");
            self.map.chains.insert(chain.id, chain);
        }
        if planned.even {
            self.desired.rebalancing = false;
        }
        planned.steps.len()
    }

    fn hosts_of(&self, bricks: impl Iterator<Item = BrickId>) -> usize {
        bricks.map(|brick| &self.map.bricks[&brick].host).collect::<BTreeSet<_>>().len()
    }

    /// The hosts that serve a chain, without those that a forced drain may take from it.
    fn protecting_hosts(&self, chain: &Chain) -> usize {
        self.hosts_of(chain.serving().filter(|brick| !self.desired.forced.contains(brick)))
    }

    fn fault(&mut self) {
        let brick = self.any_brick();
        match self.rng.index(40) {
            0..6 if self.is_up(brick) => self.die(&[brick]),
            6..12 if !self.is_up(brick) => self.come_back(brick),
            12 if self.is_up(brick) => {
                let stayed = self.map.bricks.values().filter(|b| b.alive && b.id != brick).map(|b| b.id);
                let stayed: BTreeSet<_> = stayed.collect();
                self.each_chain(|chain| restarted(chain, brick, &stayed));
            }
            13 if self.rng.index(8) == 0 => self.replace(brick),
            14 if !self.is_up(brick) => {
                self.facts.lost.insert(brick);
            }
            15 => {
                self.desired.forced.remove(&brick);
                if !self.desired.draining.remove(&brick) && self.desired.draining.len() < 2 {
                    self.desired.draining.insert(brick);
                    self.desired.forced.extend(self.rng.one_in(3).then_some(brick));
                }
            }
            16 => self.desired.rebalancing = !self.desired.rebalancing,
            17 => self.deliver_late(),
            18 if self.rng.index(4) == 0 => self.step_back(),
            25 if self.rng.index(2) == 0 => self.lose_power(),
            18 => self.cut_off(),
            28 => {
                let space = self.facts.space.get_mut(&brick).unwrap();
                space.free_bytes = if space.is_full() { space.total_bytes / 2 } else { 0 };
            }
            19..24 => self.sync(false),
            24..28 => {
                self.plan();
            }
            _ => self.write(),
        }
    }

    /// Partitions a replica from the heads of its chains.
    fn cut_off(&mut self) {
        let (brick, of_head) = (self.any_brick(), self.rng.index(3) == 0);
        self.each_chain(|chain| {
            let Some(head) = chain.head() else { return false };
            resolve_partition(chain, head, brick, if of_head { head } else { brick })
        });
    }

    /// Makes a brick unreachable from everywhere.
    fn step_back(&mut self) {
        let brick = self.any_brick();
        self.each_chain(|chain| demote(chain, brick));
    }

    fn check(&self) {
        self.map.verify().unwrap();
        for chain in self.map.chains.values() {
            for brick in chain.serving() {
                let held = self.held.get(&(brick, chain.id)).copied();
                assert_eq!(held, Some(self.written[&chain.id]), "{brick} serves chain {}", chain.id);
            }
            // Some replica always has a complete copy.
            let kept = chain
                .members
                .iter()
                .any(|m| self.held.get(&(m.brick, chain.id)) == Some(&self.written[&chain.id]));
            assert!(kept, "no replica has a complete copy of chain {}", chain.id);
            assert!(chain.members.len() <= 2 * usize::from(self.map.replicas) + 1, "{chain:?}");
        }
    }

    /// Stops the faults, and checks that the cluster heals and then stays unchanged.
    fn heal(&mut self) {
        self.is_healing = true;
        self.facts.space = facts(&self.map).space;
        for brick in self.map.bricks.keys().copied().collect::<Vec<_>>() {
            if !self.is_up(brick) {
                self.come_back(brick);
            }
        }
        self.settle();
        // A drain that would cost a host waits for the administrator.
        for (chain, _) in plan(&self.map, &self.desired, &self.facts).stuck {
            assert!(self.map.chains[&chain].serving().any(|brick| self.desired.draining.contains(&brick)));
        }
        let forced = std::mem::replace(&mut self.desired.forced.0, self.desired.draining.clone());
        if self.hosts_of(self.map.bricks.keys().copied().filter(|b| !self.desired.draining.contains(b)))
            < usize::from(self.map.replicas)
        {
            self.settle();
        }
        self.desired.forced.0 = forced;
        self.is_healing = false;
        self.check_healed();
    }

    fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..10_000 {
            let steps = self.plan();
            let moving = self.map.chains.values().any(|c| c.syncing().chain(c.leaving()).next().is_some());
            self.sync(true);
            self.check();
            quiet = if steps == 0 && !moving { quiet + 1 } else { 0 };
            if quiet == 2 {
                break;
            }
        }
        assert_eq!(quiet, 2, "the plans do not converge");
    }

    fn check_healed(&self) {
        let keeps = |b: &&wire::map::BrickInfo| !self.desired.draining.contains(&b.id);
        let wanted = usize::from(self.map.replicas);
        let usable = self.map.bricks.values().filter(keeps).count();
        let hosts: BTreeSet<_> = self.map.bricks.values().filter(keeps).map(|b| b.host.clone()).collect();
        for chain in self.map.chains.values() {
            assert!(chain.members.iter().all(|m| m.state == ReplicaState::Serving), "{chain:?}");
            assert_eq!(chain.members.len(), wanted, "{chain:?}");
            if usable < wanted {
                continue;
            }
            assert!(chain.serving().all(|b| !self.desired.draining.contains(&b)), "{chain:?}");
            let distinct_hosts: BTreeSet<_> =
                chain.serving().map(|b| self.map.bricks[&b].host.clone()).collect();
            assert!(distinct_hosts.len() == wanted.min(hosts.len()), "{chain:?} of {hosts:?}");
        }
    }
}

/// Checks the invariants of [`super::plan`].
#[test]
fn histories_keep_every_copy() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let all = 0..number("BRICKYARD_HISTORIES").unwrap_or(100);
    let seeds = number("BRICKYARD_SEED").map_or(all, |seed| seed..seed + 1);
    for seed in seeds {
        let history = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            for round in 0..3 {
                for _ in 0..150 {
                    world.fault();
                    world.check();
                }
                world.heal();
                if round == 1 {
                    world.desired.draining.clear();
                    world.desired.forced.clear();
                    world.desired.rebalancing = true;
                    world.heal();
                }
            }
        });
        assert!(history.is_ok(), "BRICKYARD_SEED={seed} repeats it");
    }
}

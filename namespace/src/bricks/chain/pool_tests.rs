//! Tests the rules of pools and placement groups, singly and in seeded histories of a cluster with four pools. A failure
//! prints its seed, and `BRICKYARD_SEED` repeats it.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use wire::fuzz::Random;
use wire::id::{BrickId, ChainId, PoolId};
use wire::map::{ClusterMap, Code, PoolRecord, Redundancy};
use wire::meta::{DesiredState, PoolRejection, RepairObstacle};

use super::plan::{Facts, Plan, apply_step, plan};
use super::plan_tests::{brick, bricks, cluster, facts};
use super::pools::{Copies, check_fit};
use super::tables::{Choice, Forms};
use super::{died, groups, growth, pools, replaced, returned, sync_done, tables};

pub fn coded(data: u8, parity: u8, per_host: u8) -> Redundancy {
    Redundancy::Coded { code: Code { data, parity }, per_host }
}

/// Adds a pool with the chains that are due.
pub fn add_pool(map: &mut ClusterMap, disks: Option<&str>, redundancy: Redundancy) -> PoolId {
    let id = PoolId(map.pools.last.0 + 1);
    map.pools.last = id;
    map.pools.records.insert(id, PoolRecord::new(id, format!("p{id}"), disks.map(str::to_owned), redundancy));
    grow(map, &DesiredState::new(1));
    id
}

fn grow(map: &mut ClusterMap, desired: &DesiredState) {
    for pool in map.all_pools().map(|pool| pool.id).collect::<Vec<_>>() {
        let due = growth::due(map, pool, desired);
        growth::create(map, pool, &due, Forms::Both);
    }
    map.verify().unwrap();
}

/// So many hosts with so many bricks each.
fn hosts(count: u32, each: u32) -> Vec<u32> {
    (0..count * each).map(|brick| brick / each).collect()
}

/// A cluster, the planner's other input, and an oracle of the data.
struct World {
    map: ClusterMap,
    desired: DesiredState,
    facts: Facts,
    /// The replicas that have all data of their chain.
    complete: BTreeSet<(ChainId, BrickId)>,
}

impl World {
    fn new(map: ClusterMap) -> World {
        let mut world =
            World { facts: facts(&map), map, desired: DesiredState::new(1), complete: BTreeSet::new() };
        world.note_new_chains(&BTreeSet::new());
        world
    }

    /// A new chain is empty, and thus complete.
    fn note_new_chains(&mut self, known: &BTreeSet<ChainId>) {
        for chain in self.map.chains.values().filter(|chain| !known.contains(&chain.id)) {
            self.complete.extend(chain.members.iter().map(|replica| (chain.id, replica.brick)));
            self.facts.sizes.insert(chain.id, u64::from(chain.id.0 % 3) << 28);
        }
    }

    fn grow(&mut self) {
        let known = self.map.chains.keys().copied().collect();
        grow(&mut self.map, &self.desired);
        self.note_new_chains(&known);
    }

    fn die(&mut self, brick: BrickId) {
        self.map.bricks.get_mut(&brick).unwrap().alive = false;
        for chain in self.map.chains.values_mut() {
            died(chain, &[brick]);
        }
    }

    fn come_back(&mut self, brick: BrickId) {
        self.map.bricks.get_mut(&brick).unwrap().alive = true;
        self.facts.lost.remove(&brick);
        for chain in self.map.chains.values_mut() {
            returned(chain, brick);
        }
    }

    /// Replaces a disk, unless that loses data outside the pools with one copy.
    fn replace(&mut self, brick: BrickId) {
        let map = &self.map;
        let is_scratch = |pool| map.pool(pool).unwrap().redundancy == Redundancy::Copies(1);
        if map
            .chains
            .values()
            .any(|chain| !is_scratch(chain.id.pool()) && pools::loses_data(map, chain, brick))
        {
            return;
        }
        let lost = pools::lost_with(map, brick);
        pools::lose(&mut self.map, &lost);
        for chain in self.map.chains.values_mut() {
            replaced(chain, brick);
        }
        self.complete.retain(|(_, holder)| *holder != brick);
        self.map.bricks.get_mut(&brick).unwrap().alive = true;
        self.facts.lost.remove(&brick);
        self.grow();
    }

    /// The hosts whose loss a chain or its group survives, up to the number that its pool is meant for.
    fn hosts_survived(&self, chain: ChainId) -> Option<u8> {
        let map = &self.map;
        let tolerance = match map.pool(chain.pool())?.redundancy.code() {
            Some(code) => {
                let heads = map.group_of(chain)?.0.chains.iter().filter_map(|id| map.chains[id].head());
                map.tolerance_of(heads, code.data)?.hosts
            }
            None => map.tolerance_of(map.chains[&chain].serving(), 1)?.hosts.min(map.replicas_of(chain) - 1),
        };
        Some(tolerance)
    }

    /// Applies one plan, of which every step must fit.
    fn plan(&mut self) -> Plan {
        self.facts.having_map =
            self.map.bricks.values().filter(|info| info.alive).map(|info| info.id).collect();
        let planned = plan(&self.map, &self.desired, &self.facts);
        for step in &planned.rebuilds {
            assert!(groups::fits(&self.map, &self.desired, *step), "{step:?}");
            groups::apply(&mut self.map, *step);
        }
        for step in &planned.steps {
            let mut chain = self.map.chains[&step.chain()].clone();
            let is_forced = chain.serving().any(|brick| self.desired.forced.contains(&brick));
            let before = self.hosts_survived(chain.id);
            assert!(apply_step(&self.map, &mut chain, &self.desired, &BTreeSet::new(), step), "{step:?}");
            self.map.chains.insert(chain.id, chain);
            assert!(is_forced || self.hosts_survived(step.chain()) >= before, "{step:?} cost a host");
        }
        let map = &self.map;
        self.complete
            .retain(|(chain, brick)| map.chains.get(chain).is_some_and(|c| c.state_of(*brick).is_some()));
        planned
    }

    /// Finishes those resyncs and rebuilds that `is_chosen`. Returns whether there was any to finish.
    fn work(&mut self, mut is_chosen: impl FnMut() -> bool) -> bool {
        let mut has_worked = false;
        for chain in self.map.chains.values_mut() {
            let (syncing, epoch) = (chain.syncing().next(), chain.epoch);
            if let Some(brick) = syncing.filter(|_| is_chosen()) {
                has_worked |= sync_done(chain, epoch, brick).unwrap();
                self.complete.insert((chain.id, brick));
            }
        }
        for group in self.map.pools.groups.clone().values() {
            for (position, new) in &group.rebuilds {
                let can_decode =
                    groups::can_decode(&self.map, (self.map.group(group.id).unwrap(), *position));
                if let Some(brick) = self.map.chains[new].head().filter(|_| can_decode && is_chosen()) {
                    assert!(groups::can_finish(&self.map, *new));
                    groups::finish(&mut self.map, *new);
                    assert!(self.map.group(group.id).unwrap().epoch > group.epoch);
                    has_worked |= self.complete.insert((*new, brick));
                }
            }
        }
        has_worked
    }

    /// Plans and works until nothing is left to do. Returns the last plan.
    fn settle(&mut self) -> Plan {
        for _ in 0..2000 {
            let planned = self.plan();
            self.check(false);
            if !self.work(|| true) && planned.steps.is_empty() && planned.rebuilds.is_empty() {
                return planned;
            }
        }
        panic!("the plans do not converge");
    }

    fn check(&self, with_limits: bool) {
        let map = &self.map;
        map.verify().unwrap();
        let filling: BTreeSet<_> =
            map.pools.groups.values().flat_map(|group| group.rebuilds.values()).collect();
        for chain in map.chains.values().filter(|chain| !filling.contains(&chain.id)) {
            assert!(chain.with_all().all(|brick| self.complete.contains(&(chain.id, brick))), "{chain:?}");
            assert!(chain.is_lost() || chain.with_all().next().is_some(), "{chain:?}");
        }
        for group in map.pools.groups.values() {
            let Redundancy::Coded { code, per_host } = map.pool(group.id.pool()).unwrap().redundancy else {
                panic!()
            };
            assert!(group.chains.iter().filter(|chain| !map.is_lost(**chain)).count() >= code.data.into());
            let (mut used, mut by_host) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<u8>>::new());
            for (position, chain) in group.positions() {
                for replica in &map.chains[&chain].members {
                    assert!(used.insert(replica.brick), "two chains of {group:?} share a brick");
                    by_host.entry(&map.bricks[&replica.brick].host).or_default().insert(position);
                }
            }
            assert!(!with_limits || by_host.values().all(|on| on.len() <= per_host.into()), "{by_host:?}");
        }
    }

    /// Checks that every chain has exactly its replicas, on the right bricks.
    fn check_healthy(&self) {
        self.check(true);
        let map = &self.map;
        assert!(map.pools.groups.values().all(|group| group.is_whole(map)));
        for chain in map.chains.values().filter(|chain| !chain.is_lost()) {
            let wanted = usize::from(map.replicas_of(chain.id));
            let hosts: BTreeSet<_> = chain.serving().map(|brick| &map.bricks[&brick].host).collect();
            assert_eq!((chain.members.len(), hosts.len()), (wanted, wanted), "{chain:?}");
            let fits = |brick| map.accepts(chain.id.pool(), brick) && !self.desired.draining.contains(&brick);
            assert!(chain.serving().all(fits), "{chain:?}");
        }
    }
}

/// Four hosts with an SSD and two hard disks each. The coded pool has a spare brick on every host, or a spare host.
fn history(seed: u64) {
    let mut rng = Random(seed);
    let mut map = bricks(&hosts(4, 3), 2);
    let class = |brick: &BrickId| if brick.0.is_multiple_of(3) { "ssd" } else { "hdd" }.to_owned();
    map.pools.disk_classes = map.bricks.keys().map(|brick| (*brick, class(brick))).collect();
    let home = add_pool(&mut map, Some("ssd"), Redundancy::Copies(2));
    add_pool(&mut map, None, Redundancy::Copies(1));
    add_pool(
        &mut map,
        Some("hdd"),
        [coded(4, 2, 2), coded(2, 1, 1), coded(2, 2, 1), coded(2, 2, 2)][rng.index(4)],
    );
    let mut world = World::new(map);
    for _ in 0..60 {
        let chosen = BrickId(rng.index(world.map.bricks.len()) as u32);
        match (rng.index(12), world.map.is_alive(chosen)) {
            (0..=2, true) => world.die(chosen),
            (0..=3, false) => world.come_back(chosen),
            (4..=8, false) => drop(world.facts.lost.insert(chosen)),
            (9.., false) => world.replace(chosen),
            (3, true) => world.desired.draining = [chosen].into(),
            (4, true) => world.desired.rebalancing ^= true,
            (5, true) => {
                let copies = Redundancy::Copies(1 + rng.index(3) as u8);
                world.map.pools.records.get_mut(&home).unwrap().redundancy = copies;
            }
            (6, true) if world.map.bricks.len() < 14 => {
                let id = BrickId(world.map.bricks.len() as u32);
                world.map.bricks.insert(id, brick(id.0, rng.index(5) as u32));
                world.map.pools.disk_classes.insert(id, "hdd".to_owned());
                world.facts.space = facts(&world.map).space;
                world.grow();
            }
            (7, true) => world.map.pools.default_disks = rng.one_in(2).then(|| "hdd".to_owned()),
            _ => {}
        }
        world.plan();
        world.check(true);
        world.work(|| rng.one_in(3));
        world.check(true);
    }
    for id in world.map.bricks.values().filter(|info| !info.alive).map(|info| info.id).collect::<Vec<_>>() {
        world.come_back(id);
    }
    assert_eq!(world.settle().stuck, []);
    world.check_healthy();
}

#[test]
fn histories_keep_every_group() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let all = 0..number("BRICKYARD_HISTORIES").unwrap_or(10);
    for seed in number("BRICKYARD_SEED").map_or(all, |seed| seed..seed + 1) {
        assert!(std::panic::catch_unwind(|| history(seed)).is_ok(), "BRICKYARD_SEED={seed} repeats it");
    }
}

/// The limit of two fragments on a host allows moves that cost the groups their second host.
#[test]
fn group_keeps_more_hosts_than_its_limit_demands() {
    let mut map = bricks(&hosts(6, 1), 1);
    let pool = add_pool(&mut map, None, coded(4, 2, 2));
    map.bricks.extend([6, 7].map(|id| (BrickId(id), brick(id, id - 6))));
    let mut world = World::new(map);
    let hosts = |world: &World| world.map.tolerance(pool).unwrap().hosts;
    world.desired.rebalancing = true;
    assert!(world.settle().even);
    assert!(hosts(&world) == 2 && world.map.chains_of(BrickId(6)).any(|chain| chain.id.pool() == pool));

    world.desired.rebalancing = false;
    world.desired.draining.insert(BrickId(5));
    assert_eq!(world.settle().stuck.len(), world.map.groups_in(pool).count());
    world.desired.forced.insert(BrickId(5));
    assert_eq!(world.settle().stuck, []);
    assert_eq!(hosts(&world), 1);
    world.check_healthy();
}

#[test]
fn new_groups_are_even() {
    for (count, each, redundancy) in [(6, 1, coded(4, 2, 1)), (3, 4, coded(4, 2, 2)), (12, 4, coded(8, 3, 1))]
    {
        let mut map = bricks(&hosts(count, each), 2);
        let (pool, code) = (add_pool(&mut map, None, redundancy), redundancy.code().unwrap());
        for id in map.bricks.keys() {
            let places = map.chains_of(*id).filter_map(|chain| map.group_of(chain.id));
            let (data, parity): (Vec<_>, Vec<_>) = places.partition(|(_, position)| *position < code.data);
            assert!((data.len() + parity.len()).abs_diff(groups::GROUPS_PER_BRICK) <= 1, "brick {id}");
            let fair = groups::GROUPS_PER_BRICK * usize::from(code.parity) / code.width();
            assert!(parity.len().abs_diff(fair) <= 2, "brick {id} has parity in {} groups", parity.len());
        }
        assert!(growth::due(&map, pool, &DesiredState::new(1)).is_empty());
        World::new(map).check_healthy();
    }
}

#[test]
fn pool_needs_its_bricks_and_hosts() {
    let mut map = bricks(&hosts(3, 2), 2);
    map.pools.disk_classes.insert(BrickId(0), "ssd".to_owned());
    let mut check = |disks, redundancy| {
        let id = add_pool(&mut map, disks, redundancy);
        check_fit(&map, &map.pool(id).unwrap(), Copies::Apart, |_| true)
    };
    assert_eq!(check(None, coded(4, 2, 2)), Ok(()));
    assert_eq!(check(None, Redundancy::Copies(3)), Ok(()));
    let few_hosts = check(None, coded(4, 2, 1));
    assert!(matches!(few_hosts, Err(PoolRejection::TooFewHosts { needed: 6, hosts: 3, found: 3, .. })));
    assert!(matches!(
        check(None, coded(5, 2, 2)),
        Err(PoolRejection::TooFewBricks { needed: 7, found: 6, .. })
    ));
    let text = check(Some("ssd"), Redundancy::Copies(2)).unwrap_err().to_string();
    assert_eq!(text, "the pool p5 needs 2 bricks of the disk class ssd, and would have 1");
}

#[test]
fn rebuild_waits_for_a_brick_and_ends_when_the_old_one_returns() {
    let mut map = bricks(&hosts(3, 1), 2);
    let pool = add_pool(&mut map, None, coded(2, 1, 1));
    let mut world = World::new(map);
    let rebuilds = |world: &World| world.map.groups_in(pool).map(|group| group.rebuilds.len()).sum::<usize>();
    world.die(BrickId(0));
    world.facts.lost.insert(BrickId(0));
    let stuck: Vec<_> = world.plan().stuck.into_iter().filter(|(chain, _)| chain.pool() == pool).collect();
    assert!(stuck.len() == 8 && stuck.iter().all(|(_, why)| *why == RepairObstacle::NoBrick), "{stuck:?}");
    for (id, host, begun) in [(3, 1, 0), (4, 0, 8)] {
        world.map.bricks.insert(BrickId(id), brick(id, host));
        world.facts.space = facts(&world.map).space;
        world.plan();
        assert_eq!(rebuilds(&world), begun, "with a spare brick on host {host}");
    }
    world.come_back(BrickId(0));
    world.plan();
    assert_eq!((rebuilds(&world), world.map.chains_in(pool).count()), (0, 24));
}

#[test]
fn group_beyond_repair_gets_new_chains() {
    let mut map = bricks(&hosts(3, 1), 1);
    let pool = add_pool(&mut map, None, coded(2, 1, 1));
    let lost: Vec<_> = map.chains_in(pool).filter(|c| c.head() != Some(BrickId(0))).map(|c| c.id).collect();
    pools::lose(&mut map, &lost);
    let mut world = World::new(map);
    assert_eq!([world.plan().rebuilds.len(), world.plan().rebuilds.len()], [8, 8]);
}

#[test]
fn lower_limit_spreads_groups_over_new_hosts() {
    let mut map = bricks(&hosts(1, 3), 1);
    let pool = add_pool(&mut map, None, coded(2, 1, 3));
    map.bricks.extend([3, 4].map(|id| (BrickId(id), brick(id, id))));
    map.pools.records.get_mut(&pool).unwrap().redundancy = coded(2, 1, 1);
    let mut world = World::new(map);
    assert_eq!(world.map.tolerance(pool).unwrap().hosts, 0);
    world.settle();
    world.check_healthy();
    assert_eq!(world.map.tolerance(pool).unwrap().hosts, 1);
}

#[test]
fn dead_scratch_chains_get_no_new_files() {
    let mut map = cluster(&hosts(3, 1), 2);
    let all = map.chains.keys().copied().collect();
    tables::make(&mut map, &all, Forms::Both);
    let pool = add_pool(&mut map, None, Redundancy::Copies(1));
    let mut world = World::new(map);
    let first = world.map.pool(pool).unwrap().current.unwrap();
    let open =
        |world: &World, pool| tables::open(&world.map, &world.map.pool(pool).unwrap(), &world.facts.space);
    world.die(BrickId(1));
    assert_eq!(tables::choose(&world.map, &open(&world, PoolId::DEFAULT), Forms::Both), Choice::Stay);
    let served = open(&world, pool);
    assert!(served.len() == 8 && served.iter().all(|chain| world.map.is_served(*chain)));
    tables::make(&mut world.map, &served, Forms::Both);
    world.come_back(BrickId(1));
    assert_eq!(tables::choose(&world.map, &open(&world, pool), Forms::Both), Choice::Use(first));
}

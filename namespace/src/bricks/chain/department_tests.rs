//! Runs the planner on 12 servers with 12 disks of 18 TB each, which join one by one and are then filled.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{BrickId, ChainId, PoolId};
use wire::map::ClusterMap;
use wire::meta::{DesiredState, RepairObstacle};

use super::plan::{Facts, Space, apply_step, is_uneven, plan, too_full_to_repair};
use super::plan_tests::{brick, bricks};
use super::tables::Forms;
use super::{died, growth, is_settled, sync_done};
use crate::command::bricks::ChainStep;

const SERVERS: u32 = 12;
const DISKS: u32 = 12;
const DISK_BYTES: u64 = 18_000_000_000_000;

#[derive(Clone)]
struct Department {
    map: ClusterMap,
    desired: DesiredState,
    sizes: BTreeMap<ChainId, u64>,
    lost: BTreeSet<BrickId>,
}

impl Department {
    /// Adds the servers. After each, the leader does what it does when the bricks have been quiet.
    fn build(copies: u8) -> Department {
        let mut site = Department {
            map: bricks(&[], copies),
            desired: DesiredState::new(0),
            sizes: BTreeMap::new(),
            lost: BTreeSet::new(),
        };
        for server in 0..SERVERS {
            for id in server * DISKS..(server + 1) * DISKS {
                site.map.bricks.insert(BrickId(id), brick(id, server));
                let due = growth::due(&site.map, PoolId::DEFAULT, &site.desired);
                growth::create(&mut site.map, PoolId::DEFAULT, &due, Forms::Both);
            }
            if let Some(size) =
                growth::for_large_bricks(&site.map, PoolId::DEFAULT, &site.desired, &site.facts().space)
            {
                let due = growth::up_to(&site.map, &site.desired, size);
                growth::create(&mut site.map, PoolId::DEFAULT, &due, Forms::Both);
            }
            site.rebalance_if_uneven();
            site.assert_even();
        }
        site
    }

    fn facts(&self) -> Facts {
        let size = |chain: ChainId| self.sizes.get(&chain).copied().unwrap_or(0);
        let mut used: BTreeMap<BrickId, u64> = self.map.bricks.keys().map(|brick| (*brick, 0)).collect();
        for chain in self.map.chains.values() {
            chain.serving().for_each(|brick| *used.get_mut(&brick).unwrap() += size(chain.id));
        }
        let space = |used: u64| Space {
            total_bytes: DISK_BYTES,
            free_bytes: DISK_BYTES.checked_sub(used).expect("a disk has overflowed"),
            disk_bytes: DISK_BYTES,
        };
        Facts {
            space: used.into_iter().map(|(brick, used)| (brick, space(used))).collect(),
            sizes: self.map.chains.keys().map(|chain| (*chain, size(*chain))).collect(),
            lost: self.lost.clone(),
            having_map: self.map.bricks.keys().copied().collect(),
            ..Facts::default()
        }
    }

    /// Applies plans until one is empty. Returns the number of copied replicas, and the chains that are stuck.
    fn settle(&mut self) -> (usize, Vec<(ChainId, RepairObstacle)>) {
        let mut copied = 0;
        for _ in 0..10_000 {
            let planned = plan(&self.map, &self.desired, &self.facts());
            if planned.steps.is_empty() {
                return (copied, planned.stuck);
            }
            for step in &planned.steps {
                let mut chain = self.map.chains[&step.chain()].clone();
                assert!(apply_step(&self.map, &mut chain, &self.desired, &BTreeSet::new(), step));
                if let ChainStep::Join { brick, .. } = step {
                    let epoch = chain.epoch;
                    sync_done(&mut chain, epoch, *brick).unwrap();
                    copied += 1;
                }
                self.map.chains.insert(chain.id, chain);
            }
        }
        panic!("the plans do not converge");
    }

    fn rebalance_if_uneven(&mut self) {
        self.settle();
        self.desired.rebalancing =
            is_settled(&self.map) && is_uneven(&self.map, &self.desired, &self.facts());
        self.settle();
        self.desired.rebalancing = false;
    }

    /// New files spread evenly over the chains.
    fn fill(&mut self, percent: u64) {
        let replicas = self.map.chains.len() as u64 * u64::from(self.map.replicas);
        let size = DISK_BYTES / 100 * percent * self.map.bricks.len() as u64 / replicas;
        self.sizes = self.map.chains.keys().map(|chain| (*chain, size)).collect();
    }

    fn lose(&mut self, bricks: impl IntoIterator<Item = u32>) {
        let bricks: Vec<BrickId> = bricks.into_iter().map(BrickId).collect();
        bricks.iter().for_each(|brick| self.map.bricks.get_mut(brick).unwrap().alive = false);
        self.map.chains.values_mut().for_each(|chain| _ = died(chain, &bricks));
        self.lost.extend(bricks);
    }

    fn assert_even(&self) {
        let live = self.map.bricks.keys().filter(|brick| !self.lost.contains(brick));
        let counts: BTreeSet<usize> = live.map(|brick| self.map.chains_of(*brick).count()).collect();
        let (least, most) = (counts.first().unwrap(), counts.last().unwrap());
        assert!(
            *most == 0 || 2 * most < 3 * least,
            "{least} to {most} chains on {} bricks",
            self.map.bricks.len()
        );
    }
}

fn lose_disks_at_88_percent(mut site: Department) {
    site.fill(88);
    site.rebalance_if_uneven();
    assert_eq!(too_full_to_repair(&site.map, &site.desired, &site.facts()), []);
    // The disks are the first, one of the second server, and the last.
    for disk in [0, DISKS, SERVERS * DISKS - 1] {
        let damage = site.map.chains_of(BrickId(disk)).count();
        site.lose([disk]);
        assert_eq!(site.settle(), (damage, Vec::new()), "{} copies, disk {disk}", site.map.replicas);
        assert!(is_settled(&site.map));
        site.assert_even();
    }
    // The data of a whole server does not fit. The repair uses the space that there is, and reports the rest.
    site.lose(5 * DISKS..6 * DISKS);
    let (copied, stuck) = site.settle();
    assert!(copied > 0 && !stuck.is_empty(), "{copied} copied");
    assert!(stuck.iter().all(|(_, why)| matches!(why, RepairObstacle::NoSpace { .. })), "{stuck:?}");
    assert!(site.map.chains.values().all(|chain| chain.head().is_some()));
    site.assert_even();
}

/// The planner also warns when the disks are too full for a repair.
fn lose_a_server_at_80_percent(mut site: Department) {
    site.fill(80);
    site.lose(0..DISKS);
    assert_eq!(site.settle().1, []);
    assert!(is_settled(&site.map));
    site.assert_even();
    let mut facts = site.facts();
    // A brick keeps 5 % free. Chains are smaller with more copies.
    let needed = DISK_BYTES / 20 + site.sizes.values().max().unwrap();
    for (free_bytes, too_full) in [(needed, [].as_slice()), (needed - 1, &[PoolId::DEFAULT])] {
        facts.space.values_mut().for_each(|space| space.free_bytes = free_bytes);
        assert_eq!(too_full_to_repair(&site.map, &site.desired, &facts), too_full);
    }
}

mod slow {
    use super::*;

    #[test]
    fn department_repairs_lost_disks_and_servers() {
        // The soak tier adds three copies.
        let most_copies = if std::env::var_os("BRICKYARD_FULL_SIZE").is_some() { 3 } else { 2 };
        for copies in 2..=most_copies {
            let site = Department::build(copies);
            assert!(wire::codec::encode(&site.map).unwrap().len() < (wire::meta::MAX_MAP_BYTES / 8) as usize);
            lose_disks_at_88_percent(site.clone());
            lose_a_server_at_80_percent(site);
        }
    }
}

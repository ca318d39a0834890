//! A cluster grows one brick at a time, while bricks die, return, fill up and are replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use namespace::bricks::chain::plan::{Facts, Space, plan};
use namespace::bricks::chain::tables;
use namespace::command::{Op, Outcome};
use namespace::context::map_changes::MapChanges;
use namespace::store::{Read, keys};
use wire::frame::MAX_HEADER_BYTES;
use wire::id::{BootId, BrickId, ChainId, Ino, NodeId, StoreId};
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::meta::{BrickRegistration, DesiredState, NewBrick};
use wire::net::Endpoint;

use crate::harness::{ROOT, World};

const DISK_BYTES: u64 = 8 << 40;

struct Growing {
    world: World,
    bricks: Vec<BrickRegistration>,
    full: BTreeSet<BrickId>,
    changes: MapChanges,
    /// The map of a client that gets only changes, and how often it had to get the whole map.
    client: (ClusterMap, usize),
    /// The chains of each file's first chunks, at its creation.
    files: BTreeMap<Ino, Vec<ChainId>>,
}

fn bytes(value: &impl serde::Serialize) -> usize {
    wire::codec::encode(value).unwrap().len()
}

fn chains(layout: FileLayout, map: &ClusterMap) -> Vec<ChainId> {
    (0..16).map(|index| layout.chain(map, index).unwrap()).collect()
}

impl Growing {
    fn new(world: World) -> Growing {
        let client = (world.machine.map().as_ref().clone(), 0);
        let (bricks, full, changes, files) = Default::default();
        Growing { world, bricks, full, changes, client, files }
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.world.machine.map()
    }

    fn op(&mut self, op: Op) -> Outcome {
        let before = self.map();
        let outcome = self.world.op(op).unwrap();
        if self.map().epoch > before.epoch {
            self.changes.record(&before, &self.map());
        }
        outcome
    }

    /// Adds a brick. Each host has two.
    fn join(&mut self) {
        let number = self.bricks.len() as u32;
        let id = (u128::MAX - u128::from(number)).to_be_bytes();
        let (store, node, host) =
            (StoreId(id), NodeId(id), format!("node{:03}.cluster.example", number.div_ceil(2)));
        let endpoint = Endpoint::Tls(format!("[fd00::{number:x}]:7100").parse().unwrap());
        let Outcome::Added(brick) =
            self.op(Op::AddBrick(NewBrick { store, node, host: host.clone(), endpoint }))
        else {
            panic!("brick {number} was not added")
        };
        self.bricks.push(BrickRegistration { brick, store, boot: BootId(u64::MAX), node, host, endpoint });
        self.register(number as usize);
    }

    fn register(&mut self, index: usize) {
        self.bricks[index].boot.0 -= 1;
        self.op(Op::RegisterBrick { brick: self.bricks[index].clone(), survivors: BTreeSet::new() });
    }

    fn die(&mut self, index: usize) {
        self.op(Op::BrickDead { brick: self.bricks[index].brick, boot: self.bricks[index].boot });
    }

    fn finish_resyncs(&mut self) {
        for chain in self.map().chains.values() {
            if let Some(brick) = chain.syncing().next() {
                self.op(Op::SyncDone { chain: chain.id, epoch: chain.epoch, brick });
            }
        }
    }

    fn space(&self) -> BTreeMap<BrickId, Space> {
        let free_bytes = |brick| if self.full.contains(&brick) { 0 } else { DISK_BYTES / 2 };
        let space = |brick| Space { total_bytes: DISK_BYTES, free_bytes: free_bytes(brick), disk_bytes: 0 };
        self.bricks.iter().map(|info| (info.brick, space(info.brick))).collect()
    }

    /// Loses a brick permanently, and lets the planner give its chains other replicas.
    fn lose(&mut self, index: usize) {
        self.die(index);
        let lost = self.bricks[index].brick;
        while self.map().chains_of(lost).next().is_some() {
            let sizes = self.map().chains.keys().map(|chain| (*chain, 1 << 30)).collect();
            let facts = Facts { space: self.space(), sizes, lost: [lost].into(), ..Facts::default() };
            let steps = plan(&self.map(), &DesiredState::new(0), &facts).steps;
            assert!(!steps.is_empty(), "the chains of brick {lost} are stuck");
            self.op(Op::Move(steps));
            self.finish_resyncs();
        }
        assert_eq!(self.op(Op::RemoveBrick { brick: lost, force: false }), Outcome::Done);
    }

    /// Chooses the table as the leader does, and creates a file.
    fn create(&mut self) {
        self.op(Op::SetLayoutChains(tables::open(&self.map(), &self.map().default_pool(), &self.space())));
        let map = self.map();
        let used: BTreeSet<BrickId> = (map.current_table().unwrap().iter())
            .flat_map(|chain| map.chains[chain].members.iter().map(|member| member.brick))
            .collect();
        assert!(used.is_disjoint(&self.full), "a full brick gets new files");
        assert!(used.contains(&self.bricks.last().unwrap().brick), "the new brick gets no new files");
        let file = self.world.file(ROOT, &self.bricks.len().to_string());
        self.files.insert(file, chains(self.world.attr(file).layout, &map));
    }

    /// Brings the client's map up to date. Returns the bytes that were sent for it.
    fn inform_client(&mut self) -> usize {
        let (map, (known, whole)) = (self.world.machine.map(), &mut self.client);
        let Some(changes) = self.changes.since(known.epoch) else {
            (*known, *whole) = (map.as_ref().clone(), *whole + 1);
            return bytes(known);
        };
        *known = known.with_changes(&changes).unwrap();
        assert!(*known == *map);
        bytes(&changes)
    }

    /// Grows to `count` bricks. Returns the bytes that the client was sent for the last one.
    fn grow_to(&mut self, count: usize) -> usize {
        let mut sent = 0;
        while self.bricks.len() < count {
            self.join();
            let newest = self.bricks.len() - 1;
            // Bricks with an odd number fail, and those with an even one fill up.
            match newest {
                0..2 => continue,
                2..20 => {}
                _ if newest % 100 == 51 => self.lose(newest - 10),
                _ if newest % 10 == 3 => {
                    self.die(newest - 10);
                    self.register(newest - 10);
                    self.finish_resyncs();
                }
                _ if newest % 10 == 6 => _ = self.full.insert(BrickId(newest as u32 / 4 * 2)),
                _ if newest % 30 == 8 => _ = self.full.pop_first(),
                _ => {}
            }
            self.create();
            sent = self.inform_client();
        }
        sent
    }

    fn assert_files_are_in_place(&mut self) {
        self.world.reopen();
        for (file, first) in &self.files {
            let layout = self.world.attr(*file).layout;
            assert_eq!(chains(layout, &self.world.machine.map()), *first, "file {file}");
            assert_eq!(chains(layout, &self.client.0), *first, "file {file}, by the client's map");
        }
        self.world.assert_consistent();
    }
}

#[test]
fn map_grows_in_proportion_to_the_bricks() {
    let bricks = std::env::var("BRICKYARD_GROWTH_BRICKS").map_or(300, |text| text.parse().unwrap());
    let mut cluster = Growing::new(World::new());
    cluster.grow_to(bricks / 2);
    let half = bytes(&*cluster.map());
    let sent = cluster.grow_to(bricks);
    let whole = bytes(&*cluster.map());
    println!(
        "the map has {whole} bytes at {bricks} bricks and {half} at half as many; the last change had {sent}"
    );
    assert!(whole * 1000 / (bricks as usize) < MAX_HEADER_BYTES / 2, "{whole} bytes");
    assert!(whole < half * 21 / 10, "{half} bytes have become {whole}");
    assert!(sent < 1024, "{sent} bytes");
    assert!(cluster.client.1 < 5, "the client got {} whole maps", cluster.client.1);
    cluster.assert_files_are_in_place();
}

/// The log of 0.1.0 has no command that allows compact tables, and existing files depend on the tables that it made.
#[test]
fn old_cluster_keeps_its_tables_and_grows() {
    let mut cluster = Growing::new(World::at_version(wire::version::FORMAT_BASE));
    cluster.world.remove(keys::COMPACT_TABLES.to_vec());
    cluster.grow_to(60);
    let old = cluster.map();
    assert_eq!(old.compact_tables.newest(), None);
    cluster.op(Op::AllowCompactTables);
    assert!(cluster.world.store().get(keys::COMPACT_TABLES).unwrap().is_some());
    cluster.grow_to(120);
    assert_eq!(cluster.map().tables, old.tables);
    cluster.assert_files_are_in_place();
}

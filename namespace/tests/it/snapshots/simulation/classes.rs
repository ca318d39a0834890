//! Adds storage classes to the simulation: the leader's scans, workers that convert and rebuild, failing disks, and
//! restores of the namespace.
//!
//! Bricks 0 and 1 have the replicated pools, and never fail. The others have the coded pools.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use namespace::command::bricks::{PoolOp, RebuildStep};
use namespace::command::snapshots::{LayerOp, Placing};
use namespace::command::{Op, Outcome};
use namespace::gates::LEAN_LAYERS;
use namespace::jobs::replicated::{log, walk};
use namespace::store::jobs::{Queue, Segment, assignments};
use namespace::store::layers::{LayerId, owner, sealed, users};
use namespace::tree::replicated::{classes, misplaced};
use wire::chunk::ChunkKey;
use wire::fuzz::Campaign;
use wire::id::{BootId, BrickId, Ino, PoolId, StoreId};
use wire::job::{ConvertTask, Job, JobOutcome, RebuildTask, Task};
use wire::layer::Placement;
use wire::map::{Code, Redundancy};
use wire::meta::conversion::TreeCursor;
use wire::meta::*;
use wire::net::Endpoint;
use wire::status::Status;
use wire::version::Added;

use super::super::bricks::{CHUNK, Data, chunks, layers_of};
use super::super::copy::Tree;
use super::Simulation;
use crate::harness::{ROOT, World, registration};

const HISTORIES: u64 = 6;
const RESTORES: u64 = 4;
const STEPS: usize = 600;
/// The bricks of the coded pools.
pub const CODED_BRICKS: std::ops::Range<u32> = 2..8;
/// The pools, in the order of their creation.
pub const ONE: PoolId = PoolId(1);
pub const SLOW: PoolId = PoolId(2);
pub const ARCHIVE: PoolId = PoolId(3);
/// A cold pool with its age in seconds. Each command takes a second.
type Cold = Option<(&'static str, u64)>;
/// Each class with its pools.
const CLASSES: [(&str, &str, Cold); 4] = [
    ("scratch", "one", None),
    ("home", "default", Some(("archive", 40))),
    ("work", "one", Some(("wide", 20))),
    ("tiered", "default", Some(("slow", 30))),
];

/// What a namespace backup has, and what the model knows at that time.
pub struct Backup {
    world: World,
    contents: BTreeMap<Ino, Data>,
    snapshots: BTreeMap<volume::SnapshotRef, Tree>,
}

impl Simulation {
    pub fn with_classes(seed: u64) -> Self {
        let mut this = Simulation::new(seed);
        let disks = |class: &str| Some(class.to_owned());
        let label = |ids: std::ops::Range<u32>, class| PoolChange::SetDiskClass {
            bricks: ids.map(BrickId).collect(),
            class,
        };
        this.change(label(0..2, disks("ssd")));
        this.change(PoolChange::SetPool {
            name: "default".into(),
            copies: None,
            per_host: None,
            disks: Some(disks("ssd")),
        });
        this.world
            .op(Op::AddBricks(CODED_BRICKS.map(|id| registration(id, 1, Endpoint::Memory(1))).collect()))
            .unwrap();
        this.change(label(CODED_BRICKS, disks("hdd")));
        let coded = |data| Redundancy::Coded { code: Code { data, parity: 2 }, per_host: 1 };
        for (name, class, redundancy) in [
            ("one", "ssd", Redundancy::Copies(1)),
            ("slow", "ssd", Redundancy::Copies(2)),
            ("archive", "hdd", coded(2)),
            ("wide", "hdd", coded(3)),
        ] {
            this.change(PoolChange::CreatePool { name: name.into(), disks: disks(class), redundancy });
        }
        for (name, pool, cold) in CLASSES {
            let cold = cold.map(|(pool, after_s)| (pool.to_owned(), after_s));
            this.change(PoolChange::PutClass {
                name: name.into(),
                pool: pool.into(),
                cold,
                exists: false,
                keep_below: 0.into(),
            });
        }
        this
    }

    #[track_caller]
    fn change(&mut self, change: PoolChange) {
        assert_eq!(self.world.op(Op::Pools(Added(PoolOp::Change(change)))), Ok(Outcome::Done));
    }

    pub fn set_class(&mut self, dir: Ino, class: &str) {
        self.change(PoolChange::SetClass { dir, class: Some(class.to_owned()) });
    }

    fn change_a_class(&mut self) {
        let (dir, class) = (self.place().0, CLASSES[self.random.index(CLASSES.len())].0);
        if self.random.one_in(5) {
            self.change(PoolChange::SetClass { dir, class: None });
        } else {
            self.set_class(dir, class);
        }
    }

    fn maintain(&mut self, op: LayerOp) {
        self.world.op(Op::Layers(Added(op))).unwrap();
    }

    // The leader.

    /// The regular files of a tree.
    pub fn files_below(&self, root: Ino, page: usize) -> Vec<Ino> {
        let (mut files, mut next) = (Vec::new(), Some(TreeCursor::at(root)));
        while let Some(cursor) = next {
            let mut visit = |ino| {
                files.push(ino);
                Ok(ControlFlow::Continue(()))
            };
            // An entry of the list can name a freed inode.
            next = walk::page(self.world.store(), cursor, page, &mut visit).unwrap_or_default();
        }
        files
    }

    /// Takes the next step for the files of a tree, and removes its entry from the list if that has this mark.
    pub fn scan(&mut self, root: Ino, mark: Option<u64>) {
        let files = self.files_below(root, 3);
        if !self.random.one_in(4) {
            files.iter().for_each(|ino| self.release(*ino));
        }
        let open_groups = self.world.machine.map().pools.groups.keys().copied().collect();
        let forgotten = mark.map(|mark| (root, mark)).into_iter().collect();
        self.maintain(LayerOp::Place(Placing { forgotten, files, open_groups, ..Placing::default() }));
    }

    pub fn listed(&self) -> Vec<(Ino, u64)> {
        misplaced::page(self.world.store(), Ino(0), usize::MAX).unwrap()
    }

    pub fn scan_listed(&mut self) {
        self.listed().into_iter().for_each(|(ino, mark)| self.scan(ino, Some(mark)));
    }

    /// Stores a segment of the conversion log. The leader can crash before it `confirms` that.
    pub fn store_segment(&mut self, confirms: bool) -> Option<()> {
        let waiting = log::unlogged(self.world.store(), 3).unwrap();
        let (through, segment) = (waiting.last()?.0, self.random.bits().max(1));
        let previous = self.world.machine.map().pools.last_segment;
        let replacements = waiting.into_iter().map(|(_, replacement)| replacement).collect();
        self.bricks.segments.insert(segment, Segment { previous, stored_at_s: self.world.now, replacements });
        if confirms {
            self.maintain(LayerOp::Logged { segment, previous, through });
        }
        Some(())
    }

    /// Begins and cancels rebuilds as the planner does. The state machine takes the first brick that fits.
    pub fn plan_rebuilds(&mut self) {
        let (map, mut steps) = (self.world.machine.map(), Vec::new());
        for group in map.pools.groups.values() {
            for (position, old) in (0u8..).zip(group.chains.iter().copied()) {
                match group.rebuilds.get(&position).copied() {
                    Some(new) if map.is_served(old) || !map.is_served(new) => {
                        steps.push(RebuildStep::Cancel { new })
                    }
                    None if !map.is_served(old) => {
                        steps.extend(CODED_BRICKS.map(|id| RebuildStep::Begin { old, brick: BrickId(id) }));
                    }
                    _ => {}
                }
            }
        }
        if steps.iter().any(|step| matches!(step, RebuildStep::Cancel { .. })) {
            self.count("cancelled rebuild");
        }
        if !steps.is_empty() {
            self.world.op(Op::Pools(Added(PoolOp::Rebuild(steps)))).unwrap();
            self.drop_lost_fragments();
        }
    }

    // The workers.

    /// The conversions and rebuilds that the present worker has.
    pub fn orders(&self) -> Vec<Job> {
        let all = assignments(self.world.store()).unwrap().into_iter();
        all.filter(|job| job.worker == self.worker && job.key.queue != Queue::Merges)
            .map(|job| job.order)
            .collect()
    }

    /// Writes some chunks of a job, or all of them. Returns the report for the latter.
    pub fn copy(&mut self, job: &Job, completes: bool) -> JobOutcome {
        let outcome = match &job.task {
            Task::Convert(task) => self.convert(task, completes),
            Task::Rebuild(task) => self.rebuild(*task, completes),
            Task::Merge(_) | Task::Prune(_) => panic!("{job:?}"),
        };
        self.drop_lost_fragments();
        outcome
    }

    pub fn finish(&mut self, job: &Job) {
        let outcome = self.copy(job, true);
        let is_done = matches!(outcome, JobOutcome::Done { .. });
        let event = match (&job.task, self.report(self.worker, job.id, outcome)) {
            (_, FsReply::Superseded) => "discarded result",
            _ if !is_done => "failure",
            (Task::Convert(task), _) if task.to.limit > 0 => "conversion of an upper layer",
            (Task::Convert(task), _) if task.layers.len() > 1 => "conversion of several layers",
            (Task::Convert(ConvertTask { to, .. }), _) if matches!(to.placement, Placement::Coded(_)) => {
                "coding"
            }
            (Task::Convert(_), _) => "replication",
            _ => "rebuild",
        };
        self.count(event);
        self.drop_lost_fragments();
    }

    pub fn finish_all(&mut self) {
        self.assign();
        self.orders().iter().for_each(|job| self.finish(job));
    }

    fn convert(&mut self, task: &ConvertTask, completes: bool) -> JobOutcome {
        let map = self.world.machine.map();
        // The sources of an obsolete job can be gone.
        if task.layers.iter().any(|layer| owner(self.world.store(), layer.data).unwrap().is_none()) {
            return JobOutcome::Failed("a source is gone".into());
        }
        let covered: Vec<_> =
            (0..chunks(task.size)).map(|index| self.bricks.covered(&task.layers, index)).collect();
        self.bricks.place(task.to);
        let Placement::Coded(layout) = task.to.placement else {
            for (index, value) in (0..).zip(covered) {
                if let Some(value) = value.filter(|_| completes || self.random.one_in(2)) {
                    self.bricks.chunks.insert((task.to.data, index), value);
                }
            }
            return JobOutcome::Done { allocated_bytes: task.size };
        };
        assert_eq!((layout.size, task.to.limit, task.layers.last().unwrap().limit), (task.size, 0, 0));
        let content: Data = covered.into_iter().map(Option::unwrap_or_default).collect();
        for index in 0..layout.chunks() {
            let (stripe, position) = layout.code.fragment_of(index);
            let chain = map.group(layout.group_of(stripe)).unwrap().chains[position];
            if !map.is_served(chain) {
                return JobOutcome::Failed("a brick is down".into());
            } else if completes || self.random.one_in(2) {
                self.bricks.fragments.insert((task.to.data, index, chain), content.clone());
            }
        }
        let is_counted = |value: &&u8| **value > 0 || map.version() < LEAN_LAYERS;
        JobOutcome::Done { allocated_bytes: content.iter().filter(is_counted).count().max(1) as u64 * CHUNK }
    }

    fn rebuild(&mut self, task: RebuildTask, completes: bool) -> JobOutcome {
        let map = self.world.machine.map();
        if !map.is_served(task.chain) {
            return JobOutcome::Failed("the new chain is down".into());
        }
        let (group, mut stripes) = (map.group(task.group).unwrap(), BTreeMap::new());
        let code = map.pool(group.id.pool()).unwrap().redundancy.code().unwrap();
        for ((data, index, chain), content) in &self.bricks.fragments {
            if group.chains.contains(chain) && map.is_served(*chain) && *chain != task.chain {
                stripes.entry((*data, code.fragment_of(*index).0)).or_insert((0, content.clone())).0 += 1;
            }
        }
        let mut data = Vec::new();
        for ((layer, stripe), (fragments, content)) in stripes {
            // The bricks may be freeing a layer without an owner.
            if fragments < code.data || owner(self.world.store(), layer).unwrap().is_none() {
                data.push(layer);
            } else if completes || self.random.one_in(2) {
                self.bricks
                    .fragments
                    .insert((layer, code.chunk_of(stripe, task.position.into()), task.chain), content);
            }
        }
        data.dedup();
        if data.is_empty() {
            JobOutcome::Done { allocated_bytes: 0 }
        } else {
            JobOutcome::Undecodable { data, more: false }
        }
    }

    // The faults.

    fn drop_lost_fragments(&mut self) {
        let map = self.world.machine.map();
        self.bricks.fragments.retain(|(.., chain), _| !map.is_lost(*chain));
    }

    pub fn stop_brick(&mut self, brick: BrickId) {
        let boot = self.world.machine.map().bricks[&brick].boot;
        self.world.op(Op::BricksDead(vec![(brick, boot)])).unwrap();
    }

    /// Starts a brick, with its old disk or with a new one.
    pub fn start_brick(&mut self, brick: BrickId, has_new_disk: bool) {
        let known = self.world.machine.map().bricks[&brick].clone();
        let store =
            if has_new_disk { StoreId(u128::from(self.random.bits()).to_le_bytes()) } else { known.store };
        let (boot, old) = (BootId(known.boot.0 + 1), registration(brick.0, 1, known.endpoint));
        let brick = BrickRegistration { store, boot, ..old };
        let reply = self.world.op(Op::RegisterBrick { brick, survivors: BTreeSet::new() });
        assert!(matches!(reply, Ok(_) | Err(Status::OnlyDisk)), "{reply:?}");
        self.drop_lost_fragments();
    }

    /// Stops or starts a brick. Every group keeps enough chains to be read.
    fn fail_or_start_brick(&mut self) {
        let (map, brick) = (self.world.machine.map(), BrickId(self.pick(CODED_BRICKS).unwrap()));
        let mut groups = map.chains_of(brick).filter_map(|chain| map.group_of(chain.id));
        if !map.is_alive(brick) {
            let has_new_disk = self.random.one_in(2);
            self.start_brick(brick, has_new_disk);
        } else if groups.all(|(group, _)| group.serving(&map) + 1 >= group.chains.len()) {
            self.stop_brick(brick);
        }
    }

    /// A new leader counts every grace from its own start.
    pub fn crash_leader(&mut self) {
        self.world.reopen();
        let nonce = self.random.bits();
        self.world.op(Op::BeginTerm(nonce)).unwrap();
        self.reserved.clear();
        self.grace = Default::default();
    }

    pub fn back_up(&self) -> Backup {
        Backup {
            world: crate::rollback::copy(&self.world),
            contents: self.contents.clone(),
            snapshots: self.snapshots.clone(),
        }
    }

    /// Restores the namespace, and does what the leader does when the bricks report their map.
    pub fn restore(&mut self, backup: Backup) {
        let newest = self.world.machine.map();
        self.world = World { now: self.world.now, seq: self.world.seq, ..backup.world };
        (self.contents, self.snapshots) = (backup.contents, backup.snapshots);
        self.lists.clear();
        self.leased.clear();
        self.crash_leader();
        let known = log::last_segment(self.world.store()).unwrap();
        let previous = |id: &u64| self.bricks.segments.get(id).map(|segment| segment.previous);
        let ids = std::iter::successors(Some(newest.pools.last_segment), previous);
        for segment in ids.take_while(|id| *id != known).collect::<Vec<_>>().into_iter().rev() {
            let replacements = self.bricks.segments[&segment].replacements.clone();
            println!("replaying {replacements:?}");
            // A new leader can repeat a segment.
            for _ in 0..=self.random.below(2) {
                self.maintain(LayerOp::Replay { segment, replacements: replacements.clone() });
            }
            self.count("replay");
        }
        self.world.op(Op::Adopt(Box::new(newest.as_ref().clone()))).unwrap();
        (self.world.session, self.worker) = (self.world.open_session(1), self.world.open_session(2));
    }

    /// One piece of the work that changes no file.
    fn class_step(&mut self) -> Option<()> {
        match self.random.below(100) {
            0..6 => self.change_a_class(),
            6..18 => self.scan(ROOT, None),
            18..30 => self.pick(self.listed()).map(|(ino, mark)| self.scan(ino, Some(mark)))?,
            30..41 => self.assign(),
            41..44 => self.work(true)?,
            44..64 => self.pick(self.orders()).map(|job| self.finish(&job))?,
            64..68 => self.orders().iter().for_each(|job| self.finish(job)),
            68..73 => self.pick(self.orders()).map(|job| drop(self.copy(&job, false)))?,
            73..75 => {
                let job = self.pick(self.orders())?;
                self.report(self.worker, job.id, JobOutcome::Failed("no space".into()));
            }
            75..87 => {
                let confirms = !self.random.one_in(5);
                self.store_segment(confirms)?;
            }
            87..93 => self.plan_rebuilds(),
            93..99 => self.fail_or_start_brick(),
            _ => self.crash_leader(),
        }
        Some(())
    }

    pub fn free_space(&mut self) {
        self.pass_time();
        for _ in self.numbers(b"g") {
            self.compact();
        }
        self.run_truncations();
    }

    /// Takes a backup, converts and frees for a while, and restores the backup.
    fn lose_the_namespace(&mut self) {
        self.leased.keys().copied().collect::<Vec<_>>().into_iter().for_each(|ino| self.release(ino));
        self.free_space();
        let backup = self.back_up();
        for step in 1..=90 {
            self.class_step();
            if step % 15 == 0 {
                self.free_space();
            }
        }
        self.free_unused_layers();
        self.restore(backup);
    }

    /// Takes a backup, lets all kinds of work continue, and restores the backup.
    fn lose_changes(&mut self, steps: usize) {
        let backup = self.back_up();
        self.changed = self.leased.keys().copied().chain(self.late.iter().map(|late| late.0)).collect();
        for step in 1..=steps {
            self.any_step();
            if step % 15 == 0 {
                self.free_space();
            }
        }
        if self.random.one_in(2) {
            self.converge(true);
        }
        self.free_unused_layers();
        let kept = self.snapshots.clone();
        self.late.clear();
        self.restore(backup);
        self.drop_lost_changes(&kept);
    }

    fn any_step(&mut self) {
        if self.random.one_in(3) {
            self.class_step();
        } else {
            self.step();
        }
    }

    // The checks.

    /// Every chain that is not lost has all its fragments of the layers in use, so any m further bricks can fail.
    pub fn verify_fragments(&self) {
        let (store, map) = (self.world.store(), self.world.machine.map());
        for id in self.numbers(b"l").into_iter().map(LayerId) {
            let layer = sealed(store, id).unwrap().unwrap();
            let Placement::Coded(layout) = layer.placement else { continue };
            for index in (0..layout.chunks()).filter(|_| !users(store, id, 1).unwrap().is_empty()) {
                let (stripe, position) = layout.code.fragment_of(index);
                let chain = map.group(layout.group_of(stripe)).unwrap().chains[position];
                let is_there = self.bricks.fragments.contains_key(&(layer.data, index, chain));
                assert!(is_there || map.is_lost(chain), "chain {chain} lacks fragment {index} of {layer:?}");
            }
        }
    }

    /// The pools of a file's layers, from the top.
    pub fn pools_of(&mut self, ino: Ino) -> Vec<PoolId> {
        layers_of(&self.reader(None).file(ino)).iter().map(|layer| layer.placement.pool()).collect()
    }

    /// Ends the faults, and runs the background work until none is left. Only a `full` one walks the whole tree.
    pub fn converge(&mut self, full: bool) {
        self.leased.keys().copied().collect::<Vec<_>>().into_iter().for_each(|ino| self.release(ino));
        let map = self.world.machine.map();
        CODED_BRICKS.map(BrickId).filter(|id| !map.is_alive(*id)).for_each(|id| self.start_brick(id, false));
        for _ in 0..200 {
            self.numbers(b"O").into_iter().for_each(|ino| self.reclaim(Ino(ino)));
            self.plan_rebuilds();
            self.finish_all();
            while self.work(true).is_some() {}
            while self.store_segment(true).is_some() {}
            while self.prune(usize::MAX).is_some() {}
            self.free_space();
            let map = self.world.machine.map();
            let is_whole = map.pools.groups.values().all(|group| group.is_whole(&map));
            self.scan_listed();
            if full {
                self.scan(ROOT, None);
            }
            if is_whole
                && [b"O", b"T", b"x", b"g", b"j", b"r", b"y", b"z"]
                    .iter()
                    .all(|tag| self.numbers(*tag).is_empty())
            {
                self.verify_fragments();
                return self.verify_data();
            }
        }
        panic!("the background work does not end");
    }

    /// The files with one link outside a trash, each with its class.
    fn classes_of_files(&mut self) -> Vec<(FileState, Class)> {
        let settings = classes::read(self.world.store()).unwrap();
        let mut files = Vec::new();
        for ino in self.files_below(ROOT, 100) {
            let file = self.reader(None).file(ino);
            if file.attr.nlink == 1 && !self.world.paths(&[ino])[0].contains("/.trash/") {
                files.push((file, classes::of_inode(self.world.store(), &settings, ino).unwrap()));
            }
        }
        files
    }

    /// Checks that no file has data in a pool with fewer copies than its class.
    fn verify_redundancy(&mut self) {
        for (file, class) in self.classes_of_files() {
            let is_weak = self.pools_of(file.attr.ino).contains(&ONE) || file.attr.layout.pool() == ONE;
            assert!(!is_weak || class.pool == ONE, "{file:?} in {class:?}");
        }
    }

    /// Checks that old files that share nothing are entirely in their class's last pool, and that nothing has leaked.
    pub fn verify_final_places(&mut self) {
        let (map, mut needed) = (self.world.machine.map(), BTreeSet::new());
        for (FileState { attr, .. }, class) in self.classes_of_files() {
            assert_eq!(attr.layout.pool(), class.pool);
            let (pools, is_dense) = (self.pools_of(attr.ino), attr.allocated_bytes >= attr.size / 2);
            let is_coded = |pool| map.pool(pool).unwrap().redundancy.code().is_some();
            match class.cold.map(|cold| cold.pool) {
                Some(cold) if attr.size >= 1 << 20 && (is_dense || !is_coded(cold)) => {
                    assert_eq!(pools, [cold], "{attr:?}")
                }
                _ => {
                    assert!(pools.iter().all(|pool| class.uses(*pool)), "{attr:?} has {pools:?} in {class:?}")
                }
            }
        }
        for ino in self.contents.keys().copied().collect::<Vec<_>>() {
            needed.extend(layers_of(&self.reader(None).file(ino)).iter().map(|layer| layer.data));
        }
        let stored =
            self.bricks.chunks.keys().map(|key| key.0).chain(self.bricks.fragments.keys().map(|key| key.0));
        assert_eq!(stored.into_iter().find(|data| !needed.contains(data)), None, "chunks have leaked");
        assert_eq!(
            self.numbers(b"a").into_iter().find(|data| !needed.contains(&Ino(*data))),
            None,
            "a layer has leaked"
        );
        self.world.assert_consistent();
    }

    /// Frees what only a lost state has known.
    pub fn free_lost(&mut self) {
        self.world.op(Op::FreeLost).unwrap();
        self.collect();
        let fragments =
            self.bricks.fragments.keys().map(|(ino, index, _)| ChunkKey { ino: *ino, index: *index });
        self.world.op(Op::Collect(fragments.collect())).unwrap();
    }

    /// Lets all files become cold, deletes the snapshots and empties the clones.
    pub fn wind_down_classes(&mut self) {
        while let Some(snapshot) = self.any_snapshot() {
            self.delete_snapshot(snapshot);
        }
        self.converge(false);
        while let Some(ino) = self.sharing_file() {
            self.empty(ino);
            self.converge(false);
        }
        self.world.now += 1000;
        self.converge(true);
        self.verify_final_places();
    }
}

/// 1. Every live file, clone and snapshot equals its copy after every step, also through a list from within the grace.
/// 2. Every layer in use has all its fragments, on all chains that are not lost.
/// 3. A restored namespace reads the files as they were.
/// 4. The list of misplaced inodes alone gives every file the copies of its class.
/// 5. When the faults stop, every file gets into its class, every group becomes whole, and nothing has leaked.
#[test]
fn files_survive_conversions_and_rebuilds() {
    let (mut campaign, mut events) = (Campaign::new(HISTORIES), BTreeMap::new());
    while campaign.next_round() {
        let mut simulation = Simulation::with_classes(campaign.below(u64::MAX));
        simulation.events = events;
        simulation.set_class(simulation.roots[0], "home");
        simulation.set_class(simulation.roots[1], "scratch");
        let restore_at = simulation.random.index(2 * STEPS);
        for step in 1..=STEPS {
            if step == restore_at {
                simulation.lose_the_namespace();
            } else {
                simulation.any_step();
            }
            simulation.verify_data();
            simulation.verify_fragments();
            if step % 50 == 0 || step == restore_at {
                simulation.verify_all();
            }
        }
        if (1..=STEPS).contains(&restore_at) {
            simulation.free_lost();
        }
        simulation.converge(false);
        simulation.verify_redundancy();
        simulation.verify_all();
        simulation.wind_down_classes();
        events = simulation.events;
    }
    for event in
        ["coding", "replication", "conversion of several layers", "rebuild", "failure", "clone", "merge"]
    {
        assert!(events.contains_key(event), "no history has had a {event}: {events:?}");
    }
    println!("{events:?}");
}

/// After the restore of a backup, every file that has not changed since and every snapshot equals its copy, whatever the
/// lost state has written, converted and merged.
#[test]
fn restore_keeps_unchanged_files_and_snapshots() {
    let (mut campaign, mut events) = (Campaign::new(RESTORES), BTreeMap::new());
    while campaign.next_round() {
        let mut simulation = Simulation::with_classes(campaign.below(u64::MAX));
        simulation.events = events;
        simulation.set_class(simulation.roots[0], "home");
        simulation.set_class(simulation.roots[1], "scratch");
        for _ in 0..2 {
            for _ in 0..200 {
                simulation.any_step();
                simulation.verify_data();
            }
            simulation.verify_all();
            simulation.lose_changes(campaign.below(120) as usize);
        }
        simulation.verify_data();
        simulation.verify_all();
        events = simulation.events;
    }
    assert!(events.contains_key("replay"), "no history has had a replay: {events:?}");
}

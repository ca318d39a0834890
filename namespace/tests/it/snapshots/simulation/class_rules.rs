//! Single rules of conversions and rebuilds, and a crash at each of their steps.

use namespace::command::bricks::PoolOp;
use namespace::command::snapshots::LayerOp;
use namespace::command::{Op, Outcome};
use namespace::jobs::replicated::rebuilds;
use namespace::store::jobs::Work;
use wire::id::{BrickId, ChainId, Ino, PoolId};
use wire::layer::Placement;
use wire::meta::volume::{SnapshotQuery, SnapshotRef};
use wire::meta::*;
use wire::version::Added;

use super::super::bricks::{CHUNK, layers_of};
use super::super::clone_file;
use super::Simulation;
use super::classes::{ARCHIVE, ONE, SLOW};
use crate::harness::{ROOT, file_state, name, truncation};

const DEFAULT: PoolId = PoolId::DEFAULT;

/// A simulation with the directories `home` and `scratch` in its volume, which have those classes.
pub fn site() -> (Simulation, Ino, Ino) {
    site_of(Simulation::with_classes(1))
}

fn site_of(mut site: Simulation) -> (Simulation, Ino, Ino) {
    let [home, scratch] = ["home", "scratch"].map(|class| {
        let dir = site.world.mkdir(site.roots[0], class);
        site.set_class(dir, class);
        dir
    });
    site.scan_listed();
    (site, home, scratch)
}

impl Simulation {
    /// A closed file of three chunks.
    pub fn file(&mut self, dir: Ino, text: &str) -> Ino {
        let ino = self.world.file(dir, text);
        self.contents.insert(ino, Vec::new());
        (0..3).for_each(|index| self.write_chunk(ino, index, 1 + index as u8));
        self.release(ino);
        ino
    }

    pub fn coded_file(&mut self, home: Ino) -> Ino {
        let ino = self.file(home, "f");
        self.cool();
        assert_eq!(self.pools_of(ino), [ARCHIVE]);
        ino
    }

    pub fn cool(&mut self) {
        self.world.now += 1000;
        self.converge(true);
    }

    pub fn clone_into(&mut self, from: Ino, dir: Ino, text: &str) -> Option<Ino> {
        let (to, len) = (self.world.file(dir, text), self.world.attr(from).size);
        let is_made = self.world.fs(clone_file(from, None, to, len)).unwrap() != FsReply::Superseded;
        self.contents.insert(to, if is_made { self.contents[&from].clone() } else { Vec::new() });
        is_made.then_some(to)
    }

    pub fn keep_snapshot(&mut self) -> SnapshotRef {
        self.take_snapshot();
        *self.snapshots.keys().next_back().unwrap()
    }

    fn pools_in(&mut self, snapshot: SnapshotRef, ino: Ino) -> Vec<PoolId> {
        let file = file_state(self.world.read_in(snapshot, ino, SnapshotQuery::Layers));
        file.layers.iter().map(|layer| layer.placement.pool()).collect()
    }

    /// The chains of a coded file's first stripe, each with its brick.
    fn first_group(&mut self, ino: Ino) -> Vec<(ChainId, BrickId)> {
        let (file, map) = (self.reader(None).file(ino), self.world.machine.map());
        let Placement::Coded(layout) = layers_of(&file).last().unwrap().placement else { panic!("{file:?}") };
        let chains = map.group(layout.group_of(0)).unwrap().chains.iter();
        chains.map(|id| (*id, map.chains[id].members[0].brick)).collect()
    }

    /// Changes the size below which the class `tiered` keeps files in the pool `default`.
    fn keep_below(&mut self, bytes: u64) -> Outcome {
        let change = PoolChange::PutClass {
            name: "tiered".into(),
            pool: "default".into(),
            cold: Some(("slow".into(), 30)),
            exists: true,
            keep_below: bytes.into(),
        };
        self.world.op(Op::Pools(Added(PoolOp::Change(change)))).unwrap()
    }

    fn lose_brick(&mut self, brick: BrickId) {
        self.world.op(Op::Pools(Added(PoolOp::Change(PoolChange::LoseData(brick))))).unwrap();
    }
}

#[test]
fn conversion_changes_no_attribute_and_no_usage() {
    let (mut site, home, _) = site();
    let (file, small, sparse) =
        (site.file(home, "f"), site.world.written_file(home, "small", 5000), site.file(home, "sparse"));
    site.write_chunk(sparse, 20, 9);
    site.release(sparse);
    let observe = |site: &mut Simulation| {
        let usage = site.world.fs(FsRequest::GetQuota(QuotaOf::Dir(home)));
        let FileState { attr, versions, .. } = site.reader(None).file(file);
        (Attr { layered: false.into(), written: Default::default(), ..attr }, versions, usage)
    };
    let before = observe(&mut site);
    site.cool();
    assert_eq!([file, small, sparse].map(|ino| site.pools_of(ino)), [[ARCHIVE], [DEFAULT], [DEFAULT]]);
    assert_eq!(observe(&mut site), before);
    site.set_class(home, "tiered");
    site.cool();
    assert_eq!([file, small, sparse].map(|ino| site.pools_of(ino)), [[SLOW], [SLOW], [SLOW]]);
}

#[test]
fn small_files_stay_in_the_pool_for_new_data() {
    let (mut site, home, _) = site();
    site.set_class(home, "tiered");
    assert_eq!(site.keep_below(4 * CHUNK), Outcome::Done);
    site.world.reopen();
    let files = ["small", "grown"].map(|text| site.file(home, text));
    let [_, grown] = files;
    let pools = |site: &mut Simulation| files.map(|ino| site.pools_of(ino));
    site.cool();
    assert_eq!(pools(&mut site), [[DEFAULT], [DEFAULT]]);

    site.write_chunk(grown, 3, 9);
    site.cool();
    assert_eq!(pools(&mut site), [[DEFAULT], [SLOW]], "a file of exactly that size is not small");
    site.lease(grown);
    let then = truncation(3 * CHUNK, site.world.at());
    site.flush(grown, |empty| Flush { then, ..empty });
    site.contents.get_mut(&grown).unwrap().truncate(3);
    site.cool();
    assert_eq!(pools(&mut site), [[DEFAULT], [DEFAULT]], "a truncated file returns");

    assert_eq!(site.keep_below(0), Outcome::Done);
    site.converge(false);
    assert_eq!(pools(&mut site), [[SLOW], [SLOW]]);
    assert_eq!(site.keep_below(4 * CHUNK), Outcome::Done);
    site.converge(false);
    assert_eq!(pools(&mut site), [[DEFAULT], [DEFAULT]], "a new rule fetches cold files back");
    site.verify_all();
}

#[test]
fn large_clone_takes_no_data_of_a_small_file_to_the_cold_pool() {
    let (mut site, home, _) = site();
    site.set_class(home, "tiered");
    assert_eq!(site.keep_below(4 * CHUNK), Outcome::Done);
    let small = site.file(home, "small");
    let large = site.clone_into(small, home, "large").unwrap();
    site.write_chunk(large, 5, 9);
    site.cool();
    assert_eq!([small, large].map(|ino| site.pools_of(ino)), [vec![DEFAULT], vec![SLOW, DEFAULT]]);
}

#[test]
fn coding_keeps_holes_out_of_the_usage() {
    let (mut site, home, _) = site();
    let [first, ..] = code_sparse_clones(&mut site, home, [4, 4, 5, 4]);
    let holes = wire::layer::Holes { ranges: (3 * CHUNK..4 * CHUNK).into(), is_exact: true };
    assert_eq!(*site.reader(None).file(first).holes, holes);
}

/// The log of release 0.3.0 is replayed.
#[test]
fn filled_holes_count_as_used() {
    let (mut site, home, _) = site_of(Simulation::with_classes(7));
    code_sparse_clones(&mut site, home, [5, 5, 6, 5]);
}

/// Codes a file with a hole, two clones and a snapshot. The files must then use so many chunks.
fn code_sparse_clones(site: &mut Simulation, home: Ino, expected: [u64; 4]) -> [Ino; 4] {
    let file = site.file(home, "f");
    site.write_chunk(file, 4, 9);
    site.release(file);
    let [same, longer] = ["a", "b"].map(|text| site.clone_into(file, home, text).unwrap());
    site.write_chunk(longer, 7, 9);
    site.release(longer);
    let snapshot = site.keep_snapshot();
    site.world.now += 1000;
    site.scan(file, None);
    site.finish_all();
    assert_eq!(site.pools_of(file), [ARCHIVE]);
    let restored = site.world.file(home, "restored");
    site.world.fs(clone_file(file, Some(snapshot), restored, 5 * CHUNK)).unwrap();
    let files = [file, same, longer, restored];
    assert_eq!(files.map(|ino| site.world.attr(ino).allocated_bytes / CHUNK), expected);
    site.verify_all();
    files
}

#[test]
fn coded_layer_is_rewritten_with_its_cold_upper_layer() {
    let (mut site, home, _) = site();
    let file = site.coded_file(home);
    let snapshot = site.keep_snapshot();
    site.write_chunk(file, 1, 50);
    site.cool();
    assert_eq!(site.pools_of(file), [DEFAULT, ARCHIVE], "the snapshot needs the lower layer");
    site.delete_snapshot(snapshot);
    site.cool();
    assert_eq!(site.pools_of(file), [ARCHIVE]);
    site.lease(file);
    let then = truncation(CHUNK, site.world.at());
    site.flush(file, |empty| Flush { then, ..empty });
    site.contents.get_mut(&file).unwrap().truncate(1);
    site.release(file);
    site.free_space();
    site.scan(file, None);
    site.finish_all();
    assert_eq!(site.pools_of(file), [DEFAULT], "the limit has hidden most of the coded layer");
    site.wind_down_classes();
}

#[test]
fn writer_during_a_conversion_gets_a_layer_in_the_new_class() {
    let (mut site, home, scratch) = site();
    let file = site.file(scratch, "f");
    site.world.rename((scratch, "f"), (home, "f"), RenameMode::Replace).unwrap();
    site.scan_listed();
    site.assign();
    site.write_chunk(file, 1, 50);
    assert_eq!(site.pools_of(file), [DEFAULT, ONE]);
    site.finish_all();
    assert_eq!(site.pools_of(file), [DEFAULT, DEFAULT]);
    site.converge(false);
    assert_eq!(site.pools_of(file), [DEFAULT]);
}

#[test]
fn move_to_another_class_is_noted() {
    let (mut site, home, scratch) = site();
    let (dir, near) = (site.world.mkdir(scratch, "dir"), site.world.mkdir(scratch, "near"));
    let (file, inner, empty) = (site.file(scratch, "f"), site.file(dir, "f"), site.world.file(dir, "empty"));
    site.world.rename((scratch, "f"), (near, "f"), RenameMode::Replace).unwrap();
    assert_eq!(site.listed(), []);
    site.world.rename((near, "f"), (home, "f"), RenameMode::Replace).unwrap();
    site.world.rename((scratch, "dir"), (home, "dir"), RenameMode::Replace).unwrap();
    assert!(site.listed().iter().map(|entry| entry.0).eq([dir, file]));
    site.converge(false);
    assert_eq!([file, inner, empty].map(|ino| site.pools_of(ino)), [[DEFAULT]; 3]);

    site.world.enable_trash(site.roots[0]);
    let removed = site.file(scratch, "removed");
    site.world.unlink(scratch, "removed").unwrap();
    site.converge(true);
    assert_eq!(site.pools_of(removed), [ONE], "a file in the trash stays where it is");
}

#[test]
fn link_in_a_weaker_class_converts_nothing() {
    let (mut site, home, scratch) = site();
    let ino = site.file(home, "f");
    site.world.fs(FsRequest::Link { ino, parent: scratch, name: name("f"), checked: None.into() }).unwrap();
    site.converge(true);
    assert!(!site.pools_of(ino).contains(&ONE));
    site.world.unlink(home, "f").unwrap();
    site.converge(true);
    assert_eq!(site.pools_of(ino), [ONE]);
}

#[test]
fn clone_across_classes_is_declined() {
    let (mut site, home, scratch) = site();
    let (weak, outside) = (site.file(scratch, "f"), site.roots[1]);
    assert_eq!(site.clone_into(weak, home, "a"), None);
    site.world.rename((scratch, "f"), (home, "f"), RenameMode::Replace).unwrap();
    site.scan_listed();
    assert_eq!(site.clone_into(weak, home, "b"), None, "the source still has one copy");
    site.finish_all();
    site.world.now += 1000;
    site.scan(weak, None);
    assert_eq!(site.clone_into(weak, outside, "c"), None, "the source is moving to a pool of another class");
    let clone = site.clone_into(weak, home, "d").unwrap();
    site.converge(false);
    assert_eq!(site.pools_of(clone), [ARCHIVE]);
}

#[test]
fn clone_in_another_class_gets_its_own_copy() {
    let (mut site, home, scratch) = site();
    let file = site.file(scratch, "f");
    let [moved, stays] = ["a", "b"].map(|text| site.clone_into(file, scratch, text).unwrap());
    site.world.rename((scratch, "a"), (home, "a"), RenameMode::Replace).unwrap();
    site.converge(false);
    assert_eq!([file, moved, stays].map(|ino| site.pools_of(ino)), [[ONE], [DEFAULT], [ONE]]);
    site.set_class(scratch, "tiered");
    site.cool();
    let [first, second] = [file, stays].map(|ino| layers_of(&site.reader(None).file(ino)));
    assert_eq!((first[0].placement.pool(), &first), (SLOW, &second), "clones of one class keep sharing");
}

#[test]
fn snapshot_keeps_its_copies() {
    let (mut site, home, scratch) = site();
    let (down, up) = (site.file(home, "down"), site.file(scratch, "up"));
    let snapshot = site.keep_snapshot();
    site.world.rename((home, "down"), (scratch, "down"), RenameMode::Replace).unwrap();
    site.world.rename((scratch, "up"), (home, "up"), RenameMode::Replace).unwrap();
    site.converge(false);
    assert_eq!([down, up].map(|ino| site.pools_of(ino)), [[ONE], [DEFAULT]]);
    assert_eq!([down, up].map(|ino| site.pools_in(snapshot, ino)), [[DEFAULT]; 2]);
    site.verify_all();
}

#[test]
fn walk_visits_each_file_once() {
    let (mut site, home, scratch) = site();
    let (deep, _empty) = (site.world.mkdir(home, "deep"), site.world.mkdir(home, "e"));
    let files = [(home, "a"), (deep, "a"), (deep, "b"), (home, "z"), (scratch, "a")]
        .map(|(dir, text)| site.world.file(dir, text));
    for page in [1, 2, 100] {
        assert_eq!(site.files_below(ROOT, page), files);
    }
    assert_eq!(site.files_below(files[1], 1), files[1..2]);
}

#[test]
fn rebuild_waits_for_disks_that_can_return() {
    let (mut site, home, _) = site();
    let file = site.coded_file(home);
    let [(old, first), (_, second), (damaged, _), _] = site.first_group(file)[..] else { panic!() };
    site.bricks.fragments.retain(|(.., chain), _| *chain != damaged);
    site.stop_brick(first);
    site.plan_rebuilds();
    site.stop_brick(second);
    site.finish_all();
    let waiting = rebuilds::all(site.world.store(), &site.world.machine.map()).unwrap();
    let is_stuck = |rebuild: &rebuilds::Rebuild| {
        matches!(rebuild.record.work, Work::Rebuild { undecodable_layers: 1, .. })
    };
    assert_eq!(waiting.iter().filter(|rebuild| is_stuck(rebuild)).count(), 1);
    site.lose_brick(first);
    site.finish_all();
    assert!(site.world.machine.map().chains.contains_key(&old), "the second disk can still return");
    site.start_brick(second, false);
    site.finish_all();
    assert!(!site.world.machine.map().chains.contains_key(&old));
    site.world.op(Op::Layers(Added(LayerOp::Refill(damaged)))).unwrap();
    site.converge(false);
}

#[test]
fn groups_become_whole_after_their_data_is_given_up() {
    let (mut site, home, _) = site();
    let file = site.coded_file(home);
    let lost: Vec<BrickId> = site.first_group(file)[..3].iter().map(|(_, brick)| *brick).collect();
    for brick in &lost {
        site.stop_brick(*brick);
        site.lose_brick(*brick);
    }
    lost.into_iter().for_each(|brick| site.start_brick(brick, true));
    for _ in 0..4 {
        site.plan_rebuilds();
        site.finish_all();
    }
    let map = site.world.machine.map();
    assert!(map.pools.groups.values().all(|group| group.is_whole(&map)));
    // The new chains keep their jobs as long as the damaged file has its layer.
    site.empty(file);
    site.converge(false);
    assert_eq!(site.numbers(b"j"), [0u64; 0]);
}

/// The code is 2+2. With two lost disks, a third fragment is missing on a disk that stays.
#[test]
fn chains_that_take_their_positions_incomplete_keep_their_jobs() {
    for lost_disks in [2, 3] {
        let (mut site, home, _) = site();
        let file = site.coded_file(home);
        let old = site.first_group(file);
        site.bricks.fragments.retain(|(.., chain), _| *chain != old[2].0);
        for (_, brick) in &old[..lost_disks] {
            site.stop_brick(*brick);
            site.lose_brick(*brick);
        }
        old[..lost_disks].iter().for_each(|(_, brick)| site.start_brick(*brick, true));
        for _ in 0..4 {
            site.plan_rebuilds();
            site.finish_all();
        }
        let map = site.world.machine.map();
        assert!(map.pools.groups.values().all(|group| group.is_whole(&map)));
        let incomplete = rebuilds::incomplete(site.world.store(), &map).unwrap();
        assert!(site.first_group(file)[..lost_disks].iter().all(|(new, _)| incomplete.contains(new)));

        site.empty(file);
        site.converge(false);
        assert_eq!(rebuilds::incomplete(site.world.store(), &site.world.machine.map()).unwrap(), []);
    }
}

#[test]
fn restored_state_finds_converted_files() {
    let (mut site, home, scratch) = site();
    let (plain, open, rewritten) =
        (site.file(home, "plain"), site.file(home, "open"), site.file(home, "rewritten"));
    let shared = site.file(scratch, "shared");
    let moved = site.clone_into(shared, scratch, "moved").unwrap();
    site.lease(open);
    let backup = site.back_up();
    site.world.rename((scratch, "moved"), (home, "moved"), RenameMode::Replace).unwrap();
    site.cool();
    site.write_chunk(rewritten, 0, 1);
    site.write_chunk(shared, 0, 1);
    site.cool();
    site.set_class(home, "tiered");
    site.cool();
    assert!(site.bricks.chunks_of(plain).is_empty(), "the backup names freed chunks");
    site.restore(backup);
    site.verify_data();
    assert_eq!([plain, open, rewritten, moved].map(|ino| site.pools_of(ino)), [[SLOW]; 4]);
    site.free_lost();
    site.wind_down_classes();
}

/// The backup has a running conversion, and the file has left that conversion's layer to a snapshot or to nobody.
#[test]
fn replay_follows_the_layer_and_not_the_file() {
    for has_snapshot in [true, false] {
        let (mut site, home, scratch) = site();
        let file = site.file(scratch, "f");
        let other = has_snapshot.then(|| site.clone_into(file, scratch, "other").unwrap());
        site.world.rename((scratch, "f"), (home, "f"), RenameMode::Replace).unwrap();
        site.scan_listed();
        site.assign();
        if let Some(other) = other {
            // The lost state merges this write into the shared layer, after the snapshot has got the copy.
            site.write_chunk(other, 1, 50);
            site.keep_snapshot();
        }
        site.empty(file);
        site.write_chunk(file, 0, 60);
        site.release(file);
        let backup = site.back_up();
        site.finish_all();
        site.converge(false);
        site.restore(backup);
        site.verify_data();
        site.verify_all();
    }
}

/// The backup has a finished conversion that is not in the log yet. A clone has since replaced the copy.
#[test]
fn replay_skips_what_the_backup_has() {
    let (mut site, home, scratch) = site();
    let (file, source) = (site.file(scratch, "f"), site.file(home, "source"));
    site.world.rename((scratch, "f"), (home, "f"), RenameMode::Replace).unwrap();
    site.scan(file, None);
    site.finish_all();
    site.free_space();
    site.free_space();
    site.empty(file);
    site.release(file);
    site.world.fs(clone_file(source, None, file, 3 * CHUNK)).unwrap();
    site.contents.insert(file, site.contents[&source].clone());
    site.verify_data();
    let backup = site.back_up();
    site.converge(false);
    site.restore(backup);
    site.verify_data();
}

/// What fails between two steps.
#[derive(Debug, Clone, Copy)]
enum Crash {
    Leader,
    Worker,
    Brick,
    Disk,
    /// The namespace is lost after the last step, and its backup is from this one.
    Namespace,
}

/// The steps of a conversion or a rebuild.
const STEPS: [fn(&mut Simulation); 9] = [
    |site| {
        site.scan(ROOT, None);
        site.plan_rebuilds();
    },
    |site| site.assign(),
    |site| site.orders().iter().for_each(|job| drop(site.copy(job, false))),
    |site| site.orders().iter().for_each(|job| drop(site.copy(job, true))),
    |site| site.orders().iter().for_each(|job| site.finish(job)),
    |site| _ = site.store_segment(false),
    |site| while site.store_segment(true).is_some() {},
    |site| site.free_space(),
    |site| site.free_space(),
];

/// Runs the steps once for each crash before each of them. `prepare` returns a brick of the coded pools.
fn crash_at_every_step(prepare: fn(&mut Simulation, Ino, Ino) -> BrickId) {
    let (mut prepared, home, scratch) = site();
    let victim = prepare(&mut prepared, home, scratch);
    for crash in [Crash::Leader, Crash::Worker, Crash::Brick, Crash::Disk, Crash::Namespace] {
        for at in 0..STEPS.len() {
            println!("{crash:?} before step {at}");
            let (mut site, mut backup) = (prepared.fork(), None);
            for (number, step) in STEPS.iter().enumerate() {
                match crash {
                    _ if number != at => {}
                    Crash::Leader => site.crash_leader(),
                    Crash::Worker => site.worker = site.world.open_session(2),
                    Crash::Brick => site.stop_brick(victim),
                    Crash::Disk => {
                        site.stop_brick(victim);
                        site.start_brick(victim, true);
                    }
                    Crash::Namespace => backup = Some(site.back_up()),
                }
                step(&mut site);
                site.verify_data();
                site.verify_fragments();
            }
            if let Some(backup) = backup {
                site.restore(backup);
                site.free_lost();
            }
            site.verify_data();
            site.verify_all();
            site.wind_down_classes();
        }
    }
}

#[test]
fn conversion_survives_a_crash_at_every_step() {
    crash_at_every_step(|site, home, scratch| {
        let (cold, moved) = (site.file(home, "cold"), site.file(scratch, "moved"));
        site.clone_into(cold, home, "clone").unwrap();
        site.clone_into(moved, scratch, "stays").unwrap();
        site.keep_snapshot();
        site.world.now += 1000;
        site.world.rename((scratch, "moved"), (home, "moved"), RenameMode::Replace).unwrap();
        let mut trial = site.fork();
        trial.scan(cold, None);
        trial.finish_all();
        trial.first_group(cold)[0].1
    });
}

#[test]
fn rebuild_survives_a_crash_at_every_step() {
    crash_at_every_step(|site, home, _| {
        let file = site.coded_file(home);
        site.clone_into(file, home, "clone").unwrap();
        site.keep_snapshot();
        let group = site.first_group(file);
        site.stop_brick(group[0].1);
        group[1].1
    });
}

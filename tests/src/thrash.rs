//! Thrashing a cluster: six bricks on six hosts under real programs while everything goes wrong that may.
//!
//! Programs: fsx, fio with verification, tar and diff, SQLite, a writer that remembers every file whose
//! fsync returned, and one that takes and deletes snapshots of them all. Files that are unchanged for a few seconds are converted to
//! a 3+2 pool meanwhile. Faults, one at a time and from a seed: kill -9, SIGSTOP for 3 s and 30 s, a cable pulled, a slow
//! link, a full disk, flipped blocks, a replaced disk, the leader of three members of the namespace killed, and a brick drained while
//! another one and the leader are killed. Afterwards everything is healed, and then it must hold that
//!
//! 1. no program has ever seen a wrong byte or an error, except for an unsynced write that a full disk has refused;
//! 2. everything that was acknowledged by fsync, and every committed transaction, is there;
//! 3. every chain gets all its copies back, and `brickyard check --data-too` finds them identical;
//! 4. every snapshot has the files that were synced before it and a whole database, and has never changed;
//! 5. every file reaches its class, and a snapshot's checksums survive that too.
//!
//! On [model hardware](Hardware) the faults are the same. The deadlines for healing are longer, and a round of fsx is shorter.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::classes::Administered;
use crate::disks::{self, Filler};
use crate::expected::{CORRUPTION, EVICTION, FAILED_DISK, FULL_DISK, OUTAGE};
use crate::hardware::Hardware;
use crate::logs::Log;
use crate::run::{Run, need};
use crate::seed::{self, Rng};
use crate::snapshots::{self, Checksums};
use crate::{HostCluster, Shape, kernel, suites, wait};

const BRICKS: usize = 6;
/// Of the namespace, beside the first one.
const MORE_MEMBERS: usize = 2;
/// The size of one brick's disk, unless the hardware has another.
const DISK_MIB: u64 = 2048;
/// How long the cluster may take to have all copies again after a fault.
const HEAL_LIMIT: Duration = Duration::from_secs(180);
/// How long one command of a program may take. On a hard disk each of its requests waits for the seeks of all programs.
const COMMAND_LIMIT: Duration = Duration::from_secs(600);
/// So many faults there are in any case, however slowly this machine heals.
const LEAST_FAULTS: u64 = 3;
/// Files the writer remembers; older ones are removed again.
const PROMISES: usize = 200;
/// Longest file of the writer.
const PROMISE_BYTES: u64 = 3_000_000;
/// More files than there are chains.
const TOUCHES: u32 = 64;
/// Bytes flipped at a time.
const FLIPS: u64 = 12;
/// The time between two snapshots. A deleted one keeps its data for minutes, so more would fill the disks.
const SNAPSHOT_EVERY: Duration = Duration::from_secs(15);
/// The oldest snapshot is deleted when there are more.
const SNAPSHOTS: usize = 2;
/// With this among the omitted faults, the cluster has only its default pool.
const CLASSES: &str = "classes";
/// A drain and a rebuild need a brick outside the group.
const ARCHIVE: &str = "pool create archive --code 3+2";
const CLASS: &str = "class create aging --pool default --cold archive --after 5s";
/// The directories whose files are overwritten in place. A snapshot's checksums cover them.
const OVERWRITTEN: [&str; 2] = ["fsx", "sqlite"];

/// What was done.
#[derive(Debug, Default)]
pub struct Report {
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Rounds of each program.
    pub rounds: BTreeMap<&'static str, u64>,
    /// Rounds that ended because a disk was full.
    pub out_of_space: u64,
    /// Files compared at the end.
    pub promises_kept: u64,
    /// Those of them that were erasure-coded.
    pub promises_coded: u64,
    /// Those that were coded when the faults began, and when they ended.
    pub coded_during_faults: [u64; 2],
    /// Chains of fragments that were lost with a disk and rebuilt.
    pub chains_rebuilt: u64,
    /// Snapshots taken.
    pub snapshots_taken: u64,
    /// Longest time from a fault's end until every chain had all copies.
    pub longest_heal: Duration,
}

/// What all threads share.
#[derive(Debug)]
struct Scene {
    /// The volume in which all programs work.
    dir: PathBuf,
    /// Its snapshots, oldest first.
    snapshots: Mutex<VecDeque<Snapshot>>,
    snapshots_taken: AtomicU64,
    has_classes: bool,
    /// The length of a round of fsx.
    fsx_operations: u64,
    stop: AtomicBool,
    /// A disk is full, or was a moment ago.
    tight: AtomicBool,
    /// How often that came about: a round that saw one may end after it.
    times_tight: AtomicU64,
    out_of_space: AtomicU64,
}

impl Scene {
    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn snapshots(&self) -> std::sync::MutexGuard<'_, VecDeque<Snapshot>> {
        self.snapshots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets pass what a full disk excuses.
    fn judge(&self, what: &str, excused: bool, done: Result<()>) -> Result<bool> {
        match done {
            Ok(()) => Ok(true),
            Err(error) => {
                let text = format!("{error:#}").to_lowercase();
                // The last is what SQLite makes of it when it comes out of fsync.
                let full = [
                    "no space left",
                    "os error 28",
                    "enospc",
                    "storagefull",
                    "disk is full",
                    "disk i/o error",
                ];
                if excused && full.iter().any(|word| text.contains(word)) {
                    self.out_of_space.fetch_add(1, Ordering::Relaxed);
                    return Ok(false);
                }
                Err(error.context(what.to_owned()))
            }
        }
    }
}

/// A file of which every byte is promised.
#[derive(Debug, Clone)]
struct Promise {
    path: PathBuf,
    pattern: u64,
    length: usize,
}

impl Promise {
    /// Writes it, in pieces of many sizes, and has it made durable.
    fn make(&self, rng: &mut Rng) -> Result<()> {
        let file = File::create(&self.path)?;
        let content = seed::bytes(self.pattern, 0, self.length);
        let mut at = 0;
        while at < content.len() {
            let step = (rng.between(1, 300_000) as usize).min(content.len() - at);
            file.write_all_at(&content[at..at + step], at as u64)?;
            at += step;
        }
        Ok(file.sync_all()?)
    }

    fn check(&self) -> Result<()> {
        let actual = read_from_bricks(&self.path)?;
        ensure!(
            actual.len() == self.length,
            "{} has {} bytes, not {}",
            self.path.display(),
            actual.len(),
            self.length
        );
        let expected = seed::bytes(self.pattern, 0, self.length);
        if let Some(at) = actual.iter().zip(&expected).position(|(a, b)| a != b) {
            let wrong: Vec<usize> = (at..self.length).filter(|at| actual[*at] != expected[*at]).collect();
            let zeros = wrong.iter().filter(|at| actual[**at] == 0).count();
            // Another member may be asked then.
            let again: Vec<bool> =
                (0..4).map(|_| read_from_bricks(&self.path).is_ok_and(|now| now == expected)).collect();
            bail!(
                "{} (inode {}, {} bytes) is wrong at byte {at}: {} bytes up to byte {}, {zeros} of them zeros; \
                 right when read again: {again:?}",
                self.path.display(),
                std::fs::metadata(&self.path)?.ino(),
                self.length,
                wrong.len(),
                wrong.last().unwrap_or(&at)
            );
        }
        Ok(())
    }
}

/// A file's content past the kernel's memory.
fn read_from_bricks(path: &Path) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
    let opened = File::options().read(true).custom_flags(direct).open(path);
    opened
        .and_then(|mut file| file.read_to_end(&mut content))
        .with_context(|| format!("cannot read {}", path.display()))?;
    Ok(content)
}

type Promises = Arc<Mutex<Vec<Promise>>>;

fn promised(promises: &Promises) -> std::sync::MutexGuard<'_, Vec<Promise>> {
    promises.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A snapshot, and what it has to show.
#[derive(Debug)]
struct Snapshot {
    name: String,
    taken_at: Instant,
    /// Some of the files that were synced before it, with their paths in it.
    promises: Vec<Promise>,
    checksums: Vec<(PathBuf, Checksums)>,
}

impl Snapshot {
    fn take(volume: &Path, name: String, promises: &Promises) -> Result<Snapshot> {
        let mut newest: Vec<Promise> = promised(promises).iter().rev().take(3).cloned().collect();
        let root = snapshots::take(volume, &name)?;
        // The writer removes a file only after it has dropped its promise.
        newest.retain(|promise| promised(promises).iter().any(|kept| kept.path == promise.path));
        for promise in &mut newest {
            promise.path = root.join(promise.path.strip_prefix(volume)?);
        }
        // The programs remove their directories between two rounds.
        let dirs = OVERWRITTEN.iter().map(|dir| root.join(dir)).filter(|dir| dir.exists());
        let checksums = dirs.map(|dir| Checksums::of(&dir).map(|sums| (dir, sums))).collect::<Result<_>>()?;
        if root.join("sqlite").exists() {
            // SQLite rolls a transaction back that the snapshot has interrupted.
            let copy = tempfile::tempdir()?;
            Run::new("cp").arg("-rT").arg(root.join("sqlite")).arg(copy.path()).limit(COMMAND_LIMIT).ok()?;
            sqlite_is_whole(copy.path())?;
        }
        Ok(Snapshot { name, taken_at: Instant::now(), promises: newest, checksums })
    }

    fn check(&self) -> Result<()> {
        self.promises.iter().try_for_each(Promise::check)?;
        self.checksums.iter().try_for_each(|(dir, checksums)| checksums.verify(dir))
    }
}

/// Thrashes for so long, with every kind of fault but those `without`.
pub fn run(duration: Duration, seed: u64, replicas: u32, without: &[String]) -> Result<Report> {
    run_on(Hardware::default(), duration, seed, replicas, without)
}

/// Thrashes a cluster on some hardware. The seed also decides which frames its links lose.
pub fn run_on(
    hardware: Hardware,
    duration: Duration,
    seed: u64,
    replicas: u32,
    without: &[String],
) -> Result<Report> {
    if let Some(unknown) = without.iter().find(|kind| *kind != CLASSES && !KINDS.contains(&kind.as_str())) {
        bail!("there is no fault '{unknown}'; there are: {}, and {CLASSES}", KINDS.join(", "));
    }
    need(&[
        ("fio", "fio"),
        ("sqlite3", "sqlite3"),
        ("mkfs.ext4", "e2fsprogs"),
        ("tar", "tar"),
        ("diff", "diffutils"),
    ])?;
    eprintln!("thrash: seed {seed}, {} s", duration.as_secs());
    let disk_mib = hardware.disk_mib.unwrap_or(DISK_MIB);
    let hardware = Hardware { disk_mib: Some(disk_mib), loss_seed: seed, ..hardware };
    let mut cluster = HostCluster::prepare_on(Shape { bricks: BRICKS, replicas }, hardware)?;
    for number in 0..MORE_MEMBERS {
        cluster.add_member(number)?;
    }
    for number in 0..BRICKS {
        if !hardware.hard_disks {
            disks::give(&cluster, number, disk_mib)?;
        }
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let scene = Arc::new(Scene {
        dir: snapshots::new_volume(cluster.mountpoint(), "thrash")?,
        snapshots: Mutex::default(),
        snapshots_taken: AtomicU64::new(0),
        has_classes: !without.iter().any(|kind| kind == CLASSES),
        fsx_operations: if hardware.has_models() { 300 } else { 1_000 },
        stop: AtomicBool::new(false),
        tight: AtomicBool::new(false),
        times_tight: AtomicU64::new(0),
        out_of_space: AtomicU64::new(0),
    });
    if scene.has_classes {
        cluster.each(&[ARCHIVE, CLASS])?;
        cluster.json("class set aging", Some(&scene.dir))?;
    }
    let promises = Promises::default();
    // Somebody may be at work in the sources themselves.
    let source = cluster.workshop().path().join("source");
    Run::new("cp").arg("-r").arg(env!("CARGO_MANIFEST_DIR")).arg(&source).ok()?;
    let programs = start_programs(&scene, &promises, seed, source, cluster.mount.log().clone());
    let mut report = Report::default();
    let fought = fight(&mut cluster, &scene, &programs, &mut report, (duration, seed), without);
    scene.stop.store(true, Ordering::Relaxed);
    let ended = end_programs(programs, &mut report);
    // Why a program ended says more than that it did.
    if let Err(error) = ended.and(fought) {
        // What the copies look like says where to search.
        let checked = cluster.check_and_repair().map_or_else(|bad| format!("{bad:#}"), |done| done.text());
        return Err(error.context(format!("thrash with seed {seed}; the check says: {checked}")));
    }
    report.out_of_space = scene.out_of_space.load(Ordering::Relaxed);
    report.snapshots_taken = scene.snapshots_taken.load(Ordering::Relaxed);
    if scene.has_classes {
        report.promises_coded = convert_the_rest(&cluster, &scene.dir)
            .with_context(|| format!("converting after thrash with seed {seed}"))?;
    }
    aftermath(&mut cluster, (&scene, &promises), &mut report)
        .with_context(|| format!("after thrash with seed {seed}"))?;
    for process in cluster.all() {
        let panics: Vec<String> =
            process.log().lines().into_iter().filter(|line| line.contains("panicked at")).collect();
        ensure!(panics.is_empty(), "{} panicked: {panics:?}", process.name());
    }
    // What went wrong was announced by us; anything may be in the logs but a panic.
    cluster.allow_logs(&[OUTAGE, EVICTION, CORRUPTION, FAILED_DISK, FULL_DISK]);
    cluster.finish()?;
    Ok(report)
}

// --- programs -----------------------------------------------------------------------------------

struct Program {
    name: &'static str,
    rounds: Arc<AtomicU64>,
    thread: JoinHandle<Result<()>>,
}

fn start_programs(
    scene: &Arc<Scene>,
    promises: &Promises,
    seed: u64,
    source: PathBuf,
    mount_log: Log,
) -> Vec<Program> {
    let program = |name, round: Box<dyn FnMut(u64) -> Result<()> + Send>| {
        let rounds = Arc::new(AtomicU64::new(0));
        let (scene, count) = (scene.clone(), rounds.clone());
        let thread = std::thread::spawn(move || go_round(name, &scene, &count, round));
        Program { name, rounds, thread }
    };
    let dir = |name: &str| scene.dir.join(name);
    let (fsx, fio, tree, sqlite) = (dir("fsx"), dir("fio"), dir("tree"), dir("sqlite"));
    let promise_dir = dir("promises");
    let (volume, of_snapshots, promises) = (scene.clone(), promises.clone(), promises.clone());
    let mut rng = Rng::new(seed ^ 0x0070_726f_6d69_7365);
    let fsx_operations = scene.fsx_operations;
    // The faults wait for the first round.
    let operations = move |round: u64| if round == 0 { 100 } else { fsx_operations };
    vec![
        program(
            "fsx",
            Box::new(move |round| fsx_round(&fsx, operations(round), seed.wrapping_add(round), &mount_log)),
        ),
        program("fio", Box::new(move |round| fio_round(&fio, seed.wrapping_add(round)))),
        program("tar and diff", Box::new(move |_| tree_round(&source, &tree))),
        program("sqlite", Box::new(move |round| sqlite_round(&sqlite, round))),
        program("promises", Box::new(move |round| promise_round(&promise_dir, &promises, &mut rng, round))),
        program("snapshots", Box::new(move |round| snapshot_round(&volume, &of_snapshots, round))),
    ]
}

fn go_round(
    name: &'static str,
    scene: &Scene,
    count: &AtomicU64,
    mut round: Box<dyn FnMut(u64) -> Result<()> + Send>,
) -> Result<()> {
    kernel::own_files()?;
    let mut number = 0;
    while scene.goes_on() {
        let (tight, times) = (scene.tight.load(Ordering::Relaxed), scene.times_tight.load(Ordering::Relaxed));
        let done = round(number);
        let excused = tight || scene.times_tight.load(Ordering::Relaxed) > times;
        if scene.judge(name, excused, done)? {
            count.fetch_add(1, Ordering::Relaxed);
        } else {
            // Whoever meets a full disk does not hammer at it.
            std::thread::sleep(Duration::from_millis(200));
        }
        number += 1;
    }
    Ok(())
}

fn end_programs(programs: Vec<Program>, report: &mut Report) -> Result<()> {
    let mut outcome = Ok(());
    for program in programs {
        let ended = program.thread.join().map_err(|_| anyhow::anyhow!("{} panicked", program.name)).flatten();
        report.rounds.insert(program.name, program.rounds.load(Ordering::Relaxed));
        outcome = outcome.and(ended);
    }
    outcome
}

/// A cached write that finds no space is reported by the next write, `fsync` or `close`. fsx can read the range before that.
fn fsx_round(dir: &Path, operations: u64, seed: u64, mount_log: &Log) -> Result<()> {
    if dir.exists() {
        std::fs::remove_dir_all(dir)?;
    }
    std::fs::create_dir_all(dir)?;
    let Err(error) = suites::fsx(dir, operations, seed) else { return Ok(()) };
    let Some(file) = std::fs::read_dir(dir)?.next() else { return Err(error) };
    let inode = format!("inode={} ", file?.metadata()?.ino());
    let is_loss = |line: &String| line.contains("written data is lost") && line.contains(&inode);
    Err(match mount_log.lines().into_iter().find(is_loss) {
        Some(loss) => error.context(loss),
        None => error,
    })
}

fn fio_round(dir: &Path, seed: u64) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let run = Run::new("fio").args([
        "--name=verify",
        "--rw=randwrite",
        "--bsrange=4k-128k",
        "--size=24m",
        "--verify=crc32c",
        "--verify_fatal=1",
        "--do_verify=1",
        "--fsync=16",
        "--ioengine=psync",
        "--minimal",
        "--verify_state_save=0",
    ]);
    let run = run.arg(format!("--directory={}", dir.display())).arg(format!("--randseed={seed}"));
    run.limit(COMMAND_LIMIT).ok().map(drop)
}

fn tree_round(source: &Path, dir: &Path) -> Result<()> {
    if dir.exists() {
        std::fs::remove_dir_all(dir)?;
    }
    std::fs::create_dir_all(dir)?;
    let script = "tar -C \"$1\" -cf - . | tar -C \"$2\" -xf - && sync -f \"$2\" && diff -r \"$1\" \"$2\"";
    let run = Run::bash(script).arg("thrash").arg(source).arg(dir);
    run.limit(COMMAND_LIMIT).ok().map(drop)
}

/// One committed transaction, and a look at all before it.
fn sqlite_round(dir: &Path, round: u64) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let database = dir.join("db");
    let sql = |text: String| Run::new("sqlite3").arg("-bail").arg(&database).arg(text).limit(COMMAND_LIMIT);
    sql("create table if not exists t (n integer primary key, b blob, h text)".to_owned()).ok()?;
    let before: u64 = sql("select count(*) from t".to_owned()).ok()?.text().parse()?;
    let insert = "pragma synchronous=full; begin; \
                  insert into t (b) select randomblob(900) from generate_series(1, 20); \
                  update t set h = hex(substr(b, 1, 8)) where h is null; commit;";
    sql(insert.to_owned()).ok()?;
    let after =
        sql("select count(*) from t; select count(*) from t where h <> hex(substr(b, 1, 8))".to_owned())
            .ok()?;
    ensure!(after.text() == format!("{}\n0", before + 20), "{} after {before}", after.text());
    if round % 8 == 7 {
        sqlite_is_whole(dir)?;
    }
    if before > 5_000 {
        std::fs::remove_file(&database)?;
    }
    Ok(())
}

fn sqlite_is_whole(dir: &Path) -> Result<()> {
    let database = dir.join("db");
    let said =
        Run::new("sqlite3").arg(&database).arg("pragma integrity_check").limit(COMMAND_LIMIT).ok()?.text();
    ensure!(said == "ok", "SQLite finds: {said}");
    Ok(())
}

fn promise_round(dir: &Path, promises: &Promises, rng: &mut Rng, round: u64) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let promise = Promise {
        path: dir.join(format!("file-{round}")),
        pattern: rng.bits(),
        length: rng.between(1, PROMISE_BYTES) as usize,
    };
    if let Err(error) = promise.make(rng) {
        // What was not acknowledged is of no use to anybody, and takes room.
        let removed = std::fs::remove_file(&promise.path);
        return Err(error.context(format!("cannot write {} ({removed:?})", promise.path.display())));
    }
    promised(promises).push(promise);
    let oldest = {
        let mut all = promised(promises);
        if all.len() > PROMISES { Some(all.remove(0)) } else { None }
    };
    if let Some(oldest) = oldest {
        oldest.check()?;
        std::fs::remove_file(&oldest.path)?;
    }
    // And one of the others, whatever is going on.
    let some = rng.pick(&promised(promises)).cloned();
    some.map_or(Ok(()), |promise| promise.check())
}

/// Takes a snapshot if one is due, and checks all of them.
fn snapshot_round(scene: &Scene, promises: &Promises, round: u64) -> Result<()> {
    let (mut snapshots, space) = (scene.snapshots(), rustix::fs::statvfs(&scene.dir)?);
    let has_space = space.f_bavail > space.f_blocks / 2;
    if snapshots.back().is_none_or(|newest| has_space && newest.taken_at.elapsed() >= SNAPSHOT_EVERY) {
        snapshots.push_back(Snapshot::take(&scene.dir, round.to_string(), promises)?);
        scene.snapshots_taken.fetch_add(1, Ordering::Relaxed);
    }
    snapshots.iter().try_for_each(Snapshot::check)?;
    if snapshots.len() > SNAPSHOTS
        && let Some(oldest) = snapshots.pop_front()
    {
        snapshots::delete(&scene.dir, &oldest.name)?;
    }
    // The other programs need the processor more.
    std::thread::sleep(SNAPSHOT_EVERY / 5);
    Ok(())
}

// --- faults ---------------------------------------------------------------------------------------

const KINDS: [&str; 11] = [
    "kill -9",
    "stopped 3 s",
    "stopped 30 s",
    "cut off",
    "parted",
    "slow link",
    "full disk",
    "flipped blocks",
    "replaced disk",
    "leader killed",
    "drained",
];

fn fight(
    cluster: &mut HostCluster,
    scene: &Scene,
    programs: &[Program],
    report: &mut Report,
    (duration, seed): (Duration, u64),
    without: &[String],
) -> Result<()> {
    let mut rng = Rng::new(seed);
    // Faults that hit nothing show nothing.
    for program in programs {
        wait::until_true(&format!("the first round of {} ends", program.name), heal_limit(cluster), || {
            Ok(program.rounds.load(Ordering::Relaxed) > 0 || program.thread.is_finished())
        })?;
    }
    if scene.has_classes {
        report.coded_during_faults[0] = wait::until("a file is coded", heal_limit(cluster), || {
            Ok(Some(coded_promises(cluster, &scene.dir)?).filter(|count| *count > 0))
        })?;
    }
    let begun = Instant::now();
    // Blocks are flipped on one brick only: the same block on both copies would be lost rightly. So would a flipped
    // block whose other copy is on a replaced disk.
    let rotten = rng.below(BRICKS as u64) as usize;
    let mut order: Vec<&'static str> = Vec::new();
    while begun.elapsed() < duration || report.faults.values().sum::<u64>() < LEAST_FAULTS {
        if let Some(ended) = programs.iter().find(|program| program.thread.is_finished()) {
            bail!("{} ended early", ended.name);
        }
        if order.is_empty() {
            order = KINDS.to_vec();
            order.retain(|kind| !without.iter().any(|other| other == kind));
            // In a short run the long stop would be all there is.
            order.retain(|kind| *kind != "stopped 30 s" || duration >= Duration::from_secs(150));
        }
        // Even the shortest run has a rebuild.
        let is_last_chance = scene.has_classes && report.faults.values().sum::<u64>() + 1 == LEAST_FAULTS;
        let rebuild = order.iter().position(|kind| is_last_chance && *kind == "replaced disk");
        let kind = order.remove(rebuild.unwrap_or_else(|| rng.below(order.len() as u64) as usize));
        let is_rotten = ["flipped blocks", "replaced disk"].contains(&kind);
        let brick = if is_rotten { rotten } else { rng.below(BRICKS as u64) as usize };
        eprintln!("thrash: {:>4} s: {kind}: brick {brick}", begun.elapsed().as_secs());
        if kind == "replaced disk" {
            report.chains_rebuilt += fragment_chains(cluster, brick)?;
        }
        inflict(cluster, scene, kind, brick, &mut rng).with_context(|| format!("{kind}, brick {brick}"))?;
        *report.faults.entry(kind).or_default() += 1;
        let healing = Instant::now();
        cluster.wait_whole(heal_limit(cluster)).with_context(|| format!("after {kind}, brick {brick}"))?;
        report.longest_heal = report.longest_heal.max(healing.elapsed());
        scene.tight.store(false, Ordering::Relaxed);
    }
    if scene.has_classes {
        report.coded_during_faults[1] = coded_promises(cluster, &scene.dir)?;
    }
    Ok(())
}

/// The deadline for a repair on the cluster's hardware.
fn heal_limit(cluster: &HostCluster) -> Duration {
    cluster.hardware().stretch(HEAL_LIMIT)
}

/// The number of promises that are erasure-coded.
fn coded_promises(cluster: &HostCluster, volume: &Path) -> Result<u64> {
    Ok(cluster.files_by_pool(&volume.join("promises"))?.get("archive").copied().unwrap_or(0))
}

/// The number of a brick's chains in the coded pool.
fn fragment_chains(cluster: &HostCluster, brick: usize) -> Result<u64> {
    let status = cluster.status()?;
    let chains = status["chains"].as_array().context("no chains")?.iter();
    Ok(chains.filter(|chain| chain["pool"] == "archive" && chain["members"][0]["brick"] == brick).count()
        as u64)
}

/// Time that a fault lasts: the one thing that is simply waited for.
fn last(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

fn inflict(cluster: &mut HostCluster, scene: &Scene, kind: &str, brick: usize, rng: &mut Rng) -> Result<()> {
    let dir = cluster.brick_dir(brick);
    let process = &mut cluster.bricks[brick];
    match kind {
        "kill -9" => {
            process.kill9()?;
            last(rng.between(100, 6_000));
            process.start()?;
        }
        "stopped 3 s" | "stopped 30 s" => {
            process.signal(Signal::STOP)?;
            last(if kind == "stopped 3 s" { 3_000 } else { 30_000 });
            process.signal(Signal::CONT)?;
        }
        "cut off" => {
            process.host().cut()?;
            last(rng.between(1_000, 12_000));
            process.host().heal()?;
        }
        "parted" => {
            let other = (brick + 1 + rng.below(BRICKS as u64 - 1) as usize) % BRICKS;
            let (one, two) = (process.host().clone(), cluster.bricks[other].host());
            one.part_from(two)?;
            last(rng.between(2_000, 10_000));
            one.meet(two)?;
        }
        "slow link" => {
            process.host().limit(rng.between(20, 200) as u32)?;
            last(rng.between(2_000, 8_000));
            process.host().unlimit()?;
        }
        "full disk" => {
            scene.tight.store(true, Ordering::Relaxed);
            scene.times_tight.fetch_add(1, Ordering::Relaxed);
            let mut filler = Filler::fill(&dir)?;
            last(rng.between(1_000, 3_000));
            // What has come free meanwhile, too.
            filler.take_the_rest()?;
            last(rng.between(1_000, 3_000));
            filler.remove()?;
            touch_all_chains(&scene.dir.join("touch"))?;
        }
        "replaced disk" => {
            cluster.lose_disk(brick)?;
            cluster.replacement(brick)?.ok()?;
            cluster.bricks[brick].start()?;
        }
        "leader killed" => kill_leader(cluster)?,
        "drained" => {
            let number = brick.to_string();
            cluster.admin(&["brick", "drain", &number])?.ok()?;
            last(rng.between(500, 3_000));
            let other = (brick + 1 + rng.below(BRICKS as u64 - 1) as usize) % BRICKS;
            cluster.bricks[other].kill9()?;
            kill_leader(cluster)?;
            cluster.bricks[other].start()?;
            last(rng.between(500, 5_000));
            cluster.admin(&["brick", "drain", &number, "--undo"])?.ok()?;
        }
        _ => flip(&dir, rng)?,
    }
    Ok(())
}

fn kill_leader(cluster: &mut HostCluster) -> Result<()> {
    let leads = cluster.leader()?;
    leads.kill9()?;
    leads.start().map(drop)
}

/// Has every brick that serves make something durable: one whose disk was full has noticed then that there is room
/// again, or has left its chains and says so.
fn touch_all_chains(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    // Files begin on one chain after the other.
    for number in 0..TOUCHES {
        let path = dir.join(number.to_string());
        let file = File::create(&path)?;
        wait::until_true("there is room again", HEAL_LIMIT, || {
            file.write_all_at(&number.to_le_bytes(), 0)?;
            match file.sync_all() {
                Ok(()) => Ok(true),
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Ok(false),
                Err(error) => Err(error.into()),
            }
        })?;
        std::fs::remove_file(&path)?;
    }
    Ok(())
}

/// Turns bits over in the data of a brick, where there is some.
fn flip(dir: &Path, rng: &mut Rng) -> Result<()> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("data.") && entry.metadata()?.len() > 0 {
            files.push(entry.path());
        }
    }
    files.sort();
    let path = rng.pick(&files).context("the brick has no data files")?;
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    for _ in 0..FLIPS {
        let start = rng.below(length);
        let at = match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(start)) {
            Ok(at) => at,
            Err(rustix::io::Errno::NXIO) => continue,
            Err(error) => return Err(error.into()),
        };
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ (1 << rng.below(8))], at)?;
    }
    Ok(file.sync_all()?)
}

// --- afterwards -----------------------------------------------------------------------------------

/// Converts every file of the volume. Returns the number of promises that are coded then.
fn convert_the_rest(cluster: &HostCluster, volume: &Path) -> Result<u64> {
    cluster.wait_whole(heal_limit(cluster))?;
    cluster.json("class apply --cold", Some(volume))?;
    coded_promises(cluster, volume)
}

fn aftermath(
    cluster: &mut HostCluster,
    (scene, promises): (&Scene, &Promises),
    report: &mut Report,
) -> Result<()> {
    cluster.wait_whole(heal_limit(cluster))?;
    let promises = promised(promises).clone();
    let verify = || {
        promises.iter().try_for_each(Promise::check)?;
        scene.snapshots().iter().try_for_each(Snapshot::check)
    };
    verify()?;
    report.promises_kept = promises.len() as u64;
    sqlite_is_whole(&cluster.mountpoint().join("thrash/sqlite"))?;
    // What programs have compared themselves is no more needed.
    for name in ["fsx", "fio", "tree"] {
        let dir = cluster.mountpoint().join("thrash").join(name);
        if dir.exists() {
            std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        }
    }
    // From the disks, not from anybody's memory.
    cluster.stop()?;
    for process in cluster.all() {
        if process.name() != "mount" {
            process.start()?;
        }
    }
    cluster.start_mount()?;
    cluster.wait_whole(heal_limit(cluster))?;
    // A flipped block is put right when it is read: what is not read by the programs, the check reads.
    verify()?;
    let checked = cluster.check_and_repair()?;
    eprintln!("thrash: {}", checked.text());
    Ok(())
}

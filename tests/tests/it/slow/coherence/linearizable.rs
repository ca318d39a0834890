//! Concurrent reads, writes, appends and `stat` calls on three mounts are linearizable.
//!
//! One file consists of slots. The first and the last word of each slot are registers. A small write sets one of them,
//! and a large write fills the slot, which makes contending clients share the write lease. A second file takes appends.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::history::Call;
use brickyard_tests::kernel::own_files;
use brickyard_tests::register::{self, Access};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Shape, wait};

use crate::slow::coherence::reads::open;

const LIMIT: Duration = Duration::from_secs(120);
const MOUNTS: usize = 3;
const THREADS_PER_MOUNT: usize = 2;
const WORD: u64 = 8;
const SLOT_BYTES: u64 = 128 << 10;
/// The offsets of the slots. The last slot spans two chunks.
const SLOTS: [u64; 3] = [0, SLOT_BYTES, (4 << 20) - SLOT_BYTES / 2];
/// A record is one word, repeated.
const RECORD_BYTES: u64 = 64;
/// The workers change between mixed operations and mostly large writes after so many operations.
const PHASE_OPERATIONS: u64 = 150;

/// An access to the register at an offset.
#[derive(Debug, Clone, Copy)]
struct Event {
    mount: usize,
    offset: u64,
    access: Access,
}

/// What the workers share.
#[derive(Debug, Default)]
struct Progress {
    is_over: AtomicBool,
    operations: AtomicU64,
    /// The last unique value.
    value: AtomicU64,
    appends_begun: AtomicU64,
    appends_returned: AtomicU64,
    /// The largest size that a `stat` of the log has returned.
    size_seen: AtomicU64,
}

impl Progress {
    /// Waits for more operations. It returns early if a worker has failed.
    fn advance(&self, operations: u64) -> Result<()> {
        let goal = self.operations.load(SeqCst) + operations;
        wait::until_true("the workers make progress", LIMIT, || {
            Ok(self.is_over.load(SeqCst) || self.operations.load(SeqCst) >= goal)
        })
    }
}

struct Worker<'a> {
    mount: usize,
    registers: File,
    log: File,
    progress: &'a Progress,
    history: History,
}

#[derive(Debug, Default)]
struct History {
    accesses: Vec<Call<Event>>,
    appends: Vec<Call<u64>>,
}

fn words(value: u64, bytes: u64) -> Vec<u8> {
    value.to_le_bytes().repeat((bytes / WORD) as usize)
}

fn registers_of(slot: u64) -> [u64; 2] {
    [slot, slot + SLOT_BYTES - WORD]
}

impl Worker<'_> {
    fn run(mount: usize, root: &Path, progress: &Progress, mut rng: Rng) -> Result<History> {
        own_files()?;
        let (registers, log) =
            (open(&root.join("registers"))?, File::options().append(true).open(root.join("log"))?);
        let mut worker = Worker { mount, registers, log, progress, history: History::default() };
        while !progress.is_over.load(SeqCst) {
            let slot = SLOTS[rng.below(SLOTS.len() as u64) as usize];
            let register = registers_of(slot)[rng.below(2) as usize];
            let is_mixed = (progress.operations.load(SeqCst) / PHASE_OPERATIONS).is_multiple_of(2);
            match rng.below(if is_mixed { 12 } else { 4 }) {
                0..3 => worker.write(slot, SLOT_BYTES, &registers_of(slot)).context("large write")?,
                3..8 => worker.read(register).context("read")?,
                8 => worker.write(register, WORD, &[register]).context("small write")?,
                9 => worker.append().context("append")?,
                _ => worker.stat().context("stat")?,
            }
            progress.operations.fetch_add(1, SeqCst);
        }
        for register in SLOTS.into_iter().flat_map(registers_of) {
            worker.read(register).context("final read")?;
        }
        worker.registers.sync_all().and(worker.log.sync_all()).context("fsync")?;
        Ok(worker.history)
    }

    fn record(&mut self, begun: Instant, offset: u64, access: Access) {
        let what = Event { mount: self.mount, offset, access };
        self.history.accesses.push(Call { begun, ended: Instant::now(), what });
    }

    fn write(&mut self, offset: u64, bytes: u64, registers: &[u64]) -> Result<()> {
        let value = self.progress.value.fetch_add(1, SeqCst) + 1;
        let (data, begun) = (words(value, bytes), Instant::now());
        self.registers.write_all_at(&data, offset)?;
        for register in registers {
            self.record(begun, *register, Access::Write(value));
        }
        Ok(())
    }

    fn read(&mut self, offset: u64) -> Result<()> {
        let (mut word, begun) = ([0; WORD as usize], Instant::now());
        self.registers.read_exact_at(&mut word, offset)?;
        self.record(begun, offset, Access::Read(u64::from_le_bytes(word)));
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        let (what, begun) = (self.progress.appends_begun.fetch_add(1, SeqCst) + 1, Instant::now());
        self.log.write_all(&words(what, RECORD_BYTES))?;
        self.history.appends.push(Call { begun, ended: Instant::now(), what });
        self.progress.appends_returned.fetch_add(1, SeqCst);
        Ok(())
    }

    fn stat(&self) -> Result<()> {
        let Progress { appends_begun, appends_returned, size_seen, .. } = self.progress;
        let (returned, seen) = (appends_returned.load(SeqCst) * RECORD_BYTES, size_seen.load(SeqCst));
        let size = self.log.metadata()?.len();
        let begun = appends_begun.load(SeqCst) * RECORD_BYTES;
        ensure!(
            (returned.max(seen)..=begun).contains(&size) && size.is_multiple_of(RECORD_BYTES),
            "the size is {size}; appends have returned for {returned} bytes and begun for {begun}, and an earlier stat saw {seen}"
        );
        size_seen.fetch_max(size, SeqCst);
        Ok(())
    }
}

/// The kernel copies a write into its page cache before it sends the write to the mount. A reader on the same machine
/// can therefore see the value early. Such a read counts as lasting until the write returns.
fn extend_early_local_reads(calls: &mut [Call<Event>]) {
    let write = |call: &Call<Event>| match call.what.access {
        Access::Write(value) => Some(((call.what.mount, value), call.clone())),
        Access::Read(_) => None,
    };
    let writes: HashMap<_, _> = calls.iter().filter_map(write).collect();
    for call in calls {
        if let Access::Read(value) = call.what.access
            && let Some(write) = writes.get(&(call.what.mount, value))
            && write.begun <= call.ended
        {
            call.ended = call.ended.max(write.ended);
        }
    }
}

/// Every append is in the log once, and after all appends that had returned when it began.
fn check_log(log: &[u8], appends: Vec<Call<u64>>) -> Result<()> {
    let mut appends: HashMap<_, _> =
        appends.into_iter().map(|call| (words(call.what, RECORD_BYTES), call)).collect();
    let mut latest_begin = None;
    for (index, record) in log.chunks(RECORD_BYTES as usize).enumerate() {
        let call = appends.remove(record).with_context(|| format!("record {index} is wrong: {record:?}"))?;
        ensure!(latest_begin <= Some(call.ended), "record {index} follows a later append: {call:?}");
        latest_begin = latest_begin.max(Some(call.begun));
    }
    ensure!(appends.is_empty(), "appends are missing: {:?}", appends.values());
    Ok(())
}

/// Runs the workers until `meanwhile` returns, and checks their history.
fn check_history(
    cluster: &mut HostCluster,
    meanwhile: impl FnOnce(&mut HostCluster, &Progress) -> Result<()>,
) -> Result<()> {
    let mut rng = Rng::new(seed::of_this_run()?);
    let mut mounts: Vec<PathBuf> = vec![cluster.mountpoint().to_owned()];
    for _ in 1..MOUNTS {
        mounts.push(cluster.add_mount()?);
    }
    let begun = Instant::now();
    File::create(mounts[0].join("registers"))?.set_len(SLOTS[2] + SLOT_BYTES)?;
    File::create(mounts[0].join("log"))?;
    let initial = |offset| {
        let what = Event { mount: 0, offset, access: Access::Write(0) };
        (offset, vec![Call { begun, ended: Instant::now(), what }])
    };
    let mut registers: BTreeMap<_, _> = SLOTS.into_iter().flat_map(registers_of).map(initial).collect();
    let (progress, mut appends) = (&Progress::default(), Vec::new());
    std::thread::scope(|scope| -> Result<()> {
        let spawn = |number: usize| {
            let (mount, rng) = (number % MOUNTS, Rng::new(rng.bits()));
            let root = &mounts[mount];
            scope.spawn(move || {
                let history = Worker::run(mount, root, progress, rng);
                progress.is_over.store(true, SeqCst);
                history.with_context(|| format!("mount {mount}"))
            })
        };
        let workers: Vec<_> = (0..MOUNTS * THREADS_PER_MOUNT).map(spawn).collect();
        let result = meanwhile(cluster, progress);
        progress.is_over.store(true, SeqCst);
        for worker in workers {
            let history = worker.join().map_err(|_| anyhow!("a worker panicked"))??;
            appends.extend(history.appends);
            for call in history.accesses {
                registers.entry(call.what.offset).or_default().push(call);
            }
        }
        result
    })?;
    eprintln!("{} operations, of which {} appends", progress.operations.load(SeqCst), appends.len());
    for calls in registers.values_mut() {
        extend_early_local_reads(calls);
        register::check(calls, |event| event.access)?;
    }
    check_log(&fs::read(mounts[1].join("log"))?, appends)
}

#[test]
fn three_mounts_are_linearizable() -> Result<()> {
    let operations = setting("BRICKYARD_COHERENCE_OPS", 3000)?;
    let mut cluster = HostCluster::start(Shape { bricks: 3, replicas: 2 })?;
    check_history(&mut cluster, |_, progress| {
        (0..operations.div_ceil(PHASE_OPERATIONS)).try_for_each(|_| progress.advance(PHASE_OPERATIONS))
    })?;
    cluster.check(true)?;
    cluster.finish()
}

/// Each round kills one brick, then the leader, then all bricks at once. The last forces a write replay.
#[test]
fn three_mounts_are_linearizable_while_bricks_and_leaders_die() -> Result<()> {
    let rounds = setting("BRICKYARD_CRASH_ROUNDS", 2)? as usize;
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 3, replicas: 2 })?;
    cluster.start_mount()?;
    cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
    check_history(&mut cluster, |cluster, progress| {
        for round in 0..rounds {
            progress.advance(100)?;
            let brick = &mut cluster.bricks[round % 3];
            brick.kill9()?;
            progress.advance(100)?;
            brick.start()?;
            cluster.wait_whole(LIMIT)?;

            let leader = cluster.leader()?;
            leader.kill9()?;
            progress.advance(100)?;
            leader.start()?;

            cluster.bricks.iter_mut().try_for_each(|brick| brick.kill9())?;
            cluster.bricks.iter_mut().try_for_each(|brick| brick.start().map(drop))?;
            progress.advance(100)?;
            cluster.wait_whole(LIMIT)?;
        }
        Ok(())
    })?;
    cluster.check(true)?;
    cluster.finish()
}

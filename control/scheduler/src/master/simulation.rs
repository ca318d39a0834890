//! The real master and the real agent, one step at a time, with a crash between any two acts on the disk.
//!
//! Supervisors are played here (a run is a counter), users and time by a seeded generator; everything else is the code that
//! serves. The master also takes steps between two acts of the agent, and declares the host down while it works. A power
//! failure damages the unsynced files of the spool. Every second cluster begins at version 5, and is finalized on the way.
//! Some jobs are Slurm's, and some depend on the outcome of others.
//!
//! First anything may crash; then all is healed, and everything accepted must come to an end. A failure prints its seed;
//! `BRICKYARD_SEED=n` plays that one alone, `BRICKYARD_SEEDS=n` so many instead of ten.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use fastrand::Rng;
use files::clock::now_ms;
use files::disk::{Disk, Faults};
use files::layout::Layout;
use files::{Error, Result, version};
use parking_lot::Mutex;
use plan::accounting::{Details, Entry};
use plan::dependency::{Dependency, Kind};
use plan::{Command, Exit, JobId, RunKey, TaskId, TaskRange};
use queue::mailbox::Mailbox;
use queue::paths::QueuePaths;
use queue::submission::Spec;
use queue::{claims, inbox, recover};

use crate::agent::{Agent, Launch};
use crate::config::AgentConfig;
use crate::master::Master;
use crate::series::{self, Succession};
use crate::spool::{self, Spool};

const SLOTS: u32 = 3;
const HOST: &str = "node1";
const NO_SUPERVISOR: &str = "the supervisor didn't begin in 3 tries";

/// Crashes at the n-th disk operation from now on, or never if n is negative.
struct Crasher {
    left: AtomicI64,
    salt: AtomicU64,
    /// What happens elsewhere just before the next report.
    interlude: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Crasher {
    fn new() -> Arc<Crasher> {
        Arc::new(Crasher { left: AtomicI64::new(-1), salt: AtomicU64::new(0), interlude: Mutex::default() })
    }

    fn arm(&self, acts: Option<u64>, salt: u64) {
        self.left.store(acts.map_or(-1, |n| i64::try_from(n).unwrap()), Ordering::SeqCst);
        self.salt.store(salt, Ordering::SeqCst);
    }
}

impl Faults for Crasher {
    fn crash(&self, act: &'static str, len: usize) -> Option<usize> {
        if let Some(interlude) = self.interlude.lock().take_if(|_| act == "symlink") {
            interlude();
        }
        if self.left.load(Ordering::SeqCst) < 0 {
            return None;
        }
        if self.left.fetch_sub(1, Ordering::SeqCst) > 0 {
            return None;
        }
        // It stays crashed until it is armed again.
        self.left.store(0, Ordering::SeqCst);
        Some(usize::try_from(self.salt.load(Ordering::SeqCst)).unwrap() % (len + 1))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum JobState {
    Fresh,
    /// With the run, which in a series need not be the first.
    Running(RunKey),
}

/// Supervisors and their jobs, and what an omniscient onlooker notes of them.
#[derive(Default)]
struct Shepherds {
    live: BTreeMap<RunKey, (JobState, PathBuf)>,
    started: BTreeMap<RunKey, u32>,
    /// Tasks that came to an end with status 0 or 1, or lost without a right to be run again.
    done: BTreeSet<(JobId, TaskId)>,
    /// The runs that have followed another in a series.
    followers: BTreeSet<RunKey>,
    /// The runs that a power failure has hit between their taking and their start. They may be accounted as lost.
    hit: BTreeSet<RunKey>,
    healed: bool,
    /// The complete submissions.
    jobs: BTreeMap<JobId, Spec>,
    deleted: BTreeSet<JobId>,
    /// The tasks whose last run has exited with status 0.
    succeeded: BTreeSet<(JobId, TaskId)>,
}

impl Launch for Shepherds {
    fn launch(&mut self, key: RunKey, dir: &Path) -> std::io::Result<()> {
        // The second supervisor of a run finds the lock taken and ends.
        self.live.entry(key).or_insert((JobState::Fresh, dir.to_path_buf()));
        Ok(())
    }

    fn lives(&mut self, key: RunKey, _dir: &Path) -> Result<bool> {
        Ok(self.live.contains_key(&key))
    }
}

impl Shepherds {
    /// The dependency of a task, and the tasks that it waits for.
    fn awaited(&self, job: JobId, task: TaskId) -> Option<(Kind, Vec<(JobId, TaskId)>)> {
        let own = &self.jobs[&job];
        let dependency = own.waits.conditions.list.first()?;
        let other = &self.jobs[&dependency.job];
        let is_by_task = dependency.kind == Kind::Corresponding
            && own.array.and(other.array).is_some_and(|array| array.index(task).is_some());
        let all = (0..other.tasks().count()).map(|place| (other.id, other.tasks().task(place)));
        Some((dependency.kind, all.filter(|(_, theirs)| !is_by_task || *theirs == task).collect()))
    }

    /// Whether the master may count some tasks as successes, and whether it may count one as a failure. Both hold if a power
    /// failure or a deletion has come between an exit and its report.
    fn may_be(&self, tasks: &[(JobId, TaskId)]) -> (bool, bool) {
        let is_good = tasks.iter().all(|task| self.succeeded.contains(task));
        let is_hit = self.hit.iter().any(|key| tasks.contains(&(key.job, key.task)));
        (is_good, !is_good || is_hit || tasks.iter().any(|(job, _)| self.deleted.contains(job)))
    }

    /// Whether the dependency of a task may have turned out to be one that can never be met.
    fn may_be_barred(&self, job: JobId, task: TaskId) -> bool {
        self.awaited(job, task).is_some_and(|(kind, tasks)| {
            let (may_be_good, may_be_bad) = self.may_be(&tasks);
            kind.needs_outcome() && if kind == Kind::NotOk { may_be_good } else { may_be_bad }
        })
    }

    fn running(&self) -> impl Iterator<Item = RunKey> {
        self.live
            .values()
            .filter_map(|(state, _)| if let JobState::Running(key) = state { Some(*key) } else { None })
    }

    /// A power failure can erase all traces of such a run, so that it begins again under its name.
    fn may_be_unheard(&self, key: RunKey) -> bool {
        self.followers.contains(&key) && self.hit.contains(&key)
    }

    fn begin(&mut self, first: RunKey, key: RunKey, dir: PathBuf) {
        let task = (key.job, key.task);
        *self.started.entry(key).or_default() += 1;
        assert!(self.started[&key] == 1 || self.may_be_unheard(key), "{key} was started twice");
        assert!(!self.done.contains(&task), "{key} was started after its task was over");
        self.live.remove(&first);
        self.judge_start(key);
        self.succeeded.remove(&task);
        self.live.insert(first, (JobState::Running(key), dir));
        let running = Vec::from_iter(self.running());
        assert!(running.len() <= usize::try_from(SLOTS).unwrap(), "more jobs than slots: {running:?}");
        let tasks: BTreeSet<_> = running.iter().map(|k| (k.job, k.task)).collect();
        assert_eq!(tasks.len(), running.len(), "a task runs twice at a time: {running:?}");
    }

    fn judge_start(&self, key: RunKey) {
        let running: Vec<_> = self.running().map(|key| (key.job, key.task)).collect();
        let is_singleton = |job: &JobId| self.jobs[job].waits.conditions.singleton;
        assert!(
            !is_singleton(&key.job) || !running.iter().any(|(job, _)| is_singleton(job)),
            "{key} is not alone"
        );
        let Some((kind, tasks)) = self.awaited(key.job, key.task) else { return };
        assert!(
            !tasks.iter().any(|task| running.contains(task)),
            "{key} begins before the end that it waits for"
        );
        let (may_be_good, may_be_bad) = self.may_be(&tasks);
        let is_met = if kind == Kind::NotOk { may_be_bad } else { may_be_good };
        assert!(is_met || !kind.needs_outcome(), "{key} begins although {kind:?} is not met");
    }

    fn progress(&mut self, rng: &mut Rng, rerun: &BTreeSet<JobId>) {
        let keys: Vec<RunKey> = self.live.keys().copied().collect();
        if keys.is_empty() {
            return;
        }
        let first = keys[rng.usize(..keys.len())];
        let (life, dir) = self.live[&first].clone();
        let key = if let JobState::Running(key) = life { key } else { first };
        if series::is_asked_to_close(&dir) || (!self.healed && rng.u64(..12) == 0) {
            series::close(&dir).unwrap();
        }
        let disk = Disk::default();
        let killed = dir.join("kill").exists();
        let task = (key.job, key.task);
        // A replay recognises an accounting line by its text, and all runs here fall into about one second.
        let own_ms = now_ms() + 10_000 * i64::from(key.run);
        match life {
            JobState::Fresh => {
                if spool::read_exit(&dir, key).unwrap().is_some()
                    || spool::read_started(&dir).unwrap().is_some()
                {
                    self.live.remove(&key);
                } else if killed {
                    spool::write_exit(
                        &disk,
                        &dir,
                        key,
                        &Exit { ended_ms: now_ms(), ..Exit::default() },
                        false,
                    )
                    .unwrap();
                    self.live.remove(&key);
                } else if !self.healed && rng.u64(..12) == 0 {
                    self.live.remove(&key);
                } else {
                    spool::write_started(&disk, &dir, own_ms, false).unwrap();
                    self.begin(first, key, dir);
                }
            }
            JobState::Running(_) => {
                self.live.remove(&first);
                if !self.healed && rng.u64(..15) == 0 {
                    // The shepherd was killed: no word is left.
                    if !rerun.contains(&key.job) {
                        self.done.insert(task);
                    }
                    return;
                }
                let statuses: &[i32] =
                    if self.healed || key.run > 3 { &[0] } else { &[0, 0, 0, 0, 1, 99, 100] };
                let status = if killed { 137 } else { statuses[rng.usize(..statuses.len())] };
                let exit = Exit {
                    started_ms: Some(own_ms),
                    ended_ms: own_ms,
                    exit_status: status,
                    ..Exit::default()
                };
                if (status != 99 && status != 100) || self.jobs[&key.job].slurm.is_some() {
                    self.done.insert(task);
                }
                self.succeeded.extend((status == 0).then_some(task));
                let begun = series::successions(&dir).read().unwrap().len();
                if let Some(&next) = series::queued(&dir).read().unwrap().get(begun) {
                    series::note(&dir, &Succession { exit, next }).unwrap();
                    self.followers.insert(next.key);
                    return self.begin(first, next.key, dir);
                }
                series::close(&dir).unwrap();
                spool::write_exit(&disk, &dir, key, &exit, false).unwrap();
            }
        }
    }
}

struct World {
    rng: Rng,
    dir: tempfile::TempDir,
    layout: Layout,
    master: Option<Master>,
    agent: Option<Agent>,
    master_crash: Arc<Crasher>,
    agent_crash: Arc<Crasher>,
    shepherds: Shepherds,
    accepted: BTreeMap<JobId, TaskRange>,
    rerun: BTreeSet<JobId>,
    crashes: u32,
    /// How many steps of the master have left runs offered ahead.
    ahead: u32,
}

/// The master takes back its offers, as from a host that is down. A live agent does not notice that.
///
/// The host's state is not journaled. After a crash the next master would fence its runs, which is not simulated.
fn declare_down(master: &mut Master) -> Result<()> {
    master.queue.down.insert(HOST.into());
    master.take_back_offers()?;
    master.queue.down.clear();
    master.commit()
}

/// A crash is expected; anything else is a finding.
fn crashed<T>(result: Result<T>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(Error::Crashed) => None,
        Err(error) => panic!("{error}"),
    }
}

impl World {
    fn new(seed: u64) -> World {
        // In memory where there is such a place: the crashes here are of processes, not of power.
        let shm = Path::new("/dev/shm");
        let dir = if shm.is_dir() { tempfile::tempdir_in(shm) } else { tempfile::tempdir() }.unwrap();
        let root = dir.path().join("root");
        std::fs::create_dir(&root).unwrap();
        // An older kernel has no extended attributes there, and the cluster then begins at the newest version.
        let _unsupported_is_fine =
            seed.is_multiple_of(2).then(|| version::simulate(&root, version::PREVIOUS));
        crate::init(&root).unwrap();
        let layout = Layout::new(&root);
        World {
            rng: Rng::with_seed(seed),
            dir,
            master: None,
            agent: None,
            master_crash: Crasher::new(),
            agent_crash: Crasher::new(),
            layout,
            shepherds: Shepherds::default(),
            accepted: BTreeMap::new(),
            rerun: BTreeSet::new(),
            crashes: 0,
            ahead: 0,
        }
    }

    /// Only a fence would stop a series.
    fn may_be_down(&self) -> bool {
        let dirs = spool::run_dirs(&self.dir.path().join("spool")).unwrap();
        !self.shepherds.healed && !dirs.iter().any(|dir| dir.join("ends").exists())
    }

    fn arm(&mut self, crasher: &Arc<Crasher>) {
        let (acts, salt) = (self.rng.u64(..60), self.rng.u64(..) >> 8);
        let acts = (!self.shepherds.healed && self.rng.u64(..4) != 0).then_some(acts);
        crasher.arm(acts, salt);
    }

    fn master_step(&mut self) {
        if self.master.is_none() {
            let crasher = self.master_crash.clone();
            self.arm(&crasher);
            self.master = crashed(Master::for_test(&self.layout, Disk::faulty(crasher)));
        }
        let (snapshot, cleanup) = (self.rng.u64(..12) == 0, self.rng.u64(..6) == 0);
        let is_silent = self.may_be_down() && self.rng.u64(..10) == 0;
        let Some(master) = &mut self.master else {
            self.crashes += 1;
            return;
        };
        let mut result = if is_silent { declare_down(master) } else { master.scan().map(drop) };
        self.ahead += u32::from(master.queue.all_runs().any(|(_, _, run)| run.is_ahead()));
        if result.is_ok() && cleanup {
            result = master.sweep(std::time::Instant::now());
        }
        if result.is_ok() && snapshot {
            result = master.snapshot();
        }
        master.cleanup.wait();
        if crashed(result).is_none() {
            self.master = None;
            self.crashes += 1;
        }
    }

    fn agent_step(&mut self) {
        if self.agent.is_none() {
            let crasher = self.agent_crash.clone();
            self.arm(&crasher);
            let disk = Disk::faulty(crasher);
            let path = self.dir.path().join("spool");
            let mut config = AgentConfig::new(self.layout.root(), &path);
            config.hostname = HOST.into();
            config.slots = Some(SLOTS);
            config.report_start_after_ms = 0;
            config.ahead_wait_ms = if self.shepherds.healed || self.rng.u64(..4) == 0 { 0 } else { u64::MAX };
            let open = || {
                let spool = Spool::open(&disk, &path)?;
                spool.bind(&disk, &self.layout)?;
                crate::agent::make_directories(&disk, &self.layout, HOST)?;
                let mut agent = Agent::open(config, self.layout.clone(), disk.clone(), spool)?;
                agent.beat(true)?;
                Ok(agent)
            };
            self.agent = crashed(open());
        }
        let may_be_down = self.may_be_down();
        let Some(agent) = &mut self.agent else {
            self.crashes += 1;
            return;
        };
        let master = Arc::new(Mutex::new(self.master.take()));
        if may_be_down && self.rng.u64(..6) == 0 {
            let master = master.clone();
            let interlude = move || {
                master.lock().take_if(|master| crashed(declare_down(master)).is_none());
            };
            *self.agent_crash.interlude.lock() = Some(Box::new(interlude));
        }
        // A new master gives no runs to a host before its next heartbeat.
        let beat = if self.rng.u64(..3) == 0 { agent.beat(true) } else { Ok(()) };
        if crashed(beat.and_then(|()| agent.step(&mut self.shepherds, &files::watch::Changes::everything())))
            .is_none()
        {
            self.agent = None;
            self.crashes += 1;
        }
        self.agent_crash.interlude.lock().take();
        self.master = master.lock().take();
    }

    /// Ends all processes of the host, and loses or empties some of the files that were not synced.
    fn power_failure(&mut self) {
        self.agent = None;
        let spool = self.dir.path().join("spool");
        let mailbox = Mailbox::read(&self.layout.assign(HOST)).unwrap();
        let mut hit: Vec<RunKey> = self.shepherds.running().collect();
        hit.extend(self.shepherds.followers.iter().filter(|key| mailbox.runs.contains_key(key)));
        self.shepherds.live.clear();
        for dir in spool::run_dirs(&spool).unwrap() {
            let key: RunKey = dir.file_name().unwrap().to_str().unwrap().parse().unwrap();
            // An earlier failure has damaged it, and the agent has synced its end.
            if spool::read_work(&dir).is_err() {
                continue;
            }
            hit.extend(mailbox.runs.contains_key(&key).then_some(key));
            for path in &files::disk::paths(&dir).unwrap() {
                match self.rng.u64(..3) {
                    0 => std::fs::remove_file(path).unwrap(),
                    1 => std::fs::write(path, "").unwrap(),
                    _ => {}
                }
            }
            if self.rng.bool() {
                std::fs::remove_dir_all(dir).unwrap();
            }
        }
        self.shepherds.hit.extend(hit);
        Disk::default().remove(&spool.join("boot")).unwrap();
        // A rerunnable task whose exit is lost runs again.
        self.shepherds.done.retain(|(job, task)| {
            !(self.rerun.contains(job) && mailbox.runs.keys().any(|key| (key.job, key.task) == (*job, *task)))
        });
    }

    /// As `qsub` does; it may die anywhere, then nothing was promised.
    fn submit(&mut self) {
        let claim = claims::Claim::new(&self.layout).unwrap();
        let id = claim.id;
        assert!(!self.accepted.contains_key(&id), "number {id} given out twice");
        let mut spec = crate::testing::spec(id.0);
        spec.array = if self.rng.u64(..3) == 0 { TaskRange::new(1, 1 + self.rng.u64(..15), 2) } else { None };
        spec.rerun = Some(self.rng.bool());
        spec.hold = self.rng.u64(..8) == 0;
        self.add_slurms_rules(&mut spec);
        let crasher = Crasher::new();
        let acts = (self.rng.u64(..5) == 0).then(|| self.rng.u64(..5));
        crasher.arm(acts, self.rng.u64(..) >> 8);
        let bytes = crate::testing::signed(&self.layout, &spec);
        // Complete and then dead before the answer: it may run, and it must run once if it does.
        let is_complete = claim.fill(&Disk::faulty(crasher), &self.layout, &bytes).is_ok()
            || std::fs::read(self.layout.claim(id)).unwrap() == bytes;
        if is_complete {
            self.accepted.insert(id, spec.array.unwrap_or(TaskRange::SINGLE));
            if spec.rerun == Some(true) {
                self.rerun.insert(id);
            }
            self.shepherds.jobs.insert(id, spec);
        }
    }

    fn add_slurms_rules(&mut self, spec: &mut Spec) {
        spec.slurm = (self.rng.u64(..3) == 0).then(Box::default);
        let other = self.accepted.keys().rev().take(4).nth(self.rng.usize(..12));
        let kind = [Kind::Any, Kind::Ok, Kind::NotOk, Kind::Corresponding][self.rng.usize(..4)];
        let conditions = &mut spec.waits.conditions;
        conditions.list.extend(other.map(|other| Dependency::on(kind, *other)));
        (conditions.cancels, conditions.singleton) = (true, self.rng.u64(..6) == 0);
        if conditions.singleton {
            spec.name = "singleton".into();
        }
    }

    fn say(&self, command: &Command) {
        inbox::hand_in(&self.layout, std::slice::from_ref(command)).unwrap();
    }

    fn command(&mut self) {
        let ids: Vec<JobId> = self.accepted.keys().copied().collect();
        if ids.is_empty() {
            return;
        }
        let job = ids[self.rng.usize(..ids.len())];
        let command = match self.rng.u64(..8) {
            0 | 1 => {
                self.shepherds.deleted.insert(job);
                Command::Delete { job, tasks: None, force: false }
            }
            2 => Command::Hold { job, hold: true, system: false, tasks: None },
            3 => Command::Hold { job, hold: false, system: false, tasks: None },
            4 | 5 => Command::Suspend { job, tasks: None, on: self.rng.bool() },
            _ => Command::Clear { job, tasks: None },
        };
        self.say(&command);
    }

    fn turmoil(&mut self, steps: u32) {
        for step in 0..steps {
            if step == steps / 3 {
                let _unsupported_is_fine = version::simulate(self.layout.root(), version::PROGRAM);
            }
            match self.rng.u64(..26) {
                0 | 1 => self.submit(),
                2 => self.command(),
                3..=8 => self.master_step(),
                9..=14 => self.agent_step(),
                15 => {
                    if self.rng.u64(..3) == 0 {
                        self.master = None;
                    } else if self.rng.u64(..3) == 0 {
                        self.agent = None;
                    } else if self.rng.u64(..3) == 0 {
                        self.power_failure();
                    }
                }
                _ => self.shepherds.progress(&mut self.rng, &self.rerun),
            }
            self.judge_errors();
        }
    }

    fn heal(&mut self) {
        self.shepherds.healed = true;
        self.master = None;
        self.agent = None;
        for round in 0..3000 {
            self.master_step();
            self.agent_step();
            self.shepherds.progress(&mut self.rng, &self.rerun);
            self.judge_errors();
            let queue = &self.master.as_ref().unwrap().queue;
            let stuck: Vec<Command> = queue
                .jobs
                .values()
                .flat_map(|j| {
                    let job = j.new.id;
                    let release =
                        j.new.hold.then_some(Command::Hold { job, hold: false, system: false, tasks: None });
                    let clear = (!j.errors.is_empty()).then_some(Command::Clear { job, tasks: None });
                    release.into_iter().chain(clear)
                })
                .collect();
            let quiet = queue.jobs.is_empty()
                && self.shepherds.live.is_empty()
                && std::fs::read_dir(self.layout.incoming())
                    .unwrap()
                    .all(|e| e.unwrap().file_name().to_string_lossy().starts_with(".tmp."))
                && std::fs::read_dir(self.dir.path().join("spool/runs")).unwrap().next().is_none();
            if quiet && round > 3 {
                let master = self.master.as_mut().unwrap();
                return (0..2).for_each(|_| master.sweep(std::time::Instant::now()).unwrap());
            }
            for command in &stuck {
                self.say(command);
            }
        }
        panic!("something accepted never ends: {:?}", self.master.as_ref().unwrap().queue.jobs);
    }

    /// Nothing here can't be run: a task is in error only because its job said so, or its supervisors died.
    fn judge_errors(&self) {
        for job in self.master.iter().flat_map(|m| m.queue.jobs.values()) {
            for (task, reason) in &job.errors {
                let expected = ["the job ended with exit status 100", NO_SUPERVISOR];
                assert!(
                    expected.contains(&reason.as_str()) && job.new.slurm.is_none(),
                    "task {}.{task}: {reason}",
                    job.new.id
                );
            }
        }
    }

    fn judge(&mut self) {
        let queue = &self.master.as_ref().unwrap().queue;
        let text = std::fs::read_to_string(self.layout.accounting()).unwrap();
        let entries: Vec<Entry> = text.lines().map(|line| Entry::parse(line).unwrap()).collect();
        for (id, range) in &self.accepted {
            assert!(queue.accepted.contains(id.0), "job {id} was accepted and is unknown");
            for index in 0..range.count() {
                let task = range.task(index);
                let is_hit = self.shepherds.hit.iter().any(|key| (key.job, key.task) == (*id, task));
                let is_own = |entry: &&Entry| {
                    entry.job == *id && entry.tasks.as_ref().is_none_or(|tasks| tasks.contains(task.0))
                };
                let last: Vec<&Details> = entries
                    .iter()
                    .filter(is_own)
                    .filter_map(|entry| entry.slurm.as_ref().filter(|_| entry.is_final))
                    .collect();
                let is_slurm = self.shepherds.jobs[id].slurm.is_some();
                assert_eq!(last.len(), usize::from(is_slurm), "the last lines of task {id}.{task}");
                let cannot_start = last.iter().any(|details| details.reason == NO_SUPERVISOR);
                let over = self.shepherds.done.contains(&(*id, task)) || is_hit || cannot_start;
                assert!(
                    over || self.shepherds.deleted.contains(id) || self.shepherds.may_be_barred(*id, task),
                    "task {id}.{task} was accepted and never ran to an end"
                );
            }
        }
        let mut lines: BTreeMap<(u64, u64), u32> = BTreeMap::new();
        for (line, entry) in text.lines().zip(&entries).filter(|(_, entry)| entry.started_s.is_some()) {
            let fields: Vec<&str> = line.split(':').collect();
            assert_eq!(fields.len(), 45 + usize::from(entry.slurm.is_some()), "{line:?}");
            *lines
                .entry((fields[5].parse().unwrap(), fields[35].parse::<u64>().unwrap().max(1)))
                .or_default() += 1;
        }
        let mut runs: BTreeMap<(u64, u64), u32> = BTreeMap::new();
        for key in self.shepherds.started.keys() {
            *runs.entry((key.job.0, key.task.0)).or_default() += 1;
        }
        for key in self.shepherds.hit.iter().filter(|key| !self.shepherds.started.contains_key(key)) {
            let task = (key.job.0, key.task.0);
            if lines.get(&task) > runs.get(&task) {
                *runs.entry(task).or_default() += 1;
            }
        }
        // The runs that have lost their start time can still have equal lines, of which a replay writes only one.
        for (task, count) in &mut runs {
            let hits = self.shepherds.hit.iter().filter(|key| (key.job.0, key.task.0) == *task).count();
            let found = lines.get(task).copied().unwrap_or(0);
            if found < *count && ((*count - found) as usize) < hits {
                *count = found;
            }
        }
        for key in self.shepherds.followers.iter().filter(|key| self.shepherds.may_be_unheard(**key)) {
            lines.remove(&(key.job.0, key.task.0));
            runs.remove(&(key.job.0, key.task.0));
        }
        assert_eq!(lines, runs, "accounting lines and runs disagree");
        assert_eq!(Mailbox::read(&self.layout.assign(HOST)).unwrap().runs, Mailbox::default().runs);
        let found = recover::view(&self.layout).unwrap().queue;
        let (a, b) = (&found, &self.master.as_ref().unwrap().queue);
        assert_eq!((&a.jobs, &a.accepted, &a.finished), (&b.jobs, &b.accepted, &b.finished));
        for dir in [self.layout.spool(), self.layout.assign(HOST), self.layout.reports()] {
            let names = std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().file_name());
            let is_kept = |name: &std::ffi::OsString| {
                dir == self.layout.spool()
                    && found.revivable(files::clock::now_ms()).iter().any(|job| *name == *job.to_string())
            };
            let left: Vec<_> = names.filter(|name| name != queue::mailbox::NAME && !is_kept(name)).collect();
            assert!(left.is_empty(), "left in {}: {left:?}", dir.display());
        }
    }
}

fn play(seed: u64) -> (usize, usize, u32, u32, usize) {
    let mut world = World::new(seed);
    world.turmoil(450);
    world.heal();
    world.judge();
    let Shepherds { started, followers, .. } = world.shepherds;
    (world.accepted.len(), started.len(), world.crashes, world.ahead, followers.len())
}

mod slow {
    use super::*;

    #[test]
    fn every_job_ends_once_whatever_crashes_where() {
        if let Some(seed) = std::env::var("BRICKYARD_SEED").ok().and_then(|s| s.parse().ok()) {
            println!("seed {seed}: {:?}", play(seed));
            return;
        }
        let begin: u64 = 20_261_122;
        let seeds: u64 = std::env::var("BRICKYARD_SEEDS").ok().and_then(|s| s.parse().ok()).unwrap_or(10);
        let (mut jobs, mut runs, mut crashes, mut ahead) = (0, 0, 0, 0);
        let mut followers = 0;
        for seed in begin..begin + seeds {
            let result = std::panic::catch_unwind(|| play(seed));
            let Ok((j, r, c, a, f)) = result else { panic!("failed with BRICKYARD_SEED={seed}") };
            jobs += j;
            runs += r;
            crashes += c;
            ahead += a;
            followers += f as u64;
        }
        assert!(followers > seeds, "only {followers} runs have followed another in a series");
        println!("{jobs} jobs, {runs} runs, {crashes} crashes, {ahead} steps with runs offered ahead");
        assert!(
            jobs.min(runs) as u64 > 10 * seeds && u64::from(crashes.min(ahead)) > 10 * seeds,
            "too tame: {jobs} jobs, {runs} runs, {crashes} crashes, {ahead} ahead"
        );
    }
}

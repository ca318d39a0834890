//! The agent: starts the runs that the master assigns to its host, under shepherds that outlive it.
//!
//! A run becomes a directory in the agent's local spool before anything is started. From then on the spool records
//! whether the run was started and how it ended, even if agent, master or mount fail. The agent removes the directory only
//! when the run's withdrawal is durable, so it remembers a run for as long as the master could send it again.
//!
//! 1. A run is started at most once. The shepherd locks the run's directory and writes `started` before it starts the job,
//!    and never starts a run that has this file. A run is started only after the report of its taking is durable,
//!    and the mailbox still has it then. The further runs of a [`series`] begin under the lock of its first instead
//!    (`every_job_ends_once_whatever_crashes_where`).
//! 2. A run is accepted only after its assignment is durable, and forgotten only after its withdrawal is.
//! 3. A submission runs only if it has the digest that the master accepted (`a_changed_submission_is_not_run`).
//! 4. A started run with neither shepherd nor exit record is cleaned up and reported as lost. It is never started again
//!    (`a_lost_run_leaves_nothing_behind`).
//! 5. The heartbeats go on while a round waits for a file (`heartbeats_go_on_while_the_agent_waits_for_a_file`).
//!
//! [`end_jobs`] ends the runs when the host shuts down.

mod hardware;
pub(crate) mod host;
mod inbox;
mod launch;
mod offers;
mod orphans;
mod process;
mod report;
mod series;
mod shutdown;
mod usage;
mod workstation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use queue::paths::QueuePaths;

pub(crate) use launch::Launch;
#[cfg(test)]
pub(crate) use process::make_directories;
pub use process::run;
pub use shutdown::{end_jobs, end_jobs_within};

pub use crate::spool::SHUTDOWN_GRACE;

use files::clock::now_ms;
use files::disk::Disk;
use files::layout::Layout;
use files::progress::Progress;
use files::users::{self, Person};
use files::watch::{Changes, POLL};
use files::{At, Error, Result, shown};
use ha::failover::{FailoverFile, Lease};
use plan::record::failed;
use plan::{Exit, Order, RunKey};
use queue::heartbeat::Repeater;
use queue::mailbox::State;
use queue::message::{Assignment, HostStatus, PING};
use queue::submission;

use crate::config::AgentConfig;
use crate::shepherd;
use crate::spool::{self, Kill, Orders, Spool, Work};

/// How often a supervisor that ended before it began is started again.
const LAUNCHES_MAX: u32 = 3;

/// The directories that the agent watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dir {
    Assignments,
    /// Where shepherds announce their exits.
    Events,
    Config,
}

/// What the agent knows of a run in its spool.
#[derive(Debug)]
struct Local {
    /// The run whose directory it has: itself, or the first of its series.
    first: RunKey,
    /// Set while it is the latest run of an open series.
    series: Option<Box<series::Series>>,
    /// The next run of its series has begun.
    has_successor: bool,
    launches: u32,
    /// When this agent last started a shepherd for it, or saw it begin in a series.
    launched: Option<Instant>,
    /// The start of a run that has followed another in a series.
    started_ms: Option<i64>,
    start_reported: bool,
    /// The name of the report with its end.
    end_report: Option<String>,
    /// The lane of a run that this agent has taken, until another run has its place.
    lane: Option<String>,
    /// The orders in its directory, once they are known.
    orders: Option<Orders>,
    /// Those that this agent has written into its directory.
    amendments: plan::slurm::Amendments,
    exit: Option<Exit>,
}

impl Local {
    fn new(first: RunKey) -> Local {
        Local {
            first,
            series: None,
            has_successor: false,
            launches: 0,
            launched: None,
            started_ms: None,
            start_reported: false,
            end_report: None,
            lane: None,
            orders: None,
            amendments: Default::default(),
            exit: None,
        }
    }
}

/// A run whose owner the user database does not know at the moment.
#[derive(Debug, Clone, Copy)]
struct Deferred {
    since: Instant,
    tried: Instant,
}

/// An agent at work.
#[derive(Debug)]
pub(crate) struct Agent {
    config: AgentConfig,
    layout: Layout,
    disk: Disk,
    spool: Spool,
    runs: BTreeMap<RunKey, Local>,
    inbox: inbox::Inbox,
    /// The spool has been compared with the reports of earlier agents.
    is_recovered: bool,
    /// The mount makes each change of a name durable at once, because this process has a guarded lock.
    is_guarded: bool,
    failover: FailoverFile,
    /// The lease for the runs that this round takes.
    lease: Option<Lease>,
    /// When each run that is offered ahead was first seen.
    ahead_since: BTreeMap<RunKey, Instant>,
    /// When the last report was sent.
    reported: Instant,
    /// The last submission that was read, with its digest. The tasks of an array share it.
    submission: Option<(String, files::disk::Found)>,
    deferred: BTreeMap<RunKey, Deferred>,
    beat: u64,
    heartbeats: queue::heartbeat::Writer,
    repeater: Option<Repeater>,
    /// Someone uses this workstation.
    in_use: bool,
    /// The host shuts down, so no run may begin.
    is_closing: bool,
    /// The host's latest sample.
    metrics: queue::sample::Sample,
    details: queue::sample::Details,
    /// What the host offers a guest.
    virtualization: Option<plan::config::machines::Virtualization>,
    hardware: plan::hardware::Hardware,
}

impl Agent {
    /// Takes up what the spool knows. The first step has to scan.
    pub fn open(config: AgentConfig, layout: Layout, disk: Disk, spool: Spool) -> Result<Agent> {
        let resume = |first: RunKey| {
            let series = Some(Box::new(series::Series::resume(&spool.dir(first))?));
            Ok((first, Local { series, ..Local::new(first) }))
        };
        let runs: BTreeMap<RunKey, Local> = spool.runs()?.into_iter().map(resume).collect::<Result<_>>()?;
        if !runs.is_empty() {
            tracing::info!(runs = runs.len(), "runs found in the spool");
        }
        let (ahead_since, submission, deferred) = Default::default();
        // Only changes of the number count, and the time makes it differ from that of the last agent.
        let beat =
            u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()).unwrap_or(0);
        Ok(Agent {
            inbox: inbox::Inbox::new(layout.assign(&config.hostname)),
            hardware: hardware::last_reported(&layout, &config.hostname)?,
            layout,
            config,
            disk,
            spool,
            runs,
            is_recovered: false,
            is_guarded: false,
            failover: FailoverFile::default(),
            lease: None,
            ahead_since,
            reported: Instant::now(),
            submission,
            deferred,
            beat,
            heartbeats: Default::default(),
            repeater: None,
            in_use: false,
            is_closing: false,
            metrics: Default::default(),
            details: Default::default(),
            virtualization: None,
        })
    }

    /// One round: ends of runs, new runs, orders and withdrawals. Returns when the next round is due.
    pub fn step(&mut self, launch: &mut dyn Launch, changes: &Changes<Dir>) -> Result<Duration> {
        // Before the mailbox, because the master removes a report only when the mailbox has its effect.
        let pending = (!self.is_recovered).then(|| self.pending_reports()).transpose()?;
        if self.inbox.update(changes)? {
            self.disk.remove(&self.inbox.dir.join(PING))?;
            self.beat(!self.is_closing)?;
        }
        if !self.inbox.is_known() {
            return Ok(POLL);
        }
        self.follow_series(launch)?;
        if let Some(pending) = pending {
            self.recover(pending)?;
            self.is_recovered = true;
        }
        self.attend(&self.runs.keys().copied().collect::<Vec<_>>(), launch)?;
        let taken = self.take_offers()?;
        let mut next = self.report(taken.clone(), changes.scan)?;
        if !taken.is_empty() {
            // After the report: see `master::offers`.
            self.inbox.read_mailbox()?;
            if !self.inbox.is_known() {
                return Ok(POLL);
            }
            self.attend(&taken, launch)?;
            next = next.min(Duration::from_millis(self.config.report_start_after_ms));
        }
        self.forget_withdrawn()?;
        Ok(next)
    }

    /// Whether a step has no work unless something changes.
    fn is_idle(&self) -> bool {
        self.runs.is_empty() && self.inbox.is_known() && self.inbox.offered().next().is_none()
    }

    fn sync_names(&self, dir: &Path) -> Result<()> {
        if self.is_guarded { Ok(()) } else { self.disk.sync_dir(dir) }
    }

    /// Passes on the orders of some runs, starts their shepherds, and notes their ends.
    fn attend(&mut self, keys: &[RunKey], launch: &mut dyn Launch) -> Result<()> {
        keys.iter().try_for_each(|key| self.pass_orders(*key).and_then(|()| self.look_after(*key, launch)))
    }

    fn forget_withdrawn(&mut self) -> Result<()> {
        let is_over = |(key, local): &(&RunKey, &Local)| local.exit.is_some() && !self.inbox.has(**key);
        let over: Vec<RunKey> = self.runs.iter().filter(is_over).map(|(key, _)| *key).collect();
        if !over.is_empty() {
            self.sync_names(&self.inbox.dir)?;
        }
        self.forget(&over)?;
        self.deferred.retain(|key, _| self.inbox.has(*key));
        self.ahead_since.retain(|key, _| self.inbox.has(*key));
        self.submission.take_if(|_| self.runs.is_empty());
        Ok(())
    }

    /// A directory goes with the last of its runs.
    fn forget(&mut self, keys: &[RunKey]) -> Result<()> {
        let mut dirs: BTreeSet<RunKey> =
            keys.iter().filter_map(|key| self.runs.remove(key)).map(|local| local.first).collect();
        self.runs.values().for_each(|local| _ = dirs.remove(&local.first));
        dirs.into_iter().try_for_each(|first| self.spool.forget(&self.disk, first))
    }

    fn dir(&self, key: RunKey) -> PathBuf {
        self.spool.dir(self.runs.get(&key).map_or(key, |local| local.first))
    }

    /// When a run was started, if it was.
    fn started(&self, key: RunKey) -> Result<Option<i64>> {
        match self.runs.get(&key).and_then(|local| local.started_ms) {
            None => spool::read_started(&self.dir(key)),
            known => Ok(known),
        }
    }

    /// How a run has ended, if it has.
    fn exit(&self, key: RunKey) -> Result<Option<Exit>> {
        match self.runs.get(&key).and_then(|local| local.exit.clone()) {
            None => spool::read_exit(&self.dir(key), key),
            known => Ok(known),
        }
    }

    /// False during the pause of a run that waits for the user database.
    fn is_due(&self, key: RunKey) -> bool {
        self.deferred.get(&key).is_none_or(|deferred| deferred.tried.elapsed() >= POLL)
    }

    /// Puts a run into the spool; what can't be run is put there as ended. With `may_lead`, a task of an array opens a series.
    fn accept(&mut self, assignment: Assignment, may_lead: bool) -> Result<()> {
        let key = assignment.key;
        if self.inbox.has_order(key, Order::Kill) {
            return self.end_here(key, &refused(0, "deleted before it began".to_owned()));
        }
        if self.is_closing {
            return self.end_here(key, &shepherd::unbegun_at_shutdown());
        }
        let Some(owner) = self.owner(key, assignment.uid) else { return Ok(()) };
        let pattern = may_lead.then(|| assignment.clone());
        let (work, script) = match owner.and_then(|owner| self.prepare(assignment, owner)) {
            Ok(prepared) => prepared,
            Err(error @ (Error::Format { .. } | Error::Newer { .. } | Error::Config(_))) => {
                tracing::warn!(run = %key, %error, "can't be run here");
                return self.end_here(key, &refused(failed::BEFORE_JOB, error.to_string()));
            }
            Err(error) => return Err(error),
        };
        self.spool.add(&self.disk, key, &work, &script)?;
        let open = |pattern| series::Series::open(&self.spool.dir(key), pattern).map(Box::new);
        let series = pattern.filter(|_| work.spec.array.is_some()).map(open).transpose()?;
        self.runs.insert(key, Local { series, orders: Some(Orders::default()), ..Local::new(key) });
        Ok(())
    }

    /// Looks up a run's owner. `None` while the run waits for the user database, which often reports an outage as an
    /// unknown user.
    fn owner(&mut self, key: RunKey, uid: u32) -> Option<Result<Person>> {
        let unknown = || Error::Config(format!("uid {uid} isn't a known user on {}", self.config.hostname));
        let error = match users::by_uid(uid).and_then(|person| person.ok_or_else(unknown)) {
            Ok(person) => return Some(Ok(person)),
            Err(error) => error,
        };
        let now = Instant::now();
        let deferred = self.deferred.entry(key).or_insert_with(|| {
            tracing::warn!(run = %key, %error, "the run waits for the user database");
            Deferred { since: now, tried: now }
        });
        deferred.tried = now;
        (deferred.since.elapsed() >= Duration::from_millis(self.config.user_wait_ms)).then_some(Err(error))
    }

    /// Gathers all a run needs, so that its supervisor needs nothing of the mount.
    fn prepare(&mut self, mut assignment: Assignment, person: Person) -> Result<(Work, Vec<u8>)> {
        let key = assignment.key;
        let path = self.layout.spooled(key.job);
        let refuse = |reason: &str| Error::Format { path: shown(&path), reason: reason.to_owned() };
        if self.submission.as_ref().is_none_or(|(digest, _)| *digest != assignment.digest) {
            let found = submission::find(&self.layout, key.job, &assignment.digest)?;
            self.submission = found.map(|found| (assignment.digest.clone(), found));
        }
        let found =
            self.submission.as_ref().map(|(_, found)| found).filter(|found| found.uid == assignment.uid);
        let found =
            found.ok_or_else(|| refuse("it is missing, or it isn't the submission that was accepted"))?;
        let (mut spec, script) = submission::decode(&found.bytes, &path)?;
        if let Some(overrides) = &mut assignment.grant.overrides {
            queue::altered::load(&self.layout, key.job, overrides)?;
        }
        // A user can write any name into a submission, and the master's host can be the one that has the wrong user.
        for name in [&spec.submitter, &assignment.grant.owner] {
            person.confirm(name, &self.config.hostname)?;
        }
        assignment.grant.alter(&mut spec);
        if spec.tasks().index(key.task).is_none() {
            return Err(refuse("it has no such task"));
        }
        let me = rustix::process::geteuid().as_raw();
        if me != 0 && me != person.uid {
            return Err(Error::Config(format!(
                "the agent on {} isn't root, it can run jobs of uid {me} only",
                self.config.hostname
            )));
        }
        // The supervisor works elsewhere.
        let root = std::path::absolute(&self.config.root).at("find", &self.config.root)?;
        let work = Work {
            key,
            person: person.into(),
            queue: assignment.queue,
            host: self.config.hostname.clone(),
            root: root.to_string_lossy().into_owned(),
            cluster: self.spool.cluster()?,
            rerun: assignment.rerun,
            lease: self.lease.filter(|_| !assignment.rerun),
            grant: assignment.grant,
            spec,
        };
        Ok((work, script))
    }

    /// Copies the master's orders into the run's directory, where its shepherd finds them.
    fn pass_orders(&mut self, key: RunKey) -> Result<()> {
        if !self.settle_series(key)? {
            return Ok(());
        }
        let Some(local) = self.runs.get_mut(&key).filter(|local| local.exit.is_none()) else { return Ok(()) };
        let has = |order| self.inbox.has_order(key, order);
        let withdrawn = (!self.inbox.has(key)).then_some(Kill::Now);
        let orders = Orders {
            kill: withdrawn.or(has(Order::Kill).then_some(Kill::AfterWarning)),
            evict: has(Order::Evict),
            suspend: has(Order::Suspend),
        };
        let dir = self.spool.dir(local.first);
        // The amendments first: the grace time of a preemption must be there when the shepherd sees the order.
        if let Some(amendments) = self.inbox.amendments(key).filter(|new| **new != local.amendments) {
            spool::write_amendments(&self.disk, &dir, amendments)?;
            local.amendments.clone_from(amendments);
        }
        orders.write(&self.disk, &dir, local.orders.unwrap_or_else(|| Orders::read(&dir)))?;
        local.orders = Some(orders);
        Ok(())
    }

    fn look_after(&mut self, key: RunKey, launch: &mut dyn Launch) -> Result<()> {
        let Some(local) = self.runs.get(&key).filter(|local| local.exit.is_none()) else { return Ok(()) };
        let dir = self.spool.dir(local.first);
        // In this order, because a shepherd writes its exit record before it ends.
        let lives = launch.lives(local.first, &dir)?;
        if let Some(exit) = spool::read_exit(&dir, key)? {
            self.runs.entry(key).and_modify(|local| local.exit = Some(exit));
            return Ok(());
        }
        if lives {
            return Ok(());
        }
        let exit = match self.started(key)? {
            // Its series has just ended, perhaps with another run. The next round finds out.
            Some(_) if local.series.is_some() => return Ok(()),
            Some(started_ms) => {
                tracing::warn!(run = %key, "its supervisor vanished: lost");
                orphans::clean_up(&dir);
                self.disk.remove(&self.layout.series_lock(&self.config.hostname, local.first))?;
                Exit::lost(
                    Some(started_ms),
                    now_ms(),
                    "the supervisor vanished without an exit record".into(),
                )
            }
            None if self.inbox.state(key).is_none_or(|state| *state == State::Recalled) => {
                Exit::returned(now_ms())
            }
            None if self.is_closing => shepherd::unbegun_at_shutdown(),
            None if local.launches >= LAUNCHES_MAX => {
                refused(failed::BEFORE_JOB, format!("the supervisor didn't begin in {LAUNCHES_MAX} tries"))
            }
            None => {
                self.runs.entry(key).and_modify(|local| {
                    local.launches += 1;
                    local.launched = Some(Instant::now());
                });
                if let Err(error) = launch.launch(key, &dir) {
                    tracing::error!(%error, run = %key, "can't start the supervisor");
                }
                return Ok(());
            }
        };
        self.end_here(key, &exit)
    }

    /// Starts the thread that repeats a heartbeat which is late for `period`. The agent's disk must count `progress`.
    fn start_repeater(&mut self, period: Duration, progress: Progress) -> Result<()> {
        // The host takes no runs before the agent's own first heartbeat.
        self.repeater = Some(Repeater::start(&self.layout, self.status(false), period, progress)?);
        Ok(())
    }

    /// Publishes the host's status as a heartbeat.
    pub fn beat(&mut self, accepting: bool) -> Result<()> {
        self.beat += 1;
        let status = self.status(accepting);
        self.heartbeats.write(&self.disk, &self.layout, &status)?;
        if let Some(repeater) = &self.repeater {
            repeater.note(status);
        }
        Ok(())
    }

    /// A master of release 0.4.0 cannot read a status with an IPv6 address.
    fn address(&self) -> Option<IpAddr> {
        let allows_ipv6 =
            || files::version::allows(&self.config.root, files::version::HOSTS_6).unwrap_or(false);
        let address = self.config.address.or_else(|| host::address().map(IpAddr::from));
        address.filter(|address| address.is_ipv4() || allows_ipv6())
    }

    fn status(&self, accepting: bool) -> HostStatus {
        let facts = host::facts();
        HostStatus {
            host: self.config.hostname.clone(),
            slots: self.config.slots.unwrap_or(facts.cores),
            beat: self.beat,
            accepting,
            in_use: self.in_use,
            metrics: self.metrics.clone(),
            details: self.details.clone(),
            has_qemu: vm::qemu::is_installed(),
            virtualization: self.virtualization.clone(),
            hardware: self.hardware.clone(),
            address: self.address(),
            protocol: Some(files::version::PROGRAM),
            ..facts
        }
    }
}

/// The end of a run that never began.
fn refused(failed: u32, reason: String) -> Exit {
    Exit { ended_ms: now_ms(), failed, exit_status: i32::from(failed != 0), reason, ..Exit::default() }
}

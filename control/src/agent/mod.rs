//! The agent: starts the runs that the master assigns to its host, under shepherds that outlive it.
//!
//! An assignment becomes a directory in the agent's local spool before anything is started. From then on the spool records
//! whether the run was started and how it ended, even if agent, master or mount fail. The agent removes the directory only
//! when the removal of the assignment is durable, so it remembers a run for as long as the master could send it again.
//!
//! 1. A run is started at most once. The shepherd locks the run's directory and writes `started` durably before it starts
//!    the job, and never starts a run that has this file (`every_job_ends_once_whatever_crashes_where`).
//! 2. A run is accepted only after its assignment is durable, and forgotten only after the assignment's removal is.
//! 3. A submission runs only if it has the digest that the master accepted (`a_changed_submission_is_not_run`).
//! 4. A started run with neither shepherd nor exit record is cleaned up and reported as lost. It is never started again
//!    (`a_lost_run_leaves_nothing_behind`).
//!
//! [`end_jobs`] ends the runs when the host shuts down.

pub(crate) mod host;
mod launch;
mod orphans;
mod process;
mod shutdown;
mod usage;
mod workstation;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use queue::paths::QueuePaths;

pub(crate) use launch::Launch;
#[cfg(test)]
pub(crate) use process::make_directories;
pub use process::run;
pub use shutdown::{end_jobs, end_jobs_within};

pub use crate::spool::SHUTDOWN_GRACE;

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::layout::{Layout, exists};
use files::users::{self, Person};
use files::watch::{Changes, POLL};
use files::{At, Error, Result, sealed, shown};
use plan::record::failed;
use plan::{Exit, Order, RunKey};
use queue::limits::SUBMISSION_MAX;
use queue::message::{
    ASSIGNMENT, Assignment, HOST, HostStatus, LOCK_SUFFIX, PING, REPORT, Report, ReportName, parse_assigned,
};
use queue::submission;

use crate::config::AgentConfig;
use crate::shepherd;
use crate::spool::{Kill, Orders, Spool, Work};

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
#[derive(Debug, Default)]
struct Local {
    launches: u32,
    /// When this agent last started a shepherd for it.
    launched: Option<Instant>,
    start_reported: bool,
    end_reported: bool,
    /// The orders in its directory, once they are known.
    orders: Option<Orders>,
    exit: Option<Exit>,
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
    /// The assignments and orders as last seen.
    assigned: BTreeSet<RunKey>,
    orders: BTreeSet<(RunKey, Order)>,
    deferred: BTreeMap<RunKey, Deferred>,
    beat: u64,
    /// Someone uses this workstation.
    in_use: bool,
    /// The host shuts down, so no run may begin.
    is_closing: bool,
    /// The host's latest sample.
    metrics: queue::sample::Sample,
}

impl Agent {
    /// Takes up what the spool knows. The first step has to scan.
    pub fn open(config: AgentConfig, layout: Layout, disk: Disk, spool: Spool) -> Result<Agent> {
        let runs: BTreeMap<RunKey, Local> =
            spool.runs()?.into_iter().map(|key| (key, Local::default())).collect();
        if !runs.is_empty() {
            tracing::info!(runs = runs.len(), "runs found in the spool");
        }
        let (assigned, orders, deferred) = Default::default();
        // Only changes of the number count, and the time makes it differ from that of the last agent.
        let beat =
            u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()).unwrap_or(0);
        Ok(Agent {
            layout,
            config,
            disk,
            spool,
            runs,
            assigned,
            orders,
            deferred,
            beat,
            in_use: false,
            is_closing: false,
            metrics: Default::default(),
        })
    }

    /// One round: ends of runs, new assignments, orders and withdrawals. Returns when the next round is due.
    pub fn step(&mut self, launch: &mut dyn Launch, changes: &Changes<Dir>) -> Result<Duration> {
        let dir = self.layout.assign(&self.config.hostname);
        self.read_assignments(&dir, changes)?;
        let is_due =
            |key: &RunKey| self.deferred.get(key).is_none_or(|deferred| deferred.tried.elapsed() >= POLL);
        let new: Vec<RunKey> =
            self.assigned.iter().copied().filter(|k| !self.runs.contains_key(k) && is_due(k)).collect();
        if !new.is_empty() {
            // Only what can't vanish in a power failure is acted upon.
            self.disk.sync_dir(&dir)?;
        }
        for key in new {
            self.accept(key)?;
            self.pass_orders(key)?;
            self.look_after(key, launch)?;
        }
        let (mut forget, mut next) = (Vec::new(), POLL);
        for key in self.runs.keys().copied().collect::<Vec<_>>() {
            let withdrawn = !self.assigned.contains(&key);
            self.pass_orders(key)?;
            self.look_after(key, launch)?;
            if !withdrawn {
                next = next.min(self.report(key, changes.scan)?);
            } else if self.runs.get(&key).is_some_and(|local| local.exit.is_some()) {
                forget.push(key);
            }
        }
        if !forget.is_empty() {
            self.disk.sync_dir(&dir)?;
            for key in forget {
                self.spool.forget(&self.disk, key)?;
                self.runs.remove(&key);
            }
        }
        Ok(next)
    }

    fn read_assignments(&mut self, dir: &Path, changes: &Changes<Dir>) -> Result<()> {
        let names = changes.names_in(&Dir::Assignments, dir)?;
        if changes.scan {
            (self.assigned, self.orders) = Default::default();
        }
        for name in names.iter().filter(|name| !name.ends_with(LOCK_SUFFIX)) {
            let is_there = changes.scan || exists(&dir.join(name))?;
            match parse_assigned(name) {
                Some((key, None)) if is_there => _ = self.assigned.insert(key),
                Some((key, None)) => _ = self.assigned.remove(&key),
                Some((key, Some(order))) if is_there => _ = self.orders.insert((key, order)),
                Some((key, Some(order))) => _ = self.orders.remove(&(key, order)),
                None if is_there && name == PING => {
                    self.disk.remove(&dir.join(PING))?;
                    self.beat(!self.is_closing)?;
                }
                None => {}
            }
        }
        self.deferred.retain(|key, _| self.assigned.contains(key));
        Ok(())
    }

    /// Puts an assignment into the spool; what can't be run is put there as ended.
    fn accept(&mut self, key: RunKey) -> Result<()> {
        let path = self.layout.assign(&self.config.hostname).join(key.to_string());
        let assignment = match sealed::read_json::<Assignment>(ASSIGNMENT, &path) {
            Ok(Some(assignment)) if assignment.key == key => assignment,
            // Withdrawn since it was listed.
            Ok(None) => return Ok(()),
            Ok(Some(_)) | Err(Error::Format { .. } | Error::Newer { .. }) => {
                // The next master replaces one that a crash has damaged. One of a newer release is not for this agent.
                tracing::error!(path = %shown(&path).display(), "an invalid assignment is ignored");
                self.assigned.remove(&key);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if self.orders.contains(&(key, Order::Kill)) {
            self.spool.add_ended(&self.disk, key, &refused(0, "deleted before it began".to_owned()))?;
        } else {
            let Some(owner) = self.owner(key, assignment.uid) else { return Ok(()) };
            match owner.and_then(|owner| self.prepare(assignment, owner)) {
                Ok((work, script)) => self.spool.add(&self.disk, key, &work, &script)?,
                Err(error @ (Error::Format { .. } | Error::Newer { .. } | Error::Config(_))) => {
                    tracing::warn!(run = %key, %error, "can't be run here");
                    self.spool.add_ended(&self.disk, key, &refused(failed::BEFORE_JOB, error.to_string()))?;
                }
                Err(error) => return Err(error),
            }
        }
        self.runs.insert(key, Local::default());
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
    fn prepare(&self, assignment: Assignment, person: Person) -> Result<(Work, Vec<u8>)> {
        let key = assignment.key;
        let path = self.layout.spool().join(key.job.to_string());
        let refuse = |reason: &str| Error::Format { path: shown(&path), reason: reason.to_owned() };
        let found = disk::read_bounded(&path, SUBMISSION_MAX).map_err(|e| {
            if e.is_not_found() { refuse("the submission is missing from the spool") } else { e }
        })?;
        if found.uid != assignment.uid || submission::digest(&found.bytes) != assignment.digest {
            return Err(refuse("it isn't the submission that was accepted"));
        }
        let (mut spec, script) = submission::decode(&found.bytes, &path)?;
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
            grant: assignment.grant,
            spec,
        };
        Ok((work, script))
    }

    /// Copies the master's orders into the run's directory, where its shepherd finds them.
    fn pass_orders(&mut self, key: RunKey) -> Result<()> {
        let Some(local) = self.runs.get_mut(&key).filter(|local| local.exit.is_none()) else { return Ok(()) };
        let has = |order| self.orders.contains(&(key, order));
        let withdrawn = (!self.assigned.contains(&key)).then_some(Kill::Now);
        let orders = Orders {
            kill: withdrawn.or(has(Order::Kill).then_some(Kill::AfterWarning)),
            evict: has(Order::Evict),
            suspend: has(Order::Suspend),
        };
        let dir = self.spool.dir(key);
        orders.write(&self.disk, &dir, local.orders.unwrap_or_else(|| Orders::read(&dir)))?;
        local.orders = Some(orders);
        Ok(())
    }

    fn look_after(&mut self, key: RunKey, launch: &mut dyn Launch) -> Result<()> {
        let Some(local) = self.runs.get_mut(&key) else { return Ok(()) };
        if local.exit.is_none() {
            local.exit = self.spool.exit(key)?;
        }
        if local.exit.is_none() && !launch.lives(key, &self.spool.dir(key))? {
            // The shepherd may have written its exit record between the two checks.
            local.exit = self.spool.exit(key)?;
            if local.exit.is_none() {
                if let Some(started_ms) = self.spool.started(key)? {
                    tracing::warn!(run = %key, "its supervisor vanished: lost");
                    orphans::clean_up(&self.spool.dir(key));
                    let exit = Exit::lost(
                        Some(started_ms),
                        now_ms(),
                        "the supervisor vanished without an exit record".into(),
                    );
                    self.spool.set_exit(&self.disk, key, &exit)?;
                } else if self.is_closing {
                    self.spool.set_exit(&self.disk, key, &shepherd::unbegun_at_shutdown())?;
                } else if local.launches >= LAUNCHES_MAX {
                    let reason = format!("the supervisor didn't begin in {LAUNCHES_MAX} tries");
                    self.spool.set_exit(&self.disk, key, &refused(failed::BEFORE_JOB, reason))?;
                } else {
                    local.launches += 1;
                    local.launched = Some(Instant::now());
                    if let Err(error) = launch.launch(key, &self.spool.dir(key)) {
                        tracing::error!(%error, run = %key, "can't start the supervisor");
                    }
                }
                local.exit = self.spool.exit(key)?;
            }
        }
        Ok(())
    }

    /// Reports the start or the end of a run that is assigned. Returns when there may be something to report next.
    fn report(&mut self, key: RunKey, verify: bool) -> Result<Duration> {
        let Some(local) = self.runs.get_mut(&key) else { return Ok(POLL) };
        let name =
            ReportName { ended: local.exit.is_some(), key, host: self.config.hostname.clone() }.to_string();
        let dir = self.layout.reports();
        let send =
            |report| self.disk.publish_unsynced(&dir, &name, &sealed::seal_json(REPORT, &report)?, 0o644);
        if let Some(exit) = &local.exit {
            // Sent again while the assignment is there, because a crash of the storage may lose a report.
            if !local.end_reported || (verify && !exists(&dir.join(&name))?) {
                send(Report::Ended { key, exit: exit.clone() })?;
                local.end_reported = true;
            }
        } else if !local.start_reported {
            let after = Duration::from_millis(self.config.report_start_after_ms);
            let early = local.launched.map_or(Duration::ZERO, |at| after.saturating_sub(at.elapsed()));
            if !early.is_zero() {
                return Ok(early);
            }
            let Some(at_ms) = self.spool.started(key)? else { return Ok(after) };
            send(Report::Started { key, at_ms })?;
            local.start_reported = true;
        }
        Ok(POLL)
    }

    /// Publishes the host's status as a heartbeat.
    pub fn beat(&mut self, accepting: bool) -> Result<()> {
        self.beat += 1;
        let facts = host::facts();
        let status = HostStatus {
            host: self.config.hostname.clone(),
            slots: self.config.slots.unwrap_or(facts.cores),
            beat: self.beat,
            accepting,
            in_use: self.in_use,
            metrics: self.metrics.clone(),
            has_qemu: vm::qemu::is_installed(),
            address: self.config.address.or_else(host::address),
            protocol: Some(files::version::PROGRAM),
            ..facts
        };
        self.disk.publish_unsynced(
            &self.layout.status(),
            &status.host,
            &sealed::seal_json(HOST, &status)?,
            0o644,
        )
    }
}

/// The end of a run that never began.
fn refused(failed: u32, reason: String) -> Exit {
    Exit { ended_ms: now_ms(), failed, exit_status: i32::from(failed != 0), reason, ..Exit::default() }
}

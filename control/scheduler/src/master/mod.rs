//! The master: accepts jobs, assigns them to hosts and writes the accounting.
//!
//! [`run`] is the main loop of a master process: standby, active, and standby again. While it is active it repeats one
//! round (`Master::step`): read what has changed, decide, journal with one fsync, carry out the effects. Everything
//! outside follows from the journal, so the next master repairs a crash between any two steps.
//!
//! 1. Nothing is carried out that isn't on stable storage in the journal. `every_job_ends_once_whatever_crashes_where`
//! 2. A submission or a command is validated by its proof, its claim and its content. No such file stops the master.
//!    `hostile_incoming_files_are_moved_aside`, and the tests in `hostile`
//! 3. The master holds a guarded lock, so the mount rejects all its changes once another master can be active.
//! 4. A submission, command or report that can't be read is not taken for a bad one: it stays, and is read again.
//!    `a_new_submission_that_cannot_be_read_stays_and_holds_up_no_other`, `a_report_that_cannot_be_read_stays`

mod backlog;
mod cleanup;
mod deferred;
mod effects;
mod elastic;
mod hosts;
mod intake;
mod job_snapshots;
mod mail;
mod metrics;
mod migrate;
mod offers;
mod outbox;
mod outcomes;
mod owners;
mod process;
mod progress;
mod provider;
mod quotas;
mod rebuild;
pub mod repair;
mod reports;
mod sweeper;
mod vms;
mod warming;

#[cfg(test)]
mod hostile;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod unreadable;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use queue::masters::{self, ACTIVE};
use queue::paths::QueuePaths;

pub use process::run;

use files::clock::{SteadyClock, now_ms};
use files::disk::Disk;
use files::layout::Layout;
use files::rollback::Rollbacks;
use files::watch::{Changes, fallback};
use files::{Error, Result, WarnOnce, sealed, version};
use ha::failover::FailoverFile;
use ha::hook::{self, Event};
use plan::config::DISPATCH_MAX;
use plan::config::settings::{InForce, Settings};
use plan::planner::{self, World};
use plan::{Effect, Queue, Record, accounting};
use queue::journal::{self, Journal, Part};
use queue::ledger::LedgerFile;
use queue::message::{Active, MASTER};
use queue::recover::Follower;
use queue::snapshot;

use crate::config::{MasterConfig, SNAPSHOT_EVERY};

/// How often that file is replaced.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(5);

/// Submissions that follow each other within this time are a load.
const BURST_GAP: Duration = Duration::from_millis(100);

/// The directories that the master watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dir {
    Claims,
    Incoming,
    Reports,
    Status,
    Config,
    Vms,
    VmRequests,
    VmReports,
}

/// A master in its term.
#[derive(Debug)]
pub(crate) struct Master {
    config: MasterConfig,
    layout: Layout,
    disk: Disk,
    /// As last read.
    cluster_version: u16,
    settings: Settings,
    /// The offers ahead may have been planned under other settings.
    has_new_settings: bool,
    /// About a mistake in the settings.
    warn_once: WarnOnce,
    /// See [`Layout::administrator`].
    administrator: u32,
    failover: FailoverFile,
    queue: Queue,
    seq: u64,
    /// The count of rollbacks at the start of the term.
    rollbacks: u64,
    /// Records behind the last snapshot.
    tail: u64,
    journal: Journal,
    ledger: LedgerFile,
    hosts: hosts::Hosts,
    vms: vms::Vms,
    nodes: elastic::Nodes,
    owners: owners::Owners,
    cleanup: cleanup::Cleanup,
    outbox: outbox::Outbox,
    has_separate_quotas: bool,
    since_ms: i64,
    clock: SteadyClock,
    /// Decided in this round, not yet journaled.
    batch: Vec<Record>,
    effects: Vec<Effect>,
    /// Files to remove once the round's decisions are durable, in this order.
    handled: Vec<PathBuf>,
    claims: backlog::Backlog,
    closed: queue::claims::Closed,
    incoming: backlog::Backlog,
    /// In the order of their arrival.
    deferred: Vec<deferred::Deferred>,
    /// About a user's entry that cannot be read, moved or removed.
    stuck_entry: WarnOnce,
    /// The last round has left reports.
    has_more_reports: bool,
    /// The mount makes each change of a name durable at once, because this process has a guarded lock.
    is_guarded: bool,
    streaks: offers::Streaks,
    progress: progress::Progress,
    warming: warming::Warming,
    /// When the last two submissions were accepted.
    last_submissions: [Option<Instant>; 2],
    /// Something has changed since the last planning pass.
    needs_plan: bool,
    next_announcement: Instant,
    next_tick: Instant,
}

impl Master {
    /// Begins a term from what `follower` has read so far. The caller holds the lock.
    pub fn open(config: MasterConfig, layout: Layout, disk: Disk, follower: Follower) -> Result<Master> {
        let cluster_version = version::of_cluster(layout.root())?;
        // Before anything is written, so that a mistake does not use up terms.
        let settings = InForce::load(&layout)?.settings;
        let recovered = follower.take_over(&disk, &layout)?;
        let mut ledger = LedgerFile::open(&disk, &layout)?;
        ledger.redo(&layout, recovered.ledgers.iter().map(|(_, ledger)| ledger))?;
        let part = Part { term: recovered.term + 1, part: 1 };
        let journal = Journal::create(&disk, &layout.journal(), part, recovered.seq + 1)?;
        let now = Instant::now();
        let mut master = Master {
            owners: owners::Owners::new(&recovered.queue),
            cleanup: cleanup::Cleanup::new(&layout)?,
            vms: vms::Vms::read(&layout)?,
            nodes: elastic::Nodes::read(&layout)?,
            outbox: outbox::Outbox::resume(&layout, recovered.seq),
            has_separate_quotas: false,
            rollbacks: Rollbacks::read(layout.root())?.latest(),
            administrator: layout.administrator()?,
            claims: backlog::Backlog::of_claims(layout.ids()),
            closed: Default::default(),
            incoming: backlog::Backlog::new(layout.incoming()),
            deferred: Vec::new(),
            cluster_version,
            layout,
            disk,
            settings,
            has_new_settings: true,
            warn_once: WarnOnce::default(),
            failover: FailoverFile::default(),
            queue: recovered.queue,
            seq: recovered.seq,
            tail: recovered.tail,
            journal,
            ledger,
            hosts: hosts::Hosts::default(),
            since_ms: now_ms(),
            clock: SteadyClock::start(),
            batch: Vec::new(),
            effects: Vec::new(),
            handled: Vec::new(),
            stuck_entry: WarnOnce::default(),
            has_more_reports: false,
            is_guarded: false,
            streaks: offers::Streaks::default(),
            progress: progress::Progress::new(),
            warming: warming::Warming::default(),
            last_submissions: [None; 2],
            needs_plan: true,
            next_announcement: now,
            next_tick: now,
            config,
        };
        master.shut_out_older_masters()?;
        master.separate_quotas();
        master.read_settings()?;
        master.migrate_requests()?;
        let with_mailbox = master.clean_up_after_crash()?;
        master.meet_hosts()?;
        master.migrate_runs()?;
        let mut outstanding = master.queue.outstanding();
        // A mailbox without runs is replaced only if it is damaged, so that a takeover does not write to every host.
        let is_damaged = |host: &String| queue::mailbox::Mailbox::read(&master.layout.assign(host)).is_err();
        outstanding.extend(with_mailbox.into_iter().filter(is_damaged).map(Effect::Refresh));
        master.effects.extend(outstanding);
        master.commit()?;
        master.announce_takeover()?;
        Ok(master)
    }

    /// One round. True when there is more to do at once.
    pub fn step(&mut self, changes: &Changes<Dir>) -> Result<bool> {
        if changes.touches(&Dir::Config) {
            self.read_settings()?;
        }
        self.recall_outdated_offers()?;
        self.read_statuses(changes)?;
        self.take_in(changes)?;
        let everything = Changes::everything();
        self.has_more_reports =
            self.take_reports(if self.has_more_reports { &everything } else { changes })?;
        self.obey_deferred()?;
        self.step_vms(changes)?;
        let mut more = self.has_more_reports || self.incoming.has_more() || self.vms.requests.has_more();
        more |= self.claims.has_more();
        more |= self.dispatch()?;
        self.commit()?;
        more |= self.ping_hosts()?;
        if Instant::now() >= self.next_tick {
            self.tick()?;
            more |= self.needs_plan;
        }
        if self.tail >= SNAPSHOT_EVERY.max(self.queue.jobs.len() as u64 / 4) {
            self.snapshot()?;
        }
        Ok(more)
    }

    /// Whether more work is on its way, and no slot waits for the next round. That round can then serve a whole group.
    pub fn is_loaded(&self) -> bool {
        let is_burst = self.last_submissions[0].is_some_and(|at| at.elapsed() < BURST_GAP);
        let newest_waits = self.queue.jobs.last_key_value().is_some_and(|(_, job)| job.runs.is_empty());
        (is_burst && newest_waits) || self.queue.all_runs().any(|(_, _, run)| run.is_ahead())
    }

    /// The work that depends on time and not on changes.
    fn tick(&mut self) -> Result<()> {
        let now = Instant::now();
        self.next_tick = now + fallback();
        self.clock.report_jump();
        if now >= self.next_announcement {
            self.announce()?;
        }
        self.check_hosts(now)?;
        self.name_owners()?;
        self.note_progress();
        self.clean_up(now)?;
        // Start times and loads change without a record.
        self.needs_plan = true;
        let more = self.dispatch()?;
        self.commit()?;
        self.warm_next_jobs(now)?;
        // The write lease shows the lines to other hosts at once, and the journal restores them after a crash.
        self.ledger.sync()?;
        if self.ledger.notice_rotation()? {
            self.snapshot()?;
        }
        if more { Ok(()) } else { self.scale_queues(now) }
    }

    /// Ends the term in good order: the next one has nothing to replay.
    pub fn close(mut self) -> Result<()> {
        self.commit()?;
        if self.tail > 0 {
            self.snapshot()?;
        }
        self.ledger.sync()
    }

    fn read_settings(&mut self) -> Result<()> {
        let in_force = InForce::load(&self.layout)?;
        match (&in_force.mistake, in_force.restricted_file(&self.layout)?) {
            (Some(error), _) => self.warn_once.warn("the previous settings stay in force", error),
            (None, Some(file)) => self.warn_once.warn(
                "every user can read a copy of this restricted file in master/settings.accepted, so keep secrets out of it",
                &file.display(),
            ),
            (None, None) => self.warn_once.clear(),
        }
        in_force.accept(&self.layout)?;
        self.has_new_settings |= self.settings != in_force.settings;
        self.needs_plan |= self.has_new_settings;
        self.settings = in_force.settings;
        self.failover.reload(&self.layout)?;
        self.failover.accept(&self.layout)
    }

    /// Reads the cluster version while it can still rise.
    fn follow_cluster_version(&mut self) -> Result<()> {
        if self.cluster_version >= version::PROGRAM {
            return Ok(());
        }
        let current = version::of_cluster(self.layout.root())?;
        if current <= self.cluster_version {
            return Ok(());
        }
        self.cluster_version = current;
        self.shut_out_older_masters()?;
        self.separate_quotas();
        self.exclude_old_agents();
        // Settings may have waited for this version.
        self.read_settings()
    }

    fn term(&self) -> u64 {
        self.journal.part().term
    }

    fn world(&self) -> World<'_> {
        let (hosts, groups) = (&self.hosts.planned, &self.owners.groups);
        World {
            queue: &self.queue,
            settings: &self.settings,
            hosts,
            vms: &self.vms.tenants,
            groups,
            now_ms: now_ms(),
        }
    }

    /// One planning pass. True if it has left jobs that could start.
    fn dispatch(&mut self) -> Result<bool> {
        if !self.needs_plan {
            return Ok(false);
        }
        self.follow_cluster_version()?;
        if self.settings.needs_groups() {
            self.owners.refresh_groups(self.queue.counts().keys().copied());
        }
        // In the order of their numbers, so that one pass follows a chain of jobs to its end.
        for job in self.queue.cancelling() {
            self.queue.cancel_barred(job, now_ms()).map_or(Ok(()), |record| self.decide(record))?;
        }
        let starts = planner::plan(self.world());
        let more = starts.len() >= DISPATCH_MAX;
        starts.into_iter().try_for_each(|record| self.decide(record))?;
        planner::interventions(self.world()).into_iter().try_for_each(|record| self.decide(record))?;
        if !more {
            self.plan_ahead()?;
        }
        self.needs_plan = more;
        Ok(more)
    }

    /// Takes a record into the queue; it is journaled with the round's others.
    fn decide(&mut self, mut record: Record) -> Result<()> {
        if let Record::Submitted(new) | Record::Altered(new) = &mut record {
            self.note_forgotten_outcomes(new)?;
        }
        if let Record::Deleted { job, tasks, force, at_ms, uid, ledger, .. } = &mut record
            && let Some(job) = self.queue.jobs.get(job)
        {
            let line = accounting::deletion_line(&self.settings, job, (tasks.as_ref(), *force), *uid, *at_ms);
            *ledger = line.map(|line| self.ledger.place(line));
        }
        self.seq += 1;
        self.needs_plan |= !matches!(record, Record::Started { .. } | Record::Taken { .. });
        if matches!(record, Record::Submitted(_)) {
            self.last_submissions = [self.last_submissions[1], Some(Instant::now())];
        }
        self.outbox.add(self.seq, mail::letters(&record, &self.queue, &self.settings));
        let effects =
            self.queue.apply(&record).map_err(|c| Error::InvalidRecord { seq: self.seq, reason: c.0 })?;
        self.effects.extend(effects);
        self.batch.push(record);
        Ok(())
    }

    /// Makes the round's decisions durable, then carries them out.
    fn commit(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.outbox.store();
        self.journal.append(&batch)?;
        self.tail += batch.len() as u64;
        let effects = std::mem::take(&mut self.effects);
        let ends_a_job = effects.iter().any(|effect| matches!(effect, Effect::Drop(_)));
        self.carry_out(effects)?;
        self.ledger.write(batch.iter().filter_map(|record| Some(record.ledger()?.1)))?;
        // A command that waits for a job also waits for its last line, and a mount reports a write when it is synced.
        if ends_a_job {
            self.ledger.sync()?;
        }
        self.outbox.send(&self.settings.policy.mail, &self.config.hostname);
        std::mem::take(&mut self.handled).iter().try_for_each(|path| self.discard(path))
    }

    /// Publishes a snapshot and begins a new journal part; older parts go.
    fn snapshot(&mut self) -> Result<()> {
        self.ledger.sync()?;
        let next = self.journal.next_part()?;
        snapshot::publish(&self.disk, &self.layout, next.part().term, self.seq, &self.queue)?;
        journal::remove_before(&self.disk, &self.layout.journal(), next.part())?;
        self.journal = next;
        self.tail = 0;
        Ok(())
    }

    fn announce(&mut self) -> Result<()> {
        self.next_announcement = Instant::now() + ANNOUNCE_EVERY;
        let (host, pid) = (self.config.hostname.clone(), std::process::id());
        let missing_mailer = monitor::mail::missing_mailer(&self.settings.policy.mail).map(str::to_owned);
        let active = Active { host, pid, term: self.term(), since_ms: self.since_ms, missing_mailer };
        self.disk.publish_unsynced(&self.layout.master(), ACTIVE, &sealed::seal_json(MASTER, &active)?, 0o644)
    }

    fn announce_takeover(&mut self) -> Result<()> {
        let before = masters::active(&self.layout)?;
        self.announce()?;
        let host = &self.config.hostname;
        tracing::info!(
            term = self.term(),
            jobs = self.queue.jobs.len(),
            runs = self.queue.runs().count(),
            "master active"
        );
        if let Some(Active { host: from, .. }) = before.filter(|before| before.host != *host) {
            let message = format!("The master on {host} has taken over from the one on {from}.");
            self.notify(Event { name: "master_failover", host, from: &from, service: "", message: &message });
        }
        Ok(())
    }

    fn notify(&self, event: Event<'_>) {
        hook::notify(self.failover.now.notify.as_deref(), event);
    }
}

#[cfg(test)]
impl Master {
    /// A master without a lock, for tests that call its rounds themselves.
    pub fn for_test(layout: &Layout, disk: Disk) -> Result<Master> {
        Master::open(MasterConfig::new(layout.root()), layout.clone(), disk, Follower::default())
    }

    pub fn scan(&mut self) -> Result<bool> {
        self.step(&Changes::everything())
    }
}

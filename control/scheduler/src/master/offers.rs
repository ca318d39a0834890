//! Offers runs to the hosts through their [mailboxes](queue::mailbox), and takes offers back.
//!
//! An agent reports that it has taken a run, and then reads its mailbox again before it begins. To take a run back, the
//! master recalls it in the mailbox, and then reads the host's reports. At least one of the two sees the other.
//!
//! 1. A run that a dead host has not taken waits again, and one that it has taken does not
//!    (`a_dead_host_keeps_only_the_runs_that_it_has_taken`).
//! 2. A mailbox has the effect of a report before that report is removed. So a restarted agent learns from one of the two
//!    what it has taken (`every_job_ends_once_whatever_crashes_where`).
//! 3. A change of the settings revokes the offers ahead, and so does a new term (`new_settings_recall_the_tasks_ahead`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::{Error, Result, disk};
use plan::record::failed;
use plan::{Effect, Exit, Job, Lane, NewJob, Order, Phase, Record, Run, RunKey, planner};
use queue::mailbox::{Entry, Mailbox, Offer, Stamp, State, lane_name};
use queue::paths::QueuePaths;

use super::Master;
use crate::config::SHORT;

/// So many short runs in a row let the master expect the next one to be short. One is enough for a series.
const STREAK_MIN: u32 = 3;
/// A streak ends after this time without another short run.
const STREAK_KEPT: Duration = Duration::from_secs(4);
/// A series has the work of this time behind it. Its host reports when half of that is done.
const SERIES_AHEAD_FOR: Duration = Duration::from_secs(3);
/// The most runs behind one short run.
const DEPTH_MAX: u32 = 256;
/// The runs behind one that is not rerunnable. Its host reports each of those before it begins.
const DEPTH_UNLESS_RERUNNABLE: u32 = 4;

#[derive(Debug, Clone, Copy)]
struct Streak {
    count: u32,
    last_end: Instant,
    /// A moving average of the runs' durations.
    duration: Duration,
}

/// The jobs whose recent runs were short, by uid and job name.
#[derive(Debug, Default)]
pub(super) struct Streaks(HashMap<(u32, String), Streak>);

impl Streaks {
    /// Notes the end of a run.
    pub fn note(&mut self, new: &NewJob, exit: &Exit) {
        let Some(started_ms) = exit.started_ms else { return };
        let siblings = (new.uid, new.name.clone());
        let before = self.0.remove(&siblings);
        let own = between(started_ms, exit.ended_ms);
        if exit.failed == 0 && own < SHORT {
            let count = before.map_or(1, |streak| streak.count.saturating_add(1));
            let duration = before.map_or(own, |streak| (streak.duration * 3 + own) / 4);
            self.0.insert(siblings, Streak { count, last_end: Instant::now(), duration });
        }
    }

    /// How many runs to offer behind one. That is none unless it is expected to be short.
    fn depth(&self, job: &Job, run: &Run, now_ms: i64) -> usize {
        let is_young = run.phase == Phase::Transferring || between(run.since_ms, now_ms) < SHORT;
        let streak = is_young.then(|| self.0.get(&(job.new.uid, job.new.name.clone()))).flatten();
        let forms_series = run.allocation.rerun && job.new.array.is_some();
        let Some(streak) = streak.filter(|streak| forms_series || streak.count >= STREAK_MIN) else {
            return 0;
        };
        let most = if run.allocation.rerun { DEPTH_MAX } else { DEPTH_UNLESS_RERUNNABLE };
        // A host returns the offers that wait long outside a series.
        let ahead_for = if forms_series { SERIES_AHEAD_FOR } else { SHORT };
        1 + ahead_for.div_duration_f64(streak.duration).min(f64::from(most - 1)) as usize
    }
}

fn between(earlier_ms: i64, later_ms: i64) -> Duration {
    Duration::from_millis(later_ms.saturating_sub(earlier_ms).max(0).unsigned_abs())
}

impl Master {
    /// Rule 3. It comes before a round's reports, because the end of a run would promote such an offer.
    pub(super) fn recall_outdated_offers(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.has_new_settings) {
            return Ok(());
        }
        planner::recall_all(self.world()).map_or(Ok(()), |record| self.decide(record))
    }

    /// Offers runs behind the short ones, and revokes those that are no longer right.
    pub(super) fn plan_ahead(&mut self) -> Result<()> {
        planner::recalls(self.world()).map_or(Ok(()), |record| self.decide(record))?;
        self.streaks.0.retain(|_, streak| streak.last_end.elapsed() < STREAK_KEPT);
        if self.streaks.0.is_empty() {
            return Ok(());
        }
        let now_ms = now_ms();
        let mut offers = planner::ahead(self.world(), |job, run| self.streaks.depth(job, run, now_ms));
        let has_to_wait = |offer: &Record| matches!(offer, Record::Dispatched { key, .. } if self.has_deferred_command(key.job));
        offers.truncate(offers.iter().position(has_to_wait).unwrap_or(offers.len()));
        offers.into_iter().try_for_each(|record| self.decide(record))
    }

    /// Replaces the mailboxes of some hosts by what the queue says, durably.
    pub(super) fn publish_mailboxes(&self, hosts: BTreeSet<String>) -> Result<()> {
        if hosts.is_empty() {
            return Ok(());
        }
        let mut mailboxes: BTreeMap<String, Mailbox> =
            hosts.into_iter().map(|host| (host, Mailbox::default())).collect();
        let is_meant = |run: &Run| run.hosts().any(|host| mailboxes.contains_key(host));
        let mut runs: Vec<_> = self.queue.all_runs().filter(|(_, _, run)| is_meant(run)).collect();
        runs.sort_by_key(|(key, job, run)| plan::turn(*key, job, run));
        for ((key, job, run), turn) in runs.into_iter().zip(0..) {
            for host in run.hosts() {
                if let Some(mailbox) = mailboxes.get_mut(host) {
                    mailbox.runs.insert(key, self.entry(key, job, run, host, turn));
                }
            }
        }
        mailboxes.into_iter().try_for_each(|(host, mailbox)| self.publish_mailbox(&host, mailbox))
    }

    fn entry(&self, key: RunKey, job: &Job, run: &Run, host: &str, turn: u32) -> Entry {
        let state = match run.taken_by.contains(host) {
            true => State::Taken,
            false if run.recalled => State::Recalled,
            false => State::Offered(Box::new(Offer {
                assignment: self.assignment(key, job, run, host),
                lane: Lane::of(&job.new, &run.allocation).as_ref().and_then(lane_name),
                turn: run.is_ahead().then_some(turn),
            })),
        };
        let orders = Order::ALL.into_iter().filter(|order| run.has_order(*order, host)).collect();
        Entry { state, orders, amendments: run.amendments.clone() }
    }

    fn publish_mailbox(&self, host: &str, mailbox: Mailbox) -> Result<()> {
        let dir = self.layout.assign(host);
        let stamp = Stamp { rollbacks: self.rollbacks, term: self.term(), seq: self.seq };
        let published = Mailbox { stamp: Some(stamp), ..mailbox }.publish(&self.disk, &dir);
        let synced = published.and_then(|()| if self.is_guarded { Ok(()) } else { self.disk.sync_dir(&dir) });
        // A successor removes this master's unfinished file, which gives the same error.
        if synced.as_ref().is_err_and(|error| error.is_not_found())
            && disk::optional(disk::names(&dir))?.is_none()
        {
            tracing::warn!(host, "the host's directory is missing, so it gets no message");
            return Ok(());
        }
        synced
    }

    /// Removes the runs that are over from a host's mailbox, and adds none. So a fence can come before the next run.
    pub(super) fn prune_mailbox(&self, host: &str) -> Result<()> {
        let mut mailbox = match Mailbox::read(&self.layout.assign(host)) {
            // No agent and no shepherd acts on it. The start of a term replaces it.
            Err(Error::Format { .. }) => return Ok(()),
            other => other?,
        };
        let before = mailbox.runs.len();
        mailbox.runs.retain(|key, _| self.queue.live(*key).is_some_and(|(_, run)| run.is_on(host)));
        if mailbox.runs.len() < before { self.publish_mailbox(host, mailbox) } else { Ok(()) }
    }

    /// Queues the runs again that hosts which are down have not taken.
    pub(super) fn take_back_offers(&mut self) -> Result<()> {
        if self.queue.down.is_empty() {
            return Ok(());
        }
        let untaken = |master: &Master| -> Vec<(RunKey, String, bool)> {
            let runs = master
                .queue
                .all_runs()
                .filter(|(_, _, run)| run.is_untaken() && master.queue.down.contains(&run.host));
            runs.map(|(key, _, run)| (key, run.host.clone(), run.recalled)).collect()
        };
        let offers = untaken(self);
        if offers.is_empty() {
            return Ok(());
        }
        let keys: Vec<RunKey> =
            offers.iter().filter(|(_, _, recalled)| !recalled).map(|(key, ..)| *key).collect();
        if !keys.is_empty() {
            self.decide(Record::Recalled { keys })?;
        }
        self.commit()?;
        self.take_all_reports_of(&offers.into_iter().map(|(_, host, _)| host).collect())?;
        let ahead = self.queue.all_runs().filter(|(_, _, run)| run.is_ahead());
        let short_jobs = BTreeSet::from_iter(ahead.map(|(key, ..)| key.job));
        for (key, host, _) in untaken(self) {
            let Some((job, run)) = self.queue.live(key) else { continue };
            let mut exit = Exit::returned(now_ms());
            // A series begins its runs before its host reports them, so the next run has to count as a restart.
            if run.allocation.rerun && job.new.array.is_some() && short_jobs.contains(&key.job) {
                exit.failed = failed::RESCHEDULE;
                exit.reason = "its host is down, and may have begun it".into();
            }
            self.effects.extend(run.allocation.rerun.then(|| Effect::Fence(key, host.clone())));
            self.end_run(key, &host, exit)?;
        }
        Ok(())
    }
}

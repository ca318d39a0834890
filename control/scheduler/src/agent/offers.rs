//! Takes the runs that the mailbox offers, and finds out after a restart which ones were taken.
//!
//! 1. A run that is offered ahead begins only in the place of a run of its lane, and is in the report of that run's end. So
//!    the host never has more runs than the master has planned (`every_job_ends_once_whatever_crashes_where`).
//! 2. Such a run is returned if it finds no place in time (`tasks_behind_a_long_one_are_returned`).
//! 3. After a boot, a run that was taken and has no exit record is lost, whatever else the spool says.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::layout::exists;
use files::{Error, Result, disk, version};
use plan::{Exit, Order, RunKey};
use queue::mailbox::{Offer, State};
use queue::message::DOWN;
use queue::paths::QueuePaths;
use queue::reports::{self, Batch, End};

use super::{Agent, Local};
use crate::spool;

/// The offers ahead in one lane that are in no series.
#[derive(Default)]
struct Line {
    offers: usize,
    /// The free places whose ends are on their way to the master. It will give them the first offers.
    vacated: usize,
    /// An offer waits for a place, and no later one may pass it.
    is_blocked: bool,
}

impl Agent {
    /// All that this host has reported, and that the master has not removed.
    pub(super) fn pending_reports(&self) -> Result<Batch> {
        let (dir, mut all) = (self.layout.reports(), Batch::default());
        for name in disk::names(&dir)? {
            if reports::sender(&name).as_ref() != Some(&self.config.hostname) {
                continue;
            }
            match reports::read(&dir, &name) {
                Err(error @ Error::Format { .. }) => {
                    tracing::warn!(%error, "a report of this host is damaged")
                }
                read => {
                    let batch = read?.unwrap_or_default();
                    all.taken.extend(batch.taken);
                    all.ended.extend(batch.ended);
                }
            }
        }
        Ok(all)
    }

    /// Makes the spool agree with what earlier agents have reported. The mailbox was read after `pending`.
    pub(super) fn recover(&mut self, pending: Batch) -> Result<()> {
        for End { key, exit, .. } in pending.ended {
            if self.inbox.state(key).is_some() && self.exit(key)?.is_none() {
                self.end_here(key, &exit)?;
            }
        }
        let (reported, mut taken) = (BTreeSet::from_iter(pending.taken), Vec::new());
        let listed: Vec<_> = self.inbox.offered().map(|(key, state)| (key, *state == State::Taken)).collect();
        for (key, is_journaled) in listed {
            let is_taken = is_journaled || reported.contains(&key) || self.started(key)?.is_some();
            match (self.runs.contains_key(&key), is_taken) {
                _ if self.exit(key)?.is_some() => {}
                (true, true) => taken.push(key),
                (true, false) => self.forget(&[key])?,
                (false, true) => self.end_here(key, &missing())?,
                (false, false) => {}
            }
        }
        let assume_start = |key: &RunKey| match self.started(*key)? {
            None => spool::write_started(&self.disk, &self.dir(*key), now_ms(), false),
            Some(_) => Ok(()),
        };
        self.spool.after_boot(&self.disk, || taken.iter().try_for_each(assume_start))
    }

    /// Records the end of a run that has no shepherd. One without a directory gets none: its report is its record.
    pub(super) fn end_here(&mut self, key: RunKey, exit: &Exit) -> Result<()> {
        if self.runs.contains_key(&key) {
            spool::write_exit(&self.disk, &self.dir(key), key, exit, true)?;
        }
        self.runs.entry(key).or_insert_with(|| Local::new(key)).exit = Some(exit.clone());
        Ok(())
    }

    /// Puts the offered runs that may begin into the spool, and returns them. It ends those that never will.
    pub(super) fn take_offers(&mut self) -> Result<Vec<RunKey>> {
        let queued: BTreeSet<RunKey> = self.queued_in_series().collect();
        let is_new = |(key, _): &(RunKey, &State<Box<Offer>>)| {
            !self.runs.contains_key(key) && !queued.contains(key) && self.is_due(*key)
        };
        let mut new: Vec<_> =
            self.inbox.offered().filter(is_new).map(|(key, state)| (key, state.clone())).collect();
        if new.is_empty() || !self.begin_lease()? {
            return Ok(Vec::new());
        }
        new.sort_by_key(|(_, state)| if let State::Offered(offer) = state { offer.turn } else { None });
        let has_series = version::allows(self.layout.root(), version::SCHEDULER_6)?;
        let wait = Duration::from_millis(self.config.ahead_wait_ms);
        let mut taken = Vec::new();
        let mut lines = self.lines(&new);
        // The master takes these jobs for short.
        let ahead =
            new.iter().filter(|(_, state)| matches!(state, State::Offered(offer) if offer.turn.is_some()));
        let short_jobs = BTreeSet::from_iter(ahead.map(|(key, _)| key).chain(&queued).map(|key| key.job));
        for (key, state) in new {
            let Offer { assignment, lane, turn } = match state {
                State::Offered(offer) => *offer,
                State::Recalled => {
                    self.end_here(key, &Exit::returned(now_ms()))?;
                    continue;
                }
                State::Taken => {
                    self.end_here(key, &missing())?;
                    continue;
                }
            };
            let mut predecessor = None;
            if turn.is_some() && !self.inbox.has_order(key, Order::Kill) {
                let line = lines.entry(lane.clone()).or_default();
                let offers = line.offers;
                line.offers = offers.saturating_sub(1);
                predecessor = self.vacancy(lane.as_deref()).filter(|_| !self.is_closing);
                if predecessor.is_none() {
                    let may_queue = !line.is_blocked && self.inbox.is_unchanged(key);
                    if may_queue && line.vacated > 0 {
                        line.vacated -= 1;
                        continue;
                    }
                    if may_queue && self.queue_in_series(lane.as_deref(), &assignment, offers) {
                        continue;
                    }
                    line.is_blocked = true;
                    let since = *self.ahead_since.entry(key).or_insert_with(Instant::now);
                    if self.is_closing || since.elapsed() >= wait {
                        self.end_here(key, &Exit::returned(now_ms()))?;
                    }
                    continue;
                }
            }
            let may_lead = has_series && assignment.rerun && short_jobs.contains(&key.job);
            self.accept(assignment, may_lead)?;
            let Some(local) = self.runs.get_mut(&key).filter(|local| local.exit.is_none()) else { continue };
            local.lane = lane;
            taken.push(key);
            if let Some(predecessor) = predecessor.and_then(|key| self.runs.get_mut(&key)) {
                predecessor.lane = None;
            }
        }
        self.feed_series().map(|()| taken)
    }

    /// The lines in which some new offers wait, by their lanes.
    fn lines(&self, new: &[(RunKey, State<Box<Offer>>)]) -> BTreeMap<Option<String>, Line> {
        let mut lines: BTreeMap<Option<String>, Line> = BTreeMap::new();
        for (_, state) in new {
            if let State::Offered(offer) = state {
                lines.entry(offer.lane.clone()).or_default().offers += usize::from(offer.turn.is_some());
            }
        }
        for (key, local) in &self.runs {
            if local.lane.is_some() && local.end_report.is_some() && self.inbox.has(*key) {
                lines.entry(local.lane.clone()).or_default().vacated += 1;
            }
        }
        lines
    }

    /// Sets the lease for the runs that are taken next. False while the master has marked this host as down.
    fn begin_lease(&mut self) -> Result<bool> {
        // Without guards, no other host shares the filesystem, or it cannot fence a run.
        let has_leases = self.is_guarded && version::allows(self.layout.root(), version::SCHEDULER_6)?;
        self.lease = has_leases.then(|| self.failover.now.lease_from_now());
        Ok(!has_leases || !exists(&self.inbox.dir.join(DOWN))?)
    }

    /// A run of this lane whose place is free, and whose end is yet to be reported.
    fn vacancy(&self, lane: Option<&str>) -> Option<RunKey> {
        let is_free = |key: &RunKey, local: &Local| {
            local.is_vacant() && local.lane.as_deref() == lane && self.inbox.state(*key).is_some()
        };
        self.runs.iter().find(|(key, local)| is_free(key, local)).map(|(key, _)| *key)
    }
}

impl Local {
    /// Whether another run of its lane may take its place. After a failure of the host or the queue, the master decides.
    pub(super) fn is_vacant(&self) -> bool {
        let has_run = self.exit.as_ref().is_some_and(|exit| exit.started_ms.is_some() && exit.failed == 0);
        has_run && self.lane.is_some() && self.end_report.is_none()
    }
}

/// The end of a run that this host has taken, and of which the spool has no trace.
fn missing() -> Exit {
    Exit::lost(None, now_ms(), "the host has taken the run, and has lost its record of it".into())
}

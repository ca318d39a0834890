//! The agent's side of a [series]: it queues runs behind a short one, and follows their ends.
//!
//! A queued run begins before the master hears of it, so only rerunnable runs form a series. The master fences the series
//! when it takes such runs back from a host that is down.
//!
//! 1. A report that has an end of a series also has the run that holds its place now, so no limit is exceeded
//!    (`every_job_ends_once_whatever_crashes_where`).
//! 2. An order, a recall or a withdrawal of any of its runs closes a series. Orders are passed on only when the run that
//!    gets them is known (`an_order_reaches_only_its_own_task`).
//! 3. Each slot gets a series and its share of the runs (`each_slot_gets_its_share_of_short_tasks`).

use std::collections::VecDeque;
use std::path::Path;
use std::time::Instant;

use files::Result;
use plan::RunKey;
use queue::message::Assignment;

use super::{Agent, Launch, Local};
use crate::config::SHORT;
use crate::series::{self, Next, Reader, Succession};
use crate::spool;

/// The most runs of one series. That bounds its files, and the age of the groups and limits that its shepherd has read.
const RUNS_MAX: usize = 1_000;

/// An open series.
#[derive(Debug)]
pub(super) struct Series {
    /// The assignment of one of its runs. `None` once it gets no more.
    pattern: Option<Assignment>,
    given: usize,
    /// The runs that have not begun, in their order.
    queued: VecDeque<RunKey>,
    /// Those of them that the shepherd has not got yet.
    unsent: Vec<Next>,
    /// The runs that have ended since the last report.
    unreported: Vec<RunKey>,
    /// It has got runs since the last report that had one of its ends.
    is_fed: bool,
    successions: Reader<Succession>,
    is_asked_to_close: bool,
}

impl Series {
    fn new(dir: &Path, pattern: Option<Assignment>, queued: VecDeque<RunKey>) -> Series {
        Series {
            pattern,
            given: 0,
            queued,
            unsent: Vec::new(),
            unreported: Vec::new(),
            is_fed: false,
            successions: series::successions(dir),
            is_asked_to_close: false,
        }
    }

    /// Lets runs like that of `pattern` follow the one in `dir`.
    pub fn open(dir: &Path, pattern: Assignment) -> Result<Series> {
        series::open(dir).map(|()| Series::new(dir, Some(pattern), VecDeque::new()))
    }

    /// What an earlier agent has left in `dir`. It gets no further runs.
    pub fn resume(dir: &Path) -> Result<Series> {
        Ok(Series::new(dir, None, series::queued(dir).read()?.iter().map(|next| next.key).collect()))
    }

    /// Whether half of its runs are used up, and a report may bring more.
    pub fn is_low(&self) -> bool {
        self.is_fed && self.unreported.len() >= self.queued.len()
    }

    /// The master replaces the runs that have ended. If it has no others, a further early report would bring none either.
    pub fn note_report(&mut self) {
        self.is_fed &= self.unreported.is_empty();
        self.unreported.clear();
    }

    fn accepts(&mut self, assignment: &Assignment) -> bool {
        let Some(pattern) = self.pattern.as_mut().filter(|_| self.given < RUNS_MAX) else { return false };
        if pattern.key.job != assignment.key.job {
            return false;
        }
        Next::of(assignment.key, &assignment.grant).apply(&mut pattern.key, &mut pattern.grant);
        pattern == assignment
    }
}

impl Agent {
    pub(super) fn queued_in_series(&self) -> impl Iterator<Item = RunKey> {
        self.runs
            .values()
            .filter_map(|local| local.series.as_ref())
            .flat_map(|series| series.queued.iter().copied())
    }

    /// Queues a run in the shortest series of its lane that accepts it, and that has less than its share of the lane's
    /// runs. `offers` counts those that are in no series yet, with this one. False if there is no such series.
    pub(super) fn queue_in_series(
        &mut self,
        lane: Option<&str>,
        assignment: &Assignment,
        offers: usize,
    ) -> bool {
        let is_short = |local: &Local| local.launched.is_none_or(|at| at.elapsed() < SHORT);
        let in_lane = self
            .runs
            .iter_mut()
            .filter(|(key, local)| local.lane.as_deref() == lane && self.inbox.has(**key));
        let holders = Vec::from_iter(
            in_lane.map(|(_, local)| local).filter(|local| local.exit.is_some() || is_short(local)),
        );
        let places = holders.len();
        let open = Vec::from_iter(
            holders
                .into_iter()
                .filter(|local| local.exit.is_none())
                .filter_map(|local| local.series.as_deref_mut()),
        );
        let all = offers + open.iter().map(|series| series.queued.len()).sum::<usize>();
        let with_room = open.into_iter().filter(|series| series.queued.len() * places < all);
        let fitting = with_room.filter_map(|series| series.accepts(assignment).then_some(series));
        let Some(series) = fitting.min_by_key(|series| series.queued.len()) else { return false };
        series.given += 1;
        series.is_fed = true;
        series.queued.push_back(assignment.key);
        series.unsent.push(Next::of(assignment.key, &assignment.grant));
        true
    }

    /// Gives the newly queued runs to their shepherds.
    pub(super) fn feed_series(&mut self) -> Result<()> {
        for local in self.runs.values_mut() {
            if let Some(series) = local.series.as_mut().filter(|series| !series.unsent.is_empty()) {
                series::add(&self.disk, &self.spool.dir(local.first), &std::mem::take(&mut series.unsent))?;
            }
        }
        Ok(())
    }

    /// Notes the runs that have ended and begun in each open series, and lets go of those that are closed.
    pub(super) fn follow_series(&mut self, launch: &mut dyn Launch) -> Result<()> {
        let open = self.runs.iter().filter(|(_, local)| local.series.is_some());
        Vec::from_iter(open.map(|(key, _)| *key)).into_iter().try_for_each(|key| self.follow(key, launch))
    }

    fn follow(&mut self, mut key: RunKey, launch: &mut dyn Launch) -> Result<()> {
        let Some(mut local) = self.runs.remove(&key) else { return Ok(()) };
        let Some(mut series) = local.series.take() else { return Ok(()) };
        let dir = self.spool.dir(local.first);
        // Before the lines, which are complete once the series is closed. A shepherd that has begun is never replaced.
        let is_closed = local.exit.is_some()
            || !series::is_open(&dir)?
            || (spool::read_started(&dir)?.is_some() && !launch.lives(local.first, &dir)?);
        for Succession { exit, next } in series.successions.read()? {
            local.started_ms = Some(exit.ended_ms);
            local.launched = Some(Instant::now());
            local.start_reported = false;
            self.runs.insert(key, Local { exit: Some(exit), has_successor: true, ..Local::new(local.first) });
            series.unreported.push(key);
            series.queued.pop_front();
            key = next.key;
        }
        if is_closed {
            series::close(&dir)?;
        } else {
            local.series = Some(series);
        }
        self.runs.insert(key, local);
        Ok(())
    }

    /// Closes the series of a run if the master has changed its mind about any run there. True when the directory's orders
    /// would reach no other run than this.
    pub(super) fn settle_series(&mut self, key: RunKey) -> Result<bool> {
        let Some(local) = self.runs.get_mut(&key) else { return Ok(true) };
        let Some(series) = &mut local.series else { return Ok(true) };
        let mut all = series.queued.iter().chain(&series.unreported).chain([&key]);
        if !series.is_asked_to_close && (self.is_closing || all.any(|key| !self.inbox.is_unchanged(*key))) {
            series::ask_to_close(&self.spool.dir(local.first))?;
            series.is_asked_to_close = true;
            series.pattern = None;
        }
        Ok(series.queued.is_empty())
    }
}

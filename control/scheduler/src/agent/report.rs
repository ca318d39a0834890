//! Tells the master which runs this host has taken, and which have begun or ended.
//!
//! A report is sent at once, unless all its news are from [series](super::series) that still have work. So the number of
//! reports depends on the time, and not on the number of short tasks (`tests`: `a_thousand_tasks_take_few_log_entries`).

use std::time::{Duration, Instant};

use files::Result;
use files::layout::exists;
use files::watch::fallback;
use plan::RunKey;
use queue::paths::QueuePaths;
use queue::reports::{Batch, End};

use super::series::Series;
use super::{Agent, Local};

/// The longest time between two reports while a series runs. Each costs about twelve entries of the namespace's log.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// How often the agent looks at an open series. A shepherd does not wake it between two runs.
const FOLLOW_EVERY: Duration = Duration::from_millis(50);

impl Agent {
    /// Reports the runs that are taken, have begun or are over. Returns when there may be something to report next.
    pub(super) fn report(&mut self, taken: Vec<RunKey>, verify: bool) -> Result<Duration> {
        let has_series = self.runs.values().any(|local| local.series.is_some());
        let mut next = if has_series { FOLLOW_EVERY } else { fallback() };
        let is_early = has_series && self.reported.elapsed() < REPORT_EVERY;
        if is_early && taken.is_empty() && !verify && self.runs.values().all(Local::can_wait) {
            return Ok(next);
        }
        let dir = self.layout.reports();
        let after = Duration::from_millis(self.config.report_start_after_ms);
        let mut batch = Batch { taken, ..Batch::default() };
        for (&key, local) in self.runs.iter().filter(|(key, _)| self.inbox.has(**key)) {
            if let Some(exit) = &local.exit {
                // Sent again while the run is not withdrawn, because a crash of the storage may lose a report.
                match &local.end_report {
                    Some(name) if !verify || exists(&dir.join(name))? => {}
                    _ => batch.ended.push(End { key, exit: exit.clone(), is_vacant: local.is_vacant() }),
                }
            } else if !local.start_reported {
                let early = local.launched.map_or(Duration::ZERO, |at| after.saturating_sub(at.elapsed()));
                match if early.is_zero() { self.started(key)? } else { None } {
                    None => next = next.min(if early.is_zero() { after } else { early }),
                    Some(at_ms) => batch.started.push((key, at_ms)),
                }
            }
        }
        if !batch.ended.is_empty() {
            let followers =
                self.runs.iter().filter(|(key, local)| **key != local.first && !local.has_successor);
            batch.taken.extend(followers.map(|(key, _)| *key));
        }
        if batch != Batch::default() {
            let name = batch.send(&self.disk, &dir, &self.config.hostname)?;
            // The spool has no durable record of a taking, nor of a run that has never begun.
            if !batch.taken.is_empty() || batch.ended.iter().any(|end| end.exit.started_ms.is_none()) {
                self.sync_names(&dir)?;
            }
            self.note_sent(&batch, &name);
        }
        Ok(next)
    }

    fn note_sent(&mut self, batch: &Batch, name: &str) {
        self.reported = Instant::now();
        for End { key, .. } in &batch.ended {
            self.runs.entry(*key).and_modify(|local| local.end_report = Some(name.to_owned()));
        }
        for (key, _) in &batch.started {
            self.runs.entry(*key).and_modify(|local| local.start_reported = true);
        }
        self.runs.values_mut().filter_map(|local| local.series.as_deref_mut()).for_each(Series::note_report);
    }
}

impl Local {
    /// Whether no slot would stay empty if the master heard of this run later.
    fn can_wait(&self) -> bool {
        match &self.series {
            Some(series) => !series.is_low(),
            None => self.has_successor || self.exit.is_none() || self.end_report.is_some(),
        }
    }
}

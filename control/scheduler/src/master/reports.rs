//! Applies the agents' reports.

use std::collections::BTreeSet;

use files::watch::Changes;
use files::{Error, Result, disk};
use plan::record::failed;
use plan::{Exit, Record, RunKey, Switch, accounting};
use queue::paths::QueuePaths;
use queue::reports::{self, End};

use super::{Dir, Master};
use crate::config::INTAKE_MAX;

impl Master {
    /// Takes the reports of all hosts; true when there are more than one round takes.
    pub(super) fn take_reports(&mut self, changes: &Changes<Dir>) -> Result<bool> {
        let mut names = changes.names_in(&Dir::Reports, &self.layout.reports())?;
        reports::sort(&mut names);
        names.iter().take(INTAKE_MAX).try_for_each(|name| self.take_report(name))?;
        Ok(names.len() > INTAKE_MAX)
    }

    /// Takes every report that some hosts have sent before this call.
    pub(super) fn take_all_reports_of(&mut self, hosts: &BTreeSet<String>) -> Result<()> {
        let mut names = disk::names(&self.layout.reports())?;
        names.retain(|name| reports::sender(name).is_some_and(|host| hosts.contains(&host)));
        reports::sort(&mut names);
        names.iter().try_for_each(|name| self.take_report(name))
    }

    fn take_report(&mut self, name: &str) -> Result<()> {
        let Some(host) = reports::sender(name) else {
            self.drop_report(name, "it is not a report");
            return Ok(());
        };
        let batch = match reports::read(&self.layout.reports(), name) {
            Ok(None) => return Ok(()),
            Ok(Some(batch)) => batch,
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                // The agent reports an end again as long as the run is not withdrawn.
                self.drop_report(name, &error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        // A run that has begun was taken. The takings come first: a torn journal then counts a slot twice, and not never.
        let taken = batch.taken.iter().copied().chain(batch.started.iter().map(|(key, _)| *key));
        let taken = self.queue.report_taken(&host, &taken.collect::<Vec<_>>());
        taken.map_or(Ok(()), |record| self.decide(record))?;
        for (key, at_ms) in batch.started {
            let is_first_host =
                self.queue.live(key).is_some_and(|(_, run)| run.host == host && run.is_on(&host));
            let started = self.queue.report_started(key, at_ms).filter(|_| is_first_host);
            started.map_or(Ok(()), |record| self.decide(record))?;
        }
        for End { key, exit, is_vacant } in batch.ended {
            let Some((job, _)) = self.queue.live(key).filter(|(_, run)| run.is_on(&host)) else { continue };
            self.streaks.note(&job.new, &exit);
            let successor = is_vacant.then(|| self.queue.succession(key)).flatten();
            self.end_run(key, &host, exit)?;
            successor.map_or(Ok(()), |record| self.decide(record))?;
        }
        self.handled.push(self.layout.reports().join(name));
        Ok(())
    }

    fn drop_report(&mut self, name: &str, reason: &str) {
        tracing::warn!(name, reason, "a damaged report is removed");
        self.handled.push(self.layout.reports().join(name));
    }

    /// Ends a live run on one host. On its last host it gets its accounting line.
    pub(super) fn end_run(&mut self, key: RunKey, host: &str, mut exit: Exit) -> Result<()> {
        let Some((job, run)) = self.queue.live(key) else { return Ok(()) };
        exit.usage.gpu_busy = self.progress.gpu_busy(key);
        let breaks_queue = matches!(exit.failed, failed::PROLOG | failed::EPILOG).then(|| {
            tracing::warn!(run = %key, host, reason = exit.reason, "the queue is in error state on this host");
            let share = run.allocation.shares.iter().find(|share| share.host == host);
            let queue = share.map_or(run.allocation.queue(), |share| &share.queue);
            Record::Switched {
                queue: self.settings.queue_name(queue).to_owned(),
                host: Some(host.to_owned()),
                switch: Switch::Error(Some(format!("job {}: {}", key.job, exit.reason))),
            }
        });
        let Some(mut record) = self.queue.report_ended(key, host, exit) else { return Ok(()) };
        if let Record::Ended { exit, ledger, half_life_s, verdict, .. } = &mut record
            && let Some(line) = accounting::line(&self.settings, &job.new, (key.task, run), exit, verdict)
        {
            *ledger = Some(self.ledger.place(line));
            *half_life_s = self.settings.policy.half_life.as_secs();
        }
        // In this order, a crash between the two cannot send the job to the same failing prolog again.
        breaks_queue.into_iter().chain([record]).try_for_each(|record| self.decide(record))
    }
}

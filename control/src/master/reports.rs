//! Applies the agents' reports.

use files::watch::Changes;
use files::{Error, Result, sealed};
use plan::record::failed;
use plan::{Effect, Exit, Record, RunKey, Switch, accounting};
use queue::message::{REPORT, Report, ReportName};
use queue::paths::QueuePaths;

use super::{Dir, Master};
use crate::config::INTAKE_MAX;

impl Master {
    /// Takes the reports of all hosts; true when there are more than one round takes.
    pub(super) fn take_reports(&mut self, changes: &Changes<Dir>) -> Result<bool> {
        let mut reports = Vec::new();
        for name in changes.names_in(&Dir::Reports, &self.layout.reports())? {
            match ReportName::parse(&name) {
                Some(report) => reports.push(report),
                None => self.drop_report(&name, "it is not a report"),
            }
        }
        reports.sort_unstable();
        let more = reports.len() > INTAKE_MAX;
        reports.iter().take(INTAKE_MAX).try_for_each(|name| self.take_report(name))?;
        Ok(more)
    }

    fn take_report(&mut self, name: &ReportName) -> Result<()> {
        let (key, path) = (name.key, self.layout.reports().join(name.to_string()));
        let report = match sealed::read_json::<Report>(REPORT, &path) {
            Ok(None) => return Ok(()),
            Ok(Some(report)) => report,
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                // The agent writes it again as long as the assignment is there.
                self.drop_report(&name.to_string(), &error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let Some((_, run)) = self.queue.live(key).filter(|(_, run)| run.is_on(&name.host)) else {
            // A crash has kept its files, or its host was down.
            self.effects.push(Effect::Withdraw(key, name.host.clone()));
            self.handled.push(path);
            return Ok(());
        };
        match report {
            Report::Started { key: said, at_ms } if said == key => {
                let started = self.queue.report_started(key, at_ms).filter(|_| run.host == name.host);
                started.map_or(Ok(()), |record| self.decide(record))?;
            }
            Report::Ended { key: said, exit } if said == key => self.end_run(key, &name.host, exit)?,
            _ => tracing::warn!(report = %name, "a report about another run is removed"),
        }
        self.handled.push(path);
        Ok(())
    }

    fn drop_report(&mut self, name: &str, reason: &str) {
        tracing::warn!(name, reason, "a damaged report is removed");
        self.handled.push(self.layout.reports().join(name));
    }

    /// Ends a live run on one host. On its last host it gets an accounting line if it may have begun.
    pub(super) fn end_run(&mut self, key: RunKey, host: &str, exit: Exit) -> Result<()> {
        let Some((job, run)) = self.queue.live(key) else { return Ok(()) };
        let breaks_queue = matches!(exit.failed, failed::PROLOG | failed::EPILOG).then(|| {
            tracing::warn!(run = %key, host, reason = exit.reason, "the queue is in error state on this host");
            Record::Switched {
                queue: self.settings.queue_name(run.allocation.queue()).to_owned(),
                host: Some(host.to_owned()),
                switch: Switch::Error(Some(format!("job {}: {}", key.job, exit.reason))),
            }
        });
        let Some(mut record) = self.queue.report_ended(key, host, exit) else { return Ok(()) };
        if let Record::Ended { exit, ledger, half_life_s, .. } = &mut record
            && (exit.started_ms.is_some() || exit.lost)
        {
            *ledger =
                Some(self.ledger.place(accounting::line(&self.settings, &job.new, key.task, run, exit)));
            *half_life_s = self.settings.policy.half_life.as_secs();
        }
        // In this order, a crash between the two cannot send the job to the same failing prolog again.
        breaks_queue.into_iter().chain([record]).try_for_each(|record| self.decide(record))
    }
}

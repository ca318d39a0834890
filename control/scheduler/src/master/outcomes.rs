//! Gives a new or changed job the outcomes of jobs that have ended since its command ran, and that the queue has forgotten.
//!
//! 1. The journal has the outcome with the job, so a replay reads no accounting
//!    (`a_late_submission_gets_an_outcome_that_the_queue_has_forgotten`).

use std::collections::BTreeSet;

use files::Result;
use plan::accounting::Entry;
use plan::dependency::Dependency;
use plan::{JobId, NewJob};
use queue::accounting::{self, Wanted};

use super::Master;

/// The most lines of the accounting that one request makes the master read. Any user can send such a request.
const LINES_MAX: usize = 100_000;

fn lacks_outcome(dependency: &Dependency) -> bool {
    dependency.barred.is_none() && dependency.kind.needs_outcome()
}

impl Master {
    pub(super) fn note_forgotten_outcomes(&self, new: &mut NewJob) -> Result<()> {
        let list = &mut new.waits.conditions.list;
        let is_over = |job: &JobId| self.queue.accepted.contains(job.0) && !self.queue.jobs.contains_key(job);
        let mut jobs: BTreeSet<JobId> =
            list.iter().filter(|one| lacks_outcome(one)).map(|one| one.job).filter(is_over).collect();
        if !jobs.is_empty() {
            self.queue.finished.iter().for_each(|finished| _ = jobs.remove(&finished.new.id));
        }
        if jobs.is_empty() {
            return Ok(());
        }
        let unwritten: Vec<String> =
            self.batch.iter().filter_map(|record| Some(record.ledger()?.1.line.clone())).collect();
        let wanted = Wanted { jobs, lines_max: Some(LINES_MAX), ..Wanted::default() };
        let mut entries = Vec::new();
        match accounting::search(&self.layout, &unwritten, &wanted, |_, line| {
            entries.extend(Entry::parse(line))
        }) {
            // The file may have lost its data, which must not hold up the master.
            Err(error) if error.is_unreadable() => {
                tracing::warn!(job = %new.id, %error, "the outcome of a job that it depends on stays unknown");
            }
            other => other?,
        }
        let outcomes = queue::outcomes::by_job(entries.into_iter().rev());
        for dependency in list.iter_mut().filter(|one| lacks_outcome(one)) {
            if let Some(outcome) = outcomes.get(&dependency.job) {
                dependency.settle(outcome, new.array);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;
    use plan::dependency::Kind;
    use plan::planner::testing::Bench;
    use plan::{Exit, Verdict};
    use queue::claims::Claim;
    use queue::paths::QueuePaths;

    use super::*;
    use crate::testing::{cluster, signed, spec};

    /// The accounting line of job 1, which has succeeded.
    fn line_of_success() -> String {
        let mut bench = Bench::with_hosts(&[], &[("n", 1)]);
        bench.ask(0, "");
        let key = bench.dispatch()[0];
        let (job, run) = bench.queue.live(key).unwrap();
        let exit = Exit { started_ms: Some(1_000), ended_ms: 2_000, ..Exit::default() };
        plan::accounting::line(&bench.settings, &job.new, (key.task, run), &exit, &Verdict::Done).unwrap()
    }

    #[test]
    fn a_late_submission_gets_an_outcome_that_the_queue_has_forgotten() {
        let (_dir, layout) = cluster();
        std::fs::write(layout.accounting(), line_of_success()).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        // The queue knows no more of a forgotten job than of an abandoned number.
        let forgotten = Claim::new(&layout).unwrap().id;
        assert_eq!(forgotten, JobId(1));
        master.decide(master.queue.abandon(forgotten).unwrap()).unwrap();
        let waiting = [Kind::Ok, Kind::NotOk].map(|kind| {
            let claim = Claim::new(&layout).unwrap();
            let mut spec = spec(claim.id.0);
            spec.waits.conditions.list.push(Dependency::on(kind, forgotten));
            claim.fill(&Disk::default(), &layout, &signed(&layout, &spec)).unwrap();
            claim.id
        });
        while master.scan().unwrap() {}
        let queue = queue::recover::view(&layout).unwrap().queue;
        assert_eq!(waiting.map(|id| queue.open_dependencies(&queue.jobs[&id])), ["", "afternotok:1(failed)"]);
    }
}

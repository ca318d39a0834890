//! Queueing a task of a Slurm job again after its end, as `scontrol requeue` does.
//!
//! 1. Its next run has a name that no run has had (`a_task_that_has_ended_runs_again`).
//! 2. The master keeps the job's submission for longer than the command is accepted.

use std::collections::BTreeSet;

use crate::dependency::all_places;
use crate::queue::{Applied, Contradiction, is_meant};
use crate::{Actor, Finished, Job, JobId, NewJob, Queue, Ranges, Record, Refusal};

/// How long after its end a job can be queued again.
const REVIVABLE_MS: i64 = 24 * 3_600_000;
/// A clean-up that has begun is over within this time.
const MARGIN_MS: i64 = 3_600_000;

impl NewJob {
    /// Whether its tasks can be queued again after their end.
    pub fn is_revivable(&self) -> bool {
        self.slurm.is_some() && self.rerun == Some(true) && !self.request.interactive
    }
}

impl Job {
    /// The places of the tasks that are over, among some task numbers.
    fn ended_among(&self, tasks: Option<&Ranges>) -> Ranges {
        let range = self.new.tasks();
        let mut places = all_places(self.new.array);
        places.subtract(&self.new.omitted);
        places.subtract(&self.waiting);
        places.subtract(
            &self.runs.keys().chain(self.errors.keys()).filter_map(|task| range.index(*task)).collect(),
        );
        places.iter().filter(|place| is_meant(range.task(*place), tasks)).collect()
    }

    fn revive(&mut self, tasks: Option<&Ranges>, hold: bool) {
        for place in self.ended_among(tasks).iter() {
            let task = self.new.tasks().task(place);
            self.attempts.insert(task, self.past_runs.reruns + 1);
            let restarts = self.past_runs.restarts.remove(&task).unwrap_or(0);
            self.returns.insert(task, self.past_runs.reruns.saturating_sub(restarts));
            self.bad_ends.remove(&task);
            self.more_failed.remove(place);
            self.waiting.insert(place);
            self.over -= 1;
            if hold {
                self.held.insert(place);
            }
        }
    }
}

impl Finished {
    /// The job without a task that is left.
    fn as_job(&self) -> Job {
        Job {
            waiting: Ranges::default(),
            over: self.new.tasks().count(),
            bad_ends: self.bad_ends.clone(),
            more_failed: self.more_failed.clone(),
            past_runs: self.past_runs.clone(),
            ..Job::new(NewJob { hold: false, ..self.new.clone() })
        }
    }
}

impl Queue {
    /// The jobs that are over, and whose submission is still needed.
    pub fn revivable(&self, now_ms: i64) -> BTreeSet<JobId> {
        let is_kept =
            |job: &&Finished| job.new.is_revivable() && now_ms - job.ended_ms < REVIVABLE_MS + MARGIN_MS;
        self.finished.iter().filter(is_kept).map(|job| job.new.id).collect()
    }

    /// Those, and the jobs that are not over.
    pub fn with_submission(&self, now_ms: i64) -> BTreeSet<JobId> {
        self.jobs.keys().copied().chain(self.revivable(now_ms)).collect()
    }

    pub(crate) fn decide_revival(
        &self,
        actor: &Actor,
        id: JobId,
        tasks: Option<&Ranges>,
        hold: bool,
        now_ms: i64,
    ) -> Result<Record, Refusal> {
        let finished =
            self.finished.iter().find(|job| job.new.id == id && now_ms - job.ended_ms < REVIVABLE_MS);
        let finished = finished.map(Finished::as_job);
        let job = self.jobs.get(&id).or(finished.as_ref()).ok_or(Refusal::NoSuchJob)?;
        if !actor.is_operator && actor.uid != job.new.uid {
            return Err(Refusal::NotPermitted);
        }
        if job.ended_among(tasks).is_empty() {
            return Err(Refusal::AlreadyDone);
        }
        if !job.new.is_revivable() {
            return Err(Refusal::Invalid(format!("job {id} is not rerunnable")));
        }
        Ok(Record::Revived { job: id, tasks: tasks.cloned(), hold })
    }

    pub(crate) fn revive(&mut self, id: JobId, tasks: Option<&Ranges>, hold: bool) -> Applied {
        let place = self.finished.iter().position(|job| job.new.id == id);
        let finished = place.and_then(|place| self.finished.remove(place)).map(|job| job.as_job());
        let job = self.jobs.get(&id).cloned().or(finished);
        let mut job = job.ok_or_else(|| Contradiction(format!("there is no job {id}")))?;
        self.forget(id);
        job.revive(tasks, hold);
        self.restore(job);
        Ok(Vec::new())
    }
}

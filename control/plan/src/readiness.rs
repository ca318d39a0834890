//! Which waiting tasks have no dependency left.
//!
//! 1. A task starts only after the outcome that it waits for (`each_kind_waits_for_its_outcome`).
//! 2. That outcome lasts as long as the waiting job does (`an_outcome_outlasts_the_memory_of_its_job`).
//! 3. An outcome that nobody knows meets no dependency on an outcome (`an_unknown_outcome_is_no_success`).

#[cfg(test)]
mod tests;

use crate::blocker::Blocker;
use crate::dependency::{Dependency, Kind, Standing, all_places, corresponding};
use crate::ids::{JobId, TaskRange};
use crate::queue::Queue;
use crate::ranges::Ranges;
use crate::record::{Job, NewJob, Record, Run};

impl Queue {
    /// The jobs of `-hold_jid` that are not over. An earlier job that the master has not accepted yet counts too.
    pub(crate) fn predecessors<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = JobId> + 'a {
        job.new
            .waits
            .jobs
            .iter()
            .copied()
            .filter(|id| self.jobs.contains_key(id) || self.is_on_its_way(*id, job))
    }

    fn is_on_its_way(&self, id: JobId, before: &Job) -> bool {
        id < before.new.id && !self.accepted.contains(id.0)
    }

    /// The waiting tasks that have no hold of their own and that no other job holds, by their place in the array.
    pub fn unblocked(&self, job: &Job) -> Ranges {
        let arrays = &job.new.waits.arrays;
        if self.predecessors(job).next().is_some() || arrays.iter().any(|id| self.is_on_its_way(*id, job)) {
            return Ranges::default();
        }
        let (mut free, own) = (job.waiting.clone(), job.new.tasks());
        job.held.intervals().for_each(|(first, last)| free.remove_range(first, last));
        for other in arrays.iter().filter_map(|id| self.jobs.get(id)) {
            let theirs = other.new.tasks();
            let waiting =
                other.waiting.intervals().map(|(first, last)| (theirs.task(first).0, theirs.task(last).0));
            for (first, last) in
                waiting.chain(other.runs.keys().chain(other.errors.keys()).map(|task| (task.0, task.0)))
            {
                // A task stands for all numbers up to the next task, so arrays with different steps line up.
                block(&mut free, own, first, last + theirs.step - 1);
            }
        }
        let conditions = &job.new.waits.conditions;
        if !conditions.is_empty() {
            free.intersect(&self.standing(job).met);
        }
        if conditions.singleton && !conditions.any_of { free.first().into_iter().collect() } else { free }
    }

    /// The places of a job's tasks that wait or are in error state, by what keeps them from their turn. Each group has some.
    pub fn blockers(&self, job: &Job, now_ms: i64) -> Vec<(Option<Blocker>, Ranges)> {
        let new = &job.new;
        let mut groups = Vec::new();
        if new.is_held() {
            groups.push((
                Some(if new.system_hold { Blocker::AdminHold } else { Blocker::UserHold }),
                job.waiting.clone(),
            ));
        } else {
            let is_early = new.waits.until_ms.is_some_and(|until_ms| until_ms > now_ms);
            let is_throttled = new.task_limit > 0 && job.runs.len() >= new.task_limit as usize;
            let free = self.unblocked(job);
            let kept = (free != job.waiting).then(|| self.kept(job, &free));
            groups.push((
                is_early.then_some(Blocker::BeginTime).or(is_throttled.then_some(Blocker::TaskLimit)),
                free,
            ));
            groups.extend(kept.into_iter().flatten().map(|(blocker, places)| (Some(blocker), places)));
        }
        let errors = job.errors.keys().filter_map(|task| new.tasks().index(*task));
        groups.push((Some(Blocker::Error), errors.collect()));
        groups.retain(|(_, places)| !places.is_empty());
        groups
    }

    /// The waiting tasks other than the `free` ones.
    fn kept(&self, job: &Job, free: &Ranges) -> [(Blocker, Ranges); 3] {
        let mut left = job.waiting.clone();
        left.subtract(free);
        let [held, barred] = [job.held.clone(), self.standing(job).barred].map(|mut places| {
            places.intersect(&left);
            left.subtract(&places);
            places
        });
        [(Blocker::UserHold, held), (Blocker::Dependency, left), (Blocker::FailedDependency, barred)]
    }

    /// The state of all conditions of a job together.
    pub fn standing(&self, job: &Job) -> Standing {
        let conditions = &job.new.waits.conditions;
        let singleton = conditions.singleton.then(|| whole(&job.new, self.is_alone(job).then_some(true)));
        let each = conditions.list.iter().map(|dependency| self.standing_of(dependency, &job.new));
        let combined = each.chain(singleton).reduce(|mut all, one| {
            if conditions.any_of {
                all.met.unite(&one.met);
                all.barred.intersect(&one.barred);
            } else {
                all.met.intersect(&one.met);
                all.barred.unite(&one.barred);
            }
            all
        });
        combined.unwrap_or_else(|| whole(&job.new, Some(true)))
    }

    /// Whether `singleton` lets a task start.
    fn is_alone(&self, job: &Job) -> bool {
        job.runs.is_empty()
            && self.namesakes(&job.new).all(|other| other.new.id > job.new.id && other.runs.is_empty())
    }

    fn standing_of(&self, dependency: &Dependency, new: &NewJob) -> Standing {
        if let Some(noted) = &dependency.barred {
            let (mut met, mut barred) = (all_places(new.array), all_places(new.array));
            met.subtract(noted);
            barred.subtract(&met);
            return Standing { met, barred };
        }
        let Some(other) = self.jobs.get(&dependency.job) else {
            let is_over = self.accepted.contains(dependency.job.0);
            return whole(new, is_over.then_some(!dependency.kind.needs_outcome()));
        };
        if let Some((theirs, own)) = dependency.arrays(other.new.array, new.array) {
            let outcome = other.outcome();
            let [met, barred] =
                [outcome.succeeded, outcome.failed].map(|places| corresponding(&places, theirs, own));
            return Standing { met, barred };
        }
        let has_started = |run: &Run| !run.is_ahead();
        let is_met = match (dependency.kind, dependency.task) {
            (Kind::After, None) => {
                (other.waiting.is_empty() && other.runs.values().all(has_started)).then_some(true)
            }
            (Kind::After, Some(task)) if other.runs.get(&task).is_some_and(has_started) => Some(true),
            (_, Some(task)) => other.has_succeeded(task).map(|is_success| dependency.is_met_by(is_success)),
            (_, None) => None,
        };
        whole(new, is_met)
    }

    /// The dependencies of a job that are not met, as `squeue` shows them. Empty if there is none.
    pub fn open_dependencies(&self, job: &Job) -> String {
        let (waits, mut open) = (&job.new.waits, Vec::new());
        let arrays = waits.arrays.iter().copied().filter(|id| self.jobs.contains_key(id));
        let plain = self.predecessors(job).chain(arrays).map(|id| Dependency::on(Kind::Any, id));
        let is_any_met = waits.conditions.any_of && self.standing(job).met == all_places(job.new.array);
        let conditions = (!is_any_met).then_some(&waits.conditions);
        for dependency in
            plain.chain(conditions.into_iter().flat_map(|conditions| conditions.list.iter().cloned()))
        {
            let Standing { met, barred } = self.standing_of(&dependency, &job.new);
            let is_array = self.jobs.get(&dependency.job).is_some_and(|other| other.new.array.is_some());
            let tasks = if is_array && dependency.task.is_none() { "_*" } else { "" };
            let mut left = all_places(job.new.array);
            left.subtract(&met);
            if !left.is_empty() {
                open.push(format!(
                    "{dependency}{tasks}({})",
                    if left == barred { "failed" } else { "unfulfilled" }
                ));
            }
        }
        if conditions.is_some_and(|conditions| conditions.singleton)
            && !job.waiting.is_empty()
            && !self.is_alone(job)
        {
            open.push("singleton(unfulfilled)".into());
        }
        open.join(if waits.conditions.any_of { "?" } else { "," })
    }

    /// Deletes the waiting tasks of a job whose conditions can never be met, if the job has asked for that.
    pub fn cancel_barred(&self, id: JobId, at_ms: i64) -> Option<Record> {
        let job = self.jobs.get(&id).filter(|job| job.new.waits.conditions.cancels)?;
        let mut barred = self.standing(job).barred;
        barred.intersect(&job.waiting);
        (!barred.is_empty()).then(|| Record::Deleted {
            job: id,
            tasks: Some(job.new.tasks().numbers(&barred)),
            by: "the master".into(),
            force: false,
            at_ms,
            uid: None,
            ledger: None,
        })
    }
}

/// The same state for all tasks of a job. `None`: they wait.
fn whole(new: &NewJob, is_met: Option<bool>) -> Standing {
    let all_if =
        |wanted: bool| if is_met == Some(wanted) { all_places(new.array) } else { Ranges::default() };
    Standing { met: all_if(true), barred: all_if(false) }
}

/// Removes the tasks that stand for any of the numbers `first..=last`.
fn block(free: &mut Ranges, range: TaskRange, first: u64, last: u64) {
    if let Some(last) = last.checked_sub(range.first) {
        free.remove_range(first.saturating_sub(range.first) / range.step, last / range.step);
    }
}

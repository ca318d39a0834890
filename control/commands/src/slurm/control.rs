//! The changes that `scontrol` makes to jobs.

mod update;

use std::io::Write;
use std::time::{Duration, Instant};

use files::{At, version};
use nix::sys::signal::{SigSet, Signal};
use plan::{Command, JobId, Ranges, Refusal};
use queue::paths::QueuePaths;
use queue::recover::Follower;
use queue::variables::RUN;
use queue::view::View;

use super::JobRef;
use crate::job::change::Changes;
use crate::{Failure, Output};

pub(crate) use update::update;

/// How long a job waits for the master to take its `scontrol requeue`.
const REQUEUE_WAIT: Duration = Duration::from_secs(10);

/// Slurm's words for a refusal.
pub(super) fn words_for(view: &View, job: JobId, refusal: Refusal) -> String {
    match refusal {
        Refusal::NoSuchJob if view.queue.finished.iter().any(|finished| finished.new.id == job) => {
            "Job has already finished".into()
        }
        Refusal::NoSuchJob => "Invalid job id specified".into(),
        Refusal::NotPermitted => "Access/permission denied".into(),
        Refusal::AlreadyDone => "Job/step already completing or completed".into(),
        Refusal::Invalid(why) => why,
    }
}

/// Does something to each job of some lists. A refusal does not keep it from the others.
fn each(
    words: &[String],
    mut act: impl FnMut(&mut Changes, JobId, Option<Ranges>) -> Result<(), Refusal>,
) -> Result<Changes, Failure> {
    let words: Vec<&str> = words.iter().flat_map(|list| JobRef::split(list)).collect();
    if words.is_empty() {
        return Err(Failure::new("No job identification provided"));
    }
    let (mut changes, mut complaints) = (Changes::begin()?, Vec::new());
    for word in words {
        let word = word
            .split_once('=')
            .filter(|(key, _)| key.eq_ignore_ascii_case("jobid"))
            .map_or(word, |(_, id)| id);
        JobRef::check_whole(word)?;
        let meant = JobRef::parse(word).filter(|meant| meant.step.is_none());
        let (job, done) = match meant.map(|meant| meant.resolve_live(&changes.view.queue)) {
            Some(JobRef { job, tasks, .. }) => (job, act(&mut changes, job, tasks)),
            None => (JobId(0), Err(Refusal::NoSuchJob)),
        };
        if let Err(refusal) = done {
            complaints.push(format!("{} for job {word}", words_for(&changes.view, job, refusal)));
        }
    }
    changes.hand_in()?;
    if complaints.is_empty() { Ok(changes) } else { Err(Failure::verbatim(&complaints.join("\n"), 1)) }
}

/// Tries a command. It is no failure if it changes nothing.
fn ensure(changes: &mut Changes, command: Command) -> Result<(), Refusal> {
    changes
        .attempt(command)
        .or_else(|refusal| if refusal == Refusal::AlreadyDone { Ok(()) } else { Err(refusal) })
}

fn set_hold(
    changes: &mut Changes,
    job: JobId,
    tasks: Option<Ranges>,
    is_user_hold: bool,
) -> Result<(), Refusal> {
    // An operator's hold is for a whole job.
    let system = changes.actor.is_operator && !is_user_hold && tasks.is_none();
    ensure(changes, Command::Hold { job, hold: true, system, tasks })
}

/// `hold` and `uhold`. The owner cannot release an operator's `hold`.
pub(crate) fn hold(words: &[String], is_user_hold: bool) -> Result<(), Failure> {
    each(words, |changes, job, tasks| set_hold(changes, job, tasks, is_user_hold)).map(drop)
}

/// `release`.
pub(crate) fn release(words: &[String]) -> Result<(), Failure> {
    let release = |changes: &mut Changes, job: JobId, tasks: Option<Ranges>| {
        if changes.view.queue.jobs.get(&job).is_some_and(|job| job.new.system_hold) {
            ensure(changes, Command::Hold { job, hold: false, system: true, tasks: tasks.clone() })?;
        }
        ensure(changes, Command::Hold { job, hold: false, system: false, tasks })
    };
    each(words, release).map(drop)
}

/// `suspend` and `resume`.
pub(crate) fn suspend(words: &[String], on: bool) -> Result<(), Failure> {
    each(words, |changes, job, tasks| ensure(changes, Command::Suspend { job, tasks, on })).map(drop)
}

/// Queues tasks again that have ended.
fn revive(changes: &mut Changes, job: JobId, tasks: Option<Ranges>, hold: bool) -> Result<(), Refusal> {
    version::require(changes.view.layout.root(), version::SCHEDULER_6, "the requeue of a job that has ended")
        .map_err(|error| Refusal::Invalid(error.to_string()))?;
    changes.attempt(Command::Revive { job, tasks, hold }).map_err(|refusal| match refusal {
        Refusal::AlreadyDone => Refusal::Invalid("Job is pending execution".into()),
        Refusal::Invalid(_) => Refusal::Invalid("Requested operation is presently disabled".into()),
        other => other,
    })
}

/// `write batch_script`. The file `-` is the standard output.
pub(crate) fn write_script(out: &mut Output, word: &str, file: Option<&String>) -> Result<(), Failure> {
    let view = crate::job::view::load(crate::find::layout()?)?;
    let id = JobRef::parse(word).map(|meant| meant.resolve_live(&view.queue).job);
    let mut known =
        view.queue.jobs.values().map(|job| &job.new).chain(view.queue.finished.iter().map(|job| &job.new));
    let failure = |why| Failure::verbatim(&format!("job script retrieval failed: {why}"), 1);
    let new = known.find(|new| Some(new.id) == id).ok_or_else(|| failure("Invalid job id specified"))?;
    let (_, script) =
        view.submission(new)?.ok_or_else(|| failure("it is another user's, or is no longer kept"))?;
    let path = file.cloned().unwrap_or_else(|| format!("slurm-{}.sh", new.id));
    if path == "-" {
        return Ok(out.write_all(&script)?);
    }
    std::fs::write(&path, script).at("write", path.as_ref())?;
    Ok(writeln!(out, "batch script for job {} written to {path}", new.id)?)
}

/// `requeue` and `requeuehold`.
///
/// A job may requeue itself, and exit as soon as this returns. So inside a job this outlasts the SIGTERM that it causes,
/// and returns only when the master has the request (`a_job_that_requeues_itself_runs_again`).
pub(crate) fn requeue(words: &[String], holds: bool) -> Result<(), Failure> {
    let is_in_job = std::env::var_os(RUN).is_some();
    if is_in_job {
        let blocked = SigSet::from(Signal::SIGTERM).thread_block();
        blocked.map_err(|error| Failure::new(format!("can't block SIGTERM: {error}")))?;
    }
    let mut keys = Vec::new();
    let changes = each(words, |changes, job, tasks| {
        let found = changes.view.queue.jobs.get(&job);
        let runs = found.into_iter().flat_map(|found| found.runs_among(tasks.as_ref()));
        let runs: Vec<_> = runs.map(|(key, run)| (key, run.allocation.rerun)).collect();
        if runs.is_empty() {
            return revive(changes, job, tasks, holds);
        }
        if runs.iter().any(|(_, is_rerunnable)| !is_rerunnable) {
            return Err(Refusal::Invalid("Requested operation is presently disabled".into()));
        }
        if holds {
            set_hold(changes, job, tasks.clone(), false)?;
        }
        ensure(changes, Command::Reschedule { job, tasks, force: false })?;
        keys.extend(runs.into_iter().map(|(key, _)| key));
        Ok(())
    })?;
    // The next master takes the request before any report, so the wait may end without one.
    let (mut follower, begun) = (Follower::default(), Instant::now());
    if !is_in_job {
        return Ok(());
    }
    let layout = &changes.view.layout;
    files::watch::until(&layout.journal(), || {
        let queue = &follower.catch_up(layout)?.queue;
        keys.retain(|key| queue.live(*key).is_some_and(|(_, run)| !run.evicting));
        Ok((keys.is_empty() || begun.elapsed() >= REQUEUE_WAIT).then_some(()))
    })
}

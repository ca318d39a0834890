//! Writes the mail about jobs (`qsub -m`). [`super::outbox`] sends it.
//!
//! An array of `sbatch` gets one message at its first start and one at its last end, unless it asks for more
//! (`an_array_of_sbatch_gets_mail_as_a_whole`).

use std::ops::Range;

use monitor::mail::Letter;
use plan::config::mail::is_mail_address;
use plan::config::settings::Settings;
use plan::record::failed;
use plan::{Exit, Job, NewJob, Phase, Queue, Record, Run, RunKey, Verdict};
use queue::local_time;

/// What has happened, and the letters of `-m` that ask to hear of it.
struct Event {
    word: &'static str,
    letters: &'static str,
}

const STARTED: Event = Event { word: "Started", letters: "b" };

fn event_of(exit: &Exit, verdict: &Verdict) -> Event {
    let (word, letters) = match verdict {
        Verdict::Done if matches!(exit.failed, 0 | failed::EPILOG) => {
            ("Complete", if exit.exit_status == 0 { "e" } else { "ef" })
        }
        Verdict::Done if matches!(exit.limit(), Some("h_rt" | "s_rt")) => ("Aborted", "aeft"),
        Verdict::Done | Verdict::Lost => ("Aborted", "aef"),
        Verdict::Deleted => ("Killed", "aef"),
        Verdict::Requeued => ("Rescheduled", if exit.unbegun { "" } else { "a" }),
        Verdict::Error(_) => ("Set in error state", "aef"),
    };
    Event { word, letters }
}

/// The tasks of a job that were deleted.
fn deleted_tasks(job: &Job) -> u64 {
    job.bad_ends.values().filter(|end| end.verdict == Verdict::Deleted).count() as u64
}

/// What the event of a run means for its array as a whole. The run's record is not applied yet.
fn of_array(job: &Job, run: &Run, event: Event, has_ended: bool) -> Option<Event> {
    if event.word == STARTED.word {
        let is_first = job.over == job.new.omitted.len() + deleted_tasks(job)
            && run.restarts() == 0
            && job.restarted().next().is_none()
            && job.runs.values().all(|other| other.phase == Phase::Transferring);
        return is_first.then_some(event);
    }
    let is_last = has_ended && job.runs.len() == 1 && job.waiting.is_empty() && job.errors.is_empty();
    let has_failed = event.letters.contains('f') || !job.bad_ends.is_empty();
    is_last.then_some(if has_failed {
        Event { word: "Failed", letters: "ef" }
    } else {
        Event { word: "Complete", letters: "e" }
    })
}

/// Writes the messages about a record that is about to be applied.
pub(super) fn letters(record: &Record, queue: &Queue, settings: &Settings) -> Vec<Letter> {
    let (Record::Started { key, .. } | Record::Ended { key, .. } | Record::Suspended { key, .. }) = record
    else {
        return Vec::new();
    };
    let Some((job, run)) = queue.live(*key).filter(|(job, _)| !job.new.notes.mail_at.is_empty()) else {
        return Vec::new();
    };
    let new = &job.new;
    let mut letters = Vec::new();
    let is_whole = new.array.is_some() && new.slurm.as_ref().is_some_and(|slurm| !slurm.mails_each_task);
    let has_ended = matches!(record, Record::Ended { verdict, .. } if *verdict != Verdict::Requeued);
    let mut write = |event: Event, started_ms: Option<i64>, exit: Option<&Exit>| {
        let event = if is_whole { of_array(job, run, event, has_ended) } else { Some(event) };
        let is_wanted = |event: &Event| new.notes.mail_at.contains(|letter| event.letters.contains(letter));
        letters.extend(event.filter(is_wanted).map(|Event { word, .. }| match is_whole {
            true => compose(new, &format!("Job-array {}", new.id), word, &[("User", new.owner.clone())]),
            false => letter(settings, new, (*key, run), word, started_ms, exit),
        }));
    };
    match record {
        Record::Started { at_ms, .. } => write(STARTED, Some(*at_ms), None),
        Record::Ended { exit, verdict, .. } => {
            // A short run reports only its end.
            if run.phase == Phase::Transferring && exit.started_ms.is_some() {
                write(STARTED, exit.started_ms, None);
            }
            write(event_of(exit, verdict), exit.started_ms, Some(exit));
        }
        Record::Suspended { cause, .. } if cause.is_some() != run.suspension.is_some() => {
            let word = if cause.is_some() { "Suspended" } else { "Resumed" };
            write(Event { word, letters: "s" }, Some(run.since_ms), None);
        }
        _ => {}
    }
    letters
}

/// The messages about the runs that have reached a part of their time limit within a period.
pub(super) fn before_time_limits(queue: &Queue, settings: &Settings, period_ms: &Range<i64>) -> Vec<Letter> {
    let mut letters = Vec::new();
    for job in queue.running() {
        for tenths in job.new.notes.mail_at.chars().filter_map(|letter| letter.to_digit(10)) {
            let is_due = |(_, run): &(RunKey, &Run)| {
                let after_ms =
                    run.allocation.duration_s.map(|limit_s| limit_s.saturating_mul(u64::from(tenths) * 100));
                run.phase == Phase::Running
                    && after_ms
                        .is_some_and(|ms| period_ms.contains(&run.since_ms.saturating_add_unsigned(ms)))
            };
            let word = format!("Reached {tenths}0% of time limit");
            let due = job.runs_among(None).filter(is_due);
            letters.extend(
                due.map(|(key, run)| letter(settings, &job.new, (key, run), &word, Some(run.since_ms), None)),
            );
        }
    }
    letters
}

fn letter(
    settings: &Settings,
    new: &NewJob,
    (key, run): (RunKey, &Run),
    word: &str,
    started_ms: Option<i64>,
    exit: Option<&Exit>,
) -> Letter {
    let what = match new.array {
        Some(_) => format!("Job-array task {}.{}", key.job, key.task),
        None => format!("Job {}", key.job),
    };
    let mut facts = vec![
        ("User", new.owner.clone()),
        ("Queue", format!("{}@{}", settings.queue_name(run.allocation.queue()), run.host)),
        ("Host", run.host.clone()),
    ];
    facts.extend(started_ms.map(|started_ms| ("Start Time", local_time::short(started_ms))));
    if let Some(exit) = exit {
        facts.push(("End Time", local_time::short(exit.ended_ms)));
        facts.push(("CPU", format!("{:.1} s", exit.usage.utime_s + exit.usage.stime_s)));
        facts.push(("Max RSS", format!("{} KiB", exit.usage.maxrss_kib)));
        facts.push(("Exit Status", exit.exit_status.to_string()));
        facts.extend((!exit.reason.is_empty()).then(|| ("Reason", exit.reason.clone())));
    }
    compose(new, &what, word, &facts)
}

fn compose(new: &NewJob, what: &str, word: &str, facts: &[(&str, String)]) -> Letter {
    let subject = format!("{what} ({}) {word}", new.name);
    let body = facts
        .iter()
        .fold(format!("{subject}\n"), |body, (key, value)| format!("{body} {key:<12}= {value}\n"));
    let to = if new.notes.mail_to.is_empty() { std::slice::from_ref(&new.owner) } else { &new.notes.mail_to };
    Letter::new(to.iter().filter(|address| is_mail_address(address)).cloned().collect(), subject, body)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::TaskRange;
    use plan::planner::testing::{Bench, new_job};
    use plan::slurm::SlurmJob;

    use super::*;

    /// The subjects for an array whose tasks run two at a time and end with these statuses.
    fn subjects(mails_each_task: bool, statuses: [i32; 3]) -> Vec<String> {
        let mut bench = Bench::with_hosts(&[], &[("n", 2)]);
        let mut written = Vec::new();
        let mut new = new_job(1, TaskRange::new(0, 2, 1));
        new.slurm = Some(Box::new(SlurmJob { mails_each_task, ..SlurmJob::default() }));
        new.notes.mail_at = "be".into();
        bench.submit(new);
        for exit_status in statuses {
            bench.dispatch();
            let key = bench.queue.runs().next().unwrap().0;
            let exit = Exit { started_ms: Some(1), exit_status, ..Exit::default() };
            let record = bench.queue.report_ended(key, "n", exit).unwrap();
            written.extend(letters(&record, &bench.queue, &bench.settings));
            bench.apply(record);
        }
        written.into_iter().map(|letter| letter.subject).collect()
    }

    #[test]
    fn each_part_of_the_time_limit_gives_one_message() {
        let mut bench = Bench::with_hosts(&[], &[("n", 1)]);
        let mut new = bench.job(0, "h_rt=100");
        new.notes.mail_at = "59t".into();
        bench.submit(new);
        let key = bench.dispatch()[0];
        bench.apply(bench.queue.report_started(key, 0).unwrap());
        let subjects = |second: i64| {
            let letters =
                before_time_limits(&bench.queue, &bench.settings, &(second * 1000..second * 1000 + 1000));
            letters.into_iter().map(move |letter| format!("{second}: {}", letter.subject))
        };
        let expected =
            ["50: Job 1 (job1) Reached 50% of time limit", "90: Job 1 (job1) Reached 90% of time limit"];
        assert_eq!(Vec::from_iter((0..120).flat_map(subjects)), expected);
    }

    #[test]
    fn an_array_of_sbatch_gets_mail_as_a_whole() {
        assert_eq!(subjects(false, [0, 0, 0]), ["Job-array 1 (job1) Started", "Job-array 1 (job1) Complete"]);
        assert_eq!(subjects(false, [3, 0, 0]), ["Job-array 1 (job1) Started", "Job-array 1 (job1) Failed"]);
        assert_eq!(subjects(true, [0, 0, 0]).len(), 6);
    }
}

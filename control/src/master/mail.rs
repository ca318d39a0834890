//! Mail about jobs (`qsub -m`).
//!
//! A thread sends the messages after their events are journaled, so a slow or missing mailer delays no job. A message that
//! fails for a time is tried again, and delays no other (`a_greylisted_message_comes_later_and_once`). The next master does
//! not know which ones were left, so a master that stops sends or logs them (`mail_is_sent_before_the_master_stops`).
//!
//! An array of `sbatch` gets one message at its first start and one at its last end, unless it asks for more
//! (`an_array_of_sbatch_gets_mail_as_a_whole`).

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::WarnOnce;
use monitor::mail::{Letter, deliver};
use plan::config::mail::{MailConfig, is_mail_address};
use plan::config::settings::Settings;
use plan::record::failed;
use plan::{Exit, Job, NewJob, Phase, Queue, Record, Run, RunKey, Verdict};
use queue::local_time;

/// Messages that may wait for their first try, and those that may wait for another. More are dropped.
const BACKLOG_MAX: usize = 10_000;
/// A message is tried again for so long. Each pause is as long as the message is old, between these two.
const RETRY_FOR: Duration = Duration::from_secs(24 * 3600);
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(900);
/// How long the end of a term waits for the mailer. The master holds its lock meanwhile.
const FINISH_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// About the records that are not journaled yet.
    pending: Vec<Letter>,
    sender: Option<SyncSender<Letter>>,
    thread: Option<JoinHandle<()>>,
    /// The settings in force. They also apply to the messages that wait.
    config: Arc<Mutex<MailConfig>>,
    warn_once: WarnOnce,
}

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

impl Outbox {
    /// Writes the messages about a record that is about to be applied.
    pub fn note(&mut self, record: &Record, queue: &Queue, settings: &Settings) {
        let (Record::Started { key, .. } | Record::Ended { key, .. } | Record::Suspended { key, .. }) =
            record
        else {
            return;
        };
        let Some((job, run)) = queue.live(*key).filter(|(job, _)| !job.new.notes.mail_at.is_empty()) else {
            return;
        };
        let new = &job.new;
        let is_whole = new.array.is_some() && new.slurm.as_ref().is_some_and(|slurm| !slurm.mails_each_task);
        let has_ended = matches!(record, Record::Ended { verdict, .. } if *verdict != Verdict::Requeued);
        let mut write = |event: Event, started_ms: Option<i64>, exit: Option<&Exit>| {
            let event = if is_whole { of_array(job, run, event, has_ended) } else { Some(event) };
            let is_wanted =
                |event: &Event| new.notes.mail_at.contains(|letter| event.letters.contains(letter));
            self.pending.extend(event.filter(is_wanted).map(|Event { word, .. }| match is_whole {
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
    }

    /// Hands the messages to the thread. Their records must be journaled.
    pub fn send(&mut self, config: &MailConfig, host: &str) {
        if self.sender.is_some() || !self.pending.is_empty() {
            self.config.lock().unwrap_or_else(PoisonError::into_inner).clone_from(config);
        }
        for letter in std::mem::take(&mut self.pending) {
            let queued = self
                .sender(host)
                .and_then(|sender| sender.try_send(letter).map_err(|error| error.to_string()));
            if let Err(error) = queued {
                self.warn_once.warn("mail about a job is dropped", &error);
            }
        }
    }

    fn sender(&mut self, host: &str) -> Result<&SyncSender<Letter>, String> {
        if let Some(running) = self.sender.take() {
            return Ok(self.sender.insert(running));
        }
        let (sender, letters) = mpsc::sync_channel(BACKLOG_MAX);
        let config = self.config.clone();
        let host = host.to_owned();
        let started =
            std::thread::Builder::new().name("mail".into()).spawn(move || post(&letters, &config, &host));
        self.thread = Some(started.map_err(|error| error.to_string())?);
        Ok(self.sender.insert(sender))
    }
}

impl Drop for Outbox {
    /// The process may exit next, which would end the thread.
    fn drop(&mut self) {
        self.sender = None;
        let Some(thread) = &self.thread else { return };
        let begun = Instant::now();
        while !thread.is_finished() {
            if begun.elapsed() >= FINISH_WITHIN {
                tracing::warn!("the mailer is slow: mail about jobs is lost if this process exits now");
                return;
            }
            std::thread::sleep(FINISH_WITHIN / 200);
        }
    }
}

/// Sends the messages until the master drops its end. New ones go first.
fn post(letters: &Receiver<Letter>, config: &Mutex<MailConfig>, host: &str) {
    // By the time of the next try, and that of the first.
    let (mut waiting, mut warn_once) = (BTreeMap::<(Instant, Instant), Letter>::new(), WarnOnce::default());
    loop {
        let due =
            waiting.first_key_value().map(|((due, _), _)| due.saturating_duration_since(Instant::now()));
        let (first_try, mut letter) = match letters.recv_timeout(due.unwrap_or(RETRY_FOR)) {
            Ok(letter) => (Instant::now(), letter),
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => match waiting.pop_first() {
                Some(((_, first_try), letter)) => (first_try, letter),
                None => continue,
            },
        };
        let config = config.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Err(failure) = deliver(&config, host, &letter) else {
            warn_once.clear();
            continue;
        };
        let age = first_try.elapsed();
        if failure.retry.is_empty() || age > RETRY_FOR || waiting.len() >= BACKLOG_MAX {
            warn_once.warn("mail about a job was not sent", &failure.text);
        } else {
            warn_once.warn("mail about a job is not sent yet", &failure.text);
            letter.to = failure.retry;
            waiting.insert((Instant::now() + age.clamp(FIRST_PAUSE, LONGEST_PAUSE), first_try), letter);
        }
    }
    for Letter { to, subject, .. } in waiting.into_values() {
        tracing::warn!(?to, subject, "mail about a job was not sent, because the master stops");
    }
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
        let (mut bench, mut outbox) = (Bench::with_hosts(&[], &[("n", 2)]), Outbox::default());
        let mut new = new_job(1, TaskRange::new(0, 2, 1));
        new.slurm = Some(Box::new(SlurmJob { mails_each_task, ..SlurmJob::default() }));
        new.notes.mail_at = "be".into();
        bench.submit(new);
        for exit_status in statuses {
            bench.dispatch();
            let key = bench.queue.runs().next().unwrap().0;
            let exit = Exit { started_ms: Some(1), exit_status, ..Exit::default() };
            let record = bench.queue.report_ended(key, "n", exit).unwrap();
            outbox.note(&record, &bench.queue, &bench.settings);
            bench.apply(record);
        }
        outbox.pending.iter().map(|letter| letter.subject.clone()).collect()
    }

    #[test]
    fn mail_is_sent_before_the_master_stops() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("sendmail");
        let script = "#!/bin/sh\ncat >/dev/null; sleep 0.05; echo $5 >>$0.sent\n";
        files::publish(&program, script.as_bytes(), 0o755).unwrap();
        let config = MailConfig { sendmail: program.display().to_string(), ..MailConfig::default() };
        let mut outbox = Outbox::default();
        for user in ["ann", "bob"] {
            outbox.pending.push(Letter::new(vec![user.into()], "subject".into(), "body".into()));
        }
        outbox.send(&config, "h");
        drop(outbox);
        assert_eq!(std::fs::read_to_string(program.with_extension("sent")).unwrap(), "ann@h\nbob@h\n");
    }

    #[test]
    fn an_array_of_sbatch_gets_mail_as_a_whole() {
        assert_eq!(subjects(false, [0, 0, 0]), ["Job-array 1 (job1) Started", "Job-array 1 (job1) Complete"]);
        assert_eq!(subjects(false, [3, 0, 0]), ["Job-array 1 (job1) Started", "Job-array 1 (job1) Failed"]);
        assert_eq!(subjects(true, [0, 0, 0]).len(), 6);
    }
}

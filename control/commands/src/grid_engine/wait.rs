//! Waiting for a job to start (`-now y`, `qrsh`) or to end (`-sync y`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::watch::{Interest, Watch, fallback};
use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use plan::record::{BAD_ENDS_MAX, failed};
use plan::{Command, Finished, Job, JobId, Ranges, TaskEnd, TaskId, Verdict};
use queue::paths::QueuePaths;
use queue::submission::Spec;
use queue::{claims, inbox, ledger, recover};

use crate::Failure;
use crate::job::view;

/// Longest wait for the accounting line of a job that is over.
const LINE_WAIT: Duration = Duration::from_secs(5);
/// With `-now y`: how long a job may wait once a master has accepted it, and how long it may wait for a master.
const NOW_WITHIN: Duration = Duration::from_secs(2);
const MASTER_WITHIN: Duration = Duration::from_secs(20);
/// How often a command with a stream looks whether its job can still start.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long a waiting command gives the first agent of a new cluster.
const AGENT_WITHIN: Duration = Duration::from_secs(5);
/// Ends the reason why a job could not start at once.
const NOW_ADVICE: &str = " (with -now n a job waits)";

pub(crate) fn delete(layout: &Layout, job: JobId) -> Result<(), Failure> {
    Ok(inbox::hand_in(layout, &[Command::Delete { job, tasks: None, force: false }])?)
}

/// Warns once if a job waits in a cluster in which no agent has ever run.
#[derive(Debug)]
struct AgentCheck(Option<Instant>);

impl AgentCheck {
    fn new() -> AgentCheck {
        AgentCheck(Some(Instant::now() + AGENT_WITHIN))
    }

    fn warn_if_due(&mut self, layout: &Layout) {
        let is_due = self.0.take_if(|due| *due <= Instant::now()).is_some();
        if is_due && files::disk::names(&layout.status()).is_ok_and(|hosts| hosts.is_empty()) {
            crate::warn(&format!(
                "the job waits, because no agent has run yet: {}",
                files::advice::START_AGENT
            ));
        }
    }
}

/// Follows a job up to its start.
#[derive(Debug)]
pub(crate) struct Start<'a> {
    layout: &'a Layout,
    job: JobId,
    /// With `-now y`: the time by which the job must have started.
    deadline: Option<Instant>,
    follower: recover::Follower,
    /// Reports the changes of the journal, from the first wait on.
    watch: Option<Watch<()>>,
    checked: Instant,
    agents: AgentCheck,
    /// Follows the reasons why a job cannot start at once.
    pub advice: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Waiting,
    Dispatched,
    Over,
}

impl<'a> Start<'a> {
    pub fn new(layout: &'a Layout, job: JobId, now: bool) -> Start<'a> {
        Start {
            layout,
            job,
            deadline: now.then(|| Instant::now() + MASTER_WITHIN),
            advice: NOW_ADVICE,
            follower: Default::default(),
            watch: None,
            checked: Instant::now(),
            agents: AgentCheck::new(),
        }
    }

    /// Whether a caller that learns of the start through a stream should ask for the [progress](Start::progress) now.
    /// That reads the whole queue, which a job that starts at once need not wait for.
    pub fn is_check_due(&self) -> bool {
        self.checked.elapsed() >= CHECK_EVERY
    }

    /// Waits until the progress may have changed, or one of `also` is readable.
    pub fn wait(&mut self, also: &[BorrowedFd<'_>]) {
        let left = self.deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        match &mut self.watch {
            Some(watch) => _ = watch.wait(left, also),
            // The caller's next look covers the time before the watch.
            None => self.watch = Some(Watch::of(&self.layout.journal())),
        }
    }

    /// # Errors
    /// The job cannot start, or not now. It is deleted.
    pub fn progress(&mut self) -> Result<Progress, Failure> {
        self.checked = Instant::now();
        self.agents.warn_if_due(self.layout);
        let found = self.follower.catch_up(self.layout)?;
        if let Some(fate) = found.fate_in_rollback(self.job) {
            return Err(Failure::new(fate));
        }
        let queue = &found.queue;
        let (job, now) = (queue.jobs.get(&self.job), Instant::now());
        let why = match job {
            None if queue.accepted.contains(self.job.0) => return Ok(Progress::Over),
            Some(job) if job.runs_among(None).next().is_some() || job.over > job.new.omitted.len() => {
                return Ok(Progress::Dispatched);
            }
            Some(Job { errors, .. }) if !errors.is_empty() => {
                errors.values().next().cloned().unwrap_or_default()
            }
            _ if self.deadline.is_none_or(|deadline| now < deadline) => {
                self.deadline =
                    self.deadline.map(|at| if job.is_some() { at.min(now + NOW_WITHIN) } else { at });
                return Ok(Progress::Waiting);
            }
            None => format!("no master has answered: {}", files::advice::START_MASTER),
            Some(_) => {
                let view = view::load(self.layout.clone())?;
                let reasons = view.queue.jobs.get(&self.job).map(|job| view.why_waiting(job)).transpose()?;
                reasons.unwrap_or_default().join("; ") + self.advice
            }
        };
        delete(self.layout, self.job)?;
        Err(Failure::new(format!("job {} could not be scheduled: {why}", self.job)))
    }
}

/// Turns the signals that would end this process into events.
pub(crate) fn interrupts() -> Result<SignalFd, Failure> {
    Ok(files::Interrupts::catch()?.into_signal_fd())
}

/// Reports a task once each time that it enters the error state.
#[derive(Debug, Default)]
struct ErrorNews {
    /// Tasks in error state by the number of the run that failed.
    told: BTreeSet<(TaskId, u32)>,
}

impl ErrorNews {
    /// One line for each reason that is new.
    fn lines(&mut self, job: &Job) -> Vec<String> {
        let run_of = |task: TaskId| job.attempts.get(&task).copied().unwrap_or(0);
        let now: BTreeSet<(TaskId, u32)> = job.errors.keys().map(|t| (*t, run_of(*t))).collect();
        let mut new: BTreeMap<&str, Vec<TaskId>> = BTreeMap::new();
        for (task, reason) in &job.errors {
            if !self.told.contains(&(*task, run_of(*task))) {
                new.entry(reason).or_default().push(*task);
            }
        }
        let (id, range) = (job.new.id, job.new.tasks());
        let lines = new.into_iter().map(|(reason, tasks)| {
            let (what, target) = match (job.new.array, tasks.as_slice()) {
                (None, _) => (format!("job {id} is"), id.to_string()),
                (Some(_), [task]) => (format!("task {task} of job {id} is"), format!("{id}.{task}")),
                (Some(_), _) => {
                    let mut places = Ranges::default();
                    for place in tasks.iter().filter_map(|t| range.index(*t)) {
                        places.insert(place);
                    }
                    let list = queue::rows::task_list(&range, places.intervals());
                    (format!("tasks {list} of job {id} are"), format!("{id}.TASK"))
                }
            };
            format!(
                "{what} in error state (Eqw): {}; \"qmod -cj {target}\" lets it run again, \"qdel {target}\" \
                 deletes it; still waiting",
                reason.replace('\n', " ")
            )
        });
        let lines = lines.collect();
        self.told = now;
        lines
    }
}

/// Waits for the job's end and makes its exit code ours.
pub(crate) fn wait_for(layout: &Layout, spec: &Spec, signals: &SignalFd, terse: bool) -> Result<(), Failure> {
    match until_over(layout, spec.id, Some(signals))? {
        Some(finished) => report_end(&finished, terse),
        None => from_accounting(layout, spec),
    }
}

/// Waits for a job's end. `None` if the queue has forgotten or refused it. One of `signals` deletes the job.
pub(crate) fn until_over(
    layout: &Layout,
    id: JobId,
    signals: Option<&SignalFd>,
) -> Result<Option<Finished>, Failure> {
    let mut watch = Watch::of(&layout.journal());
    watch.add(layout.root(), (), Interest::Everything);
    let mut follower = recover::Follower::from_now(layout)?;
    let mut was_missed = false;
    let mut ended: Option<Instant> = None;
    let mut news = ErrorNews::default();
    let mut agents = AgentCheck::new();
    loop {
        agents.warn_if_due(layout);
        if let Some(Ok(Some(_))) = signals.map(SignalFd::read_signal) {
            delete(layout, id)?;
            return Err(Failure::new(format!("interrupted: job {id} is deleted")));
        }
        // The mount may be away for a moment; the job isn't.
        if let Ok(found) = follower.catch_up(layout) {
            if let Some(fate) = found.fate_in_rollback(id) {
                return Err(Failure::new(fate));
            }
            let finished = found.queue.finished.iter().find(|f| f.new.id == id);
            if let Some(finished) = finished {
                // The caller may run `qacct` next. The job's line follows shortly, unless the master has died or the file is truncated.
                let mut lines = found.ledgers.iter().filter(|(job, _)| *job == id);
                let is_late = ended.get_or_insert_with(Instant::now).elapsed() >= LINE_WAIT;
                if is_late || lines.all(|(_, line)| ledger::is_written(layout, line).unwrap_or(false)) {
                    return Ok(Some(finished.clone()));
                }
            }
            if let Some(job) = found.queue.jobs.get(&id) {
                for line in news.lines(job) {
                    // If standard error is closed, keep waiting for the exit code.
                    let _told = writeln!(std::io::stderr(), "qsub: {line}");
                }
            }
            let pending =
                finished.is_some() || found.queue.jobs.contains_key(&id) || claims::is_handed_in(layout, id)?;
            // One miss proves nothing: the master may accept the job between the reads of the queue and of the claim.
            match (pending, std::mem::replace(&mut was_missed, !pending)) {
                (true, _) => {}
                (false, false) => continue,
                (false, true) => return Ok(None),
            }
        }
        watch.wait(fallback(), signals.map(AsFd::as_fd).as_slice());
    }
}

fn report_end(finished: &Finished, terse: bool) -> Result<(), Failure> {
    let id = finished.new.id;
    let mut err = std::io::stderr().lock();
    let mut code = 0u8;
    let mut tell = |what: String, end: Option<&TaskEnd>| -> std::io::Result<()> {
        match end {
            None if terse => {}
            // A reader that has left must not hide the failure of another task.
            None => _ = writeln!(std::io::stdout(), "{what} exited with exit code 0."),
            Some(end) => {
                let this = match end.verdict {
                    Verdict::Done if matches!(end.failed, 0 | failed::EPILOG) => {
                        writeln!(err, "{what} exited with exit code {}.", end.exit_status)?;
                        u8::try_from(end.exit_status).unwrap_or(1)
                    }
                    Verdict::Done if end.failed == failed::SIGNALLED => {
                        let number = end.exit_status - 128;
                        let name = Signal::try_from(number).ok();
                        let signal = name.map_or(format!("{number}."), |name| name.to_string());
                        writeln!(err, "{what} exited because of signal {signal}")?;
                        1
                    }
                    Verdict::Done if end.failed == failed::LIMIT => {
                        let limit = end.limit.as_deref().unwrap_or("of time or memory");
                        writeln!(err, "{what} was killed: it exceeded its limit {limit}.")?;
                        1
                    }
                    Verdict::Deleted => {
                        writeln!(err, "{what} was deleted.")?;
                        1
                    }
                    _ => {
                        writeln!(err, "{what} was lost: its exit status is unknown.")?;
                        1
                    }
                };
                if code == 0 {
                    code = this;
                }
            }
        }
        Ok(())
    };
    match finished.new.array {
        None => tell(format!("Job {id}"), finished.bad_ends.values().next())?,
        // A full list may lack some of the tasks that have failed.
        Some(array) if finished.bad_ends.len() < BAD_ENDS_MAX => {
            let places = (0..array.count()).filter(|place| !finished.new.omitted.contains(*place));
            for task in places.map(|place| array.task(place)) {
                tell(format!("Job {id}.{task}"), finished.bad_ends.get(&task))?;
            }
        }
        Some(array) => {
            let bad: Vec<_> = finished.bad_ends.iter().collect();
            for (task, end) in &bad {
                tell(format!("Job {id}.{task}"), Some(*end))?;
            }
            if bad.is_empty() {
                tell(format!("Job {id}.{array}"), None)?;
            }
        }
    }
    if code == 0 { Ok(()) } else { Err(Failure::silent(code)) }
}

/// The job is over for so long that the queue forgot it, or it was refused.
fn from_accounting(layout: &Layout, spec: &Spec) -> Result<(), Failure> {
    let statuses = crate::grid_engine::qacct::exit_statuses(layout, spec.id)?;
    if statuses.is_empty() {
        return Err(Failure::new(format!(
            "job {} was refused by the master or deleted before it began",
            spec.id
        )));
    }
    match statuses.into_iter().find(|s| *s != 0) {
        None => Ok(()),
        Some(status) => {
            let mut err = std::io::stderr().lock();
            writeln!(err, "Job {} exited with exit code {status}.", spec.id)?;
            Err(Failure::silent(u8::try_from(status).unwrap_or(1)))
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::planner::testing::{Bench, new_job};
    use plan::{RunKey, TaskRange};

    use super::*;

    /// Runs the next task and ends it with this status.
    fn run_one(bench: &mut Bench, exit_status: i32) -> RunKey {
        let key = bench.dispatch()[0];
        bench.end(key, exit_status);
        key
    }

    /// Each entry into the error state is reported once, with the commands that resolve it.
    #[test]
    fn an_error_state_is_told_once_each_time() {
        let mut bench = Bench::with_hosts(&[], &[("n", 1)]);
        let job = bench.submit(new_job(7, TaskRange::new(1, 5, 1)));
        let mut news = ErrorNews::default();
        assert!(news.lines(&bench.queue.jobs[&job]).is_empty());
        run_one(&mut bench, 100);
        let said = news.lines(&bench.queue.jobs[&job]);
        assert_eq!(
            said,
            [
                "task 1 of job 7 is in error state (Eqw): the job ended with exit status 100; \"qmod -cj 7.1\" lets it run \
              again, \"qdel 7.1\" deletes it; still waiting"
            ]
        );
        assert!(news.lines(&bench.queue.jobs[&job]).is_empty(), "told twice");
        run_one(&mut bench, 100);
        run_one(&mut bench, 100);
        let said = news.lines(&bench.queue.jobs[&job]);
        assert_eq!(said.len(), 1, "{said:?}");
        assert!(said[0].starts_with("tasks 2-3:1 of job 7 are in error state"), "{said:?}");
        // The task is cleared and fails again between two polls.
        bench.command(0, &Command::Clear { job, tasks: None }).unwrap();
        assert_eq!(run_one(&mut bench, 100).run, 2);
        let said = news.lines(&bench.queue.jobs[&job]);
        assert!(said.len() == 1 && said[0].starts_with("task 1 of job 7 is"), "{said:?}");
    }
}

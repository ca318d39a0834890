//! The state and the end of a job, in DRMAA's terms. The queue has them for recent jobs, and the accounting for all others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use files::Stop;
use files::layout::Layout;
use files::watch::{Interest, Watch, fallback};
use plan::accounting::Entry;
use plan::ids::plain_number;
use plan::record::{BAD_ENDS_MAX, failed};
use plan::slurm::State;
use plan::{Finished, Job, JobId, NewJob, Queue, TaskEnd, TaskId, Verdict};
use queue::accounting;
use queue::claims;
use queue::paths::QueuePaths;
use queue::recover::Follower;
use rustix::event::{PollFd, PollFlags, Timespec};

use super::protocol::{Code, Error};
use crate::find;
use crate::job::view;

/// The constants `DRMAA_PS_*`. The first two get the bits of a hold or a suspension.
const QUEUED: u8 = 0x10;
const RUNNING: u8 = 0x20;
const DONE: u8 = 0x30;
const FAILED: u8 = 0x40;
const BY_SYSTEM: u8 = 1;
const BY_USER: u8 = 2;

/// DRMAA's id of a job: `JOB`, or `JOB.TASK` in an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TaskRef {
    pub job: JobId,
    pub task: Option<TaskId>,
}

impl fmt::Display for TaskRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.job)?;
        self.task.map_or(Ok(()), |task| write!(f, ".{task}"))
    }
}

impl TaskRef {
    /// Each id has one spelling, because the library compares them as text.
    pub fn parse(text: &str) -> Result<TaskRef, Error> {
        let read = || match text.split_once('.') {
            Some((job, task)) => {
                Some((plain_number(job)?, Some(plain_number(task).or((task == "0").then_some(0))?)))
            }
            None => Some((plain_number(text)?, None)),
        };
        let (job, task) =
            read().ok_or_else(|| Error::new(Code::InvalidJob, format!("{text:?} is no job id")))?;
        Ok(TaskRef { job: JobId(job), task: task.map(TaskId) })
    }

    pub fn unknown(self) -> Error {
        Error::new(Code::InvalidJob, format!("job {self} does not exist"))
    }

    /// Its task, and that task's place in the array.
    fn within(self, new: &NewJob) -> Option<(TaskId, u64)> {
        let task = self.task.unwrap_or(TaskId(1));
        let place = new.tasks().index(task).filter(|place| !new.omitted.contains(*place))?;
        (self.task.is_some() == new.array.is_some()).then_some((task, place))
    }
}

/// How a task has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Exited(i32),
    Killed(i32),
    /// It never ran, or it is in error state.
    Aborted,
    /// Its result is unknown.
    Lost,
}

impl Status {
    fn of_end(end: &TaskEnd) -> Status {
        match (&end.verdict, end.failed, end.exit_status) {
            (Verdict::Lost, ..) | (_, failed::NO_STATUS, _) => Status::Lost,
            (Verdict::Deleted, 0, 0) => Status::Aborted,
            (_, failed::SIGNALLED | failed::LIMIT, status @ 129..) => Status::Killed(status - 128),
            (_, 0 | failed::EPILOG | failed::SIGNALLED | failed::LIMIT, status) => Status::Exited(status),
            _ => Status::Aborted,
        }
    }

    /// From a task's last line in the accounting.
    fn of_entry(entry: &Entry) -> Status {
        match (entry.state, entry.signal) {
            _ if !entry.is_final || entry.started_s.is_none() => Status::Aborted,
            (_, signal @ 1..) => Status::Killed(signal),
            (State::NodeFail, _) => Status::Lost,
            _ => Status::Exited(entry.code),
        }
    }

    fn words(self) -> String {
        match self {
            Status::Exited(code) => format!("exited {}", code.clamp(0, 255)),
            Status::Killed(signal) => format!("killed {}", signal.clamp(0, 255)),
            Status::Aborted => "aborted".into(),
            Status::Lost => "lost".into(),
        }
    }
}

/// What the queue knows of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Live,
    Ended(Status),
    /// Only the accounting knows how. The status is for a task that has no line there.
    Forgotten(Status),
    /// The queue has not accepted the job, or the job has no such task.
    Absent,
}

struct Lookup<'a> {
    queue: &'a Queue,
    finished: BTreeMap<JobId, &'a Finished>,
}

impl<'a> Lookup<'a> {
    fn new(queue: &'a Queue) -> Lookup<'a> {
        Lookup {
            queue,
            finished: queue.finished.iter().map(|finished| (finished.new.id, finished)).collect(),
        }
    }

    fn progress(&self, id: TaskRef) -> Progress {
        let live = self.queue.jobs.get(&id.job);
        let finished = || self.finished.get(&id.job).map(|finished| (&finished.new, &finished.bad_ends));
        let Some((new, bad_ends)) = live.map(|job| (&job.new, &job.bad_ends)).or_else(finished) else {
            let is_used = self.queue.accepted.contains(id.job.0);
            return if is_used { Progress::Forgotten(Status::Lost) } else { Progress::Absent };
        };
        let Some((task, place)) = id.within(new) else { return Progress::Absent };
        match (live, bad_ends.get(&task)) {
            (Some(job), _) if job.runs.contains_key(&task) || job.waiting.contains(place) => Progress::Live,
            (Some(job), _) if job.errors.contains_key(&task) => Progress::Ended(Status::Aborted),
            (_, Some(end)) => Progress::Ended(Status::of_end(end)),
            _ if bad_ends.len() < BAD_ENDS_MAX => Progress::Ended(Status::Exited(0)),
            _ => Progress::Forgotten(Status::Aborted),
        }
    }
}

/// The last line of each of these tasks in the accounting.
fn last_entries(layout: &Layout, ids: &BTreeSet<TaskRef>) -> Result<BTreeMap<TaskRef, Entry>, Error> {
    let mut last = BTreeMap::new();
    for mut entry in accounting::entries_of(layout, &ids.iter().map(|id| id.job).collect())? {
        let tasks = entry
            .tasks
            .take()
            .map_or(vec![None], |tasks| tasks.iter().map(|task| Some(TaskId(task))).collect());
        let own =
            tasks.into_iter().map(|task| TaskRef { job: entry.job, task }).filter(|id| ids.contains(id));
        last.extend(own.map(|id| (id, entry.clone())));
    }
    Ok(last)
}

/// The usage under the names of accounting(5).
fn usage(entry: &Entry) -> String {
    let started_s = entry.started_s.unwrap_or(0);
    let values = [
        ("submission_time", entry.submitted_s as f64),
        ("start_time", started_s as f64),
        ("end_time", entry.ended_s as f64),
        ("ru_wallclock", entry.started_s.map_or(0, |started_s| entry.ended_s - started_s) as f64),
        ("ru_utime", entry.user_s),
        ("ru_stime", entry.system_s),
        ("cpu", entry.user_s + entry.system_s),
        ("ru_maxrss", entry.maxrss_kib as f64),
        ("maxvmem", entry.peak_bytes as f64),
        ("slots", entry.slots.into()),
        ("exit_status", (if entry.signal > 0 { 128 + entry.signal } else { entry.code }).into()),
        ("signal", entry.signal.into()),
    ];
    values.map(|(name, value)| format!("{name}={value:.4}")).join(" ")
}

fn live_state(queue: &Queue, job: &Job, (task, place): (TaskId, u64)) -> u8 {
    let bit = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
    if let Some(run) = job.runs.get(&task) {
        let by_user = run.suspension_asked && !(run.suspended_by_operator && job.new.uid != 0);
        let is_suspended = run.suspension_asked || run.suspension.is_some();
        return RUNNING | bit(BY_USER, by_user) | bit(BY_SYSTEM, is_suspended && !by_user);
    }
    let by_user = job.new.hold || job.held.contains(place);
    // Grid Engine shows a dependency as a hold of the system.
    let by_system = job.new.system_hold || (!by_user && !queue.unblocked(job).contains(place));
    QUEUED | bit(BY_USER, by_user) | bit(BY_SYSTEM, by_system)
}

/// `drmaa_job_ps`. A job that has exited is done, whatever its exit code.
pub(super) fn state(id: TaskRef) -> Result<u8, Error> {
    let view = view::load(find::layout()?)?;
    let status = match Lookup::new(&view.queue).progress(id) {
        Progress::Absent => return Err(id.unknown()),
        Progress::Live => {
            let state = |job: &Job| Some(live_state(&view.queue, job, id.within(&job.new)?));
            return view.queue.jobs.get(&id.job).and_then(state).ok_or_else(|| id.unknown());
        }
        Progress::Ended(status) => status,
        Progress::Forgotten(default) => match last_entries(&view.layout, &[id].into())?.get(&id) {
            Some(entry) => Status::of_entry(entry),
            None if default == Status::Lost => return Err(id.unknown()),
            None => default,
        },
    };
    Ok(if matches!(status, Status::Exited(_)) { DONE } else { FAILED })
}

/// Fails for a job that is neither in the queue nor on its way there.
fn check_known(layout: &Layout, follower: &mut Follower, ids: &[TaskRef]) -> Result<(), Error> {
    let accepted = &follower.catch_up(layout)?.queue.accepted;
    let jobs: BTreeSet<JobId> = ids.iter().map(|id| id.job).filter(|job| !accepted.contains(job.0)).collect();
    for job in jobs {
        // A claim is removed only after its job is in the queue.
        if !claims::is_handed_in(layout, job)? && !follower.catch_up(layout)?.queue.accepted.contains(job.0) {
            return Err(TaskRef { job, task: None }.unknown());
        }
    }
    Ok(())
}

/// Whether the library has closed the socket.
fn is_abandoned() -> bool {
    let stdin = std::io::stdin();
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    rustix::event::poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&at_once))
        .is_ok_and(|ready| ready > 0)
}

/// Waits until one of the tasks has ended, or `all`. Returns three fields for each that has, also after the timeout.
pub(super) fn wait(ids: &[TaskRef], all: bool, timeout: Option<Duration>) -> Result<Vec<String>, Error> {
    let (layout, begun, mut follower) = (find::layout()?, Instant::now(), Follower::default());
    let mut watch = Watch::new(Stop::new());
    if timeout != Some(Duration::ZERO) {
        watch.add(&layout.journal(), (), Interest::Everything);
    }
    check_known(&layout, &mut follower, ids)?;
    let (mut open, mut ended) = (BTreeSet::from_iter(ids.iter().copied()), BTreeMap::new());
    loop {
        // The mount may be away for a moment. The jobs go on meanwhile.
        if let Ok(found) = follower.catch_up(&layout) {
            let lookup = Lookup::new(&found.queue);
            for id in &open {
                match lookup.progress(*id) {
                    Progress::Absent if found.queue.accepted.contains(id.job.0) => return Err(id.unknown()),
                    Progress::Live => {
                        if let Some(fate) = found.fate_in_rollback(id.job) {
                            return Err(Error::new(Code::InvalidJob, fate));
                        }
                    }
                    Progress::Absent => {}
                    end => _ = ended.insert(*id, end),
                }
            }
            open.retain(|id| !ended.contains_key(id));
        }
        let left = timeout.map_or(fallback(), |timeout| timeout.saturating_sub(begun.elapsed()));
        if open.is_empty() || !(all || ended.is_empty()) || left.is_zero() || is_abandoned() {
            break;
        }
        watch.wait(left, &[std::io::stdin().as_fd()]);
    }
    if ended.is_empty() {
        return Ok(Vec::new());
    }
    let entries = last_entries(&layout, &ended.keys().copied().collect())?;
    let describe = |(id, progress): (TaskRef, Progress)| {
        let entry = entries.get(&id);
        let status = match progress {
            Progress::Ended(status) => status,
            Progress::Forgotten(default) => entry.map_or(default, Status::of_entry),
            Progress::Live | Progress::Absent => Status::Lost,
        };
        [id.to_string(), status.words(), entry.map(usage).unwrap_or_default()]
    };
    Ok(ended.into_iter().flat_map(describe).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::planner::testing::{Bench, new_job};
    use plan::{Command, TaskRange};

    use super::*;

    #[test]
    fn an_id_has_one_spelling() {
        for text in ["7", "7.0", "7.12"] {
            assert_eq!(TaskRef::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "07", "7.", "7.01", "7.1-3", "+7", "name"] {
            assert_eq!(TaskRef::parse(text).unwrap_err().code, Code::InvalidJob, "{text}");
        }
    }

    #[test]
    fn each_task_of_an_array_has_its_own_end() {
        let mut bench = Bench::with_hosts(&[], &[("n", 1)]);
        let job = bench.submit(new_job(7, TaskRange::new(1, 9, 2)));
        for status in [0, 3, 100] {
            let key = bench.dispatch()[0];
            bench.end(key, status);
        }
        bench
            .command(0, &Command::Delete { job, tasks: Some([7].into_iter().collect()), force: false })
            .unwrap();
        let lookup = Lookup::new(&bench.queue);
        let progress = |text| lookup.progress(TaskRef::parse(text).unwrap());
        let ends = [Status::Exited(0), Status::Exited(3), Status::Aborted, Status::Aborted];
        assert_eq!(["7.1", "7.3", "7.5", "7.7"].map(progress), ends.map(Progress::Ended));
        assert_eq!(progress("7.9"), Progress::Live);
        assert_eq!(["7.2", "7", "8"].map(progress), [Progress::Absent; 3]);
    }

    #[test]
    fn a_task_beyond_the_remembered_failures_does_not_count_as_a_success() {
        let mut bench = Bench::with_hosts(&[], &[("n", 1)]);
        let job = bench.submit(new_job(7, TaskRange::new(1, 2_000, 1)));
        bench.command(0, &Command::Delete { job, tasks: None, force: false }).unwrap();
        let last = Lookup::new(&bench.queue).progress(TaskRef::parse("7.2000").unwrap());
        assert_eq!(last, Progress::Forgotten(Status::Aborted));
    }
}

//! The tasks of a job by their states. `qstat`, Slurm's commands and the dashboard each print these in their own words.

use plan::{Blocker, Job, Phase, Queue, Ranges, Run, slurm};

/// Where a task is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It waits for its turn, or for resources.
    Waiting,
    /// It takes no turn.
    Blocked(Blocker),
    /// Its run is on the way to its hosts.
    Starting,
    /// It runs.
    Running,
    /// Its processes are stopped.
    Suspended,
    /// Its processes are being ended.
    Ending,
    /// It has a run on a host that does not answer.
    HostDown,
    /// It is over.
    Ended(slurm::State),
}

impl State {
    fn of_run(queue: &Queue, run: &Run) -> State {
        match run.phase {
            _ if run.hosts().any(|host| queue.down.contains(host)) => State::HostDown,
            _ if run.deleting || run.evicting || !run.ended_on.is_empty() => State::Ending,
            _ if run.suspension_asked || run.suspension.is_some() => State::Suspended,
            Phase::Running => State::Running,
            Phase::Transferring => State::Starting,
        }
    }

    /// Whether a user or an operator holds the task.
    pub fn is_held(self) -> bool {
        matches!(self, State::Blocked(Blocker::AdminHold | Blocker::UserHold))
    }

    /// Whether a hold or another job keeps it.
    pub fn is_kept(self) -> bool {
        self.is_held() || matches!(self, State::Blocked(Blocker::Dependency | Blocker::FailedDependency))
    }

    /// Whether somebody should look at it.
    pub fn is_failure(self) -> bool {
        use slurm::State::{Failed, NodeFail, OutOfMemory, Timeout};
        matches!(
            self,
            State::Blocked(Blocker::Error)
                | State::HostDown
                | State::Ended(Failed | Timeout | OutOfMemory | NodeFail)
        )
    }

    /// In plain words.
    pub fn words(self) -> &'static str {
        match self {
            State::Waiting | State::Blocked(Blocker::BeginTime | Blocker::TaskLimit) => "waiting",
            State::Blocked(Blocker::AdminHold | Blocker::UserHold) => "held",
            State::Blocked(Blocker::Dependency) => "waiting for another job",
            State::Blocked(Blocker::FailedDependency) => "can never start",
            State::Blocked(Blocker::Error) => "in error state",
            State::Starting => "starting",
            State::Running => "running",
            State::Suspended => "suspended",
            State::Ending => "ending",
            State::HostDown => "host is down",
            State::Ended(slurm::State::Completed) => "completed",
            State::Ended(slurm::State::Failed) => "failed",
            State::Ended(slurm::State::Cancelled) => "cancelled",
            State::Ended(slurm::State::Timeout) => "out of time",
            State::Ended(slurm::State::OutOfMemory) => "out of memory",
            State::Ended(slurm::State::NodeFail) => "host failed",
            State::Ended(slurm::State::Requeued) => "requeued",
            State::Ended(slurm::State::Preempted) => "preempted",
        }
    }
}

/// A task that has a run, or the tasks of a job that wait in the same state.
#[derive(Debug, Clone)]
pub struct Task<'a> {
    /// Their places in the job's array.
    pub places: Ranges,
    /// Their state.
    pub state: State,
    /// The run.
    pub run: Option<&'a Run>,
    /// They have had an earlier run.
    pub is_restarted: bool,
}

/// The tasks of a job that are not over: first those that have a run.
pub fn tasks_of<'a>(queue: &Queue, job: &'a Job, now_ms: i64) -> Vec<Task<'a>> {
    let range = job.new.tasks();
    let of_run = |(task, run): (&plan::TaskId, &'a Run)| Task {
        places: range.index(*task).into_iter().collect(),
        state: State::of_run(queue, run),
        run: Some(run),
        is_restarted: run.restarts() > 0,
    };
    let mut all: Vec<Task<'a>> = job.runs.iter().map(of_run).collect();
    for (blocker, mut places) in queue.blockers(job, now_ms) {
        let state = blocker.map_or(State::Waiting, State::Blocked);
        let again: Ranges = job
            .restarted()
            .filter_map(|task| range.index(task))
            .filter(|place| places.remove(*place))
            .collect();
        let both = [(places, false), (again, true)].into_iter().filter(|(places, _)| !places.is_empty());
        all.extend(both.map(|(places, is_restarted)| Task { places, state, run: None, is_restarted }));
    }
    all
}

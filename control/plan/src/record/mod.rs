//! The journal records that change the queue, and the values in them.

mod exit;
mod job;
mod new_job;

use serde::{Deserialize, Serialize};

use crate::allocation::{Allocation, Delivery, Suspension, Switch};
use crate::ids::{JobId, RunKey};
use crate::ranges::Ranges;
use crate::request::is_default;
use crate::slurm::Signal;

pub(crate) use exit::UNBEGUN_RUNS_MAX;
pub use exit::{Exit, Usage, Verdict, failed};
pub use job::{BAD_ENDS_MAX, Finished, Job, Phase, Run, TaskEnd};
pub use new_job::{Editable, NewJob};

/// The accounting line of a run and its place, so that writing it again changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Inode of the accounting file.
    pub ino: u64,
    /// Offset of the line in it.
    pub offset: u64,
    /// The line with its newline.
    pub line: String,
}

/// One change of the queue, as journaled. Applied in the same order to the same queue it gives the same queue, on
/// every machine and in every release that reads it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// A submission was accepted.
    Submitted(NewJob),
    /// `qalter` or an operator's hold has changed a job.
    Altered(NewJob),
    /// A job number was claimed and never submitted. It now counts as used.
    Abandoned {
        /// The number.
        job: JobId,
    },
    /// Resources are reserved for a job. It keeps its turn until it starts, however the tickets change.
    Reserved {
        /// The job.
        job: JobId,
    },
    /// A run was given to its hosts.
    Dispatched {
        /// The run.
        key: RunKey,
        /// The first host.
        host: String,
        /// What the planner has granted.
        #[serde(default)]
        allocation: Allocation,
        /// When, ms since 1970.
        at_ms: i64,
        /// How it gets there.
        #[serde(default, skip_serializing_if = "is_default")]
        delivery: Delivery,
    },
    /// The host says that the run began.
    Started {
        /// The run.
        key: RunKey,
        /// When, ms since 1970 by the host's clock.
        at_ms: i64,
    },
    /// The run is over on one host, and not yet on all.
    EndedOn {
        /// The run.
        key: RunKey,
        /// The host that has reported.
        host: String,
        /// How it ended there.
        exit: Exit,
    },
    /// The run is over.
    Ended {
        /// The run.
        key: RunKey,
        /// How.
        exit: Exit,
        /// What follows.
        verdict: Verdict,
        /// Its accounting line; `None` for a run that never began.
        ledger: Option<Ledger>,
        /// The half-life of past usage at the time; 0 if the run is not charged.
        #[serde(default)]
        half_life_s: u64,
    },
    /// `qmod -sj` or `qmod -usj`.
    SuspensionAsked {
        /// The runs.
        keys: Vec<RunKey>,
        /// Whether to suspend or to resume.
        on: bool,
        /// Whether an operator has asked.
        by_operator: bool,
    },
    /// The run's hosts are to stop it, or to let it go on.
    Suspended {
        /// The run.
        key: RunKey,
        /// Why it is stopped; `None` resumes it.
        cause: Option<Suspension>,
    },
    /// The runs are to end and be queued again.
    Evicted {
        /// The runs.
        keys: Vec<RunKey>,
    },
    /// Runs have to make room for one task of a job, which goes first until it starts.
    Preempted {
        /// The job.
        by: JobId,
        /// The runs, which are evicted.
        victims: Vec<Victim>,
    },
    /// The state of a queue has changed, on one host or on all.
    Switched {
        /// The cluster queue.
        queue: String,
        /// One of its hosts; `None` means all.
        host: Option<String>,
        /// The change.
        switch: Switch,
    },
    /// An authorized user has deleted a job or some of its tasks.
    Deleted {
        /// The job.
        job: JobId,
        /// Task numbers; `None` for all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tasks: Option<Ranges>,
        /// That user's name.
        by: String,
        /// Drop running tasks at once without waiting for the host.
        force: bool,
        /// When, ms since 1970.
        at_ms: i64,
        /// For a Slurm job: that user's uid.
        #[serde(default, skip_serializing_if = "is_default")]
        uid: Option<u32>,
        /// For a Slurm job: the accounting line of the tasks that end without the end of a run.
        #[serde(default, skip_serializing_if = "is_default")]
        ledger: Option<Ledger>,
    },
    /// The user hold was set or taken away.
    Held {
        /// The job.
        job: JobId,
        /// Set?
        hold: bool,
        /// `None`: all.
        #[serde(default, skip_serializing_if = "is_default")]
        tasks: Option<Ranges>,
    },
    /// The error state of tasks was cleared.
    Cleared {
        /// The job.
        job: JobId,
        /// Task numbers; `None` for all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tasks: Option<Ranges>,
    },
    /// A host has sent no heartbeat for `host_timeout`, or has resumed its heartbeats.
    HostState {
        /// The host.
        host: String,
        /// Whether it is down.
        down: bool,
    },
    /// The user database has named the owner of a job that was accepted under a bare uid.
    OwnerNamed {
        /// The job.
        job: JobId,
        /// The user's name.
        owner: String,
        /// The user's primary group.
        group: String,
    },
    /// A host has taken offered runs, and may begin them.
    Taken {
        /// The runs.
        keys: Vec<RunKey>,
        /// The host.
        host: String,
    },
    /// A run that was offered ahead holds its resources now.
    Promoted {
        /// The run.
        key: RunKey,
    },
    /// The offers of these runs are revoked, unless their host has taken them meanwhile.
    Recalled {
        /// The runs.
        keys: Vec<RunKey>,
    },
    /// `scancel --signal`.
    Signalled {
        /// The runs.
        keys: Vec<RunKey>,
        /// What they get.
        signal: Signal,
    },
    /// Tasks that are over wait again.
    Revived {
        /// The job.
        job: JobId,
        /// Task numbers; `None` for all that are over.
        tasks: Option<Ranges>,
        /// They get a user hold.
        hold: bool,
    },
    /// Runs have a new limit of wall-clock time.
    TimeLimited {
        /// The runs.
        keys: Vec<RunKey>,
        /// From their start; 0 means no limit.
        limit_s: u64,
    },
}

/// A run that is preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Victim {
    /// The run.
    pub key: RunKey,
    /// The grace time of its QOS.
    pub grace_s: u64,
}

impl Record {
    /// Its accounting line, and the job that the line is about.
    pub fn ledger(&self) -> Option<(JobId, &Ledger)> {
        match self {
            Record::Ended { key: RunKey { job, .. }, ledger, .. } | Record::Deleted { job, ledger, .. } => {
                Some((*job, ledger.as_ref()?))
            }
            _ => None,
        }
    }
}

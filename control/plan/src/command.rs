//! The commands of users and operators on jobs and queues, and the permissions that they need.
//!
//! The commands ask the same function as the master, so they can answer before the master has seen the request.

use std::collections::BTreeSet;

use files::names::plain_name;
use serde::{Deserialize, Serialize};

use crate::allocation::Switch;
use crate::config::queues::QueueConfig;
use crate::config::settings::Settings;
use crate::ids::{JobId, RunKey};
use crate::queue::{Queue, is_meant};
use crate::ranges::Ranges;
use crate::record::{Job, NewJob, Record, Run};
use crate::request::is_default;
use crate::slurm::Signal;

/// A user's command to the master. The owner of its file is the sender. `tasks: None` means all tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// `qdel`.
    Delete {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
        /// Drops running tasks without waiting for their hosts. It has an effect only for an operator.
        force: bool,
    },
    /// `scancel --state=PENDING`, from cluster version 6. It spares the tasks that have started meanwhile.
    DeleteWaiting {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Ranges,
    },
    /// `qhold` or `qrls`.
    Hold {
        /// The job.
        job: JobId,
        /// Whether to set the hold or to release it.
        hold: bool,
        /// Whether it is the hold that only an operator can release.
        #[serde(default, skip_serializing_if = "is_default")]
        system: bool,
        /// Its task numbers.
        #[serde(default, skip_serializing_if = "is_default")]
        tasks: Option<Ranges>,
    },
    /// Clears the error state of tasks.
    Clear {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
    },
    /// `qmod -sj` or `qmod -usj`.
    Suspend {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
        /// Whether to suspend or to resume.
        on: bool,
    },
    /// `force` also queues runs again that are not rerunnable.
    Reschedule {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
        /// Includes runs that are not rerunnable.
        force: bool,
    },
    /// Queues the tasks of a Slurm job again that are over.
    Revive {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
        /// They get a user hold.
        hold: bool,
    },
    /// The job as it should be. Only the fields that `qalter` can change are read.
    Alter(Box<NewJob>),
    /// Changes the state of a queue.
    Switch {
        /// The cluster queue.
        queue: String,
        /// One of its hosts; `None` means all.
        host: Option<String>,
        /// The change.
        switch: Switch,
    },
    /// `scancel --signal`.
    Signal {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
        /// What its running tasks get.
        signal: Signal,
    },
    /// Changes the time limit of running tasks. Only an operator may extend it.
    LimitTime {
        /// The job.
        job: JobId,
        /// Its task numbers.
        tasks: Option<Ranges>,
        /// From their start; 0 means no limit.
        limit_s: u64,
    },
}

/// The user who gives a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Actor {
    /// The owner of the command's file.
    pub uid: u32,
    /// That user's name.
    pub name: String,
    /// May control all jobs and queues.
    pub is_operator: bool,
}

impl Actor {
    /// `administrator` is the uid that owns the control directory. It is not root in a cluster that a user runs.
    pub fn new(uid: u32, name: String, settings: &Settings, administrator: u32) -> Actor {
        let is_operator = uid == 0 || uid == administrator || settings.operators.contains(&name);
        Actor { uid, name, is_operator }
    }
}

/// Why a command isn't carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// There is no such job (any more).
    NoSuchJob,
    /// The job belongs to another user, or only an operator may do this.
    NotPermitted,
    /// There is nothing left to do it to.
    AlreadyDone,
    /// The command is wrong, for this reason.
    Invalid(String),
}

impl Queue {
    /// What a command means.
    ///
    /// # Errors
    /// Why it has no effect.
    pub fn decide(
        &self,
        command: &Command,
        actor: &Actor,
        settings: &Settings,
        now_ms: i64,
    ) -> Result<Record, Refusal> {
        match command {
            Command::Delete { job, tasks, force } => {
                // Forcing frees a slot that may still be in use.
                let force = *force && actor.is_operator;
                let found = self.job_of(actor, *job)?;
                require(has_task_to_delete(found, tasks.as_ref(), force), Refusal::AlreadyDone)?;
                Ok(Record::Deleted {
                    job: *job,
                    tasks: tasks.clone(),
                    by: actor.name.clone(),
                    force,
                    at_ms: now_ms,
                    uid: found.new.slurm.as_ref().map(|_| actor.uid),
                    ledger: None,
                })
            }
            Command::DeleteWaiting { job, tasks } => {
                let mut tasks = tasks.clone();
                tasks.subtract(
                    &self.job_of(actor, *job)?.runs_among(None).map(|(key, _)| key.task.0).collect(),
                );
                self.decide(
                    &Command::Delete { job: *job, tasks: Some(tasks), force: false },
                    actor,
                    settings,
                    now_ms,
                )
            }
            Command::Hold { job, hold, system: false, tasks } => {
                let old = self.job_of(actor, *job)?;
                let (whole, single) = old.holds_after(*hold, tasks.as_ref());
                require(whole != old.new.hold || single != old.held, Refusal::AlreadyDone)?;
                Ok(Record::Held { job: *job, hold: *hold, tasks: tasks.clone() })
            }
            Command::Hold { job, hold, system: true, tasks } => {
                require(
                    tasks.is_none(),
                    Refusal::Invalid("denied: an operator's hold is for a whole job".into()),
                )?;
                let new = &self.job_of(actor, *job)?.new;
                require(actor.is_operator, Refusal::NotPermitted)?;
                require(new.system_hold != *hold, Refusal::AlreadyDone)?;
                Ok(Record::Altered(NewJob { system_hold: *hold, ..new.clone() }))
            }
            Command::Clear { job, tasks } => {
                let mut errors = self.job_of(actor, *job)?.errors.keys();
                require(errors.any(|task| is_meant(*task, tasks.as_ref())), Refusal::AlreadyDone)?;
                Ok(Record::Cleared { job: *job, tasks: tasks.clone() })
            }
            Command::Suspend { job, tasks, on } => {
                let (job, by_operator) = (self.job_of(actor, *job)?, *on && actor.is_operator);
                let is_own = job.runs_among(tasks.as_ref()).all(|(_, run)| !run.suspended_by_operator);
                require(is_own || actor.is_operator, Refusal::NotPermitted)?;
                let keys = runs(job, tasks.as_ref(), |run| {
                    (run.suspension_asked, run.suspended_by_operator) != (*on, by_operator)
                })?;
                Ok(Record::SuspensionAsked { keys, on: *on, by_operator })
            }
            Command::Reschedule { job, tasks, force } => {
                let job = self.job_of(actor, *job)?;
                let may_rerun = *force || job.runs_among(tasks.as_ref()).all(|(_, run)| run.allocation.rerun);
                let not_rerunnable = format!("job {} is not rerunnable", job.new.id);
                require(may_rerun && !job.new.request.interactive, Refusal::Invalid(not_rerunnable))?;
                Ok(Record::Evicted { keys: runs(job, tasks.as_ref(), |run| !run.evicting)? })
            }
            Command::Signal { job, tasks, signal } => {
                let job = self.job_of(actor, *job)?;
                let is_known = nix::sys::signal::Signal::try_from(signal.number).is_ok();
                require(is_known, Refusal::Invalid(format!("there is no signal {}", signal.number)))?;
                // SIGCONT would undo a suspension.
                let is_free = job.runs_among(tasks.as_ref()).all(|(_, run)| run.suspension.is_none());
                require(
                    is_free || actor.is_operator,
                    Refusal::Invalid(format!("job {} is suspended", job.new.id)),
                )?;
                Ok(Record::Signalled { keys: runs(job, tasks.as_ref(), |_| true)?, signal: *signal })
            }
            Command::LimitTime { job, tasks, limit_s } => {
                let job = self.job_of(actor, *job)?;
                let is_longer = |(_, run): (RunKey, &Run)| {
                    run.allocation.duration_s.is_some_and(|before| *limit_s == 0 || *limit_s > before)
                };
                require(
                    actor.is_operator || !job.runs_among(tasks.as_ref()).any(is_longer),
                    Refusal::NotPermitted,
                )?;
                let too_long = format!("a time limit may have {} s", u32::MAX);
                require(*limit_s <= u32::MAX.into(), Refusal::Invalid(too_long))?;
                Ok(Record::TimeLimited { keys: runs(job, tasks.as_ref(), |_| true)?, limit_s: *limit_s })
            }
            Command::Revive { job, tasks, hold } => {
                self.decide_revival(actor, *job, tasks.as_ref(), *hold, now_ms)
            }
            Command::Alter(wanted) => self.alter(actor, wanted).map(Record::Altered),
            Command::Switch { queue, host, switch } => {
                let is_owner =
                    settings.queues.iter().position(|known| known.name == *queue).is_some_and(|index| {
                        let owns =
                            |form: std::borrow::Cow<'_, QueueConfig>| form.owners.contains(&actor.name);
                        host.as_ref().map_or_else(
                            || settings.queues[index].forms().all(owns),
                            |host| owns(settings.queue_on(index, host)),
                        )
                    });
                require(
                    (actor.is_operator || is_owner) && !matches!(switch, Switch::Error(Some(_))),
                    Refusal::NotPermitted,
                )?;
                let exists = settings.queues.iter().any(|known| known.name == *queue)
                    && host.as_deref().is_none_or(plain_name);
                require(exists, Refusal::Invalid(format!("there is no queue {queue:?}")))?;
                let switch = switch.given_by(&actor.name, now_ms).map_err(Refusal::Invalid)?;
                Ok(Record::Switched { queue: queue.clone(), host: host.clone(), switch })
            }
        }
    }

    fn job_of(&self, actor: &Actor, id: JobId) -> Result<&Job, Refusal> {
        let job = self.jobs.get(&id).ok_or(Refusal::NoSuchJob)?;
        require(actor.is_operator || actor.uid == job.new.uid, Refusal::NotPermitted).map(|()| job)
    }

    fn alter(&self, actor: &Actor, wanted: &NewJob) -> Result<NewJob, Refusal> {
        let old = &self.job_of(actor, wanted.id)?.new;
        let NewJob {
            name,
            task_limit,
            priority,
            rerun,
            account,
            request,
            waits,
            notes,
            overrides,
            slurm,
            ..
        } = wanted.clone();
        let mut new = NewJob {
            name,
            task_limit,
            priority,
            rerun,
            account,
            request,
            waits,
            notes,
            overrides,
            slurm: old.slurm.as_ref().and(slurm).or_else(|| old.slurm.clone()),
            ..old.clone()
        };
        new.is_reshaped |= new.request != old.request || new.slurm != old.slurm;
        require(actor.is_operator || new.priority <= old.priority, Refusal::NotPermitted)?;
        // These decide what runs under the owner's uid, and which files it writes.
        let starts_alike = new.overrides == old.overrides && new.name == old.name;
        require(starts_alike || actor.uid == old.uid || actor.uid == 0, Refusal::NotPermitted)?;
        require(new.request.interactive == old.request.interactive, Refusal::NotPermitted)?;
        if let Some(fault) = new.fault() {
            return Err(Refusal::Invalid(fault));
        }
        let cycle = Refusal::Invalid(format!("job {} would wait for itself", new.id));
        require(new.waits == old.waits || !self.waits_for_itself(&new), cycle).map(|()| new)
    }

    fn waits_for_itself(&self, new: &NewJob) -> bool {
        let (mut open, mut seen) = (vec![&new.waits], BTreeSet::new());
        while let Some(waits) = open.pop() {
            let others = waits.jobs.iter().chain(&waits.arrays).copied().chain(waits.conditions.unsettled());
            let unseen = others.filter(|id| seen.insert(*id));
            open.extend(unseen.filter_map(|id| self.jobs.get(&id)).map(|job| &job.new.waits));
        }
        seen.contains(&new.id)
    }
}

fn require(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(refusal) }
}

fn has_task_to_delete(job: &Job, tasks: Option<&Ranges>, force: bool) -> bool {
    let range = job.new.tasks();
    job.waiting
        .iter()
        .map(|index| range.task(index))
        .chain(job.errors.keys().copied())
        .any(|task| is_meant(task, tasks))
        || job.all_runs_among(tasks).any(|(_, run)| force || !run.deleting)
}

/// The runs that a command changes. There is at least one.
fn runs(job: &Job, tasks: Option<&Ranges>, changes: impl Fn(&Run) -> bool) -> Result<Vec<RunKey>, Refusal> {
    let not_running = Refusal::Invalid(format!("job {} is not running", job.new.id));
    require(job.runs_among(tasks).next().is_some(), not_running)?;
    let keys: Vec<RunKey> =
        job.runs_among(tasks).filter(|(_, run)| changes(run)).map(|(key, _)| key).collect();
    require(!keys.is_empty(), Refusal::AlreadyDone).map(|()| keys)
}

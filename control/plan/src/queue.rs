//! The state of all jobs, and how each record changes it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::allocation::{Allocation, Delivery, Order, QueueSwitches};
use crate::config::FINISHED_MAX;
use crate::config::resources::QOS;
use crate::history::History;
use crate::ids::{JobId, RunKey, TaskId};
use crate::ranges::Ranges;
use crate::record::{BAD_ENDS_MAX, Exit, Finished, Job, NewJob, Phase, Record, Run, TaskEnd, Verdict};
use crate::slurm::State;

/// What must be done outside because of a record. All are idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// The host is to have this assignment.
    Assign(RunKey, String),
    /// The host is to have this order if it is in force, and not to have it otherwise.
    Order(RunKey, String, Order),
    /// The run is over for the queue, but its processes may live: they are to change the filesystem no more.
    Fence(RunKey, String),
    /// The run is over on this host: its assignment and orders go.
    Withdraw(RunKey, String),
    /// The state of an offer to this host has changed.
    Refresh(String),
    /// The job is over: its submission goes from the spool, unless it [can be queued again](crate::revival).
    Drop(JobId),
}

/// A user, a project and a QOS. Their jobs get the same tickets, and have the same part of their priority from the QOS.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    uid: u32,
    project: Option<String>,
    qos: Option<String>,
}

impl Holder {
    fn of(new: &NewJob) -> Holder {
        let request = &new.request;
        let qos = request.qos.as_deref().or_else(|| request.text(QOS));
        Holder { uid: new.uid, project: request.project.clone(), qos: qos.map(str::to_owned) }
    }
}

/// A job's place among those of its holder.
pub type Turn = (Reverse<i32>, JobId);

/// All jobs that aren't over, and what must be remembered of the others.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Queue {
    /// Jobs by number.
    pub jobs: BTreeMap<JobId, Job>,
    /// Job numbers that are used up: accepted once, or abandoned.
    pub accepted: Ranges,
    /// The last `FINISHED_MAX` jobs that are over, oldest first.
    pub finished: VecDeque<Finished>,
    /// Hosts that have sent no heartbeat for `host_timeout`. The state of their runs is unknown.
    pub down: BTreeSet<String>,
    /// By the name of the cluster queue.
    pub switches: BTreeMap<String, QueueSwitches>,
    /// The past usage of users and projects.
    pub history: History,
    /// Where the search for the [task numbers](Queue::numbered) of the next array begins; 0 before the first.
    pub next_task_number: u64,
    index: Index,
}

/// What is derived from the jobs, so that a planning pass need not visit all of them.
#[derive(Debug, Clone, Default, PartialEq)]
struct Index {
    /// Jobs with a run.
    running: BTreeSet<JobId>,
    /// Jobs with a waiting task and without a hold, except those in `reserved`.
    pending: BTreeMap<Holder, BTreeSet<Turn>>,
    reserved: BTreeSet<JobId>,
    /// The number of jobs of each uid.
    counts: BTreeMap<u32, u32>,
    /// Each job after the [`name_key`] of its owner and name.
    named: BTreeSet<(u64, JobId)>,
    /// Each job whose outcome another job waits for, and that other job.
    awaited: BTreeSet<(JobId, JobId)>,
    /// The jobs whose tasks are deleted if their conditions can never be met.
    cancelling: BTreeSet<JobId>,
    /// The arrays by the numbers of their first tasks.
    numbered: BTreeMap<u64, JobId>,
}

fn name_key(new: &NewJob) -> u64 {
    let mut hasher = DefaultHasher::new();
    (new.uid, &new.name).hash(&mut hasher);
    hasher.finish()
}

impl Index {
    /// Adds what only `qalter` changes.
    fn register(&mut self, new: &NewJob) {
        self.named.insert((name_key(new), new.id));
        self.awaited.extend(new.waits.conditions.unsettled().map(|other| (other, new.id)));
        self.cancelling.extend(new.waits.conditions.cancels.then_some(new.id));
        self.numbered.extend(new.first_task_number.map(|first| (first, new.id)));
    }

    fn unregister(&mut self, new: &NewJob) {
        self.named.remove(&(name_key(new), new.id));
        new.waits.conditions.unsettled().for_each(|other| _ = self.awaited.remove(&(other, new.id)));
        self.cancelling.remove(&new.id);
        if let Some(first) = new.first_task_number {
            self.numbered.remove(&first);
        }
    }

    fn add(&mut self, job: &Job) {
        let new = &job.new;
        *self.counts.entry(new.uid).or_default() += 1;
        if !job.runs.is_empty() {
            self.running.insert(new.id);
        }
        if new.is_held() || job.waiting.is_empty() {
            return;
        }
        if job.reserved || job.preemptions > 0 {
            self.reserved.insert(new.id);
        } else {
            let turns = self.pending.entry(Holder::of(new)).or_default();
            turns.insert((Reverse(new.priority), new.id));
        }
    }

    fn remove(&mut self, new: &NewJob) {
        self.running.remove(&new.id);
        self.reserved.remove(&new.id);
        match self.counts.get_mut(&new.uid) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts.remove(&new.uid),
        }
        let holder = Holder::of(new);
        if let Some(turns) = self.pending.get_mut(&holder) {
            turns.remove(&(Reverse(new.priority), new.id));
            if turns.is_empty() {
                self.pending.remove(&holder);
            }
        }
    }
}

/// A record that can't follow from the queue it is applied to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contradiction(pub String);

/// The effects of a record, or why it cannot follow from the queue.
pub type Applied = Result<Vec<Effect>, Contradiction>;

/// Whether a command about `tasks`, or about all of them, means this one.
pub(crate) fn is_meant(task: TaskId, tasks: Option<&Ranges>) -> bool {
    tasks.is_none_or(|tasks| tasks.contains(task.0))
}

fn orders(key: RunKey, run: &Run, order: Order) -> Vec<Effect> {
    run.hosts().map(|host| Effect::Order(key, host.to_owned(), order)).collect()
}

/// The effects of a run's end on one host.
fn release(key: RunKey, host: &str, fence: bool) -> impl Iterator<Item = Effect> + use<> {
    fence
        .then(|| Effect::Fence(key, host.to_owned()))
        .into_iter()
        .chain([Effect::Withdraw(key, host.to_owned())])
}

impl Job {
    pub(crate) fn new(new: NewJob) -> Job {
        let mut waiting = Ranges::default();
        waiting.insert_range(0, new.tasks().count() - 1);
        new.omitted.intervals().for_each(|(first, last)| waiting.remove_range(first, last));
        let ((held, runs, errors, attempts, returns, bad_ends, more_failed), over) =
            (Default::default(), new.omitted.len());
        Job {
            new,
            waiting,
            held,
            runs,
            errors,
            attempts,
            returns,
            over,
            bad_ends,
            more_failed,
            reserved: false,
            preemptions: 0,
            past_runs: Default::default(),
        }
    }

    /// Its runs that a command means. To a user, the task of a run that is offered ahead still waits.
    pub fn runs_among<'a>(&'a self, tasks: Option<&'a Ranges>) -> impl Iterator<Item = (RunKey, &'a Run)> {
        self.all_runs_among(tasks).filter(|(_, run)| !run.is_ahead())
    }

    /// Its tasks without a run that have had one before, as far as its user knows.
    pub fn restarted(&self) -> impl Iterator<Item = TaskId> {
        let has_run =
            |(task, last): &(&TaskId, &u32)| self.returns.get(*task).is_none_or(|returns| returns < *last);
        self.attempts.iter().filter(has_run).map(|(task, _)| *task)
    }

    /// Revokes the offers that were made ahead, because the job has changed since.
    fn recall_ahead(&mut self) -> Vec<Effect> {
        let ahead = self.runs.values_mut().filter(|run| run.is_ahead());
        ahead
            .map(|run| {
                run.recalled = true;
                Effect::Refresh(run.host.clone())
            })
            .collect()
    }

    /// The runs of some tasks, with those that are offered ahead.
    pub fn all_runs_among<'a>(
        &'a self,
        tasks: Option<&'a Ranges>,
    ) -> impl Iterator<Item = (RunKey, &'a Run)> {
        let runs = self.runs.iter().filter(move |(task, _)| is_meant(**task, tasks));
        runs.map(|(task, run)| (RunKey { job: self.new.id, task: *task, run: run.run }, run))
    }

    /// The user hold of the whole job and those of single tasks, after `qhold` or `qrls`.
    pub(crate) fn holds_after(&self, hold: bool, tasks: Option<&Ranges>) -> (bool, Ranges) {
        let Some(tasks) = tasks else { return (hold, Ranges::default()) };
        let (range, mut held) = (self.new.tasks(), self.held.clone());
        if self.new.hold {
            held.insert_range(0, range.count() - 1);
        }
        for (first, last) in tasks.intervals().filter_map(|(first, last)| range.places(first, last)) {
            if hold { held.insert_range(first, last) } else { held.remove_range(first, last) }
        }
        if held.len() == range.count() { (true, Ranges::default()) } else { (false, held) }
    }

    fn run_mut(&mut self, key: RunKey) -> Result<&mut Run, Contradiction> {
        let run = self.runs.get_mut(&key.task).filter(|run| run.run == key.run);
        run.ok_or_else(|| Contradiction(format!("run {key} isn't live")))
    }

    fn end_task(&mut self, task: TaskId, end: TaskEnd) {
        self.over += 1;
        let last = self.attempts.remove(&task).unwrap_or(0);
        let returns = self.returns.remove(&task).unwrap_or(0);
        if self.new.is_revivable() {
            self.past_runs.note(task, last, returns);
        }
        let good = end.exit_status == 0 && end.failed == 0 && end.verdict == Verdict::Done;
        if !good && self.bad_ends.len() < BAD_ENDS_MAX {
            self.bad_ends.insert(task, end);
        } else if let Some(place) = self.new.tasks().index(task)
            && State::of_end(&end) != State::Completed
        {
            self.more_failed.insert(place);
        }
    }

    fn wait_again(&mut self, task: TaskId) {
        if let Some(index) = self.new.tasks().index(task) {
            self.waiting.insert(index);
        }
    }

    fn dispatch(
        &mut self,
        key: RunKey,
        host: &str,
        mut allocation: Allocation,
        at_ms: i64,
        delivery: Delivery,
    ) -> Applied {
        let index = self.new.tasks().index(key.task);
        let index =
            index.ok_or_else(|| Contradiction(format!("job {} has no task {}", key.job, key.task)))?;
        let before = self.attempts.get(&key.task).copied().unwrap_or(0);
        if key.run != before + 1 {
            return Err(Contradiction(format!("run {key} doesn't follow run {before}")));
        }
        if !self.waiting.remove(index) {
            return Err(Contradiction(format!("task {}.{} doesn't wait", key.job, key.task)));
        }
        allocation.complete(host, self.new.rerun);
        let effects = allocation.shares.iter().map(|share| Effect::Assign(key, share.host.clone())).collect();
        let run = Run {
            run: key.run,
            host: host.to_owned(),
            phase: Phase::Transferring,
            since_ms: at_ms,
            deleting: false,
            allocation,
            evicting: false,
            suspension_asked: false,
            suspended_by_operator: false,
            suspension: None,
            ended_on: Vec::new(),
            delivery,
            taken_by: BTreeSet::new(),
            recalled: false,
            returns: self.returns.get(&key.task).copied().unwrap_or(0),
            deleted_by: None,
            amendments: Default::default(),
            preempted_by: None,
        };
        self.runs.insert(key.task, run);
        self.reserved = false;
        self.preemptions = self.preemptions.saturating_sub(1);
        Ok(effects)
    }

    fn end_on(&mut self, key: RunKey, host: &str, exit: &Exit) -> Applied {
        let run = self.run_mut(key)?;
        if !run.is_on(host) {
            return Err(Contradiction(format!("run {key} isn't live on {host}")));
        }
        let was_doomed = run.is_doomed();
        run.ended_on.push((host.to_owned(), exit.clone()));
        let kills = if was_doomed { Vec::new() } else { orders(key, run, Order::Kill) };
        Ok(release(key, host, exit.lost).chain(kills).collect())
    }

    fn end(&mut self, key: RunKey, exit: &Exit, verdict: &Verdict) -> Applied {
        let run = self.run_mut(key)?;
        // The exit of a run on several hosts does not say whether the last of them has answered.
        let fence = exit.lost || !run.ended_on.is_empty();
        let effects = run.hosts().flat_map(|host| release(key, host, fence)).collect();
        self.runs.remove(&key.task);
        self.attempts.insert(key.task, key.run);
        if exit.is_returned() {
            *self.returns.entry(key.task).or_default() += 1;
        }
        match verdict {
            Verdict::Done | Verdict::Deleted | Verdict::Lost => {
                self.end_task(key.task, TaskEnd::new(exit, verdict));
            }
            Verdict::Requeued => self.wait_again(key.task),
            Verdict::Error(reason) => _ = self.errors.insert(key.task, reason.clone()),
        }
        Ok(effects)
    }

    /// The tasks that a deletion ends at once.
    pub(crate) fn dropped_by_deletion(&self, tasks: Option<&Ranges>, force: bool) -> Vec<TaskId> {
        let range = self.new.tasks();
        let waiting = self.waiting.iter().map(|index| range.task(index));
        let others = self.errors.keys().chain(self.runs.keys().filter(|_| force));
        waiting.chain(others.copied()).filter(|task| is_meant(*task, tasks)).collect()
    }

    fn delete(&mut self, tasks: Option<&Ranges>, force: bool, uid: Option<u32>) -> Applied {
        let (range, over) = (self.new.tasks(), self.dropped_by_deletion(tasks, force));
        let mut effects = Vec::new();
        for key in self.all_runs_among(tasks).map(|(key, _)| key).collect::<Vec<_>>() {
            let run = self.run_mut(key)?;
            (run.deleting, run.deleted_by) = (true, run.deleted_by.or(uid));
            if force {
                effects.extend(run.hosts().flat_map(|host| release(key, host, true)));
            } else {
                effects.extend(orders(key, run, Order::Kill));
            }
        }
        for task in over {
            if let Some(index) = range.index(task) {
                self.waiting.remove(index);
            }
            self.errors.remove(&task);
            self.attempts.extend(self.runs.remove(&task).map(|run| (task, run.run)));
            self.end_task(task, TaskEnd::new(&Exit::default(), &Verdict::Deleted));
        }
        Ok(effects)
    }

    fn clear(&mut self, tasks: Option<&Ranges>) {
        for task in self.errors.keys().copied().filter(|task| is_meant(*task, tasks)).collect::<Vec<_>>() {
            self.errors.remove(&task);
            self.wait_again(task);
        }
    }
}

impl Queue {
    /// Adds a job as a snapshot has it.
    pub fn restore(&mut self, mut job: Job) {
        for run in job.runs.values_mut() {
            run.allocation.complete(&run.host, job.new.rerun);
        }
        self.index.add(&job);
        self.index.register(&job.new);
        self.jobs.insert(job.new.id, job);
    }

    /// Removes a job without an outcome. No record does this, so the caller has to store a snapshot.
    pub fn forget(&mut self, id: JobId) {
        if let Some(job) = self.jobs.remove(&id) {
            self.index.remove(&job.new);
            self.index.unregister(&job.new);
        }
    }

    /// The live run of this name.
    pub fn live(&self, key: RunKey) -> Option<(&Job, &Run)> {
        let job = self.jobs.get(&key.job)?;
        let run = job.runs.get(&key.task)?;
        (run.run == key.run).then_some((job, run))
    }

    /// The jobs that have a run.
    pub fn running(&self) -> impl Iterator<Item = &Job> {
        self.index.running.iter().filter_map(|id| self.jobs.get(id))
    }

    /// All live runs, with those that are offered ahead.
    pub fn all_runs(&self) -> impl Iterator<Item = (RunKey, &Job, &Run)> {
        self.running().flat_map(|job| job.all_runs_among(None).map(move |(key, run)| (key, job, run)))
    }

    /// The live runs that hold resources.
    pub fn runs(&self) -> impl Iterator<Item = (RunKey, &Run)> {
        self.running().flat_map(|job| job.runs_among(None))
    }

    /// The jobs that have a waiting task, no hold and no reservation.
    pub fn pending(&self) -> &BTreeMap<Holder, BTreeSet<Turn>> {
        &self.index.pending
    }

    /// The last array in the queue whose task numbers begin at or below a number.
    pub(crate) fn last_numbered(&self, number: u64) -> Option<&NewJob> {
        let (_, id) = self.index.numbered.range(..=number).next_back()?;
        self.jobs.get(id).map(|job| &job.new)
    }

    /// The jobs that have a waiting task and no hold, and that have a reservation or have preempted runs.
    pub(crate) fn reserved(&self) -> impl Iterator<Item = &Job> {
        self.index.reserved.iter().filter_map(|id| self.jobs.get(id))
    }

    /// The other jobs that have the owner and the name of a job, by number.
    pub(crate) fn namesakes<'a>(&'a self, new: &'a NewJob) -> impl Iterator<Item = &'a Job> {
        let key = name_key(new);
        let candidates = self.index.named.range((key, JobId(0))..=(key, JobId(u64::MAX)));
        candidates.filter_map(|(_, id)| self.jobs.get(id)).filter(move |other| {
            other.new.id != new.id && other.new.uid == new.uid && other.new.full_name() == new.full_name()
        })
    }

    /// The jobs for which the master has to ask [`Queue::cancel_barred`].
    pub fn cancelling(&self) -> Vec<JobId> {
        self.index.cancelling.iter().copied().collect()
    }

    /// The number of jobs of each uid that has some.
    pub fn counts(&self) -> &BTreeMap<u32, u32> {
        &self.index.counts
    }

    /// A submission was found. `None`: its number is used up already.
    pub fn submit(&self, new: NewJob) -> Option<Record> {
        (!self.accepted.contains(new.id.0)).then_some(Record::Submitted(new))
    }

    /// A claimed number got too old. `None`: it is used up already.
    pub fn abandon(&self, job: JobId) -> Option<Record> {
        (!self.accepted.contains(job.0)).then_some(Record::Abandoned { job })
    }

    /// Everything that must hold outside for the queue as it is: carried out after a crash.
    pub fn outstanding(&self) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (key, _, run) in self.all_runs() {
            for host in run.hosts() {
                effects.push(Effect::Assign(key, host.to_owned()));
                let in_force = Order::ALL.into_iter().filter(|order| run.has_order(*order, host));
                effects.extend(in_force.map(|order| Effect::Order(key, host.to_owned(), order)));
            }
        }
        effects
    }

    /// Applies a journaled record.
    ///
    /// # Errors
    /// The record can't follow from this queue, and going on would make it worse.
    pub fn apply(&mut self, record: &Record) -> Applied {
        match record {
            Record::Submitted(new) => {
                self.use_up(new.id)?;
                self.next_task_number = new.task_numbers().map_or(self.next_task_number, |own| own.end());
                self.restore(Job::new(self.settled(new)));
                Ok(Vec::new())
            }
            Record::Abandoned { job } => self.use_up(*job).map(|()| Vec::new()),
            Record::Altered(new) => {
                let new = self.settled(new);
                if let Some(old) = self.jobs.get(&new.id) {
                    self.index.unregister(&old.new);
                    self.index.register(&new);
                }
                self.change(new.id, 0, |job| {
                    (job.new, job.reserved) = (new, false);
                    Ok(job.recall_ahead())
                })
            }
            Record::Held { job, hold, tasks } => self.change(*job, 0, |job| {
                (job.new.hold, job.held) = job.holds_after(*hold, tasks.as_ref());
                Ok(if *hold { job.recall_ahead() } else { Vec::new() })
            }),
            Record::Cleared { job, tasks } => self.edit(*job, |job| job.clear(tasks.as_ref())),
            Record::Revived { job, tasks, hold } => self.revive(*job, tasks.as_ref(), *hold),
            Record::Reserved { job } => self.edit(*job, |job| job.reserved = true),
            Record::OwnerNamed { job, owner, group } => {
                self.edit(*job, |job| (job.new.owner, job.new.group) = (owner.clone(), group.clone()))
            }
            Record::Dispatched { key, host, allocation, at_ms, delivery } => {
                self.change(key.job, *at_ms, |job| {
                    job.dispatch(*key, host, allocation.clone(), *at_ms, *delivery)
                })
            }
            Record::EndedOn { key, host, exit } => {
                self.change(key.job, 0, |job| job.end_on(*key, host, exit))
            }
            Record::Ended { key, exit, verdict, half_life_s, .. } => {
                self.charge(*key, exit, *half_life_s);
                self.change(key.job, exit.ended_ms, |job| job.end(*key, exit, verdict))
            }
            Record::Deleted { job, tasks, force, at_ms, uid, .. } => {
                self.change(*job, *at_ms, |job| job.delete(tasks.as_ref(), *force, *uid))
            }
            Record::Started { key, at_ms } => {
                self.edit_runs(&[*key], None, |run| (run.phase, run.since_ms) = (Phase::Running, *at_ms))
            }
            Record::SuspensionAsked { keys, on, by_operator } => self.edit_runs(keys, None, |run| {
                (run.suspension_asked, run.suspended_by_operator) = (*on, *by_operator)
            }),
            Record::Suspended { key, cause } => {
                self.edit_runs(&[*key], Some(Order::Suspend), |run| run.suspension = *cause)
            }
            Record::Evicted { keys } => self.edit_runs(keys, Some(Order::Evict), |run| run.evicting = true),
            Record::Preempted { by, victims } => {
                let mut effects =
                    self.edit(*by, |job| job.preemptions = job.preemptions.saturating_add(1))?;
                for victim in victims {
                    effects.extend(self.edit_offers(&[victim.key], |run| {
                        run.preempted_by = Some(*by);
                        run.amendments.preemption_grace_s = Some(victim.grace_s);
                    })?);
                    effects.extend(
                        self.edit_runs(&[victim.key], Some(Order::Evict), |run| run.evicting = true)?,
                    );
                }
                Ok(effects)
            }
            Record::Taken { keys, host } => {
                self.edit_runs(keys, None, |run| {
                    run.delivery = Delivery::Offered;
                    run.taken_by.insert(host.clone());
                })?;
                Ok(vec![Effect::Refresh(host.clone())])
            }
            Record::Promoted { key } => self.edit_offers(&[*key], |run| run.delivery = Delivery::Offered),
            Record::Recalled { keys } => self.edit_offers(keys, |run| run.recalled = true),
            Record::Signalled { keys, signal } => {
                self.edit_offers(keys, |run| run.amendments.signals.push(*signal))
            }
            Record::TimeLimited { keys, limit_s } => self.edit_offers(keys, |run| {
                run.amendments.time_limit_s = Some(*limit_s);
                run.allocation.duration_s = Some(*limit_s).filter(|limit_s| *limit_s > 0);
            }),
            Record::Switched { queue, host, switch } => {
                self.switches.entry(queue.clone()).or_default().set(host.as_deref(), switch);
                Ok(Vec::new())
            }
            Record::HostState { host, down } => {
                _ = if *down { self.down.insert(host.clone()) } else { self.down.remove(host) };
                Ok(Vec::new())
            }
        }
    }

    fn use_up(&mut self, id: JobId) -> Result<(), Contradiction> {
        if self.accepted.insert(id.0) {
            Ok(())
        } else {
            Err(Contradiction(format!("job number {id} is used up")))
        }
    }

    /// Changes a job, keeps the index right, and retires the job at `at_ms` if that was its end.
    fn change(&mut self, id: JobId, at_ms: i64, change: impl FnOnce(&mut Job) -> Applied) -> Applied {
        let job = self.jobs.get_mut(&id).ok_or_else(|| Contradiction(format!("there is no job {id}")))?;
        self.index.remove(&job.new);
        let effects = change(job);
        if job.over < job.new.tasks().count() {
            self.index.add(job);
            return effects;
        }
        if let Some(Job { new, bad_ends, more_failed, past_runs, .. }) = self.jobs.remove(&id) {
            self.index.unregister(&new);
            let finished = Finished { new, ended_ms: at_ms, bad_ends, more_failed, past_runs };
            self.pass_on_outcome(&finished);
            self.finished.push_back(finished);
            self.finished.drain(..self.finished.len().saturating_sub(FINISHED_MAX));
        }
        Ok(effects?.into_iter().chain([Effect::Drop(id)]).collect())
    }

    /// Notes the outcome of a job in the jobs that wait for it, because the queue will forget it.
    fn pass_on_outcome(&mut self, finished: &Finished) {
        let id = finished.new.id;
        let pairs: Vec<_> =
            self.index.awaited.range((id, JobId(0))..=(id, JobId(u64::MAX))).copied().collect();
        if pairs.is_empty() {
            return;
        }
        let outcome = finished.outcome();
        for pair in pairs {
            self.index.awaited.remove(&pair);
            let Some(Job { new, .. }) = self.jobs.get_mut(&pair.1) else { continue };
            for dependency in new.waits.conditions.list.iter_mut().filter(|dependency| dependency.job == id) {
                dependency.settle(&outcome, new.array);
            }
        }
    }

    /// A job with the outcomes that the queue has of the jobs which it waits for.
    fn settled(&self, new: &NewJob) -> NewJob {
        let mut new = new.clone();
        if new.waits.conditions.unsettled().all(|other| self.jobs.contains_key(&other)) {
            return new;
        }
        let finished: BTreeMap<_, _> =
            self.finished.iter().map(|finished| (finished.new.id, finished)).collect();
        // The sender of a change may have read the job before another one ended.
        let before = self.jobs.get(&new.id).into_iter().flat_map(|old| &old.new.waits.conditions.list);
        let noted: BTreeMap<_, _> = before.map(|old| ((old.kind, old.job, old.task), &old.barred)).collect();
        let mut outcomes = BTreeMap::new();
        for dependency in
            new.waits.conditions.list.iter_mut().filter(|dependency| dependency.barred.is_none())
        {
            if let Some(finished) = finished.get(&dependency.job) {
                let outcome = outcomes.entry(dependency.job).or_insert_with(|| finished.outcome());
                dependency.settle(outcome, new.array);
            } else if let Some(barred) = noted.get(&(dependency.kind, dependency.job, dependency.task)) {
                dependency.barred.clone_from(barred);
            }
        }
        new
    }

    /// A change without effects.
    fn edit(&mut self, id: JobId, edit: impl FnOnce(&mut Job)) -> Applied {
        self.change(id, 0, |job| {
            edit(job);
            Ok(Vec::new())
        })
    }

    /// A change to runs, which may put an order into force or end it.
    fn edit_runs(&mut self, keys: &[RunKey], order: Option<Order>, edit: impl Fn(&mut Run)) -> Applied {
        let mut effects = Vec::new();
        for key in keys {
            effects.extend(self.change(key.job, 0, |job| {
                let run = job.run_mut(*key)?;
                edit(run);
                Ok(order.map(|order| orders(*key, run, order)).unwrap_or_default())
            })?);
        }
        Ok(effects)
    }

    /// A change to runs that their hosts learn from their mailboxes.
    fn edit_offers(&mut self, keys: &[RunKey], edit: impl Fn(&mut Run)) -> Applied {
        self.edit_runs(keys, None, edit)?;
        let hosts = keys.iter().filter_map(|key| self.live(*key)).flat_map(|(_, run)| run.hosts());
        Ok(hosts.map(|host| Effect::Refresh(host.to_owned())).collect())
    }

    /// Adds a run that ends to the past usage of its user and its project.
    fn charge(&mut self, key: RunKey, exit: &Exit, half_life_s: u64) {
        let Some(job) = self.jobs.get(&key.job) else { return };
        let (Some(run), Some(started_ms), 1..) = (job.runs.get(&key.task), exit.started_ms, half_life_s)
        else {
            return;
        };
        let wall_ms = u64::try_from(exit.ended_ms.saturating_sub(started_ms)).unwrap_or(0);
        self.history.charge(&job.new, &run.allocation, wall_ms, exit.ended_ms, half_life_s);
    }
}

//! The life of a job, which is the same for all kinds.
//!
//! ```text
//!           begin               assign               report
//!   none ─────────> waiting ─────────────> running ─────────> none
//!     ^               │  ^                    │
//!     └─── cancel ────┘  └─ its session ends ─┘
//! ```
//!
//! A conversion never waits again. It is cancelled instead, and the next one has a new data number.
//!
//! The invariants are tested by `files_survive_conversions_and_rebuilds`.
//!
//! 1. A job gets another worker only after the first has reported or its session has ended. The order names a map that
//!    fences that session.
//! 2. Only the final report of the session that has the job completes it.
//! 3. A merge or a pruning that has a worker is never cancelled, because its requests would change a layer that is writable again.

use std::collections::BTreeSet;

use wire::id::SessionId;
use wire::job::{Job, JobOutcome, JobReport, Task};
use wire::map::ClusterMap;
use wire::meta::FsReply;
use wire::status::Status;

use crate::error::Error;
use crate::jobs::replicated::{conversions, merges, prunes, rebuilds};
use crate::store::jobs::{
    Assignment, Direction, JobKey, JobRecord, Queue, Work, assignment, assignments, job, queued,
};
use crate::store::{Read, keys};
use crate::tree::replicated::inode_numbers::next_number;
use crate::tree::replicated::layers;
use crate::txn::{Txn, TxnResult};

/// Whether a worker can run a job.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "it is only returned, and never stored")]
pub enum Readiness {
    /// It can, with this order.
    Ready(Task),
    /// It has to wait for bricks.
    Later,
    /// Its result would be of no use.
    Obsolete,
}

/// Adds a job that waits for a worker.
pub fn add(txn: &mut Txn<'_>, key: JobKey, work: Work) -> TxnResult<()> {
    txn.put(keys::job(key), &JobRecord { work, assignment: None })
}

/// Whether a worker can run this work now.
///
/// # Errors
/// The state cannot be read.
pub fn readiness(state: &dyn Read, map: &ClusterMap, work: Work) -> Result<Readiness, Error> {
    match work {
        Work::Merge { lower, upper, direction } => merges::readiness(state, map, (lower, upper), direction),
        Work::Convert(conversion) => conversions::readiness(state, map, conversion),
        Work::Rebuild { chain, .. } => Ok(rebuilds::readiness(map, chain)),
        Work::Prune(layer) => prunes::readiness(state, layer.0),
    }
}

/// What has become of a job since it was added or assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Continues,
    Abandoned,
    Obsolete,
}

fn fate(state: &dyn Read, map: &ClusterMap, record: JobRecord) -> Result<Fate, Error> {
    let running = record.assignment.map(|id| assignment(state, id)).transpose()?.flatten();
    let is_obsolete = match (record.work, &running) {
        (Work::Merge { .. } | Work::Prune(_), _) => false,
        (Work::Convert(conversion), Some(Assignment { order, .. })) => {
            conversions::task(state, map, conversion)?.map(Task::Convert).as_ref() != Some(&order.task)
        }
        (work, _) => readiness(state, map, work)? == Readiness::Obsolete,
    };
    Ok(match running {
        _ if is_obsolete => Fate::Obsolete,
        Some(running) if state.get(&keys::session(running.worker))?.is_none() => Fate::Abandoned,
        _ => Fate::Continues,
    })
}

/// The jobs that have lost their worker or their purpose. A waiting conversion is examined only at its turn.
///
/// # Errors
/// The state cannot be read.
pub fn to_review(state: &dyn Read, map: &ClusterMap) -> Result<Vec<JobKey>, Error> {
    let mut jobs = queued(state, Queue::Rebuilds)?;
    jobs.extend(rebuilds::all(state, map)?.into_iter().map(|rebuild| (rebuild.key, rebuild.record)));
    for Assignment { key, .. } in assignments(state)? {
        if key.queue != Queue::Rebuilds {
            jobs.extend(job(state, key)?.map(|record| (key, record)));
        }
    }
    let mut keys = BTreeSet::new();
    for (key, record) in jobs {
        if fate(state, map, record)? != Fate::Continues {
            keys.insert(key);
        }
    }
    Ok(Vec::from_iter(keys))
}

/// Takes back or cancels a job that has lost its worker or its purpose.
pub fn review(txn: &mut Txn<'_>, key: JobKey) -> TxnResult<()> {
    let Some(record) = find(txn, key)? else { return Ok(()) };
    match (fate(txn, &txn.map, record)?, record.work) {
        (Fate::Continues, _) => Ok(()),
        (Fate::Obsolete, _) | (Fate::Abandoned, Work::Convert(_) | Work::Prune(_)) => cancel(txn, key),
        (Fate::Abandoned, Work::Rebuild { .. }) => take_back(txn, key, record),
        (Fate::Abandoned, Work::Merge { lower, upper, direction }) => {
            remove(txn, key, record);
            merges::requeue(txn, lower, upper, direction)
        }
    }
}

/// Begins all jobs again after a rollback. The workers drop theirs when they see the adopted map, and the lost state may
/// have freed or changed what they have written.
pub fn restart_all(txn: &mut Txn<'_>) -> TxnResult<()> {
    for queue in [Queue::Rebuilds, Queue::UrgentConversions, Queue::Conversions, Queue::Merges] {
        for (key, record) in queued(txn, queue)? {
            match record.work {
                Work::Merge { lower, upper, .. } => {
                    remove(txn, key, record);
                    merges::restart(txn, lower, upper)?;
                }
                Work::Convert(_) | Work::Prune(_) => cancel(txn, key)?,
                Work::Rebuild { .. } => take_back(txn, key, record)?,
            }
        }
    }
    Ok(())
}

/// Gives a waiting job to a session, if it is ready.
pub fn assign(txn: &mut Txn<'_>, key: JobKey, worker: SessionId) -> TxnResult<()> {
    let Some(JobRecord { work, assignment: None }) = find(txn, key)? else { return Ok(()) };
    match readiness(txn, &txn.map, work)? {
        Readiness::Obsolete => cancel(txn, key),
        Readiness::Ready(task) if txn.get(&keys::session(worker))?.is_some() => {
            let chain_epochs = match &task {
                Task::Rebuild(task) => rebuilds::epochs(&txn.map, task.chain),
                _ => 0,
            };
            let order = Job { id: next_number(txn), map: txn.map.epoch, task };
            txn.put(keys::job(key), &JobRecord { work, assignment: Some(order.id) })?;
            txn.put(keys::assignment(order.id), &Assignment { key, worker, order, chain_epochs })
        }
        Readiness::Ready(_) | Readiness::Later => Ok(()),
    }
}

/// Applies a worker's final report.
pub fn report(txn: &mut Txn<'_>, session: SessionId, report: &JobReport) -> TxnResult<FsReply> {
    let running = assignment(txn, report.id)?.filter(|running| running.worker == session);
    let Some(Assignment { key, order, chain_epochs, .. }) = running else { return Ok(FsReply::Superseded) };
    let record = job(txn, key)?.filter(|record| record.assignment == Some(report.id));
    let Some(record) = record else { return Ok(FsReply::Superseded) };
    if fate(txn, &txn.map, record)? == Fate::Obsolete {
        return cancel(txn, key).map(|()| FsReply::Superseded);
    }
    match (record.work, &report.outcome) {
        (Work::Merge { lower, upper, direction }, JobOutcome::Done { .. }) => {
            remove(txn, key, record);
            let destination = if direction == Direction::Down { lower } else { upper };
            layers::note_job_writes(txn, destination, order.map)?;
            merges::finish(txn, lower, upper, direction)?;
        }
        (Work::Prune(layer), JobOutcome::Done { .. }) => {
            remove(txn, key, record);
            prunes::finish(txn, layer.0)?;
        }
        (Work::Merge { .. } | Work::Prune(_), _)
        | (_, JobOutcome::Running { .. } | JobOutcome::Stalled(_)) => {
            return Err(Status::Malformed.into());
        }
        (Work::Convert(conversion), JobOutcome::Done { allocated_bytes }) => {
            layers::note_job_writes(txn, conversion.target, order.map)?;
            let Task::Convert(order) = &order.task else { return Err(Status::Malformed.into()) };
            remove(txn, key, record);
            conversions::finish(txn, conversion, order, *allocated_bytes)?;
        }
        (Work::Convert(conversion), _) => {
            cancel(txn, key)?;
            conversions::free_failed_copy(txn, conversion)?;
        }
        (Work::Rebuild { .. }, JobOutcome::Failed(_)) => take_back(txn, key, record)?,
        (Work::Rebuild { chain, .. }, outcome) => {
            remove(txn, key, record);
            rebuilds::finish(txn, chain, outcome, chain_epochs)?;
        }
    }
    Ok(FsReply::Done)
}

/// Whether [`cancel`] may end this job (invariant 3).
///
/// # Errors
/// The state cannot be read.
pub fn can_cancel(state: &dyn Read, key: JobKey) -> Result<bool, Error> {
    Ok(key.queue != Queue::Merges || job(state, key)?.is_some_and(|record| record.assignment.is_none()))
}

/// Ends a job without a result. Its worker learns of that at its next report.
pub fn cancel(txn: &mut Txn<'_>, key: JobKey) -> TxnResult<()> {
    let Some(record) = find(txn, key)? else { return Ok(()) };
    remove(txn, key, record);
    match record.work {
        Work::Merge { lower, upper, .. } => merges::cancel(txn, lower, upper),
        Work::Convert(conversion) => conversions::cancel(txn, conversion),
        Work::Prune(layer) => prunes::cancel(txn, layer.0),
        Work::Rebuild { chain, .. } => rebuilds::cancel(txn, chain),
    }
}

/// A job that has a record, or that the map implies.
fn find(txn: &Txn<'_>, key: JobKey) -> TxnResult<Option<JobRecord>> {
    Ok(job(txn, key)?.or_else(|| rebuilds::implied(&txn.map, key)))
}

fn take_back(txn: &mut Txn<'_>, key: JobKey, record: JobRecord) -> TxnResult<()> {
    remove(txn, key, record);
    add(txn, key, record.work)
}

fn remove(txn: &mut Txn<'_>, key: JobKey, record: JobRecord) {
    txn.delete(keys::job(key));
    if let Some(id) = record.assignment {
        txn.delete(keys::assignment(id));
    }
}

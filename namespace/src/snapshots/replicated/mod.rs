//! The commands and queries of volumes and snapshots.
//!
//! A command that is rejected still succeeds in the log, with the reason as its reply. It checks before it changes
//! anything.

pub mod diff;
pub mod job_snapshots;
pub mod lifecycle;
pub mod queries;
pub mod rollback;
pub mod schedules;
mod sharing;
pub mod space;
pub mod volumes;

use wire::meta::volume::{VolumeReply, VolumeRequest};
use wire::status::Status;
use wire::version::Added;

use crate::command::snapshots::SnapshotOp;
use crate::txn::{Txn, TxnResult};

/// Applies a client's request from the log.
pub fn apply(txn: &mut Txn<'_>, request: &VolumeRequest) -> TxnResult<VolumeReply> {
    match request {
        VolumeRequest::Create { dir } => volumes::create(txn, *dir),
        VolumeRequest::Remove { volume } => volumes::remove(txn, *volume),
        VolumeRequest::Schedule { volume, schedule, frees_early } => {
            schedules::set(txn, *volume, schedule, **frees_early)
        }
        VolumeRequest::FreeName(Added((volume, is_free))) => volumes::free_name(txn, *volume, *is_free),
        VolumeRequest::Take(new) => lifecycle::take(txn, new),
        VolumeRequest::Delete(snapshot) => lifecycle::delete(txn, *snapshot),
        VolumeRequest::Hold(snapshot, tag) => lifecycle::hold(txn, *snapshot, tag),
        VolumeRequest::Release(snapshot, tag) => lifecycle::release(txn, *snapshot, tag),
        VolumeRequest::Find { .. }
        | VolumeRequest::List { .. }
        | VolumeRequest::Snapshots { .. }
        | VolumeRequest::Diff(_)
        | VolumeRequest::Unchanged(_)
        | VolumeRequest::Families(_) => Err(Status::Malformed.into()),
    }
}

/// Applies a command of the leader.
pub fn maintain(txn: &mut Txn<'_>, op: &SnapshotOp) -> TxnResult<VolumeReply> {
    match op {
        SnapshotOp::TakeDue(volume) => schedules::take_due(txn, *volume),
        SnapshotOp::Release(holds) => {
            for (snapshot, tag) in &holds.0 {
                lifecycle::release(txn, *snapshot, tag)?;
            }
            Ok(VolumeReply::Done)
        }
        SnapshotOp::Evict(snapshots) => {
            for snapshot in snapshots {
                // A snapshot that has got a hold meanwhile stays.
                lifecycle::delete(txn, *snapshot)?;
            }
            Ok(VolumeReply::Done)
        }
        SnapshotOp::Prune { ticket, keys } => {
            lifecycle::prune(txn, *ticket, keys).map(|()| VolumeReply::Done)
        }
    }
}

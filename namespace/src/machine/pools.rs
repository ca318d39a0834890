//! Applies the commands about pools and storage classes. They join the map with the directory tree.

use crate::gates::POOLS;
use wire::id::PoolId;
use wire::meta::{BrickRejection, PoolChange, PoolRejection};
use wire::status::Status;
use wire::version::Added;

use crate::bricks::chain;
use crate::bricks::replicated::groups;
use crate::bricks::replicated::pools::{self, Failure};
use crate::command::Outcome;
use crate::command::bricks::PoolOp;
use crate::tree::replicated::classes;
use crate::txn::{Txn, TxnError, TxnResult};

/// Applies a command. A rejected one changes nothing.
pub(super) fn apply(txn: &mut Txn<'_>, op: &PoolOp) -> TxnResult<Outcome> {
    let mut rejection = None;
    let done = txn.step(|txn| match run(txn, op) {
        Ok(()) => Ok(()),
        Err(Failure::Txn(error)) => Err(error),
        Err(Failure::Rejected(why)) => {
            rejection = Some(why);
            Err(Status::Malformed.into())
        }
    })?;
    match rejection {
        Some(why) => Ok(Outcome::Rejected(BrickRejection::Pool(Added(why)))),
        None => Ok(done.map(|()| Outcome::Done)?),
    }
}

fn run(txn: &mut Txn<'_>, op: &PoolOp) -> Result<(), Failure> {
    if txn.map.version() < POOLS {
        return Err(PoolRejection::NotFinalized.into());
    }
    let change = match op {
        PoolOp::Change(change) => change,
        PoolOp::Remove { pool, generation } => return remove(txn, *pool, *generation),
        PoolOp::Rebuild(steps) => return Ok(groups::apply_steps(txn, steps)?),
    };
    match change {
        PoolChange::CreatePool { name, disks, redundancy } => {
            pools::create(txn, name, disks.as_deref(), *redundancy)
        }
        PoolChange::SetPool { name, copies, per_host, disks } => {
            pools::set(txn, name, (*copies, *per_host), disks.as_ref())
        }
        PoolChange::RemovePool(_) => Err(TxnError::from(Status::Malformed).into()),
        PoolChange::SetDiskClass { bricks, class } => pools::set_disk_class(txn, bricks, class.as_deref()),
        PoolChange::LoseData(brick) => pools::lose_data(txn, *brick, &[]),
        PoolChange::LoseDataIn(Added((brick, only))) => pools::lose_data(txn, *brick, only),
        PoolChange::PutClass { name, pool, cold, exists, keep_below } => {
            classes::put(txn, name, pool, cold.as_ref(), keep_below.0, *exists)
        }
        PoolChange::RemoveClass(name) => classes::remove(txn, name),
        PoolChange::SetClass { dir, class } => classes::set(txn, *dir, class.as_deref()),
    }
}

fn remove(txn: &mut Txn<'_>, pool: PoolId, generation: u64) -> Result<(), Failure> {
    let found = txn.map.pool(pool).ok_or_else(|| PoolRejection::UnknownPool(pool.to_string()))?;
    classes::check_unused(&txn.classes, &found)?;
    if txn.classes.generation != generation {
        // The administrator's program repeats the request, and the leader its search.
        return Err(TxnError::from(Status::Busy).into());
    }
    chain::pools::remove(txn.change_map(), pool);
    Ok(())
}

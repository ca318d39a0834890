//! Checks the stacks, the sealed layers, the jobs, and the indexes that connect them. Each reference is looked up from both ends,
//! so the scan counts nothing in memory.
//!
//! The indexes can be repaired. A lost stack or layer cannot, and the scan then offers no repair that frees anything
//! (`lost_records_of_layers_and_snapshots_are_repaired_or_reported`).

use wire::id::Ino;
use wire::layer::Placement;
use wire::meta::FileKind;

use super::{Found, Report, each, find, ino_of, inode, record};
use crate::error::Error;
use crate::store::jobs::{Assignment, Conversion, JobRecord, Work};
use crate::store::layers::{Backing, LayerId, SealedLayer, Stack, Ticket, User};
use crate::store::{Read, keys};
use crate::tree::replicated::history;

pub(super) fn check(state: &dyn Read, report: &mut Report, leftovers: &mut Report) -> Result<(), Error> {
    each(state, b"b", |key, value| match record(report, key, value) {
        Some(stack) => check_stack(state, report, ino_of(key), stack),
        None => Ok(()),
    })?;
    each(state, keys::JOBS, |key, value| match record(report, key, value) {
        Some(job) => check_job(state, report, key, job),
        None => Ok(()),
    })?;
    each(state, keys::ASSIGNMENTS, |key, value| {
        let Some(Assignment { key: job, order, .. }) = record(report, key, value) else { return Ok(()) };
        let is_current =
            passes(find(state, &keys::job(job))?, |job: JobRecord| job.assignment == Some(order.id));
        leftovers.check_needed(is_current, key, || format!("assignment {} belongs to no job", order.id));
        Ok(())
    })?;
    each(state, b"l", |key, value| match record(report, key, value) {
        Some(layer) => check_layer(state, (report, leftovers), layer_of(key), &layer),
        None => Ok(()),
    })?;
    indexes(state, report, leftovers)
}

fn layer_of(key: &[u8]) -> LayerId {
    LayerId(keys::first(key).unwrap_or_default())
}

fn layer(state: &dyn Read, id: LayerId) -> Result<Found<SealedLayer>, Error> {
    find(state, &keys::layer(id))
}

/// Whether a record exists and passes a test. An unreadable one passes, because its own scan reports it.
fn passes<T>(found: Found<T>, test: impl FnOnce(T) -> bool) -> bool {
    match found {
        Found::Missing => false,
        Found::Unreadable => true,
        Found::Record(record) => test(record),
    }
}

/// The key of a user's own record.
fn key_of(user: User) -> Vec<u8> {
    match user {
        User::File(ino) => keys::stack(ino),
        User::Layer(id) => keys::layer(id),
        User::Snapshot(ino, snapshot) => keys::history(&keys::stack(ino), snapshot),
    }
}

/// Checks a reference to a layer.
pub(super) fn check_backing(
    state: &dyn Read,
    report: &mut Report,
    user: User,
    backing: Option<Backing>,
) -> Result<(), Error> {
    let Some(Backing { layer: id, .. }) = backing else { return Ok(()) };
    if layer(state, id)?.exists() {
        report.check_index(state.get(&keys::layer_user(id, user))?.is_some(), &key_of(user), || {
            format!("{user} is missing among the users of layer {id}")
        });
    } else {
        report.add_problem(format!("{user} refers to layer {id}, which does not exist"));
    }
    Ok(())
}

fn check_owner(state: &dyn Read, report: &mut Report, owner: User, data: Ino) -> Result<(), Error> {
    let is_recorded = passes(find::<User>(state, &keys::data_owner(data))?, |recorded| recorded == owner);
    report.check_index(is_recorded, &key_of(owner), || {
        format!("{owner} is not recorded as the owner of data number {data}")
    });
    Ok(())
}

fn check_stack(state: &dyn Read, report: &mut Report, ino: Ino, stack: Stack) -> Result<(), Error> {
    let has_writer = state.any(&keys::writers(ino))?;
    let fits = passes(inode(state, ino)?, |inode| {
        let limit = stack.backing.map_or(0, |backing| backing.limit);
        let has_right_limit =
            if stack.top.is_some() { limit <= inode.size } else { limit == inode.size && !has_writer };
        inode.kind == FileKind::File && *inode.layered && has_right_limit
    });
    report.check(fits, || format!("the layers of file {ino} disagree with its inode"));
    if let Some(top) = stack.top {
        check_owner(state, report, User::File(ino), top)?;
    }
    check_backing(state, report, User::File(ino), stack.backing)
}

fn check_layer(
    state: &dyn Read,
    (report, leftovers): (&mut Report, &mut Report),
    id: LayerId,
    layer: &SealedLayer,
) -> Result<(), Error> {
    check_owner(state, report, User::Layer(id), layer.data)?;
    check_backing(state, report, User::Layer(id), layer.backing)?;
    if let Placement::Coded(layout) = layer.placement {
        let fits = layout.is_valid() && layout.size == layer.size && layer.backing.is_none();
        report.check(fits, || format!("coded layer {id} disagrees with its layout"));
    }
    if let Some(job) = layer.job {
        report.check_index(state.get(&keys::job(job))?.is_some(), &keys::layer(id), || {
            format!("layer {id} waits for a job that does not exist")
        });
    } else {
        let is_queued = state.get(&keys::released_layer(layer.released, id))?.is_some();
        leftovers.check_needed(is_queued || state.any(&keys::layer_users(id))?, &keys::layer(id), || {
            format!("layer {id} has no user, and will never be freed")
        });
    }
    Ok(())
}

/// Checks that the layers of a job name it, and that its assignment exists.
fn check_job(state: &dyn Read, report: &mut Report, key: &[u8], job: JobRecord) -> Result<(), Error> {
    let number = keys::second(key).unwrap_or_default();
    let takes_part = |layer: &SealedLayer| layer.job.is_some_and(|job| keys::job(job) == key);
    let fits = match job.work {
        Work::Merge { lower, upper, .. } => {
            let is_above = |layer: &SealedLayer| layer.backing.is_some_and(|backing| backing.layer == lower);
            passes(layer(state, lower)?, |layer| takes_part(&layer))
                && passes(layer(state, upper)?, |layer| takes_part(&layer) && is_above(&layer))
        }
        Work::Convert(Conversion { source, target, .. }) => {
            passes(layer(state, source)?, |layer| takes_part(&layer))
                && passes(layer(state, target)?, |layer| takes_part(&layer))
        }
        Work::Prune(id) => passes(layer(state, id.0)?, |layer| takes_part(&layer)),
        Work::Rebuild { .. } => true,
    };
    report.check(fits, || format!("the job for layer {number} disagrees with its layers"));
    if let Some(id) = job.assignment {
        report.check_index(state.get(&keys::assignment(id))?.is_some(), key, || {
            format!("job {number} has lost its assignment {id}")
        });
    }
    Ok(())
}

fn references(state: &dyn Read, user: User) -> Result<Found<Stack>, Error> {
    match history::references(state, user) {
        Err(Error::Corrupt { .. }) => Ok(Found::Unreadable),
        found => Ok(found?.map_or(Found::Missing, Found::Record)),
    }
}

/// Checks that no entry of an index outlives what it stands for.
fn indexes(state: &dyn Read, report: &mut Report, leftovers: &mut Report) -> Result<(), Error> {
    each(state, b"m", |key, value| {
        let (Some(user), id) = (record(report, key, value), layer_of(key)) else { return Ok(()) };
        let uses = passes(references(state, user)?, |stack| {
            stack.backing.is_some_and(|backing| backing.layer == id)
        });
        leftovers.check_needed(uses, key, || format!("layer {id} is kept for {user}, which does not use it"));
        Ok(())
    })?;
    each(state, keys::DATA_OWNERS, |key, value| {
        let (Some(owner), data) = (record(report, key, value), ino_of(key)) else { return Ok(()) };
        let owns = passes(references(state, owner)?, |stack| stack.top == Some(data));
        leftovers.check_needed(owns, key, || {
            format!("data number {data} is kept for {owner}, which does not have it")
        });
        Ok(())
    })?;
    each(state, keys::RELEASED_LAYERS, |key, _| {
        let (ticket, id) = (Ticket(ino_of(key).0), LayerId(keys::second(key).unwrap_or_default()));
        let is_current = passes(layer(state, id)?, |layer| layer.released == ticket);
        leftovers.check_needed(is_current, key, || {
            format!("layer {id} is queued with a release that it does not have")
        });
        Ok(())
    })
}

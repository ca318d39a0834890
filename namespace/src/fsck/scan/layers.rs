//! Checks the stacks, the sealed layers, the jobs, and the indexes that connect them. Each reference is looked up from both ends,
//! so the scan counts nothing in memory.
//!
//! No repair follows. A wrong guess about who uses a layer would free another file's data
//! (`check_finds_every_lost_record_of_layers_and_snapshots`).

use wire::id::Ino;
use wire::layer::Placement;
use wire::meta::FileKind;

use super::{Found, Report, each, find, ino_of, inode, record};
use crate::error::Error;
use crate::store::jobs::{Assignment, Conversion, JobRecord, Work};
use crate::store::layers::{Backing, LayerId, SealedLayer, Stack, Ticket, User};
use crate::store::{Read, keys};
use crate::tree::replicated::history;

pub(super) fn check(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    each(state, b"b", |key, value| match record(report, key, value) {
        Some(stack) => check_stack(state, report, ino_of(key), stack),
        None => Ok(()),
    })?;
    each(state, keys::JOBS, |key, value| match record(report, key, value) {
        Some(job) => check_job(state, report, key, job),
        None => Ok(()),
    })?;
    each(state, keys::ASSIGNMENTS, |key, value| {
        let Some(Assignment { key, order, .. }) = record(report, key, value) else { return Ok(()) };
        let is_current =
            passes(find(state, &keys::job(key))?, |job: JobRecord| job.assignment == Some(order.id));
        report.check(is_current, || format!("assignment {} belongs to no job", order.id));
        Ok(())
    })?;
    each(state, b"l", |key, value| match record(report, key, value) {
        Some(layer) => check_layer(state, report, layer_of(key), &layer),
        None => Ok(()),
    })?;
    indexes(state, report)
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

fn describe(user: User) -> String {
    match user {
        User::File(ino) => format!("file {ino}"),
        User::Layer(id) => format!("layer {id}"),
        User::Snapshot(ino, snapshot) => format!("file {ino} in snapshot {snapshot}"),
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
    report.check(layer(state, id)?.exists(), || {
        format!("{} refers to layer {id}, which does not exist", describe(user))
    });
    report.check(state.get(&keys::layer_user(id, user))?.is_some(), || {
        format!("{} is missing among the users of layer {id}", describe(user))
    });
    Ok(())
}

fn check_owner(state: &dyn Read, report: &mut Report, owner: User, data: Ino) -> Result<(), Error> {
    let is_recorded = passes(find::<User>(state, &keys::data_owner(data))?, |recorded| recorded == owner);
    report.check(is_recorded, || {
        format!("{} is not recorded as the owner of data number {data}", describe(owner))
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

fn check_layer(state: &dyn Read, report: &mut Report, id: LayerId, layer: &SealedLayer) -> Result<(), Error> {
    check_owner(state, report, User::Layer(id), layer.data)?;
    check_backing(state, report, User::Layer(id), layer.backing)?;
    if let Placement::Coded(layout) = layer.placement {
        let fits = layout.is_valid() && layout.size == layer.size && layer.backing.is_none();
        report.check(fits, || format!("coded layer {id} disagrees with its layout"));
    }
    if let Some(job) = layer.job {
        report.check(state.get(&keys::job(job))?.is_some(), || {
            format!("layer {id} waits for a job that does not exist")
        });
    } else {
        let is_queued = state.get(&keys::released_layer(layer.released, id))?.is_some();
        report.check(is_queued || state.any(&keys::layer_users(id))?, || {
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
        Work::Merge { lower, upper } => {
            let is_above = |layer: &SealedLayer| layer.backing.is_some_and(|backing| backing.layer == lower);
            passes(layer(state, lower)?, |layer| takes_part(&layer))
                && passes(layer(state, upper)?, |layer| takes_part(&layer) && is_above(&layer))
        }
        Work::Convert(Conversion { source, target, .. }) => {
            passes(layer(state, source)?, |layer| takes_part(&layer))
                && passes(layer(state, target)?, |layer| takes_part(&layer))
        }
        Work::Rebuild { .. } => true,
    };
    report.check(fits, || format!("the job for layer {number} disagrees with its layers"));
    if let Some(id) = job.assignment {
        report.check(state.get(&keys::assignment(id))?.is_some(), || {
            format!("job {number} has lost its assignment {id}")
        });
    }
    Ok(())
}

/// The data number that a user owns, and its reference to the next lower layer.
fn references(state: &dyn Read, user: User) -> Result<Found<Stack>, Error> {
    match user {
        User::File(ino) => find(state, &keys::stack(ino)),
        User::Layer(id) => {
            Ok(layer(state, id)?.map(|layer| Stack { top: Some(layer.data), backing: layer.backing }))
        }
        User::Snapshot(ino, snapshot) => {
            let (key, history_key) = (keys::stack(ino), keys::history(&keys::stack(ino), snapshot));
            let Some(stored) = state.get(&history_key)? else { return Ok(Found::Missing) };
            let backing = history::decode_value(&history_key, &stored)
                .and_then(|value| history::backing_of(&key, &value));
            Ok(backing.map_or(Found::Unreadable, |backing| Found::Record(Stack { top: None, backing })))
        }
    }
}

/// Checks that no entry of an index outlives what it stands for.
fn indexes(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    each(state, b"m", |key, value| {
        let (Some(user), id) = (record(report, key, value), layer_of(key)) else { return Ok(()) };
        let uses = passes(references(state, user)?, |stack| {
            stack.backing.is_some_and(|backing| backing.layer == id)
        });
        report.check(uses, || format!("layer {id} is kept for {}, which does not use it", describe(user)));
        Ok(())
    })?;
    each(state, keys::DATA_OWNERS, |key, value| {
        let (Some(owner), data) = (record(report, key, value), ino_of(key)) else { return Ok(()) };
        let owns = passes(references(state, owner)?, |stack| stack.top == Some(data));
        report.check(owns, || {
            format!("data number {data} is kept for {}, which does not have it", describe(owner))
        });
        Ok(())
    })?;
    each(state, keys::RELEASED_LAYERS, |key, _| {
        let (ticket, id) = (Ticket(ino_of(key).0), LayerId(keys::second(key).unwrap_or_default()));
        let is_current = passes(layer(state, id)?, |layer| layer.released == ticket);
        report.check(is_current, || format!("layer {id} is queued with a release that it does not have"));
        Ok(())
    })
}

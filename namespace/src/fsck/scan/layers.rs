//! Checks the stacks, the sealed layers, and the indexes that connect them. Each reference is looked up from both ends,
//! so the scan counts nothing in memory.
//!
//! No repair follows. A wrong guess about who uses a layer would free another file's data
//! (`check_finds_every_lost_record_of_layers_and_snapshots`).

use wire::id::Ino;
use wire::meta::FileKind;

use super::{Found, Report, each, find, ino_of, inode, record};
use crate::error::Error;
use crate::store::layers::{Backing, LayerId, RunningMerge, SealedLayer, Stack, Ticket, User};
use crate::store::{Read, keys};
use crate::tree::replicated::history;

pub(super) fn check(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    each(state, b"b", |key, value| match record(report, key, value) {
        Some(stack) => check_stack(state, report, ino_of(key), stack),
        None => Ok(()),
    })?;
    let mut merging = Vec::new();
    each(state, keys::RUNNING_MERGES, |key, value| {
        let Some(RunningMerge { lower, upper, .. }) = record(report, key, value) else { return Ok(()) };
        merging.push(lower);
        check_merge(state, report, lower, upper)
    })?;
    each(state, keys::WAITING_MERGES, |key, value| match record(report, key, value) {
        Some(upper) => check_merge(state, report, layer_of(key), upper),
        None => Ok(()),
    })?;
    each(state, b"l", |key, value| match record(report, key, value) {
        Some(layer) => check_layer(state, report, (layer_of(key), &layer), &merging),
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

/// `merging` has the lower layers of the running merges.
fn check_layer(
    state: &dyn Read,
    report: &mut Report,
    (id, layer): (LayerId, &SealedLayer),
    merging: &[LayerId],
) -> Result<(), Error> {
    check_owner(state, report, User::Layer(id), layer.data)?;
    check_backing(state, report, User::Layer(id), layer.backing)?;
    if let Some(lower) = layer.merge {
        let has_merge = merging.contains(&lower) || state.get(&keys::waiting_merge(lower))?.is_some();
        report.check(has_merge, || format!("layer {id} waits for a merge that does not exist"));
    } else {
        let is_queued = state.get(&keys::released_layer(layer.released, id))?.is_some();
        report.check(is_queued || state.any(&keys::layer_users(id))?, || {
            format!("layer {id} has no user, and will never be freed")
        });
    }
    Ok(())
}

fn check_merge(state: &dyn Read, report: &mut Report, lower: LayerId, upper: LayerId) -> Result<(), Error> {
    let takes_part = |layer: &SealedLayer| layer.merge == Some(lower);
    let is_above = |layer: &SealedLayer| layer.backing.is_some_and(|backing| backing.layer == lower);
    let fits = passes(layer(state, lower)?, |layer| takes_part(&layer))
        && passes(layer(state, upper)?, |layer| takes_part(&layer) && is_above(&layer));
    report
        .check(fits, || format!("the merge of layer {upper} into layer {lower} disagrees with those layers"));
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

//! Repairs the records that derive from stacks, layers, snapshots and the history. Nothing can rebuild those four.
//!
//! 1. [`missing_index`] only adds records that keep data, or lets a merge continue.
//! 2. [`leftover`] frees a layer only through compaction, which waits for the grace and counts the users again. It leaves
//!    chunks without an owner to the administrator.
//!
//! `lost_records_of_layers_and_snapshots_are_repaired_or_reported` and `leftovers_are_freed_only_in_a_consistent_state`
//! test both.

use wire::id::{Ino, SnapshotId};
use wire::meta::volume::SnapshotRef;

use super::{Repairs, report, report_without_path};
use crate::reclaim::replicated::merges;
use crate::store::layers::{Direction, LayerId, Stack, User, running_merges, sealed};
use crate::store::volumes::{Snapshot, Volume, deleted, records, volume};
use crate::store::{Read, keys};
use crate::tree::replicated::history::{self, references};
use crate::tree::replicated::{inode_numbers, layers};
use crate::txn::{Txn, TxnResult};

/// Adds the records that derive from the one with this key.
pub(super) fn missing_index(txn: &mut Txn<'_>, key: &[u8], repairs: &mut Repairs) -> TxnResult<()> {
    let (Some(number), Some(_)) = (keys::first(key), txn.get(key)?) else { return Ok(()) };
    match key[0] {
        b'b' => index_user(txn, User::File(Ino(number)), repairs),
        b'l' => {
            index_user(txn, User::Layer(LayerId(number)), repairs)?;
            resume_merge(txn, LayerId(number), repairs)
        }
        b'h' => index_history(txn, key, repairs),
        b's' => {
            let id = SnapshotId(keys::second(key).unwrap_or_default());
            if id > *txn.counters.last_snapshot && id.0 < txn.counters.next_ino {
                *txn.counters.last_snapshot = id;
                let description =
                    format!("advanced the counter to snapshot {id}, which may have missed changes");
                report(repairs, Ino(number), description);
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn owns(txn: &Txn<'_>, user: User, data: Ino) -> TxnResult<bool> {
    Ok(references(txn, user)?.is_some_and(|stack| stack.top == Some(data)))
}

fn index_user(txn: &mut Txn<'_>, user: User, repairs: &mut Repairs) -> TxnResult<()> {
    let Some(Stack { top, backing }) = references(txn, user)? else { return Ok(()) };
    if let Some(data) = top {
        let recorded: Option<User> = txn.load(&keys::data_owner(data))?;
        if !recorded.map_or(Ok(false), |recorded| owns(txn, recorded, data))? {
            txn.put(keys::data_owner(data), &user)?;
            report_without_path(repairs, format!("recorded {user} as the owner of data number {data}"));
        }
    }
    if let Some(id) = backing.map(|backing| backing.layer)
        && sealed(txn, id)?.is_some()
        && txn.get(&keys::layer_user(id, user))?.is_none()
    {
        layers::add_user(txn, backing, user)?;
        report_without_path(repairs, format!("added {user} to the users of layer {id}"));
    }
    Ok(())
}

/// Queues a merge on which both of its layers agree. A merge can begin again at any point.
fn resume_merge(txn: &mut Txn<'_>, upper_id: LayerId, repairs: &mut Repairs) -> TxnResult<()> {
    let Some(upper) = sealed(txn, upper_id)? else { return Ok(()) };
    if let Some(lower) = upper.merge
        && upper.backing.is_some_and(|backing| backing.layer == lower)
        && sealed(txn, lower)?.is_some_and(|layer| layer.merge == Some(lower))
        && txn.get(&keys::waiting_merge(lower))?.is_none()
        && running_merges(txn)?.iter().all(|running| running.lower != lower)
    {
        merges::enqueue(txn, lower, upper_id, Direction::Down)?;
        report_without_path(repairs, format!("resumed the merge of layers {upper_id} and {lower}"));
    }
    Ok(())
}

fn index_history(txn: &mut Txn<'_>, history_key: &[u8], repairs: &mut Repairs) -> TxnResult<()> {
    let Some((key, id)) = keys::split_history(history_key) else { return Ok(()) };
    if txn.get(&keys::history_index(id, key))?.is_none() {
        txn.put(keys::history_index(id, key), &())?;
        report_without_path(
            repairs,
            format!("added record {} to the index of snapshot {id}", key.escape_ascii()),
        );
    }
    if history::is_stack(key) {
        index_user(txn, User::Snapshot(history::inode_of(key), id), repairs)?;
    }
    Ok(())
}

/// Deletes or corrects the record with this key, if the records that it stands for still contradict it.
pub(super) fn leftover(txn: &mut Txn<'_>, key: &[u8], repairs: &mut Repairs) -> TxnResult<()> {
    let (Some(number), Some(_)) = (keys::first(key), txn.get(key)?) else { return Ok(()) };
    let second = keys::second(key).unwrap_or_default();
    let description = match key[0] {
        b'm' => remove_user(txn, key, LayerId(number))?,
        b'a' => remove_owner(txn, Ino(number))?,
        b'g' => dequeue(txn, key, LayerId(second))?,
        b'l' => release_unused(txn, LayerId(number))?,
        b's' => resume_deletion(txn, SnapshotRef { volume: Ino(number), id: SnapshotId(second) })?,
        b'o' => recount(txn, Ino(number))?,
        _ => None,
    };
    if let Some(description) = description {
        report_without_path(repairs, description);
    }
    Ok(())
}

fn release(txn: &mut Txn<'_>, id: LayerId) -> TxnResult<()> {
    let ticket = layers::new_ticket(txn);
    layers::release(txn, id, ticket)
}

fn remove_user(txn: &mut Txn<'_>, key: &[u8], id: LayerId) -> TxnResult<Option<String>> {
    let Some(user) = txn.load::<User>(key)? else { return Ok(None) };
    if references(txn, user)?.and_then(|stack| stack.backing).is_some_and(|backing| backing.layer == id) {
        return Ok(None);
    }
    txn.delete(key.to_vec());
    release(txn, id)?;
    Ok(Some(format!("removed {user} from the users of layer {id}")))
}

fn remove_owner(txn: &mut Txn<'_>, data: Ino) -> TxnResult<Option<String>> {
    let Some(owner) = txn.load::<User>(&keys::data_owner(data))? else { return Ok(None) };
    if owns(txn, owner, data)? {
        return Ok(None);
    }
    txn.delete(keys::data_owner(data));
    inode_numbers::mark_lost(txn, data, data)?;
    Ok(Some(format!("removed {owner} as the owner of data number {data}, whose chunks count as lost")))
}

fn dequeue(txn: &mut Txn<'_>, key: &[u8], id: LayerId) -> TxnResult<Option<String>> {
    if sealed(txn, id)?.is_some_and(|layer| keys::released_layer(layer.released, id) == key) {
        return Ok(None);
    }
    txn.delete(key.to_vec());
    Ok(Some(format!("removed an outdated release of layer {id}")))
}

fn release_unused(txn: &mut Txn<'_>, id: LayerId) -> TxnResult<Option<String>> {
    let Some(layer) = sealed(txn, id)? else { return Ok(None) };
    if txn.any(&keys::layer_users(id))? || txn.get(&keys::released_layer(layer.released, id))?.is_some() {
        return Ok(None);
    }
    release(txn, id)?;
    Ok(Some(format!("released layer {id}, which has no user")))
}

fn resume_deletion(txn: &mut Txn<'_>, snapshot: SnapshotRef) -> TxnResult<Option<String>> {
    let is_deleted = txn.load::<Snapshot>(&keys::snapshot(snapshot))?.is_some_and(|stored| stored.is_deleted);
    if !is_deleted || deleted(txn)?.iter().any(|(_, listed)| *listed == snapshot) {
        return Ok(None);
    }
    let ticket = layers::new_ticket(txn);
    txn.put(keys::deleted_snapshot(ticket), &snapshot)?;
    Ok(Some(format!("resumed the deletion of snapshot {}", snapshot.id)))
}

fn recount(txn: &mut Txn<'_>, root: Ino) -> TxnResult<Option<String>> {
    let (Some(stored), all) = (volume(txn, root)?, records(txn, root)?) else { return Ok(None) };
    let newest = all.last().map(|snapshot| snapshot.info.id);
    let snapshots = all.iter().filter(|snapshot| !snapshot.is_deleted).count() as u32;
    if (stored.newest, stored.snapshots) == (newest, snapshots) {
        return Ok(None);
    }
    let warning = if stored.newest < newest { "; its newest one may have missed changes" } else { "" };
    txn.put(keys::volume(root), &Volume { newest, snapshots, ..stored })?;
    Ok(Some(format!("recounted the snapshots of volume {root}{warning}")))
}

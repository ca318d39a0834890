//! The history: the values that the records of a volume had in its snapshots.
//!
//! A snapshot copies nothing. The first change of a record after a snapshot saves the old value for that snapshot. The
//! value of a record in a snapshot is therefore the first one that is saved for it or for a later snapshot, or else the
//! live one.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. [`follow`] derives what to save from the writes of each command, so no operation can forget it.
//! 2. A file is sealed and its stack is saved before a client can change its data ([`preserve_data`]). Other changes
//!    of a stack leave the content as it is, and are not saved.
//! 3. An inode that loses its last link has all its records saved. What happens to the orphan concerns no snapshot.
//! 4. An inode with a higher number than a snapshot was created after it, and nothing of it is saved.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use crate::gates::SNAPSHOT_SPACE;
use bytes::Bytes;
use wire::id::{Ino, SnapshotId};
use wire::layout::FileLayout;
use wire::meta::volume::SnapshotRef;

use crate::config::DEEP_LAYERS;
use crate::error::Error;
use crate::store::layers::{Backing, Stack, Ticket, User, sealed};
use crate::store::overlay::Overlay;
use crate::store::records::{Inode, decode, encode, load};
use crate::store::volumes::{Snapshot, Volume, volume};
use crate::store::{Read, keys};
use crate::tree::replicated::layers;
use crate::tree::replicated::volumes::{self, Finder};
use crate::txn::{Txn, TxnResult};

/// The tags of the records that [`follow`] saves. The first number in each of their keys is an inode.
const FOLLOWED: &[u8] = b"IDRPYXN";
/// The tag of a stack.
const STACK: u8 = b'b';

/// The value of a record, or `None` if it does not exist.
pub type Value = Option<Vec<u8>>;

fn is_followed(key: &[u8]) -> bool {
    key.first().is_some_and(|tag| FOLLOWED.contains(tag))
}

/// Whether the record is a stack.
pub fn is_stack(key: &[u8]) -> bool {
    key.first() == Some(&STACK)
}

/// Whether the history can have values of this record.
pub fn is_versioned(key: &[u8]) -> bool {
    is_followed(key) || is_stack(key)
}

/// The inode that a versioned record belongs to. An entry belongs to its directory.
pub fn inode_of(key: &[u8]) -> Ino {
    Ino(keys::first(key).unwrap_or_default())
}

/// Whether an inode may have existed at a snapshot (invariant 4).
pub fn predates(ino: Ino, snapshot: SnapshotId) -> bool {
    ino.0 < snapshot.0
}

/// Decodes a record of the history.
///
/// # Errors
/// The record is invalid.
pub fn decode_value(history_key: &[u8], stored: &[u8]) -> Result<Value, Error> {
    Ok(decode::<Option<Bytes>>(history_key, stored)?.map(Vec::from))
}

/// The first value of a record that is saved for `snapshot` or for a later one, with the snapshot that has it.
///
/// # Errors
/// The state cannot be read.
pub fn first_saved(
    state: &dyn Read,
    key: &[u8],
    snapshot: SnapshotId,
) -> Result<Option<(SnapshotId, Value)>, Error> {
    let (from, to) = (keys::history(key, snapshot), keys::history(key, SnapshotId(u64::MAX)));
    let Some((found, stored)) = state.page(&from, &to, 1)?.pop() else { return Ok(None) };
    let value = decode_value(&found, &stored)?;
    Ok(keys::split_history(&found).map(|(_, snapshot)| (snapshot, value)))
}

/// Whether a snapshot no longer reads the live record. A later snapshot can have the value while it is being pruned.
fn is_saved(state: &dyn Read, key: &[u8], snapshot: SnapshotId) -> Result<bool, Error> {
    // The first read is the cheaper one, and answers for a record that changes again and again.
    Ok(state.get(&keys::history(key, snapshot))?.is_some() || first_saved(state, key, snapshot)?.is_some())
}

/// The newest snapshot of a volume, if the inode may be in it.
fn newest(state: &dyn Read, root: Option<Ino>, ino: Ino) -> Result<Option<SnapshotRef>, Error> {
    let Some(root) = root else { return Ok(None) };
    let id = volume(state, root)?.and_then(|volume| volume.newest);
    Ok(id.filter(|id| predates(ino, *id)).map(|id| SnapshotRef { volume: root, id }))
}

/// Whether a snapshot may have this inode, so that removing it may free nothing.
///
/// # Errors
/// The state cannot be read.
pub fn may_hold(state: &dyn Read, ino: Ino) -> Result<bool, Error> {
    Ok(newest(state, volumes::of(state, ino)?, ino)?.is_some())
}

/// The layer that a saved value keeps alive.
///
/// # Errors
/// The value is invalid.
pub fn backing_of(key: &[u8], value: &Value) -> Result<Option<Backing>, Error> {
    match value {
        Some(value) if is_stack(key) => Ok(decode::<Stack>(key, value)?.backing),
        _ => Ok(None),
    }
}

/// What a user's own record says: the data number that it owns, and its reference to the next lower layer. `None` if that
/// record does not exist.
///
/// # Errors
/// The state cannot be read.
pub fn references(state: &dyn Read, user: User) -> Result<Option<Stack>, Error> {
    match user {
        User::File(ino) => load(state, &keys::stack(ino)),
        User::Layer(id) => {
            Ok(sealed(state, id)?.map(|layer| Stack { top: Some(layer.data), backing: layer.backing }))
        }
        User::Snapshot(ino, snapshot) => {
            let (key, history_key) = (keys::stack(ino), keys::history(&keys::stack(ino), snapshot));
            let Some(stored) = state.get(&history_key)? else { return Ok(None) };
            Ok(Some(Stack { top: None, backing: backing_of(&key, &decode_value(&history_key, &stored)?)? }))
        }
    }
}

/// Saves a value for a snapshot.
fn save(txn: &mut Txn<'_>, snapshot: SnapshotRef, key: &[u8], value: Value) -> TxnResult<()> {
    if let Some(backing) = backing_of(key, &value)? {
        layers::add_user(txn, Some(backing), User::Snapshot(inode_of(key), snapshot.id))?;
        if let Some(mut stored) = txn.load::<Snapshot>(&keys::snapshot(snapshot))? {
            stored.info.changed_bytes = stored.info.changed_bytes.saturating_add(backing.limit);
            txn.put(keys::snapshot(snapshot), &stored)?;
        }
    }
    txn.put(keys::history(key, snapshot.id), &value.map(Bytes::from))?;
    txn.put(keys::history_index(snapshot.id, key), &())
}

fn save_once(txn: &mut Txn<'_>, snapshot: SnapshotRef, key: &[u8], value: Value) -> TxnResult<()> {
    if is_saved(txn, key, snapshot.id)? { Ok(()) } else { save(txn, snapshot, key, value) }
}

/// A record that the current command has changed, and that a snapshot may show.
struct Change {
    snapshot: SnapshotRef,
    key: Vec<u8>,
    old: Value,
    is_last_link: bool,
}

/// Saves the old values of the records that the current command has changed.
pub fn follow(txn: &mut Txn<'_>) -> TxnResult<()> {
    let changes = changes(txn)?;
    for Change { snapshot, key, old, .. } in &changes {
        save_once(txn, *snapshot, key, old.clone())?;
    }
    // This comes second, so that it finds only records that the command has left as they were.
    for change in changes.iter().filter(|change| change.is_last_link) {
        save_orphan(txn, change.snapshot, inode_of(&change.key))?;
    }
    Ok(())
}

fn changes(txn: &Txn<'_>) -> Result<Vec<Change>, Error> {
    let last = *txn.counters.last_snapshot;
    let is_old = |key: &[u8]| is_followed(key) && predates(inode_of(key), last);
    if last == SnapshotId::default() || !txn.written_keys().any(is_old) {
        return Ok(Vec::new());
    }
    // The walk from an old inode can pass new directories.
    let prior = txn.prior_values(|key| is_old(key) || key.first() == Some(&b'I'))?;
    let before = Overlay { base: txn, changes: &prior };
    let (mut finder_before, mut finder_after) = (Finder::default(), Finder::default());
    let (mut snapshots, mut changes) = (BTreeMap::new(), Vec::new());
    for (key, old) in prior.iter().filter(|(key, _)| is_old(key)) {
        let ino = inode_of(key);
        let snapshot = match snapshots.entry(ino) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                // An inode can get its first link long after its number, as a reserved or an unnamed one does.
                let root = match finder_before.of(&before, ino)? {
                    None => finder_after.of(txn, ino)?,
                    root => root,
                };
                *unknown.insert(newest(txn, root, ino)?)
            }
        };
        let Some(snapshot) = snapshot else { continue };
        let new = txn.get(key)?;
        if new != *old {
            let is_last_link = new.is_none() && *key == keys::back_link(ino);
            changes.push(Change { snapshot, key: key.clone(), old: old.clone(), is_last_link });
        }
    }
    Ok(changes)
}

/// Invariant 3. The command has changed the inode itself and its links.
fn save_orphan(txn: &mut Txn<'_>, snapshot: SnapshotRef, ino: Ino) -> TxnResult<()> {
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    let mut records = if inode.xattrs > 0 { txn.all(&keys::xattr(ino, &[]))? } else { Vec::new() };
    if inode.is_inline() {
        records.extend(txn.get(&keys::inline_data(ino))?.map(|value| (keys::inline_data(ino), value)));
    }
    for (key, value) in records {
        save_once(txn, snapshot, &key, Some(value))?;
    }
    if inode.has_chunks() { save_stack(txn, snapshot, ino, &mut inode) } else { Ok(()) }
}

/// Invariant 2.
pub fn preserve_data(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    if !predates(ino, *txn.counters.last_snapshot) {
        return Ok(());
    }
    match newest(txn, volumes::of(txn, ino)?, ino)? {
        Some(snapshot) => save_stack(txn, snapshot, ino, inode),
        None => Ok(()),
    }
}

fn save_stack(txn: &mut Txn<'_>, snapshot: SnapshotRef, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    let key = keys::stack(ino);
    if is_saved(txn, &key, snapshot.id)? || had_no_link(txn, ino, snapshot.id)? {
        return Ok(());
    }
    // The file can be sealed: the snapshot has found it without a writer, and this comes before the first one since.
    let stack = Stack { top: None, backing: layers::seal(txn, ino, inode)? };
    if is_deep(txn, stack)?
        && let Some(stored) = volume(txn, snapshot.volume)?
    {
        txn.put(keys::volume(snapshot.volume), &Volume { deep_file: Some(ino), ..stored })?;
    }
    save(txn, snapshot, &key, Some(encode(&stack)?))
}

/// Whether an inode has got its first link after a snapshot, as an unnamed file or one with a reserved number can.
///
/// # Errors
/// The state cannot be read.
pub fn had_no_link(state: &dyn Read, ino: Ino, snapshot: SnapshotId) -> Result<bool, Error> {
    Ok(matches!(first_saved(state, &keys::back_link(ino), snapshot)?, Some((_, None))))
}

/// Whether a stack has so many layers that its volume must wait for merges.
///
/// # Errors
/// The state cannot be read.
pub fn is_deep(state: &dyn Read, stack: Stack) -> Result<bool, Error> {
    let layers = crate::store::layers::list(state, stack, FileLayout::default(), u64::MAX)?;
    Ok(layers.is_some_and(|layers| layers.len() >= DEEP_LAYERS))
}

/// Removes the value that a deleted snapshot has for `key`. If `previous`, the next older snapshot, reads that value,
/// it inherits it. `deleted` is the ticket of the deletion.
pub fn prune(
    txn: &mut Txn<'_>,
    (snapshot, deleted): (SnapshotId, Ticket),
    previous: Option<SnapshotRef>,
    key: &[u8],
) -> TxnResult<()> {
    let (history_key, ino) = (keys::history(key, snapshot), inode_of(key));
    txn.delete(keys::history_index(snapshot, key));
    let Some(stored) = txn.get(&history_key)? else { return Ok(()) };
    let value = decode_value(&history_key, &stored)?;
    let backing = backing_of(key, &value)?;
    let needs_link = backing.is_some() && txn.map.version() >= SNAPSHOT_SPACE;
    let heir = match previous.filter(|previous| predates(ino, previous.id)) {
        // It would keep data that it does not show (`older_snapshot_keeps_no_file_that_it_lacks`).
        Some(previous) if needs_link && had_no_link(txn, ino, previous.id)? => None,
        Some(previous) => {
            first_saved(txn, key, previous.id)?.filter(|(by, _)| *by == snapshot).map(|_| previous)
        }
        None => None,
    };
    txn.delete(history_key);
    layers::remove_user(txn, backing, User::Snapshot(ino, snapshot));
    match (heir, backing) {
        (Some(heir), _) => save(txn, heir, key, value),
        (None, Some(backing)) => layers::release(txn, backing.layer, deleted),
        (None, None) => Ok(()),
    }
}

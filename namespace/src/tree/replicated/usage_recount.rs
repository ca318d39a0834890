//! Restores the back links and the totals of [`super::usage`].
//!
//! [`differences`] computes all of them from all inodes, which it holds in memory. It serves the upgrade of an old state,
//! and the repair in stored logs. Later repairs touch only the records that a scan has named.
//!
//! 1. A correction of the totals is right whatever commands were applied since its scan, unless they have removed a
//!    miscounted directory or have reduced a total to 0. The next scan finds what is left then
//!    (`usage_is_corrected_after_later_changes`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::{FileKind, Limits, Usage};

use crate::command::inconsistency::{EntryLink, UsageCorrection};
use crate::error::Error;
use crate::store::records::{BackLink, Entry, Inode, Listed, TreeUsage, UserUsage, decode, encode};
use crate::store::usage::{Account, Delta};
use crate::store::{Changes, Read, Write, keys};
use crate::tree::replicated::usage::{Counted, MAX_DEPTH, forget, store_user};
use crate::txn::{Txn, TxnResult, load};

/// Gives an inode a back link to a position exactly if it has an entry there. Returns whether that changed a record.
pub fn restore_link(txn: &mut Txn<'_>, EntryLink { ino, parent, cookie }: EntryLink) -> TxnResult<bool> {
    let link = BackLink { parent, cookie };
    let entry = match txn.load::<Listed>(&keys::listed(parent, cookie))? {
        Some(listed) => txn.entry(parent, &listed.name)?,
        None => None,
    };
    let has_entry = entry.is_some_and(|entry| entry.ino == ino && entry.cookie == cookie);
    let is_named = has_entry && txn.load::<Inode>(&keys::inode(ino))?.is_some();
    let newest: Option<BackLink> = txn.load(&keys::back_link(ino))?;
    let becomes_newest = is_named && newest.is_none();
    if becomes_newest {
        txn.put(keys::back_link(ino), &link)?;
    }
    let key = keys::other_back_link(ino, link);
    let was_other = txn.get(&key)?.is_some();
    let is_other = is_named && newest.is_some_and(|newest| newest != link);
    match (was_other, is_other) {
        (false, true) => txn.put(key, &())?,
        (true, false) => txn.delete(key),
        _ => return Ok(becomes_newest),
    }
    Ok(true)
}

/// Gives a directory a usage record with its parent, or deletes the record of another inode. The totals and the quota stay
/// as they are. Returns whether that changed the record.
pub fn restore_record(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<bool> {
    let key = keys::tree_usage(ino);
    let stored: Option<TreeUsage> = txn.load(&key)?;
    let inode: Option<Inode> = txn.load(&keys::inode(ino))?;
    if inode.is_none_or(|inode| inode.kind != FileKind::Directory || inode.nlink == 0) {
        forget(txn, ino)?;
        return Ok(stored.is_some());
    }
    let link: Option<BackLink> = txn.load(&keys::back_link(ino))?;
    match link.map(|link| link.parent).or((ino == Ino::ROOT).then_some(ino)) {
        Some(parent) if stored.is_none_or(|tree| tree.parent != parent) => {
            txn.put(key, &TreeUsage { parent, ..stored.unwrap_or_default() })?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Adds the amounts of a correction to the totals. Returns the number of records that have changed.
pub fn correct(txn: &mut Txn<'_>, correction: &UsageCorrection) -> TxnResult<usize> {
    // One wrong record gives a directory and its parent opposite amounts. They must cancel before a total is cut off at 0.
    let mut sums: BTreeMap<Ino, Delta> = BTreeMap::new();
    for (dir, delta) in &correction.trees {
        let mut at = *dir;
        for _ in 0..MAX_DEPTH {
            let Some(tree) = txn.load::<TreeUsage>(&keys::tree_usage(at))? else { break };
            let sum = sums.entry(at).or_default();
            *sum = sum.plus(*delta);
            if at == Ino::ROOT {
                break;
            }
            at = tree.parent;
        }
    }
    let mut changed = 0;
    for (dir, delta) in sums {
        let key = keys::tree_usage(dir);
        let before: TreeUsage = txn.load(&key)?.unwrap_or_default();
        let mut tree = before;
        delta.apply_to(&mut tree.usage);
        changed += usize::from(tree != before);
        txn.put(key, &tree)?;
    }
    for (number, delta) in &correction.users {
        let key = keys::numbered_usage(*number);
        let before: Option<UserUsage> = txn.load(&key)?;
        let mut user = before.unwrap_or_default();
        delta.apply_to(&mut user.usage);
        store_user(txn, key.clone(), &user)?;
        changed += usize::from(txn.load::<UserUsage>(&key)? != before);
    }
    Ok(changed)
}

/// Computes the totals of a state that was created without them.
///
/// # Errors
/// The state cannot be read or written.
pub fn upgrade(store: &impl Write) -> Result<(), Error> {
    if store.get(keys::COUNTS_USAGE)?.is_some() {
        return Ok(());
    }
    let mut changes = differences(store)?;
    changes.insert(keys::COUNTS_USAGE.to_vec(), Some(encode(&())?));
    store.write(&changes)
}

/// An inode during the recount.
struct Node {
    counted: Counted,
    /// Its stored newest back link.
    stored: Option<BackLink>,
    /// The back link that should be stored, which leads to an existing entry.
    actual: Option<BackLink>,
}

/// The changes that make the back links and the totals match the inodes and entries.
///
/// # Errors
/// The state cannot be read.
pub fn differences(state: &dyn Read) -> Result<Changes, Error> {
    let mut changes = Changes::new();
    let mut nodes = read_nodes(state)?;
    let others = resolve_back_links(state, &mut nodes)?;
    for (ino, node) in &nodes {
        if node.stored != node.actual {
            let link = node.actual.as_ref().map(encode).transpose()?;
            changes.insert(keys::back_link(*ino), link);
        }
    }
    compare(state, b"Y", others, &mut changes, |_, value| Ok(value == encode(&())?))?;
    let trees = tree_totals(&nodes);
    let mut users: BTreeMap<Account, Usage> = BTreeMap::new();
    for node in nodes.values() {
        Delta::of(&node.counted.usage(), 1).apply_to(users.entry(node.counted.account).or_default());
    }
    // Limits cannot be recounted, so they stay as they are.
    let mut expected = BTreeMap::new();
    for (ino, (parent, usage)) in &trees {
        let key = keys::tree_usage(*ino);
        let limits = load::<TreeUsage>(state, &key)?.unwrap_or_default().limits;
        expected.insert(key, encode(&TreeUsage { parent: *parent, usage: *usage, limits })?);
    }
    compare(state, b"G", expected, &mut changes, |_, _| Ok(true))?;
    let mut expected = BTreeMap::new();
    for (account, usage) in &users {
        let key = account.key();
        let limits = load::<UserUsage>(state, &key)?.unwrap_or_default().limits;
        expected.insert(key, encode(&UserUsage { usage: *usage, limits })?);
    }
    compare(state, b"Z", expected, &mut changes, |key, value| {
        // A user without usage keeps a record that has limits.
        let owned: UserUsage = decode(key, value)?;
        Ok(owned.usage != Usage::default() || owned.limits == Limits::NONE)
    })?;
    Ok(changes)
}

/// Adds the changes that make the records under `tag` equal `expected`. Other records are deleted if `is_obsolete`.
fn compare(
    state: &dyn Read,
    tag: &[u8],
    mut expected: BTreeMap<Vec<u8>, Vec<u8>>,
    changes: &mut Changes,
    is_obsolete: impl Fn(&[u8], &[u8]) -> Result<bool, Error>,
) -> Result<(), Error> {
    state.scan(tag, &keys::after(tag), &mut |key, value| {
        match expected.remove(key) {
            Some(expected) if expected == value => {}
            Some(expected) => {
                changes.insert(key.to_vec(), Some(expected));
            }
            None if is_obsolete(key, value)? => {
                changes.insert(key.to_vec(), None);
            }
            None => {}
        }
        Ok(ControlFlow::Continue(()))
    })?;
    changes.extend(expected.into_iter().map(|(key, value)| (key, Some(value))));
    Ok(())
}

fn read_nodes(state: &dyn Read) -> Result<HashMap<Ino, Node>, Error> {
    let mut nodes = HashMap::new();
    state.scan(b"I", &keys::after(b"I"), &mut |key, value| {
        let counted = Counted::of(&decode(key, value)?, None);
        nodes.insert(Ino(keys::first(key).unwrap_or_default()), Node { counted, stored: None, actual: None });
        Ok(ControlFlow::Continue(()))
    })?;
    state.scan(b"P", &keys::after(b"P"), &mut |key, value| {
        if let Some(node) = nodes.get_mut(&Ino(keys::first(key).unwrap_or_default())) {
            node.stored = Some(decode(key, value)?);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(nodes)
}

/// Chooses each inode's newest back link: the stored one if its entry exists, or else the inode's first entry. Returns
/// the records of all other back links.
fn resolve_back_links(
    state: &dyn Read,
    nodes: &mut HashMap<Ino, Node>,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
    let mut others = BTreeSet::new();
    state.scan(b"D", &keys::after(b"D"), &mut |key, value| {
        let entry: Entry = decode(key, value)?;
        let link = BackLink { parent: Ino(keys::first(key).unwrap_or_default()), cookie: entry.cookie };
        if let Some(node) = nodes.get_mut(&entry.ino) {
            if node.stored == Some(link) {
                node.actual = Some(link);
            } else {
                others.insert((entry.ino, link.parent, link.cookie));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let mut records = BTreeMap::new();
    for (ino, parent, cookie) in others {
        let link = BackLink { parent, cookie };
        match nodes.get_mut(&ino) {
            Some(node) if node.actual.is_none() => node.actual = Some(link),
            _ => {
                records.insert(keys::other_back_link(ino, link), encode(&())?);
            }
        }
    }
    for node in nodes.values_mut() {
        node.counted.parent = node.actual.map(|actual| actual.parent);
    }
    Ok(records)
}

/// The parent and the totals of the root and of each directory that has an entry.
fn tree_totals(nodes: &HashMap<Ino, Node>) -> BTreeMap<Ino, (Ino, Usage)> {
    let mut trees: BTreeMap<Ino, (Ino, Usage)> = BTreeMap::new();
    let mut direct: BTreeMap<Ino, Delta> = BTreeMap::new();
    for (ino, node) in nodes {
        if let Some(parent) = node.counted.parent {
            let sum = direct.entry(parent).or_default();
            *sum = sum.plus(Delta::of(&node.counted.usage(), 1));
        }
        if node.counted.is_dir
            && let Some(parent) = node.counted.parent.or((*ino == Ino::ROOT).then_some(Ino::ROOT))
        {
            trees.insert(*ino, (parent, Usage::default()));
        }
    }
    for (dir, delta) in direct {
        let mut at = dir;
        for _ in 0..MAX_DEPTH {
            let Some((parent, usage)) = trees.get_mut(&at) else { break };
            delta.apply_to(usage);
            if at == Ino::ROOT {
                break;
            }
            at = *parent;
        }
    }
    trees
}

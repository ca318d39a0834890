//! Computes the back links and the totals of [`super::usage`] from all inodes and entries, for an upgrade or a repair.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::{Limits, Usage};

use crate::error::Error;
use crate::store::records::{BackLink, Entry, TreeUsage, UserUsage, decode, encode};
use crate::store::{Changes, Read, Write, keys};
use crate::tree::replicated::usage::{Counted, Delta, MAX_DEPTH};
use crate::txn::load;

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
    let mut users: BTreeMap<u32, Usage> = BTreeMap::new();
    for node in nodes.values() {
        Delta::of(&node.counted.usage(), 1).apply_to(users.entry(node.counted.uid).or_default());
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
    for (uid, usage) in &users {
        let key = keys::user_usage(*uid);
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

//! Computes the back links and the totals of [`super::usage`] from all inodes and entries, for an upgrade or a repair.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::{Limits, Usage};

use crate::error::Error;
use crate::store::records::{Entry, Owned, Place, Tree, decode, encode};
use crate::store::{Changes, Read, Write, keys};
use crate::tree::replicated::usage::{Counted, Delta, MAX_DEPTH};
use crate::txn::load;

/// A state of before these were counted gets its sums.
///
/// # Errors
/// If the state can't be read or written.
pub fn begin(store: &impl Write) -> Result<(), Error> {
    if store.get(keys::COUNTS_USAGE)?.is_some() {
        return Ok(());
    }
    let mut changes = differences(store)?;
    changes.insert(keys::COUNTS_USAGE.to_vec(), Some(encode(&())?));
    store.write(&changes)
}

/// An inode while everything is counted.
struct Node {
    counted: Counted,
    /// Where its newest name is said to be.
    said: Option<Place>,
    /// Where one is.
    home: Option<Place>,
}

/// What places and sums have to become to be right. Names and inodes are taken as they are.
///
/// # Errors
/// If the state can't be read.
pub fn differences(state: &dyn Read) -> Result<Changes, Error> {
    let mut changes = Changes::new();
    let mut nodes = read_nodes(state)?;
    let others = read_homes(state, &mut nodes)?;
    for (ino, node) in &nodes {
        if node.said != node.home {
            let place = node.home.as_ref().map(encode).transpose()?;
            changes.insert(keys::place(*ino), place);
        }
    }
    compare(state, b"Y", others, &mut changes, |_, value| Ok(value == encode(&())?))?;
    let trees = sums_of_trees(&nodes);
    let mut users: BTreeMap<u32, Usage> = BTreeMap::new();
    for node in nodes.values() {
        Delta::of(&node.counted.usage(), 1).change(users.entry(node.counted.uid).or_default());
    }
    // Limits are not counted: they stay as they are.
    let mut wanted = BTreeMap::new();
    for (ino, (parent, usage)) in &trees {
        let key = keys::tree(*ino);
        let limits = load::<Tree>(state, &key)?.unwrap_or_default().limits;
        wanted.insert(key, encode(&Tree { parent: *parent, usage: *usage, limits })?);
    }
    compare(state, b"G", wanted, &mut changes, |_, _| Ok(true))?;
    let mut wanted = BTreeMap::new();
    for (uid, usage) in &users {
        let key = keys::owned(*uid);
        let limits = load::<Owned>(state, &key)?.unwrap_or_default().limits;
        wanted.insert(key, encode(&Owned { usage: *usage, limits })?);
    }
    compare(state, b"Z", wanted, &mut changes, |key, value| {
        // Who has nothing may have limits.
        let owned: Owned = decode(key, value)?;
        Ok(owned.usage != Usage::default() || owned.limits == Limits::NONE)
    })?;
    Ok(changes)
}

/// Notes what is missing of what is wanted under a tag, what is another one, and, unless it is to stay, what nobody wants.
fn compare(
    state: &dyn Read,
    tag: &[u8],
    mut wanted: BTreeMap<Vec<u8>, Vec<u8>>,
    changes: &mut Changes,
    goes: impl Fn(&[u8], &[u8]) -> Result<bool, Error>,
) -> Result<(), Error> {
    state.scan(tag, &keys::after(tag), &mut |key, value| {
        match wanted.remove(key) {
            Some(wanted) if wanted == value => {}
            Some(wanted) => {
                changes.insert(key.to_vec(), Some(wanted));
            }
            None if goes(key, value)? => {
                changes.insert(key.to_vec(), None);
            }
            None => {}
        }
        Ok(ControlFlow::Continue(()))
    })?;
    changes.extend(wanted.into_iter().map(|(key, value)| (key, Some(value))));
    Ok(())
}

fn read_nodes(state: &dyn Read) -> Result<HashMap<Ino, Node>, Error> {
    let mut nodes = HashMap::new();
    state.scan(b"I", &keys::after(b"I"), &mut |key, value| {
        let counted = Counted::of(&decode(key, value)?, None);
        nodes.insert(Ino(keys::first(key).unwrap_or_default()), Node { counted, said: None, home: None });
        Ok(ControlFlow::Continue(()))
    })?;
    state.scan(b"P", &keys::after(b"P"), &mut |key, value| {
        if let Some(node) = nodes.get_mut(&Ino(keys::first(key).unwrap_or_default())) {
            node.said = Some(decode(key, value)?);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(nodes)
}

/// Finds where each inode is: where it is said to be if it has a name there, else the first of its names. Gives the records of all other
/// names.
fn read_homes(state: &dyn Read, nodes: &mut HashMap<Ino, Node>) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
    let mut others = BTreeSet::new();
    state.scan(b"D", &keys::after(b"D"), &mut |key, value| {
        let entry: Entry = decode(key, value)?;
        let place = Place { parent: Ino(keys::first(key).unwrap_or_default()), cookie: entry.cookie };
        if let Some(node) = nodes.get_mut(&entry.ino) {
            if node.said == Some(place) {
                node.home = Some(place);
            } else {
                others.insert((entry.ino, place.parent, place.cookie));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let mut records = BTreeMap::new();
    for (ino, parent, cookie) in others {
        let place = Place { parent, cookie };
        match nodes.get_mut(&ino) {
            Some(node) if node.home.is_none() => node.home = Some(place),
            _ => {
                records.insert(keys::other_place(ino, place), encode(&())?);
            }
        }
    }
    for node in nodes.values_mut() {
        node.counted.parent = node.home.map(|home| home.parent);
    }
    Ok(records)
}

/// Of each directory with a name, and of the root, where it is and what is in it.
fn sums_of_trees(nodes: &HashMap<Ino, Node>) -> BTreeMap<Ino, (Ino, Usage)> {
    let mut trees: BTreeMap<Ino, (Ino, Usage)> = BTreeMap::new();
    let mut direct: BTreeMap<Ino, Delta> = BTreeMap::new();
    for (ino, node) in nodes {
        if let Some(parent) = node.counted.parent {
            let sum = direct.entry(parent).or_default();
            *sum = sum.and(Delta::of(&node.counted.usage(), 1));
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
            delta.change(usage);
            if at == Ino::ROOT {
                break;
            }
            at = *parent;
        }
    }
    trees
}

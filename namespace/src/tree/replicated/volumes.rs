//! The edges of volumes: finds the volume of an inode, and keeps renames and links from crossing an edge.
//!
//! 1. An inode never changes its volume while it has a link (`renames_and_links_do_not_cross_an_edge`).
//! 2. An inode without a link is in no volume, because no later snapshot can show it.

use std::collections::HashMap;

use serde::de::DeserializeOwned;
use wire::id::Ino;
use wire::meta::Name;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::status::FsError;
use wire::version::Added;

use crate::error::Error;
use crate::store::records::{BackLink, Inode, decode};
use crate::store::{Read, keys, volumes};
use crate::txn::{Txn, TxnResult};

/// Finds the volumes of inodes by walking towards the root. It remembers the directories, so the state must not change
/// between its calls.
#[derive(Debug, Default)]
pub struct Finder {
    dirs: HashMap<Ino, Option<Ino>>,
}

/// An unreadable record ends a walk. It must not fail the commands that pass it, and `check` reports it.
fn readable<T: DeserializeOwned>(state: &dyn Read, key: &[u8]) -> Result<Option<T>, Error> {
    Ok(state.get(key)?.and_then(|value| decode(key, &value).ok()))
}

impl Finder {
    /// The root of the volume that contains an inode. A root is in its own volume.
    ///
    /// # Errors
    /// The disk fails.
    pub fn of(&mut self, state: &dyn Read, ino: Ino) -> Result<Option<Ino>, Error> {
        let Some(link) = readable::<BackLink>(state, &keys::back_link(ino))? else { return Ok(None) };
        if state.get(&keys::volume(ino))?.is_some() { Ok(Some(ino)) } else { self.of_dir(state, link.parent) }
    }

    /// The root of the volume that contains a directory's entries.
    ///
    /// # Errors
    /// The disk fails.
    pub fn of_dir(&mut self, state: &dyn Read, mut dir: Ino) -> Result<Option<Ino>, Error> {
        let mut path = Vec::new();
        let volume = loop {
            if let Some(known) = self.dirs.get(&dir) {
                break *known;
            }
            // This entry ends the walk at the root, which is its own parent, and in a cycle of a damaged tree.
            self.dirs.insert(dir, None);
            path.push(dir);
            match readable::<Inode>(state, &keys::inode(dir))? {
                Some(inode) if *inode.is_volume => break Some(dir),
                Some(inode) => dir = inode.parent,
                None => break None,
            }
        };
        self.dirs.extend(path.into_iter().map(|dir| (dir, volume)));
        Ok(volume)
    }
}

/// [`Finder::of`] for one inode.
///
/// # Errors
/// The disk fails.
pub fn of(state: &dyn Read, ino: Ino) -> Result<Option<Ino>, Error> {
    Finder::default().of(state, ino)
}

/// Rejects an operation that takes an inode from one directory into another across an edge.
pub fn check_edge(txn: &Txn<'_>, from: Ino, to: Ino) -> TxnResult<()> {
    let mut finder = Finder::default();
    if from != to && txn.any(keys::VOLUMES)? && finder.of_dir(txn, from)? != finder.of_dir(txn, to)? {
        return Err(FsError::CrossesVolume(Added(())).into());
    }
    Ok(())
}

/// Rejects the name under which mounts show a volume's snapshots.
pub fn check_name(dir: &Inode, name: &Name) -> Result<(), FsError> {
    if *dir.is_volume && name.as_bytes() == SNAPSHOTS_NAME { Err(FsError::NotPermitted) } else { Ok(()) }
}

/// Makes a volume's root an ordinary directory. Its snapshots count as its entries. The caller writes the inode.
pub fn dissolve(txn: &mut Txn<'_>, root: Ino, inode: &mut Inode) -> TxnResult<()> {
    if volumes::volume(txn, root)?.is_some_and(|volume| volume.snapshots > 0) {
        return Err(FsError::NotEmpty.into());
    }
    *inode.is_volume = false;
    txn.delete(keys::volume(root));
    Ok(())
}

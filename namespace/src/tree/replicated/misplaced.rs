//! The list of the files and trees that may be outside the pools of their class, and the class that counts for a file.
//! [`crate::jobs`] examines the entries, and converts their files.
//!
//! 1. [`follow`] derives the entries from the writes of each command, so no way of moving an inode can forget one
//!    (`move_to_another_class_is_noted`).
//! 2. An entry has a new mark after each change, so an examination that began earlier cannot remove it.
//! 3. A further link never lowers a file's redundancy (`link_in_a_weaker_class_converts_nothing`).

use std::collections::BTreeMap;

use wire::id::Ino;
use wire::map::ClusterMap;
use wire::meta::{Class, FileKind};

use crate::error::Error;
use crate::store::records::{BackLink, Classes, Inode, Trashes, decode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::ascent::Ascent;
use crate::tree::replicated::classes;
use crate::tree::replicated::inode_numbers::next_number;
use crate::txn::{Txn, TxnError, TxnResult};

/// A file with more links than this stays where it is.
const MAX_LINKS: usize = 256;

/// Adds a file or a tree to the list.
pub fn note(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    let mark = next_number(txn);
    txn.put(keys::misplaced(ino), &mark)
}

/// Removes an entry that still has this mark.
pub fn forget(txn: &mut Txn<'_>, ino: Ino, mark: u64) -> TxnResult<()> {
    if txn.load(&keys::misplaced(ino))? == Some(mark) {
        txn.delete(keys::misplaced(ino));
    }
    Ok(())
}

/// The first `max` entries from `first` on, with their marks.
///
/// # Errors
/// The state cannot be read.
pub fn page(state: &dyn Read, first: Ino, max: usize) -> Result<Vec<(Ino, u64)>, Error> {
    let entries = state.page(&keys::misplaced(first), &keys::after(keys::MISPLACED), max)?;
    entries
        .iter()
        .map(|(key, mark)| Ok((Ino(keys::first(key).unwrap_or_default()), decode(key, mark)?)))
        .collect()
}

/// Notes the inodes that the current command has moved into another class.
pub fn follow(txn: &mut Txn<'_>) -> TxnResult<()> {
    if txn.classes.is_empty() {
        return Ok(());
    }
    for (key, old) in txn.prior_values(|key| key.first() == Some(&b'P'))? {
        let ino = Ino(keys::first(&key).unwrap_or_default());
        let (Some(link), Some(inode)) = (txn.load::<BackLink>(&key)?, txn.load::<Inode>(&keys::inode(ino))?)
        else {
            continue;
        };
        // An inode without an earlier link comes from the directory in which it was made.
        let was_unnamed = old.is_none() && inode.btime != txn.at;
        let from = old.map_or(Ok(inode.parent), |old| decode(&key, &old).map(|old: BackLink| old.parent))?;
        if (was_unnamed || from != link.parent) && needs_visit(txn, &inode, from, link.parent)? {
            note(txn, ino)?;
        }
    }
    Ok(())
}

fn needs_visit(txn: &Txn<'_>, inode: &Inode, from: Ino, to: Ino) -> TxnResult<bool> {
    let mut finder = ClassFinder::new(txn, &txn.map, &txn.classes, &txn.trashes);
    let Some(class) = finder.of_dir(to)? else { return Ok(false) };
    let is_suspect = match inode.kind {
        FileKind::File => inode.layout.pool() != class.pool,
        // The directory can leave a tree whose walk has not reached it yet.
        FileKind::Directory => txn.any(keys::MISPLACED)?,
        _ => return Ok(false),
    };
    Ok(is_suspect || finder.of_dir(from)? != Some(class))
}

/// Finds the classes of files in one state, and remembers those of their directories.
pub struct ClassFinder<'a> {
    state: &'a dyn Read,
    map: &'a ClusterMap,
    classes: &'a Classes,
    trashes: &'a Trashes,
    dirs: BTreeMap<Ino, Option<Class>>,
}

impl<'a> ClassFinder<'a> {
    /// A finder for a state with these settings.
    pub fn new(state: &'a dyn Read, map: &'a ClusterMap, classes: &'a Classes, trashes: &'a Trashes) -> Self {
        Self { state, map, classes, trashes, dirs: BTreeMap::new() }
    }

    /// The class of a file's newest link, unless another link's class has more copies. `None` for an orphan and for a
    /// file in a trash, which stay where they are.
    pub fn of_file(&mut self, ino: Ino, inode: &Inode) -> TxnResult<Option<Class>> {
        Ok(self.deciding_link(ino, inode)?.map(|(_, class)| class))
    }

    /// The same with the directory of that link.
    pub fn deciding_link(&mut self, ino: Ino, inode: &Inode) -> TxnResult<Option<(Ino, Class)>> {
        let mut dirs = Vec::new();
        if inode.nlink as usize > MAX_LINKS {
            return Ok(None);
        } else if inode.nlink > 1 {
            let links = self.state.all(&keys::other_back_links(ino))?;
            dirs.extend(links.iter().filter_map(|(key, _)| keys::second(key).map(Ino)));
        }
        dirs.extend(load::<BackLink>(self.state, &keys::back_link(ino))?.map(|link| link.parent));
        let classes: Vec<_> = dirs.iter().map(|dir| self.of_dir(*dir)).collect::<TxnResult<_>>()?;
        let links = dirs.into_iter().zip(classes).filter_map(|(dir, class)| Some((dir, class?)));
        Ok(links.max_by_key(|(_, class)| self.map.pool(class.pool).map(|pool| pool.redundancy.spare())))
    }

    /// `None` for a directory in a trash, and for one that the root does not reach.
    fn of_dir(&mut self, dir: Ino) -> TxnResult<Option<Class>> {
        if let Some(known) = self.dirs.get(&dir) {
            return Ok(known.clone());
        }
        let class = match self.search(dir) {
            Err(TxnError::Status(_)) => None,
            found => found?,
        };
        self.dirs.insert(dir, class.clone());
        Ok(class)
    }

    fn search(&self, dir: Ino) -> TxnResult<Option<Class>> {
        let (mut at, mut ascent) = (dir, Ascent::default());
        while at != Ino::ROOT && !self.trashes.is_empty() {
            ascent.visit(at)?;
            let Some(inode) = load::<Inode>(self.state, &keys::inode(at))? else { return Ok(None) };
            if self.trashes.get(&inode.parent).is_some_and(|trash| trash.home == at) {
                return Ok(None);
            }
            at = inode.parent;
        }
        classes::of_dir(self.state, self.classes, dir).map(Some)
    }
}

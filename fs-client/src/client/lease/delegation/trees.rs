//! The entries and attributes under delegations, as the namespace will have them after the flush. It applies the
//! namespace's rules, without a disk, a clock or a request.
//!
//! 1. Every result equals the namespace's result after the flush (`another_machine_sees_all_that_was_done`). An
//!    uncertain result is `None`, and the caller asks the namespace.

use std::collections::{HashMap, HashSet};

use wire::chunk::BLOCK_BYTES;
use wire::id::Ino;
use wire::meta::{
    Attr, AttrChanges, FileKind, MAX_LINKS, Name, NewInode, SetTime, TRASH_NAME, Timestamp, WATCH_NAME,
};
use wire::status::FsError;

use super::super::blank_attr;

/// The target of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Child {
    pub(crate) ino: Ino,
    pub(crate) kind: FileKind,
}

/// All names in a directory.
#[derive(Debug)]
struct Dir {
    root: Ino,
    names: HashMap<Name, Child>,
}

/// A delegation itself, or something that was made in one.
#[derive(Debug)]
struct Own {
    root: Ino,
    /// Unknown while others than these rules change it.
    attr: Option<Attr>,
    /// Number of the last step that changed it.
    changed: u64,
}

/// The result of an operation, or `None` if only the namespace can decide it.
pub(super) type Said<T> = Option<Result<T, FsError>>;

/// The cached content of all delegations.
#[derive(Debug, Default)]
pub(super) struct Trees {
    dirs: HashMap<Ino, Dir>,
    inodes: HashMap<Ino, Own>,
}

/// Whether a name is reserved.
fn is_special(name: &Name) -> bool {
    [TRASH_NAME, WATCH_NAME].contains(&name.as_bytes())
}

/// When something was done, and the number of that step.
pub(super) type When = (Timestamp, u64);

impl Trees {
    /// A directory belongs to this mount from now on.
    pub(super) fn add_root(&mut self, attr: Attr, names: HashMap<Name, Child>) {
        let root = attr.ino;
        self.dirs.insert(root, Dir { root, names });
        self.inodes.insert(root, Own { root, attr: Some(attr), changed: 0 });
    }

    /// Drops these delegations, and everything that was created under them.
    pub(super) fn remove_roots(&mut self, roots: &HashSet<Ino>) {
        self.dirs.retain(|_, dir| !roots.contains(&dir.root));
        self.inodes.retain(|_, own| !roots.contains(&own.root));
    }

    /// The inodes that belong to these delegations.
    pub(super) fn inodes_of(&self, roots: &[Ino]) -> impl Iterator<Item = Ino> {
        let roots: HashSet<Ino> = roots.iter().copied().collect();
        self.inodes.iter().filter(move |(_, own)| roots.contains(&own.root)).map(|(ino, _)| *ino)
    }

    /// Delegations without a name in them, which may be removed as others.
    pub(super) fn empty_roots(&self) -> Vec<Ino> {
        let is_empty_root =
            |(ino, dir): (&Ino, &Dir)| (dir.root == *ino && dir.names.is_empty()).then_some(*ino);
        self.dirs.iter().filter_map(is_empty_root).collect()
    }

    /// The delegation that an inode is, or was made in.
    pub(super) fn root_of(&self, ino: Ino) -> Option<Ino> {
        self.inodes.get(&ino).map(|own| own.root)
    }

    /// How much is known.
    pub(super) fn count(&self) -> usize {
        self.inodes.len() + self.dirs.values().map(|dir| dir.names.len()).sum::<usize>()
    }

    /// Whether an inode was created locally, so that no other client can have found it.
    pub(super) fn is_own(&self, ino: Ino) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Whether all names in it are known.
    pub(super) fn is_dir(&self, ino: Ino) -> bool {
        self.dirs.contains_key(&ino)
    }

    /// Looks up an entry. `Some(None)` means that it does not exist.
    pub(super) fn look_up(&self, parent: Ino, name: &Name) -> Option<Option<Child>> {
        let dir = self.dirs.get(&parent)?;
        if is_special(name) { None } else { Some(dir.names.get(name).copied()) }
    }

    /// The regular files at any depth below a directory. `None` if the entries of a directory there are not known.
    pub(super) fn files_below(&self, top: Ino) -> Option<HashSet<Ino>> {
        let (mut dirs, mut files) = (vec![top], HashSet::new());
        while let Some(dir) = dirs.pop() {
            for child in self.dirs.get(&dir)?.names.values() {
                match child.kind {
                    FileKind::Directory => dirs.push(child.ino),
                    FileKind::File => files.extend([child.ino]),
                    _ => {}
                }
            }
        }
        Some(files)
    }

    /// Attributes, as far as they follow from names and `setattr`.
    pub(super) fn attr(&self, ino: Ino) -> Option<&Attr> {
        self.inodes.get(&ino)?.attr.as_ref()
    }

    /// Drops the attributes of an inode that changes outside these rules.
    pub(super) fn doubt(&mut self, ino: Ino) {
        if let Some(own) = self.inodes.get_mut(&ino) {
            own.attr = None;
        }
    }

    /// Takes the attributes from a reply to a request that followed the flush of `asked` steps. Returns whether they
    /// are current.
    pub(super) fn learn(&mut self, attr: &Attr, asked: u64) -> bool {
        let Some(own) = self.inodes.get_mut(&attr.ino) else { return true };
        let is_new = own.changed <= asked
            && own.attr.as_ref().is_none_or(|known| known.change_id() <= attr.change_id());
        if is_new {
            own.attr = Some(attr.clone());
        }
        is_new
    }

    /// Something changes in an inode: its attributes, with the new `ctime`, if they are known.
    fn change(&mut self, ino: Ino, (at, step): When) -> Option<&mut Attr> {
        let own = self.inodes.get_mut(&ino)?;
        own.changed = step;
        let attr = own.attr.as_mut()?;
        attr.ctime = at.max(attr.ctime.next());
        Some(attr)
    }

    /// Updates a directory after its number of entries has changed by `names`, and its number of subdirectories by
    /// `dirs`.
    fn modify(&mut self, dir: Ino, when: When, (names, dirs): (i64, i32)) {
        if let Some(attr) = self.change(dir, when) {
            attr.mtime = attr.ctime;
            attr.size = attr.size.saturating_add_signed(names);
            attr.nlink = attr.nlink.saturating_add_signed(dirs);
        }
    }

    /// Names of a directory in which one may be changed here.
    fn names(&mut self, dir: Ino, name: &Name) -> Option<&mut HashMap<Name, Child>> {
        // A directory with unknown attributes cannot be changed locally.
        self.attr(dir)?;
        if is_special(name) { None } else { self.dirs.get_mut(&dir).map(|dir| &mut dir.names) }
    }

    /// Creates a file, a directory, a pipe, a socket, or a symbolic link whose target has `target` bytes.
    pub(super) fn make(
        &mut self,
        (parent, name): (Ino, &Name),
        (ino, kind): (Ino, FileKind),
        new: &NewInode,
        target: u64,
        when: When,
    ) -> Said<Attr> {
        let (at, root) = (when.0, self.root_of(parent)?);
        // A list that is inherited is the namespace's matter.
        let dir = self.attr(parent).filter(|dir| dir.xattrs == 0)?.clone();
        let names = self.names(parent, name)?;
        if names.contains_key(name) {
            return Some(Err(FsError::Exists));
        }
        names.insert(name.clone(), Child { ino, kind });
        let is_dir = kind == FileKind::Directory;
        let inherits = dir.mode & 0o2000 != 0;
        let mode = match kind {
            FileKind::Symlink => 0o777,
            _ => new.mode & 0o7777 & !(new.umask & 0o777),
        };
        let attr = Attr {
            ino,
            kind,
            mode: mode | if is_dir && inherits { 0o2000 } else { 0 },
            nlink: if is_dir { 2 } else { 1 },
            uid: new.uid,
            gid: if inherits { dir.gid } else { new.gid },
            rdev: 0,
            size: target,
            allocated_bytes: 0,
            atime: at,
            mtime: at,
            ctime: at,
            btime: at,
            layout: if kind == FileKind::File { blank_attr(ino).layout } else { dir.layout },
            xattrs: 0,
            kept: false,
            layered: false.into(),
            is_volume: false.into(),
            data: Default::default(),
            known_holes: Default::default(),
            written: Default::default(),
            changes: Default::default(),
        };
        self.modify(parent, when, (1, is_dir.into()));
        if is_dir {
            self.dirs.insert(ino, Dir { root, names: HashMap::new() });
        }
        self.inodes.insert(ino, Own { root, attr: Some(attr.clone()), changed: when.1 });
        Some(Ok(attr))
    }

    /// Adds a link to a locally created inode that is not a directory.
    pub(super) fn link(&mut self, ino: Ino, (parent, name): (Ino, &Name), when: When) -> Said<Attr> {
        // By a name elsewhere others could find it.
        if self.root_of(ino)? != self.root_of(parent)? {
            return None;
        }
        let &Attr { kind, nlink, .. } = self.attr(ino)?;
        if kind == FileKind::Directory || !(1..MAX_LINKS).contains(&nlink) {
            return None;
        }
        let names = self.names(parent, name)?;
        if names.contains_key(name) {
            return Some(Err(FsError::Exists));
        }
        names.insert(name.clone(), Child { ino, kind });
        self.modify(parent, when, (1, 0));
        let attr = self.change(ino, when)?;
        attr.nlink += 1;
        Some(Ok(attr.clone()))
    }

    /// An inode has one name less.
    fn drop_link(&mut self, ino: Ino, when: When) {
        let is_gone = match self.change(ino, when) {
            Some(attr) => {
                attr.nlink = attr.nlink.saturating_sub(1);
                attr.nlink == 0
            }
            // A process that still has it open asks the namespace, or finds it by another link.
            None => true,
        };
        if is_gone {
            self.inodes.remove(&ino);
        }
    }

    /// Removes an entry that is not a directory, and returns its inode.
    pub(super) fn unlink(&mut self, parent: Ino, name: &Name, when: When) -> Said<Ino> {
        let names = self.names(parent, name)?;
        let child = match names.get(name) {
            None => return Some(Err(FsError::NotFound)),
            Some(child) if child.kind == FileKind::Directory => return Some(Err(FsError::IsDirectory)),
            Some(child) => *child,
        };
        names.remove(name);
        self.modify(parent, when, (-1, 0));
        self.drop_link(child.ino, when);
        Some(Ok(child.ino))
    }

    /// Removes an empty directory that was made here or is delegated itself; which one.
    pub(super) fn rmdir(&mut self, parent: Ino, name: &Name, when: When) -> Said<Ino> {
        let child = match self.look_up(parent, name)? {
            None => return Some(Err(FsError::NotFound)),
            Some(child) if child.kind != FileKind::Directory => return Some(Err(FsError::NotDirectory)),
            Some(child) => child.ino,
        };
        let inside = self.dirs.get(&child)?;
        if !inside.names.is_empty() {
            return Some(Err(FsError::NotEmpty));
        }
        self.names(parent, name)?.remove(name);
        self.modify(parent, when, (-1, -1));
        self.dirs.remove(&child);
        self.inodes.remove(&child);
        Some(Ok(child))
    }

    /// Renames an entry, replacing any file at the new name, and returns the renamed inode. A directory is renamed only
    /// within its parent.
    pub(super) fn rename(
        &mut self,
        (parent, name): (Ino, &Name),
        (new_parent, new_name): (Ino, &Name),
        when: When,
    ) -> Said<Ino> {
        let Some(source) = self.look_up(parent, name)? else { return Some(Err(FsError::NotFound)) };
        let target = self.look_up(new_parent, new_name)?;
        let is_dir = source.kind == FileKind::Directory;
        let is_rare = target
            .is_some_and(|target| is_dir || target.kind == FileKind::Directory || target.ino == source.ino);
        // Others may be in a directory that was there before, as in a delegation of theirs.
        let is_rare = is_rare || (is_dir && !self.is_own(source.ino));
        // An inode that moved between delegations would have to be distinguished from those created there.
        let goes_far = parent != new_parent && (is_dir || self.root_of(parent) != self.root_of(new_parent));
        if is_rare || goes_far || self.attr(parent).is_none() || self.attr(new_parent).is_none() {
            return None;
        }
        self.names(parent, name)?.remove(name);
        self.names(new_parent, new_name)?.insert(new_name.clone(), source);
        let more = if target.is_some() { 0 } else { 1 };
        if parent == new_parent {
            self.modify(parent, when, (more - 1, 0));
        } else {
            self.modify(parent, when, (-1, 0));
            self.modify(new_parent, when, (more, 0));
        }
        if let Some(target) = target {
            self.drop_link(target.ino, when);
        }
        self.change(source.ino, when);
        Some(Ok(source.ino))
    }

    /// All that is in a small file was written then, after everything else that was done to it; how it was before, and how it is.
    pub(super) fn write(&mut self, ino: Ino, len: u64, (mtime, step): When) -> Option<(Timestamp, Attr)> {
        let of = self.attr(ino)?.ctime;
        if mtime <= of {
            return None;
        }
        let attr = self.change(ino, (mtime, step))?;
        attr.mtime = mtime;
        attr.size = len;
        attr.allocated_bytes = u64::from(BLOCK_BYTES);
        attr.kept = true;
        Some((of, attr.clone()))
    }

    /// `setattr`, but for sizes.
    pub(super) fn set_attr(&mut self, ino: Ino, changes: &AttrChanges, when: When) -> Option<Attr> {
        let valid =
            |time: Option<SetTime>| !matches!(time, Some(SetTime::To(time)) if time.nanos >= 1_000_000_000);
        // Permission bits are a part of an access list.
        let has_lists = self.attr(ino)?.xattrs != 0;
        if changes.size.is_some() || has_lists || !valid(changes.atime) || !valid(changes.mtime) {
            return None;
        }
        let attr = self.change(ino, when)?;
        attr.mode = changes.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = changes.uid.unwrap_or(attr.uid);
        attr.gid = changes.gid.unwrap_or(attr.gid);
        match changes.atime {
            Some(SetTime::Now) => attr.atime = when.0,
            Some(SetTime::To(time)) => attr.atime = time,
            None => {}
        }
        match changes.mtime {
            Some(SetTime::Now) => attr.mtime = attr.ctime,
            Some(SetTime::To(time)) => attr.mtime = time,
            None => {}
        }
        Some(attr.clone())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A file has as many names as it was given, all of them in its delegation: by one elsewhere others would find it.
    #[test]
    fn links_stay_in_their_estate() {
        let (dir, other, file) = (Ino(10), Ino(11), Ino(12));
        let mut trees = Trees::default();
        for root in [dir, other] {
            let attr = Attr { kind: FileKind::Directory, nlink: 2, xattrs: 0, ..blank_attr(root) };
            trees.add_root(attr, HashMap::new());
        }
        let when = |step: u64| (Timestamp { secs: 1, nanos: 0 }, step);
        let new = NewInode { mode: 0o644, umask: 0, uid: 0, gid: 0, creator: None.into() };
        let (a, b) = (Name::new(&b"a"[..]).unwrap(), Name::new(&b"b"[..]).unwrap());
        let made = trees.make((dir, &a), (file, FileKind::File), &new, 0, when(1)).unwrap().unwrap();
        assert_eq!(trees.link(file, (other, &b), when(2)), None);
        assert_eq!(trees.link(dir, (dir, &b), when(2)), None, "a directory has one name");
        assert_eq!(trees.link(file, (dir, &a), when(2)), Some(Err(FsError::Exists)));
        assert_eq!(trees.attr(file), Some(&made), "nothing was done yet");
        let linked = trees.link(file, (dir, &b), when(2)).unwrap().unwrap();
        assert_eq!((linked.nlink, linked.ctime), (2, made.ctime.next()));
        assert_eq!(trees.attr(dir).unwrap().size, 2);
        assert_eq!(trees.unlink(dir, &a, when(3)), Some(Ok(file)));
        assert_eq!(trees.attr(file).unwrap().nlink, 1);
        assert_eq!(trees.unlink(dir, &b, when(4)), Some(Ok(file)));
        assert!(!trees.is_own(file));
    }
}

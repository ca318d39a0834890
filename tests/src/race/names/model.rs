//! A small tree, and what each change does to it. It does no I/O.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use rustix::fs::FileType;

use crate::seed::Rng;

/// A node has the number of the change that created it.
pub type Id = usize;
/// The directory that contains the tree. Other trees may share it, so its attributes are unknown.
pub const TOP: Id = 0;
/// The times that the filesystem chooses, in nanoseconds. [`Change::Touch`] sets earlier ones.
const RECENT: RangeInclusive<i128> = 1_000_000_000 * SECOND..=i128::MAX;
pub const SECOND: i128 = 1_000_000_000;

/// The paths of a tree whose names begin with `prefix`. Directories of the second level stay empty.
pub fn paths(prefix: &str) -> Vec<String> {
    ["a", "b", "c", "a/x", "a/y", "b/x"].map(|path| format!("{prefix}{path}")).into()
}

/// The target of a symbolic link. It does not exist.
pub fn target(id: Id) -> String {
    format!("nowhere-{id}")
}

#[derive(Debug, Clone)]
pub struct Node {
    pub kind: FileType,
    pub entries: BTreeMap<String, Id>,
    /// Unknown until the first `stat`.
    pub ino: Option<u64>,
    pub mode: u32,
    pub uid: u32,
    pub nlink: u64,
    pub size: u64,
    pub mtime: RangeInclusive<i128>,
    /// No later `stat` may show an earlier ctime.
    pub ctime: i128,
}

impl Node {
    fn new(kind: FileType, mode: u32, size: u64) -> Node {
        let nlink = if kind == FileType::Directory { 2 } else { 1 };
        Node { kind, entries: BTreeMap::new(), ino: None, mode, uid: 0, nlink, size, mtime: RECENT, ctime: 0 }
    }

    pub fn is_directory(&self) -> bool {
        self.kind == FileType::Directory
    }

    fn modify(&mut self) {
        self.mtime = *self.mtime.start().max(RECENT.start())..=*RECENT.end();
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Create(String),
    Mkdir(String),
    Symlink(String),
    Link(String, String),
    Unlink(String),
    Rmdir(String),
    Rename(String, String),
    Exchange(String, String),
    Chmod(String, u32),
    Chown(String, u32),
    /// Sets the mtime, in seconds.
    Touch(String, i64),
    Truncate(String, u64),
    /// Appends one byte.
    Append(String),
}

impl Change {
    /// The paths that it names, and the directories that contain them.
    pub fn paths(&self) -> Vec<&str> {
        use Change as C;
        let named = match self {
            C::Link(from, to) | C::Rename(from, to) | C::Exchange(from, to) => vec![to, from],
            C::Create(path) | C::Mkdir(path) | C::Symlink(path) | C::Unlink(path) | C::Rmdir(path) => {
                vec![path]
            }
            C::Chmod(path, _) | C::Chown(path, _) | C::Touch(path, _) | C::Truncate(path, _) => vec![path],
            C::Append(path) => vec![path],
        };
        let parents = named.iter().filter_map(|path| Some(path.split_once('/')?.0));
        named.iter().map(|path| path.as_str()).chain(parents).collect()
    }
}

/// The tree after so many changes. A removed node stays in it, without links.
#[derive(Debug, Clone)]
pub struct State {
    pub version: usize,
    pub nodes: BTreeMap<Id, Node>,
    /// The change that has led to this state.
    pub change: Option<Change>,
}

impl State {
    pub fn empty() -> State {
        State { version: 0, nodes: [(TOP, Node::new(FileType::Directory, 0o755, 0))].into(), change: None }
    }

    /// The directory of a path, if it exists, and the name in it.
    fn place<'a>(&self, path: &'a str) -> Option<(Id, &'a str)> {
        let Some((parent, name)) = path.split_once('/') else { return Some((TOP, path)) };
        self.find(parent).filter(|id| self.nodes[id].is_directory()).map(|id| (id, name))
    }

    pub fn find(&self, path: &str) -> Option<Id> {
        let (directory, name) = self.place(path)?;
        self.nodes[&directory].entries.get(name).copied()
    }

    fn node(&mut self, path: &str) -> Option<&mut Node> {
        self.find(path).and_then(|id| self.nodes.get_mut(&id))
    }

    /// Sets or removes an entry, and counts the links of all three nodes.
    fn set(&mut self, (directory, name): (Id, &str), new: Option<Id>) -> Option<()> {
        let parent = self.nodes.get_mut(&directory)?;
        parent.modify();
        let old = parent.entries.remove(name);
        parent.entries.extend(new.map(|id| (name.to_owned(), id)));
        for id in old.into_iter().chain(new).chain([directory]).filter(|id| *id != TOP) {
            let entries = self.nodes.values().flat_map(|node| node.entries.values());
            let names = entries.filter(|entry| **entry == id).count() as u64;
            let below = self.nodes[&id].entries.values().filter(|entry| self.nodes[*entry].is_directory());
            let nlink = if self.nodes[&id].is_directory() { 2 * names + below.count() as u64 } else { names };
            self.nodes.get_mut(&id)?.nlink = nlink;
        }
        Some(())
    }

    fn add(&mut self, path: &str, node: Node) -> Option<()> {
        let place = self.place(path).filter(|_| self.find(path).is_none())?;
        self.nodes.insert(self.version, node);
        self.set(place, Some(self.version))
    }

    /// The next state, or `None` if the change would fail, change nothing, or deepen the tree.
    pub fn after(&self, change: &Change) -> Option<State> {
        let mut next =
            State { version: self.version + 1, nodes: self.nodes.clone(), change: Some(change.clone()) };
        let is_directory = |id: &Id| self.nodes[id].is_directory();
        let is_empty = |id: &Id| self.nodes[id].entries.is_empty();
        let fits = |id: &Id, path: &str| {
            self.place(path).is_some_and(|(parent, _)| parent == TOP || (parent != *id && is_empty(id)))
        };
        let is_file = |node: &&mut Node| node.kind == FileType::RegularFile;
        match change {
            Change::Create(path) => next.add(path, Node::new(FileType::RegularFile, 0o644, 0))?,
            Change::Mkdir(path) => next.add(path, Node::new(FileType::Directory, 0o755, 0))?,
            Change::Symlink(path) => {
                next.add(path, Node::new(FileType::Symlink, 0o777, target(next.version).len() as u64))?;
            }
            Change::Link(from, to) => {
                let id = self.find(from).filter(|id| !is_directory(id) && self.find(to).is_none())?;
                next.set(self.place(to)?, Some(id))?;
            }
            Change::Unlink(path) | Change::Rmdir(path) => {
                self.find(path)
                    .filter(|id| is_directory(id) == matches!(change, Change::Rmdir(_)) && is_empty(id))?;
                next.set(self.place(path)?, None)?;
            }
            Change::Rename(from, to) | Change::Exchange(from, to) => {
                let (id, old) = (self.find(from).filter(|id| fits(id, to))?, self.find(to));
                let back = match change {
                    Change::Exchange(..) => Some(old.filter(|old| fits(old, from))?),
                    _ if old
                        .is_some_and(|old| is_directory(&old) != is_directory(&id) || !is_empty(&old)) =>
                    {
                        return None;
                    }
                    _ => None,
                };
                next.set(self.place(to).filter(|_| old != Some(id))?, Some(id))?;
                next.set(self.place(from)?, back)?;
            }
            Change::Chmod(path, mode) => {
                next.node(path).filter(|node| node.kind != FileType::Symlink)?.mode = *mode
            }
            Change::Chown(path, uid) => next.node(path)?.uid = *uid,
            Change::Touch(path, seconds) => {
                next.node(path)?.mtime = i128::from(*seconds) * SECOND..=i128::from(*seconds) * SECOND;
            }
            Change::Truncate(path, size) => {
                let file = next.node(path).filter(is_file).filter(|file| file.size != *size)?;
                file.size = *size;
                file.modify();
            }
            Change::Append(path) => {
                let file = next.node(path).filter(is_file)?;
                file.size += 1;
                file.modify();
            }
        }
        Some(next)
    }

    /// A random change that is possible, with the state after it. Each kind is about equally likely.
    pub fn choose(&self, paths: &[String], rng: &mut Rng) -> (Change, State) {
        let mut kind = 0;
        for attempt in 0_u64.. {
            kind = if attempt.is_multiple_of(16) { rng.below(15) } else { kind };
            let [path, other] = [(); 2].map(|()| paths[rng.below(paths.len() as u64) as usize].clone());
            let change = match kind {
                0 => Change::Create(path),
                1 => Change::Mkdir(path),
                2 => Change::Symlink(path),
                3 => Change::Link(path, other),
                4 => Change::Unlink(path),
                5 => Change::Rmdir(path),
                6 | 7 => Change::Rename(path, other),
                8 => Change::Exchange(path, other),
                // The group has the same rights as others, so the caller's groups do not matter.
                9 | 10 => Change::Chmod(path, [0o700, 0o711, 0o744, 0o755, 0o755][rng.below(5) as usize]),
                11 => Change::Chown(path, self.version as u32 + 1),
                12 => Change::Touch(path, self.version as i64 + 1),
                13 => Change::Truncate(path, rng.below(10_000)),
                _ => Change::Append(path),
            };
            if let Some(next) = self.after(&change) {
                return (change, next);
            }
        }
        unreachable!("every tree allows a change")
    }
}

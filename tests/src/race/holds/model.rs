//! A tree, and what each change does to it. A path is empty for the top, and otherwise begins with a slash.

use rustix::fs::FileType;

use crate::held::KINDS;
use crate::seed::Rng;

/// An index in [`State::nodes`].
pub type Id = usize;
pub const TOP: Id = 0;
/// The names are few, so a new directory often gets the path of an old one.
const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub parent: Id,
    pub name: String,
}

#[derive(Debug, Clone)]
pub struct Node {
    pub kind: FileType,
    /// The top and removed nodes have none.
    pub entry: Option<Entry>,
}

#[derive(Debug, Clone)]
pub enum Change {
    Create(String, FileType),
    Unlink(String),
    Rmdir(String),
    Rename(String, String),
    Exchange(String, String),
}

#[derive(Debug, Clone)]
pub struct State {
    pub nodes: Vec<Node>,
    /// The change that has led to this state.
    pub change: Option<Change>,
}

fn is_within(path: &str, ancestor: &str) -> bool {
    format!("{path}/").starts_with(&format!("{ancestor}/"))
}

impl State {
    pub fn empty() -> State {
        State { nodes: vec![Node { kind: FileType::Directory, entry: None }], change: None }
    }

    fn is_directory(&self, id: Id) -> bool {
        self.nodes[id].kind == FileType::Directory
    }

    fn is_empty(&self, id: Id) -> bool {
        self.nodes.iter().filter_map(|node| node.entry.as_ref()).all(|entry| entry.parent != id)
    }

    /// The entry that a path names, if its directory exists.
    fn entry(&self, path: &str) -> Option<Entry> {
        let (parent, name) = path.rsplit_once('/')?;
        let parent = self.find(parent).filter(|id| self.is_directory(*id))?;
        Some(Entry { parent, name: name.to_owned() })
    }

    pub fn find(&self, path: &str) -> Option<Id> {
        if path.is_empty() {
            return Some(TOP);
        }
        let entry = self.entry(path)?;
        self.nodes.iter().position(|node| node.entry.as_ref() == Some(&entry))
    }

    /// The path of a node, unless it is removed.
    pub fn path(&self, id: Id) -> Option<String> {
        if id == TOP {
            return Some(String::new());
        }
        let entry = self.nodes.get(id)?.entry.as_ref()?;
        Some(format!("{}/{}", self.path(entry.parent)?, entry.name))
    }

    /// The next state, or `None` if the change would fail or change nothing.
    pub fn after(&self, change: &Change) -> Option<State> {
        let mut nodes = self.nodes.clone();
        match change {
            Change::Create(path, kind) => {
                let entry = self.entry(path).filter(|_| self.find(path).is_none())?;
                nodes.push(Node { kind: *kind, entry: Some(entry) });
            }
            Change::Unlink(path) => {
                let id = self.find(path).filter(|id| !self.is_directory(*id))?;
                nodes[id].entry = None;
            }
            Change::Rmdir(path) => {
                let id = self.find(path).filter(|id| self.is_directory(*id) && self.is_empty(*id))?;
                nodes[id].entry = None;
            }
            Change::Rename(from, to) => {
                let id = self.find(from).filter(|_| !is_within(to, from))?;
                if let Some(old) = self.find(to) {
                    if self.is_directory(old) != self.is_directory(id) || !self.is_empty(old) {
                        return None;
                    }
                    nodes[old].entry = None;
                }
                nodes[id].entry = Some(self.entry(to)?);
            }
            Change::Exchange(from, to) => {
                let first = self.find(from).filter(|_| !is_within(to, from))?;
                let second = self.find(to).filter(|_| !is_within(from, to))?;
                nodes[first].entry = self.entry(to);
                nodes[second].entry = self.entry(from);
            }
        }
        Some(State { nodes, change: Some(change.clone()) })
    }

    /// A random path in a directory that exists.
    fn any_path(&self, rng: &mut Rng) -> String {
        let directories: Vec<String> = (0..self.nodes.len())
            .filter(|id| self.is_directory(*id))
            .filter_map(|id| self.path(id))
            .collect();
        let directory = &directories[rng.below(directories.len() as u64) as usize];
        format!("{directory}/{}", NAMES[rng.below(NAMES.len() as u64) as usize])
    }

    /// The state after a random change.
    pub fn choose(&self, rng: &mut Rng) -> State {
        loop {
            let kind = rng.below(10);
            // Most random paths do not fit a change, so each kind of change gets several attempts.
            for _ in 0..16 {
                let path = self.any_path(rng);
                let change = match kind {
                    0 | 1 => Change::Create(path, FileType::Directory),
                    2 | 3 => Change::Create(path, KINDS[rng.between(1, KINDS.len() as u64) as usize]),
                    4 => Change::Unlink(path),
                    5 => Change::Rmdir(path),
                    6..9 => Change::Rename(path, self.any_path(rng)),
                    _ => Change::Exchange(path, self.any_path(rng)),
                };
                if let Some(next) = self.after(&change) {
                    return next;
                }
            }
        }
    }
}

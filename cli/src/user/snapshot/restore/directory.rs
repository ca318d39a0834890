//! The live directories of a restore, which can be more than a process can keep open.
//!
//! 1. A user who renames directories meanwhile cannot redirect a change, because each open checks the inode number.
//! 2. A directory is opened through its parent, and stays open for a while. Its depth therefore costs nothing.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use trees::{MAX_DEPTH, Node};

use crate::user::volume::shown;

/// The most directories that stay open: a deepest path each of the live tree, the clone and the replaced tree.
const MAX_OPEN: usize = 3 * MAX_DEPTH;

thread_local! {
    /// The open directories, by their device and inode numbers.
    static OPEN: RefCell<HashMap<(u64, u64), Node>> = RefCell::default();
}

/// A live directory.
#[derive(Clone)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    id: (u64, u64),
    entry: Option<Rc<Entry>>,
}

impl Directory {
    /// The top of a tree.
    pub(super) fn new(path: PathBuf, node: &Node) -> Result<Directory> {
        ensure!(node.meta.is_dir(), "{} is not a directory; give --to DST", shown(&path));
        trees::raise_limits();
        Ok(Directory { path, id: node.id(), entry: None })
    }

    pub(super) fn open(&self) -> Result<Node> {
        if let Some(node) = OPEN.with_borrow(|open| open.get(&self.id).map(Node::reopen)) {
            return Ok(node?);
        }
        let node = match &self.entry {
            Some(entry) => entry.open()?,
            None => {
                Node::directory(&self.path).with_context(|| format!("cannot open {}", shown(&self.path)))?
            }
        };
        ensure!(node.id() == self.id, "another process has replaced {}", shown(&self.path));
        let kept = node.reopen()?;
        OPEN.with_borrow_mut(|open| {
            if open.len() >= MAX_OPEN {
                open.clear();
            }
            open.insert(self.id, kept);
        });
        Ok(node)
    }

    pub(super) fn names(&self) -> Result<Vec<OsString>> {
        self.open()?.names().with_context(|| format!("cannot list {}", shown(&self.path)))
    }

    pub(super) fn entry(&self, name: impl AsRef<OsStr>) -> Entry {
        Entry { parent: self.clone(), name: name.as_ref().to_owned() }
    }
}

/// A name in a live directory.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) parent: Directory,
    pub(super) name: OsString,
}

impl Entry {
    pub(super) fn path(&self) -> PathBuf {
        self.parent.path.join(&self.name)
    }

    pub(super) fn open(&self) -> Result<Node> {
        Node::open(self.parent.open()?, &self.name)
            .with_context(|| format!("cannot open {}", shown(&self.path())))
    }

    pub(super) fn directory(&self) -> Result<Directory> {
        self.as_directory(&self.open()?)
    }

    /// The directory `node`, which has this name.
    pub(super) fn as_directory(&self, node: &Node) -> Result<Directory> {
        let entry = Some(Rc::new(self.clone()));
        Ok(Directory { entry, ..Directory::new(self.path(), node)? })
    }
}

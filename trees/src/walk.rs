//! The steps of a walk. A walk holds the directories above its entry open, so an entry costs the same at any depth.
//!
//! 1. No walk goes deeper than [`MAX_DEPTH`] (`a_walk_ends_at_the_limit`).
//! 2. A [`Cursor`] opens only the names in which a path differs from the previous one (`a_cursor_keeps_the_common_part_open`).

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::{fmt, io};

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Node;

/// The most components in a path below the top of a tree. It protects the stack, and bounds the open descriptors.
pub const MAX_DEPTH: usize = 1000;
/// The stack that a walk to that depth may need.
pub const STACK_BYTES: usize = 32 << 20;

/// The error for an entry that lies too deep.
#[derive(Debug)]
pub struct TooDeep;

impl fmt::Display for TooDeep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the path has more than {MAX_DEPTH} components")
    }
}

impl std::error::Error for TooDeep {}

/// Lets a walk enter a path below the top of its tree.
pub fn check_depth(path: &Path) -> Result<(), TooDeep> {
    raise_limits();
    if path.iter().count() <= MAX_DEPTH { Ok(()) } else { Err(TooDeep) }
}

/// Raises the limits of this process for a walk on its main thread. Each level takes some stack, and up to three descriptors.
pub fn raise_limits() {
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        for (resource, needed) in [(Resource::Nofile, u64::MAX), (Resource::Stack, STACK_BYTES as u64)] {
            let Rlimit { current, maximum } = getrlimit(resource);
            let current = current.map(|current| current.max(needed.min(maximum.unwrap_or(needed))));
            let _only_a_deep_walk_needs_it = setrlimit(resource, Rlimit { current, maximum });
        }
    });
}

/// An inode in a tree.
#[derive(Debug)]
pub struct Place {
    /// The inode.
    pub node: Node,
    /// The path from the top of the tree.
    pub path: PathBuf,
}

impl Place {
    /// The top of a tree.
    pub fn top(node: Node) -> Place {
        Place { node, path: PathBuf::new() }
    }

    /// The names in a directory.
    pub fn names(&self) -> Result<Vec<OsString>> {
        self.node.names().with_context(|| format!("cannot list {:?}", Path::new(".").join(&self.path)))
    }

    /// The entry with that name, if there is one.
    pub fn child(&self, name: &OsStr) -> Result<Option<Place>> {
        let path = self.path.join(name);
        check_depth(&path)?;
        let node = self.node.child(name).with_context(|| format!("cannot open {path:?}"))?;
        Ok(node.map(|node| Place { node, path }))
    }
}

/// Opens one path of a tree after another. A directory that is renamed meanwhile can still be found by its old path.
#[derive(Debug)]
pub struct Cursor {
    top: Node,
    /// The components of the previous path.
    open: Vec<(OsString, Node)>,
}

impl Cursor {
    /// Begins at the top of a tree.
    pub fn new(top: &Node) -> io::Result<Cursor> {
        raise_limits();
        Ok(Cursor { top: top.reopen()?, open: Vec::new() })
    }

    /// The inode at a relative path, with its present metadata. The empty path names the top.
    pub fn open(&mut self, path: &Path) -> io::Result<Node> {
        let common = self.open.iter().zip(path).take_while(|((known, _), name)| known == name).count();
        self.open.truncate(common);
        for name in path.iter().skip(common) {
            self.open.push((name.to_owned(), Node::open(self.last(), name)?));
        }
        self.last().reopen()
    }

    /// [`Cursor::open`] with the path.
    pub fn place(&mut self, path: &Path) -> Result<Place> {
        let node = self.open(path).with_context(|| format!("cannot open {:?}", Path::new(".").join(path)))?;
        Ok(Place { node, path: path.to_owned() })
    }

    fn last(&self) -> &Node {
        self.open.last().map_or(&self.top, |(_, node)| node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_ends_at_the_limit() -> Result<()> {
        let directory = tempfile::tempdir()?;
        std::fs::create_dir(directory.path().join("d"))?;
        let at_depth = |depth| -> Result<Place> {
            Ok(Place {
                node: Node::directory(directory.path())?,
                path: std::iter::repeat_n("d", depth).collect(),
            })
        };
        assert!(at_depth(MAX_DEPTH - 1)?.child("d".as_ref())?.is_some());
        assert!(at_depth(MAX_DEPTH)?.child("d".as_ref()).is_err_and(|error| error.is::<TooDeep>()));
        Ok(())
    }

    #[test]
    fn a_cursor_keeps_the_common_part_open() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let top = directory.path();
        ["a/b/one", "a/b/two", "other"]
            .iter()
            .try_for_each(|path| std::fs::create_dir_all(top.join(path)))?;
        let mut cursor = Cursor::new(&Node::directory(top)?)?;
        cursor.open("a/b/one".as_ref())?;
        std::fs::rename(top.join("a"), top.join("moved"))?;
        assert_eq!(cursor.open("a/b/two".as_ref())?.id(), Node::directory(&top.join("moved/b/two"))?.id());
        cursor.open("other".as_ref())?;
        assert!(cursor.open("a/b/two".as_ref()).is_err());
        Ok(())
    }
}

//! Finds the regular files of trees, in directory order.
//!
//! 1. Each entry is opened relative to its directory with `O_PATH`. The walk therefore follows no symbolic link below a
//!    tree's top, and opens no FIFO or device (`only_regular_files_are_found_and_each_once`).
//! 2. The walk skips what another filesystem has below a tree's top.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::vec::IntoIter;

use anyhow::{Context, Result};
use trees::Node;

use crate::user::volume::shown;

/// A regular file.
pub(super) struct Found {
    pub(super) node: Node,
    /// Its path, for messages.
    pub(super) path: PathBuf,
}

/// A directory with the names that the walk has yet to visit.
struct Level {
    node: Node,
    path: PathBuf,
    names: IntoIter<OsString>,
}

/// Yields each file, or the error of an entry.
pub(super) struct Walk {
    tops: IntoIter<PathBuf>,
    /// The current directory is the last.
    levels: Vec<Level>,
    /// The device and inode numbers of the directories, and of the files with several links, that were visited.
    seen: HashSet<(u64, u64)>,
}

impl Walk {
    pub(super) fn new(tops: &[PathBuf]) -> Self {
        Self { tops: Vec::from(tops).into_iter(), levels: Vec::new(), seen: HashSet::new() }
    }

    /// Enters a directory, or returns a regular file.
    fn visit(&mut self, node: Node, path: &Path) -> io::Result<Option<Found>> {
        if (node.meta.is_dir() || node.meta.nlink() > 1) && !self.seen.insert(node.id()) {
            return Ok(None);
        }
        if node.meta.is_dir() {
            let names = node.names()?.into_iter();
            self.levels.push(Level { node, path: path.to_owned(), names });
            return Ok(None);
        }
        Ok(node.meta.is_file().then(|| Found { node, path: path.to_owned() }))
    }
}

impl Iterator for Walk {
    type Item = Result<Found>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let path;
            let opened = if let Some(level) = self.levels.last_mut() {
                let Some(name) = level.names.next() else {
                    self.levels.pop();
                    continue;
                };
                path = level.path.join(&name);
                match Node::open(&level.node, &name) {
                    Ok(node) if node.meta.dev() != level.node.meta.dev() => continue,
                    // The entry was removed after the listing.
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    opened => opened,
                }
            } else {
                path = self.tops.next()?;
                Node::directory(&path)
            };
            let visited = opened.and_then(|node| self.visit(node, &path));
            if let Some(item) = visited.with_context(|| format!("cannot read {}", shown(&path))).transpose() {
                return Some(item);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn only_regular_files_are_found_and_each_once() -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let at = |path: &str| temporary.path().join(path);
        fs::create_dir_all(at("tree/sub/empty"))?;
        fs::create_dir(at("outside"))?;
        fs::write(at("tree/one"), "1")?;
        fs::write(at("tree/sub/two"), "22")?;
        fs::write(at("outside/three"), "333")?;
        fs::hard_link(at("tree/one"), at("tree/sub/one"))?;
        symlink(at("outside"), at("tree/to-directory"))?;
        symlink(at("outside/three"), at("tree/to-file"))?;
        symlink(at("tree"), at("top"))?;
        mknodat(CWD, at("tree/fifo"), FileType::Fifo, Mode::RWXU, 0)?;

        let mut sizes = Vec::new();
        let mut errors = Vec::new();
        for item in Walk::new(&["missing", "tree/fifo", "top", "tree/sub"].map(at)) {
            match item {
                Ok(found) => sizes.push(found.node.meta.len()),
                Err(error) => errors.push(error.to_string()),
            }
        }
        sizes.sort_unstable();
        assert_eq!(sizes, [1, 2]);
        assert_eq!(errors, ["missing", "tree/fifo"].map(|path| format!("cannot read {}", shown(&at(path)))));
        Ok(())
    }
}

//! Identifies the copies of symbolic links and special files that have several links.
//!
//! Linux allows no stamp on such a copy, and two inodes can have equal attributes. The directory `special-links`
//! therefore has one more link to the newest copy of each, named by the inode number of its source.
//!
//! 1. Two paths share a copy only if they share the source (`equal_special_files_that_are_renamed_stay_apart`).

use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use trees::Node;

use super::LINKS;

const DIRECTORY: &str = "special-links";

pub(crate) struct SpecialLinks(Node);

impl SpecialLinks {
    pub fn open(root: &Node) -> Result<SpecialLinks> {
        root.ensure_directory(DIRECTORY).map(SpecialLinks)
    }

    /// Whether the hard links of `source` allow `copy` to stand for it.
    pub fn allow(&self, source: &Node, copy: &Node) -> Result<bool> {
        if source.meta.nlink() == 1 && copy.meta.nlink() == 1 {
            return Ok(true);
        }
        Ok(self.0.child(source.meta.ino().to_string())?.is_some_and(|newest| newest.id() == copy.id()))
    }

    /// Takes over the copies of a committed pass. It can be repeated after a crash.
    pub(super) fn install(&self, incoming: &Node) -> Result<()> {
        let Some(staged) = incoming.child(LINKS)? else { return Ok(()) };
        for name in staged.names()? {
            let copy = staged.get(&name)?;
            if !copy.meta.is_file() && !copy.meta.is_dir() {
                staged.rename(&name, &self.0, &name)?;
            }
        }
        Ok(())
    }

    /// Removes the copies that no version has.
    pub(super) fn prune(&self) -> Result<()> {
        for name in self.0.names()? {
            if self.0.get(&name)?.meta.nlink() == 1 {
                self.0.remove(&name)?;
            }
        }
        Ok(())
    }
}

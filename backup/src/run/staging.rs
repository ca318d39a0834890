//! Prepares the files of a new version outside the mirror.
//!
//! A copy is never changed once it is made, so several paths and versions can share it by hard links.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use rustix::fs::{self, XattrFlags};

use super::stamp::{has_same_data, is_copy_of, stamp};
use crate::fs::{Attributes, Node, STAMP_XATTR, copy_content};
use crate::repository::{FILES, staged_place};

/// Holds this run's copies of files with several links, named by their stamps.
const LINKS: &str = "links";
const PROBE: &str = "probe";

pub(super) struct Staging {
    files: Node,
    links: Node,
    is_scan: bool,
    next: u64,
}

pub(super) struct Staged {
    pub number: u64,
    /// False if the file is a link to an existing copy.
    pub is_copied: bool,
    pub changed_during_copy: bool,
}

impl Staging {
    pub fn new(incoming: &Node, is_scan: bool) -> Result<Staging> {
        let (files, links) = (incoming.ensure_directory(FILES)?, incoming.ensure_directory(LINKS)?);
        // Without stamps every regular file would fail, so one clear error is better.
        fs::setxattr(files.handle(), STAMP_XATTR, b"", XattrFlags::empty())
            .context("the filesystem of the backup does not store extended attributes")?;
        Ok(Staging { files, links, is_scan, next: 0 })
    }

    /// Stages an entry that is not a directory. `known` are the paths where the mirror may already have a copy.
    pub fn stage(&mut self, source: &Node, current: &Node, known: &[PathBuf]) -> Result<Staged> {
        let number = self.next;
        self.next += 1;
        let (directory, name) = staged_place(number);
        let directory = self.files.ensure_directory(directory)?;
        let stamp = stamp(&source.meta);
        if let Some(copy) = self.existing_copy(source, &stamp, current, known)? {
            copy.link_into(&directory, &name).context("cannot link to an existing copy")?;
            return Ok(Staged { number, is_copied: false, changed_during_copy: false });
        }
        let attributes = Attributes::read(source)?;
        let copy = copy_content(source, &directory, name.as_ref())?;
        if source.meta.is_file() {
            fs::setxattr(copy.handle(), STAMP_XATTR, stamp.as_bytes(), XattrFlags::empty())
                .context("cannot stamp the copy")?;
        }
        attributes.apply(&copy)?;
        if source.meta.nlink() > 1 {
            copy.link_into(&self.links, &stamp)?;
        }
        let now = source.fd.metadata()?;
        let changed_during_copy =
            (now.len(), now.modified()?) != (source.meta.len(), source.meta.modified()?);
        Ok(Staged { number, is_copied: true, changed_during_copy })
    }

    fn existing_copy(
        &self,
        source: &Node,
        stamp: &str,
        current: &Node,
        known: &[PathBuf],
    ) -> Result<Option<Node>> {
        if let Some(copy) = self.links.child(stamp)? {
            return Ok(Some(copy));
        }
        // Without a stamp, an equal entry can be a copy of another inode. Only real hard links share one then.
        let is_linked = source.meta.nlink() > 1;
        if !source.meta.is_file() && !is_linked {
            return Ok(None);
        }
        for path in known {
            let Some(copy) = current.find(path)? else { continue };
            // A rename onto one link moves the change time of the inode, but no event names that inode. A run that is
            // not a scan then skips the other links, and a new copy would separate this link from them.
            if is_copy_of(source, &copy)? || (is_linked && !self.is_scan && has_same_data(source, &copy)?) {
                return Ok(Some(copy));
            }
        }
        Ok(None)
    }

    /// Tries attributes on a scratch directory. A committed plan must not have a step that can never succeed.
    pub fn probe(&self, attributes: &Attributes) -> Result<()> {
        let applied = attributes.apply(&self.links.ensure_directory(PROBE)?);
        self.links.remove(PROBE)?;
        applied
    }
}

//! Decides whether a copy in the backup is up to date.

use std::fs::Metadata;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Result;
use trees::{Attributes, Flags, Node};

use super::scrub::Scrub;
use crate::label::Label;
use crate::repository::{Overflow, SpecialLinks};
use crate::volume::Changes;

const BUFFER_BYTES: usize = 1 << 20;

/// Identifies an inode and its state. No program can set the change time, so a preserved `mtime` hides nothing.
pub(super) fn stamp(meta: &Metadata) -> String {
    format!("{}{}.{:09}", without_ctime(meta), meta.ctime(), meta.ctime_nsec())
}

/// The stamp of a copy that was read from a snapshot. It names the inode, and matches none of its states.
pub(super) fn snapshot_stamp(meta: &Metadata) -> String {
    format!("{} snapshot", meta.ino())
}

pub(super) fn without_ctime(meta: &Metadata) -> String {
    format!("{} {} {}.{:09} ", meta.ino(), meta.len(), meta.mtime(), meta.mtime_nsec())
}

/// Whether an entry of the backup is a copy of a regular file in this state.
pub(super) fn is_stamped_with(copy: &Node, source: &Node) -> Result<bool> {
    Ok(copy.meta.is_file() && Label::read(copy)?.stamp == stamp(&source.meta))
}

/// Whether a copy that this pass has made with `attributes` also stands for the present state of the same inode.
pub(super) fn is_still_copy(source: &Node, copy: &Node, attributes: &Attributes) -> Result<bool> {
    if source.meta.is_file() {
        return Ok(is_stamped_with(copy, source)? || has_same_data(source, copy, attributes)?);
    }
    Ok(Attributes::of_source(source)? == *attributes)
}

/// Whether a regular file in the backup is a copy of another inode than `source`.
pub(super) fn is_of_other_inode(source: &Node, copy: &Node) -> Result<bool> {
    Ok(copy.meta.is_file() && !Label::read(copy)?.stamp.starts_with(&format!("{} ", source.meta.ino())))
}

/// The newest version.
#[derive(Clone, Copy)]
pub(super) struct Current<'a> {
    pub root: &'a Node,
    pub overflow: &'a Overflow,
    pub special_links: &'a SpecialLinks,
    /// Set if a matching stamp is not enough.
    pub scrub: Option<&'a Scrub>,
    /// The changes since the snapshot that it was copied from, if the source is a later snapshot.
    pub changes: Option<&'a Changes<'a>>,
}

impl Current<'_> {
    /// Whether `copy`, the entry at `path`, is up to date. Linux allows no stamp on symbolic links and special files,
    /// so they are compared.
    pub fn is_copy_of(&self, source: &Node, path: &Path, copy: &Node) -> Result<bool> {
        if source.meta.file_type() != copy.meta.file_type() {
            return Ok(false);
        }
        if source.meta.is_file() {
            let is_stamped = is_stamped_with(copy, source)?;
            let Some(scrub) = self.scrub.filter(|_| is_stamped) else { return Ok(is_stamped) };
            // A stored copy can have its stamp and lack its source's flags.
            return Ok(Flags::of_source(source)? == self.overflow.attributes(path, copy)?.flags
                && scrub.keeps(source, path, copy, self.overflow.get(path).is_some())?);
        }
        Ok(source.meta.rdev() == copy.meta.rdev()
            && self.special_links.allow(source, copy)?
            && (!source.meta.is_symlink() || source.link_target()? == copy.link_target()?)
            && Attributes::of_source(source)? == self.overflow.attributes(path, copy)?)
    }
}

/// Whether `copy` is a copy of this regular file, which has changed in nothing but its change time. It reads both.
/// `attributes` are those of the copy.
pub(super) fn has_same_data(source: &Node, copy: &Node, attributes: &Attributes) -> Result<bool> {
    let is_candidate = source.meta.is_file()
        && copy.meta.is_file()
        && Label::read(copy)?.stamp.starts_with(&without_ctime(&source.meta))
        && Attributes::of_source(source)? == *attributes;
    if !is_candidate {
        return Ok(false);
    }
    let (mut source, mut copy) =
        (BufReader::with_capacity(BUFFER_BYTES, source.open_for_reading()?), copy.open_for_reading()?);
    let mut found = Vec::new();
    loop {
        let expected = source.fill_buf()?;
        let length = expected.len();
        found.clear();
        // At the end of the source, one more byte shows whether the copy ends too.
        copy.by_ref().take(length.max(1) as u64).read_to_end(&mut found)?;
        if found != expected || length == 0 {
            return Ok(found == expected);
        }
        source.consume(length);
    }
}

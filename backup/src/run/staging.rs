//! Prepares the files of a new version outside `current/`.
//!
//! Only a repair changes a copy once it is made, so several paths and versions can share it by hard links.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::{self, XattrFlags};
use trees::copy::{copy_special, create_file, fill, patch};
use trees::{Attributes, Node, STAMP_XATTR, Syncer};

use super::disks::Disk;
use super::snapshots::Delta;
use super::stamp::{Current, has_same_data, is_still_copy, snapshot_stamp, stamp};
use crate::checksum::Checksum;
use crate::label::Label;
use crate::repository::{FILES, LINKS, staged_place};

const PROBE: &str = "probe";

pub(super) struct Staging {
    files: Node,
    links: Node,
    /// The attributes of those copies in `links` that cannot hold them.
    overflow: HashMap<u64, Attributes>,
    needs_fsync: bool,
    is_scan: bool,
    next: u64,
}

pub(super) struct Staged {
    pub number: u64,
    /// The size of the ranges that came from the source. `None` if the file is a link to an existing copy.
    pub read_bytes: Option<u64>,
    pub changed_during_copy: bool,
    /// The attributes, if the copy cannot hold them.
    pub overflow: Option<Attributes>,
}

impl Staging {
    pub fn new(incoming: &Node, is_scan: bool) -> Result<Staging> {
        let (files, links) = (incoming.ensure_directory(FILES)?, incoming.ensure_directory(LINKS)?);
        // Without stamps every regular file would fail, so one clear error is better.
        fs::setxattr(files.handle(), STAMP_XATTR, b"", XattrFlags::empty())
            .context("the filesystem of the backup does not store extended attributes")?;
        let needs_fsync = Syncer::new(files.open_for_reading()?)?.needs_fsync_of_files();
        Ok(Staging { files, links, overflow: HashMap::new(), needs_fsync, is_scan, next: 0 })
    }

    /// Stages an entry that is not a directory. `known` are the paths where `current/` may already have a copy.
    pub fn stage(
        &mut self,
        source: &Node,
        path: &Path,
        current: Current<'_>,
        known: &[PathBuf],
        disk: Option<&Disk>,
    ) -> Result<Staged> {
        let number = self.next;
        self.next += 1;
        let (directory, name) = staged_place(number);
        let directory = self.files.ensure_directory(directory)?;
        if !matches!(disk, Some(Disk::Snapshot(_)))
            && let Some((copy, overflow)) = self.existing_copy(source, path, current, known)?
        {
            match copy.link_into(&directory, &name) {
                // Old versions add to the links of a copy. A new copy takes over when the filesystem allows no more.
                Err(error) if error.kind() == ErrorKind::TooManyLinks => {}
                linked => {
                    linked.context("cannot link to an existing copy")?;
                    return Ok(Staged { number, read_bytes: None, changed_during_copy: false, overflow });
                }
            }
        }
        let (attributes, from) = Attributes::open_source(source)?;
        let (copy, read_bytes) = match (disk, from) {
            (Some(Disk::Snapshot(clone)), _) => {
                let size = clone.metadata()?.len();
                let (copy, (checksum, read_bytes)) =
                    create_file(&directory, name.as_ref(), |to| Ok(Checksum::copy(clone, to, size)?))?;
                Label::write(&copy, &snapshot_stamp(&source.meta), checksum)?;
                (copy, read_bytes)
            }
            (_, Some(from)) => {
                let delta = Delta::find(source, current, known)?;
                new_copy(source, &from, delta, &directory, name.as_ref())?
            }
            (_, None) => (copy_special(source, &directory, name.as_ref())?, source.meta.len()),
        };
        let now = source.fd.metadata()?;
        if let Some(Err(torn)) = disk.map(|disk| disk.ensure_unchanged(&now)) {
            directory.remove(&name)?;
            return Err(torn);
        }
        let overflow = attributes.store(&copy).is_err().then_some(attributes);
        if self.needs_fsync && source.meta.is_file() {
            copy.fd.sync_all().context("cannot write the copy to disk")?;
        }
        if source.meta.nlink() > 1 {
            self.remember(source.meta.ino(), &copy, overflow.as_ref())?;
        }
        let changed_during_copy =
            disk.is_none() && (now.len(), now.modified()?) != (source.meta.len(), source.meta.modified()?);
        Ok(Staged { number, read_bytes: Some(read_bytes), changed_during_copy, overflow })
    }

    /// Offers a copy to the other links of its source.
    fn remember(&mut self, inode: u64, copy: &Node, overflow: Option<&Attributes>) -> Result<()> {
        self.links.remove(inode.to_string())?;
        match overflow {
            Some(attributes) => self.overflow.insert(inode, attributes.clone()),
            None => self.overflow.remove(&inode),
        };
        Ok(copy.link_into(&self.links, inode.to_string())?)
    }

    /// A copy of the source's present state, with the attributes that it cannot hold.
    ///
    /// A rename onto one link moves the change time of the inode, but no event names that inode. A new copy would then
    /// separate this link from the others for good, so a copy with the same data serves too.
    fn existing_copy(
        &self,
        source: &Node,
        path: &Path,
        current: Current<'_>,
        known: &[PathBuf],
    ) -> Result<Option<(Node, Option<Attributes>)>> {
        if let Some(copy) = self.links.child(source.meta.ino().to_string())? {
            let overflow = self.overflow.get(&source.meta.ino()).cloned();
            let attributes = overflow.clone().map_or_else(|| Attributes::of_copy(&copy), Ok)?;
            if is_still_copy(source, &copy, &attributes)? {
                return Ok(Some((copy, overflow)));
            }
        }
        // Without a stamp, an equal entry can be a copy of another inode. Only real hard links share one then.
        let is_linked = source.meta.nlink() > 1;
        if !source.meta.is_file() && !is_linked {
            return Ok(None);
        }
        // A link with an up-to-date copy keeps it, so the others must take that one, even if their own has the same data
        // (`a_link_that_is_made_during_a_run_joins_the_others`).
        for other in known {
            if let Some(copy) = current.root.find(other)?
                && current.is_copy_of(source, other, &copy)?
            {
                return Ok(Some((copy, current.overflow.get(other).cloned())));
            }
        }
        // A diff names every changed inode, so all its links get the new copy.
        if current.changes.is_some() {
            return Ok(None);
        }
        // A scan renews the stamp of the links that it has not passed yet.
        for other in known.iter().filter(|other| is_linked && (!self.is_scan || other.as_path() < path)) {
            if let Some(copy) = current.root.find(other)?
                && has_same_data(source, &copy, &current.overflow.attributes(other, &copy)?)?
            {
                return Ok(Some((copy, current.overflow.get(other).cloned())));
            }
        }
        Ok(None)
    }

    /// Whether a directory of the backup can hold these attributes. A committed plan must not have a step that fails.
    pub fn fits_directory(&self, attributes: &Attributes) -> Result<bool> {
        let fits = attributes.store(&self.links.ensure_directory(PROBE)?).is_ok();
        self.links.remove(PROBE)?;
        Ok(fits)
    }
}

/// Creates the copy of a regular file, from its previous copy if there is a delta. Returns the bytes that came from the source.
fn new_copy(
    source: &Node,
    from: &File,
    delta: Option<Delta>,
    directory: &Node,
    name: &OsStr,
) -> Result<(Node, u64)> {
    let size = source.meta.len();
    let (copy, (checksum, read_bytes)) = match delta {
        None => create_file(directory, name, |to| Ok(Checksum::copy(from, to, size)?))?,
        Some(Delta { copy: previous, checksum, ranges }) => create_file(directory, name, |to| {
            let old = previous.open_for_reading()?;
            fill(&old, to, previous.meta.len().min(size), &mut |_| Ok(()))?;
            let mut read_bytes = 0;
            patch(from, to, &ranges, &mut |bytes| {
                read_bytes += bytes;
                Ok(())
            })?;
            Ok((checksum.patched(&old, &directory.get(name)?.open_for_reading()?, &ranges)?, read_bytes))
        })?,
    };
    Label::write(&copy, &stamp(&source.meta), checksum)?;
    Ok((copy, read_bytes))
}

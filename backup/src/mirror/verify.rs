//! Compares a copy with its snapshot.
//!
//! 1. After each run, [`changes`] finds what another process has done to the target meanwhile
//!    (`changes_during_a_run_are_found_and_repaired`). That includes a write to an old file whose modification time the run
//!    has set afterwards (`a_write_to_a_file_that_the_run_updates_is_found`). It reads no new file.
//! 2. [`everything`] compares names, types, attributes, hard links and bytes, and uses no diff
//!    (`a_verification_finds_what_no_diff_shows`).

use std::collections::{BTreeSet, HashMap};
use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use trees::compare::have_same_bytes;
use trees::{Attributes, DirectHandle, Node, TooDeep, check_depth};

use super::failures::{Failures, Scope};
use super::root;
use super::workspace::{child, find};
use crate::Monitor;
use crate::volume::Changes;

/// The differences between two trees, apart from the known ones.
pub(super) fn everything(
    original: &Node,
    copy: &Node,
    known: &Failures,
    monitor: &mut dyn Monitor,
) -> Result<Failures> {
    let mut comparison = Comparison::new(None, known, monitor);
    if !known.contains(Path::new("")) && root::attributes(original)? != root::attributes(copy)? {
        comparison.found.add(Path::new(""), Scope::Attributes, "the attributes differ".to_owned());
    }
    comparison.entries(Path::new(""), original, copy)?;
    Ok(comparison.found)
}

/// The same for the entries that have changed in the target during a run. It reads only the changed ranges of old files.
pub(super) fn changes(
    original: &Node,
    copy: &Node,
    during: &Changes<'_>,
    known: &Failures,
    monitor: &mut dyn Monitor,
) -> Result<Failures> {
    let mut comparison = Comparison::new(Some(during), known, monitor);
    for change in during.diff.changed.values() {
        let path = &change.new_path;
        if known.covers(path) || check_depth(path).is_err() {
            continue;
        }
        let (Some(original), Some(copy)) = (find(original, path)?, find(copy, path)?) else { continue };
        if !path.as_os_str().is_empty() {
            comparison.inode(path, &original, &copy, Scope::Attributes)?;
        }
        for name in &change.names {
            comparison.entry(&path.join(name), &original, &copy)?;
        }
    }
    Ok(comparison.found)
}

struct Comparison<'a> {
    /// The changes to which the comparison is limited.
    during: Option<&'a Changes<'a>>,
    /// The copy of each original with several links, by inode numbers.
    copies: HashMap<u64, u64>,
    /// The reverse of `copies`.
    originals: HashMap<u64, u64>,
    known: &'a Failures,
    found: Failures,
    monitor: &'a mut dyn Monitor,
}

impl<'a> Comparison<'a> {
    fn new(during: Option<&'a Changes<'a>>, known: &'a Failures, monitor: &'a mut dyn Monitor) -> Self {
        let (copies, originals, found) = Default::default();
        Comparison { during, copies, originals, known, found, monitor }
    }

    /// Compares all entries of two directories.
    fn entries(&mut self, path: &Path, original: &Node, copy: &Node) -> Result<()> {
        let cannot = || format!("cannot list {path:?}");
        let lists = [original.names().with_context(cannot)?, copy.names().with_context(cannot)?];
        let names: BTreeSet<_> = lists.into_iter().flatten().collect();
        names.into_iter().try_for_each(|name| self.entry(&path.join(name), original, copy))
    }

    /// Compares the entries of two parents that have this path.
    fn entry(&mut self, path: &Path, original_parent: &Node, copy_parent: &Node) -> Result<()> {
        if self.known.covers(path) {
            return Ok(());
        }
        match (child(original_parent, path)?, child(copy_parent, path)?) {
            (Some(_), _) if check_depth(path).is_err() => {
                self.report(path, Scope::Entry, &TooDeep.to_string())
            }
            (Some(original), Some(copy)) => {
                // A changed name can lead to another directory.
                let scope = if self.during.is_some() { Scope::Entry } else { Scope::Attributes };
                self.inode(path, &original, &copy, scope)?;
                if original.meta.is_dir() && copy.meta.is_dir() && !self.has_own_changes(&copy) {
                    self.entries(path, &original, &copy)?;
                }
            }
            (Some(_), None) => self.report(path, Scope::Entry, "the target lacks it"),
            (None, Some(_)) => self.report(path, Scope::Entry, "only the target has it"),
            (None, None) => {}
        }
        Ok(())
    }

    /// Whether the diff lists the changed names of this directory.
    fn has_own_changes(&self, copy: &Node) -> bool {
        self.during.is_some_and(|during| during.diff.changed.contains_key(&during.volume.inode(&copy.meta)))
    }

    /// `scope` applies to a difference between two directories.
    fn inode(&mut self, path: &Path, original: &Node, copy: &Node, scope: Scope) -> Result<()> {
        self.monitor.checkpoint()?;
        if self.known.covers(path) || self.known.contains(path) {
            return Ok(());
        }
        let scope = if original.meta.is_dir() && copy.meta.is_dir() { scope } else { Scope::Entry };
        let difference = match self.during {
            Some(during) => self.difference_after_run(during, original, copy),
            None => self.difference(original, copy),
        };
        match difference {
            Ok(None) => {}
            Ok(Some(what)) => self.report(path, scope, what),
            Err(error) => self.report(path, scope, &format!("cannot compare it: {error:#}")),
        }
        Ok(())
    }

    fn difference_after_run(
        &mut self,
        during: &Changes<'_>,
        original: &Node,
        copy: &Node,
    ) -> Result<Option<&'static str>> {
        if summary(&original.meta) != summary(&copy.meta) {
            return Ok(Some("the copy differs"));
        }
        let inode = during.volume.inode(&copy.meta);
        if !during.diff.changed.contains_key(&inode) {
            return Ok(None);
        }
        if Attributes::of_source(original)? != Attributes::of_source(copy)? {
            return Ok(Some("the attributes differ"));
        }
        let Some(ranges) = during.ranges(inode)? else { return Ok(None) };
        Ok((!self.has_same_bytes(original, copy, ranges)?).then_some("the contents differ"))
    }

    fn difference(&mut self, original: &Node, copy: &Node) -> Result<Option<&'static str>> {
        let (ours, theirs) = (&original.meta, &copy.meta);
        if (ours.file_type(), ours.rdev()) != (theirs.file_type(), theirs.rdev()) {
            return Ok(Some("the types differ"));
        }
        if !ours.is_dir() && ours.nlink().max(theirs.nlink()) > 1 {
            let (first, second) = (ours.ino(), theirs.ino());
            match (self.copies.insert(first, second), self.originals.insert(second, first)) {
                (None, None) => {}
                known if known == (Some(second), Some(first)) => return Ok(None),
                _ => return Ok(Some("the hard links differ")),
            }
        }
        Ok(if Attributes::of_source(original)? != Attributes::of_source(copy)? {
            Some("the attributes differ")
        } else if ours.is_symlink() && original.link_target()? != copy.link_target()? {
            Some("the symbolic links differ")
        } else if ours.is_file() && ours.len() != theirs.len() {
            Some("the sizes differ")
        } else if ours.is_file() && !self.has_same_bytes(original, copy, std::iter::once(0..ours.len()))? {
            Some("the contents differ")
        } else {
            None
        })
    }

    /// Compares some ranges of two regular files of the same size.
    fn has_same_bytes(
        &mut self,
        original: &Node,
        copy: &Node,
        ranges: impl IntoIterator<Item = Range<u64>>,
    ) -> Result<bool> {
        let one = original.open_for_reading()?;
        let other = copy.open_for_reading()?;
        // Read-ahead wastes nothing on a whole file.
        let direct = match self.during {
            Some(_) => [DirectHandle::of(&one)?, DirectHandle::of(&other)?],
            None => Default::default(),
        };
        for range in ranges {
            let range = range.start..range.end.min(copy.meta.len());
            let one = direct[0].for_range(&range).unwrap_or(&one);
            let other = direct[1].for_range(&range).unwrap_or(&other);
            if !have_same_bytes(one, other, range, &mut |bytes| self.monitor.compared(bytes))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn report(&mut self, path: &Path, scope: Scope, what: &str) {
        let cause = if self.during.is_some() {
            "another process has changed the target during the run: "
        } else {
            ""
        };
        self.found.add(path, scope, format!("{cause}{what}"));
    }
}

/// What one `stat` says about an inode, as far as a copy has it too.
pub(super) fn summary(meta: &Metadata) -> impl PartialEq {
    let size = if meta.is_dir() { 0 } else { meta.len() };
    (meta.mode(), meta.uid(), meta.gid(), meta.mtime(), meta.mtime_nsec(), size)
}

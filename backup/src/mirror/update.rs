//! Makes the target equal to a snapshot.
//!
//! An update has no plan and no journal. It starts from the changes that both volumes have had since their common
//! snapshot. The work of an interrupted run is among the target's changes, and so are the writes of users.
//!
//! 1. The target ends equal to the snapshot from any state (`a_mirror_equals_its_source_after_any_interruption`).
//! 2. A new file gets its attributes only after its data is durable. A resumed run can therefore keep each file that has
//!    them (`a_resumed_run_keeps_the_finished_files`).
//! 3. Every file that an update writes in place has changed durably before. No crash can hide such a write from the
//!    next diff.
//! 4. No symbolic link is followed. An old inode is changed only if its number proves that it is the counterpart
//!    (`changes_during_a_run_are_found_and_repaired`).
//! 5. An entry that cannot be copied does not end the update. A file then keeps its previous version
//!    (`a_lost_block_fails_one_file`).

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use trees::{Attributes, Flags, Node, ReadAhead, check_depth, concurrently};

use super::counterparts::{Counterpart, Counterparts, Divergence};
use super::failures::{Failures, Scope};
use super::root;
use super::workspace::{self, Workspace, is_omitted, remove};
use crate::Monitor;
use crate::volume::{Diff, Volume};

/// The most files that stay open for their `fsync`. A mount commits concurrent ones together.
const MAX_UNSYNCED: usize = 128;
/// The name in the pool of a file that will replace another one.
const REPLACEMENT: &str = "new";

/// What an update has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// The entries that it has examined.
    pub examined: u64,
    /// The regular files that it has written.
    pub files: u64,
    /// The bytes that it has copied into them.
    pub bytes: u64,
}

/// What to make of the target.
pub(super) struct Goal<'a> {
    /// The volume that has the snapshot.
    pub volume: &'a dyn Volume,
    /// The snapshot's top directory.
    pub root: Node,
    /// `None` if everything has to be copied.
    pub since: Option<Divergence<'a>>,
    /// What interrupted runs have done to the target for the same snapshot.
    pub resumed: Option<&'a Diff>,
}

/// What is known of the entries of a directory in the target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// It is as old as the common snapshot. Only the changed names can be wrong.
    Common,
    /// An interrupted run has created it for the same snapshot.
    Resumed,
    /// Nothing is known.
    Unknown,
}

/// A name in a directory of the target.
#[derive(Clone, Copy)]
struct Slot<'a> {
    path: &'a Path,
    parent: &'a Node,
    name: &'a OsStr,
    /// What is known of `parent`.
    origin: Origin,
    /// Whether the name has kept its inode on both sides.
    is_intact: bool,
}

/// Makes the target equal to the goal, durably, except for the entries that it returns. `pool` is a name that no earlier
/// run has used.
pub(super) fn run(
    goal: &Goal<'_>,
    workspace: &Workspace,
    pool: &str,
    work: &mut Work,
    monitor: &mut dyn Monitor,
) -> Result<Failures> {
    let (pool, top) = (workspace.create_pool(pool)?, Path::new(""));
    let gather = |since| Counterparts::gather(since, (&goal.root, &workspace.root), &pool, monitor);
    let counterparts = goal.since.map(gather).transpose()?.unwrap_or_default();
    // Invariant 3: the links in the pool have advanced the change times.
    workspace.sync()?;
    let (unsynced, flagged, failures) = Default::default();
    let mut update =
        Update { goal, workspace, pool, counterparts, unsynced, flagged, failures, work, monitor };
    let origin = if goal.since.is_some() { Origin::Common } else { Origin::Unknown };
    update.directory(top, &goal.root, &workspace.root, origin)?;
    update.sync_files()?;
    workspace.remove_pools()?;
    update.set_flags()?;
    let set = root::attributes(&goal.root).and_then(|all| root::set_attributes(workspace, &all));
    update.note(top, Scope::Attributes, set)?;
    workspace.sync().map(|()| update.failures)
}

struct Update<'a> {
    goal: &'a Goal<'a>,
    workspace: &'a Workspace,
    pool: Node,
    /// An inode loses its pair once it is up to date. New files with several links join the pool.
    counterparts: Counterparts,
    /// The files that await their `fsync`, and then their attributes.
    unsynced: Vec<(PathBuf, Node, Attributes)>,
    /// The inodes that get flags at the end. An immutable file can neither get a link nor lose one.
    flagged: Vec<(PathBuf, u64, Flags)>,
    failures: Failures,
    work: &'a mut Work,
    monitor: &'a mut dyn Monitor,
}

/// The context of an error that ends the update.
#[derive(Debug)]
struct Fatal;

impl fmt::Display for Fatal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the run cannot continue")
    }
}

/// Whether all further entries would fail too.
fn is_fatal(error: &anyhow::Error) -> bool {
    let kind = error
        .downcast_ref::<io::Error>()
        .map(io::Error::kind)
        .or(error.downcast_ref::<Errno>().map(|errno| errno.kind()));
    error.is::<Fatal>()
        || matches!(
            kind,
            Some(ErrorKind::StorageFull | ErrorKind::NotConnected | ErrorKind::ConnectionAborted)
        )
}

fn cannot_copy(path: &Path) -> String {
    format!("cannot copy {:?}", Path::new(".").join(path))
}

impl Update<'_> {
    /// Invariant 5: notes the error of one entry, and returns `None` for it.
    fn note<T>(&mut self, path: &Path, scope: Scope, result: Result<T>) -> Result<Option<T>> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error,
        };
        // A cluster that is down, or a lost lock, makes every entry fail.
        if is_fatal(&error) || self.workspace.sync().is_err() || self.goal.volume.snapshots().is_err() {
            return Err(error.context(cannot_copy(path)));
        }
        self.failures.add(path, scope, format!("{error:#}"));
        Ok(None)
    }

    fn directory(&mut self, path: &Path, original: &Node, copy: &Node, origin: Origin) -> Result<()> {
        let pair = self.counterparts.pairs.remove(&self.goal.volume.inode(&original.meta));
        let (renewed, is_root) = (self.counterparts.renewed.remove(path), path.as_os_str().is_empty());
        let has_changed = pair.is_some() || renewed.is_some() || origin != Origin::Common;
        let prepare = || -> Result<BTreeSet<OsString>> {
            if has_changed {
                Flags::clear(copy)?;
            }
            Ok(match origin {
                Origin::Common => pair.map(|pair| pair.names).into_iter().chain(renewed).flatten().collect(),
                _ => original.names()?.into_iter().chain(copy.names()?).collect(),
            })
        };
        let changed = if is_root { Some(prepare()?) } else { self.note(path, Scope::Entry, prepare())? };
        let Some(changed) = changed else { return Ok(()) };
        let selected = self.counterparts.selected.remove(path).unwrap_or_default();
        let names = Vec::from_iter(changed.union(&selected).cloned());
        let mut ahead = (origin == Origin::Unknown).then(ReadAhead::default);
        for (at, name) in names.iter().enumerate() {
            self.monitor.checkpoint()?;
            let _open = ahead.as_mut().map(|ahead| ahead.advance(original, &names[at..]));
            self.work.examined += 1;
            let (path, is_intact) = (path.join(name), origin == Origin::Common && !changed.contains(name));
            let placed = self.entry(original, Slot { path: &path, parent: copy, name, origin, is_intact });
            if let Some((original, copy, origin)) = self.note(&path, Scope::Entry, placed)?.flatten() {
                self.directory(&path, &original, &copy, origin)?;
            }
            if self.unsynced.len() >= MAX_UNSYNCED {
                self.sync_files()?;
            }
        }
        if has_changed && !is_root {
            let set = Attributes::of_source(original).and_then(|all| self.set_attributes(path, copy, &all));
            self.note(path, Scope::Attributes, set)?;
        }
        Ok(())
    }

    /// Gives a name the right inode. Returns a directory that has yet to be filled: the original, and the copy.
    fn entry(&mut self, original_parent: &Node, slot: Slot<'_>) -> Result<Option<(Node, Node, Origin)>> {
        let found = slot.parent.child(slot.name)?;
        let Some(original) = workspace::child(original_parent, slot.path)? else {
            if found.is_some_and(|found| !is_omitted(slot.path, &found)) {
                remove(slot.parent, slot.name)?;
            }
            return Ok(None);
        };
        check_depth(slot.path)?;
        if let Some(found) = &found {
            ensure!(!found.is_mounted_in(slot.parent)?, "a mount hides it in the target");
        }
        let found = found.filter(|found| found.meta.file_type() == original.meta.file_type());
        let inode = self.goal.volume.inode(&original.meta);
        if original.meta.is_dir() {
            let (copy, origin) = self.place_directory(inode, slot, found)?;
            return Ok(Some((original, copy, origin)));
        }
        if self.counterparts.pooled.contains(&inode) {
            self.link_from_pool(&original, inode, slot, found)?;
        } else if found.is_none() || !self.is_unchanged(inode, slot) {
            self.create(&original, inode, slot, found)?;
        }
        Ok(None)
    }

    /// Whether the slot of an inode without a pair already has the right inode.
    fn is_unchanged(&self, inode: u64, slot: Slot<'_>) -> bool {
        slot.is_intact && self.goal.since.is_some_and(|since| !since.source.diff.changed.contains_key(&inode))
    }

    /// Whether an interrupted run has created this entry for the same snapshot.
    fn is_resumed(&self, found: &Node, slot: Slot<'_>) -> bool {
        let inode = found.meta.ino();
        self.goal.resumed.is_some_and(|done| {
            done.created.contains(&inode)
                || (slot.origin == Origin::Resumed && !done.changed.contains_key(&inode))
        })
    }

    fn place_directory(&mut self, inode: u64, slot: Slot<'_>, found: Option<Node>) -> Result<(Node, Origin)> {
        if self.counterparts.pooled.remove(&inode) {
            let copy = self.pool.get(inode.to_string())?;
            remove(slot.parent, slot.name)?;
            self.pool.rename(inode.to_string(), slot.parent, slot.name)?;
            return Ok((copy, Origin::Common));
        }
        if let Some(found) = found {
            let pair = self.counterparts.pairs.get(&inode);
            if pair.map_or_else(|| self.is_unchanged(inode, slot), |pair| pair.inode == found.meta.ino()) {
                return Ok((found, Origin::Common));
            }
            if self.is_resumed(&found, slot) {
                return Ok((found, Origin::Resumed));
            }
        }
        remove(slot.parent, slot.name)?;
        Ok((slot.parent.ensure_directory(slot.name)?, Origin::Unknown))
    }

    /// Gives a pooled inode a name. Its first name also brings it up to date.
    fn link_from_pool(
        &mut self,
        original: &Node,
        inode: u64,
        slot: Slot<'_>,
        found: Option<Node>,
    ) -> Result<()> {
        let copy = self.pool.get(inode.to_string())?;
        if found.is_none_or(|found| found.meta.ino() != copy.meta.ino()) {
            remove(slot.parent, slot.name)?;
            copy.link_into(slot.parent, slot.name)?;
        }
        let Some(pair) = self.counterparts.pairs.remove(&inode) else { return Ok(()) };
        let attributes = Attributes::of_source(original)?;
        let Some(ranges) = self.stale_ranges(inode, &pair)? else {
            return self.set_attributes(slot.path, &copy, &attributes);
        };
        let from = original.open_for_reading()?;
        let file = File::options().write(true).open(copy.handle())?;
        let patched = trees::copy::patch(&from, &file, &ranges, &mut |bytes| self.count(bytes));
        let attributes = match &patched {
            Ok(()) => attributes,
            Err(error) if is_fatal(error) => return patched,
            Err(error) => self
                .roll_back(&pair, &file, ranges)
                .with_context(|| format!("cannot bring back its previous version after: {error:#}"))
                .context(Fatal)?,
        };
        self.unsynced.push((slot.path.to_owned(), Node::new(file)?, attributes));
        patched
    }

    /// Invariant 5: gives a file the bytes of the target's last copy again. Returns the attributes that it had there.
    fn roll_back(&self, pair: &Counterpart, file: &File, mut ranges: Vec<Range<u64>>) -> Result<Attributes> {
        let previous =
            self.goal.since.context("there is no last copy")?.target.old_root.get(&pair.old_path)?;
        ranges.push(file.metadata()?.len()..previous.meta.len());
        trees::copy::patch(&previous.open_for_reading()?, file, &union(ranges), &mut |_| Ok(()))?;
        Attributes::of_source(&previous)
    }

    /// The ranges that have changed on either side, in order. `None` if neither side has changed the bytes or the size.
    fn stale_ranges(&self, inode: u64, pair: &Counterpart) -> Result<Option<Vec<Range<u64>>>> {
        let Some(Divergence { source, target, .. }) = self.goal.since else { return Ok(None) };
        let sides = [source.ranges(inode)?, target.ranges(pair.inode)?];
        if sides.iter().all(Option::is_none) {
            return Ok(None);
        }
        let sizes = target.diff.changed.get(&pair.inode).and_then(|change| change.sizes);
        let truncated = sizes.map(|(old, new)| new..old);
        Ok(Some(union(sides.into_iter().flatten().flatten().chain(truncated).collect())))
    }

    /// Creates anything but a directory, unless an interrupted run has finished it.
    fn create(&mut self, original: &Node, inode: u64, slot: Slot<'_>, found: Option<Node>) -> Result<()> {
        let (attributes, from) = Attributes::open_source(original)?;
        let has_previous = found.is_some();
        let mut finished = found.filter(|found| {
            original.meta.is_file() && found.meta.len() == original.meta.len() && self.is_resumed(found, slot)
        });
        if let Some(found) = &finished
            && (!attributes.flags.is_empty() || Attributes::of_source(found)? != attributes)
        {
            finished = None;
        }
        if let Some(copy) = finished {
            return self.offer_links(original, inode, &copy);
        }
        let Some(from) = from else {
            remove(slot.parent, slot.name)?;
            let copy = trees::copy::copy_special(original, slot.parent, slot.name)?;
            self.offer_links(original, inode, &copy)?;
            return self.set_attributes(slot.path, &copy, &attributes);
        };
        // Invariant 5: the previous version stays until the new one is written.
        let pool = has_previous.then(|| self.pool.fd.try_clone().and_then(Node::new)).transpose()?;
        let (directory, name) =
            pool.as_ref().map_or((slot.parent, slot.name), |pool| (pool, OsStr::new(REPLACEMENT)));
        remove(directory, name)?;
        let size = original.meta.len();
        let (copy, ()) = trees::copy::create_file(directory, name, |to| {
            trees::copy::fill(&from, to, size, &mut |bytes| self.count(bytes))
        })?;
        if has_previous {
            remove(slot.parent, slot.name)?;
            directory.rename(name, slot.parent, slot.name)?;
        }
        self.offer_links(original, inode, &copy)?;
        self.unsynced.push((slot.path.to_owned(), copy, attributes));
        Ok(())
    }

    /// Puts a new copy into the pool, if its original has other links.
    fn offer_links(&mut self, original: &Node, inode: u64, copy: &Node) -> Result<()> {
        if original.meta.nlink() > 1 {
            copy.link_into(&self.pool, inode.to_string())?;
            self.counterparts.pooled.insert(inode);
        }
        Ok(())
    }

    fn count(&mut self, bytes: u64) -> Result<()> {
        self.work.bytes += bytes;
        self.monitor.copied(bytes);
        self.monitor.checkpoint().context(Fatal)
    }

    /// Invariant 2.
    fn sync_files(&mut self) -> Result<()> {
        let files = std::mem::take(&mut self.unsynced);
        self.work.files += files.len() as u64;
        let sync =
            |(path, file, _): &(PathBuf, Node, _)| file.fd.sync_all().with_context(|| cannot_copy(path));
        concurrently(&files, sync).into_iter().collect::<Result<()>>()?;
        self.monitor.checkpoint()?;
        let results = concurrently(&files, |(_, file, attributes)| attributes.replace(file));
        for ((path, file, attributes), set) in files.iter().zip(results) {
            self.monitor.checkpoint()?;
            self.defer_flags(path, file, attributes);
            self.note(path, Scope::Entry, set)?;
        }
        Ok(())
    }

    fn set_attributes(&mut self, path: &Path, copy: &Node, attributes: &Attributes) -> Result<()> {
        self.defer_flags(path, copy, attributes);
        attributes.replace(copy)
    }

    fn defer_flags(&mut self, path: &Path, copy: &Node, attributes: &Attributes) {
        if !attributes.flags.is_empty() {
            self.flagged.push((path.to_owned(), copy.meta.ino(), attributes.flags));
        }
    }

    fn set_flags(&mut self) -> Result<()> {
        for (path, inode, flags) in std::mem::take(&mut self.flagged) {
            self.monitor.checkpoint()?;
            let set = self.workspace.root.get(&path).and_then(|copy| {
                ensure!(copy.meta.ino() == inode, "another process has replaced it");
                flags.apply(&copy)
            });
            self.note(&path, Scope::Entry, set)?;
        }
        Ok(())
    }
}

/// Sorts ranges, drops the empty ones, and joins those that overlap or touch.
fn union(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined() {
        let inverted = Range { start: 9, end: 2 };
        assert_eq!(union(vec![8..9, 0..4, inverted, 1..2, 4..6, 7..7]), [0..6, 8..9]);
    }
}

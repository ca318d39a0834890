//! Compares the selected part of the source with `current/`, and writes the plan. Only a [scrub](super::scrub) changes `current/`.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use trees::{Attributes, Bytes, Node, ReadAhead, check_depth};

use super::disks::{self, Disk};
use super::listings::Listings;
use super::selection::Selection;
use super::source::{self, Found, child};
use super::staging::Staging;
use super::stamp::Current;
use crate::Monitor;
use crate::repository::{Index, Overflow, PlanWriter, Step};

/// The most failed paths that the state lists. After more failures, the next run scans.
const MAX_RETRIES: usize = 1000;
/// How often a pass starts again on a name whose inode was replaced while the pass read it.
const MAX_ATTEMPTS: u32 = 8;

/// What the passes of a run have found.
#[derive(Default)]
pub(super) struct Outcome {
    pub examined: u64,
    pub copied: u64,
    pub bytes: u64,
    pub read_bytes: u64,
    pub failed: u64,
    pub damaged: u64,
    /// The newest change time of an examined entry, in seconds since 1970.
    pub newest_change_s: i64,
    retry: BTreeSet<PathBuf>,
    /// The mount points. No event announces that a mount has ended.
    mounts: BTreeSet<PathBuf>,
    pub listings: Listings,
}

impl Outcome {
    /// Whether the next run can rely on `retry`, and needs no scan.
    pub fn lists_all_failures(&self) -> bool {
        self.retry.len() as u64 == self.failed
    }

    /// The subtrees that the next run must compare, even if nothing changes in them.
    pub fn unfinished(&self) -> Vec<Bytes> {
        self.retry.union(&self.mounts).map(|path| path.as_path().into()).collect()
    }
}

/// The outer error ends the run. The inner one concerns one entry, for which the plan has no step.
type Attempt = Result<Result<()>>;

/// One pass. An error that a method returns ends the run.
pub(super) struct Comparison<'a> {
    source: &'a Node,
    current: Current<'a>,
    monitor: &'a mut dyn Monitor,
    outcome: &'a mut Outcome,
    index: Index,
    staging: Staging,
    plan: PlanWriter,
    /// The table as it will be after the plan.
    overflow: Overflow,
}

impl<'a> Comparison<'a> {
    pub fn new(
        (source, current): (&'a Node, Current<'a>),
        incoming: &Node,
        index: Index,
        outcome: &'a mut Outcome,
        monitor: &'a mut dyn Monitor,
    ) -> Result<Self> {
        let (staging, plan) = (Staging::new(incoming, index.is_rebuilt())?, PlanWriter::create(incoming)?);
        Ok(Comparison {
            source,
            current,
            monitor,
            outcome,
            index,
            staging,
            plan,
            overflow: current.overflow.clone(),
        })
    }

    /// Returns the overflow table that belongs to the plan.
    pub fn run(mut self, selection: &Selection) -> Result<Overflow> {
        let top = self.source.get("")?;
        self.directory(Path::new(""), &top, Some(self.current.root), selection)?
            .context("cannot back up the directory")?;
        self.index.flush()?;
        self.plan.finish()?;
        Ok(self.overflow)
    }

    /// `old` is the entry at the same path in `current/`.
    fn directory(
        &mut self,
        path: &Path,
        source: &Node,
        old: Option<&Node>,
        selection: &Selection,
    ) -> Attempt {
        let copy = old.filter(|old| old.meta.is_dir());
        let selection = if copy.is_some() { selection } else { &Selection::Subtree };
        let mut names: BTreeSet<OsString> = match selection {
            Selection::Subtree => match self.outcome.listings.list(path, source) {
                Ok(names) => names.into_iter().collect(),
                Err(error) => return Ok(Err(error).context("cannot list the directory")),
            },
            Selection::Entries(entries) => entries.keys().cloned().collect(),
        };
        let disks = match disks::find(self.monitor, path, source, &names) {
            Ok(disks) => disks,
            Err(error) => return Ok(Err(error).context("cannot list the directory")),
        };
        names.extend(disks.keys().cloned());
        let old_attributes = copy.map(|copy| self.current.overflow.attributes(path, copy)).transpose()?;
        let attributes = match Attributes::of_source(source) {
            Ok(attributes) => attributes,
            Err(error) => {
                self.fail(path, source, error)?;
                old_attributes.clone().map_or_else(|| Attributes::private(source), Ok)?
            }
        };
        match (copy, selection) {
            (None, _) => {
                self.remove(path, old)?;
                self.plan.push(&Step::MakeDirectory { path: path.into() })?;
            }
            (Some(copy), Selection::Subtree) => names.extend(copy.names()?),
            (Some(_), Selection::Entries(_)) => {}
        }
        let steps_before = self.plan.steps();
        let names = Vec::from_iter(names);
        let mut ahead = copy.is_none().then(ReadAhead::default);
        for (at, name) in names.iter().enumerate() {
            let _open = ahead.as_mut().map(|ahead| ahead.advance(source, &names[at..]));
            self.entry(&path.join(name), source, copy, name, selection.below(name), disks.get(name))?;
        }
        let has_changed = old_attributes.as_ref() != Some(&attributes);
        if has_changed {
            let fits = self.staging.fits_directory(&attributes)?;
            self.overflow.set(path, (!fits).then(|| attributes.clone()));
        }
        if has_changed || self.plan.steps() > steps_before {
            if let Some(attributes) = old_attributes {
                self.plan.push(&Step::OldAttributes { path: path.into(), attributes })?;
            }
            self.plan.push(&Step::SetAttributes { path: path.into(), attributes })?;
        }
        Ok(Ok(()))
    }

    fn entry(
        &mut self,
        path: &Path,
        parent: &Node,
        parent_copy: Option<&Node>,
        name: &OsStr,
        selection: &Selection,
        disk: Option<&Disk>,
    ) -> Result<()> {
        self.monitor.checkpoint()?;
        self.outcome.examined += 1;
        let old = parent_copy.map_or(Ok(None), |copy| copy.child(name))?;
        let mut attempts = 0;
        loop {
            let (source, selection) = match source::examine(parent, name) {
                Ok(Found::Entry(source)) => (source, selection),
                Ok(Found::Bound(source)) => {
                    self.outcome.mounts.insert(path.to_owned());
                    (source, &Selection::Subtree)
                }
                Ok(Found::Hidden) => {
                    if self.outcome.mounts.insert(path.to_owned()) {
                        self.monitor.hidden(path);
                    }
                    return Ok(());
                }
                Ok(Found::Nothing) => return self.remove(path, old.as_ref()),
                Err(error) => return self.report(path, error.into()),
            };
            self.outcome.newest_change_s = self.outcome.newest_change_s.max(source.meta.ctime());
            let attempt = if let Err(error) = check_depth(path) {
                Err(error.into())
            } else if source.meta.is_dir() {
                self.directory(path, &source, old.as_ref(), selection)?
            } else {
                self.file(path, &source, old.as_ref(), disk.filter(|_| source.meta.is_file()))?
            };
            for path in self.current.scrub.into_iter().flat_map(|scrub| scrub.damaged.take()) {
                self.monitor.damaged(&path);
                self.outcome.damaged += 1;
            }
            let Err(error) = attempt else { return Ok(()) };
            attempts += 1;
            // Another machine has deleted or replaced the entry, as an editor does when it saves a file.
            if attempts == MAX_ATTEMPTS || !source::has_left(child(parent, name), &source) {
                return self.report(path, error);
            }
        }
    }

    fn file(&mut self, path: &Path, source: &Node, old: Option<&Node>, disk: Option<&Disk>) -> Attempt {
        let inode = source.meta.ino();
        self.index.add(inode, path)?;
        if let Some(torn @ Err(_)) = disk.map(|disk| disk.ensure_unchanged(&source.meta)) {
            return Ok(torn);
        }
        let comparable = old.filter(|_| !matches!(disk, Some(Disk::Snapshot(_))));
        let is_equal = match comparable.map_or(Ok(false), |old| self.current.is_copy_of(source, path, old)) {
            Ok(is_equal) => is_equal,
            Err(error) => return Ok(Err(error)),
        };
        if is_equal {
            return Ok(Ok(()));
        }
        let known = self.index.paths(inode)?;
        let staged = match self.staging.stage(source, path, self.current, &known, disk) {
            Ok(staged) => staged,
            Err(error) => return Ok(Err(error)),
        };
        if let Some(read_bytes) = staged.read_bytes {
            self.outcome.read_bytes += read_bytes;
            self.outcome.copied += 1;
            self.outcome.bytes += source.meta.len();
        }
        if staged.changed_during_copy {
            self.monitor.changed_during_copy(path);
        }
        self.remove(path, old)?;
        self.overflow.set(path, staged.overflow);
        self.plan.push(&Step::Add { path: path.into(), staged: staged.number }).map(Ok)
    }

    fn remove(&mut self, path: &Path, old: Option<&Node>) -> Result<()> {
        let Some(old) = old else { return Ok(()) };
        if old.meta.is_dir() || self.current.overflow.get(path).is_some() {
            let attributes = self.current.overflow.attributes(path, old)?;
            self.plan.push(&Step::OldAttributes { path: path.into(), attributes })?;
            self.overflow.set(path, None);
        }
        for (path, attributes) in self.overflow.take_below(path) {
            self.plan.push(&Step::OldAttributes { path, attributes })?;
        }
        self.plan.push(&Step::Remove { path: path.into() })
    }

    /// Reports a problem with an inode, unless the inode has left its path. The next run sees that change.
    fn fail(&mut self, path: &Path, source: &Node, error: anyhow::Error) -> Result<()> {
        if source::has_left(source::find(self.source, path), source) {
            Ok(())
        } else {
            self.report(path, error)
        }
    }

    /// Reports an entry, and lists it for the next run.
    fn report(&mut self, path: &Path, error: anyhow::Error) -> Result<()> {
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) {
            return Err(error.context(format!("the backup has no space for {path:?}")));
        }
        // An earlier pass may have reported it.
        if self.outcome.retry.contains(path) {
            return Ok(());
        }
        self.monitor.failed(path, &error);
        self.outcome.failed += 1;
        if self.outcome.retry.len() < MAX_RETRIES {
            self.outcome.retry.insert(path.to_owned());
        }
        Ok(())
    }
}

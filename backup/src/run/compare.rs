//! Compares the selected part of the source with the mirror, and writes the plan. It does not change the mirror.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, anyhow};

use super::selection::Selection;
use super::staging::Staging;
use super::stamp::is_copy_of;
use crate::Monitor;
use crate::encoding::Bytes;
use crate::fs::{Attributes, MAX_DEPTH, Node};
use crate::repository::{Index, PlanWriter, Step};

/// The most failed paths that the state lists. After more failures, the next run scans.
const MAX_RETRIES: usize = 1000;
const TRASH: &str = ".trash";

#[derive(Default)]
pub(super) struct Outcome {
    pub examined: u64,
    pub copied: u64,
    pub bytes: u64,
    pub failed: u64,
    pub retry: Vec<Bytes>,
}

/// An error that a method returns ends the run. A problem with one entry goes to [`Comparison::fail`] instead.
pub(super) struct Comparison<'a> {
    source: &'a Node,
    current: &'a Node,
    monitor: &'a mut dyn Monitor,
    index: Index,
    staging: Staging,
    plan: PlanWriter,
    outcome: Outcome,
}

impl<'a> Comparison<'a> {
    pub fn new(
        source: &'a Node,
        current: &'a Node,
        incoming: &Node,
        index: Index,
        monitor: &'a mut dyn Monitor,
    ) -> Result<Self> {
        let (staging, plan) = (Staging::new(incoming, index.is_rebuilt())?, PlanWriter::create(incoming)?);
        Ok(Comparison { source, current, monitor, index, staging, plan, outcome: Outcome::default() })
    }

    pub fn run(mut self, selection: &Selection) -> Result<Outcome> {
        self.directory(Path::new(""), self.source, Some(self.current), selection)?;
        self.index.flush()?;
        self.plan.finish()?;
        Ok(self.outcome)
    }

    /// `old` is the entry at the same path in the mirror.
    fn directory(
        &mut self,
        path: &Path,
        source: &Node,
        old: Option<&Node>,
        selection: &Selection,
    ) -> Result<()> {
        let mirror = old.filter(|old| old.meta.is_dir());
        let selection = if mirror.is_some() { selection } else { &Selection::Subtree };
        let old_attributes = mirror.map(Attributes::read).transpose()?;
        let (attributes, mut names) = match self.read_directory(source, selection, old_attributes.as_ref()) {
            Ok(found) => found,
            Err(error) if path.as_os_str().is_empty() => {
                return Err(error.context("cannot back up the directory"));
            }
            Err(error) => return self.fail(path, error),
        };
        match (mirror, selection) {
            (None, _) => {
                self.remove(path, old)?;
                self.plan.push(&Step::MakeDirectory { path: path.into() })?;
            }
            (Some(mirror), Selection::Subtree) => names.extend(mirror.names()?),
            (Some(_), Selection::Entries(_)) => {}
        }
        let steps_before = self.plan.steps();
        for name in names {
            self.entry(&path.join(&name), source, mirror, &name, selection.below(&name))?;
        }
        if self.plan.steps() > steps_before || old_attributes.as_ref() != Some(&attributes) {
            if let Some(attributes) = old_attributes {
                self.plan.push(&Step::OldAttributes { path: path.into(), attributes })?;
            }
            self.plan.push(&Step::SetAttributes { path: path.into(), attributes })?;
        }
        Ok(())
    }

    /// The attributes of a source directory, and the selected names in it.
    fn read_directory(
        &self,
        source: &Node,
        selection: &Selection,
        old: Option<&Attributes>,
    ) -> Result<(Attributes, BTreeSet<OsString>)> {
        let attributes = Attributes::read(source)?;
        if old != Some(&attributes) {
            self.staging.probe(&attributes)?;
        }
        let names = match selection {
            Selection::Subtree => source.names().context("cannot list the directory")?.into_iter().collect(),
            Selection::Entries(entries) => entries.keys().cloned().collect(),
        };
        Ok((attributes, names))
    }

    fn entry(
        &mut self,
        path: &Path,
        parent: &Node,
        mirror: Option<&Node>,
        name: &OsStr,
        selection: &Selection,
    ) -> Result<()> {
        self.monitor.checkpoint()?;
        self.outcome.examined += 1;
        let old = mirror.map_or(Ok(None), |mirror| mirror.child(name))?;
        let source = match parent.child(name) {
            Ok(source) => source.filter(|source| !self.is_excluded(name, source)),
            Err(error) => return self.fail(path, error.into()),
        };
        match source {
            None => self.remove(path, old.as_ref()),
            Some(_) if path.iter().count() > MAX_DEPTH => {
                self.fail(path, anyhow!("the path has more than {MAX_DEPTH} components"))
            }
            Some(source) if source.meta.is_dir() => self.directory(path, &source, old.as_ref(), selection),
            Some(source) => self.file(path, &source, old.as_ref()),
        }
    }

    /// A trash belongs to root, unlike a directory that a user has named so. The journal does not cover other mounts.
    fn is_excluded(&self, name: &OsStr, node: &Node) -> bool {
        let is_trash = name == TRASH && node.meta.is_dir() && node.meta.uid() == 0;
        is_trash || node.meta.dev() != self.source.meta.dev()
    }

    fn file(&mut self, path: &Path, source: &Node, old: Option<&Node>) -> Result<()> {
        let inode = source.meta.ino();
        self.index.add(inode, path)?;
        let is_equal = match old.map_or(Ok(false), |old| is_copy_of(source, old)) {
            Ok(is_equal) => is_equal,
            Err(error) => return self.fail(path, error),
        };
        if is_equal && source.meta.is_file() {
            return Ok(());
        }
        // An equal entry without a stamp can still be a link to another inode.
        let known = self.index.paths(inode)?;
        if is_equal && known.iter().any(|known| known == path) {
            return Ok(());
        }
        let staged = match self.staging.stage(source, self.current, &known) {
            Ok(staged) => staged,
            Err(error) => return self.fail(path, error),
        };
        if staged.is_copied {
            self.outcome.copied += 1;
            self.outcome.bytes += source.meta.len();
        }
        if staged.changed_during_copy {
            self.monitor.changed_during_copy(path);
        }
        self.remove(path, old)?;
        self.plan.push(&Step::Add { path: path.into(), staged: staged.number })
    }

    fn remove(&mut self, path: &Path, old: Option<&Node>) -> Result<()> {
        let Some(old) = old else { return Ok(()) };
        if old.meta.is_dir() {
            self.plan.push(&Step::OldAttributes { path: path.into(), attributes: Attributes::read(old)? })?;
        }
        self.plan.push(&Step::Remove { path: path.into() })
    }

    /// Leaves an entry as the mirror has it, and lists it for the next run.
    fn fail(&mut self, path: &Path, error: anyhow::Error) -> Result<()> {
        // The error of an extended attribute is an `Errno`. It can be ENOSPC for a large value on an empty disk.
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) {
            return Err(error.context(format!("the backup has no space for {path:?}")));
        }
        // An entry that was deleted after it was opened is no failure. The next run sees the deletion.
        if matches!(self.source.find(path), Ok(None)) {
            return Ok(());
        }
        self.monitor.failed(path, &error);
        self.outcome.failed += 1;
        if self.outcome.retry.len() < MAX_RETRIES {
            self.outcome.retry.push(path.into());
        }
        Ok(())
    }
}

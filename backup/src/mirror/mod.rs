//! Keeps a volume equal to another one, which is usually on a second cluster.
//!
//! A run takes a snapshot of the source, makes the target equal to it, and takes a snapshot of the same name there. The
//! next run starts from this *common snapshot*. The holds on these snapshots are the mirror's only state.
//!
//! | step | the source holds | the target holds |
//! |---|---|---|
//! | before | `A` source | `A` target |
//! | the run has begun | `A` source, `B` sending | `A` target, `B-start` receiving |
//! | the target equals `B` | `A` source, `B` sending | `B` target |
//! | after | `B` source | `B` target |
//!
//! 1. From the end of the first run on, both volumes hold a common snapshot, and the target's copy is complete
//!    (`a_mirror_equals_its_source_after_any_interruption`).
//! 2. A run discards changes of users only with force, and keeps them in a snapshot
//!    (`changes_in_the_target_need_force`). It cannot tell them from its own while a run is unfinished.
//! 3. A promoted target equals its last copy, and no run changes it without force
//!    (`a_promotion_undoes_an_unfinished_run`).
//! 4. An entry that cannot be copied stops the mirror only until it is removed or replaced
//!    (`a_run_leaves_a_snapshot_that_it_cannot_copy`).
//!
//! `docs/internals/mirror.md` describes the design.

mod counterparts;
mod holds;
mod start;
mod update;
mod verify;
mod workspace;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

pub use holds::{Hold, Role};
pub use update::Work;

use crate::Monitor;
use crate::fs::Node;
use crate::volume::{self, Changes, Diff, Snapshot, Volume, unique_name};
use counterparts::Divergence;
use holds::Side;
use start::{Objection, START_SUFFIX, Start};
use update::{CannotCopy, Goal};
use workspace::{Workspace, may_be_omitted};

/// The longest name of a mirror. The names of its snapshots and holds must fit into 64 bytes.
pub const MAX_NAME_BYTES: usize = 24;
/// The suffix of a snapshot that keeps what a run has discarded.
const DISCARDED_SUFFIX: &str = "-discarded";

/// How to run a mirror.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The name that distinguishes the mirrors of one volume. It has no colon.
    pub name: String,
    /// Overwrite a target that has changes of its own, or that is not the mirror's target.
    pub force: bool,
    /// Copy everything again.
    pub full: bool,
    /// Compare the copy with the source's snapshot afterwards.
    pub verify: bool,
    /// The age of the last copy at which the clusters raise an alert, in seconds. 0 means never, and `None` keeps the
    /// setting of the previous run.
    pub max_lag_s: Option<u64>,
}

/// What a run or a promotion did.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The snapshot that the target now equals.
    pub snapshot: String,
    /// What it took to get there.
    pub work: Work,
    /// The target's snapshot that keeps what was discarded.
    pub discarded: Option<String>,
    /// The number of entries in which the verification found a difference.
    pub differences: Option<u64>,
}

/// Makes the target equal to the source as it is now. It first finishes an interrupted run.
///
/// # Errors
/// The target may not be changed, or an entry cannot be copied. The target keeps its last complete copy as a snapshot.
pub fn run(
    options: &Options,
    source: &dyn Volume,
    target: &dyn Volume,
    monitor: &mut dyn Monitor,
) -> Result<Report> {
    let side = |volume| Side { volume, mirror: &options.name, max_lag_s: None };
    let mut run = Run {
        options,
        source: side(source),
        target: side(target),
        is_full: options.full,
        report: Report::default(),
    };
    // A volume that is refused gets no workspace.
    run.start()?;
    let workspace = Workspace::lock(target.root())?;
    let (original, copy) = loop {
        let start = run.start()?;
        match (run.pass(&start, &workspace, monitor), &start.sending) {
            (copied, None) => break copied?,
            // The snapshot of an interrupted run can be old, so another pass follows.
            (Ok(_), Some(_)) => run.is_full = false,
            (Err(error), Some(sent)) if run.is_outdated(sent, &error) => {
                run.source.keep_only(&Vec::from_iter(
                    start.common.iter().map(|(common, _)| (common, Role::Source)),
                ))?;
            }
            (Err(error), Some(_)) => return Err(error),
        }
    };
    if options.verify {
        let (original, copy) = (volume::open(source, &original)?, volume::open(target, &copy)?);
        run.report.differences = Some(verify::run(&original, &copy, monitor)?);
    }
    Ok(Report { snapshot: copy.name, ..run.report })
}

struct Run<'a> {
    options: &'a Options,
    source: Side<'a>,
    target: Side<'a>,
    /// Whether the next pass copies everything.
    is_full: bool,
    report: Report,
}

impl Run<'_> {
    /// Reads the state of the mirror, and refuses a target that it may not change.
    fn start(&mut self) -> Result<Start> {
        let start = Start::of(&self.source.held()?, &self.target.held()?);
        let max_lag_s = self.options.max_lag_s.or(start.max_lag_s).filter(|seconds| *seconds > 0);
        (self.source.max_lag_s, self.target.max_lag_s) = (max_lag_s, max_lag_s);
        match start.objection {
            Some(Objection::SourceIsTarget) => bail!(
                "the source is this mirror's target; to switch over, run `brickyard mirror promote` on it first, and to \
                 copy it to a third volume, give another --name"
            ),
            _ if self.options.force => {}
            Some(Objection::TargetIsInUse) => {
                bail!("the target was promoted, and users may work in it; --force overwrites it")
            }
            Some(Objection::OtherSource) => {
                bail!("the target has no snapshot in common with this source; --force overwrites it")
            }
            Some(Objection::OtherTarget) => {
                bail!("the source has another target; give another --name, or --force to replace that target")
            }
            None if start.common.is_none() && start.unfinished.is_none() => {
                ensure!(
                    first_entry(self.target.volume.root())?.is_none(),
                    "the target is not empty; --force overwrites it"
                );
            }
            None => {}
        }
        Ok(start)
    }

    /// Copies one snapshot. Returns it and its copy.
    fn pass(
        &mut self,
        start: &Start,
        workspace: &Workspace,
        monitor: &mut dyn Monitor,
    ) -> Result<(Snapshot, Snapshot)> {
        let (source, target, name) = (self.source, self.target, unique_name(&self.options.name));
        target.release_scratch()?;
        let present = target.take(&format!("{name}{START_SUFFIX}"), Role::Scratch)?;
        let (common, common_copy) = start.common.as_ref().map(|(original, copy)| (original, copy)).unzip();
        let in_target =
            common_copy.map(|copy| Changes::between(target.volume, copy, &present)).transpose()?;
        if let Err(refusal) =
            self.protect_target(start, &present, in_target.as_ref().map(|changes| &changes.diff), &name)
        {
            return target.release_scratch().and(Err(refusal));
        }

        let resumed = start.sending.as_ref().zip(start.unfinished.as_ref());
        let (sent, before) = match resumed {
            Some((sent, before)) => (sent.clone(), before),
            None => (source.take(&name, Role::Sending)?, &present),
        };
        // The target's roles come first. They are the permission to continue after an interruption.
        let roles = [(before, Role::Receiving), (&present, Role::Scratch)];
        target.keep_only(&Vec::from_iter(
            common_copy.map(|copy| (copy, Role::Target)).into_iter().chain(roles),
        ))?;
        let roles = [(&sent, Role::Sending)];
        source.keep_only(&Vec::from_iter(
            common.map(|common| (common, Role::Source)).into_iter().chain(roles),
        ))?;

        let common = common.filter(|_| !self.is_full);
        let in_source = common.map(|common| Changes::between(source.volume, common, &sent)).transpose()?;
        let done = resumed.map(|(_, before)| target.volume.diff(before, &present)).transpose()?;
        let goal = Goal {
            volume: source.volume,
            root: volume::open(source.volume, &sent)?,
            since: in_source
                .as_ref()
                .zip(in_target.as_ref())
                .map(|(source, target)| Divergence { source, target }),
            resumed: done.as_ref(),
        };
        update::run(&goal, workspace, &name, &mut self.report.work, monitor)?;

        let copy = target.take(&sent.name, Role::Scratch)?;
        // The snapshot counts as a copy only if this run still had its lock afterwards.
        workspace.sync()?;
        target.keep_only(&[(&copy, Role::Target)])?;
        source.keep_only(&[(&sent, Role::Source)])?;
        Ok((sent.clone(), copy))
    }

    /// Invariant 4: whether a pass has failed on an entry that the live source no longer has in that state. After any
    /// other failure, the same snapshot saves the finished files.
    fn is_outdated(&self, sent: &Snapshot, error: &anyhow::Error) -> bool {
        let (volume, Some(CannotCopy(path))) = (self.source.volume, error.downcast_ref()) else {
            return false;
        };
        let differs = || -> Result<bool> {
            let old = volume::open(volume, sent)?.get(path)?.meta;
            let Some(Node { meta: live, .. }) = Node::open_directory(volume.root())?.find(path)? else {
                return Ok(true);
            };
            let is_rewritten = old.is_file() && old.modified()? != live.modified()?;
            Ok(is_rewritten || volume.inode(&old) != live.ino())
        };
        // The first error is the one to report.
        differs().unwrap_or(false)
    }

    /// Invariant 2. `present` shows the target now, and `changes` are those since the common snapshot.
    fn protect_target(
        &mut self,
        start: &Start,
        present: &Snapshot,
        changes: Option<&Diff>,
        name: &str,
    ) -> Result<()> {
        let is_same = self.source.volume.snapshots()?.iter().any(|snapshot| snapshot.name == present.name);
        ensure!(!is_same, "the source and the target are the same volume");
        let changed = match changes {
            _ if start.unfinished.is_some() && start.objection.is_none() => None,
            Some(changes) => first_change(changes),
            None => first_entry(&self.target.volume.path(present)?)?,
        };
        if let Some(path) = changed {
            ensure!(
                self.options.force,
                "the target was changed at {path:?} since the last run; --force discards all such changes, and keeps \
                 them in a snapshot"
            );
            self.report.discarded = Some(keep_discarded(self.target, name)?);
        }
        Ok(())
    }
}

/// Any entry of a directory that a mirror would remove.
fn first_entry(root: &Path) -> Result<Option<PathBuf>> {
    let root = Node::open_directory(root)?;
    for path in root.names()?.into_iter().map(PathBuf::from) {
        if workspace::child(&root, &path)?.is_some() {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Any change that a user has made. The trash and the workspace change the root, so its attributes do not count.
fn first_change(diff: &Diff) -> Option<PathBuf> {
    let entries =
        diff.changed.values().flat_map(|change| change.names.iter().map(|name| change.new_path.join(name)));
    let inodes = diff.changed.values().map(|change| change.old_path.clone());
    entries.chain(inodes).find(|path| !path.as_os_str().is_empty() && !may_be_omitted(path))
}

/// Takes a snapshot that stays until an administrator deletes it. Returns its name.
fn keep_discarded(target: Side<'_>, name: &str) -> Result<String> {
    let taken = target.volume.take(&format!("{name}{DISCARDED_SUFFIX}"), None);
    Ok(taken.context("cannot keep the target's changes in a snapshot")?.name)
}

/// Hands a target over to its users. It undoes an unfinished run, and needs no source.
///
/// # Errors
/// The volume has no complete copy, or a run is using it.
pub fn promote(name: &str, volume: &dyn Volume, monitor: &mut dyn Monitor) -> Result<Report> {
    let target = Side { volume, mirror: name, max_lag_s: None };
    let last_copy = || -> Result<(Snapshot, Option<Snapshot>)> {
        let held = target.held()?;
        let copy = held.iter().rfind(|held| matches!(held.role, Role::Target | Role::Promoted));
        let copy = copy.with_context(|| format!("it has no complete copy from a mirror named {name}"))?;
        Ok((copy.snapshot.clone(), start::unfinished(&held).cloned()))
    };
    // A volume that is refused gets no workspace.
    last_copy()?;
    let workspace = Workspace::lock(volume.root())?;
    let (copy, unfinished) = last_copy()?;
    let mut report = Report { snapshot: copy.name.clone(), ..Report::default() };
    if let Some(before) = &unfinished {
        target.keep_only(&[(&copy, Role::Promoted), (before, Role::Receiving)])?;
        let name = unique_name(name);
        // Users may have written since the interruption.
        report.discarded = Some(keep_discarded(target, &name)?);
        let present = target.take(&name, Role::Scratch)?;
        let (source, target) =
            (&Changes::between(volume, &copy, &copy)?, &Changes::between(volume, &copy, &present)?);
        let root = volume::open(volume, &copy)?;
        let goal = Goal { volume, root, since: Some(Divergence { source, target }), resumed: None };
        update::run(&goal, &workspace, &name, &mut report.work, monitor)?;
    }
    target.keep_only(&[(&copy, Role::Promoted)])?;
    Ok(report)
}

/// Releases the holds of a mirror in one of its volumes, which deletes its snapshots there.
///
/// # Errors
/// The volume has no such mirror.
pub fn forget(name: &str, volume: &dyn Volume) -> Result<()> {
    let side = Side { volume, mirror: name, max_lag_s: None };
    let is_known = !side.held()?.is_empty();
    side.keep_only(&[])?;
    ensure!(is_known, "it has no mirror named {name}");
    Ok(())
}

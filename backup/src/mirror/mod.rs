//! Keeps a volume equal to another one, which is usually on a second cluster.
//!
//! A run takes a snapshot of the source, makes the target equal to it, and takes a snapshot of the same name there. The
//! next run starts from this *common snapshot*. The holds on these snapshots say how far a run has come.
//!
//! | step | the source holds | the target holds |
//! |---|---|---|
//! | before | `A` source | `A` target |
//! | the run has begun | `A` source, `B` sending | `A` target, `B-start` receiving |
//! | the target equals `B` | `A` source, `B` sending | `B` target |
//! | after | `B` source | `B` target |
//!
//! 1. From the end of the first run on, both volumes hold a common snapshot. The target's copy equals it, except for the
//!    listed failures (`a_mirror_equals_its_source_after_any_interruption`).
//! 2. A run overwrites changes in an open volume only with force, and keeps them in a snapshot
//!    (`changes_in_an_open_target_need_force`).
//! 3. A change in a closed target does not stop the mirror. The run reports it
//!    (`changes_in_a_closed_target_are_undone_and_reported`).
//! 4. An entry that cannot be copied does not stop the mirror. The target keeps its last complete copy meanwhile
//!    (`an_entry_that_cannot_be_copied_is_tried_again`).
//! 5. A run copies no source that another mirror is changing (`a_chain_passes_on_only_finished_copies`).
//!
//! `docs/internals/mirror.md` describes the design.

mod counterparts;
mod failures;
mod foreign;
mod holds;
mod root;
pub(crate) mod settings;
mod start;
mod switch;
mod unfinished;
mod update;
mod verify;
mod workspace;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use trees::Node;

pub use holds::{Hold, Role};
pub use switch::{forget, promote};
pub use unfinished::UnfinishedRun;
pub(crate) use unfinished::take_between_runs;
pub use update::Work;

use crate::Monitor;
use crate::volume::{self, Changes, Diff, Snapshot, Volume, unique_name};
use counterparts::Divergence;
use failures::Failures;
use holds::Side;
use start::{Objection, START_SUFFIX, Start};
use update::Goal;
use workspace::{Workspace, may_be_omitted};

/// The longest name of a mirror. The names of its snapshots and holds must fit into 64 bytes.
pub const MAX_NAME_BYTES: usize = 24;
/// The suffix of a snapshot that keeps what a run has discarded.
const DISCARDED_SUFFIX: &str = "-discarded";
/// The most such snapshots that changes in a closed target cause. A volume can have only so many snapshots.
const MAX_DISCARDED: usize = 8;
const SAME_VOLUME: &str = "the source and the target are the same volume";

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
    /// Before the copy, remove the quota of each directory in the target that has one in the source too.
    pub remove_quotas: bool,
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
    /// One of the paths at which the run has undone a change of another process.
    pub overwritten: Option<PathBuf>,
    /// The target's snapshots that keep what was discarded.
    pub discarded: Vec<String>,
    /// The number of entries that could not be copied.
    pub failed: u64,
    /// The target's last snapshot from before entries began to fail.
    pub fallback: Option<String>,
    /// The number of other entries in which the verification found a difference.
    pub differences: Option<u64>,
    /// The number of settings that a promotion could not apply.
    pub unapplied: u64,
}

/// Makes the target equal to the source as it is now. It first finishes an interrupted run. The monitor gets the entries
/// that still differ, and the next run copies them again.
///
/// # Errors
/// The target may not be changed, or a cluster fails. The target keeps its last copy as a snapshot.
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
    ensure!(source.root() != target.root(), SAME_VOLUME);
    run.start()?;
    let workspace = Workspace::lock(target.root())?;
    let (original, copy, mut failures) = loop {
        let start = run.start()?;
        let copied = run.pass(&start, &workspace, monitor)?;
        // The snapshot of an interrupted run can be old, so another pass follows.
        if start.sending.is_none() {
            break copied;
        }
        run.is_full = false;
    };
    run.report.failed = failures.count();
    if options.verify {
        let tops = (volume::open(source, &original)?, volume::open(target, &copy)?);
        let found = verify::everything(&tops.0, &tops.1, &failures, monitor)?;
        run.report.differences = Some(found.count());
        failures.extend(found);
        failures.store(&workspace, &copy.name)?;
    }
    failures.report(monitor);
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
                bail!(
                    "the source has another target; give another --name, or --force to overwrite this one and use it instead"
                )
            }
            None if start.common.is_none() && start.unfinished.is_none() => {
                ensure!(
                    first_entry(self.target.volume.root())?.is_none(),
                    "the target is not empty; --force overwrites it"
                );
            }
            None => {}
        }
        if start.sending.is_none()
            && let Some(run) = UnfinishedRun::find(&self.source.volume.snapshots()?, None)
        {
            return Err(run).with_context(|| self.no_snapshot());
        }
        Ok(start)
    }

    /// Invariant 5. The other mirror can have begun a run since [`Run::start`].
    fn take_source(&self, name: &str) -> Result<Snapshot> {
        let taken = take_between_runs(self.source.volume, name, &self.source.tag(Role::Sending));
        taken.and_then(|taken| Ok(taken?)).with_context(|| self.no_snapshot())
    }

    fn no_snapshot(&self) -> String {
        format!("cannot take a snapshot of {}", self.source.volume.root().display())
    }

    /// Copies one snapshot. Returns it, its copy, and the entries in which they differ.
    fn pass(
        &mut self,
        start: &Start,
        workspace: &Workspace,
        monitor: &mut dyn Monitor,
    ) -> Result<(Snapshot, Snapshot, Failures)> {
        let (source, target, name) = (self.source, self.target, unique_name(&self.options.name));
        let (common, common_copy) = start.common.as_ref().map(|(original, copy)| (original, copy)).unzip();
        target.release_scratch()?;
        let is_ours = start.objection.is_none() && (common.is_some() || start.unfinished.is_some());
        let admitted = match root::stand_in(&workspace.root)? {
            Some(_) if is_ours => None,
            _ => match self.admit(common_copy, workspace) {
                Ok(admitted) => Some(admitted),
                Err(refusal) => return target.release_scratch().and(Err(refusal)),
            },
        };
        let present = target.take(&format!("{name}{START_SUFFIX}"), Role::Scratch)?;
        let in_target =
            common_copy.map(|copy| Changes::between(target.volume, copy, &present)).transpose()?;
        let changed = match &admitted {
            Some(admitted) => first_change(&target.volume.diff(admitted, &present)?),
            // Most changes are those of the unfinished run. `foreign` finds the others.
            None if start.unfinished.is_some() => None,
            None => in_target.as_ref().and_then(|changes| first_change(&changes.diff)),
        };
        changed.map(|path| self.overwrite(path)).transpose()?;

        let resumed = start.sending.as_ref().zip(start.unfinished.as_ref());
        let (sent, before) = match resumed {
            Some((sent, before)) => (sent.clone(), before),
            None => (self.take_source(&name)?, &present),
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
        let mut earlier = Failures::default();
        if let Some(common) = common {
            // After a switch, the former target has the list.
            earlier = Failures::load(source.volume.root(), &common.name)?;
            earlier.extend(Failures::load(target.volume.root(), &common.name)?);
        }
        let goal = Goal {
            volume: source.volume,
            root: volume::open(source.volume, &sent)?,
            since: in_source.as_ref().zip(in_target.as_ref()).map(|(source, target)| Divergence {
                source,
                target,
                failures: &earlier,
            }),
            resumed: done.as_ref(),
        };
        if admitted.is_none()
            && let Some(path) = foreign::first_change(&goal, &volume::open(target.volume, &present)?)?
        {
            self.overwrite(path)?;
        }
        settings::carry(&goal.root, workspace, self.options.remove_quotas)?;
        let mut failures = update::run(&goal, workspace, &name, &mut self.report.work, monitor)?;

        let copy = target.take(&sent.name, Role::Scratch)?;
        let (during, top) =
            (Changes::between(target.volume, &present, &copy)?, volume::open(target.volume, &copy)?);
        failures.extend(verify::changes(&goal.root, &top, &during, &failures, monitor)?);
        // The snapshot counts as a copy only if this run still has its lock afterwards.
        failures.store(workspace, &copy.name)?;
        let fallback = target.fallback()?.or(common_copy.cloned()).unwrap_or(copy.clone());
        let fallback = (failures.count() > 0).then_some(fallback);
        target.set_fallback(fallback.as_ref())?;
        self.report.fallback = fallback.map(|snapshot| snapshot.name);
        target.keep_only(&[(&copy, Role::Target)])?;
        source.keep_only(&[(&sent, Role::Source)])?;
        Failures::remove_others(workspace, &copy.name)?;
        Ok((sent.clone(), copy, failures))
    }

    /// Invariant 2: closes a volume in which users may have worked. Returns a snapshot from just before that.
    fn admit(&mut self, common: Option<&Snapshot>, workspace: &Workspace) -> Result<Snapshot> {
        let (source, target) = (self.source.volume, self.target.volume);
        let present = self.target.take(&unique_name(&self.options.name), Role::Scratch)?;
        let is_same = source.snapshots()?.iter().any(|snapshot| snapshot.name == present.name);
        // The two paths can be on different mounts.
        ensure!(!is_same, SAME_VOLUME);
        let changed = match common {
            // The source lacks what the mirror could not copy to it before a switch.
            Some(common) => {
                first_change(&target.diff(common, &present)?).or(Failures::load(source.root(), &common.name)?
                    .iter()
                    .next()
                    .map(|(path, _)| path.to_owned()))
            }
            None => first_entry(&target.path(&present)?)?,
        };
        if let Some(path) = changed {
            ensure!(
                self.options.force,
                "the target has changes that the source lacks, such as {path:?}; --force discards them, and keeps them \
                 in a snapshot"
            );
            self.report.overwritten = Some(path);
            self.report.discarded.push(keep_discarded(self.target)?);
        }
        root::close(workspace).map(|()| present)
    }

    /// Invariant 3.
    fn overwrite(&mut self, path: PathBuf) -> Result<()> {
        self.report.overwritten = Some(path);
        let kept = self.target.volume.snapshots()?;
        if kept.iter().filter(|snapshot| snapshot.name.ends_with(DISCARDED_SUFFIX)).count() < MAX_DISCARDED {
            self.report.discarded.push(keep_discarded(self.target)?);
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
fn keep_discarded(target: Side<'_>) -> Result<String> {
    let taken = target.volume.take(&format!("{}{DISCARDED_SUFFIX}", unique_name(target.mirror)), None);
    Ok(taken.context("cannot keep the target's changes in a snapshot")?.name)
}

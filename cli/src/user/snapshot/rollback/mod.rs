//! `brickyard snapshot rollback`: makes a live tree equal to a snapshot, the *goal*.
//!
//! The command takes a snapshot, the *start*. [`plan`] compares the two snapshots, with the help of [`hints`], and [`quotas`]
//! checks the result. [`remove`] then takes the entries that the goal lacks out of the live tree, and [`fill`] puts the right
//! ones in. No state is stored: the work of an interrupted run is among the changes that the next one finds.
//!
//! 1. The tree ends equal to the goal (`a_rollback_undoes_every_kind_of_change`), also after an earlier run has failed
//!    (`a_second_run_completes_a_failed_rollback`).
//! 2. A file is replaced and never changed, so its links outside the tree keep their state
//!    (`a_rollback_changes_nothing_outside_its_tree`).
//! 3. No symbolic link is followed (the same test).
//! 4. The clones share the data of the goal, so they need no space (`a_rollback_works_on_a_full_disk`).

mod fill;
mod hints;
mod place;
mod plan;
mod quotas;
mod remove;
mod workspace;

use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use fs_client::volume::{Volume, VolumeError};
use rustix::io::Errno;
use trees::{Node, Place};
use wire::meta::Name;
use wire::meta::volume::{SnapshotInfo, VolumeRejection};

use super::in_use::hold_during;
use super::{find, now, parse_name, paths, require_access, take_between_runs};
use crate::process::signals;
use crate::term::{errors, show};
use crate::user::trash;
use crate::user::volume::{self, shown};
use hints::Hints;
use place::{MIRROR_WORKSPACE, Side};
use plan::Plan;
use remove::Removal;
use workspace::Workspace;

/// Options of `brickyard snapshot rollback`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The volume, or a directory in it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The snapshot
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: Name,
}

/// The failures of a run, and its stop signal.
struct Progress {
    stop: files::Stop,
    failures: Cell<u64>,
}

impl Progress {
    /// Does the work for one entry, unless a signal has arrived. A failure does not end the run.
    fn attempt(&self, path: &Path, work: impl FnOnce() -> Result<()>) {
        let before = self.failures.get();
        if !self.stop.is_set()
            && let Err(error) = work()
            && !self.stop.is_set()
            // A directory that keeps a failed entry needs no message of its own.
            && (self.failures.get() == before || error.downcast_ref() != Some(&Errno::NOTEMPTY))
        {
            errors::report(&error.context(format!("cannot roll back {}", place::printed(path))));
            self.failures.set(self.failures.get() + 1);
        }
    }
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let (volume, below) = volume::locate(&paths::resolve(&options.dir)?)?;
    let path: PathBuf = volume.path().iter().chain(&below).collect();
    let live = place::open_live(&volume, &below).with_context(|| shown(&path))?;
    let goal = find(&volume, &options.name)?;
    require_access(&volume, &goal.name)?;
    let progress = Progress { stop: signals::stop_on_signal_or_hangup()?, failures: Cell::new(0) };
    let tree = Tree { volume: &volume, below: &below, path: &path, live: &live };
    hold_during("rollback", &[(&volume, goal.id)], || {
        let goal = Side::open(&volume, &below, goal)?;
        let start = take_start(&volume)?;
        let id = start.id;
        let mut has_begun = false;
        let done = hold_during("undo", &[(&volume, id)], || {
            let (plan, start) = tree.plan(&goal, start).context("nothing was changed")?;
            has_begun = true;
            tree.roll_back(&plan, &goal, &start, &progress)
        });
        if !has_begun && let Err(left) = volume.delete(id) {
            errors::report(&anyhow::Error::new(left).context("cannot delete the new snapshot"));
        }
        done
    })?;
    println!("{} is rolled back to {}", shown(&path), show::path(options.name.as_bytes()));
    Ok(ExitCode::SUCCESS)
}

/// The live tree.
struct Tree<'a> {
    volume: &'a Volume,
    /// The path in the volume.
    below: &'a Path,
    path: &'a Path,
    live: &'a Node,
}

impl Tree<'_> {
    fn plan(&self, goal: &Side, start: SnapshotInfo) -> Result<(Plan, Side)> {
        let start = Side::open(self.volume, self.below, start)?;
        place::require_same(&self.live.meta, &start.top.node.meta)?;
        let plan = Plan::make(&goal.top, &start.top, Hints::gather(self.volume, goal, &start)?)?;
        quotas::check(&plan, &goal.top, self.live, self.path)?;
        Ok((plan, start))
    }

    fn roll_back(&self, plan: &Plan, goal: &Side, start: &Side, progress: &Progress) -> Result<()> {
        let name = show::path(start.snapshot.name.as_bytes());
        println!("took the snapshot {name}");
        println!(
            "to undo the rollback, run: brickyard snapshot rollback {} {name}",
            files::shell::quote(&shown(self.path))
        );
        let workspace = Workspace::new(self.live, self.path, start.snapshot.id);
        apply(plan, &goal.top, &start.top, &workspace, progress).with_context(|| {
            format!(
                "the rollback is incomplete; remove the causes and run it again to complete it, or roll back to {name} to undo it"
            )
        })
    }
}

/// Takes a snapshot under the first free name.
fn take_start(volume: &Volume) -> Result<SnapshotInfo> {
    let stem = format!("before-rollback-{}", now());
    let mut name = Name::new(stem.clone())?;
    let mut number = 1;
    while let Err(error) = take_between_runs(volume, &name) {
        match error.downcast_ref::<VolumeError>() {
            Some(VolumeError::Rejected(VolumeRejection::NameTaken)) => number += 1,
            Some(VolumeError::NotPermitted(_)) => bail!(
                "only root and the owner of the volume may roll back, because it takes a snapshot; `brickyard snapshot \
                 restore` brings back your own files"
            ),
            _ => return Err(error.context("cannot take a snapshot, so nothing was changed")),
        }
        name = Name::new(format!("{stem}-{number}"))?;
    }
    find(volume, &name)
}

fn apply(
    plan: &Plan,
    goal: &Place,
    start: &Place,
    workspace: &Workspace<'_>,
    progress: &Progress,
) -> Result<()> {
    if !plan.top.is_changed {
        return Ok(());
    }
    let live = workspace.top;
    // A rollback must neither open the target of a mirror, nor close a promoted one.
    let is_closed = |top: &Node| {
        (top.meta.uid(), top.meta.mode() & 0o777) == (0, 0o700) && Node::open(top, MIRROR_WORKSPACE).is_ok()
    };
    let model = if is_closed(&goal.node) || is_closed(&start.node) { &start.node } else { &goal.node };
    let opened = live.open_for_reading()?;
    fill::prepare(model, live)?;
    let mut removal = Removal::new(start, workspace, progress)?;
    removal.run(&plan.departures)?;
    progress.attempt(Path::new(""), || trash::discard(&workspace.path()));
    fill::run(&plan.top, goal, &mut removal, workspace, progress)?;
    let removed = removal.return_parked().and_then(|()| workspace.remove());
    fill::set_attributes(model, live)?;
    opened.sync_all().context("cannot sync")?;
    ensure!(!progress.stop.is_set(), "a signal has interrupted it");
    let failures = progress.failures.get();
    ensure!(failures == 0, "{} failed", show::counted(failures, "entry", "entries"));
    removed
}

//! Hands a target over to its users.
//!
//! 1. A promoted target equals its last copy, and no run changes it without force
//!    (`a_promotion_undoes_an_unfinished_run`).

use anyhow::{Context, Result, ensure};
use trees::Node;

use super::counterparts::Divergence;
use super::failures::Failures;
use super::holds::{Role, Side};
use super::update::{self, Goal};
use super::workspace::Workspace;
use super::{Report, keep_discarded, root, settings, start};
use crate::Monitor;
use crate::settings::NOT_RECORDED;
use crate::volume::{self, Changes, Snapshot, Volume, unique_name};

/// Opens a target to its users. It undoes an unfinished run, and needs no source. The monitor gets the entries in which
/// the last copy differs from its snapshot. `with_settings` applies the quotas, trash rules and classes of that copy.
///
/// # Errors
/// The volume has no copy, a run is using it, or the copy lacks the settings.
pub fn promote(
    name: &str,
    volume: &dyn Volume,
    with_settings: bool,
    monitor: &mut dyn Monitor,
) -> Result<Report> {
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
    let mut carried = None;
    if with_settings {
        carried = Some(settings::carried(&volume::open(volume, &copy)?)?.context(NOT_RECORDED)?);
    }
    let mut report = Report { snapshot: copy.name.clone(), ..Report::default() };
    let mut failures = Failures::load(volume.root(), &copy.name)?;
    if let Some(before) = &unfinished {
        target.keep_only(&[(&copy, Role::Promoted), (before, Role::Receiving)])?;
        // Users may have written since the interruption.
        report.discarded.push(keep_discarded(target)?);
        let name = unique_name(name);
        let present = target.take(&name, Role::Scratch)?;
        let (source, target) =
            (&Changes::between(volume, &copy, &copy)?, &Changes::between(volume, &copy, &present)?);
        let since = Divergence { source, target, failures: &Failures::default() };
        let goal = Goal { volume, root: volume::open(volume, &copy)?, since: Some(since), resumed: None };
        failures.extend(update::run(&goal, &workspace, &name, &mut report.work, monitor)?);
        failures.store(&workspace, &copy.name)?;
    }
    target.keep_only(&[(&copy, Role::Promoted)])?;
    // The new hold has no deadline.
    let fallback = target.fallback()?;
    target.set_fallback(fallback.as_ref())?;
    report.unapplied = carried.map_or(0, |carried| carried.apply(&workspace.root, monitor));
    root::open(&workspace)?;
    failures.report(monitor);
    Ok(Report { failed: failures.count(), fallback: fallback.map(|snapshot| snapshot.name), ..report })
}

/// Releases the holds of a mirror in one of its volumes, which deletes its snapshots there. It opens a target to its users.
///
/// # Errors
/// The volume has no such mirror, or a run is using it.
pub fn forget(name: &str, volume: &dyn Volume) -> Result<()> {
    let side = Side { volume, mirror: name, max_lag_s: None };
    let held = side.held()?;
    // In a chain of mirrors, a source is also the target of another one.
    let is_target = held.iter().any(|held| !matches!(held.role, Role::Source | Role::Sending));
    let is_closed = is_target && root::stand_in(&Node::open_directory(volume.root())?)?.is_some();
    // The lock's guard rejects every change of this process once the workspace is dropped.
    let workspace = is_closed.then(|| Workspace::lock(volume.root())).transpose()?;
    workspace.as_ref().map(root::open).transpose()?;
    side.set_fallback(None)?;
    side.keep_only(&[])?;
    ensure!(!held.is_empty(), "it has no mirror named {name}");
    Ok(())
}

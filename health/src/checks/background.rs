//! The progress of background work: snapshots, mirrors, merges, conversions and rebuilds.

use std::collections::BTreeMap;
use std::path::Path;

use backup::mirror::Hold;
use files::units;
use files::words::{self, counted, plain};
use wire::map::Pool;
use wire::meta::ClusterStatus;
use wire::meta::volume::SnapshotStatus;

use super::Report;
use crate::bricks::is_paused;
use crate::finding::{Finding, Kind};
use crate::remedy::{Remedy, path_word};

/// The age of the last copy of each mirror that lags, by the volume's path and the mirror's name.
#[must_use]
pub fn lagging_mirrors(status: &SnapshotStatus) -> BTreeMap<(String, String), u64> {
    let mut lags = BTreeMap::new();
    for late in &status.late_holds {
        if let Some(hold) = Hold::parse(&late.tag.to_string()) {
            // A run that has not finished holds a newer snapshot too.
            let age_s = lags.entry((words::path(&late.path), plain(hold.mirror))).or_insert(0);
            *age_s = late.age_s.max(*age_s);
        }
    }
    lags
}

/// A backslash in a printed path can be an escape, so such a path cannot be given exactly.
fn for_volume(advice: &str, verb: &str, mount: &Path, volume: &str) -> Option<Remedy> {
    let path = path_word(&mount.join(volume.trim_start_matches('/')));
    (!volume.contains('\\')).then(|| Remedy::new(advice, format!("brickyard snapshot {verb} {path}")))
}

fn start_a_worker() -> Remedy {
    Remedy::admin("Start a mount with an unrestricted credential. List the mounts.", "session list")
}

fn snapshots(status: &SnapshotStatus, mount: &Path, report: &mut Report) {
    for volume in &status.overdue {
        let path = words::path(&volume.path);
        let message =
            format!("the scheduled snapshot of {path} is {} late", units::duration(volume.overdue_s));
        let remedy = for_volume("Take a snapshot, or see why that fails.", "create", mount, &path);
        report.add(Finding::warning(Kind::SnapshotLate, path, message).with(remedy));
    }
    for ((path, name), age_s) in lagging_mirrors(status) {
        let message =
            format!("the mirror `{name}` of {path} has made no complete copy for {}", units::duration(age_s));
        let remedy =
            for_volume("Run the mirror again. Show the snapshot that it copied last.", "list", mount, &path);
        report.add(Finding::warning(Kind::MirrorLag, format!("{path}:{name}"), message).with(remedy));
    }
    let stalled = match &*status.stalled_merges {
        _ if status.merges > 0 && status.workers == 0 => {
            Some(("no mount with an unrestricted credential runs".to_owned(), start_a_worker()))
        }
        Some((count, reason)) => Some((
            format!("{} cannot go on: {}", counted(*count, "merge", "merges"), plain(reason)),
            Remedy::admin("Remove that cause. List the files that cannot be read.", "check"),
        )),
        None => None,
    };
    report.findings.extend(stalled.map(|(cause, remedy)| {
        Finding::warning(
            Kind::MergesStalled,
            "",
            format!("deleted snapshots keep their space, because {cause}"),
        )
        .with([remedy])
    }));
    if status.volumes > 0 {
        report.add_figures([("volumes", status.volumes), ("snapshots", status.snapshots)]);
    }
}

fn failed_rebuild(status: &ClusterStatus, pool: &Pool<'_>) -> Option<Finding> {
    let own = || status.jobs.rebuilds.iter().filter(|rebuild| rebuild.task.group.pool() == pool.id);
    let layers = own().map(|rebuild| rebuild.undecodable_layers).max()?;
    let advice = match status.map.chains_in(pool.id).all(|chain| chain.is_lost() || chain.head().is_some()) {
        true => "Restore or delete the files that cannot be read. List them.",
        false => {
            "Bring the missing bricks back, or give them up with --lose-data. List the files that cannot be read."
        }
    };
    let undecodable = (layers > 0).then(|| format!("it cannot decode {}", counted(layers, "file", "files")));
    let why = undecodable.or_else(|| own().find_map(|rebuild| rebuild.failure.as_deref().map(plain)))?;
    let message = format!("a rebuild in the pool {} has failed: {why}", pool.name);
    Some(Finding::critical(Kind::RebuildFailed, pool.name, message).with([Remedy::admin(advice, "check")]))
}

pub(super) fn check(status: &ClusterStatus, mount: &Path, report: &mut Report) {
    snapshots(&status.snapshots, mount, report);
    report.findings.extend(status.map.all_pools().filter_map(|pool| failed_rebuild(status, &pool)));
    let jobs = &status.jobs;
    if jobs.conversions_failed > 0 {
        let message =
            format!("the conversion of {} has failed", counted(jobs.conversions_failed, "file", "files"));
        let remedy = Remedy::admin("Show the cause.", &format!("class status {}", path_word(mount)));
        report.add(Finding::warning(Kind::JobsStalled, "conversions", message).with([remedy]));
    }
    // A rebuild that could not decode everything pauses without a worker.
    let has_work =
        jobs.conversions_waiting > 0 || jobs.rebuilds.iter().any(|rebuild| rebuild.undecodable_layers == 0);
    if is_paused(&status.map) {
        let message = "background work is paused, and so are repairs";
        report.add(Finding::warning(Kind::BackgroundPaused, "", message).with([Remedy::resume_work()]));
    } else if jobs.workers == 0 && has_work {
        let message = "conversions or rebuilds wait for a brick server to start a worker";
        let remedy = Remedy::admin("Check that the bricks run. Their logs have the cause.", "brick list");
        report.add(Finding::warning(Kind::JobsStalled, "workers", message).with([remedy]));
    }
}

//! The part of the status that describes volumes, snapshots and mirrors.

use std::collections::BTreeMap;

use backup::mirror::Hold;
use dashboard::finding::Kind;
use dashboard::storage::{Problem, Snapshots};
use files::units;
use serde_json::{Value, json};
use wire::meta::volume::{Returning, SnapshotStatus};

use crate::term::show::{self, counted};
use crate::user::volume;

/// The age of the last copy of each mirror that lags, by the volume's path and the mirror's name.
fn lagging_mirrors(status: &SnapshotStatus) -> BTreeMap<(String, String), u64> {
    let mut lags = BTreeMap::new();
    for late in &status.late_holds {
        if let Some(hold) = Hold::parse(&late.tag.to_string()) {
            // A run that has not finished holds a newer snapshot too.
            let age_s = lags.entry((show::path(&late.path), show::plain(hold.mirror))).or_insert(0);
            *age_s = late.age_s.max(*age_s);
        }
    }
    lags
}

fn problems(status: &SnapshotStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    for volume in &status.overdue {
        let (subject, late) = (show::path(&volume.path), units::duration(volume.overdue_s));
        let message = format!("the scheduled snapshot of {subject} is {late} late");
        problems.push(Problem { kind: Kind::SnapshotLate, subject, message });
    }
    for ((path, name), age_s) in lagging_mirrors(status) {
        let message =
            format!("the mirror `{name}` of {path} has made no complete copy for {}", units::duration(age_s));
        problems.push(Problem { kind: Kind::MirrorLag, subject: format!("{path}:{name}"), message });
    }
    if status.merges > 0 && status.workers == 0 {
        let message =
            "deleted snapshots keep their space, because no mount with an unrestricted credential runs";
        problems.push(Problem {
            kind: Kind::MergesStalled,
            subject: String::new(),
            message: message.to_owned(),
        });
    }
    problems
}

/// For the dashboard and the health checks.
pub(super) fn observed(status: &SnapshotStatus) -> Snapshots {
    let SnapshotStatus { volumes, snapshots, deleting, merges, .. } = *status;
    Snapshots { volumes, snapshots, deleting, merges, problems: problems(status) }
}

/// A line about the space that is still to return, if there may be any.
fn returning_as_text(returning: Returning) -> String {
    let Returning { layers, max_bytes, is_partial } = returning;
    if layers == 0 && !is_partial {
        return String::new();
    }
    format!(
        "up to {} of file data is still to return from {}{}\n",
        units::size(max_bytes),
        counted(layers, "old version of a file", "old versions of files"),
        if is_partial { "; further versions are not counted" } else { "" }
    )
}

/// It is empty for a cluster that uses none of this.
pub(super) fn as_text(status: &SnapshotStatus) -> String {
    let returning = returning_as_text(status.returning.0.unwrap_or_default());
    if status.volumes + status.deleting + status.merges == 0 && returning.is_empty() {
        return String::new();
    }
    let summary = format!(
        "\n{}, {}, {} being freed, {} pending\n{returning}",
        counted(status.volumes, "volume", "volumes"),
        counted(status.snapshots, "snapshot", "snapshots"),
        status.deleting,
        counted(status.merges, "merge", "merges")
    );
    problems(status).into_iter().fold(summary, |text, problem| text + &problem.message + "\n")
}

pub(super) fn as_json(status: &SnapshotStatus) -> Value {
    let lag = |((path, name), age_s): ((String, String), u64)| json!({ "path": path, "name": name, "age_s": age_s });
    let returning = status.returning.0.map(|Returning { layers, max_bytes, is_partial }| {
        json!({ "max_bytes": max_bytes, "versions": layers, "partial": is_partial })
    });
    json!({
        "volumes": status.volumes,
        "snapshots": status.snapshots,
        "deleting": status.deleting,
        "merges": status.merges,
        "workers": status.workers,
        "returning": returning,
        "overdue": Vec::from_iter(status.overdue.iter().map(volume::as_json)),
        "lagging_mirrors": Vec::from_iter(lagging_mirrors(status).into_iter().map(lag)),
    })
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;
    use wire::meta::Name;
    use wire::meta::volume::{LateHold, VolumeInfo};

    use super::*;

    #[test]
    fn each_problem_has_one_line() -> anyhow::Result<()> {
        assert_eq!(as_text(&SnapshotStatus::default()), "");
        let late = |tag: &'static str, age_s| {
            Name::new(tag).map(|tag| LateHold { path: "/home".into(), tag, age_s })
        };
        let (path, schedule) = ("/data".into(), "hourly=24".parse()?);
        let status = SnapshotStatus {
            volumes: 2,
            snapshots: 9,
            merges: 1,
            returning: Some(Returning { layers: 3, max_bytes: 8192, is_partial: false }).into(),
            overdue: vec![VolumeInfo {
                root: Ino(7),
                path,
                is_ready: true,
                schedule,
                frees_early: false.into(),
                snapshots: 6,
                overdue_s: 600,
            }],
            late_holds: vec![
                late("mirror:b:source@60", 7200)?,
                late("mirror:b:sending@60", 90)?,
                late("own@1", 5)?,
            ],
            ..SnapshotStatus::default()
        };
        let expected = [
            String::new(),
            "2 volumes, 9 snapshots, 0 being freed, 1 merge pending".to_owned(),
            format!(
                "up to {} of file data is still to return from 3 old versions of files",
                units::size(8192)
            ),
            format!("the scheduled snapshot of /data is {} late", units::duration(600)),
            format!("the mirror `b` of /home has made no complete copy for {}", units::duration(7200)),
            "deleted snapshots keep their space, because no mount with an unrestricted credential runs"
                .to_owned(),
        ];
        assert_eq!(Vec::from_iter(as_text(&status).lines()), expected);
        Ok(())
    }
}

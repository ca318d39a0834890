//! The part of the status that describes volumes, snapshots and mirrors.

use files::units;
use health::checks::lagging_mirrors;
use serde_json::{Value, json};
use wire::meta::volume::{Returning, SnapshotStatus};

use crate::term::show::counted;
use crate::user::volume;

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
    format!(
        "\n{}, {}, {} being freed, {} pending\n{returning}",
        counted(status.volumes, "volume", "volumes"),
        counted(status.snapshots, "snapshot", "snapshots"),
        status.deleting,
        counted(status.merges, "merge", "merges")
    )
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
    use super::*;

    #[test]
    fn a_cluster_with_volumes_has_two_lines() {
        assert_eq!(as_text(&SnapshotStatus::default()), "");
        let returning = Some(Returning { layers: 3, max_bytes: 8192, is_partial: false }).into();
        let status =
            SnapshotStatus { volumes: 2, snapshots: 9, merges: 1, returning, ..SnapshotStatus::default() };
        let expected = "\n2 volumes, 9 snapshots, 0 being freed, 1 merge pending\n\
                        up to 8.0 KiB of file data is still to return from 3 old versions of files\n";
        assert_eq!(as_text(&status), expected);
    }
}

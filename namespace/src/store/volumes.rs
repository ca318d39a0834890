//! The records of volumes and snapshots, and the ways to read them (`docs/internals/snapshots.md`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::id::{Ino, SessionId, SnapshotId};
use wire::meta::volume::{Period, Schedule, SnapshotInfo, SnapshotRef};

use crate::error::Error;
use crate::store::layers::Ticket;
use crate::store::records::{decode, load};
use crate::store::{Read, keys};

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Volume {
    /// The inode from which the search for hard links across its edge continues. `None` once the volume is ready.
    pub unchecked_from: Option<Ino>,
    /// Its schedule.
    pub rules: BTreeMap<Period, Rule>,
    /// Its newest snapshot that has a record, even if that one is deleted. Changes are saved for this one.
    pub newest: Option<SnapshotId>,
    /// The number of its snapshots that are not deleted.
    pub snapshots: u32,
    /// The file that was last seen with nearly too many layers.
    pub deep_file: Option<Ino>,
    /// The first deadline of its holds, in seconds since 1970. Until then the status need not read its snapshots.
    pub deadline_s: Option<i64>,
    /// See [`VolumeInfo::frees_early`](wire::meta::volume::VolumeInfo::frees_early).
    pub frees_early: wire::version::Since<6, bool>,
    /// See [`VolumeInfo::is_name_free`](wire::meta::volume::VolumeInfo::is_name_free).
    pub is_name_free: wire::version::Since<6, bool>,
}

impl Volume {
    /// The schedule, as clients see it.
    pub fn schedule(&self) -> Schedule {
        Schedule(self.rules.iter().map(|(period, rule)| (*period, rule.keep)).collect())
    }
}

/// One period of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// How many snapshots to keep.
    pub keep: u16,
    /// When the next one is due, in seconds since 1970.
    pub due_s: i64,
}

/// A snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// What clients see of it.
    pub info: SnapshotInfo,
    /// A deleted snapshot answers no query. It keeps its data until the grace has passed, because clients may still
    /// have lists of its layers.
    pub is_deleted: bool,
    /// A session number that no client has. The cluster map blocks it before the snapshot's data changes.
    pub session: SessionId,
}

/// A volume, if the directory is the root of one.
///
/// # Errors
/// The state cannot be read.
pub fn volume(state: &dyn Read, root: Ino) -> Result<Option<Volume>, Error> {
    load(state, &keys::volume(root))
}

/// The first `max` volumes whose roots have higher numbers than `after`.
///
/// # Errors
/// The state cannot be read.
pub fn volumes(state: &dyn Read, after: Ino, max: usize) -> Result<Vec<(Ino, Volume)>, Error> {
    let records = state.page(&keys::successor(&keys::volume(after)), &keys::after(keys::VOLUMES), max)?;
    records
        .iter()
        .map(|(key, value)| Ok((Ino(keys::first(key).unwrap_or_default()), decode(key, value)?)))
        .collect()
}

/// A snapshot, unless it is deleted.
///
/// # Errors
/// The state cannot be read.
pub fn visible(state: &dyn Read, snapshot: SnapshotRef) -> Result<Option<SnapshotInfo>, Error> {
    let stored: Option<Snapshot> = load(state, &keys::snapshot(snapshot))?;
    Ok(stored.filter(|stored| !stored.is_deleted).map(|stored| stored.info))
}

/// The records of a volume's snapshots, oldest first. They include deleted ones.
///
/// # Errors
/// The state cannot be read.
pub fn records(state: &dyn Read, root: Ino) -> Result<Vec<Snapshot>, Error> {
    state.all(&keys::snapshots(root))?.iter().map(|(key, value)| decode(key, value)).collect()
}

/// The snapshots of a volume that are not deleted, oldest first.
///
/// # Errors
/// The state cannot be read.
pub fn all_visible(state: &dyn Read, root: Ino) -> Result<Vec<SnapshotInfo>, Error> {
    Ok(records(state, root)?
        .into_iter()
        .filter(|stored| !stored.is_deleted)
        .map(|stored| stored.info)
        .collect())
}

/// [`all_visible`] for those who ask what a deletion frees. A snapshot may inherit the files of the deleted ones that
/// follow it, so their bytes count as its own until they are pruned. The result must not be stored.
///
/// # Errors
/// The state cannot be read.
pub fn listing(state: &dyn Read, root: Ino) -> Result<Vec<SnapshotInfo>, Error> {
    let mut listing: Vec<SnapshotInfo> = Vec::new();
    for Snapshot { info, is_deleted, .. } in records(state, root)? {
        if !is_deleted {
            listing.push(info);
        } else if let Some(heir) = listing.last_mut() {
            heir.changed_bytes = heir.changed_bytes.saturating_add(info.changed_bytes);
        }
    }
    Ok(listing)
}

/// The deleted snapshots of all volumes that may still have history, in the order of their deletion.
///
/// # Errors
/// The state cannot be read.
pub fn deleted(state: &dyn Read) -> Result<Vec<(Ticket, SnapshotRef)>, Error> {
    let records = state.all(keys::DELETED_SNAPSHOTS)?;
    records
        .iter()
        .map(|(key, value)| Ok((Ticket(keys::first(key).unwrap_or_default()), decode(key, value)?)))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::volume::SnapshotKind;
    use wire::meta::{Name, Timestamp};

    use super::*;
    use crate::store::records::tests::golden;

    #[test]
    fn volume_records_are_golden() {
        let rules = BTreeMap::from([(Period::Daily, Rule { keep: 14, due_s: 3 })]);
        let (unchecked_from, newest, deep_file) = (Some(Ino(5)), Some(SnapshotId(9)), None);
        let volume = Volume {
            unchecked_from,
            rules,
            newest,
            snapshots: 2,
            deep_file,
            deadline_s: Some(4),
            frees_early: false.into(),
            is_name_free: false.into(),
        };
        golden(volume, "01010501020e06010902000108");
        let name = |text: &'static str| Name::new(text).unwrap();
        let info = SnapshotInfo {
            id: SnapshotId(9),
            name: name("a"),
            at: Timestamp { secs: 1, nanos: 5 },
            uid: 7,
            kind: SnapshotKind::Scheduled(Period::Hourly),
            holds: [name("b")].into(),
            changed_bytes: 300,
        };
        golden(
            Snapshot { info, is_deleted: true, session: SessionId(3) },
            "010901610205070201010162ac020103",
        );
        golden(SnapshotRef { volume: Ino(5), id: SnapshotId(9) }, "010509");
    }
}

//! Volumes and their snapshots (`docs/internals/snapshots.md`).
//!
//! A volume is a directory tree that no rename or hard link leaves or enters. A snapshot shows its volume at one
//! position of the log, and never changes.

mod diff;
mod read;
mod request;
mod schedule;
mod space;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{Ino, SnapshotId};
use crate::meta::{Name, Timestamp};
use crate::version::Since;

pub use diff::{DiffPage, DiffRequest, Difference, EntryChange, InodeChange};
pub use read::{SnapshotQuery, SnapshotRead};
pub use request::{NewSnapshot, Unchanged, VolumeRejection, VolumeReply, VolumeRequest};
pub use schedule::{Period, Schedule, ScheduleError};
pub use space::{Descent, Families, FamiliesRequest, FamilyLayer, Returning, SavedVersion, Shown};

/// The unlisted directory through which mounts show the snapshots. The name is reserved in every directory of a volume.
pub const SNAPSHOTS_NAME: &[u8] = b".snapshots";
/// The tag of a running command's hold begins with this. The command replaces the hold every [`IN_USE_RENEWED_EVERY`], and
/// the leader releases one that stays for much longer. The owner of a volume can put it on any snapshot.
pub const IN_USE_PREFIX: &str = "in-use:";
/// See [`IN_USE_PREFIX`].
pub const IN_USE_RENEWED_EVERY: Duration = Duration::from_secs(60);
/// The tag with which a rollback holds its own snapshot begins with this. Only root and that snapshot's taker can set it.
pub const UNDO_PREFIX: &str = "in-use:undo:";
/// A rollback gives an entry a name with this beginning before it puts the entry in place. The number of its own snapshot
/// follows. While that snapshot has a hold of [`UNDO_PREFIX`], a command on such an entry may exceed the quotas.
pub const ROLLBACK_PREFIX: &str = ".brickyard-rollback-";
/// The name of a snapshot with the frozen directories of jobs begins with this.
pub const FROZEN_PREFIX: &str = "job-frozen-";
/// For how long further jobs can [share](Unchanged) such a snapshot. The scheduler's master deletes none that is younger than
/// twice this time.
pub const SHARED_FOR: Duration = Duration::from_secs(5);
/// The most volumes of a cluster.
pub const MAX_VOLUMES: usize = 4096;
/// The most snapshots of a volume: those that its schedule keeps, and those that users take.
pub const MAX_SNAPSHOTS: usize = 256;
/// The most holds on one snapshot.
pub const MAX_HOLDS: usize = 16;
/// The longest name of a snapshot or of a hold, in bytes.
pub const MAX_SNAPSHOT_NAME_BYTES: usize = 64;

/// Identifies a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotRef {
    /// The root directory of its volume.
    pub volume: Ino,
    /// Its number.
    pub id: SnapshotId,
}

/// What decides when a snapshot is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// It stays until a request deletes it.
    Manual,
    /// The release of its last hold deletes it.
    Temporary,
    /// The volume's schedule has taken it, and deletes it when it has enough newer ones.
    Scheduled(Period),
}

/// A snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// Its number.
    pub id: SnapshotId,
    /// Its name in [`SNAPSHOTS_NAME`].
    pub name: Name,
    /// When it was taken.
    pub at: Timestamp,
    /// The user who took it, or root for a scheduled one.
    pub uid: u32,
    /// What deletes it.
    pub kind: SnapshotKind,
    /// The tags of its holds. A snapshot with a hold is not deleted.
    pub holds: BTreeSet<Name>,
    /// The total size of its files that were written or removed before the next snapshot. Deleting the snapshot frees
    /// at most this much in one copy.
    pub changed_bytes: u64,
}

/// Whether a tag is that of a [running command](IN_USE_PREFIX).
pub fn is_tag_of_command(tag: &Name) -> bool {
    tag.as_bytes().starts_with(IN_USE_PREFIX.as_bytes())
}

/// Whether a tag is that of a [running rollback](UNDO_PREFIX) on its own snapshot.
pub fn is_tag_of_undo(tag: &Name) -> bool {
    tag.as_bytes().starts_with(UNDO_PREFIX.as_bytes())
}

impl SnapshotInfo {
    /// The holds that have a deadline, each with that time in seconds since 1970. The tag of such a hold ends in
    /// `@SECONDS`, which count from the snapshot. Only root's snapshots have deadlines, because they raise alerts.
    pub fn deadlines(&self) -> impl Iterator<Item = (&Name, i64)> {
        self.holds.iter().filter(|_| self.uid == 0).filter_map(|tag| {
            let (_, seconds) = std::str::from_utf8(tag.as_bytes()).ok()?.rsplit_once('@')?;
            Some((tag, self.at.secs.saturating_add_unsigned(seconds.parse().ok()?)))
        })
    }
}

/// A hold that has passed its [deadline](SnapshotInfo::deadlines).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateHold {
    /// The path of its volume from the root of the filesystem.
    pub path: Bytes,
    /// Its tag.
    pub tag: Name,
    /// The age of its snapshot, in seconds.
    pub age_s: u64,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    /// Its root directory.
    pub root: Ino,
    /// The path of that directory from the root of the filesystem.
    pub path: Bytes,
    /// Whether its creation is complete. Until then, it can have no snapshot.
    pub is_ready: bool,
    /// Its schedule.
    pub schedule: Schedule,
    /// Its oldest snapshots of the schedule and of jobs are deleted while the cluster is nearly full.
    pub frees_early: crate::version::Since<6, bool>,
    /// The number of its snapshots.
    pub snapshots: u32,
    /// For how long a scheduled snapshot has been due, in seconds.
    pub overdue_s: u64,
    /// Only its root has [`SNAPSHOTS_NAME`]. Below the root, that is an ordinary name.
    pub is_name_free: Since<6, bool>,
}

/// The part of the cluster's status that describes snapshots and layers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// The number of volumes.
    pub volumes: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The number of deleted snapshots that still have records.
    pub deleting: u64,
    /// The number of merges that wait or run. The count stops at 10,000.
    pub merges: u64,
    /// The number of mounts that can run merges. Without one, overwritten data of deleted snapshots is not freed.
    pub workers: u64,
    /// The volumes whose scheduled snapshot is more than five minutes late, at most 16.
    pub overdue: Vec<VolumeInfo>,
    /// The holds that have passed their deadlines, at most 64. That is how a mirror that lags shows.
    pub late_holds: Vec<LateHold>,
    /// The space that is still to return. It is unknown until the upgrade is finalized.
    pub returning: Since<5, Option<Returning>>,
    /// The number of merges that cannot go on, and the cause of the oldest.
    pub stalled_merges: Since<6, Option<(u64, String)>>,
}

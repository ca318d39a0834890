//! The requests that manage volumes and snapshots, and their replies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    DiffPage, DiffRequest, Families, FamiliesRequest, MAX_HOLDS, MAX_SNAPSHOT_NAME_BYTES, MAX_SNAPSHOTS,
    MAX_VOLUMES, Schedule, SnapshotInfo, SnapshotRef, VolumeInfo,
};
use crate::id::Ino;
use crate::meta::Name;
use crate::version::Added;

/// The parameters of a new snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// The root of the volume.
    pub volume: Ino,
    /// The name.
    pub name: Name,
    /// The user who takes it.
    pub uid: u32,
    /// The tag of a hold that it has from the start.
    pub hold: Option<Name>,
    /// Whether the release of its last hold deletes it.
    pub is_temporary: bool,
}

/// The requests about volumes. Each can also be answered with [`VolumeReply::Rejected`]. The client checks which users
/// may send them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// Makes a directory a volume. The namespace searches for hard links across its edge in steps, so the client
    /// repeats the request until the volume [is ready](VolumeInfo::is_ready). -> `Volume`
    Create {
        /// The directory.
        dir: Ino,
    },
    /// Makes a volume without snapshots an ordinary directory. -> `Done`
    Remove {
        /// The root of the volume.
        volume: Ino,
    },
    /// Replaces the schedule. The snapshots of a period that the new one lacks stay. -> `Done`
    Schedule {
        /// The root of the volume.
        volume: Ino,
        /// The new schedule.
        schedule: Schedule,
        /// See [`VolumeInfo::frees_early`].
        frees_early: crate::version::Since<6, bool>,
    },
    /// Takes a snapshot. The leader first recalls all write leases and delegations in the volume, including the
    /// caller's. -> `Snapshot`
    Take(NewSnapshot),
    /// Deletes a snapshot. It disappears at once, and its space is freed in the background. -> `Done`
    Delete(SnapshotRef),
    /// Adds a hold, unless the snapshot has one with this tag. -> `Done`
    Hold(SnapshotRef, Name),
    /// Releases the hold with this tag, if there is one. -> `Done`
    Release(SnapshotRef, Name),
    /// Finds the volume that contains an inode. -> `Volume`
    Find {
        /// The inode.
        ino: Ino,
    },
    /// Lists volumes in the order of their roots' numbers. An empty page is the last. -> `Volumes`
    List {
        /// The last root of the previous page, or 0.
        after: Ino,
    },
    /// Lists the snapshots of a volume, oldest first. -> `Snapshots`
    Snapshots {
        /// The root of the volume.
        volume: Ino,
    },
    /// Compares two snapshots. -> `Diff`
    Diff(DiffRequest),
    /// Lists the layers that the snapshots of a volume keep. -> `Families`
    Families(Added<5, FamiliesRequest>),
    /// Sets [`VolumeInfo::is_name_free`] of the volume with this root. -> `Done`
    FreeName(Added<6, (Ino, bool)>),
    /// Finds a snapshot that a further job can share. -> `Snapshot`
    Unchanged(Added<6, Unchanged>),
}

/// Asks for a user's newest snapshot of [frozen directories](super::FROZEN_PREFIX), if that is younger than
/// [`SHARED_FOR`](super::SHARED_FOR) and shows a directory as it is now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unchanged {
    /// The user.
    pub uid: u32,
    /// The directory.
    pub dir: Ino,
    /// The directories below it whose changes do not count.
    pub except: Vec<Ino>,
}

impl VolumeRequest {
    /// Whether it goes through the log.
    pub fn is_mutation(&self) -> bool {
        !matches!(
            self,
            Self::Find { .. }
                | Self::List { .. }
                | Self::Snapshots { .. }
                | Self::Diff(_)
                | Self::Families(_)
                | Self::Unchanged(_)
        )
    }

    /// The inode that the request is about.
    pub fn inode(&self) -> Option<Ino> {
        match self {
            Self::Create { dir: ino }
            | Self::Remove { volume: ino }
            | Self::Schedule { volume: ino, .. }
            | Self::Find { ino }
            | Self::Snapshots { volume: ino } => Some(*ino),
            Self::Take(new) => Some(new.volume),
            Self::Delete(snapshot) | Self::Hold(snapshot, _) | Self::Release(snapshot, _) => {
                Some(snapshot.volume)
            }
            Self::Diff(diff) => Some(diff.volume),
            Self::Families(request) => Some(request.0.volume),
            Self::FreeName(Added((volume, _))) => Some(*volume),
            Self::Unchanged(request) => Some(request.0.dir),
            Self::List { .. } => None,
        }
    }
}

/// The replies to [`VolumeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeReply {
    /// The request succeeded.
    Done,
    /// The request failed for this reason.
    Rejected(VolumeRejection),
    /// One volume.
    Volume(VolumeInfo),
    /// A page of volumes.
    Volumes(Vec<VolumeInfo>),
    /// The new snapshot.
    Snapshot(SnapshotInfo),
    /// The snapshots of a volume.
    Snapshots(Vec<SnapshotInfo>),
    /// A page of differences.
    Diff(DiffPage),
    /// A page of layers.
    Families(Added<5, Families>),
}

impl From<VolumeRejection> for VolumeReply {
    fn from(rejection: VolumeRejection) -> Self {
        VolumeReply::Rejected(rejection)
    }
}

/// Why a [`VolumeRequest`] has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum VolumeRejection {
    /// The directory is no volume's root, or the inode is in no volume.
    #[error("not a volume; `brickyard volume create` makes a directory one")]
    NotVolume,
    /// The directory is a volume already.
    #[error("already a volume")]
    AlreadyVolume,
    /// A volume lies above or below the directory. The field is its path.
    #[error("volumes do not nest, and {} is one", String::from_utf8_lossy(.0))]
    Nested(Bytes),
    /// The directory belongs to the system.
    #[error("the root, /.cluster and directories in a trash cannot be volumes")]
    SystemDirectory,
    /// The directory has an entry with the name that is reserved for snapshots.
    #[error("the directory has an entry named .snapshots; rename it first")]
    ReservedName,
    /// A file has links inside and outside the directory. The field is one of its paths.
    #[error(
        "{} has hard links inside and outside the directory; replace one side with a copy",
        String::from_utf8_lossy(.0)
    )]
    HardLink(Bytes),
    /// The cluster has [`MAX_VOLUMES`].
    #[error("a cluster has at most {MAX_VOLUMES} volumes")]
    TooManyVolumes,
    /// The creation of the volume was interrupted.
    #[error("the creation of the volume is incomplete; repeat `brickyard volume create`")]
    NotReady,
    /// The volume has snapshots.
    #[error("the volume has snapshots; delete them, and wait a few minutes until they are freed")]
    HasSnapshots,
    /// The volume has a snapshot of this name.
    #[error("a snapshot of that name exists")]
    NameTaken,
    /// The name of a snapshot or of a hold is too long.
    #[error("the name is longer than {MAX_SNAPSHOT_NAME_BYTES} bytes")]
    NameTooLong,
    /// The name has the form of a scheduled snapshot's.
    #[error("names that begin with a period, such as `daily-`, are reserved for root and for the schedule")]
    ScheduledName,
    /// The snapshot does not exist.
    #[error("no such snapshot")]
    NoSnapshot,
    /// The volume has [`MAX_SNAPSHOTS`], or would have more with the schedule.
    #[error("a volume has at most {MAX_SNAPSHOTS} snapshots, including those that its schedule keeps")]
    TooManySnapshots,
    /// The snapshot has [`MAX_HOLDS`].
    #[error("a snapshot has at most {MAX_HOLDS} holds")]
    TooManyHolds,
    /// The snapshot has a hold with this tag.
    #[error("the snapshot has the hold `{0}`; {advice}", advice = if super::is_tag_of_command(.0) {
        "a command reads it, and the hold of a killed one ends within 20 minutes"
    } else {
        "release it first"
    })]
    Held(Name),
    /// Too much of the volume's deleted snapshots has yet to be freed.
    #[error(
        "deleted snapshots of the volume are still being freed; see `brickyard status`, and try again later"
    )]
    Backlog,
    /// A mount that does not respond has unflushed changes in the volume.
    #[error("the mount {mount} on {host} does not respond, and may have unwritten changes in the volume")]
    Unresponsive {
        /// Its host name.
        host: String,
        /// Its mount point.
        mount: String,
    },
    /// The writers have not flushed their data in time.
    #[error("the mounts did not write their buffered data in time; try again")]
    Timeout,
}

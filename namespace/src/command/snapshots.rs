//! The commands with which the leader maintains snapshots, layers and jobs. Each skips what no longer applies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use wire::id::{ChainId, GroupId, Ino, SessionId};
use wire::meta::Name;
use wire::meta::Timestamp;
use wire::meta::volume::SnapshotRef;
use wire::version::Added;

use crate::store::jobs::{JobKey, Replacement};
use crate::store::layers::{LayerId, Ticket};

/// The leader's commands about snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotOp {
    /// Takes the snapshots that are due in this volume, and deletes those that its schedule no longer keeps.
    TakeDue(Ino),
    /// Deletes snapshots because space is low, or because they have expired.
    Evict(Vec<SnapshotRef>),
    /// Removes history of a deleted snapshot whose grace has passed.
    Prune {
        /// The ticket of the deletion.
        ticket: Ticket,
        /// The keys whose history to remove. Without any, the command completes the deletion if no history is left.
        keys: Vec<Bytes>,
    },
    /// Releases the holds that commands have left behind.
    Release(Added<6, Vec<(SnapshotRef, Name)>>),
}

/// The leader's commands about layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerOp {
    /// Frees, unseals or begins to merge released layers whose grace has passed.
    Compact(Vec<(Ticket, LayerId)>),
    /// Takes jobs from their workers, and gives jobs to workers.
    Assign {
        /// The jobs that may have lost their worker or their purpose.
        reviewed: Vec<JobKey>,
        /// Waiting jobs, each with its worker.
        assigned: Vec<(JobKey, SessionId)>,
    },
    /// Brings files closer to their classes.
    Place(Placing),
    /// Adds a job that restores the fragments that this member of a placement group lacks.
    Refill(ChainId),
    /// Bricks have stored a segment of the conversion log.
    Logged {
        /// Its id.
        segment: u64,
        /// The id of the segment that it follows.
        previous: u64,
        /// The ticket of its last conversion.
        through: Ticket,
    },
    /// Applies a segment of the conversion log to a rolled-back state.
    Replay {
        /// Its id.
        segment: u64,
        /// Its conversions.
        replacements: Vec<Replacement>,
    },
}

/// The result of one page of a scan for misplaced files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placing {
    /// The entries to remove from the list of misplaced inodes, with their marks.
    pub forgotten: Vec<(Ino, u64)>,
    /// The files to add to that list.
    pub noted: Vec<Ino>,
    /// The files that take their next step.
    pub files: Vec<Ino>,
    /// A file that has not changed after this time counts as cold.
    pub cold_until: Option<Timestamp>,
    /// The placement groups that have free space.
    pub open_groups: Vec<GroupId>,
}

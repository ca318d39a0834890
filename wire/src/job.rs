//! Jobs: the background work on file data that the leader gives to workers (`docs/internals/conversion.md`).
//!
//! A worker is a session. It gets its jobs with its long poll, and answers each with [`JobReport`]s.
//!
//! 1. The leader repeats a job until it has the final report. A repetition can cross that report, and the worker must
//!    not run it.
//! 2. A job gets another worker only after a final report or the end of the session, and then has another id.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{ChainId, GroupId, Ino, MapEpoch};
use crate::layer::{Holes, Layer, Placement};
use crate::layout::FileLayout;
use crate::ranges::Ranges;
use crate::version::{Added, Since};

/// The most data numbers in [`JobOutcome::Undecodable`].
pub const MAX_UNDECODABLE: usize = 4096;
/// How long a [`Segment`] of the conversion log is kept.
pub const SEGMENT_RETENTION: Duration = Duration::from_secs(90 * 86_400);

/// The order to one worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The number of this assignment. No other job or worker gets it.
    pub id: u64,
    /// The epoch of a cluster map that has the job's chains, and fences every earlier worker of the job.
    pub map: MapEpoch,
    /// The work.
    pub task: Task,
}

/// The work of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Any worker runs it, because no data passes through the worker.
    Merge(MergeTask),
    /// The worker of a brick server runs it.
    Convert(ConvertTask),
    /// The worker of a brick server runs it.
    Rebuild(RebuildTask),
    /// Any worker runs it, under the rules of a merge.
    Prune(Added<5, PruneTask>),
}

/// Frees the blocks of a sealed, replicated layer that no file or snapshot shows any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneTask {
    /// The layer's data number.
    pub data: Ino,
    /// Its layout.
    pub layout: FileLayout,
    /// The blocks.
    pub hidden: Ranges,
}

/// Gives one of two adjacent sealed layers the blocks that the other covers.
///
/// In the first job of a merge, the source is the higher layer. The bricks have already truncated the destination to the
/// source's limit. In the second job, the source is the lower layer, which has all blocks by then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeTask {
    /// The layout of both layers.
    pub layout: FileLayout,
    /// The source, which stays unchanged.
    pub upper: Layer,
    /// The destination, which takes the source's blocks.
    pub lower: Layer,
    /// No file shows the layers from this offset on.
    pub end: Since<6, Option<u64>>,
}

impl MergeTask {
    /// The layer that replaces both.
    pub fn merged(&self) -> Layer {
        Layer { limit: self.upper.limit.min(self.lower.limit), ..self.lower }
    }
}

/// Copies what some adjacent sealed layers cover into one new layer, and verifies the copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvertTask {
    /// The file that has caused the job. Clones may share the layers.
    pub file: Ino,
    /// The sources, from the top. The list does not expire: the namespace discards the result if it has changed.
    pub layers: Vec<Layer>,
    /// The offset at which the copy ends. The sources can have data past it.
    pub size: u64,
    /// The new layer, which has no chunks yet. Its limit is the lowest one of the sources, and 0 if it is coded.
    pub to: Layer,
    /// The bytes in which the sources are [known to have data](crate::meta::Attr::data). It is empty unless the sources
    /// include the lowest layer.
    pub data: Since<5, Ranges>,
    /// The holes of the lowest source, if that is coded.
    pub holes: Since<5, Holes>,
    /// The [known holes](crate::meta::Attr::known_holes) of the sources, if they have a lost chain.
    pub known_holes: Since<6, Ranges>,
}

/// Decodes the fragments of one position of a group that a chain lacks, and writes them to that chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildTask {
    /// The group.
    pub group: GroupId,
    /// The position in it.
    pub position: u8,
    /// The chain that will take that position, or the one that has it.
    pub chain: ChainId,
}

/// What a worker says about one of its jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobReport {
    /// See [`Job::id`].
    pub id: u64,
    /// The job's state.
    pub outcome: JobOutcome,
}

/// The state of a job. All but `Running` and `Stalled` are final.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobOutcome {
    /// The job continues. A worker reports this every few seconds, and so learns that a job is cancelled.
    Running {
        /// The bytes of the file that a conversion has copied, or those that a rebuild has written.
        copied_bytes: u64,
    },
    /// The bricks have committed all writes of the job, and none of its requests can still take effect.
    Done {
        /// The bytes that a conversion's new layer takes on one replica, without the [`Holes`] of a coded one.
        allocated_bytes: u64,
    },
    /// A rebuild has committed all fragments but those of some stripes that it cannot decode.
    Undecodable {
        /// The data numbers of these stripes, at most [`MAX_UNDECODABLE`].
        data: Vec<Ino>,
        /// Whether there are more.
        more: bool,
    },
    /// The worker gives up, for this reason. It never gives up a merge, whose requests only a fence can stop.
    Failed(String),
    /// A merge or a pruning cannot go on, for this reason. The worker keeps it, and can take another job in its place.
    Stalled(Added<6, String>),
}

impl JobOutcome {
    /// Whether the worker has stopped.
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Running { .. } | Self::Stalled(_))
    }
}

/// The conversions and rebuilds, as `brickyard status` shows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// The conversions that wait for a worker. The scans keep this queue short, so more files may be misplaced.
    pub conversions_waiting: u64,
    /// The conversions that have a worker.
    pub conversions_running: u64,
    /// The files whose last conversion under this leader has failed.
    pub conversions_failed: u64,
    /// The first 256 rebuilds, the most urgent first.
    pub rebuilds: Vec<RebuildStatus>,
    /// The brick servers that have a worker now. The leader starts workers when jobs wait.
    pub workers: u64,
    /// The members of placement groups that are known to lack a fragment, or blocks of one.
    pub incomplete: Since<5, Vec<ChainId>>,
}

/// One rebuild.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildStatus {
    /// What it rebuilds.
    pub task: RebuildTask,
    /// The bytes that its worker has written. `None` while it waits.
    pub copied_bytes: Option<u64>,
    /// The layers with a stripe that its last attempt could not decode. It is repeated until it can, or until the
    /// administrator gives up the missing disks.
    pub undecodable_layers: u64,
    /// Why its last attempt has failed.
    pub failure: Option<String>,
}

/// The layers that a conversion copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// One layer, which keeps its parent.
    Layer,
    /// A layer with all lower ones, which have no other user.
    Tail,
    /// All layers of a file. Their other users keep them.
    OwnCopy,
}

impl Scope {
    /// Whether the copy has no parent.
    pub fn flattens(self) -> bool {
        self != Self::Layer
    }
}

/// The result of a conversion, as the conversion log has it. It names no layer, because an older state may not know
/// those.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The file that has caused the conversion.
    pub file: Ino,
    /// The data numbers of the layers that the copy has replaced, from the top. An own copy replaces only the first.
    pub sources: Vec<Ino>,
    /// Which layers those are.
    pub scope: Scope,
    /// The data number of the copy.
    pub data: Ino,
    /// Where the copy is.
    pub placement: Placement,
    /// The offset at which it ends.
    pub size: u64,
    /// Its bytes on one replica.
    pub allocated_bytes: u64,
}

/// A part of the conversion log. Bricks store it, in the encoding of a record of the namespace, and salvage reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The id of the previous segment, or 0.
    pub previous: u64,
    /// When the leader first stored it, in seconds since 1970.
    pub stored_at_s: i64,
    /// The conversions, the oldest first.
    pub replacements: Vec<Replacement>,
}

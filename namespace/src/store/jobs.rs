//! The records of jobs, and the ways to read them (`docs/internals/conversion.md`).

use serde::{Deserialize, Serialize};
use wire::id::{ChainId, Ino, SessionId};
use wire::job::Job;
pub use wire::job::{Replacement, Scope, Segment};
use wire::version::Added;

use crate::error::Error;
use crate::store::layers::LayerId;
use crate::store::records::{decode, load};
use crate::store::{Read, keys};

/// The kinds of jobs, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Queue {
    /// Rebuilds, by the chain that they fill.
    Rebuilds,
    /// Conversions that raise a file's redundancy, by their highest layer.
    UrgentConversions,
    /// Other conversions, by their highest layer.
    Conversions,
    /// Merges, by their lower layer, and prunings.
    Merges,
}

impl Queue {
    /// Whether its jobs are conversions.
    pub fn converts(self) -> bool {
        matches!(self, Self::UrgentConversions | Self::Conversions)
    }
}

/// Identifies a job by its subject, so no subject has two jobs of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobKey {
    /// The kind.
    pub queue: Queue,
    /// The number of the chain or the layer.
    pub number: u64,
}

/// A job, from its start to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    /// What it does.
    pub work: Work,
    /// The id of its [`Assignment`], unless it waits for a worker.
    pub assignment: Option<u64>,
}

/// What a job does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// It merges a layer with the one below.
    Merge {
        /// The lower layer.
        lower: LayerId,
        /// Its only user.
        upper: LayerId,
        /// Which of them takes the blocks.
        direction: Direction,
    },
    /// It copies layers to another placement.
    Convert(Conversion),
    /// It fills a chain of a placement group.
    Rebuild {
        /// The chain.
        chain: ChainId,
        /// The layers that the last attempt could not decode.
        undecodable_layers: u64,
    },
    /// It frees the [hidden blocks](crate::store::layers::SealedLayer::pruned) of a layer.
    Prune(Added<5, LayerId>),
}

/// The direction in which a job of a merge shares blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// The lower layer takes the blocks of the upper one. Every merge begins so.
    Down,
    /// The upper layer then takes all blocks of the lower one.
    Up,
}

/// A conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conversion {
    /// The file that has caused it.
    pub file: Ino,
    /// The layer that gets the copy.
    pub source: LayerId,
    /// The layers that it copies.
    pub scope: Scope,
    /// A layer without users, which owns the copy until the end.
    pub target: LayerId,
    /// The sum of the epochs of the target's groups at the start.
    pub group_epochs: u64,
}

/// A job in the hands of a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The job.
    pub key: JobKey,
    /// The session that runs it.
    pub worker: SessionId,
    /// The order that the worker gets.
    pub order: Job,
    /// For a rebuild, the sum of the epochs of its group and of that group's chains.
    pub chain_epochs: u64,
}

/// A job, if it exists.
///
/// # Errors
/// The state cannot be read.
pub fn job(state: &dyn Read, key: JobKey) -> Result<Option<JobRecord>, Error> {
    load(state, &keys::job(key))
}

/// The first `max` jobs of a queue, from this key on.
///
/// # Errors
/// The state cannot be read.
pub fn page(state: &dyn Read, from: JobKey, max: usize) -> Result<Vec<(JobKey, JobRecord)>, Error> {
    let records = state.page(&keys::job(from), &keys::after(&keys::jobs(from.queue)), max)?;
    let parts = |(key, value): &(Vec<u8>, Vec<u8>)| {
        Ok((JobKey { number: keys::second(key).unwrap_or_default(), ..from }, decode(key, value)?))
    };
    records.iter().map(parts).collect()
}

/// All jobs of a queue. The number of merges has no bound, so their readers use [`page`].
///
/// # Errors
/// The state cannot be read.
pub fn queued(state: &dyn Read, queue: Queue) -> Result<Vec<(JobKey, JobRecord)>, Error> {
    page(state, JobKey { queue, number: 0 }, usize::MAX)
}

/// An assignment, if it exists.
///
/// # Errors
/// The state cannot be read.
pub fn assignment(state: &dyn Read, id: u64) -> Result<Option<Assignment>, Error> {
    load(state, &keys::assignment(id))
}

/// All assignments, the oldest first.
///
/// # Errors
/// The state cannot be read.
pub fn assignments(state: &dyn Read) -> Result<Vec<Assignment>, Error> {
    state.all(keys::ASSIGNMENTS)?.iter().map(|(key, value)| decode(key, value)).collect()
}

#[cfg(test)]
mod tests {
    use wire::id::{GroupId, MapEpoch, TableVersion};
    use wire::job::{RebuildTask, Task};
    use wire::layer::Placement;
    use wire::layout::FileLayout;

    use super::*;
    use crate::store::records::tests::golden;

    #[test]
    fn job_records_are_golden() {
        let (source, target, chain) = (LayerId(7), LayerId(8), ChainId(4));
        let waiting = |work| JobRecord { work, assignment: None };
        golden(
            waiting(Work::Merge { lower: source, upper: target, direction: Direction::Up }),
            "010007080100",
        );
        let conversion = Conversion { file: Ino(5), source, scope: Scope::Tail, target, group_epochs: 3 };
        golden(JobRecord { work: Work::Convert(conversion), assignment: Some(10) }, "01010507010803010a");
        golden(waiting(Work::Rebuild { chain, undecodable_layers: 2 }), "0102040200");
        let task = Task::Rebuild(RebuildTask { group: GroupId(9), position: 1, chain });
        let (key, order) =
            (JobKey { queue: Queue::Rebuilds, number: 4 }, Job { id: 10, map: MapEpoch(2), task });
        golden(Assignment { key, worker: SessionId(6), order, chain_epochs: 5 }, "010004060a020209010405");
        let layout = FileLayout { table: TableVersion(1), seed: 9, stripe: 2, chunk_bytes: 1 << 20 };
        let replacement = Replacement {
            file: Ino(5),
            sources: vec![Ino(6), Ino(5)],
            scope: Scope::OwnCopy,
            data: Ino(11),
            placement: Placement::Replicated(layout),
            size: 4,
            allocated_bytes: 3,
        };
        golden(
            Segment { previous: 7, stored_at_s: 6, replacements: vec![replacement] },
            "01070c0105020605020b000109028080400403",
        );
    }
}

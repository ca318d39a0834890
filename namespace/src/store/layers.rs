//! The records of layered files, and the ways to read them (`docs/internals/snapshots.md`).
//!
//! ```text
//!   file ──> Stack { top, backing } ──> SealedLayer { data, backing } ──> SealedLayer { data }
//!                                           ^                                 ^
//!   the file in a snapshot ──> Stack ───────┘       a clone ──> Stack ────────┘
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};
use wire::id::{Ino, SessionId, SnapshotId};
use wire::layer::{Layer, MAX_LAYERS, MergeJob};
use wire::layout::FileLayout;

use crate::error::Error;
use crate::store::records::{Inode, decode, load};
use crate::store::{Read, keys};

/// A search for the files on a layer reads at most this many of its users.
const USERS_SEARCHED: usize = 64;

/// Identifies a sealed layer. It is drawn from the inode numbers, and stays when a merge changes the data number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LayerId(pub u64);

impl fmt::Display for LayerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A moment in the log from which a grace runs. It is drawn from the inode numbers, so later tickets are higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Ticket(pub u64);

/// A reference to the next lower layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backing {
    /// The layer.
    pub layer: LayerId,
    /// That layer and those below it are visible only before this offset.
    pub limit: u64,
}

impl Backing {
    /// The same reference with a limit of at most `end`.
    pub fn up_to(self, end: u64) -> Self {
        Self { limit: self.limit.min(end), ..self }
    }
}

/// Where a file's data is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The data number of the writable layer. A file that has had no write lease since it was sealed has none.
    pub top: Option<Ino>,
    /// The highest sealed layer. Without a top, its limit is the size of the file.
    pub backing: Option<Backing>,
}

impl Stack {
    /// The stack of a file that has no record of one.
    pub fn plain(ino: Ino) -> Self {
        Self { top: Some(ino), backing: None }
    }
}

/// A layer that no client writes. A merge changes its chunks, but not what its users read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedLayer {
    /// The data number of its chunks.
    pub data: Ino,
    /// Their layout.
    pub layout: FileLayout,
    /// The offset at which its data ends.
    pub size: u64,
    /// The bytes allocated for one replica, or 0 if they are unknown.
    pub allocated_bytes: u64,
    /// The next lower layer.
    pub backing: Option<Backing>,
    /// When it last lost a user. The clients of that user may read it until the grace has passed.
    pub released: Ticket,
    /// The lower layer of the merge in which it takes part.
    pub merge: Option<LayerId>,
}

/// What refers to a sealed layer, or owns a data number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum User {
    /// A live file.
    File(Ino),
    /// A sealed layer.
    Layer(LayerId),
    /// A file in a snapshot. It owns no data number.
    Snapshot(Ino, SnapshotId),
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(ino) => write!(f, "file {ino}"),
            Self::Layer(id) => write!(f, "layer {id}"),
            Self::Snapshot(ino, snapshot) => write!(f, "file {ino} in snapshot {snapshot}"),
        }
    }
}

/// The direction in which a job of a merge shares blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// The lower layer takes the blocks of the upper one. Every merge begins so.
    Down,
    /// The upper layer then takes all blocks of the lower one.
    Up,
}

/// A merge that waits for a worker. Its key has the lower layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingMerge {
    /// The only user of the lower layer.
    pub upper: LayerId,
    /// The direction of its next job.
    pub direction: Direction,
}

/// A merge that has a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningMerge {
    /// The lower layer.
    pub lower: LayerId,
    /// Its only user.
    pub upper: LayerId,
    /// The session that runs the merge.
    pub worker: SessionId,
    /// The order that the worker gets. It has the two layers swapped if the blocks go up.
    pub job: MergeJob,
    /// The direction of that job.
    pub direction: Direction,
}

/// The record that keeps the chunks of a data number alive.
#[derive(Debug)]
pub enum Owner {
    /// They are the writable layer of this inode.
    File(Ino, Inode),
    /// They are this sealed layer.
    Layer(LayerId, SealedLayer),
}

impl Owner {
    /// The layout of the chunks.
    pub fn layout(&self) -> FileLayout {
        match self {
            Self::File(_, inode) => inode.layout,
            Self::Layer(_, layer) => layer.layout,
        }
    }

    /// The offset at which the data ends.
    pub fn size(&self) -> u64 {
        match self {
            Self::File(_, inode) => inode.size,
            Self::Layer(_, layer) => layer.size,
        }
    }

    /// Whether a client may have put data past that offset.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn may_grow(&self, state: &dyn Read) -> Result<bool, Error> {
        match self {
            Self::File(ino, inode) => Ok(inode.dirty_tail || state.any(&keys::writers(*ino))?),
            Self::Layer(_, layer) => Ok(layer.merge.is_some()),
        }
    }
}

/// The owner of a data number. Chunks without one are garbage.
///
/// # Errors
/// The state cannot be read.
pub fn owner(state: &dyn Read, data: Ino) -> Result<Option<Owner>, Error> {
    let inode = |ino| load::<Inode>(state, &keys::inode(ino));
    Ok(match load(state, &keys::data_owner(data))? {
        Some(User::File(ino)) => inode(ino)?.map(|inode| Owner::File(ino, inode)),
        Some(User::Layer(id)) => sealed(state, id)?.map(|layer| Owner::Layer(id, layer)),
        Some(User::Snapshot(..)) | None => {
            inode(data)?.filter(|inode| !*inode.layered).map(|inode| Owner::File(data, inode))
        }
    })
}

/// The live file whose list of layers begins with this data number. Of several, it is the oldest.
///
/// # Errors
/// The state cannot be read.
pub fn file_beginning_with(state: &dyn Read, data: Ino) -> Result<Option<Ino>, Error> {
    let id = match owner(state, data)? {
        None => return Ok(None),
        Some(Owner::File(ino, _)) => return Ok(Some(ino)),
        Some(Owner::Layer(id, _)) => id,
    };
    for user in users(state, id, USERS_SEARCHED)? {
        if let User::File(ino) = user
            && stack(state, ino)?.top.is_none()
        {
            return Ok(Some(ino));
        }
    }
    Ok(None)
}

/// The stack of a file.
///
/// # Errors
/// The state cannot be read.
pub fn stack(state: &dyn Read, ino: Ino) -> Result<Stack, Error> {
    Ok(load(state, &keys::stack(ino))?.unwrap_or(Stack::plain(ino)))
}

/// [`stack`] for a caller that has the inode. It reads nothing for a file without layers.
///
/// # Errors
/// The state cannot be read.
pub fn stack_of(state: &dyn Read, ino: Ino, inode: &Inode) -> Result<Stack, Error> {
    if *inode.layered { stack(state, ino) } else { Ok(Stack::plain(ino)) }
}

/// A sealed layer, if it exists.
///
/// # Errors
/// The state cannot be read.
pub fn sealed(state: &dyn Read, id: LayerId) -> Result<Option<SealedLayer>, Error> {
    load(state, &keys::layer(id))
}

/// The first `max` users of a layer.
///
/// # Errors
/// The state cannot be read.
pub fn users(state: &dyn Read, id: LayerId, max: usize) -> Result<Vec<User>, Error> {
    let prefix = keys::layer_users(id);
    state.page(&prefix, &keys::after(&prefix), max)?.iter().map(|(key, value)| decode(key, value)).collect()
}

/// The layers of a file of this size, as clients get them. `None` if damage has left a layer missing or made a cycle.
///
/// # Errors
/// The state cannot be read.
pub fn list(state: &dyn Read, stack: Stack, size: u64) -> Result<Option<Vec<Layer>>, Error> {
    let on = |data, backing: Option<Backing>| Layer { data, limit: backing.map_or(0, |b| b.limit.min(size)) };
    let mut layers: Vec<Layer> = stack.top.map(|data| on(data, stack.backing)).into_iter().collect();
    let mut next = stack.backing;
    while let Some(backing) = next {
        let Some(layer) = sealed(state, backing.layer)?.filter(|_| layers.len() < MAX_LAYERS) else {
            return Ok(None);
        };
        layers.push(on(layer.data, layer.backing));
        next = layer.backing;
    }
    Ok(Some(layers))
}

/// The merges that have a worker.
///
/// # Errors
/// The state cannot be read.
pub fn running_merges(state: &dyn Read) -> Result<Vec<RunningMerge>, Error> {
    state.all(keys::RUNNING_MERGES)?.iter().map(|(key, value)| decode(key, value)).collect()
}

#[cfg(test)]
mod tests {
    use wire::id::{MapEpoch, TableVersion};

    use super::*;
    use crate::store::records::tests::golden;

    #[test]
    fn layer_records_are_golden() {
        let layout = FileLayout { table: TableVersion(1), seed: 9, stripe: 2, chunk_bytes: 1 << 20 };
        let backing = Some(Backing { layer: LayerId(7), limit: 300 });
        golden(Stack { top: Some(Ino(5)), backing }, "0101050107ac02");
        let (released, merge) = (Ticket(8), Some(LayerId(7)));
        golden(
            SealedLayer { data: Ino(5), layout, size: 4, allocated_bytes: 3, backing, released, merge },
            "010501090280804004030107ac02080107",
        );
        golden(User::File(Ino(5)), "010005");
        golden(User::Layer(LayerId(7)), "010107");
        golden(User::Snapshot(Ino(5), SnapshotId(6)), "01020506");
        let (upper, lower) = (Layer { data: Ino(5), limit: 4 }, Layer::base(Ino(3)));
        let job = MergeJob { id: 10, layout, upper, lower, map: MapEpoch(2) };
        let (lower, upper, direction) = (LayerId(7), LayerId(8), Direction::Down);
        golden(
            RunningMerge { lower, upper, worker: SessionId(6), job, direction },
            "010708060a010902808040050403000200",
        );
        golden(WaitingMerge { upper, direction: Direction::Up }, "010801");
    }
}

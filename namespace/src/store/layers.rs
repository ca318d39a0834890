//! The records of layered files, and the ways to read them (`docs/internals/snapshots.md`).
//!
//! ```text
//!   file ──> Stack { top, backing } ──> SealedLayer { data, backing } ──> SealedLayer { data }
//!                                           ^                                 ^
//!   the file in a snapshot ──> Stack ───────┘       a clone ──> Stack ────────┘
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};
use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, SnapshotId};
use wire::layer::{Holes, Layer, MAX_LAYERS, Placement};
use wire::layout::FileLayout;
use wire::map::Epochs;
use wire::ranges::Ranges;
use wire::version::Since;

use crate::error::Error;
use crate::store::jobs::JobKey;
use crate::store::records::{Inode, Overwrites, decode, load};
use crate::store::{Read, keys};

/// A search for the files on a layer reads at most this many users.
pub const USERS_SEARCHED: usize = 1024;

/// Identifies a sealed layer. It is drawn from the inode numbers, and stays when a job changes the data number.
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

/// A layer that no client writes. A job changes its chunks, but not what its users read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedLayer {
    /// The data number of its chunks.
    pub data: Ino,
    /// Where they are.
    pub placement: Placement,
    /// The offset at which its data ends.
    pub size: u64,
    /// The bytes allocated for one replica, or 0 if they are unknown. The holes of a coded layer do not count.
    pub allocated_bytes: u64,
    /// The next lower layer.
    pub backing: Option<Backing>,
    /// When it last lost a user. The clients of that user may read it until the grace has passed.
    pub released: Ticket,
    /// The merge or the conversion in which it takes part.
    pub job: Option<JobKey>,
    /// The bytes in which it or a lower layer is [known to have data](wire::meta::Attr::data).
    pub known: Since<5, Ranges>,
    /// When its chunks were last written.
    pub written: Since<5, Epochs>,
    /// The bytes of the lower layers that it has replaced, or that none of its users shows.
    pub overwrites: Since<5, Overwrites>,
    /// The blocks that its last [pruning](crate::jobs::replicated::prunes) frees or has freed.
    pub pruned: Since<5, Ranges>,
    /// The data number that its last merge has retired. Those chunks share blocks with it until they are freed.
    pub retired: Since<5, Option<Ino>>,
}

impl SealedLayer {
    /// The offset up to which it shows the next lower layer.
    pub fn limit(&self) -> u64 {
        self.backing.map_or(0, |backing| backing.limit)
    }

    /// The holes of a coded layer. All its known bytes are data, so it has no other data if the sums are equal.
    pub fn holes(&self) -> Holes {
        if !matches!(self.placement, Placement::Coded(_)) || self.allocated_bytes >= self.size {
            return Holes::default();
        }
        let data = self.known.touched_blocks();
        let ranges = data.complement(0..self.size.next_multiple_of(BLOCK_BYTES.into()));
        Holes { ranges, is_exact: data.bytes() == self.allocated_bytes }
    }

    /// The layer as clients get it.
    pub fn listed(&self) -> Layer {
        Layer { data: self.data, limit: self.limit(), placement: self.placement, written: self.written }
    }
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

/// The record that keeps the chunks of a data number alive.
#[derive(Debug)]
pub enum Owner {
    /// They are the writable layer of this inode.
    File(Ino, Inode),
    /// They are this sealed layer.
    Layer(LayerId, SealedLayer),
}

impl Owner {
    /// Where the chunks are.
    pub fn placement(&self) -> Placement {
        match self {
            Self::File(_, inode) => Placement::Replicated(inode.layout),
            Self::Layer(_, layer) => layer.placement,
        }
    }

    /// The offset at which the data ends.
    pub fn size(&self) -> u64 {
        match self {
            Self::File(_, inode) => inode.size,
            Self::Layer(_, layer) => layer.size,
        }
    }

    /// Whether a client or a worker may have put data past that offset.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn may_grow(&self, state: &dyn Read) -> Result<bool, Error> {
        match self {
            Self::File(ino, inode) => Ok(inode.dirty_tail || state.any(&keys::writers(*ino))?),
            Self::Layer(_, layer) => Ok(layer.job.is_some()),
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

/// The holes of the last layer in a list.
///
/// # Errors
/// The state cannot be read.
pub fn holes_of(state: &dyn Read, layers: &[Layer]) -> Result<Holes, Error> {
    let coded = layers.last().filter(|layer| matches!(layer.placement, Placement::Coded(_)));
    Ok(match coded.map(|layer| owner(state, layer.data)).transpose()?.flatten() {
        Some(Owner::Layer(_, layer)) => layer.holes(),
        _ => Holes::default(),
    })
}

/// A live file that has this data number. The oldest one whose list of layers begins with it is preferred.
///
/// # Errors
/// The state cannot be read.
pub fn file_with(state: &dyn Read, data: Ino) -> Result<Option<Ino>, Error> {
    let id = match owner(state, data)? {
        None => return Ok(None),
        Some(Owner::File(ino, _)) => return Ok(Some(ino)),
        Some(Owner::Layer(id, _)) => id,
    };
    let files = files_on(state, id)?;
    let first = files.iter().find(|file| file.is_first).or(files.first());
    Ok(first.map(|file| file.ino))
}

/// A live file that has a certain sealed layer.
#[derive(Debug, Clone, Copy)]
pub struct FileOnLayer {
    /// The file.
    pub ino: Ino,
    /// The offset from which the limits above the layer hide it.
    pub visible_bytes: u64,
    /// Whether the file's list begins with the layer.
    pub is_first: bool,
}

/// The live files that have a layer, as far as a bounded search finds them. Its direct users come first.
///
/// # Errors
/// The state cannot be read.
pub fn files_on(state: &dyn Read, id: LayerId) -> Result<Vec<FileOnLayer>, Error> {
    let (mut layers, mut files, mut left) = (vec![(id, u64::MAX)], Vec::new(), USERS_SEARCHED);
    while left > 0
        && let Some((next, end)) = layers.pop()
    {
        for user in users(state, next, left)? {
            left -= 1;
            match user {
                User::Layer(upper) => {
                    layers.extend(sealed(state, upper)?.map(|layer| (upper, end.min(layer.limit()))));
                }
                User::File(ino) => {
                    let Stack { top, backing } = stack(state, ino)?;
                    let visible_bytes = backing.map_or(0, |backing| backing.limit.min(end));
                    files.push(FileOnLayer { ino, visible_bytes, is_first: next == id && top.is_none() });
                }
                User::Snapshot(..) => {}
            }
        }
    }
    Ok(files)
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

/// The layers of a file of this size, as clients get them. Its top has this layout. `None` if damage has left a layer
/// missing or made a cycle.
///
/// # Errors
/// The state cannot be read.
pub fn list(
    state: &dyn Read,
    stack: Stack,
    layout: FileLayout,
    size: u64,
) -> Result<Option<Vec<Layer>>, Error> {
    let limit = stack.backing.map_or(0, |backing| backing.limit.min(size));
    let mut layers = Vec::from_iter(stack.top.map(|data| Layer { limit, ..Layer::base(data, layout) }));
    let mut next = stack.backing;
    while let Some(backing) = next {
        let Some(layer) = sealed(state, backing.layer)?.filter(|_| layers.len() < MAX_LAYERS) else {
            return Ok(None);
        };
        layers.push(Layer { limit: layer.limit().min(size), ..layer.listed() });
        next = layer.backing;
    }
    Ok(Some(layers))
}

#[cfg(test)]
mod tests {
    use wire::id::TableVersion;

    use super::*;
    use crate::store::jobs::Queue;
    use crate::store::records::tests::golden;

    #[test]
    fn layer_records_are_golden() {
        let layout = FileLayout { table: TableVersion(1), seed: 9, stripe: 2, chunk_bytes: 1 << 20 };
        let backing = Some(Backing { layer: LayerId(7), limit: 300 });
        golden(Stack { top: Some(Ino(5)), backing }, "0101050107ac02");
        let (released, job) = (Ticket(8), Some(JobKey { queue: Queue::Merges, number: 7 }));
        let placement = Placement::Replicated(layout);
        golden(
            SealedLayer {
                data: Ino(5),
                placement,
                size: 4,
                allocated_bytes: 3,
                backing,
                released,
                job,
                known: Since::default(),
                written: Since::default(),
                overwrites: Since::default(),
                pruned: Since::default(),
                retired: Since::default(),
            },
            "01050001090280804004030107ac0208010307",
        );
        golden(User::File(Ino(5)), "010005");
        golden(User::Layer(LayerId(7)), "010107");
        golden(User::Snapshot(Ino(5), SnapshotId(6)), "01020506");
    }
}

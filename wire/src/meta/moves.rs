//! The directories that have been moved, and the inodes that have lost their last link. A kernel uses both without a
//! request, so each mount follows them.

use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::meta::Name;
use crate::ranges::Ranges;
use crate::version::Since;

/// The longest wait of an [`AwaitMoves`](crate::meta::FsRequest::AwaitMoves).
pub const MOVES_WAIT: std::time::Duration = std::time::Duration::from_secs(30);

/// A position among the moves. A client only returns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesPosition {
    /// Identifies the way of counting. Each server process of 0.4.0 has its own.
    pub nonce: u64,
    /// The index of the log.
    pub count: u64,
}

/// A directory that has left its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The directory.
    pub dir: Ino,
    /// It has no new place.
    pub is_removed: bool,
}

/// The moves after a position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// The oldest first. `None` if the server does not have them all.
    pub moves: Option<Vec<Move>>,
    /// The position for the next request.
    pub until: MovesPosition,
    /// The numbers of the inodes that have lost their last link. If the server does not have them all, they are those of the
    /// removed inodes that it has not freed yet.
    pub removed: Since<6, Ranges>,
}

/// The entry that names a directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Place {
    /// The directory that has the entry.
    pub parent: Ino,
    /// The entry's name.
    pub name: Name,
}

//! The directories that have been moved or removed. A kernel answers `getcwd` and `..` from its cache, so each mount follows
//! them.

use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::meta::Name;

/// The longest wait of an [`AwaitMoves`](crate::meta::FsRequest::AwaitMoves).
pub const MOVES_WAIT: std::time::Duration = std::time::Duration::from_secs(30);

/// A position among the moves that one namespace server has seen since its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesPosition {
    /// Identifies the server's process.
    pub nonce: u64,
    /// The number of earlier moves.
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
}

/// The entry that names a directory.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Place {
    /// The directory that has the entry.
    pub parent: Ino,
    /// The entry's name.
    pub name: Name,
}

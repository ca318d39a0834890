//! The positions of the rounds that visit all chunks. A round takes days, so it must survive restarts.
//!
//! The files are JSON. Correctness does not depend on them, so they are not flushed. An unreadable file counts as missing
//! (`position_is_read_back_or_absent`).

use std::fs;
use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use wire::chunk::ChunkKey;

/// The position of a round.
pub trait Position: Serialize + DeserializeOwned {
    /// The name of its file in the brick directory.
    const FILE: &str;
}

/// The last chunk that the rewrite of the path hints has covered, while one is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HintsPosition(pub Option<ChunkKey>);

impl Position for HintsPosition {
    const FILE: &str = "hints.at";
}

impl Position for ScrubPosition {
    const FILE: &str = "scrub";
}

/// The progress of a scheduled round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScrubPosition {
    /// The round's start time, past or future, in milliseconds since 1970.
    pub due_ms: u64,
    /// The last chunk that it has read.
    pub after: Option<ChunkKey>,
    /// The bytes read so far.
    pub done_bytes: u64,
    /// The chunks so far that had a corrupt block.
    pub bad_chunks: u64,
    /// Their blocks that could not be repaired.
    pub lost_blocks: u64,
}

/// The saved position in a brick directory.
pub fn read<P: Position>(dir: &Path) -> Option<P> {
    serde_json::from_slice(&fs::read(dir.join(P::FILE)).ok()?).ok()
}

impl HintsPosition {
    /// The position of the unfinished rewrite in a brick directory, if it has one.
    pub fn of_rewrite(dir: &Path) -> Option<ChunkKey> {
        read::<HintsPosition>(dir)?.0.filter(|_| dir.join(super::path_hints::NEW_FILE).exists())
    }
}

/// Saves the position.
///
/// # Errors
/// Any I/O error. The previous position stays intact.
pub fn write<P: Position>(dir: &Path, position: &P) -> io::Result<()> {
    let draft = dir.join(format!("{}.new", P::FILE));
    fs::write(&draft, serde_json::to_vec(position)?)?;
    fs::rename(draft, dir.join(P::FILE))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::Ino;

    use super::*;

    #[test]
    fn position_is_read_back_or_absent() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read::<ScrubPosition>(dir.path()), None);
        let position = ScrubPosition {
            due_ms: 1,
            after: Some(ChunkKey { ino: Ino(2), index: 3 }),
            done_bytes: 4,
            bad_chunks: 5,
            lost_blocks: 6,
        };
        write(dir.path(), &position).unwrap();
        assert_eq!(read::<ScrubPosition>(dir.path()), Some(position));
        let golden =
            r#"{"due_ms":1,"after":{"ino":2,"index":3},"done_bytes":4,"bad_chunks":5,"lost_blocks":6}"#;
        assert_eq!(fs::read_to_string(dir.path().join(ScrubPosition::FILE)).unwrap(), golden);
        fs::write(dir.path().join(ScrubPosition::FILE), &golden[..20]).unwrap();
        assert_eq!(read::<ScrubPosition>(dir.path()), None);
    }
}

//! The scrubber's position. A round takes days, so it must survive restarts.
//!
//! `DIR/scrub` is JSON. Correctness does not depend on it, so it is not flushed. An unreadable file counts as missing
//! (`position_is_read_back_or_absent`).

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use wire::chunk::ChunkKey;

const FILE: &str = "scrub";
const NEW_FILE: &str = "scrub.new";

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
pub fn read(dir: &Path) -> Option<ScrubPosition> {
    serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
}

/// Saves the position.
///
/// # Errors
/// Any I/O error. The previous position stays intact.
pub fn write(dir: &Path, position: &ScrubPosition) -> io::Result<()> {
    fs::write(dir.join(NEW_FILE), serde_json::to_vec(position)?)?;
    fs::rename(dir.join(NEW_FILE), dir.join(FILE))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::Ino;

    use super::*;

    #[test]
    fn position_is_read_back_or_absent() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), None);
        let position = ScrubPosition {
            due_ms: 1,
            after: Some(ChunkKey { ino: Ino(2), index: 3 }),
            done_bytes: 4,
            bad_chunks: 5,
            lost_blocks: 6,
        };
        write(dir.path(), &position).unwrap();
        assert_eq!(read(dir.path()), Some(position));
        let golden =
            r#"{"due_ms":1,"after":{"ino":2,"index":3},"done_bytes":4,"bad_chunks":5,"lost_blocks":6}"#;
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), golden);
        fs::write(dir.path().join(FILE), &golden[..20]).unwrap();
        assert_eq!(read(dir.path()), None);
    }
}

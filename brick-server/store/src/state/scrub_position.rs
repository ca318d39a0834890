//! Where the scrubber is, on the disk: a round takes days, and bricks are restarted more often than that.
//!
//! `DIR/scrub` is JSON. Nothing that is right depends on it, so it is not flushed, and one that can't be read is none
//! (`a_bookmark_is_found_again_or_is_none`).

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use wire::chunk::ChunkKey;

const FILE: &str = "scrub";
const NEW_FILE: &str = "scrub.new";

/// Of a round by the clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Bookmark {
    /// When it is to begin, or was, in milliseconds since 1970.
    pub due_ms: u64,
    /// The last chunk that it has read.
    pub after: Option<ChunkKey>,
    /// Bytes up to there.
    pub done_bytes: u64,
    /// Chunks up to there of which a block was bad.
    pub bad_chunks: u64,
    /// Blocks of those that nobody could put right.
    pub lost_blocks: u64,
}

/// The one in a brick's directory.
pub fn read(dir: &Path) -> Option<Bookmark> {
    serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
}

/// Puts it there.
///
/// # Errors
/// What the disk says; the one before is as it was.
pub fn write(dir: &Path, bookmark: &Bookmark) -> io::Result<()> {
    fs::write(dir.join(NEW_FILE), serde_json::to_vec(bookmark)?)?;
    fs::rename(dir.join(NEW_FILE), dir.join(FILE))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::Ino;

    use super::*;

    #[test]
    fn a_bookmark_is_found_again_or_is_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), None);
        let bookmark = Bookmark {
            due_ms: 1,
            after: Some(ChunkKey { ino: Ino(2), index: 3 }),
            done_bytes: 4,
            bad_chunks: 5,
            lost_blocks: 6,
        };
        write(dir.path(), &bookmark).unwrap();
        assert_eq!(read(dir.path()), Some(bookmark));
        let golden =
            r#"{"due_ms":1,"after":{"ino":2,"index":3},"done_bytes":4,"bad_chunks":5,"lost_blocks":6}"#;
        assert_eq!(fs::read_to_string(dir.path().join(FILE)).unwrap(), golden);
        fs::write(dir.path().join(FILE), &golden[..20]).unwrap();
        assert_eq!(read(dir.path()), None);
    }
}

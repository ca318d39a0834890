//! Segments of the namespace's conversion log. The brick stores them without reading them. A namespace that is restored
//! from a backup asks for those that it lacks (`docs/internals/conversion.md`). Salvage reads them all.
//!
//! ```text
//! DIR/conversions/ID   crc32c of the rest, 4 bytes little-endian | the segment
//! ```
//!
//! 1. A segment is durable when [`write()`] returns, and a damaged one counts as absent
//!    (`segment_is_read_back_or_absent`).
//! 2. A segment stays for at least [`RETENTION`] (`old_segments_are_deleted`).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use wire::codec;
use wire::job::Segment;
use wire::publish::publish;
use wire::version::FORMAT_BASE;

const DIR: &str = "conversions";
/// How long a segment stays.
pub const RETENTION: Duration = wire::job::SEGMENT_RETENTION;
/// One in this many writes deletes the old segments. The ids are random.
const EXPIRE_EVERY: u64 = 256;

fn path(dir: &Path, id: u64) -> PathBuf {
    dir.join(DIR).join(format!("{id:016x}"))
}

/// Stores a segment in a brick directory.
///
/// # Errors
/// Any I/O error.
pub fn write(dir: &Path, id: u64, segment: &[u8]) -> io::Result<()> {
    fs::create_dir_all(dir.join(DIR))?;
    File::open(dir)?.sync_all()?;
    if id.is_multiple_of(EXPIRE_EVERY) {
        expire(dir)?;
    }
    let (path, bytes) = (path(dir, id), [&crc32c::crc32c(segment).to_le_bytes()[..], segment].concat());
    publish(&path, &path.with_extension("new"), &bytes, 0o600)
}

/// A segment, if the brick directory has it.
///
/// # Errors
/// Any I/O error.
pub fn read(dir: &Path, id: u64) -> io::Result<Option<Vec<u8>>> {
    let bytes = match fs::read(path(dir, id)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    let valid =
        bytes.split_first_chunk().filter(|(crc, rest)| u32::from_le_bytes(**crc) == crc32c::crc32c(rest));
    Ok(valid.map(|(_, segment)| segment.to_vec()))
}

/// The ids of the segments in a brick directory.
///
/// # Errors
/// Any I/O error.
pub fn ids(dir: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir.join(DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut ids = Vec::new();
    for entry in entries {
        ids.extend(entry?.file_name().to_str().and_then(|name| u64::from_str_radix(name, 16).ok()));
    }
    Ok(ids)
}

/// Decodes a segment. Its first byte is 1 for the oldest protocol version, and one more for each later one.
pub fn decode(segment: &[u8]) -> Option<Segment> {
    let (format, body) = segment.split_first()?;
    codec::decode_body(FORMAT_BASE + u16::from(format.checked_sub(1)?), body).ok()
}

fn expire(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir.join(DIR))? {
        let entry = entry?;
        if entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > RETENTION) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn segment_is_read_back_or_absent() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path(), 7).unwrap(), None);
        write(dir.path(), 7, b"123456789").unwrap();
        assert_eq!(read(dir.path(), 7).unwrap().unwrap(), b"123456789");
        let file = dir.path().join("conversions/0000000000000007");
        assert_eq!(fs::read(&file).unwrap(), b"\x83\x92\x06\xe3123456789");
        for damaged in [&b"\x83\x92\x06\xe3123456780"[..], b"\x83"] {
            fs::write(&file, damaged).unwrap();
            assert_eq!(read(dir.path(), 7).unwrap(), None);
        }
    }

    #[test]
    fn old_segments_are_deleted() {
        let (dir, day) = (tempfile::tempdir().unwrap(), Duration::from_secs(86_400));
        for (id, age) in [(1, RETENTION + day), (2, RETENTION - day)] {
            write(dir.path(), id, b"a").unwrap();
            File::open(path(dir.path(), id)).unwrap().set_modified(SystemTime::now() - age).unwrap();
        }
        write(dir.path(), EXPIRE_EVERY, b"a").unwrap();
        assert_eq!(
            [1, 2, EXPIRE_EVERY].map(|id| read(dir.path(), id).unwrap().is_some()),
            [false, true, true]
        );
    }
}

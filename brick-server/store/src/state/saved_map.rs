//! The newest map a brick has seen, on its disk: a namespace whose state was set back does not know what was done since, and the
//! bricks do.
//!
//! ```text
//! DIR/map   magic, 8 bytes | version, u32 | crc32c of the rest, u32 | the map, postcard | zeros
//! ```
//! Numbers are little-endian.
//!
//! | version | since | why |
//! |---|---|---|
//! | 1 | 0.1.0 | the first |
//! | 2 | 0.1.0 | how far numbers of inodes go, and the last reign; version 1 ends before that |
//! | 3 | 0.1.0 | zeros behind it: room to grow in on a full disk |
//! | 4 | 0.2.0 | compact tables and revoked credentials; versions 2 and 3 end before those |
//!
//! 1. It is written whole beside the old one and changes places with it when it is durable, so a crash leaves one of the two
//!    (`the_newest_map_is_there_after_a_crash`).
//! 2. One that is damaged says nothing, as one that is missing; one of a later version is refused, since it may say more than
//!    this program knows (`what_cannot_be_read_is_told_apart`).
//! 3. Both files keep their room, so it is noted on a full disk, too (`a_map_is_noted_without_room`).

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use wire::map::ClusterMap;

/// The file in a brick's directory.
pub const MAP_FILE: &str = "map";
/// The one before, and what is to become it.
const NEW_FILE: &str = "map.new";
const MAGIC: &[u8; 8] = b"BYSEENMP";
const VERSION: u32 = 4;
const HEAD_BYTES: usize = 16;
/// A file has room for a map that is a quarter longer, in steps of so many bytes.
const ROOM_STEP: usize = 16 << 10;

/// The bytes of a file of at least `len` with this map in it.
fn encode(map: &[u8], len: usize) -> Vec<u8> {
    let mut body = map.to_vec();
    body.resize(map.len().max(len.saturating_sub(HEAD_BYTES)), 0);
    [&MAGIC[..], &VERSION.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// The map of a file's bytes; nothing if they are damaged, a number if they are of that later version.
fn decode(bytes: &[u8]) -> Result<Option<ClusterMap>, u32> {
    if !bytes.starts_with(MAGIC) {
        return Ok(None);
    }
    // The fields that later versions have appended are empty or 0, which is one zero byte each.
    let lacks: &[u8] = match number(bytes, MAGIC.len()) {
        Some(1) => &[0; 4],
        Some(2 | 3) => &[0; 2],
        Some(VERSION) => &[],
        Some(later) if later > VERSION => return Err(later),
        _ => return Ok(None),
    };
    let (Some(sum), Some(body)) = (number(bytes, 12), bytes.get(HEAD_BYTES..)) else { return Ok(None) };
    if crc32c::crc32c(body) != sum {
        return Ok(None);
    }
    match postcard::take_from_bytes::<ClusterMap>(&[body, lacks].concat()) {
        Ok((map, rest)) if rest.iter().all(|byte| *byte == 0) && map.verify().is_ok() => Ok(Some(map)),
        _ => Ok(None),
    }
}

/// The map noted last in a brick's directory, if there is one that can be read.
///
/// # Errors
/// What the disk says; a file of a later version.
pub fn read(dir: &Path) -> io::Result<Option<ClusterMap>> {
    let path = dir.join(MAP_FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match decode(&bytes) {
        Ok(Some(map)) => Ok(Some(map)),
        Ok(None) => {
            tracing::warn!(
                file = %path.display(),
                "can't be read: whether the namespace was set back is not known here until it has been heard"
            );
            Ok(None)
        }
        Err(later) => Err(io::Error::other(format!(
            "it is of version {later}, this program knows {VERSION}; use the newer brickyard that wrote it"
        ))),
    }
}

/// Notes a map in place of the one before: it is on stable storage when this returns.
///
/// # Errors
/// What the disk says; the one before is as it was.
pub fn write(dir: &Path, map: &ClusterMap) -> io::Result<()> {
    let map = postcard::to_allocvec(map).map_err(io::Error::other)?;
    let (new, file) = (dir.join(NEW_FILE), dir.join(MAP_FILE));
    let written = with_room(&new, map.len())?;
    written.write_all_at(&encode(&map, written.metadata()?.len() as usize), 0)?;
    written.sync_all()?;
    match renameat_with(CWD, &new, CWD, &file, RenameFlags::EXCHANGE) {
        // It is the first, or the filesystem can't do that.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => fs::rename(&new, &file)?,
        exchanged => exchanged?,
    }
    File::open(dir)?.sync_all()?;
    // It is noted; what keeps the next one from getting its room shows when that is written.
    let _ = with_room(&new, map.len());
    Ok(())
}

/// Opens a file for a map of so many bytes, and gives it room for a longer one if it can.
fn with_room(path: &Path, bytes: usize) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let room = (HEAD_BYTES + bytes + bytes / 4).next_multiple_of(ROOM_STEP);
    match fallocate(&file, FallocateFlags::empty(), 0, room as u64) {
        Ok(()) | Err(Errno::NOSPC | Errno::DQUOT | Errno::OPNOTSUPP) => Ok(file),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk::small_fs::Small;
    use wire::id::{ClusterId, MapEpoch};

    fn map(epoch: u64) -> ClusterMap {
        ClusterMap { epoch: MapEpoch(epoch), ..ClusterMap::new(ClusterId([1; 16]), 2) }
    }

    #[test]
    fn the_newest_map_is_there_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        for epoch in [3, 300] {
            write(dir.path(), &map(epoch)).unwrap();
            assert_eq!(read(dir.path()).unwrap(), Some(map(epoch)));
        }
        // The next one was being written.
        fs::write(dir.path().join(NEW_FILE), b"BYSEENMP half").unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(map(300)));
        write(dir.path(), &map(301)).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(map(301)));
    }

    #[test]
    fn a_map_is_noted_without_room() {
        let Some(disk) = Small::new(1) else { return };
        for epoch in [3, 300, 30_000, 5] {
            write(disk.path(), &map(epoch)).unwrap();
            assert_eq!(read(disk.path()).unwrap(), Some(map(epoch)));
            disk.fill();
        }
    }

    #[test]
    fn what_cannot_be_read_is_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let good = encode(&postcard::to_allocvec(&map(7)).unwrap(), 64);
        let read_as = |bytes: &[u8]| {
            fs::write(dir.path().join(MAP_FILE), bytes).unwrap();
            read(dir.path())
        };
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            // A version that is not known is never read as damage.
            let is_version = (8..12).contains(&at);
            assert_eq!(read_as(&bad).is_err(), is_version, "byte {at}");
            if !is_version {
                assert_eq!(read_as(&bad).unwrap(), None, "byte {at}");
            }
            assert_eq!(read_as(&good[..at]).unwrap(), None, "{at} bytes");
        }
    }

    /// Bytes on disk, for good.
    #[test]
    fn a_noted_map_is_what_it_always_was() {
        let golden = |version: u8, ends: &[u8]| {
            let body = [&[1; 16][..], &[0xac, 2, 2, 0, 0, 0, 0, 0], ends].concat();
            let head = [&b"BYSEENMP"[..], &[version, 0, 0, 0], &crc32c::crc32c(&body).to_le_bytes()].concat();
            [head, body].concat()
        };
        let map = ClusterMap { inodes_below: 300, reign: 7, ..map(300) };
        assert_eq!(encode(&postcard::to_allocvec(&map).unwrap(), 46), golden(4, &[0xac, 2, 7, 0, 0, 0]));
        assert_eq!(decode(&golden(4, &[0xac, 2, 7, 0, 0])), Ok(Some(map.clone())));
        assert_eq!(decode(&golden(3, &[0xac, 2, 7, 0, 0])), Ok(Some(map.clone())));
        assert_eq!(decode(&golden(2, &[0xac, 2, 7])), Ok(Some(map.clone())));
        assert_eq!(decode(&golden(1, &[])), Ok(Some(ClusterMap { inodes_below: 0, reign: 0, ..map })));
    }
}

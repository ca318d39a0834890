//! The newest cluster map that a brick has seen, for rollback detection. A rolled-back namespace does not know the
//! later maps, but the bricks do.
//!
//! ```text
//! DIR/map   magic, 8 bytes | version, u32 | crc32c of the rest, u32 | the map, postcard | zeros
//! ```
//! Numbers are little-endian.
//!
//! | version | since | why |
//! |---|---|---|
//! | 3 | 0.1.0 | the first of a release |
//! | 4 | 0.2.0 | adds compact tables and revoked credentials |
//! | 5 | 0.3.0 | protocol version 4: adds the cluster version and pools |
//! | 6 | 0.4.0 | protocol version 5 |
//! | 7 | 0.5.0 | protocol version 6 |
//!
//! 1. A new map goes to a second file, and the two are exchanged once it is durable. A crash leaves one of them
//!    (`newest_map_survives_a_crash`).
//! 2. A damaged file counts as missing. A file of a later version is an error, because it may hold facts that this
//!    program cannot read (`damage_differs_from_a_newer_version`).
//! 3. A map has the lowest version that holds it. The previous release thus opens a brick until the brick has saved a
//!    finalized map, and rejects it afterwards (`saved_map_is_golden`).
//! 4. Both files keep their space, so a map can be saved on a full disk (`map_is_saved_on_a_full_disk`).

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;
use wire::codec;
use wire::map::ClusterMap;
use wire::version::{FORMAT_BASE, PROTOCOL_VERSION};

/// The file in a brick's directory.
pub const MAP_FILE: &str = "map";
/// The second file. It holds the previous map, and receives the next one.
const NEW_FILE: &str = "map.new";
const MAGIC: &[u8; 8] = b"BYSEENMP";
/// The version of a map of [`FORMAT_BASE`]. Each later protocol version has the next one.
const FIRST_VERSION: u32 = 4;
const NEWEST_VERSION: u32 = FIRST_VERSION + (PROTOCOL_VERSION - FORMAT_BASE) as u32;
const HEAD_BYTES: usize = 16;
/// A file has space for a map that is a quarter longer, rounded up to this many bytes.
const SIZE_STEP: usize = 16 << 10;

/// The content of a file with this map of this protocol version, padded to at least `len` bytes.
fn encode(map: &[u8], protocol: u16, len: usize) -> Vec<u8> {
    let version = FIRST_VERSION + u32::from(protocol - FORMAT_BASE);
    let mut body = map.to_vec();
    body.resize(map.len().max(len.saturating_sub(HEAD_BYTES)), 0);
    [&MAGIC[..], &version.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Decodes a file. Returns `None` if it is damaged, and its version as the error if that is too new.
fn decode(bytes: &[u8]) -> Result<Option<ClusterMap>, u32> {
    if !bytes.starts_with(MAGIC) {
        return Ok(None);
    }
    // The fields that later versions have appended are empty or 0, which is one zero byte each.
    let (protocol, lacks): (u16, &[u8]) = match number(bytes, MAGIC.len()) {
        Some(3) => (FORMAT_BASE, &[0; 2]),
        Some(version @ FIRST_VERSION..=NEWEST_VERSION) => {
            (FORMAT_BASE + (version - FIRST_VERSION) as u16, &[])
        }
        Some(later) if later > NEWEST_VERSION => return Err(later),
        _ => return Ok(None),
    };
    let (Some(sum), Some(body)) = (number(bytes, 12), bytes.get(HEAD_BYTES..)) else { return Ok(None) };
    if crc32c::crc32c(body) != sum {
        return Ok(None);
    }
    match codec::take_body::<ClusterMap>(protocol, &[body, lacks].concat()) {
        Ok((map, rest)) if rest.iter().all(|byte| *byte == 0) && map.verify().is_ok() => Ok(Some(map)),
        _ => Ok(None),
    }
}

/// The saved map in a brick directory, if there is a readable one.
///
/// # Errors
/// Any I/O error, or a file of a later version.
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
                "the saved cluster map is damaged; this brick cannot detect a rollback of the namespace until it has \
                 a new map"
            );
            Ok(None)
        }
        Err(later) => Err(io::Error::other(format!(
            "it has version {later}, this program knows {NEWEST_VERSION}; use the newer brickyard that wrote it"
        ))),
    }
}

/// Durably replaces the saved map.
///
/// # Errors
/// Any I/O error. The previous map stays intact.
pub fn write(dir: &Path, map: &ClusterMap) -> io::Result<()> {
    let (map, protocol) = codec::encode_body(map, |_| Vec::new()).map_err(io::Error::other)?;
    let (new, file) = (dir.join(NEW_FILE), dir.join(MAP_FILE));
    let written = open_preallocated(&new, map.len())?;
    written.write_all_at(&encode(&map, protocol, written.metadata()?.len() as usize), 0)?;
    written.sync_all()?;
    match renameat_with(CWD, &new, CWD, &file, RenameFlags::EXCHANGE) {
        // This is the first map, or the filesystem cannot exchange files.
        Err(Errno::NOENT | Errno::INVAL | Errno::NOSYS) => fs::rename(&new, &file)?,
        exchanged => exchanged?,
    }
    File::open(dir)?.sync_all()?;
    // The map is saved. If preallocation fails, the next save reports that.
    let _ = open_preallocated(&new, map.len());
    Ok(())
}

/// Opens a file for a map of `bytes`, and preallocates space for a longer one if possible.
fn open_preallocated(path: &Path, bytes: usize) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let room = (HEAD_BYTES + bytes + bytes / 4).next_multiple_of(SIZE_STEP);
    match fallocate(&file, FallocateFlags::empty(), 0, room as u64) {
        Ok(()) | Err(Errno::NOSPC | Errno::DQUOT | Errno::OPNOTSUPP) => Ok(file),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk::small_fs::SmallFs;
    use wire::id::{ClusterId, MapEpoch};

    fn map(epoch: u64) -> ClusterMap {
        ClusterMap { epoch: MapEpoch(epoch), ..ClusterMap::with_version(ClusterId([1; 16]), 2, FORMAT_BASE) }
    }

    #[test]
    fn newest_map_survives_a_crash() {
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
    fn map_is_saved_on_a_full_disk() {
        let Some(disk) = SmallFs::new(1) else { return };
        for epoch in [3, 300, 30_000, 5] {
            write(disk.path(), &map(epoch)).unwrap();
            assert_eq!(read(disk.path()).unwrap(), Some(map(epoch)));
            disk.fill();
        }
    }

    #[test]
    fn damage_differs_from_a_newer_version() {
        let dir = tempfile::tempdir().unwrap();
        let good = encode(&postcard::to_vec(&map(7)).unwrap(), 3, 64);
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

    #[test]
    fn saved_map_is_golden() {
        let golden = |version: u8, ends: &[u8]| {
            let body = [&[1; 16][..], &[0xac, 2, 2, 0, 0, 0, 0, 0], ends].concat();
            let head = [&b"BYSEENMP"[..], &[version, 0, 0, 0], &crc32c::crc32c(&body).to_le_bytes()].concat();
            [head, body].concat()
        };
        let map = ClusterMap { inodes_below: 300, reign: 7, ..map(300) };
        assert_eq!(encode(&postcard::to_vec(&map).unwrap(), 3, 46), golden(4, &[0xac, 2, 7, 0, 0, 0]));
        let mut finalized = map.clone();
        finalized.raise_version(4);
        let (body, protocol) = codec::encode_body(&finalized, |_| Vec::new()).unwrap();
        assert_eq!(encode(&body, protocol, 0), golden(5, &[0xac, 2, 7, 0, 0, 1, 4, 0, 0, 0, 0, 0, 0]));
        assert_eq!(decode(&encode(&body, protocol, 99)), Ok(Some(finalized.clone())));
        finalized.pools.disk_classes.insert(wire::id::BrickId(3), "a".into());
        let ends = [0xac, 2, 7, 0, 0, 1, 4, 0, 0, 0, 0, 1, 3, 1, b'a', 0];
        assert_eq!(decode(&golden(5, &ends)), Ok(Some(finalized)));
        assert_eq!(decode(&golden(4, &[0xac, 2, 7, 0, 0])), Ok(Some(map.clone())));
        assert_eq!(decode(&golden(3, &[0xac, 2, 7, 0, 0])), Ok(Some(map)));
    }
}

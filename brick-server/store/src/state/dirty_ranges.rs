//! What was written while a member was away, on the disk: it may come back after this brick has restarted.
//!
//! ```text
//! DIR/trails      batches, each:  "BYT1" | length of the body u32 | crc32c of the body u32 | body: steps, in postcard
//! DIR/trails.old  the same, and older: what `trails` was when it was full
//! ```
//! Numbers are little endian. Nothing that is right depends on these files, so they are not flushed.
//!
//! 1. A batch that is damaged or of another version is passed over (`damage_costs_only_its_batch`).
//! 2. Both are bounded (`the_oldest_file_gives_way`), and take no room that the store may need (`a_disk_that_fills_gets_their_room`).

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::disk::file::space_at;

/// The older one, and the one that is written to.
const FILES: [&str; 2] = ["trails.old", "trails"];
const MAGIC: &[u8] = b"BYT1";
/// A file is full with so many bytes: some half a million steps.
const FULL_BYTES: u64 = 32 << 20;
/// On a disk with fewer bytes free there are none.
const LEAST_FREE_BYTES: u64 = 4 * FULL_BYTES;

/// Adds a batch to those in a brick's directory.
///
/// # Errors
/// What the disk says; [`io::ErrorKind::StorageFull`] if it is nearly full, and all were removed.
pub fn append<T: Serialize>(dir: &Path, steps: &[T]) -> io::Result<()> {
    if space_at(dir)?.available_bytes < LEAST_FREE_BYTES {
        remove(dir)?;
        return Err(io::ErrorKind::StorageFull.into());
    }
    let body = postcard::to_stdvec(steps).map_err(io::Error::other)?;
    let [len, crc] = [body.len() as u32, crc32c::crc32c(&body)].map(u32::to_le_bytes);
    let [older, newer] = FILES.map(|name| dir.join(name));
    let mut file = File::options().append(true).create(true).open(&newer)?;
    file.write_all(&[MAGIC, &len, &crc, &body].concat())?;
    if file.metadata()?.len() >= FULL_BYTES { fs::rename(newer, older) } else { Ok(()) }
}

/// Shows all steps, the oldest first.
///
/// # Errors
/// What the disk says.
pub fn each<T: DeserializeOwned>(dir: &Path, mut see: impl FnMut(T)) -> io::Result<()> {
    for name in FILES {
        let mut bytes = Vec::new();
        let read =
            File::open(dir.join(name)).and_then(|file| file.take(2 * FULL_BYTES).read_to_end(&mut bytes));
        if_there(read.map(drop))?;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let (steps, behind) = batch(rest).unwrap_or((Vec::new(), &rest[1..]));
            steps.into_iter().for_each(&mut see);
            rest = behind;
        }
    }
    Ok(())
}

/// Removes all.
///
/// # Errors
/// What the disk says.
pub fn remove(dir: &Path) -> io::Result<()> {
    FILES.into_iter().try_for_each(|name| if_there(fs::remove_file(dir.join(name))))
}

/// The batch with which these bytes begin, and what is behind it.
fn batch<T: DeserializeOwned>(bytes: &[u8]) -> Option<(Vec<T>, &[u8])> {
    let (len, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    (crc32c::crc32c(body) == u32::from_le_bytes(*crc)).then_some(())?;
    Some((postcard::from_bytes(body).ok()?, rest))
}

fn if_there(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk::small_fs::Small;

    fn all(dir: &Path) -> Vec<u8> {
        let mut steps = Vec::new();
        each(dir, |step| steps.push(step)).unwrap();
        steps
    }

    /// Rule 1: a wrong byte anywhere, or the end that a crash has left; and the bytes of version 1.
    #[test]
    fn damage_costs_only_its_batch() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, file) = (dir.path(), dir.path().join("trails"));
        append(dir, &[7u8, 8]).unwrap();
        let good = fs::read(&file).unwrap();
        assert_eq!(
            good,
            [&b"BYT1\x03\0\0\0"[..], &crc32c::crc32c(&[2, 7, 8]).to_le_bytes(), &[2, 7, 8]].concat()
        );
        for at in 0..good.len() {
            let mut rotten = good.clone();
            rotten[at] ^= 4;
            for bad in [&rotten, &good[..at]] {
                fs::write(&file, [&good, bad].concat()).unwrap();
                append(dir, &[9u8]).unwrap();
                assert_eq!(all(dir), [7, 8, 9], "byte {at}");
            }
        }
    }

    /// Rule 2.
    #[test]
    fn the_oldest_file_gives_way() {
        let dir = tempfile::tempdir().unwrap();
        (1..=5u8).for_each(|step| append(dir.path(), &vec![step; FULL_BYTES as usize / 2]).unwrap());
        let mut steps = all(dir.path());
        steps.dedup();
        assert_eq!(steps, [3, 4, 5]);
        remove(dir.path()).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    /// Rule 2.
    #[test]
    fn a_disk_that_fills_gets_their_room() {
        let Some(disk) = Small::new(130) else { return };
        append(disk.path(), &vec![1u8; 3 << 20]).unwrap();
        assert_eq!(append(disk.path(), &[2u8]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(all(disk.path()).is_empty());
    }
}

//! The files of the dirty-range log, which records the writes that a replica misses while it is down. They let the log
//! survive a restart of this brick.
//!
//! ```text
//! DIR/trails      batches, each:  "BYT1" | length of the body u32 | crc32c of the body u32 | body: steps, in postcard
//! DIR/trails.old  the previous `trails`, renamed when it was full
//! ```
//! Numbers are little endian. Correctness does not depend on these files, so they are not flushed.
//!
//! 1. The reader skips a batch that is damaged or of another version (`damage_costs_only_its_batch`).
//! 2. The files are bounded (`oldest_file_is_dropped`), and are removed when the disk is nearly full
//!    (`nearly_full_disk_drops_the_files`).

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::disk::file::space_at;

/// The older file and the current one.
const FILES: [&str; 2] = ["trails.old", "trails"];
const MAGIC: &[u8] = b"BYT1";
/// The size of a full file, which holds about half a million steps.
const FULL_BYTES: u64 = 32 << 20;
/// The files are removed when the disk has less free space than this.
const LEAST_FREE_BYTES: u64 = 4 * FULL_BYTES;

/// Appends a batch.
///
/// # Errors
/// Any I/O error. [`io::ErrorKind::StorageFull`] if the disk is nearly full and the files were removed.
pub fn append<T: Serialize>(dir: &Path, steps: &[T]) -> io::Result<()> {
    if space_at(dir)?.available_bytes < LEAST_FREE_BYTES {
        remove(dir)?;
        return Err(io::ErrorKind::StorageFull.into());
    }
    let body = postcard::to_vec(steps).map_err(io::Error::other)?;
    let [len, crc] = [body.len() as u32, crc32c::crc32c(&body)].map(u32::to_le_bytes);
    let [older, newer] = FILES.map(|name| dir.join(name));
    let mut file = File::options().append(true).create(true).open(&newer)?;
    file.write_all(&[MAGIC, &len, &crc, &body].concat())?;
    if file.metadata()?.len() >= FULL_BYTES { fs::rename(newer, older) } else { Ok(()) }
}

/// Calls `see` for each step, oldest first.
///
/// # Errors
/// Any I/O error.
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

/// Removes both files.
///
/// # Errors
/// Any I/O error.
pub fn remove(dir: &Path) -> io::Result<()> {
    FILES.into_iter().try_for_each(|name| if_there(fs::remove_file(dir.join(name))))
}

/// The batch at the start of `bytes`, and the bytes after it.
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
    use crate::disk::small_fs::SmallFs;

    fn all(dir: &Path) -> Vec<u8> {
        let mut steps = Vec::new();
        each(dir, |step| steps.push(step)).unwrap();
        steps
    }

    /// Rule 1, for a flipped bit or a torn end at every offset. It also pins the bytes of version 1.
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
            let mut corrupt = good.clone();
            corrupt[at] ^= 4;
            for bad in [&corrupt, &good[..at]] {
                fs::write(&file, [&good, bad].concat()).unwrap();
                append(dir, &[9u8]).unwrap();
                assert_eq!(all(dir), [7, 8, 9], "byte {at}");
            }
        }
    }

    /// Rule 2.
    #[test]
    fn oldest_file_is_dropped() {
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
    fn nearly_full_disk_drops_the_files() {
        let Some(disk) = SmallFs::new(130) else { return };
        append(disk.path(), &vec![1u8; 3 << 20]).unwrap();
        assert_eq!(append(disk.path(), &[2u8]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(all(disk.path()).is_empty());
    }
}

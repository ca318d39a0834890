//! Space reserved for a start on a disk that another program has filled. The namespace's database writes when it is
//! opened. Bricks need no reserve.
//!
//! 1. A file holds the space, and is removed only when the disk is full
//!    (`reserve_is_released_when_full_and_recreated`).

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::fs::{FallocateFlags, fallocate};
use store::disk::file::space_at;
use store::disk::{Space, is_full};

/// Name of the file.
const RESERVE_FILE: &str = "reserve";
/// The reserve is 1% of the disk, but at least this many bytes.
const MIN_BYTES: u64 = 16 << 20;
/// The largest reserve.
const MAX_BYTES: u64 = 64 << 20;
/// On a tiny disk, the reserve is at most the disk's size divided by this.
const TINY_PART: u64 = 16;
/// The reserve is filled only if this multiple of its missing bytes is free.
const FREE_FACTOR: u64 = 4;

/// Releases the reserve in a directory if its disk is full.
///
/// # Errors
/// The free space cannot be read, or the file cannot be removed.
pub fn release(dir: &Path) -> anyhow::Result<()> {
    let released = space_at(dir).and_then(|space| Reserve::in_dir(dir).release_in(space));
    if released.with_context(|| format!("cannot release the reserved space in {}", dir.display()))? {
        tracing::warn!(
            dir = %dir.display(),
            "the disk is full: this start uses the reserved space. Free some space, in the filesystem or beside it"
        );
    }
    Ok(())
}

/// Fills the reserve in a directory if enough space is free. Returns whether it is complete.
///
/// # Errors
/// The file cannot be written, although there is space.
pub fn fill(dir: &Path) -> anyhow::Result<bool> {
    let filled = space_at(dir).and_then(|space| Reserve::in_dir(dir).fill_in(space));
    filled.with_context(|| format!("cannot reserve space in {}", dir.display()))
}

/// The size of the reserve on a disk.
fn bytes_on(space: Space) -> u64 {
    (space.total_bytes / 100).clamp(MIN_BYTES, MAX_BYTES).min(space.total_bytes / TINY_PART)
}

/// The reserve in one directory.
#[derive(Debug)]
struct Reserve {
    dir: PathBuf,
}

impl Reserve {
    fn in_dir(dir: &Path) -> Reserve {
        Reserve { dir: dir.to_owned() }
    }

    fn file(&self) -> PathBuf {
        self.dir.join(RESERVE_FILE)
    }

    fn release_in(&self, space: Space) -> io::Result<bool> {
        if space.available_bytes >= bytes_on(space) {
            return Ok(false);
        }
        match std::fs::remove_file(self.file()) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) if error.kind() == ErrorKind::IsADirectory => self.remove_obstacle().map(|()| false),
            Err(error) => Err(error),
        }
    }

    /// Removes an empty directory that has the file's name.
    fn remove_obstacle(&self) -> io::Result<()> {
        std::fs::remove_dir(self.file()).map_err(|error| {
            let path = self.file();
            io::Error::new(
                error.kind(),
                format!("a directory has the name of the reserve file: move {} away", path.display()),
            )
        })
    }

    fn fill_in(&self, space: Space) -> io::Result<bool> {
        let (path, bytes) = (self.file(), bytes_on(space));
        let have = path.metadata().map_or(0, |meta| meta.len());
        if have >= bytes {
            return Ok(true);
        }
        if space.available_bytes < FREE_FACTOR * (bytes - have) {
            return Ok(false);
        }
        if path.is_dir() {
            self.remove_obstacle()?;
        }
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        let taken = match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            // This filesystem has no `fallocate`.
            Err(rustix::io::Errno::OPNOTSUPP) => {
                io::copy(&mut io::repeat(0).take(bytes - have), &mut file).map(drop)
            }
            taken => taken.map_err(io::Error::from),
        };
        match taken.and_then(|()| file.sync_all()) {
            Err(error) if is_full(&error) => Ok(false),
            taken => taken.map(|()| true),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn held(reserve: &Reserve) -> u64 {
        reserve.file().metadata().map_or(0, |meta| meta.len())
    }

    #[test]
    fn reserve_grows_with_the_disk() {
        let of = |mib| bytes_on(Space { total_bytes: mib * MIB, available_bytes: 0 }) / MIB;
        assert_eq!([64, 400, 3200, 100_000].map(of), [4, 16, 32, 64]);
    }

    #[test]
    fn reserve_is_released_when_full_and_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::in_dir(dir.path());
        let space = |available_bytes| Space { total_bytes: 1000 * MIB, available_bytes };
        assert!(!reserve.fill_in(space(63 * MIB)).unwrap() && held(&reserve) == 0);
        assert!(reserve.fill_in(space(64 * MIB)).unwrap() && held(&reserve) == 16 * MIB);
        assert!(reserve.file().metadata().unwrap().blocks() * 512 >= 16 * MIB, "nothing is set aside");
        assert!(!reserve.release_in(space(16 * MIB)).unwrap() && held(&reserve) == 16 * MIB);
        assert!(reserve.release_in(space(16 * MIB - 1)).unwrap() && held(&reserve) == 0);
        assert!(!reserve.release_in(space(0)).unwrap());
    }

    /// An empty directory is removed. One with entries is named in the error.
    #[test]
    fn empty_directory_with_its_name_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::in_dir(dir.path());
        let space = |available_bytes| Space { total_bytes: 1 << 30, available_bytes };
        std::fs::create_dir(reserve.file()).unwrap();
        assert!(!reserve.release_in(space(0)).unwrap() && !reserve.file().exists());
        std::fs::create_dir(reserve.file()).unwrap();
        assert!(reserve.fill_in(space(1 << 30)).unwrap() && reserve.file().is_file());
        std::fs::remove_file(reserve.file()).unwrap();
        std::fs::create_dir_all(reserve.file().join("somebody's")).unwrap();
        let error = reserve.fill_in(space(1 << 30)).unwrap_err().to_string();
        assert!(error.contains(&format!("move {} away", reserve.file().display())), "{error}");
    }
}

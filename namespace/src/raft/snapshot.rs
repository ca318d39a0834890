//! Snapshots. Each is a directory with a checkpoint of the database, and is sent file by file.
//!
//! 1. The receiver installs exactly the bytes that were sent: it compares each file with the hash that the sender
//!    announced (`incomplete_snapshot_is_rejected`).
//!    It verifies and flushes each file as it arrives, so that no step takes longer for a larger state.
//! 2. A snapshot's directory exists while it is the newest one or is being sent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::store::hold::DirGuard;

/// The most files in a snapshot.
const MAX_FILES: usize = 100_000;

/// A snapshot's directory. Dropping it removes the directory.
#[derive(Debug)]
pub struct Dir {
    path: PathBuf,
    _guard: DirGuard,
}

impl Dir {
    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        if self.path.exists()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "could not remove an old snapshot");
        }
    }
}

/// The directory in which snapshots are built and received. It is emptied at each start.
#[derive(Debug)]
pub struct SnapshotRoot {
    dir: PathBuf,
    next: AtomicU64,
    guard: DirGuard,
}

impl SnapshotRoot {
    /// Creates or empties the directory.
    ///
    /// # Errors
    /// The disk fails.
    pub fn open(dir: PathBuf, guard: DirGuard) -> io::Result<Self> {
        match fs::remove_dir_all(&dir) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        fs::create_dir_all(&dir)?;
        Ok(Self { dir, next: AtomicU64::new(0), guard })
    }

    /// Reserves the path of a new snapshot. The caller creates the directory.
    pub fn dir(&self) -> Arc<Dir> {
        let path = self.dir.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        Arc::new(Dir { path, _guard: self.guard.clone() })
    }
}

/// A file of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileInfo {
    /// Its name in the directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// Its BLAKE3 hash.
    pub sum: [u8; 32],
}

fn sum(path: &Path) -> io::Result<(u64, [u8; 32])> {
    let mut file = File::open(path)?;
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; 256 << 10];
    let mut bytes = 0;
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok((bytes, *hasher.finalize().as_bytes()));
        }
        hasher.update(&buffer[..read]);
        bytes += read as u64;
    }
}

/// Lists and hashes the files of a snapshot.
///
/// # Errors
/// The disk fails.
pub fn list(dir: &Path) -> io::Result<Vec<FileInfo>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name =
            entry.file_name().into_string().map_err(|_| io::Error::other("a file name is not UTF-8"))?;
        if !entry.file_type()?.is_file() {
            continue;
        }
        let (bytes, sum) = sum(&entry.path())?;
        files.push(FileInfo { name, bytes, sum });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Reads up to `max` bytes of a file at `offset`.
///
/// # Errors
/// The disk fails.
pub fn part(dir: &Path, file: &FileInfo, offset: u64, max: usize) -> io::Result<Vec<u8>> {
    let left = usize::try_from(file.bytes.saturating_sub(offset)).unwrap_or(max);
    let mut bytes = vec![0; left.min(max)];
    File::open(dir.join(&file.name))?.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// A snapshot that is being received.
#[derive(Debug)]
pub struct Incoming {
    dir: Arc<Dir>,
    files: Vec<FileInfo>,
    /// The files that are verified and durable.
    complete: Mutex<BTreeSet<u32>>,
}

impl Incoming {
    /// Creates the snapshot's directory, and its files at their full size.
    ///
    /// # Errors
    /// The list is too long or has an invalid name, or the disk fails.
    pub fn begin(root: &SnapshotRoot, files: Vec<FileInfo>) -> io::Result<Self> {
        let plain = |name: &str| {
            !name.is_empty() && name.len() < 200 && !name.contains(['/', '\0']) && name != "." && name != ".."
        };
        if files.len() > MAX_FILES || !files.iter().all(|file| plain(&file.name)) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a snapshot's file list is invalid"));
        }
        let dir = root.dir();
        fs::create_dir(dir.path())?;
        for file in &files {
            File::create_new(dir.path().join(&file.name))?.set_len(file.bytes)?;
        }
        Ok(Self { dir, files, complete: Mutex::default() })
    }

    /// Writes a part of a file. The part that reaches the end of the file must come last.
    ///
    /// # Errors
    /// The part lies outside the listed files, the complete file has another hash, or the disk fails.
    pub fn part(&self, number: u32, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file =
            self.files.get(number as usize).ok_or_else(|| io::Error::other("there is no such file"))?;
        let Some(end) = offset.checked_add(bytes.len() as u64).filter(|end| *end <= file.bytes) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a part does not fit its file"));
        };
        self.complete.lock().remove(&number);
        let out = File::options().write(true).open(self.dir.path().join(&file.name))?;
        out.write_all_at(bytes, offset)?;
        if end == file.bytes { self.complete(number, file) } else { Ok(()) }
    }

    /// Verifies the hash of a file, and makes it durable.
    fn complete(&self, number: u32, file: &FileInfo) -> io::Result<()> {
        let path = self.dir.path().join(&file.name);
        if sum(&path)? != (file.bytes, file.sum) {
            let what = format!("file {} of a snapshot is not what was sent", file.name);
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        File::open(&path)?.sync_all()?;
        self.complete.lock().insert(number);
        Ok(())
    }

    /// Completes the files that have not arrived in parts, and makes the directory durable.
    ///
    /// # Errors
    /// A hash differs, or the disk fails.
    pub fn finish(&self) -> io::Result<Arc<Dir>> {
        for (number, file) in (0..).zip(&self.files) {
            if !self.complete.lock().contains(&number) {
                self.complete(number, file)?;
            }
        }
        File::open(self.dir.path())?.sync_all()?;
        Ok(self.dir.clone())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Invariant 1. A name that leads out of the directory is rejected at once.
    #[test]
    fn incomplete_snapshot_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        fs::create_dir(&from).unwrap();
        fs::write(from.join("state"), [7; 1000]).unwrap();
        let root = SnapshotRoot::open(dir.path().join("to"), DirGuard::default()).unwrap();
        let files = list(&from).unwrap();
        let whole = Incoming::begin(&root, files.clone()).unwrap();
        let short = Incoming::begin(&root, files.clone()).unwrap();
        for offset in [0, 600] {
            let bytes = part(&from, &files[0], offset, 600).unwrap();
            whole.part(0, offset, &bytes).unwrap();
            short.part(0, offset, &bytes[..bytes.len() - 1]).unwrap();
        }
        assert_eq!(fs::read(whole.finish().unwrap().path().join("state")).unwrap(), [7; 1000]);
        assert!(short.finish().is_err());
        assert!(whole.part(0, 999, &[7; 2]).is_err() && whole.part(1, 0, &[7]).is_err());
        let stray = FileInfo { name: "../state".to_owned(), ..files[0].clone() };
        assert!(Incoming::begin(&root, vec![stray]).is_err());
    }
}

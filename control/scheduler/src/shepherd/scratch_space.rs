//! Keeps the `TMPDIR` of jobs from taking the space that a namespace server on the same filesystem needs.
//!
//! While that space is short, each shepherd measures its job's directory and notes the size in the spool.
//!
//! 1. Only the job with the largest directory ends, and only if the jobs are the cause of the shortage
//!    (`only_the_largest_job_ends_and_only_if_jobs_are_the_cause`).
//! 2. A user decides how long a measurement takes, so it runs on a thread.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use files::watch::POLL;

use super::scratch;
use crate::spool::Work;

/// Where `brickyard setup` and `join` put the namespace.
const NAMESPACE_DIR: &str = "/srv/brickyard/namespace";
/// The file in a run's directory that has the last size of its `TMPDIR`, in bytes.
const SIZE_FILE: &str = "scratch-bytes";

/// The space that jobs leave on a filesystem of this size. It is above the limit at which the namespace rejects new files.
fn margin(total_bytes: u64) -> u64 {
    (total_bytes / 25).clamp((total_bytes / 3).min(384 << 20), 6 << 30)
}

/// Whether a directory is on the filesystem of a namespace server.
pub(super) fn is_beside_namespace(dir: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    device(NAMESPACE_DIR.as_ref()).is_some_and(|namespace| device(dir) == Some(namespace))
}

/// The bytes that are missing from the margin. 0 if the namespace is on another filesystem.
fn shortage(tmpdir: &Path) -> io::Result<u64> {
    if !is_beside_namespace(tmpdir) {
        return Ok(0);
    }
    // The server runs as root, which can also use the reserved blocks.
    let space = rustix::fs::statvfs(tmpdir)?;
    Ok(margin(space.f_blocks * space.f_frsize).saturating_sub(space.f_bfree * space.f_frsize))
}

/// The allocated bytes of a tree, without other filesystems. Entries that vanish meanwhile count as empty.
fn size_of(top: &Path) -> u64 {
    let Ok(device) = top.symlink_metadata().map(|top| top.is_dir().then(|| top.dev())) else { return 0 };
    let mut dirs = Vec::from_iter(device.map(|_| top.to_owned()));
    let mut bytes = 0;
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let Some(found) = entry.metadata().ok().filter(|found| Some(found.dev()) == device) else {
                continue;
            };
            bytes += found.blocks() * 512;
            dirs.extend(found.is_dir().then(|| entry.path()));
        }
    }
    bytes
}

/// Rule 1. `all` includes `own`.
fn is_to_blame(own: u64, all: &[u64], shortage: u64) -> bool {
    all.iter().all(|size| *size <= own) && all.iter().sum::<u64>() >= shortage
}

/// Notes the size of a run's `TMPDIR`, and compares it with those of the other runs.
fn measure(run_dir: &Path, tmpdir: &Path) -> io::Result<bool> {
    let own = size_of(tmpdir);
    let note = run_dir.join(SIZE_FILE);
    // A symbolic link needs no block, and the spool may be on the full disk.
    let draft = note.with_extension("new");
    std::os::unix::fs::symlink(own.to_string(), &draft).and_then(|()| std::fs::rename(&draft, &note))?;
    // The other shepherds need this time to note theirs.
    std::thread::sleep(2 * POLL);
    let noted =
        |run: std::fs::DirEntry| std::fs::read_link(run.path().join(SIZE_FILE)).ok()?.to_str()?.parse().ok();
    let all: Vec<u64> = std::fs::read_dir(run_dir.join(".."))?.flatten().filter_map(noted).collect();
    let shortage = shortage(tmpdir)?;
    Ok(shortage > 0 && is_to_blame(own, &all, shortage))
}

/// The watch over one run's `TMPDIR`.
#[derive(Debug)]
pub(super) struct ScratchSpace {
    run_dir: PathBuf,
    tmpdir: PathBuf,
    /// The job's age at the next check.
    due: Duration,
    measuring: Option<JoinHandle<io::Result<bool>>>,
}

impl ScratchSpace {
    pub fn new(run_dir: &Path, work: &Work) -> ScratchSpace {
        ScratchSpace { run_dir: run_dir.to_owned(), tmpdir: scratch::path(work), due: POLL, measuring: None }
    }

    /// Whether the job has to end. `elapsed` is its age.
    pub fn must_end(&mut self, elapsed: Duration) -> bool {
        self.check(elapsed).unwrap_or_else(|error| {
            // A job may remove its directory.
            if error.kind() != io::ErrorKind::NotFound {
                tracing::debug!(%error, "the size of TMPDIR is unknown");
            }
            false
        })
    }

    fn check(&mut self, elapsed: Duration) -> io::Result<bool> {
        if let Some(measured) = self.measuring.take_if(|thread| thread.is_finished()) {
            return measured.join().unwrap_or(Ok(false));
        }
        if elapsed < self.due || self.measuring.is_some() {
            return Ok(false);
        }
        self.due = elapsed + POLL / 2;
        if shortage(&self.tmpdir)? > 0 {
            let run_dir = self.run_dir.clone();
            let tmpdir = self.tmpdir.clone();
            self.measuring = Some(std::thread::Builder::new().spawn(move || measure(&run_dir, &tmpdir))?);
        }
        Ok(false)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_job_ends_and_only_if_jobs_are_the_cause() {
        let all = [5, 70, 20];
        assert_eq!(all.map(|own| is_to_blame(own, &all, 90)), [false, true, false]);
        assert_eq!(all.map(|own| is_to_blame(own, &all, 96)), [false; 3]);
        assert!(!is_to_blame(0, &[0], 1));
    }

    #[test]
    fn a_size_has_the_subdirectories_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let [tree, other] = ["tree", "other"].map(|name| dir.path().join(name));
        for dir in [tree.join("a/b"), other.clone()] {
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join("file"), vec![1; 1 << 20]).unwrap();
        }
        std::os::unix::fs::symlink(&other, tree.join("link")).unwrap();
        assert_eq!([size_of(&tree) >> 20, size_of(&tree.join("link"))], [1, 0]);
    }
}

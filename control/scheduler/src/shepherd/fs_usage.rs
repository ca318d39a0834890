//! Collects what this host's Brickyard mounts have counted for a run.
//!
//! 1. Each mount has its own thread, and the shepherd waits only briefly. So a mount that hangs loses only its own counts
//!    (`a_mount_that_hangs_is_left_out`).
//! 2. Only the mounts of the job's cluster count, because another cluster has the same job numbers.
//! 3. A mount forgets the counts after it has given them, so the task's next run begins at zero.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use files::mounts;
use plan::RunKey;
use plan::fs_usage::FsUsage;
use rustix::io::Errno;

use crate::spool::Work;

/// A mount answers both attributes from its memory.
const CLUSTER_ATTRIBUTE: &str = "system.brickyard.cluster";
const TOTALS_ATTRIBUTE: &str = "system.brickyard.io";
const VALUE_MAX: usize = 1024;
/// How long the end of a run waits for all mounts together.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// This host's Brickyard mounts.
pub(super) struct Mounts {
    /// The one that has the control directory.
    pub control: Option<PathBuf>,
    /// One mount point of each, also of that one.
    all: Vec<PathBuf>,
    root: PathBuf,
}

impl Mounts {
    /// Reads the mount table. A mount point needs no lookup, which could wait for a server.
    pub fn read(work: &Work) -> io::Result<Mounts> {
        let table = mounts::read().map_err(io::Error::other)?;
        // A later mount hides an earlier one at its path, and a bind mount repeats a device.
        let visible: BTreeMap<&Path, _> = table.iter().map(|mount| (mount.path.as_path(), mount)).collect();
        let ours: Vec<_> = visible.into_values().filter(|mount| mount.is_brickyard()).collect();
        let root = PathBuf::from(&work.root);
        let control = ours.iter().rfind(|mount| root.starts_with(&mount.path));
        let by_device: BTreeMap<u64, _> =
            ours.iter().rev().chain(control).map(|mount| (mount.device, mount.path.clone())).collect();
        Ok(Mounts {
            control: control.map(|mount| mount.path.clone()),
            all: by_device.into_values().collect(),
            root,
        })
    }

    /// Calls `read` for each of `paths` that has the job's cluster, and returns the answers that arrive in time.
    fn ask<'a, T: Send + 'static>(
        &self,
        paths: impl Iterator<Item = &'a PathBuf>,
        read: impl Fn(&Path) -> io::Result<T> + Clone + Send + 'static,
    ) -> Vec<T> {
        let control = self.control.as_ref().unwrap_or(&self.root).clone();
        let read = move |mount: &Path| is_same_cluster(mount, &control)?.then(|| read(mount)).transpose();
        in_time(paths, read).into_iter().flatten().collect()
    }

    /// The further mounts of the job's cluster that answer.
    pub fn others(&self) -> Vec<PathBuf> {
        let others = self.all.iter().filter(|path| Some(*path) != self.control.as_ref());
        self.ask(others, |mount| Ok(mount.to_owned()))
    }
}

/// The sum of all mounts. `None` if they have counted nothing.
pub(super) fn collect(work: &Work) -> Option<Box<FsUsage>> {
    let mounts = Mounts::read(work).inspect_err(|error| eprintln!("shepherd: {error}")).ok()?;
    let key = work.key;
    total(mounts.ask(mounts.all.iter(), move |mount| take(mount, key)).into_iter())
}

pub(super) fn total(counts: impl Iterator<Item = FsUsage>) -> Option<Box<FsUsage>> {
    let total = counts.fold(FsUsage::default(), |total, usage| total.merge(usage, u64::saturating_add));
    Some(Box::new(total)).filter(|usage| usage.operations() > 0)
}

/// Reads each mount on a thread of its own, and returns the answers that arrive in time.
fn in_time<'a, T: Send + 'static>(
    mounts: impl Iterator<Item = &'a PathBuf>,
    read: impl Fn(&Path) -> io::Result<T> + Clone + Send + 'static,
) -> Vec<T> {
    let mut pending = Vec::new();
    for mount in mounts {
        let (sender, receiver) = mpsc::channel();
        let path = mount.clone();
        let read = read.clone();
        let started = std::thread::Builder::new().spawn(move || _ = sender.send(read(&path)));
        pending.push((mount, started.map(|_| receiver)));
    }
    let begun = Instant::now();
    let mut answers = Vec::new();
    for (mount, receiver) in pending {
        let left = ANSWERS_WITHIN.saturating_sub(begun.elapsed());
        match receiver.and_then(|receiver| receiver.recv_timeout(left).map_err(io::Error::other)?) {
            Ok(answer) => answers.push(answer),
            Err(error) => tell(mount)(&error),
        }
    }
    answers
}

/// Logs that a mount has not answered.
pub(super) fn tell(mount: &Path) -> impl Fn(&io::Error) {
    |error| eprintln!("shepherd: the job's I/O on {} is unknown: {error}", mount.display())
}

fn is_same_cluster(mount: &Path, control: &Path) -> io::Result<bool> {
    let cluster = get(control, CLUSTER_ATTRIBUTE)?;
    Ok(cluster.is_some() && get(mount, CLUSTER_ATTRIBUTE)? == cluster)
}

/// Takes a task's counts from a mount.
pub(super) fn take(mount: &Path, key: RunKey) -> io::Result<FsUsage> {
    let name = format!("{TOTALS_ATTRIBUTE}.{}.{}", key.job, key.task);
    let Some(totals) = get(mount, &name)? else { return Ok(FsUsage::default()) };
    get(mount, &format!("{name}.forget"))?;
    Ok(serde_json::from_slice(&totals)?)
}

/// `None` on another filesystem, and on a mount of a release that lacks the attribute.
pub(super) fn get(path: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut value = [0; VALUE_MAX];
    match rustix::fs::getxattr(path, name, &mut value[..]) {
        Ok(length) => Ok(Some(value[..length].to_vec())),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_that_hangs_is_left_out() {
        let read = |mount: &Path| -> io::Result<FsUsage> {
            while mount == Path::new("hangs") {
                std::thread::park();
            }
            if mount == Path::new("fails") {
                return Err(Errno::NOTCONN.into());
            }
            Ok(FsUsage { reads: 2, ..FsUsage::default() })
        };
        let mounts = ["hangs", "one", "fails", "two"].map(PathBuf::from);
        assert_eq!(in_time(mounts.iter(), read).iter().map(|usage| usage.reads).sum::<u64>(), 4);
    }

    #[test]
    fn a_filesystem_without_the_attributes_counts_nothing() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_same_cluster(dir.path(), dir.path()).unwrap());
        assert_eq!(take(dir.path(), "1.1.1".parse().unwrap()).unwrap(), FsUsage::default());
    }
}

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

/// The sum of all mounts. `None` if they have counted nothing.
pub(super) fn collect(work: &Work) -> Option<Box<FsUsage>> {
    let table = mounts::read().inspect_err(|error| eprintln!("shepherd: {error}")).ok()?;
    // A later mount hides an earlier one at its path, and a bind mount repeats a device.
    let visible: BTreeMap<&Path, _> = table.iter().map(|mount| (mount.path.as_path(), mount)).collect();
    let ours = visible.into_values().filter(|mount| mount.is_brickyard());
    let paths: Vec<(u64, &Path)> = ours.map(|mount| (mount.device, mount.path.as_path())).collect();
    // A mount point needs no lookup, which could wait for a server.
    let root = Path::new(&work.root);
    let control = paths.iter().map(|(_, path)| *path).rfind(|path| root.starts_with(path)).unwrap_or(root);
    let key = work.key;
    let by_device: BTreeMap<u64, &Path> = paths.into_iter().rev().collect();
    let readers = by_device.into_values().map(|path| {
        let control = control.to_owned();
        (path.to_owned(), move |mount: &Path| take(mount, &control, key))
    });
    Some(Box::new(sum(readers, ANSWERS_WITHIN))).filter(|usage| usage.operations() > 0)
}

/// Runs the reader of each mount, and adds up the answers that arrive in time.
fn sum<R>(readers: impl Iterator<Item = (PathBuf, R)>, limit: Duration) -> FsUsage
where
    R: FnOnce(&Path) -> io::Result<FsUsage> + Send + 'static,
{
    let mut pending = Vec::new();
    for (mount, read) in readers {
        let (sender, receiver) = mpsc::channel();
        let path = mount.clone();
        let started = std::thread::Builder::new().spawn(move || _ = sender.send(read(&path)));
        pending.push((mount, started.map(|_| receiver)));
    }
    let begun = Instant::now();
    let mut total = FsUsage::default();
    for (mount, receiver) in pending {
        let left = limit.saturating_sub(begun.elapsed());
        match receiver.and_then(|receiver| receiver.recv_timeout(left).map_err(io::Error::other)?) {
            Ok(usage) => total = total.merge(usage, u64::saturating_add),
            Err(error) => eprintln!("shepherd: the job's I/O on {} is unknown: {error}", mount.display()),
        }
    }
    total
}

/// Takes a task's counts from a mount, if that has the cluster of the directory `control`.
fn take(mount: &Path, control: &Path, key: RunKey) -> io::Result<FsUsage> {
    let Some(cluster) = get(control, CLUSTER_ATTRIBUTE)? else { return Ok(FsUsage::default()) };
    if get(mount, CLUSTER_ATTRIBUTE)? != Some(cluster) {
        return Ok(FsUsage::default());
    }
    let name = format!("{TOTALS_ATTRIBUTE}.{}.{}", key.job, key.task);
    let Some(totals) = get(mount, &name)? else { return Ok(FsUsage::default()) };
    get(mount, &format!("{name}.forget"))?;
    Ok(serde_json::from_slice(&totals)?)
}

/// `None` on another filesystem, and on a mount of release 0.3.0.
fn get(path: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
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
        let readers = ["hangs", "one", "fails", "two"].map(|name| (PathBuf::from(name), read));
        assert_eq!(sum(readers.into_iter(), ANSWERS_WITHIN).reads, 4);
    }

    #[test]
    fn a_filesystem_without_the_attributes_counts_nothing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(take(dir.path(), dir.path(), "1.1.1".parse().unwrap()).unwrap(), FsUsage::default());
    }
}

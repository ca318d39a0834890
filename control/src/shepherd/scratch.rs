//! The job's own scratch directory, `TMPDIR`, and the directory beside it with the lists of its hosts.
//!
//! 1. It is empty when the job begins, and removed before the run's end is recorded: by the shepherd, or by the agent if
//!    the shepherd has died. No other run of the task can begin before that, so a live run's directory is never removed
//!    (`a_lost_run_leaves_nothing_behind`).
//! 2. The removal follows no symbolic link, so it changes nothing outside the directory.

use std::path::{Path, PathBuf};

use files::disk::Disk;
use files::{At, Error, Result};
use queue::submission::Dialect;

use super::own;
use crate::spool::Work;

/// Digits of the cluster's id in the name of a scratch directory.
const CLUSTER_DIGITS: usize = 8;

/// Where it is: Grid Engine's `JOB.TASK.QUEUE` and the beginning of the cluster's id, since every cluster counts its jobs from 1
/// and two of them may run jobs on one host.
pub(crate) fn path(work: &Work) -> PathBuf {
    let key = work.key;
    let mut name = format!("{}.{}.{}", key.job, key.task, work.queue.name);
    if let Some(cluster) = work.cluster.get(..CLUSTER_DIGITS) {
        name.push('.');
        name.push_str(cluster);
    }
    // Two agents may share a directory, as on a machine for tests.
    if !work.is_first_host() {
        name = format!("{name}.{}", work.host);
    }
    Path::new(&work.queue.tmpdir).join(name)
}

/// The directory with the lists of hosts, if the job has one.
fn lists(work: &Work) -> Option<PathBuf> {
    let is_needed = work.grant.parallel.is_some() || matches!(work.spec.dialect, Some(Dialect::Pbs(_)));
    is_needed.then(|| format!("{}@hosts", path(work).display()).into())
}

/// `PE_HOSTFILE`.
pub(super) fn host_file(work: &Work) -> PathBuf {
    lists(work).unwrap_or_default().join("pe_hostfile")
}

/// `PBS_NODEFILE`.
pub(super) fn node_file(work: &Work) -> PathBuf {
    lists(work).unwrap_or_default().join("nodefile")
}

/// Makes both. Only `TMPDIR` is the user's own.
pub(super) fn make(work: &Work) -> Result<()> {
    make_empty(path(work), 0o700)?;
    own(&path(work), &work.person)?;
    let Some(dir) = lists(work) else { return Ok(()) };
    make_empty(dir, 0o755)?;
    let (mut hosts, mut nodes) = (String::new(), String::new());
    for (host, ranks) in super::dialects::ranks(work) {
        hosts += &format!("{host} {ranks} {}@{host} UNDEFINED\n", work.queue.name);
        nodes += &format!("{host}\n").repeat(ranks as usize);
    }
    [(host_file(work), hosts), (node_file(work), nodes)]
        .iter()
        .try_for_each(|(path, text)| std::fs::write(path, text).at("write", path))
}

fn make_empty(path: PathBuf, mode: u32) -> Result<()> {
    let disk = Disk::default();
    if !disk.make_dir(&path, mode)? {
        // A crashed run has left it, or another user has guessed the name. This job must not get its contents.
        disk.remove(&path).or_else(|_| disk.remove_tree(&path))?;
        if !disk.make_dir(&path, mode)? {
            return Err(Error::Format { path, reason: "another process keeps recreating it".into() });
        }
    }
    Ok(())
}

/// Removes both with all that is in them; a link or file in their place is removed itself.
pub(crate) fn remove(work: &Work) -> Result<()> {
    let disk = Disk::default();
    // `remove_tree` takes a link for what it is, but not a file.
    let remove =
        |path: PathBuf| disk.remove_tree(&path).or_else(|error| disk.remove(&path).map_err(|_| error));
    lists(work).into_iter().chain([path(work)]).try_for_each(remove)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shepherd::environment;

    /// The same job number of two clusters on one host: each has its own scratch directory.
    #[test]
    fn clusters_on_one_host_share_no_scratch_directory() {
        let ours = environment::tests::work();
        let mut theirs = ours.clone();
        theirs.cluster = "fedcba9876543210fedcba9876543210".into();
        assert_eq!(path(&ours), Path::new("/tmp/7.1.all.q.01234567"));
        assert_eq!(path(&theirs), Path::new("/tmp/7.1.all.q.fedcba98"));
        // A run taken over from a release that did not know: where that release made it.
        theirs.cluster.clear();
        assert_eq!(path(&theirs), Path::new("/tmp/7.1.all.q"));
    }
}

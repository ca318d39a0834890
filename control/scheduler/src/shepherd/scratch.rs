//! The job's own scratch directory, `TMPDIR`, and the directories beside it with the lists of its hosts and its script.
//!
//! 1. It is empty when the job begins, and removed before the run's end is recorded: by the shepherd, or by the agent if
//!    the shepherd has died. No other run of the task can begin before that, so a live run's directory is never removed
//!    (`a_lost_run_leaves_nothing_behind`).
//! 2. The removal follows no symbolic link, so it changes nothing outside the directory.
//! 3. A user decides how long the removal of a tree takes. So the tree is renamed first, and nothing waits long for the rest
//!    (`a_deep_tree_under_the_name_is_replaced`).
//! 4. A script is put only where no other user can replace it, or put a file beside it
//!    (`no_script_is_put_where_others_can_rename`).

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::watch::POLL;
use files::{At, Error, Result};
use queue::submission::Dialect;

use super::own;
use crate::spool::Work;

/// Digits of the cluster's id in the name of a scratch directory.
const CLUSTER_DIGITS: usize = 8;
/// The start of the name of a tree that is being removed.
const REMOVED: &str = ".brickyard.removed.";
/// How often a directory is made when another process takes its name each time.
const MAKE_TRIES: u32 = 100;
const STICKY: u32 = 0o1000;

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

fn script_dir(work: &Work) -> PathBuf {
    format!("{}@script", path(work).display()).into()
}

/// Makes a directory for the script of a job whose user cannot enter the spool. `None` if rule 4 forbids that.
pub(super) fn make_script_dir(work: &Work, remover: &mut Remover) -> Result<Option<PathBuf>> {
    let (tmpdir, me) = (Path::new(&work.queue.tmpdir), rustix::process::geteuid().as_raw());
    // Without symbolic links, so that all directories on the way are checked.
    let tmpdir = tmpdir.canonicalize().at("resolve", tmpdir)?;
    for dir in tmpdir.ancestors() {
        let meta = dir.metadata().at("stat", dir)?;
        let others_can_rename = meta.mode() & 0o022 != 0 && meta.mode() & STICKY == 0;
        if others_can_rename || ![0, me].contains(&meta.uid()) {
            return Ok(None);
        }
    }
    let dir = tmpdir.join(script_dir(work).file_name().unwrap_or_default());
    make_empty(&dir, 0o755, remover).map(|()| Some(dir))
}

/// Makes `TMPDIR` and the lists. Only `TMPDIR` is the user's own.
pub(super) fn make(work: &Work, remover: &mut Remover) -> Result<()> {
    make_empty(&path(work), 0o700, remover)?;
    own(&path(work), &work.person)?;
    let Some(dir) = lists(work) else { return Ok(()) };
    make_empty(&dir, 0o755, remover)?;
    let (mut hosts, mut nodes) = (String::new(), String::new());
    for (place, (host, ranks)) in super::dialects::ranks(work).into_iter().enumerate() {
        let cores = super::binding::host_file_column(work, place);
        hosts += &format!("{host} {ranks} {}@{host} {cores}\n", work.queue.name);
        nodes += &format!("{host}\n").repeat(ranks as usize);
    }
    [(host_file(work), hosts), (node_file(work), nodes)]
        .iter()
        .try_for_each(|(path, text)| std::fs::write(path, text).at("write", path))
}

fn make_empty(path: &Path, mode: u32, remover: &mut Remover) -> Result<()> {
    for _ in 0..MAKE_TRIES {
        if Disk::default().make_dir(path, mode)? {
            return Ok(());
        }
        // A crashed run has left it, or another user has guessed the name. This job must not get its contents.
        remover.discard(path)?;
    }
    Err(Error::Format { path: path.to_owned(), reason: "another process keeps recreating it".into() })
}

/// Frees names at once, and removes the trees that had them on threads. Dropping this leaves the threads running.
#[derive(Debug, Default)]
pub(crate) struct Remover {
    threads: Vec<JoinHandle<()>>,
}

impl Remover {
    /// Removes the directories of a run. A link or a file in their place is removed itself.
    pub fn remove(&mut self, work: &Work) -> Result<()> {
        let script = work.spec.command.is_none().then(|| script_dir(work));
        lists(work).into_iter().chain(script).chain([path(work)]).try_for_each(|path| self.discard(&path))
    }

    fn discard(&mut self, path: &Path) -> Result<()> {
        // Most jobs leave it empty.
        if std::fs::remove_dir(path).err().is_none_or(|error| error.kind() == std::io::ErrorKind::NotFound) {
            return Ok(());
        }
        let aside = path.with_file_name(format!("{REMOVED}{}", disk::unique()));
        if disk::optional(Disk::default().rename(path, &aside))?.is_none() {
            return Ok(());
        }
        let remove = move || {
            if let Err(error) = Disk::default().remove_tree(&aside) {
                // A shepherd has no other log than this.
                eprintln!("brickyard: a job's TMPDIR stays: {error}");
            }
        };
        self.threads.retain(|thread| !thread.is_finished());
        let thread = std::thread::Builder::new().name("tmpdir".into()).spawn(remove);
        self.threads.push(thread.at("start a thread for", path)?);
        Ok(())
    }

    /// Waits for at most `limit` until all trees are gone.
    pub fn wait(&self, limit: Duration) {
        let begun = Instant::now();
        while !self.threads.iter().all(JoinHandle::is_finished) && begun.elapsed() < limit {
            std::thread::sleep((begun.elapsed() / 8).clamp(Duration::from_micros(100), POLL));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::shepherd::environment;

    #[test]
    fn a_deep_tree_under_the_name_is_replaced() {
        let (tmp, mut work) = (tempfile::tempdir().unwrap(), environment::tests::work());
        work.queue.tmpdir = tmp.path().to_str().unwrap().into();
        // Each round puts the tree one level lower.
        let (top, next) = (path(&work), tmp.path().join("next"));
        std::fs::create_dir(&top).unwrap();
        for _ in 0..12_000 {
            std::fs::create_dir(&next).unwrap();
            std::fs::rename(&top, next.join("d")).and_then(|()| std::fs::rename(&next, &top)).unwrap();
        }
        let mut remover = Remover::default();
        make(&work, &mut remover).unwrap();
        assert_eq!(std::fs::read_dir(&top).unwrap().count(), 0);
        std::fs::write(top.join("file"), "").unwrap();
        remover.remove(&work).unwrap();
        assert!(!top.exists());
        remover.wait(Duration::MAX);
        assert_eq!(std::fs::read_dir(tmp.path()).unwrap().count(), 0);
    }

    #[test]
    fn no_script_is_put_where_others_can_rename() {
        let (tmp, mut work) = (tempfile::tempdir().unwrap(), environment::tests::work());
        work.queue.tmpdir = tmp.path().join("below").to_str().unwrap().into();
        Disk::default().make_dir(Path::new(&work.queue.tmpdir), 0o755).unwrap();
        for (mode, is_safe) in [(0o755, true), (0o1777, true), (0o777, false), (0o775, false)] {
            std::fs::set_permissions(tmp.path(), std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
            let made = make_script_dir(&work, &mut Remover::default()).unwrap();
            assert_eq!(made.is_some(), is_safe, "{mode:o}");
        }
    }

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

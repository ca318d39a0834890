//! The cgroups of steps. The shepherd gives the job's user a directory for them in each hierarchy: one in version 2, and those
//! of `memory` and `cpuacct` in version 1. A lock on a step's first directory shows that its runner lives.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ha::cgroup::{Cgroup, entrance};
use ha::process_tree::remove_cgroup;

/// Has those directories, separated by colons.
pub const CGROUPS_VARIABLE: &str = "BRICKYARD_STEP_CGROUPS";
const PREFIX: &str = "step.";
/// No other user can open the directory, and so none can lock it.
const MODE: u32 = 0o711;
/// How many names a runner tries. The shepherd can remove a cgroup before it is locked.
const MAKE_TRIES: u32 = 100;

/// The cgroups of one step. Dropping this kills their processes, and removes them.
#[derive(Debug)]
pub struct StepCgroup {
    pub(super) cgroup: Cgroup,
    /// The files by which a new process joins.
    pub(super) members: Arc<[File]>,
    alive: File,
}

/// Whether an open directory still has its name. After its removal, another runner may make a cgroup of that name.
fn is_named(open: &File, dir: &Path) -> bool {
    matches!((open.metadata(), dir.metadata()), (Ok(own), Ok(named)) if own.ino() == named.ino())
}

/// `None` if another process has the lock, or the cgroup is gone.
fn lock(parents: &[PathBuf], name: &str) -> Option<StepCgroup> {
    let dirs: Vec<PathBuf> = parents.iter().map(|parent| parent.join(name)).collect();
    let alive = File::open(dirs.first()?).ok()?;
    (alive.try_lock().is_ok() && is_named(&alive, &dirs[0])).then(|| StepCgroup {
        cgroup: Cgroup { dirs },
        members: Arc::default(),
        alive,
    })
}

/// The cgroups whose runners were killed.
pub fn abandoned(parents: &[PathBuf]) -> impl Iterator<Item = StepCgroup> {
    let entries =
        parents.first().and_then(|parent| fs::read_dir(parent).ok()).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(PREFIX)).filter_map(|name| lock(parents, &name))
}

fn make_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(MODE).create(dir)
}

fn make_locked(parents: &[PathBuf], number: u32) -> io::Result<StepCgroup> {
    let first = parents.first().ok_or(ErrorKind::NotFound)?;
    for attempt in 0..MAKE_TRIES {
        let name =
            if attempt == 0 { format!("{PREFIX}{number}") } else { format!("{PREFIX}{number}.{attempt}") };
        match make_dir(&first.join(&name)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
            made => made?,
        }
        if let Some(cgroup) = lock(parents, &name) {
            return Ok(cgroup);
        }
    }
    Err(ErrorKind::ResourceBusy.into())
}

impl StepCgroup {
    /// `memory_bytes` is its limit, or 0.
    pub(super) fn make(parents: &[PathBuf], number: u32, memory_bytes: u64) -> io::Result<StepCgroup> {
        let mut own = make_locked(parents, number)?;
        own.cgroup.dirs.iter().skip(1).try_for_each(|dir| make_dir(dir))?;
        if memory_bytes > 0 {
            own.cgroup.limit_memory(memory_bytes)?;
        }
        let open = |dir: &PathBuf| File::options().write(true).open(entrance(dir));
        own.members = own.cgroup.dirs.iter().map(open).collect::<io::Result<_>>()?;
        Ok(own)
    }

    /// Kills its processes, and removes it. The first directory goes last, so that the others can still be found.
    ///
    /// # Errors
    /// Processes remain after two seconds.
    pub fn remove(&self) -> io::Result<()> {
        if !is_named(&self.alive, &self.cgroup.dirs[0]) {
            return Ok(());
        }
        self.cgroup.dirs.iter().rev().try_for_each(|dir| remove_cgroup(dir))
    }
}

impl Drop for StepCgroup {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            tracing::debug!(%error, "the shepherd tries again to remove the step's cgroup");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_cgroup_leaves_its_successor_alone() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let parents = [root.path().to_owned()];
        let first = make_locked(&parents, 0)?;
        first.remove()?;
        let second = make_locked(&parents, 0)?;
        drop(first);
        assert!(second.cgroup.dirs[0].ends_with("step.0") && second.cgroup.dirs[0].exists());
        Ok(())
    }

    #[test]
    fn only_a_cgroup_without_its_runner_is_abandoned() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let parents = ["memory", "cpuacct"].map(|name| root.path().join(name));
        parents.iter().try_for_each(|parent| fs::create_dir_all(parent.join("step.0")))?;
        let live = make_locked(&parents, 0)?;
        assert_eq!(abandoned(&parents).count(), 1);
        let left = parents.each_ref().map(|parent| parent.read_dir().map_or(9, Iterator::count));
        assert_eq!((left, &live.cgroup.dirs[0]), ([1, 0], &parents[0].join("step.0.1")));
        Ok(())
    }
}

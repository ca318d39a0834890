//! All processes of a supervised command, whatever they do to detach themselves.
//!
//! Nothing here reads `/proc/PID/stat` or starts a process. Both can wait for a mount that hangs.
//!
//! A job's shepherd keeps its own cgroups and reaps its own descendants. It shares [`signal_all`] and [`remove_cgroup`].

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::{At, Result, disk};
use rustix::process::{Pid, Signal, WaitOptions};

use crate::attributes::Reach;
use crate::descendants::descendants_seen;

/// Start of the name of a command's cgroup.
const PREFIX: &str = "brickyard-ha.";
/// The command can read its cgroup's files. No other user can open the directory, and so none can lock it.
const MODE: u32 = 0o711;
/// How many cgroups a supervisor makes when others remove each before it is locked.
const MAKE_TRIES: u32 = 100;
/// Longest wait for killed processes to end.
const KILL_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two rounds of SIGKILL.
const KILL_PAUSE: Duration = Duration::from_millis(2);
const STUCK: &str = "killed processes have not ended yet: they may be waiting for a filesystem";

/// How the processes are found.
#[derive(Debug)]
pub enum ProcessTree {
    /// They are in a cgroup v2 of their own. The lock on its directory shows that the supervisor lives.
    Cgroup {
        /// The cgroup's directory.
        dir: PathBuf,
        /// The open directory, which holds the lock.
        _alive: File,
    },
    /// They are this process's descendants outside its own session. This process adopts their orphans.
    Descendants,
}

/// The directory of this process's cgroup v2.
fn own_cgroup() -> io::Result<PathBuf> {
    let membership = std::fs::read_to_string("/proc/self/cgroup")?;
    let own = membership.lines().find_map(|line| line.strip_prefix("0::/")).ok_or(ErrorKind::Unsupported)?;
    let mut roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter().map(Path::new);
    let root = roots.find(|root| root.join("cgroup.controllers").exists()).ok_or(ErrorKind::Unsupported)?;
    Ok(root.join(own))
}

/// Kills and removes the cgroups whose supervisors were killed.
fn remove_abandoned(parent: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(parent)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && let Ok(alive) = File::open(entry.path())
            && alive.try_lock().is_ok()
        {
            drop(ProcessTree::Cgroup { dir: entry.path(), _alive: alive });
        }
    }
    Ok(())
}

/// Makes a cgroup below `parent`. It takes no lock on `parent`, which every user can open and lock.
fn make_cgroup(parent: &Path) -> io::Result<ProcessTree> {
    remove_abandoned(parent)?;
    for _ in 0..MAKE_TRIES {
        let dir = parent.join(format!("{PREFIX}{}", disk::unique()));
        std::fs::DirBuilder::new().mode(MODE).create(&dir)?;
        // Until it is locked, another supervisor may take it for abandoned. That one holds the lock until it is removed.
        match File::open(&dir) {
            Ok(alive) if alive.try_lock().is_ok() && dir.exists() => {
                return Ok(ProcessTree::Cgroup { dir, _alive: alive });
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Err(ErrorKind::ResourceBusy.into())
}

/// A cgroup and those below it, deepest first.
fn subtree(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    below.flat_map(|entry| subtree(&entry.path())).chain([dir.to_owned()]).collect()
}

fn cgroup_members(dir: &Path) -> Vec<Pid> {
    let list = |dir: PathBuf| std::fs::read_to_string(dir.join("cgroup.procs")).ok();
    let lists: String = subtree(dir).into_iter().filter_map(list).collect();
    lists.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}

/// Signals each process, and returns their number. A caller that must reach forked processes lists and signals again.
pub fn signal_all(processes: &[Pid], signal: Signal) -> usize {
    for pid in processes {
        // The process may have ended since it was listed, or belong to another user.
        let _ = rustix::process::kill_process(*pid, signal);
    }
    processes.len()
}

/// Kills the processes of a cgroup of either version, and removes it with the cgroups below it. It may be missing.
///
/// # Errors
/// `ResourceBusy` if processes remain after two seconds.
pub fn remove_cgroup(dir: &Path) -> io::Result<()> {
    // Another process may remove a cgroup of the tree at the same time.
    let remove = |dir: &Path| match std::fs::remove_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    };
    // Most are empty.
    if remove(dir).is_ok() {
        return Ok(());
    }
    let begun = Instant::now();
    loop {
        signal_all(&cgroup_members(dir), Signal::KILL);
        match subtree(dir).iter().try_for_each(|dir| remove(dir)) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy && begun.elapsed() < KILL_WITHIN => {}
            result => return result,
        }
        std::thread::sleep(KILL_PAUSE);
    }
}

impl ProcessTree {
    /// Uses a cgroup if this process may create one.
    pub fn new() -> Result<ProcessTree> {
        own_cgroup().and_then(|own| make_cgroup(&own)).or_else(|error| {
            tracing::debug!(%error, "no cgroup for the command: following its descendants");
            rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
                .at("adopt the orphans of", Path::new("the command"))?;
            Ok(ProcessTree::Descendants)
        })
    }

    pub(crate) fn cgroup(&self) -> Option<&Path> {
        match self {
            ProcessTree::Cgroup { dir, .. } => Some(dir),
            ProcessTree::Descendants => None,
        }
    }

    /// The guard that the supervisor needs so that the whole tree is fenced.
    pub fn supervisor_reach(&self) -> Reach {
        if self.cgroup().is_some() { Reach::Process } else { Reach::Descendants }
    }

    fn members(&self) -> Vec<Pid> {
        if let Some(dir) = self.cgroup() {
            return cgroup_members(dir);
        }
        let own = rustix::process::getsid(None);
        descendants_seen().into_iter().filter(|pid| rustix::process::getsid(Some(*pid)) != own).collect()
    }

    /// Signals every member, and returns how many there were.
    pub(crate) fn signal(&self, signal: Signal) -> usize {
        signal_all(&self.members(), signal)
    }

    /// Collects the adopted members that have ended. `except` is the command itself, which its `Child` collects.
    pub fn reap(&self, except: Option<Pid>) {
        if self.cgroup().is_none() {
            for pid in self.members().into_iter().filter(|pid| Some(*pid) != except) {
                // Most members are not this process's children.
                let _ = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
            }
        }
    }

    /// Kills all members and waits until they are gone.
    pub fn kill(&self) {
        let begun = Instant::now();
        while self.signal(Signal::KILL) > 0 {
            if begun.elapsed() > KILL_WITHIN {
                tracing::warn!("{STUCK}");
                return;
            }
            std::thread::sleep(KILL_PAUSE);
            self.reap(None);
        }
    }

    /// Whether all its processes have ended.
    pub fn is_empty(&self) -> bool {
        self.members().is_empty()
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        let Some(dir) = self.cgroup() else { return self.kill() };
        match remove_cgroup(dir) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::ResourceBusy => tracing::warn!("{STUCK}"),
            Err(error) => {
                tracing::debug!(cgroup = %dir.display(), %error, "left for the next supervisor to remove")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn members_of_nested_cgroups_are_signalled() -> io::Result<()> {
        let (dir, mut child) = (tempfile::tempdir()?, std::process::Command::new("sleep").arg("60").spawn()?);
        std::fs::create_dir(dir.path().join("below"))?;
        std::fs::write(dir.path().join("below/cgroup.procs"), format!("{}\n", child.id()))?;
        assert_eq!(signal_all(&cgroup_members(dir.path()), Signal::TERM), 1);
        assert_eq!(child.wait()?.signal(), Some(Signal::TERM.as_raw()));
        Ok(())
    }

    #[test]
    fn a_lock_on_the_parent_delays_no_cgroup() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let (held, abandoned) = (File::open(parent.path())?, parent.path().join(format!("{PREFIX}old")));
        held.lock()?;
        std::fs::create_dir(&abandoned)?;
        let trees = [make_cgroup(parent.path())?, make_cgroup(parent.path())?];
        for tree in &trees {
            let mode = tree.cgroup().ok_or(ErrorKind::NotFound)?.metadata()?.permissions().mode();
            assert_eq!(mode & 0o066, 0, "other users can lock it");
        }
        assert!(!abandoned.exists());
        Ok(())
    }

    #[test]
    fn cgroup_is_removed_with_those_below_it() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let dir = parent.path().join("cgroup");
        std::fs::create_dir_all(dir.join("a/b"))?;
        remove_cgroup(&dir)?;
        assert!(!dir.exists());
        remove_cgroup(&dir)
    }
}

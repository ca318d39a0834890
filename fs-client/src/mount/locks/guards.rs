//! Which processes a guard covers, and the attributes that set and query it.
//!
//! | attribute | call | effect |
//! |---|---|---|
//! | `user.brickyard.lock.guard` | set | Guards the caller with its lock on the file, or with its parent's. The value is a [`Reach`]. |
//! | | get | The milliseconds for which the lock is guaranteed, or `EIO` once it has ended. |
//! | | remove | Lifts the caller's own guards that have ended. Any file or directory will do. |
//! | `user.brickyard.lock.guard.wait` | get | Blocks until the lock has ended, then fails with `EIO`. |
//!
//! A guard set by a user other than root covers only that user's requests, so that no user can fence another user's
//! processes through a shared session or cgroup.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags};
use serde::{Deserialize, Serialize};
use wire::id::Ino;

use crate::client::Client;
use crate::client::guards::Guard;
use crate::config::Sharing;
use crate::mount::convert::errno;
use crate::mount::kernel::{self, Request};
use crate::mount::process::Process;
use crate::mount::table;
use crate::saved::{Attachments, HandoverError, Slot, entry};
use crate::timing::PID_UNUSED_FOR;

pub(in crate::mount) const GUARD: &[u8] = b"user.brickyard.lock.guard";
pub(in crate::mount) const WAIT: &[u8] = b"user.brickyard.lock.guard.wait";
/// Most threads in the cache.
const MOST_CACHED: usize = 4096;
/// Most process trees of users other than root.
const MOST_USER_TREES: usize = 1024;

/// Which processes a guard covers beside the one that set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Reach {
    /// `process`: none.
    Process,
    /// `descendants`, `1` or an empty value: its descendants, and its process session if it leads one.
    Descendants,
    /// `cgroup`: those, and all processes in and below its cgroup v2.
    Cgroup(PathBuf),
}

impl Reach {
    fn parse(value: &[u8], caller: Process) -> Option<Reach> {
        match std::str::from_utf8(value).ok()?.trim_end_matches(['\n', '\0']) {
            "process" => Some(Reach::Process),
            "" | "1" | "descendants" => Some(Reach::Descendants),
            // The root cgroup would be the whole machine.
            "cgroup" => caller.cgroup().filter(|path| path.parent().is_some()).map(Reach::Cgroup),
            _ => None,
        }
    }
}

/// The processes that one call has put under a guard.
#[derive(Debug)]
struct ProcessTree {
    guard: Arc<Guard>,
    /// The process that made the call.
    head: Process,
    /// Distinguishes `head` from a later process with the same number.
    head_pidfd: OwnedFd,
    uid: u32,
    reach: Reach,
}

/// Where a filter forbids `pidfd_open`, the directory in `/proc` stands for the process.
fn open_process(pid: Pid) -> Result<OwnedFd, Errno> {
    match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
        Err(Errno::NOSYS | Errno::PERM) => open_in_proc(pid),
        opened => opened,
    }
}

fn open_in_proc(pid: Pid) -> Result<OwnedFd, Errno> {
    let path = format!("/proc/{}", pid.as_raw_nonzero());
    rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

/// A directory always polls as ready. It has entries until its process is reaped.
fn lives(process: &OwnedFd) -> bool {
    let mut exited = [PollFd::new(process, PollFlags::IN)];
    rustix::event::poll(&mut exited, Some(&Timespec::default())) != Ok(1)
        || rustix::fs::statat(process, "stat", AtFlags::empty()).is_ok()
}

/// Whether a cgroup or one below it has a process. It is assumed to, where the hierarchy is not mounted.
fn is_populated(cgroup: &Path) -> bool {
    let hierarchy = table::read().into_iter().find(|listed| listed.fs_type == "cgroup2");
    hierarchy.is_none_or(|top| {
        let events = top.path.join(cgroup.strip_prefix("/").unwrap_or(cgroup)).join("cgroup.events");
        std::fs::read_to_string(events).is_ok_and(|events| events.contains("populated 1"))
    })
}

impl ProcessTree {
    fn head_lives(&self) -> bool {
        lives(&self.head_pidfd)
    }

    fn is_head(&self, process: Process) -> bool {
        process.pid == self.head.pid && self.head_lives()
    }

    /// Whether it has the first process of a [`Process::lineage`].
    fn has(&self, lineage: &[Process]) -> bool {
        let Some(&process) = lineage.first() else { return false };
        let descends = || lineage.iter().any(|older| older.session == self.head.pid || self.is_head(*older));
        match &self.reach {
            Reach::Process => self.is_head(process),
            Reach::Descendants => descends(),
            Reach::Cgroup(path) => descends() || process.cgroup().is_some_and(|own| own.starts_with(path)),
        }
    }

    fn has_survivors(&self) -> bool {
        let has_session = || kernel::is_pid_in_use(&self.head_pidfd, self.head.pid);
        match &self.reach {
            Reach::Process => self.head_lives(),
            Reach::Descendants => self.head_lives() || has_session(),
            Reach::Cgroup(path) => self.head_lives() || has_session() || is_populated(path),
        }
    }
}

/// All process trees of a mount.
#[derive(Debug, Default)]
pub(in crate::mount) struct ProcessTrees {
    /// Whether a guard was ever set. Until then a request pays one atomic load.
    in_use: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    trees: Vec<Arc<ProcessTree>>,
    /// The process trees of recently seen threads.
    cache: HashMap<u32, (Instant, Vec<Arc<ProcessTree>>)>,
}

impl ProcessTrees {
    fn change(&self, change: impl FnOnce(&mut Vec<Arc<ProcessTree>>)) {
        let mut state = self.state.lock();
        change(&mut state.trees);
        state.cache.clear();
    }

    /// The process trees that cover a thread's requests, oldest first.
    fn of(&self, thread: u32, uid: u32) -> Vec<Arc<ProcessTree>> {
        let mut state = self.state.lock();
        if state.trees.is_empty() {
            return Vec::new();
        }
        if state.cache.get(&thread).is_none_or(|(since, _)| since.elapsed() >= PID_UNUSED_FOR) {
            let needs_ancestors = state.trees.iter().any(|tree| tree.reach != Reach::Process);
            let depth = if needs_ancestors { usize::MAX } else { 1 };
            let lineage: Vec<_> =
                Process::of(thread).into_iter().flat_map(Process::lineage).take(depth).collect();
            if lineage.is_empty() {
                // The kernel itself asks, as it does for mapped pages.
                return Vec::new();
            }
            let found = state.trees.iter().filter(|tree| tree.has(&lineage)).cloned().collect();
            if state.cache.len() >= MOST_CACHED {
                state.cache.clear();
            }
            state.cache.insert(thread, (Instant::now(), found));
        }
        let found = state.cache.get(&thread).into_iter().flat_map(|(_, trees)| trees);
        found.filter(|tree| tree.uid == 0 || tree.uid == uid).cloned().collect()
    }

    /// Forgets a process tree when its last process has ended.
    async fn forget_when_empty(self: Arc<Self>, tree: Weak<ProcessTree>) {
        loop {
            tokio::time::sleep(PID_UNUSED_FOR).await;
            let Some(tree) = tree.upgrade() else { return };
            let checked = tree.clone();
            if matches!(tokio::task::spawn_blocking(move || checked.has_survivors()).await, Ok(false)) {
                return self.change(|trees| trees.retain(|other| !Arc::ptr_eq(other, &tree)));
            }
        }
    }
}

/// The process trees on their way to a successor process. Their guards go with the client, in the same order.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct SavedTrees {
    in_use: bool,
    trees: Vec<(Process, Slot, u32, Reach)>,
}

impl ProcessTrees {
    pub(in crate::mount) fn save(
        &self,
        attachments: &mut Attachments,
    ) -> Result<(SavedTrees, Vec<Arc<Guard>>), HandoverError> {
        let ProcessTrees { in_use, state } = self;
        let State { trees, cache: _ } = &*state.lock();
        let (mut saved, mut guards) = (Vec::new(), Vec::new());
        for ProcessTree { guard, head, head_pidfd, uid, reach } in trees.iter().map(Arc::as_ref) {
            saved.push((*head, attachments.add_descriptor(head_pidfd)?, *uid, reach.clone()));
            guards.push(guard.clone());
        }
        Ok((SavedTrees { in_use: in_use.load(Ordering::Acquire), trees: saved }, guards))
    }

    /// Needs the context of a runtime.
    pub(in crate::mount) fn restore(
        self: &Arc<Self>,
        saved: SavedTrees,
        guards: &[Arc<Guard>],
        attachments: &Attachments,
    ) -> Result<(), HandoverError> {
        self.in_use.store(saved.in_use, Ordering::Release);
        for (index, (head, pidfd, uid, reach)) in saved.trees.into_iter().enumerate() {
            let (guard, head_pidfd) = (entry(guards, index)?.clone(), attachments.descriptor(pidfd)?);
            let tree = Arc::new(ProcessTree { guard, head, head_pidfd, uid, reach });
            tokio::spawn(self.clone().forget_when_empty(Arc::downgrade(&tree)));
            self.change(|trees| trees.push(tree));
        }
        Ok(())
    }
}

/// Whether an attribute is one of this module's.
pub(in crate::mount) fn is_guard_attribute(attribute: &[u8]) -> bool {
    attribute == GUARD || attribute == WAIT
}

impl ProcessTrees {
    /// The guards of the process behind a request, oldest first.
    pub(in crate::mount) fn guards_of(&self, request: &Request<'_>) -> Vec<Arc<Guard>> {
        if !self.in_use.load(Ordering::Acquire) {
            return Vec::new();
        }
        self.of(request.pid, request.uid).iter().map(|tree| tree.guard.clone()).collect()
    }

    /// Puts the process behind a request under its lock on a file.
    pub(in crate::mount) fn add(
        self: &Arc<Self>,
        client: &Client,
        ino: Ino,
        request: &Request<'_>,
        value: &[u8],
    ) -> Result<(), Errno> {
        if client.sharing() == Sharing::Sole {
            // The kernel keeps the locks of an exclusive mount, and they cannot be lost or broken.
            return Err(Errno::OPNOTSUPP);
        }
        let head = Process::of(request.pid).ok_or(Errno::SRCH)?;
        let reach = Reach::parse(value, head).ok_or(Errno::INVAL)?;
        let guard = client.guard(ino, &[head.pid, head.parent]).map_err(|error| errno(&error))?;
        let pid = Pid::from_raw(head.pid.cast_signed()).ok_or(Errno::SRCH)?;
        let head_pidfd = open_process(pid)?;
        let of_users = self.state.lock().trees.iter().filter(|tree| tree.uid != 0).count();
        if request.uid != 0 && of_users >= MOST_USER_TREES {
            return Err(Errno::NOSPC);
        }
        let tree = Arc::new(ProcessTree { guard, head, head_pidfd, uid: request.uid, reach });
        client.runtime().spawn(self.clone().forget_when_empty(Arc::downgrade(&tree)));
        self.in_use.store(true, Ordering::Release);
        self.change(|trees| trees.push(tree));
        Ok(())
    }

    /// Lifts the ended guards that a thread's process has set.
    pub(in crate::mount) fn lift(&self, thread: u32) -> Result<(), Errno> {
        let caller = Process::of(thread).ok_or(Errno::SRCH)?;
        self.change(|trees| trees.retain(|f| !(f.is_head(caller) && f.guard.has_ended())));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_in_use_while_its_session_has_a_process() -> std::io::Result<()> {
        use std::process::{Command, Stdio};
        let mut shell = Command::new("setsid");
        let mut leader = shell.args(["sh", "-c", "exec 3<&0; cat <&3 &"]).stdin(Stdio::piped()).spawn()?;
        let _input = leader.stdin.take();
        let pidfd = open_process(Pid::from_child(&leader))?;
        leader.wait()?;
        assert!(!lives(&pidfd) && kernel::is_pid_in_use(&pidfd, leader.id()));

        let mut alone = Command::new("true").spawn()?;
        alone.wait()?;
        assert!(!kernel::is_pid_in_use(&pidfd, alone.id()));
        Ok(())
    }

    #[test]
    fn a_process_is_followed_with_and_without_a_pidfd() -> std::io::Result<()> {
        for open in [open_process, open_in_proc] {
            let mut child = std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn()?;
            let process = open(Pid::from_child(&child))?;
            let lived = lives(&process);
            child.wait()?;
            assert!(lived && !lives(&process));
        }
        Ok(())
    }
}

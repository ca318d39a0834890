//! A command that runs only while a lock is held.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::{At, Result, Stop};
use rustix::process::{Pid, PidfdFlags, Signal};

use crate::held::{HeldLock, Tenure};
use crate::process_tree::ProcessTree;
use crate::stage::{self, Launch};

/// A running command. A watchdog thread kills it when the lock is in doubt, and so does dropping this.
#[derive(Debug)]
pub struct Supervised {
    child: Child,
    pidfd: OwnedFd,
    tree: Arc<ProcessTree>,
    /// Ends the watchdog.
    over: Stop,
    watchdog: Option<JoinHandle<()>>,
}

fn this() -> &'static Path {
    Path::new("the command")
}

/// Kills the tree as soon as the tenure ends or is in doubt.
fn watch(tenure: &Tenure, tree: &ProcessTree, child: &OwnedFd, over: &Stop) {
    while !over.is_set() {
        if !tenure.lasts(Duration::from_millis(50)) && !over.is_set() {
            // The stage may not have joined the tree yet. An error means that it has ended.
            let _ = rustix::process::pidfd_send_signal(child, Signal::KILL);
            // More than once, for processes that were forked meanwhile. The owner collects them.
            tree.signal(Signal::KILL);
            over.wait(Duration::from_millis(5));
        }
    }
}

impl Supervised {
    /// Starts a command under the guard of `held`. `prepare` sets its standard streams and environment.
    ///
    /// The command is killed when the calling thread ends.
    pub fn start(
        held: &HeldLock,
        tree: &Arc<ProcessTree>,
        launch: &Launch,
        prepare: impl FnOnce(&mut Command),
    ) -> Result<Supervised> {
        let mut command = stage::command(launch, held.path_for_children(), tree.cgroup())?;
        prepare(&mut command);
        let child = command.spawn().at("start", this())?;
        let pidfd =
            rustix::process::pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).at("watch", this())?;
        let mut started = Supervised { child, pidfd, tree: tree.clone(), over: Stop::new(), watchdog: None };
        let (tenure, tree, over) = (held.tenure().clone(), tree.clone(), started.over.clone());
        let pidfd = started.pidfd.try_clone().at("watch", this())?;
        let watchdog = move || watch(&tenure, &tree, &pidfd, &over);
        started.watchdog =
            Some(std::thread::Builder::new().name("watchdog".into()).spawn(watchdog).at("watch", this())?);
        Ok(started)
    }

    /// Becomes readable when the command's first process has ended.
    pub fn exit_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    /// How the command's first process has ended, if it has.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        self.tree.reap(Some(Pid::from_child(&self.child)));
        self.child.try_wait().at("wait for", this())
    }

    /// Sends SIGTERM to all its processes and waits for them for at most `grace`. Returns how the first one ended.
    pub fn terminate(mut self, grace: Duration) -> Result<Option<ExitStatus>> {
        let begun = Instant::now();
        self.tree.signal(Signal::TERM);
        while (self.exited()?.is_none() || !self.tree.is_empty()) && begun.elapsed() < grace {
            std::thread::sleep(Duration::from_millis(10));
        }
        self.exited()
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        let killed = self.child.kill();
        self.tree.kill();
        self.over.set();
        if self.watchdog.take().is_some_and(|watchdog| watchdog.join().is_err()) {
            tracing::error!("the watchdog has panicked");
        }
        // `ProcessTree::kill` may have collected it already.
        if let Err(error) = killed.and_then(|()| self.child.try_wait()) {
            tracing::debug!(%error, "could not collect the command");
        }
    }
}

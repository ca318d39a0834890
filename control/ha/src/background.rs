//! A thread that runs until its owner drops it.

use std::ffi::OsString;
use std::path::PathBuf;
use std::thread::JoinHandle;

use files::Stop;

/// Dropping it sets the thread's stop token and waits for the thread.
#[derive(Debug)]
pub struct Background {
    name: &'static str,
    done: Stop,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    /// Runs `work` in a thread of this name. `work` must return once its [`Stop`] is set.
    pub fn start(
        name: &'static str,
        work: impl FnOnce(&Stop) + Send + 'static,
    ) -> std::io::Result<Background> {
        let done = Stop::new();
        let token = done.clone();
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || work(&token))?;
        Ok(Background { name, done, thread: Some(thread) })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.done.set();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(thread = self.name, "a thread has panicked");
        }
    }
}

/// What the agent's threads for services and VMs need to start supervisor processes.
#[derive(Debug, Clone)]
pub struct ManagerConfig {
    /// The control directory.
    pub root: PathBuf,
    /// This host's name in the cluster.
    pub hostname: String,
    /// The agent's local directory.
    pub spool: PathBuf,
    /// The arguments of this program that come before a supervisor's name, such as its log options.
    pub supervisor_options: Vec<OsString>,
}

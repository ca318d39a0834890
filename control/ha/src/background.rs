//! A thread that runs until its owner drops it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{PathBuf, absolute};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;

use files::{At, Result, Stop};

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

impl ManagerConfig {
    /// This program as the supervisor `subcommand` of a service or a VM's run.
    pub fn supervisor(&self, subcommand: &str, subject: &str) -> Result<Command> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("brickyard").args(&self.supervisor_options).args([subcommand, subject]);
        command.arg("--root").arg(absolute(&self.root).at("find", &self.root)?);
        command.arg("--spool").arg(absolute(&self.spool).at("find", &self.spool)?);
        command.args(["--host", &self.hostname]).env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::null()).stdout(Stdio::null());
        Ok(command)
    }
}

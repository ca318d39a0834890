//! The roles of the processes that the shepherd starts.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Stdio};

use files::{At, Error, Result};
use ha::held::HeldLock;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::STAGE;
use super::guard::RunLock;
use super::rules::Interruption;
use crate::spool::Work;

const ROLE_VARIABLE: &str = "BRICKYARD_STAGE";
/// Names the run's lock file, if it has a guarded one.
pub(super) const LOCK_VARIABLE: &str = "BRICKYARD_RUN_LOCK";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    Job,
    /// The server of `qrsh -inherit` and `srun`.
    Tasks,
    /// A command of [`Grant::before`](queue::grant::Grant::before), by its place there.
    Before(usize),
    After {
        index: usize,
        job_status: i32,
    },
    Checkpoint {
        job_pid: i32,
    },
    /// Writes the cause of the job's end into its error file.
    Notice(Interruption),
}

impl Role {
    /// The role that the shepherd has given to this process.
    pub fn own() -> Option<Role> {
        serde_json::from_str(&std::env::var(ROLE_VARIABLE).ok()?).ok()
    }

    /// The administrator's command that it runs.
    pub fn hook(self, work: &Work) -> Option<&str> {
        let line = match self {
            Role::Job | Role::Tasks | Role::Notice(_) => None,
            Role::Before(index) => work.grant.before.get(index),
            Role::After { index, .. } => work.grant.after.get(index),
            Role::Checkpoint { .. } => work.grant.checkpoint.as_ref()?.command.as_ref(),
        };
        line.map(String::as_str)
    }

    /// Starts it in the run in `dir`. Its errors go to `errors`, or else to the run's log.
    pub fn start(self, dir: &Path, lock: Option<&RunLock>, errors: Option<OwnedFd>) -> Result<Pid> {
        let stage = || {
            if errors.as_ref().is_some_and(|errors| nix::unistd::dup2_stderr(errors).is_err()) {
                return 1;
            }
            ha::inherited::close();
            super::starter::main(dir, Some(self)).into()
        };
        // A run's lock has threads, and the stage inherits that lock through the command.
        let forked = if lock.is_none() { ha::fork::fork(stage).at("start a stage of", dir)? } else { None };
        if let Some(pid) = forked {
            return Ok(pid);
        }
        let mut command = self.command(dir, lock)?;
        command.stderr(errors.map_or_else(Stdio::inherit, Stdio::from));
        Ok(Pid::from_child(&command.spawn().at("start a stage of", dir)?))
    }

    /// The command that starts it: this same program, even if its file was replaced meanwhile.
    fn command(self, dir: &Path, lock: Option<&RunLock>) -> Result<Command> {
        let mut args: Vec<OsString> = std::env::args_os().skip(1).collect();
        args.pop();
        args.extend([STAGE.into(), dir.into()]);
        let role = serde_json::to_string(&self).map_err(|error| Error::Config(error.to_string()))?;
        let mut command = Command::new(Path::new("/proc/self/exe"));
        command
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .env(ROLE_VARIABLE, role)
            .env_remove(LOCK_VARIABLE);
        if let Some(lock) = lock.and_then(RunLock::held).and_then(HeldLock::path_for_children) {
            command.env(LOCK_VARIABLE, lock);
        }
        Ok(command)
    }
}

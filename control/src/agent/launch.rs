//! Starts shepherds, and detects whether one is alive.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use files::Result;
use ha::Children;
use plan::RunKey;

use crate::spool;

/// Starts shepherds, and detects whether one is alive.
pub(crate) trait Launch {
    /// Starts the supervisor of a run whose directory is `dir`.
    fn launch(&mut self, key: RunKey, dir: &Path) -> std::io::Result<()>;
    /// Does one live?
    fn lives(&mut self, key: RunKey, dir: &Path) -> Result<bool>;
}

/// Supervisors as processes.
pub(super) struct Processes {
    command: Vec<std::ffi::OsString>,
    children: Children<RunKey>,
}

impl Processes {
    /// `command` becomes a shepherd when a run's directory is appended to it.
    pub fn new(command: Vec<std::ffi::OsString>) -> Processes {
        Processes { command, children: Children::new(Duration::ZERO) }
    }

    /// Reaps the shepherds that have ended. A shepherd ends after writing its exit record, when the agent no longer polls it.
    pub fn reap(&mut self) {
        self.children.reap();
    }
}

impl Launch for Processes {
    fn launch(&mut self, key: RunKey, dir: &Path) -> std::io::Result<()> {
        let (program, args) = self.command.split_first().ok_or_else(|| {
            std::io::Error::new(std::io::ErrorKind::InvalidInput, "the supervisor's command is empty")
        })?;
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join("log"))?;
        let mut command = Command::new(program);
        command.args(args).arg(dir).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.children.start(key, &mut command)
    }

    fn lives(&mut self, key: RunKey, dir: &Path) -> Result<bool> {
        // The lock shows a shepherd that an earlier agent started.
        Ok(self.children.is_running(&key) || spool::is_locked(dir)?)
    }
}

//! Starting shepherds, and knowing whether one lives.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use files::Result;
use plan::RunKey;

use crate::spool;

/// Who starts supervisors and knows whether one lives.
pub(crate) trait Launch {
    /// Starts the supervisor of a run whose directory is `dir`.
    fn launch(&mut self, key: RunKey, dir: &Path) -> std::io::Result<()>;
    /// Does one live?
    fn lives(&mut self, key: RunKey, dir: &Path) -> Result<bool>;
}

/// Supervisors as processes.
pub(super) struct Processes {
    command: Vec<std::ffi::OsString>,
    children: BTreeMap<RunKey, Child>,
}

impl Processes {
    /// `command` becomes a shepherd when a run's directory is appended to it.
    pub fn new(command: Vec<std::ffi::OsString>) -> Processes {
        Processes { command, children: BTreeMap::new() }
    }

    /// Collects the shepherds that have ended. One ends only after it has written the exit, when nobody asks for it.
    pub fn reap(&mut self) {
        self.children.retain(|_, child| matches!(child.try_wait(), Ok(None)));
    }
}

impl Launch for Processes {
    fn launch(&mut self, key: RunKey, dir: &Path) -> std::io::Result<()> {
        let (program, args) = self.command.split_first().ok_or_else(|| {
            std::io::Error::new(std::io::ErrorKind::InvalidInput, "the supervisor's command is empty")
        })?;
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join("log"))?;
        let child = Command::new(program)
            .args(args)
            .arg(dir)
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        self.children.insert(key, child);
        Ok(())
    }

    fn lives(&mut self, key: RunKey, dir: &Path) -> Result<bool> {
        if let Some(child) = self.children.get_mut(&key) {
            match child.try_wait() {
                Ok(None) => return Ok(true),
                Ok(Some(_)) => {}
                Err(error) => tracing::warn!(%error, run = %key, "can't wait for the supervisor"),
            }
            self.children.remove(&key);
        }
        // An agent before us started it: its lock says whether it lives.
        spool::is_locked(dir)
    }
}

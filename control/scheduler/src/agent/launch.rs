//! Starts shepherds, and detects whether one is alive.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use files::Result;
use plan::RunKey;

use crate::shepherd::server;
use crate::spool;

/// Starts shepherds, and detects whether one is alive.
pub(crate) trait Launch {
    /// Starts the supervisor of a run whose directory is `dir`.
    fn launch(&mut self, key: RunKey, dir: &Path) -> std::io::Result<()>;
    /// Does one live?
    fn lives(&mut self, key: RunKey, dir: &Path) -> Result<bool>;
}

/// Supervisors as processes, which a [`server`] forks.
pub(super) struct Processes {
    command: Vec<OsString>,
    /// It is started for the first run, and again if it has ended.
    server: Option<Server>,
}

struct Server {
    process: Child,
    requests: ChildStdin,
    answers: ChildStdout,
    /// The runs for which it has not answered.
    starting: VecDeque<RunKey>,
}

impl Server {
    fn start(command: &[OsString]) -> io::Result<Server> {
        let (program, args) =
            command.split_first().ok_or_else(|| io::Error::other("the supervisor's command is empty"))?;
        let mut command = Command::new(program);
        command
            .args(args)
            .arg(server::argument())
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let (requests, answers) =
            process.stdin.take().zip(process.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let server = Server { process, requests, answers, starting: VecDeque::new() };
        rustix::io::ioctl_fionbio(&server.answers, true)?;
        Ok(server)
    }

    /// Reads its answers. False if it has ended.
    fn is_alive(&mut self) -> bool {
        loop {
            match self.answers.read(&mut [0; 256]) {
                Ok(0) => return false,
                Ok(count) => _ = self.starting.drain(..count.min(self.starting.len())),
                Err(error) => {
                    return matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
                }
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            tracing::warn!(%error, "the server of shepherds may still run");
        }
    }
}

impl Processes {
    /// `command` becomes the server when its argument is appended to it.
    pub fn new(command: Vec<OsString>) -> Processes {
        Processes { command, server: None }
    }

    /// Reaps a server that has ended.
    pub fn reap(&mut self) {
        self.server.take_if(|server| !server.is_alive());
    }
}

impl Launch for Processes {
    fn launch(&mut self, key: RunKey, dir: &Path) -> io::Result<()> {
        self.reap();
        let server = self.server.take().map_or_else(|| Server::start(&self.command), Ok)?;
        let server = self.server.insert(server);
        server.requests.write_all(&[dir.as_os_str().as_bytes(), b"\0"].concat())?;
        server.starting.push_back(key);
        Ok(())
    }

    fn lives(&mut self, key: RunKey, dir: &Path) -> Result<bool> {
        self.reap();
        Ok(self.server.as_ref().is_some_and(|server| server.starting.contains(&key))
            || spool::is_locked(dir)?)
    }
}

//! Reads the events that `brickyard watch` prints.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cluster::binary;
use crate::{figure, still};

/// The longest wait for one event.
const LIMIT: Duration = Duration::from_secs(30);

/// A running `brickyard watch`. Dropping it kills the process.
#[derive(Debug)]
pub struct Watch {
    child: Child,
    lines: std::sync::mpsc::Receiver<String>,
}

impl Watch {
    /// Watches `dir`, with `more` arguments.
    pub fn start(dir: &Path, more: &[&str]) -> Result<Watch> {
        let mut command = Command::new(binary()?);
        command.arg("watch").args(more).arg(dir).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().context("no output")?;
        let (sender, lines) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                // The receiver may have been dropped.
                let _ = sender.send(line);
            }
        });
        Ok(Watch { child, lines })
    }

    /// Waits for the next event.
    pub fn next(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.lines.recv_timeout(LIMIT)?)?)
    }

    /// Consumes an event if one arrives within a moment, and returns whether one did.
    pub fn try_next(&self) -> Result<bool> {
        Ok(self.lines.recv_timeout(Duration::from_millis(200)).is_ok())
    }

    /// Waits until the process ends by itself.
    pub fn wait(mut self) -> Result<ExitStatus> {
        Ok(self.child.wait()?)
    }

    /// Ends the process with a signal, and returns the unread events.
    pub fn end(mut self, signal: Signal) -> Result<Vec<Value>> {
        kill_process(Pid::from_raw(self.child.id() as i32).context("no process")?, signal)?;
        let begun = Instant::now();
        let status = self.child.wait()?;
        ensure!(status.code() == Some(0), "{signal:?}: {status}");
        let took = still::waited(begun);
        figure::timed("exit of `brickyard watch` after a signal", took)?;
        self.lines.iter().map(|line| Ok(serde_json::from_str(&line)?)).collect()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

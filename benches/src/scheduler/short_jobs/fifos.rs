//! Two FIFOs on the local disk, through which jobs and the benchmark wake each other without a poll.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use anyhow::{Context, Result};
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::scheduler::made_up::STEP_WITHIN;

/// A job writes a line here to show that it runs.
pub const SIGNS: &str = "/srv/tmp/signs";
/// A job that reads a line here keeps its slot until [`Fifos::open_gate`].
pub const GATE: &str = "/srv/tmp/gate";

pub struct Fifos {
    signs: Receiver<std::io::Result<Instant>>,
    gate: File,
}

/// Opens both ends, so that no job waits in its `open`.
fn create(path: &str) -> Result<File> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).with_context(|| format!("cannot create {path}"))?;
    Ok(File::options().read(true).write(true).open(path)?)
}

impl Fifos {
    pub fn create() -> Result<Fifos> {
        let lines = BufReader::new(create(SIGNS)?).lines();
        let (sender, signs) = channel();
        std::thread::spawn(move || {
            lines.map(|line| line.map(|_| Instant::now())).try_for_each(|sign| sender.send(sign))
        });
        Ok(Fifos { signs, gate: create(GATE)? })
    }

    /// Waits until so many jobs have run, and returns the time of the last.
    pub fn await_signs(&self, jobs: usize) -> Result<Instant> {
        let mut last = Instant::now();
        for _ in 0..jobs {
            last = self.signs.recv_timeout(STEP_WITHIN).context("a job has not run")??;
        }
        Ok(last)
    }

    pub fn open_gate(&mut self, jobs: usize) -> Result<()> {
        Ok(self.gate.write_all(&b"\n".repeat(jobs))?)
    }
}

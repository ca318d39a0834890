//! The scheduler beside Grid Engine, and with large queues: planning passes, `qstat`, Slurm's commands, and the master's memory.

mod monitoring;
mod mpi;
mod peers;
mod slurm;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use rustix::process::{Pid, Signal};
use scheduler::synthetic;
use serde::de::DeserializeOwned;

use crate::measure::{median_of, memory_mib, ms, output_of};

const SAMPLES: u64 = 11;
const MASTER_WITHIN: Duration = Duration::from_secs(120);

/// Measures the scheduler beside Grid Engine and Slurm, with large queues, and its monitoring
#[derive(Debug, Args)]
pub struct Options {
    /// The `brickyard` program
    #[arg(long)]
    program: PathBuf,
    /// An empty directory for a cluster and its mount
    #[arg(long)]
    dir: PathBuf,
    /// Measure the agent's metrics and the dashboard instead
    #[arg(long)]
    monitoring: bool,
    /// Measure only Slurm's commands
    #[arg(long)]
    slurm: bool,
    /// Compare only the start of MPI programs
    #[arg(long, requires = "compare")]
    mpi: bool,
    /// Compare with Grid Engine and Slurm first, with the scripts in this directory (tests/schedulers); needs root
    #[arg(long, value_name = "DIR")]
    compare: Option<PathBuf>,
    /// The jobs that wait in that comparison; a tenth of them make each rate
    #[arg(long, default_value_t = 10_000)]
    waiting: usize,
    /// Measure only this scheduler of the comparison, on its made-up host
    #[arg(long, hide = true)]
    side: Option<peers::Side>,
    /// Measure only this scheduler's start of MPI programs, on its made-up hosts
    #[arg(long, hide = true)]
    mpi_side: Option<mpi::Side>,
}

/// A role of the program. It is stopped in good order when this is dropped.
struct Role(Child);

impl Role {
    fn peak_mib(&self) -> Result<f64> {
        memory_mib(self.0.id(), "VmHWM")
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        let stopped = rustix::process::kill_process(Pid::from_child(&self.0), Signal::TERM);
        if let Err(error) = stopped.map_err(Into::into).and_then(|()| self.0.wait()) {
            eprintln!("process {} may still run: {error}", self.0.id());
        }
    }
}

impl Options {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(args).env("BRICKYARD_LOG", "warn").stdin(Stdio::null());
        command
    }

    /// Starts a cluster without a scheduler in `dir`, with more options of `up`.
    fn mount_with(&self, dir: &Path, more: &[&str]) -> Result<(Role, PathBuf)> {
        let mount = dir.join("mnt");
        std::fs::create_dir_all(&mount)?;
        let mut up = self.command(&["up", "--shared", "--no-scheduler", "--bricks", "2"]);
        let mut up = Role(
            up.args(more)
                .arg("--data")
                .arg(dir.join("data"))
                .arg("--mount")
                .arg(&mount)
                .stdout(Stdio::piped())
                .spawn()?,
        );
        let mut line = String::new();
        BufReader::new(up.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        ensure!(line.starts_with("ready: "), "the cluster has not started");
        Ok((up, mount))
    }

    fn start_master(&self, root: &Path) -> Result<Role> {
        Ok(Role(self.command(&["master", "--root"]).arg(root).stdout(Stdio::null()).spawn()?))
    }

    fn start_agent(&self, more: &[&str], root: &Path, spool: &Path) -> Result<Role> {
        let mut agent = self.command(&["agent"]);
        agent.args(more).arg("--root").arg(root).arg("--spool").arg(spool);
        Ok(Role(agent.stdout(Stdio::null()).spawn()?))
    }

    /// The median milliseconds of a command, and the lines that it prints.
    fn time(&self, root: &Path, args: &[&str]) -> Result<(f64, usize)> {
        let mut lines = 0;
        let time = median_of(SAMPLES, |_| {
            let begun = Instant::now();
            let output = self.command(args).env("BRICKYARD_ROOT", root).output()?;
            let took = begun.elapsed();
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            lines = output.stdout.iter().filter(|byte| **byte == b'\n').count();
            Ok(ms(took))
        })?;
        Ok((time, lines))
    }

    /// The master's peak memory in MiB, once it has loaded the queue and written it again.
    fn master_memory(&self, root: &Path) -> Result<f64> {
        let snapshot = || std::fs::metadata(root.join("jobs/state")).and_then(|state| state.modified());
        let (before, begun) = (snapshot()?, Instant::now());
        let master = self.start_master(root)?;
        output_of(self.command(&["qhold", "-u", "user?"]).env("BRICKYARD_ROOT", root))?;
        while snapshot()? == before {
            ensure!(begun.elapsed() < MASTER_WITHIN, "the master writes no snapshot");
            std::thread::sleep(Duration::from_millis(100));
        }
        master.peak_mib()
    }
}

fn control_directory(root: PathBuf, jobs: u64) -> Result<PathBuf> {
    scheduler::init(&root)?;
    std::fs::write(root.join("config/scheduler.toml"), "functional_tickets = 10000\n")?;
    synthetic::fill(&root, jobs)?;
    Ok(root)
}

fn report(value: f64, unit: &str, what: &str) {
    println!("{value:9.1} {unit:<4} {what}");
}

/// Runs this command line again on the made-up hosts of a script in `tests/schedulers`, and returns the figures that it prints.
/// `side` is the option that selects a scheduler there.
fn on_made_up_hosts<T: DeserializeOwned>(script: &Path, slots: &str, side: &str) -> Result<T> {
    let mut command = Command::new(script);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).arg(side);
    let output = command.env("SLOTS", slots).stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the measurement with {side} has failed");
    Ok(serde_json::from_slice(&output.stdout)?)
}

pub fn run(options: &Options) -> Result<()> {
    if let Some(side) = options.side {
        return peers::measure(options, side);
    }
    if let Some(side) = options.mpi_side {
        return mpi::measure(options, side);
    }
    if let Some(scripts) = &options.compare {
        mpi::compare(options, scripts)?;
        if options.mpi {
            return Ok(());
        }
        peers::compare(options, scripts)?;
    }
    let (_up, mount) = options.mount_with(&options.dir, &[])?;
    if options.monitoring {
        return monitoring::agent(options, &mount).and_then(|()| monitoring::dashboard(options, &mount));
    }
    slurm::measure(options, &mount)?;
    if options.slurm {
        return Ok(());
    }
    let root = control_directory(mount.join("small"), 10_000)?;
    let passes = synthetic::time_passes(&root, 10_000, 500)?;
    for (what, time) in
        [("idle", passes.first()), ("full", passes.last()), ("worst case of filling", passes.iter().max())]
    {
        report(
            ms(*time.context("no pass")?),
            "ms",
            &format!("one planning pass, 10,000 jobs, 500 hosts: {what}"),
        );
    }
    for user in ["*", "user1"] {
        let (time, lines) = options.time(&root, &["qstat", "-u", user])?;
        report(time, "ms", &format!("qstat -u '{user}' with 10,000 jobs waiting, {lines} lines"));
    }
    let memory = options.master_memory(&control_directory(mount.join("large"), 100_000)?)?;
    report(memory, "MiB", "peak memory of the master with 100,000 jobs waiting");
    Ok(())
}

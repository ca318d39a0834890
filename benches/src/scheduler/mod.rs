//! The scheduler beside its peers, and with large queues: the job commands, planning passes, and the master's memory.

mod job_commands;
mod made_up;
mod monitoring;
mod mpi;
mod short_jobs;

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use rustix::process::{Pid, Signal};
use scheduler::synthetic;

use crate::measure::{median_of, memory_mib, ms, output_of};

const SAMPLES: u64 = 11;
const MASTER_WITHIN: Duration = Duration::from_secs(120);

/// Measures the scheduler beside Slurm, Grid Engine and HyperQueue, with large queues, and its monitoring
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub struct Options {
    /// The `brickyard` program, with `libdrmaa.so` beside it
    #[arg(long)]
    program: PathBuf,
    /// An empty directory for a cluster and its mount
    #[arg(long)]
    dir: PathBuf,
    /// Measure the agent's metrics and the dashboard instead
    #[arg(long)]
    monitoring: bool,
    /// The scripts that make the hosts for short jobs, job commands and MPI (tests/schedulers); they need root
    #[arg(long, value_name = "DIR")]
    scripts: Option<PathBuf>,
    /// A Python environment with the packages of benches/scheduler.txt, for DRMAA and HyperQueue
    #[arg(long, value_name = "DIR")]
    python: Option<PathBuf>,
    /// Print only the table of short jobs
    #[arg(long)]
    short_jobs: bool,
    /// Print only these columns of the table of short jobs
    #[arg(long, value_name = "COLUMN,...", value_delimiter = ',')]
    only: Vec<short_jobs::Column>,
    /// Print only these rows of the table of short jobs
    #[arg(long, value_name = "ROW,...", value_delimiter = ',')]
    rows: Vec<short_jobs::Row>,
    /// Print only the table of job commands
    #[arg(long)]
    commands: bool,
    /// Print only the job commands that contain one of these texts
    #[arg(long, value_name = "TEXT,...", value_delimiter = ',')]
    matching: Vec<String>,
    /// The jobs that wait in each column of the table of job commands
    #[arg(long, value_name = "JOBS,...", value_delimiter = ',', default_value = "100,100000")]
    waiting: Vec<u64>,
    /// Multiply the counts of short jobs, and the lines of the accounting, by this factor
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    scale: f64,
    /// Compare only the start of MPI programs
    #[arg(long)]
    mpi: bool,
    /// Measure only this column of short jobs, on its made-up host
    #[arg(long, hide = true)]
    column: Option<short_jobs::Column>,
    /// Measure only the job commands with so many waiting jobs, on their made-up host
    #[arg(long, hide = true)]
    queue: Option<u64>,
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
    /// A count after `--scale`. It is at least 1.
    fn scaled(&self, count: usize) -> usize {
        ((count as f64 * self.scale).round() as usize).max(1)
    }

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

/// The word that selects a value on the command line.
fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

pub fn run(options: &Options) -> Result<()> {
    if let Some(column) = options.column {
        return short_jobs::measure(options, column);
    }
    if let Some(waiting) = options.queue {
        return job_commands::measure(options, waiting);
    }
    if let Some(side) = options.mpi_side {
        return mpi::measure(options, side);
    }
    if options.monitoring {
        let (_up, mount) = options.mount_with(&options.dir, &[])?;
        return monitoring::agent(options, &mount).and_then(|()| monitoring::dashboard(options, &mount));
    }
    let scripts = options.scripts.as_ref().context("give --scripts, or use ./dev bench scheduler")?;
    let has_short_jobs = options.short_jobs || !options.only.is_empty() || !options.rows.is_empty();
    let has_commands = options.commands || !options.matching.is_empty();
    let has_all = !(has_short_jobs || has_commands || options.mpi);
    if has_all || has_short_jobs {
        short_jobs::compare(options, scripts)?;
    }
    if has_all || has_commands {
        job_commands::compare(options, scripts)?;
    }
    if has_all || options.mpi {
        mpi::compare(options, scripts)?;
    }
    if has_all { large_queues(options) } else { Ok(()) }
}

fn large_queues(options: &Options) -> Result<()> {
    let (_up, mount) = options.mount_with(&options.dir, &[])?;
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

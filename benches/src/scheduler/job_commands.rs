//! The time of each job command with a short and a long queue, after a year of accounting.
//!
//! Each queue gets a made-up host of `brickyard setup`, where this program runs again with `--queue`. Made-up jobs need a
//! control directory that no master has used, so the mount gets a second one, with its own master and agent.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use scheduler::synthetic;

use super::Options;
use super::made_up::{self, UID, USER, user_command, wait_until};
use crate::measure::{median_ms, output_of};

/// The script `site` has its mount at this directory's parent.
const ROOT: &str = "/srv/cluster/busy";
const ENDED_JOBS: usize = 1_000_000;
const SAMPLES: usize = 5;
/// A command gets no further sample after this time.
const SAMPLING_MAX: Duration = Duration::from_secs(3);

/// The commands, in the order in which they run. [`Jobs::fill_in`] replaces the words in capitals.
const LINES: &[&str] = &[
    "squeue",
    "squeue --me",
    "squeue -u user1",
    "squeue -j SLURM_JOB",
    "squeue --start -j SLURM_JOB",
    "sacct",
    "sacct -j RECENT",
    "sacct -j OLD",
    "sacct -j SLURM_JOB",
    "sacct -S now-30days",
    "seff RECENT",
    "seff OLD",
    "sstat -a -j RUNNING",
    "sinfo",
    "sprio",
    "sprio -j SLURM_JOB",
    "sshare",
    "sreport cluster utilization",
    "sreport user top start=now-30days",
    "sacctmgr show associations",
    "scontrol show job SLURM_JOB",
    "scontrol show node node1",
    "scontrol show partition",
    "scontrol hold SLURM_JOB",
    "scontrol release SLURM_JOB",
    "scontrol update JobId=SLURM_JOB TimeLimit=30",
    "srun --jobid=RUNNING --overlap true",
    "sbatch job.sh",
    "sbatch --dependency=afterok:SLURM_JOB job.sh",
    "sbatch --dependency=afterok:RECENT job.sh",
    "scancel SLURM_JOB",
    "qstat",
    "qstat -u *",
    "qstat -f",
    "qstat -g c",
    "qstat -j QSUB_JOB",
    "qacct",
    "qacct -o ada -d 30",
    "qacct -j RECENT",
    "qacct -j OLD",
    "qhost",
    "qselect",
    "qquota",
    "qconf -sq all.q",
    "qhold QSUB_JOB",
    "qrls QSUB_JOB",
    "qalter -l h_rt=1800 QSUB_JOB",
    "qresub QSUB_JOB",
    "qsub job.sh",
    "qsub -hold_jid QSUB_JOB job.sh",
    "qdel QSUB_JOB",
];

/// The jobs that the commands name.
struct Jobs {
    /// The first and the last job of the accounting.
    old: u64,
    recent: u64,
    /// The job that keeps the host's only slot.
    running: String,
    /// Each sample has its own waiting jobs, because a command may change or delete them.
    of_sbatch: Vec<String>,
    of_qsub: Vec<String>,
}

impl Jobs {
    fn fill_in(&self, line: &str, sample: usize) -> String {
        line.replace("OLD", &self.old.to_string())
            .replace("RECENT", &self.recent.to_string())
            .replace("RUNNING", &self.running)
            .replace("SLURM_JOB", &self.of_sbatch[sample])
            .replace("QSUB_JOB", &self.of_qsub[sample])
    }

    /// The median milliseconds of a command, and the lines that it prints.
    fn time(&self, line: &str) -> Result<(f64, usize)> {
        let begun = Instant::now();
        let mut times = Vec::new();
        let mut printed = String::new();
        while times.len() < SAMPLES && begun.elapsed() < SAMPLING_MAX {
            let mut command = command(&self.fill_in(line, times.len()))?;
            let started = Instant::now();
            printed = output_of(&mut command)?;
            times.push(started.elapsed());
        }
        Ok((median_ms(&times), printed.lines().count()))
    }
}

fn command(line: &str) -> Result<Command> {
    let mut command = user_command(line)?;
    command.env("BRICKYARD_ROOT", ROOT);
    Ok(command)
}

fn run(line: &str) -> Result<String> {
    Ok(output_of(&mut command(line)?)?.trim().to_owned())
}

fn chosen_lines(options: &Options) -> impl Iterator<Item = &'static str> {
    let is_chosen = |line: &&str| options.matching.iter().any(|text| line.contains(text));
    LINES.iter().copied().filter(move |line| options.matching.is_empty() || is_chosen(line))
}

/// Submits the user's jobs while no agent runs.
fn submit_jobs(ended: u64) -> Result<Jobs> {
    std::fs::write("job.sh", "#!/bin/sh\nsleep infinity\n")?;
    let several = |line| (0..SAMPLES).map(|_| run(line)).collect::<Result<_>>();
    Ok(Jobs {
        old: 1,
        recent: ended,
        running: run("sbatch --parsable job.sh")?,
        of_sbatch: several("sbatch --parsable job.sh")?,
        of_qsub: several("qsub -terse job.sh")?,
    })
}

fn time_lines(options: &Options, jobs: &Jobs, waiting: u64) -> Result<Vec<f64>> {
    let measure = |line| {
        let (time, lines) = jobs.time(line)?;
        eprintln!("{waiting} jobs, {line}: {time:.1} ms, {lines} lines");
        Ok(time)
    };
    chosen_lines(options).map(measure).collect()
}

/// Measures the commands with one queue on the made-up host, and prints their times as JSON.
pub fn measure(options: &Options, waiting: u64) -> Result<()> {
    let root = Path::new(ROOT);
    let ended = options.scaled(ENDED_JOBS) as u64;
    scheduler::init(root)?;
    synthetic::fill_after_a_year(root, ended, waiting, (UID, USER))?;
    let _master = options.start_master(root)?;
    wait_until("the master is active", || Ok(root.join("master/active").exists()))?;
    let jobs = made_up::as_user(|| submit_jobs(ended))?;
    // The made-up jobs have no scripts, so the user's job must get the slot before any of them.
    run(&format!("qalter -p 1024 {}", jobs.running))?;
    let _agent = options.start_agent(&["--slots", "1"], root, Path::new("/var/spool/busy"))?;
    wait_until("the job runs", || Ok(run("squeue -h -t running -o %i")? == jobs.running))?;
    let times = made_up::as_user(|| time_lines(options, &jobs, waiting));
    let left = run("squeue -h -t pending -o %i")?.lines().count();
    run("qmod -d all.q")?;
    run(&format!("scancel {}", jobs.running))?;
    wait_until("the job ends", || Ok(run("squeue -h -t running,completing")?.is_empty()))?;
    ensure!(left as u64 >= waiting, "only {left} jobs still waited");
    println!("{}", serde_json::to_string(&times?)?);
    Ok(())
}

/// Measures the queues one after the other, and prints the table. `scripts` is `tests/schedulers`.
pub fn compare(options: &Options, scripts: &Path) -> Result<()> {
    chosen_lines(options).next().context("no command matches")?;
    let measure =
        |waiting| made_up::on_hosts(options, &scripts.join("site"), 1, &format!("--queue={waiting}"));
    let columns: Vec<Vec<f64>> = options.waiting.iter().map(measure).collect::<Result<_>>()?;
    let heading = String::from_iter(options.waiting.iter().map(|jobs| format!("{jobs:12}")));
    println!("{heading}  jobs wait, and {} have ended in a year", options.scaled(ENDED_JOBS));
    for (row, line) in chosen_lines(options).enumerate() {
        let cells = String::from_iter(columns.iter().map(|times| format!("{:12.1}", times[row])));
        println!("{cells}  ms for {line}");
    }
    Ok(())
}

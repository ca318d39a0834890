//! Slurm's commands: `squeue` with a long queue, `sbatch` beside `qsub`, and `srun` inside a job.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use scheduler::synthetic;

use super::{Options, SAMPLES, report};
use crate::measure::median;

const WAITING: u64 = 10_000;

fn listings(options: &Options, root: &Path) -> Result<()> {
    scheduler::init(root)?;
    synthetic::fill_as_sbatch(root, WAITING)?;
    for (words, rows) in [
        (&["squeue", "-h"][..], WAITING),
        (&["squeue", "-h", "-t", "all", "-o", "%i %t"][..], WAITING),
        (&["squeue", "-h", "-j", "5000"][..], 1),
        (&["sacct", "-nXP", "-j", "5000"][..], 1),
        (&["qstat", "-u", "*"][..], WAITING + 2),
    ] {
        let (time, lines) = options.time(root, words)?;
        ensure!(lines as u64 == rows, "{words:?} prints {lines} lines");
        report(time, "ms", &format!("{} with 10,000 jobs of sbatch waiting", words.join(" ")));
    }
    Ok(())
}

/// The median time of `srun true`, as a job's script measures it.
fn srun_ms(options: &Options, root: &Path, dir: &Path) -> Result<f64> {
    let (script, times) = (dir.join("srun.sh"), dir.join("srun.out"));
    let once = "begun=${EPOCHREALTIME/[.,]/}; srun true; echo $((${EPOCHREALTIME/[.,]/} - begun))\n";
    std::fs::write(&script, format!("#!/bin/bash -e\n{}", once.repeat(SAMPLES as usize)))?;
    let mut sbatch = options.command(&["sbatch", "--wait", "--quiet", "--output"]);
    let status = sbatch.args([&times, &script]).env("BRICKYARD_ROOT", root).status()?;
    let text = std::fs::read_to_string(times)?;
    ensure!(status.success(), "the job has failed: {text}");
    let micros = text.lines().map(str::parse).collect::<Result<Vec<f64>, _>>().context(text.clone())?;
    ensure!(micros.len() == SAMPLES as usize, "the job has printed {text:?}");
    Ok(median(&micros) / 1e3)
}

/// Prints the figures. It makes two control directories in `mount`.
pub fn measure(options: &Options, mount: &Path) -> Result<()> {
    listings(options, &mount.join("slurm-waiting"))?;
    let (root, dir) = (mount.join("slurm-running"), std::path::absolute(&options.dir)?);
    scheduler::init(&root)?;
    let _master = options.start_master(&root)?;
    let _agent = options.start_agent(&["--slots", "4"], &root, &dir.join("slurm-spool"))?;
    report(srun_ms(options, &root, &dir)?, "ms", "srun true inside a job");
    for words in [&["qsub", "-h", "-b", "y", "true"][..], &["sbatch", "-H", "--wrap", "true"][..]] {
        report(options.time(&root, words)?.0, "ms", &words.join(" "));
    }
    Ok(())
}

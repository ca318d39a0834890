//! Slurm's commands: `squeue` with a long queue, `sbatch` beside `qsub`, and `srun` inside a job.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use control::synthetic;

use crate::{Options, Role, SAMPLES, report};

const WAITING: u64 = 10_000;

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn listings(options: &Options, root: &Path) -> Result<()> {
    control::init(root)?;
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
        report(ms(time), "ms", &format!("{} with 10,000 jobs of sbatch waiting", words.join(" ")));
    }
    Ok(())
}

/// The median time of `srun true`, as a job's script measures it.
fn srun_ms(options: &Options, root: &Path, dir: &Path) -> Result<f64> {
    let (script, times) = (dir.join("srun.sh"), dir.join("srun.out"));
    let once = "begun=${EPOCHREALTIME/[.,]/}; srun true; echo $((${EPOCHREALTIME/[.,]/} - begun))\n";
    std::fs::write(&script, format!("#!/bin/bash -e\n{}", once.repeat(SAMPLES)))?;
    let mut sbatch = options.command(&["sbatch", "--wait", "--quiet", "--output"]);
    let status = sbatch.args([&times, &script]).env("BRICKYARD_ROOT", root).status()?;
    let text = std::fs::read_to_string(times)?;
    ensure!(status.success(), "the job has failed: {text}");
    let mut micros = text.lines().map(str::parse).collect::<Result<Vec<u64>, _>>().context(text.clone())?;
    ensure!(micros.len() == SAMPLES, "the job has printed {text:?}");
    micros.sort_unstable();
    Ok(micros[SAMPLES / 2] as f64 / 1e3)
}

/// Prints the figures. It makes two control directories in `mount`.
pub fn measure(options: &Options, mount: &Path) -> Result<()> {
    listings(options, &mount.join("slurm-waiting"))?;
    let (root, dir) = (mount.join("slurm-running"), std::path::absolute(&options.dir)?);
    control::init(&root)?;
    let _master = Role(options.command(&["master", "--root"]).arg(&root).stdout(Stdio::null()).spawn()?);
    let mut agent = options.command(&["agent", "--slots", "4", "--root"]);
    let _agent =
        Role(agent.arg(&root).arg("--spool").arg(dir.join("slurm-spool")).stdout(Stdio::null()).spawn()?);
    report(srun_ms(options, &root, &dir)?, "ms", "srun true inside a job");
    for words in [&["qsub", "-h", "-b", "y", "true"][..], &["sbatch", "-H", "--wrap", "true"][..]] {
        report(ms(options.time(&root, words)?.0), "ms", &words.join(" "));
    }
    Ok(())
}

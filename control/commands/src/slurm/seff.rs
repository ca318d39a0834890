//! `seff`: how much of its CPUs and memory a job has used. The lines are those of Slurm's script, which tools parse.
//! The lines about the filesystem follow them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use plan::slurm::State;
use queue::accounting::Wanted;
use queue::{heartbeat, usage};

use super::listing::Arguments;
use super::listing::efficiency::Efficiency;
use super::listing::forms::{Units, long_duration};
use super::listing::jobs::{JobRow, Listing, Selection, Stage};
use super::listing::steps::StepReader;
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};

const HELP: &str = "\
usage: seff JOB

Shows how much of its CPUs, memory and GPUs a job has used. JOB can be a task, such as 12_3. An array shows each task.
The figures of a job that runs are up to 30 seconds old. A job that has ended also shows its use of the filesystem,
and whether it spent its time on tiny reads, flushes or polling.

  -h, --help     this text
  -v, --version  the version
";

/// A job below both of these has no lines about the filesystem.
const SHOWN_OPERATIONS_MIN: u64 = 100;
const SHOWN_BYTES_MIN: u64 = 1 << 20;

const OPTIONS: [Known; 2] = [("help", Some('h'), Takes::Nothing), ("version", Some('v'), Takes::Nothing)];

/// Runs `seff` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("seff", args, HELP, seff)
}

/// Such as `1.50 GB`.
fn size(bytes: u64) -> String {
    let units = [(50, 'P'), (40, 'T'), (30, 'G'), (20, 'M')];
    let larger = units.into_iter().find(|(shift, _)| bytes >> shift > 0);
    let (shift, unit) = larger.unwrap_or(if bytes == 0 { (20, 'M') } else { (10, 'K') });
    format!("{:.2} {unit}B", bytes as f64 / (1u64 << shift) as f64)
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.2}%", if whole == 0 { 0.0 } else { part as f64 * 100.0 / whole as f64 })
}

fn write_job(out: &mut Output, row: &JobRow<'_>) -> Result<(), Failure> {
    writeln!(out, "Job ID: {}", row.raw_id())?;
    if row.tasks.is_some() {
        writeln!(out, "Array Job ID: {}", row.id_text())?;
    }
    writeln!(out, "Cluster: {}", row.listing.view.settings.cluster_name())?;
    writeln!(out, "User/Group: {}/{}", row.owner, row.group)?;
    match row.stage {
        Stage::Ended(state) => {
            let code = if row.stage.is_imposed() || state == State::OutOfMemory { 0 } else { row.exit().0 };
            writeln!(out, "State: {} (exit code {code})", state.name())?;
        }
        Stage::Completing => writeln!(out, "State: {}", Stage::Running.name())?,
        stage => writeln!(out, "State: {}", stage.name())?,
    }
    if row.cpus == 1 {
        writeln!(out, "Cores: 1")?;
    } else {
        writeln!(out, "Nodes: {}\nCores per node: {}", row.nodes, row.cpus / row.nodes.max(1))?;
    }
    Ok(())
}

/// The utilization of the GPUs of a job that runs.
fn present_gpu_busy(row: &JobRow<'_>) -> Result<Option<f64>, Failure> {
    let Some(run) = row.run.filter(|_| row.gpus > 0) else { return Ok(None) };
    let view = &row.listing.view;
    let statuses = run.hosts().map(|host| Ok((host, heartbeat::read(&view.layout, host)?)));
    let statuses = statuses.collect::<files::Result<BTreeMap<_, _>>>()?;
    Ok(usage::gpu_busy(&view.settings, run, |host| statuses.get(host)?.as_ref()))
}

fn write_usage(out: &mut Output, row: &JobRow<'_>, usage: &Efficiency) -> Result<(), Failure> {
    let Efficiency { cpu_s, core_s, memory_bytes: used, requested_bytes: requested, .. } = *usage;
    writeln!(out, "CPU Utilized: {}", long_duration(cpu_s))?;
    writeln!(out, "CPU Efficiency: {} of {} core-walltime", percent(cpu_s, core_s), long_duration(core_s))?;
    writeln!(out, "Job Wall-clock time: {}", long_duration(row.elapsed_s()))?;

    let efficiency = format!("Memory Efficiency: {} of {}", percent(used, requested), size(requested));
    if !usage.is_memory_estimated {
        writeln!(out, "Memory Utilized: {}\n{efficiency}", size(used))?;
    } else {
        let (each, is_per_host) = row.memory.unwrap_or((0, true));
        let unit = if is_per_host { "node" } else { "core" };
        writeln!(out, "Memory Utilized: {} (estimated maximum)", size(used))?;
        writeln!(out, "{efficiency} ({}/{unit})", size(each))?;
    }
    let gpu_time = long_duration(row.elapsed_s().saturating_mul(row.gpus));
    match (usage.gpu_busy, present_gpu_busy(row)?) {
        (Some(busy), _) => writeln!(out, "GPU Efficiency: {busy}.00% of {gpu_time} GPU-walltime")?,
        (None, Some(busy)) => writeln!(out, "GPU Efficiency: {busy:.2}% at present")?,
        (None, None) => {}
    }
    if row.ended_s.is_none() {
        writeln!(out, "WARNING: Efficiency statistics may be misleading for RUNNING jobs.")?;
    }
    write_filesystem(out, usage)
}

fn write_filesystem(out: &mut Output, usage: &Efficiency) -> Result<(), Failure> {
    let fs = usage.fs.unwrap_or_default();
    if fs.operations() < SHOWN_OPERATIONS_MIN && fs.read_bytes.max(fs.written_bytes) < SHOWN_BYTES_MIN {
        return Ok(());
    }
    writeln!(out, "Filesystem Read: {} in {} requests", size(fs.read_bytes), fs.reads)?;
    writeln!(out, "Filesystem Written: {} in {} requests", size(fs.written_bytes), fs.writes)?;
    writeln!(out, "Filesystem Metadata Operations: {}", fs.metadata_ops)?;
    writeln!(out, "Filesystem Flushes: {}", fs.flushes)?;
    writeln!(out, "Filesystem Waiting Time: {}", long_duration(fs.wait_s().round() as u64))?;
    for finding in &usage.findings {
        writeln!(out, "Advice: {finding}")?;
    }
    Ok(())
}

fn seff(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &[], args)?;
    let word = match &asked.words[..] {
        _ if asked.has("help") => return Ok(out.write_all(HELP.as_bytes())?),
        _ if asked.has("version") => return Ok(writeln!(out, "{}", super::VERSION)?),
        [word] => word,
        _ => return Err(Failure::new("give one job (seff --help says more)")),
    };
    let words = Selection::words(&[word])?;
    if words.is_empty() || words.iter().any(|word| word.step.is_some()) {
        return Err(Failure::new(format!("Invalid job id: {word}")));
    }
    let view = asked.view()?;
    let jobs = Selection::new(&words, &view, 0)?;
    let wanted = Wanted { jobs: jobs.ids().collect(), ..Wanted::default() };
    let listing = Listing::new(view, Some(&wanted), Units::Fitting)?;
    let rows = listing.rows(&jobs, false);
    if rows.is_empty() {
        return Err(Failure::verbatim("Job not found.", 2));
    }
    let mut reader = StepReader::with_live_usage(&listing);
    for (place, row) in rows.iter().enumerate() {
        if place > 0 {
            writeln!(out)?;
        }
        write_job(out, row)?;
        match row.stage {
            Stage::Pending => writeln!(out, "Efficiency not available for jobs in the PENDING state.")?,
            _ => write_usage(out, row, &Efficiency::of(row, &mut reader)?)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_shares_have_two_decimals() {
        assert_eq!([0, 2048, 100 << 20, 3 << 29].map(size), ["0.00 MB", "2.00 KB", "100.00 MB", "1.50 GB"]);
        assert_eq!([percent(1, 3), percent(5, 0)], ["33.33%", "0.00%"]);
    }
}

//! `brickyard import-slurm`.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use commands::{ImportReport, SlurmFiles};

use crate::connect::control_directory::ControlOptions;
use crate::term::show::counted;

/// The options of `brickyard import-slurm`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Slurm's main configuration file
    #[arg(value_name = "SLURM_CONF")]
    conf: PathBuf,
    /// The generic resources of the nodes [default: gres.conf beside SLURM_CONF, if it exists]
    #[arg(long, value_name = "FILE")]
    gres: Option<PathBuf>,
    /// The cgroup settings [default: cgroup.conf beside SLURM_CONF, if it exists]
    #[arg(long, value_name = "FILE")]
    cgroup: Option<PathBuf>,
    /// Accounts and users, as `sacctmgr dump CLUSTER file=FILE` writes them
    #[arg(long, value_name = "FILE")]
    accounts: Option<PathBuf>,
    /// The output of `sacctmgr -P show qos`
    #[arg(long, value_name = "FILE")]
    qos: Option<PathBuf>,
    /// Check and report, but change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    control: ControlOptions,
}

/// # Errors
/// A file cannot be read or has a mistake, or the settings cannot be changed.
pub fn run(options: Options) -> Result<ExitCode> {
    let Options { conf, gres, cgroup, accounts, qos, dry_run, control } = options;
    let files = SlurmFiles { conf, gres, cgroup, accounts, qos };
    let report = commands::import_slurm(&control.root()?, &files, dry_run)?;
    let ImportReport { read, mistakes, remarks, unneeded, changes, kept } = &report;
    if !mistakes.is_empty() {
        mistakes.iter().try_for_each(|line| writeln!(std::io::stderr(), "{line}"))?;
        bail!(
            "nothing is changed, because the files have {}",
            counted(mistakes.len(), "mistake", "mistakes")
        );
    }
    let json = serde_json::json!({
        "read": read,
        "remarks": remarks,
        "unneeded": unneeded,
        "changes": changes,
        "kept": kept,
        "dry_run": dry_run,
    });
    control.print(&json, |_| show(&report, dry_run))?;
    Ok(ExitCode::SUCCESS)
}

fn show(report: &ImportReport, is_dry_run: bool) {
    println!("reads {}", report.read.join(", "));
    for line in report.changes.iter().chain(&report.kept).chain(&report.remarks) {
        println!("{line}");
    }
    if !report.unneeded.is_empty() {
        println!("not needed: {}", report.unneeded.join(", "));
    }
    if report.changes.is_empty() {
        println!("The cluster has these settings already. Nothing was changed.");
    } else if is_dry_run {
        println!("This was a dry run. Nothing was changed.");
    } else {
        println!("The settings are changed.");
    }
}

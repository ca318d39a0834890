//! `brickyard master status`, `step-down` and `recover`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use queue::masters::{self, Leader, Status};
use scheduler::master::repair::{self, Recovery};

use crate::connect::control_directory::ControlOptions;
use crate::term::show::{Table, counted};

/// The exit code of `status` when no master is active.
const NONE_ACTIVE: u8 = 3;

/// The subcommands of `brickyard master`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Show the active master and the standbys
    ///
    /// Exit code 0: a master is active; 3: none is.
    Status(ControlOptions),
    /// Hand over from the active master to a standby
    StepDown(ControlOptions),
    /// Rebuild the queue from a journal that no longer replays, and list what was dropped
    ///
    /// Stop all masters first. The old files are kept. A queue that can be read is left as it is.
    Recover {
        /// Only show what would be dropped
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        control: ControlOptions,
    },
}

/// # Errors
/// The control directory cannot be used, or the command fails.
pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Status(control) => {
            let status = masters::status(&control.root()?)?;
            control.print(&status, show_status)?;
            return Ok(if status.active.is_some() { ExitCode::SUCCESS } else { NONE_ACTIVE.into() });
        }
        Command::StepDown(control) => {
            control.print(&masters::step_down(&control.root()?)?, |new: &Leader| {
                println!("The master on {} is active.", new.process.host);
            })?
        }
        Command::Recover { dry_run, control } => {
            control.print(&repair::recover(&control.root()?, dry_run)?, show_recovery)?
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn show_status(status: &Status) {
    let mut table = Table::new(&["host", ">pid", "state", ">term", "since"]);
    let state =
        |role: &str, process| format!("{role}{}", if status.hung.contains(process) { ", hangs" } else { "" });
    if let Some(Leader { process, term, since_ms, .. }) = &status.active {
        let since = jiff::Timestamp::from_millisecond(*since_ms)
            .map(|since| format!("{since:.0}"))
            .unwrap_or_default();
        table.row([
            process.host.clone(),
            process.pid.to_string(),
            state("active", process),
            term.to_string(),
            since,
        ]);
    }
    for standby in &status.standbys {
        table.row([standby.host.clone(), standby.pid.to_string(), state("standby", standby)]);
    }
    if status.active.is_some() || !status.standbys.is_empty() {
        print!("{table}");
    }
    if status.active.is_none() {
        println!("No master is active. Submitted jobs wait; running jobs and services go on.");
        if status.standbys.is_empty() {
            println!("No master runs: {}.", files::advice::START_MASTER);
        }
    }
    if let Some(error) = &status.settings_error {
        println!("{error}");
    }
}

fn show_recovery(recovery: &Recovery) {
    let Some(problem) = &recovery.problem else {
        return println!("The queue can be read. Nothing was changed.");
    };
    println!("problem: {problem}");
    let (dropped, held) =
        if recovery.backup.is_some() { ("dropped", "held") } else { ("would drop", "would hold") };
    for line in &recovery.dropped {
        println!("{dropped}: {line}");
    }
    for job in &recovery.held {
        println!(
            "{held}: job {job} is in no record and may have run; release it with `qrls {job}` or delete it"
        );
    }
    let jobs = counted(recovery.jobs, "job", "jobs");
    match &recovery.backup {
        Some(backup) => println!("The queue has {jobs}. The old files are in {}.", backup.display()),
        None => println!("The queue would have {jobs}. Nothing was changed."),
    }
}

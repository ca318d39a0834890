//! `brickyard upgrade mount`: asks a mount on this machine to replace its process.

use std::io::{ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use fs_client::handover::{self, Report};

use crate::term::errors;
use crate::term::show::plain;

/// The exit code for a mount that has to be unmounted instead.
const EXIT_UNSUPPORTED: u8 = 3;

/// A terminal shows a note after this time.
const QUIET_FOR: Duration = Duration::from_secs(2);

/// The arguments of `upgrade mount`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The mount point
    #[arg(value_name = "MNT")]
    pub mountpoint: PathBuf,
    /// Only show the mount's process and version, and whether that process supports a handover. The installed program is
    /// not tried
    #[arg(long)]
    pub check: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
///
/// # Errors
/// The path is no mount of the caller's, or the handover has failed.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mountpoint = options.mountpoint.display();
    let report = ask(options)?;
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    }
    if !report.supported {
        return Ok(unsupported(&anyhow!(
            "{mountpoint} belongs to `brickyard up` or to another program that cannot hand over; stop that program \
             (process {}), and start it again",
            report.pid
        )));
    }
    if let Some(why) = &report.error {
        bail!("{mountpoint} keeps its old process: {}", plain(why));
    }
    if !options.json {
        let pause = report.pause_ms.map_or_else(String::new, |ms| format!("; programs waited for {ms} ms"));
        let Report { pid, version, protocol, .. } = report;
        println!("{mountpoint} is served by process {pid} ({}, protocol {protocol}){pause}", plain(&version));
    }
    Ok(ExitCode::SUCCESS)
}

fn unsupported(error: &anyhow::Error) -> ExitCode {
    errors::report(error);
    ExitCode::from(EXIT_UNSUPPORTED)
}

fn ask(Options { mountpoint, check, .. }: &Options) -> Result<Report> {
    let report = if *check { handover::inspect(mountpoint) } else { request_with_note(mountpoint) };
    let advised = report.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => anyhow!("only root and the user who mounted it may do that"),
        ErrorKind::NotConnected | ErrorKind::ConnectionAborted => {
            anyhow!("its process has died; mount it again")
        }
        _ => error.into(),
    });
    advised.with_context(|| format!("cannot upgrade {}", mountpoint.display()))
}

fn request_with_note(mountpoint: &Path) -> std::io::Result<Report> {
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            if ended.recv_timeout(QUIET_FOR) == Err(mpsc::RecvTimeoutError::Timeout)
                && std::io::stderr().is_terminal()
            {
                eprintln!("waiting for the new process to start, and for written data to become durable");
            }
        });
        let _running = running;
        handover::request(mountpoint)
    })
}

//! `brickyard ha run`: runs a command on one of several machines at a time.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use files::units;
use ha::exclusive;

use crate::process::signals::stop_on_signal;

/// The subcommands of `brickyard ha`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Wait for a lock, and run a command while the lock is held
    ///
    /// If the lock is lost, the command is killed, and the mount rejects all further changes by its processes.
    /// The exit code is the command's, or 75 after the loss of the lock.
    Run {
        /// A file on the mount; created if it does not exist
        #[arg(value_name = "LOCKFILE")]
        lock: PathBuf,
        /// Release the lock when this process has sent no heartbeat for this long; at least 2s
        #[arg(long, value_name = "TIME", default_value = "5s", value_parser = heartbeat_timeout)]
        timeout: Duration,
        /// Time between SIGTERM and SIGKILL for the command when this process is asked to stop
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = units::parse_seconds)]
        stop_timeout: Duration,
        /// The program and its arguments. It has to stay in the foreground
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

fn heartbeat_timeout(text: &str) -> Result<Duration, String> {
    units::parse_seconds(text)
        .and_then(|time| if time.as_secs() < 2 { Err("give 2s or more".to_owned()) } else { Ok(time) })
}

/// # Errors
/// See [`exclusive::run`].
pub fn run(Command::Run { lock, timeout, stop_timeout, command }: Command) -> Result<ExitCode> {
    crate::process::kernel::check()?;
    Ok(exclusive::run(&exclusive::Config { lock, command, timeout, stop_timeout }, &stop_on_signal()?)?
        .into())
}

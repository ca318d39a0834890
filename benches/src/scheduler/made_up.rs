//! Runs a measurement on the made-up hosts of a script in `tests/schedulers`, and there as the user ada.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
use serde::de::DeserializeOwned;

use super::Options;
use crate::measure::output_of;

pub const USER: &str = "ada";
/// The script `sandbox` gives this number to the user and to her group.
pub const UID: u32 = 7001;
/// The longest wait for one job or one daemon.
pub const STEP_WITHIN: Duration = Duration::from_secs(60);

/// Runs this command line again on a script's hosts, and returns the figures that it prints as JSON.
/// `side` is the option that selects a measurement there.
pub fn on_hosts<T: DeserializeOwned>(
    options: &Options,
    script: &Path,
    slots: usize,
    side: &str,
) -> Result<T> {
    let mut command = Command::new(script);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).arg(side);
    command.env("SLOTS", slots.to_string()).env("BRICKYARD_BIN", &options.program);
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start {}", script.display()))?;
    ensure!(output.status.success(), "the measurement with {side} has failed");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Does some work as the user, and makes her home the working directory.
///
/// Only the work's own thread changes its IDs. A change for each command would need a `fork`, which the figures would include.
pub fn as_user<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let home = output_of(Command::new("sh").args(["-c", &format!("printf %s ~{USER}")]))?;
    std::env::set_current_dir(&home).with_context(|| format!("cannot enter {home}"))?;
    let as_user = || {
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(UID))?;
        set_thread_uid(Uid::from_raw(UID))?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(as_user).join()).map_err(|_| anyhow!("a thread panicked"))?
}

/// A command with the user's variables, for the work of [`as_user`]. Spaces separate the words of `line`.
pub fn user_command(line: &str) -> Result<Command> {
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().context("the command is empty")?);
    command.args(words).env("HOME", std::env::current_dir()?).env("USER", USER).env("LOGNAME", USER);
    Ok(command)
}

pub fn wait_until(what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_done()? {
        ensure!(begun.elapsed() < STEP_WITHIN, "not in {STEP_WITHIN:?}: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

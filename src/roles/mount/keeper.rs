//! A small process beside each mount in the background. It lets `mount -a` replace the mount after a crash.
//!
//! `mount -a` skips a line whose source is mounted at its place, dead or not. Unmounting the dead mount would send
//! programs to the local directory below it. The keeper therefore leaves a dead mount there, under another source.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail};
use cli::launch::mount::TOKEN_VARIABLE;
use fs_client::Mount;

/// Its hidden subcommand.
pub const NAME: &str = "mount-keeper";

/// Returns a pipe. The keeper waits until this process and all its successors have closed it.
pub(super) fn start(mountpoint: &Path) -> Result<OwnedFd> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("brickyard").arg(NAME).arg(mountpoint).env_remove(TOKEN_VARIABLE);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    let input = child.context("cannot start the mount's keeper")?.stdin;
    Ok(input.context("the mount's keeper has no input")?.into())
}

/// The entry point. `args` excludes the subcommand's name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    keep(&args).map_or_else(|error| super::fail(&error), |()| ExitCode::SUCCESS)
}

fn keep(args: &[OsString]) -> Result<()> {
    let [mountpoint] = args else { bail!("{NAME} is started by mount.brickyard") };
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    if Mount::mark_if_dead(Path::new(mountpoint)).context("cannot mark the mount as dead")? {
        eprintln!(
            "brickyard: the process of {} has died; `mount -a` replaces the mount",
            mountpoint.display()
        );
    }
    Ok(())
}

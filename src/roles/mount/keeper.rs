//! A small process beside each mount in the background. It lets `mount -a` replace the mount after a crash.
//!
//! `mount -a` skips a line whose source is mounted at its place, dead or not. Unmounting the dead mount would send
//! programs to the local directory below it. The keeper therefore leaves a dead mount there, under another source.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail};
use cli::roles::mount::TOKEN_VARIABLE;
use fs_client::Mount;

/// Its hidden subcommand.
pub const NAME: &str = "mount-keeper";

/// The keeper waits until this is dropped or the process ends.
pub(super) struct Keeper {
    _input: Child,
}

pub(super) fn start(mountpoint: &Path) -> Result<Keeper> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("brickyard").arg(NAME).arg(mountpoint).env_remove(TOKEN_VARIABLE);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    Ok(Keeper { _input: child.context("cannot start the mount's keeper")? })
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

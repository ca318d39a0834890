//! Cleaning up after a program that runs for long, and that people end with Ctrl-C.
//!
//! A process that is killed runs no guard, and its mounts, networks and directories would stay until the next test sweeps them. So the
//! program starts itself once more, out of the terminal's reach, and that one sweeps when the first is gone
//! (`slow::setup::bootstrap::a_killed_thrashing_leaves_nothing`). It knows the program's descendants by a pipe that they all inherit.

use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::{cluster, netns, wait};

/// Tells a janitor the number of the process that it attends.
const ATTENDS: &str = "BRICKYARD_JANITOR_OF";
/// For processes that were killed to be gone.
const LIMIT: Duration = Duration::from_secs(30);

/// Is the `main` of a program: does its `work` with a janitor at hand, or is that janitor.
pub fn main(name: &str, work: fn() -> Result<()>) -> ExitCode {
    match std::env::var(ATTENDS).map_or_else(|_| attended(work), |program| sweep_after(&program)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn attended(work: fn() -> Result<()>) -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command.env(ATTENDS, std::process::id().to_string()).stdin(Stdio::piped()).process_group(0);
    let mut janitor = command.spawn().context("cannot start the janitor")?;
    fcntl_setfd(janitor.stdin.as_ref().context("no pipe to the janitor")?, FdFlags::empty())?;
    let done = work();
    // The guards have done it all.
    janitor.kill()?;
    janitor.wait()?;
    done
}

fn sweep_after(program: &str) -> Result<()> {
    let pipe = std::fs::read_link("/proc/self/fd/0")?;
    ensure!(pipe.to_string_lossy().starts_with("pipe:"), "{ATTENDS} is not to be set by hand");
    wait::until_true("the program ends", Duration::MAX, || Ok(parent_id().to_string() != program))?;
    let ended = wait::until_true("all that it started has ended", LIMIT, || {
        let left = holders_of(&pipe)?;
        for pid in &left {
            // It may have ended by itself.
            let _ = kill_process(*pid, Signal::KILL);
        }
        Ok(left.is_empty() && !Path::new("/proc").join(program).exists())
    });
    cluster::sweep();
    netns::sweep();
    ended
}

/// The other processes that have this open.
fn holders_of(pipe: &Path) -> Result<Vec<Pid>> {
    let holder = |process: std::fs::DirEntry| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let mut open = std::fs::read_dir(process.path().join("fd")).ok()?.flatten();
        (pid != getpid() && open.any(|fd| fd.path().read_link().is_ok_and(|to| to == pipe))).then_some(pid)
    };
    Ok(std::fs::read_dir("/proc")?.flatten().filter_map(holder).collect())
}

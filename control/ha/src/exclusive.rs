//! `brickyard ha run LOCKFILE -- COMMAND`: runs a command on one of several machines at a time.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use files::{At, Error, Result, Stop, WarnOnce, disk};

use crate::command::Supervised;
use crate::contender::Contender;
use crate::held::{HeldLock, Terms};
use crate::process_tree::ProcessTree;
use crate::stage::Launch;

/// Time between two attempts to take the lock.
const POLL: Duration = Duration::from_millis(100);
/// The exit code after the lock was lost: `EX_TEMPFAIL`.
pub(crate) const LOCK_LOST: u8 = 75;
/// The exit code after a stop, if the command has none: that of a process ended by SIGTERM.
const STOPPED: u8 = 143;

/// What to run under which lock.
#[derive(Debug, Clone)]
pub struct Config {
    /// The lock file. It is created with mode 0600 if it is missing.
    pub lock: PathBuf,
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// Waiters break the lock after this long without a heartbeat.
    pub timeout: Duration,
    /// How long the command has between SIGTERM and SIGKILL when `stop` is set.
    pub stop_timeout: Duration,
}

fn code_of(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)
}

/// Waits for the lock, runs the command and returns its exit code, or `LOCK_LOST`.
///
/// # Errors
/// The lock file is not on a mount or cannot be opened, the mount goes away during the wait, or no process can be started.
pub fn run(config: &Config, stop: &Stop) -> Result<u8> {
    check_place(&config.lock)?;
    let mut contender = Contender::new(&config.lock, POLL)?;
    let tree = Arc::new(ProcessTree::new()?);
    let Some(held) = wait(config, &mut contender, &tree, stop)? else { return Ok(STOPPED) };
    drop(contender);
    let launch = Launch { words: config.command.clone(), ..Launch::default() };
    let mut command = Supervised::start(&held, &tree, &launch, |_| {})?;
    let status = loop {
        let status = command.exited()?;
        if status.is_some() || held.tenure().loss().is_some() {
            drop(command);
            break status;
        }
        if stop.is_set() {
            break command.terminate(config.stop_timeout)?;
        }
        let fds: Vec<_> =
            [Some(command.exit_fd()), held.tenure().ended().fd()].into_iter().flatten().collect();
        stop.wait_with(&fds, Duration::from_secs(1));
    };
    // A command that was fenced may exit with an error of its own before the watchdog kills it.
    let Some(loss) = held.confirm() else { return Ok(status.map_or(STOPPED, code_of)) };
    tracing::error!(lock = %config.lock.display(), "the command was killed: {loss}");
    held.abandon();
    Ok(LOCK_LOST)
}

/// If the mount is missing, a lock in the empty mount point would not exclude other hosts.
fn check_place(lock: &Path) -> Result<()> {
    let path = std::path::absolute(lock).at("find", lock)?;
    let place = if path.exists() { &path } else { path.parent().unwrap_or(&path) };
    let file = File::open(place).at("open", place)?;
    if disk::is_on_fuse(&file).at("stat", place)? {
        return Ok(());
    }
    Err(Error::Config(format!("{} is not on a Brickyard mount: is the filesystem mounted?", lock.display())))
}

fn wait(
    config: &Config,
    contender: &mut Contender,
    tree: &ProcessTree,
    stop: &Stop,
) -> Result<Option<HeldLock>> {
    let terms = Terms::with_heartbeat(tree.supervisor_reach(), config.timeout);
    let mut warn_once = WarnOnce::default();
    for attempt in 0u64.. {
        match contender.try_take(terms) {
            Ok(Some(held)) => return Ok(Some(held)),
            Ok(None) if attempt == 0 => tracing::info!(lock = %config.lock.display(), "waiting for the lock"),
            Ok(None) => warn_once.clear(),
            // A standby has to outlast an outage of the cluster.
            Err(error) if error.is_outage() => warn_once.warn("still waiting for the lock", &error),
            Err(error) => return Err(error),
        }
        if stop.wait(POLL) {
            break;
        }
    }
    Ok(None)
}

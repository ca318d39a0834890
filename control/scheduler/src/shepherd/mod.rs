//! The supervisor of one run, or of a [`series`] of short ones. The agent's [`server`] forks it, and `ps` shows it as `brickyard shepherd DIR`.
//!
//! The shepherd is a small process in its own session, and needs neither agent nor master. It reads and writes only the
//! run's directory in the agent's local spool. A rerunnable run also holds a lock on the mount ([`guard`]), and any other
//! a [`lease`]. The job starts through a short-lived second stage ([`starter`]), which switches to the user and executes the job.
//!
//! 1. The shepherd holds the directory's lock until it exits. A second shepherd for the same run exits at once.
//! 2. `started` is written before the job exists. A directory with `started` or `exit` is never started again.
//! 3. `exit` is durable before the end is reported, unless the run took less than a second.
//! 4. A job that could not start because the mount was down is reported as not begun, so that it runs again. Any other
//!    cause is the job's error (`a_job_that_finds_the_mount_away_runs_later`, `what_cannot_begin_is_in_error_with_a_reason`).
//! 5. When the job's first process ends, its remaining processes are killed, which frees the slot.
//! 6. The shepherd enforces the job's limits ([`rules`], [`cgroup`]), so they hold while agent and master are down.
//! 7. SIGTERM to the shepherd means that the host shuts down. The run then never gets a normal end
//!    (`sigterm_to_a_shepherd_is_no_normal_end`).
//! 8. A run is a success only when its files are stored ([`write_back`]).
//!
//! The integration tests (`tests/it`) check these rules while they kill agent, master and shepherds.

mod binding;
pub(crate) mod cgroup;
mod components;
mod dialects;
mod dir_watch;
pub(crate) mod environment;
mod frozen;
mod fs_usage;
mod gpus;
mod guard;
mod host_rules;
mod in_vm;
mod lease;
mod login_limits;
mod memory;
mod meter;
mod mount;
mod processes;
mod remote;
mod rlimits;
mod rules;
mod run;
pub(crate) mod scratch;
mod scratch_space;
mod script;
mod series;
pub(crate) mod server;
mod shell;
mod slurm;
mod ssh_rule;
mod stage;
pub(crate) mod starter;
mod steps;
pub(crate) mod warming;
mod write_back;

use std::ffi::OsString;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::Disk;
use files::watch::POLL;
use files::{At, Result};
use plan::Exit;
use plan::record::failed;

use crate::spool::{self, User, Work};
pub(crate) use host_rules::HostRules;
use series::Shepherd;
pub use ssh_rule::check_login;

/// Longest wait for the lock while the agent is just looking at it.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// The exit of a run that has taken this long is worth a sync.
const SYNCED_AFTER_MS: i64 = 1_000;
/// The argument that makes the second stage.
const STAGE: &str = "--start";

/// Runs the server of shepherds, a second stage, or the reader of a data set. `args` are those after `shepherd`.
pub fn main(args: Vec<OsString>) -> ExitCode {
    if args.first().is_some_and(|first| first == warming::WARM) {
        return warming::main(&args[1..]);
    }
    let mut args = args.into_iter();
    match (args.next(), args.next(), args.next()) {
        (Some(stage), Some(dir), None) if stage == STAGE => {
            starter::main(stage::Stage::own(Path::new(&dir))).into()
        }
        (Some(word), None, None) if word.to_string_lossy().trim_end() == server::SERVE => {
            match server::serve() {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    eprintln!("shepherd: {error}");
                    ExitCode::FAILURE
                }
            }
        }
        _ => {
            eprintln!("shepherd: this is started by the agent");
            ExitCode::FAILURE
        }
    }
}

fn supervise(dir: &Path, lock: File) -> Result<()> {
    // This fails only for a process group leader, which is already detached from any terminal's signals.
    if let Err(error) = rustix::process::setsid() {
        eprintln!("shepherd: no session of its own: {error}");
    }
    rustix::process::umask(0o022.into());
    let (mut work, script) = read_work(dir)?;
    if spool::read_exit(dir, work.key)?.is_some() || spool::read_started(dir)?.is_some() {
        return Ok(());
    }
    let mut shepherd = Shepherd::new(dir)?;
    let exit = shepherd.run_all(&mut work, &script);
    // The outcome exists only in this process, so a full disk is waited out.
    let mut warned = false;
    let is_durable = exit.started_ms.is_some_and(|at| exit.ended_ms - at >= SYNCED_AFTER_MS);
    while let Err(error) = spool::write_exit(&Disk::default(), dir, work.key, &exit, is_durable) {
        if error.is_not_found() {
            return Err(error);
        }
        if !std::mem::replace(&mut warned, true) {
            // The log is on the same disk.
            let _ = writeln!(std::io::stderr(), "shepherd: trying again every second: {error}");
        }
        std::thread::sleep(POLL);
    }
    wake_agent(dir);
    drop(lock);
    shepherd.finish();
    Ok(())
}

/// Reads what to run. Only root can deny devices, and any other agent runs the jobs of one user alone.
fn read_work(dir: &Path) -> Result<(Work, Vec<u8>)> {
    let (mut work, script) = spool::read_work(dir)?;
    if !rustix::process::geteuid().is_root() {
        work.grant.denied_devices.clear();
    }
    Ok((work, script))
}

/// The lock of the run; `None` when another supervisor has it.
fn lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join("lock");
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .at("open", &path)?;
    let begin = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::WouldBlock) if begin.elapsed() < LOCK_WAIT => {
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(e)) => return Err(e).at("lock", &path),
        }
    }
}

/// Wakes the agent. It also polls once a second, so a failure costs at most that second.
fn wake_agent(dir: &Path) {
    let (Some(runs), Some(name)) = (dir.parent(), dir.file_name()) else { return };
    let path = runs.with_file_name("events").join(format!("{}.exit", name.to_string_lossy()));
    if let Err(error) = File::create(&path).at("create", &path).and_then(|_| Disk::default().remove(&path)) {
        eprintln!("shepherd: {error}");
    }
}

/// The end of a run that did not begin, for no fault of its own. It runs again.
fn unbegun(failed: u32, reason: String) -> Exit {
    Exit { ended_ms: now_ms(), failed, exit_status: 1, reason, unbegun: true, ..Exit::default() }
}

/// The same for a run whose host shuts down.
pub(crate) fn unbegun_at_shutdown() -> Exit {
    unbegun(failed::RESCHEDULE, "its host was shut down before it began".into())
}

/// Where the script lies for the interpreter.
pub(crate) fn script_path(dir: &Path) -> PathBuf {
    dir.join("job_script")
}

/// Gives a file to the job's user, if we may.
fn own(path: &Path, person: &User) -> Result<()> {
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::lchown(path, Some(person.uid), Some(person.gid))
            .at("change the owner of", path)?;
    }
    Ok(())
}

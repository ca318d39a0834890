//! The supervisor of one run: `brickyard shepherd DIR`.
//!
//! A small process of its own, in its own session, that needs neither agent nor master: all it reads and writes lies in the
//! run's directory of the agent's local spool. Only a rerunnable run also holds a lock on the mount ([`guard`]).
//! It starts the job through a second short-lived stage ([`starter`]), which becomes the
//! user and then the job.
//!
//! 1. It holds the lock of the directory for as long as it lives; of two for the same run one ends at once.
//! 2. `started` is durable before the job exists; a directory that has it (or `exit`) is never started again.
//! 3. `exit` is durable before anybody is told.
//! 4. A job that couldn't begin because the mount was away is reported as not begun, so that it runs again; any other reason is the
//!    job's error. `a_job_that_finds_the_mount_away_runs_later`, `what_cannot_begin_is_in_error_with_a_reason`
//! 5. When the job's first process is over, what it left behind is killed: the slot is free for the next one.
//!
//! All are tried by the integration tests (`tests/it`), which kill agent, master and supervisors in the middle.

pub(crate) mod environment;
pub(crate) mod family;
mod guard;
pub(crate) mod inherited;
mod memory;
mod mount;
pub(crate) mod scratch;
pub(crate) mod starter;

use std::ffi::OsString;
use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{Pid, WaitOptions};

use crate::agent::spool::{self, User, Work};
use crate::clock::{SteadyClock, now_ms};
use crate::error::{At, Result};
use crate::ha::held::Held;
use crate::plan::record::failed;
use crate::plan::{Exit, Usage};
use crate::stop::Stop;
use crate::store::disk::Disk;
use crate::watch::{Interest, POLL, Watch};
use guard::RunLock;
use starter::Refusal;

/// Longest wait for the lock while the agent is just looking at it.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// Longest time leftovers of a job may take to die before the end is reported anyway.
const LEFTOVERS_MAX: Duration = Duration::from_secs(10);
/// Pause between two rounds of killing.
const KILL_PAUSE: Duration = Duration::from_millis(20);
/// The argument that makes the second stage.
const STAGE: &str = "--start";

/// Runs the supervisor. `args` are those after `shepherd`: the run's directory.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let mut args = args.into_iter();
    match (args.next(), args.next(), args.next()) {
        (Some(stage), Some(dir), None) if stage == STAGE => starter::main(Path::new(&dir)),
        (Some(dir), None, None) => match supervise(Path::new(&dir)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                // Goes to the run's log.
                eprintln!("shepherd: {error}");
                ExitCode::FAILURE
            }
        },
        _ => {
            eprintln!("shepherd: this is started by the agent, with the directory of a run as its argument");
            ExitCode::FAILURE
        }
    }
}

fn supervise(dir: &Path) -> Result<()> {
    inherited::close();
    // Fails only for the leader of a group, which then has what it needs: nobody's terminal reaches it.
    if let Err(error) = rustix::process::setsid() {
        eprintln!("shepherd: no session of its own: {error}");
    }
    rustix::process::umask(0o022.into());
    let Some(_lock) = lock(dir)? else { return Ok(()) };
    if spool::read_exit(dir)?.is_some() || spool::read_started(dir)?.is_some() {
        return Ok(());
    }
    let (work, script) = spool::read_work(dir)?;
    let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block().at("block signals for", dir)?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .at("watch signals for", dir)?;
    rustix::process::set_child_subreaper(Pid::from_raw(1)).at("become the reaper for", dir)?;
    let mut watch = Watch::new(Stop::new());
    watch.add_local(dir, (), Interest::Arrivals);
    let exit = if dir.join("kill").exists() {
        Exit { ended_ms: now_ms(), reason: "deleted before it began".into(), ..Exit::default() }
    } else {
        match RunLock::take(&work) {
            Ok(lock) => {
                let run =
                    Run { dir, work: &work, lock, signals, watch: &mut watch, clock: SteadyClock::new() };
                run.supervise_job(&script)
            }
            Err(error) => unbegun(failed::BEFORE_JOB, error.to_string()),
        }
    };
    // The outcome exists only in this process, so a full disk is waited out.
    let mut complained = false;
    while let Err(error) = spool::write_exit(&Disk::default(), dir, &exit) {
        if error.is_not_found() {
            return Err(error);
        }
        if !std::mem::replace(&mut complained, true) {
            // The log is on the same disk.
            let _ = writeln!(std::io::stderr(), "shepherd: trying again every second: {error}");
        }
        std::thread::sleep(POLL);
    }
    wake_agent(dir);
    Ok(())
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

/// Wakes the agent. It looks once a second anyway, so a failure only costs that second.
fn wake_agent(dir: &Path) {
    let (Some(runs), Some(name)) = (dir.parent(), dir.file_name()) else { return };
    let path = runs.with_file_name("events").join(format!("{}.exit", name.to_string_lossy()));
    if let Err(error) = File::create(&path) {
        eprintln!("shepherd: can't create {}: {error}", path.display());
    }
}

/// The end of a run that did not begin, for no fault of its own. It runs again.
fn unbegun(failed: u32, reason: String) -> Exit {
    Exit { ended_ms: now_ms(), failed, exit_status: 1, reason, unbegun: true, ..Exit::default() }
}

/// A run and what its shepherd waits on.
struct Run<'a> {
    dir: &'a Path,
    work: &'a Work,
    lock: Option<RunLock>,
    signals: SignalFd,
    /// Borrowed, because closing an inotify descriptor takes milliseconds that the next job need not wait for.
    watch: &'a mut Watch<()>,
    /// Keeps the run's duration right if the system clock jumps.
    clock: SteadyClock,
}

impl Run<'_> {
    /// Runs the job to its end, whatever that is.
    fn supervise_job(mut self, script: &[u8]) -> Exit {
        let started_ms = self.clock.now_ms();
        if let Err(error) = spool::write_started(&Disk::default(), self.dir, started_ms) {
            return Exit { unbegun: false, ..unbegun(failed::BEFORE_JOB, error.to_string()) };
        }
        let exit = match self.start(script) {
            Ok((job, words)) => self.finish(job, words),
            Err(error) => Exit {
                failed: failed::BEFORE_JOB,
                exit_status: 1,
                reason: error.to_string(),
                ..Exit::default()
            },
        };
        if let Err(error) = scratch::remove(self.work) {
            eprintln!("shepherd: {error}");
        }
        let (started_ms, ended_ms) = ((!exit.unbegun).then_some(started_ms), self.clock.now_ms());
        // A job that was fenced may have failed by itself before it was killed.
        match self.lock.as_ref().and_then(RunLock::held).and_then(Held::confirm) {
            Some(loss) if !exit.unbegun => {
                Exit { usage: exit.usage, ..Exit::lost(started_ms, ended_ms, loss.to_string()) }
            }
            _ => Exit { started_ms, ended_ms, ..exit },
        }
    }

    /// Starts the job's first stage. Returns its process and the pipe on which it reports.
    fn start(&self, script: &[u8]) -> Result<(Pid, memory::Words)> {
        let dir = self.dir;
        put_script(dir, self.work, script)?;
        scratch::make(self.work)?;
        let (reader, writer) =
            rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).at("make a pipe for", dir)?;
        let words = memory::Words::new(reader).at("read a pipe for", dir)?;
        // How we were called ourselves, with the stage put in: the same program, even if its file was replaced meanwhile.
        let mut args: Vec<OsString> = std::env::args_os().skip(1).collect();
        args.insert(args.len().saturating_sub(1), STAGE.into());
        let mut stage = Command::new("/proc/self/exe");
        stage
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(writer)
            .env_remove(starter::LOCK_VARIABLE);
        if let Some(lock) = self.lock.as_ref().and_then(RunLock::held).and_then(Held::path_for_children) {
            stage.env(starter::LOCK_VARIABLE, lock);
        }
        Ok((Pid::from_child(&stage.spawn().at("start the first stage of", dir)?), words))
    }

    /// Waits for the job and its leftovers. The result has no times yet.
    fn finish(&mut self, job: Pid, mut words: memory::Words) -> Exit {
        let mut looks = memory::Looks::new();
        let (exit_status, code) = self.attend(job, &mut words, &mut looks);
        let refusal = Refusal::parse(&words.refusal());
        kill_leftovers();
        let mut usage = usage();
        // Of a job that didn't begin, nothing had any memory.
        usage.maxrss_kib = if refusal.is_some() { 0 } else { looks.verdict(usage.maxrss_kib, &words) };
        match refusal {
            Some(refusal) => Exit { usage, unbegun: refusal.away, ..unbegun(refusal.failed, refusal.reason) },
            None => Exit { failed: code, exit_status, usage, ..Exit::default() },
        }
    }

    /// Stays with the job until its first process is over, and kills all of it when that is asked for or its lock is
    /// lost. Returns its status and `failed` code.
    fn attend(&mut self, job: Pid, words: &mut memory::Words, looks: &mut memory::Looks) -> (i32, u32) {
        let mut killed = false;
        loop {
            // Before, the processes are ours and not the job's.
            let begun = words.ended();
            if begun {
                looks.look();
            }
            if let Some(end) = reap(job) {
                words.ended();
                return end;
            }
            killed = killed
                || self.dir.join("kill").exists()
                || self.lock.as_ref().and_then(RunLock::loss).is_some();
            if killed {
                family::kill_all();
            }
            let pause = if killed { KILL_PAUSE } else { POLL };
            let pause = if begun { pause.min(looks.wait()) } else { pause };
            let held = self.lock.as_ref().and_then(RunLock::held).filter(|_| !killed);
            let lost = held.and_then(|held| held.tenure().ended().fd());
            let fds: Vec<_> =
                [Some(self.signals.as_fd()), words.pending(), lost].into_iter().flatten().collect();
            self.watch.wait(pause, &fds);
            // Drained only: what a signal means is found by looking (reap), and requests to end come by file.
            while let Ok(Some(_)) = self.signals.read_signal() {}
        }
    }
}

/// Kills and collects what the job's first process has left behind.
fn kill_leftovers() {
    let begin = Instant::now();
    // This fails when no child is left.
    while let Ok(ended) = rustix::process::wait(WaitOptions::NOHANG) {
        if begin.elapsed() > LEFTOVERS_MAX {
            return eprintln!("shepherd: processes of the job are left and can't be killed");
        }
        if ended.is_none() {
            family::kill_all();
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Waits for all who are over; status and `failed` code of the job's first process if it is among them.
fn reap(job: Pid) -> Option<(i32, u32)> {
    let mut found = None;
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        if pid == job {
            found = Some(match (status.exit_status(), status.terminating_signal()) {
                (Some(code), _) => (code, 0),
                (None, Some(signal)) => (128 + signal, failed::SIGNALLED),
                (None, None) => (255, failed::NO_STATUS),
            });
        }
    }
    found
}

fn usage() -> Usage {
    let Ok(u) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return Usage::default() };
    let seconds = |t: nix::sys::time::TimeVal| t.tv_sec() as f64 + t.tv_usec() as f64 / 1e6;
    Usage {
        utime_s: seconds(u.user_time()),
        stime_s: seconds(u.system_time()),
        maxrss_kib: u.max_rss(),
        minflt: u.minor_page_faults(),
        majflt: u.major_page_faults(),
        inblock: u.block_reads(),
        oublock: u.block_writes(),
        nvcsw: u.voluntary_context_switches(),
        nivcsw: u.involuntary_context_switches(),
    }
}

/// Where the script lies for the interpreter.
pub(crate) fn script_path(dir: &Path) -> PathBuf {
    dir.join("job_script")
}

fn put_script(dir: &Path, work: &Work, script: &[u8]) -> Result<()> {
    if work.spec.command.is_some() {
        return Ok(());
    }
    let path = script_path(dir);
    std::fs::write(&path, script).at("write", &path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o500)).at("set the mode of", &path)?;
    own(&path, &work.person)
}

/// Gives a file to the job's user, if we may.
fn own(path: &Path, person: &User) -> Result<()> {
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::lchown(path, Some(person.uid), Some(person.gid))
            .at("change the owner of", path)?;
    }
    Ok(())
}

//! One run from its start to its end: the commands before the job, the job, and the commands after it.

use std::fs::Permissions;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use files::clock::SteadyClock;
use files::disk::Disk;
use files::watch::{POLL, Watch};
use files::{At, Result};
use ha::descendants;
use ha::held::HeldLock;
use ha::process_tree::signal_all;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signalfd::SignalFd;
use plan::record::failed;
use plan::{Exit, Usage};
use rustix::process::{Pid, Signal, WaitOptions};

use super::cgroup::{Cgroup, Counters};
use super::guard::RunLock;
use super::memory::{MemorySampler, Words};
use super::rules::{Act, Cause, Rules, Seen};
use super::stage::Role;
use super::starter::Refusal;
use super::{own, scratch, script_path, unbegun};
use crate::spool::{self, Kill, Orders, Work};

/// Longest time leftovers of a job may take to die before the end is reported anyway.
const LEFTOVERS_MAX: Duration = Duration::from_secs(10);
/// Pause between two rounds of killing.
const KILL_PAUSE: Duration = Duration::from_millis(20);
/// The time limit of a prolog or an epilog.
const HOOK_LIMIT: Duration = Duration::from_secs(600);
/// The exit status of a process that was killed.
const KILLED: i32 = 128 + Signal::KILL.as_raw();

/// A run and what its shepherd waits on.
pub(super) struct Run<'a> {
    pub dir: &'a Path,
    pub work: &'a Work,
    pub lock: Option<RunLock>,
    pub signals: SignalFd,
    /// Borrowed, because closing an inotify descriptor takes milliseconds that the next job need not wait for.
    pub watch: &'a mut Watch<()>,
    /// Keeps the run's duration right if the system clock jumps.
    pub clock: SteadyClock,
}

/// An exit without times and usage.
fn outcome(failed: u32, exit_status: i32, reason: String) -> Exit {
    Exit { failed, exit_status, reason, ..Exit::default() }
}

impl Run<'_> {
    /// Runs the job until it ends.
    pub fn supervise(mut self, script: &[u8]) -> Exit {
        let started_ms = self.clock.now_ms();
        if let Err(error) = spool::write_started(&Disk::default(), self.dir, started_ms) {
            return Exit { unbegun: false, ..unbegun(failed::BEFORE_JOB, error.to_string()) };
        }
        let exit =
            self.execute(script).unwrap_or_else(|error| outcome(failed::BEFORE_JOB, 1, error.to_string()));
        kill_leftovers();
        if let Err(error) = scratch::remove(self.work) {
            eprintln!("shepherd: {error}");
        }
        let (started_ms, ended_ms) = ((!exit.unbegun).then_some(started_ms), self.clock.now_ms());
        // A job that was fenced may have failed by itself before it was killed.
        match self.lock.as_ref().and_then(RunLock::held).and_then(HeldLock::confirm) {
            Some(loss) if !exit.unbegun => {
                Exit { usage: exit.usage, ..Exit::lost(started_ms, ended_ms, loss.to_string()) }
            }
            _ => Exit { started_ms, ended_ms, ..exit },
        }
    }

    fn execute(&mut self, script: &[u8]) -> Result<Exit> {
        let work = self.work;
        scratch::make(work)?;
        if !work.is_first_host() {
            return self.job(Role::Tasks);
        }
        put_script(self.dir, work, script)?;
        for index in 0..work.grant.before.len() {
            if let Some(failure) = self.hook(Role::Before(index), failed::PROLOG)? {
                return Ok(failure);
            }
        }
        let mut exit = self.job(Role::Job)?;
        for index in 0..work.grant.after.len() {
            let role = Role::After { index, job_status: exit.exit_status };
            // The job has run, so nothing that goes wrong here may look like a failure to start it.
            let failure = self
                .hook(role, failed::EPILOG)
                .unwrap_or_else(|error| Some(outcome(failed::EPILOG, 1, error.to_string())));
            let matters = |failure: &Exit| {
                matches!(failure.failed, failed::EPILOG | failed::RESCHEDULE | failed::APPLICATION)
            };
            if let Some(failure) = failure.filter(|failure| exit.failed == 0 && matters(failure)) {
                (exit.failed, exit.reason) = (failure.failed, failure.reason);
            }
        }
        Ok(exit)
    }

    /// Starts a stage. Returns its process and the pipe on which it reports.
    fn start(&self, role: Role) -> Result<(Pid, Words)> {
        let (reader, writer) =
            rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).at("make a pipe for", self.dir)?;
        let words = Words::new(reader).at("read a pipe for", self.dir)?;
        let child =
            role.command(self.lock.as_ref())?.stderr(writer).spawn().at("start a stage of", self.dir)?;
        Ok((Pid::from_child(&child), words))
    }

    /// Starts a stage that runs beside the job and ends with it. Its errors go to the run's log.
    fn start_beside(&self, role: Role) -> Result<Pid> {
        Ok(Pid::from_child(&role.command(self.lock.as_ref())?.spawn().at("start a stage of", self.dir)?))
    }

    fn orders(&self) -> Orders {
        let orders = Orders::read(self.dir);
        let is_fenced = self.lock.as_ref().and_then(RunLock::loss).is_some();
        Orders { kill: is_fenced.then_some(Kill::Now).or(orders.kill), ..orders }
    }

    /// Runs a command of the administrator. Returns how it has failed, with `code` if the fault is the queue's.
    fn hook(&mut self, role: Role, code: u32) -> Result<Option<Exit>> {
        let ((pid, mut words), begun) = (self.start(role)?, Instant::now());
        let (status, signalled) = loop {
            if let Some(end) = reap(pid) {
                break end;
            }
            // The commands after the job also clean up after one that was deleted.
            let is_deleted = matches!(role, Role::Before(_)) && self.orders().kill.is_some();
            let is_killed = is_deleted || begun.elapsed() > HOOK_LIMIT;
            if is_killed {
                signal_descendants(Signal::KILL);
            }
            self.wait(if is_killed { KILL_PAUSE } else { POLL }, &[]);
        };
        words.ended();
        let reason = format!(
            "the command `{}` ended with exit status {status}",
            role.hook(self.work).unwrap_or_default()
        );
        let failed = match (Refusal::parse(&words.refusal()), status) {
            (Some(refusal), _) => return Ok(Some(refusal.into_exit())),
            (None, 0) => return Ok(None),
            (None, 99) => failed::RESCHEDULE,
            (None, 100) => failed::APPLICATION,
            // The job's user can kill it, and must not be able to close the queue that way.
            _ if (signalled != 0 || status > 128) && begun.elapsed() <= HOOK_LIMIT => failed::BEFORE_JOB,
            _ => code,
        };
        Ok(Some(outcome(failed, status, reason)))
    }

    fn job(&mut self, role: Role) -> Result<Exit> {
        let cgroup = Cgroup::new(self.work);
        if role == Role::Job && self.work.grant.hosts.len() > 1 {
            self.start_beside(Role::Tasks)?;
        }
        let ((job, mut words), mut sampler) = (self.start(role)?, MemorySampler::new());
        let mut exit = self.attend(job, &mut words, &mut sampler, cgroup.as_ref());
        kill_leftovers();
        let mut usage = usage();
        usage.peak_bytes = cgroup.map_or(0, |cgroup| cgroup.counters().peak_bytes);
        match Refusal::parse(&words.refusal()) {
            // Of a job that didn't begin, nothing had any memory.
            Some(refusal) => (exit, usage.maxrss_kib) = (refusal.into_exit(), 0),
            None => usage.maxrss_kib = sampler.verdict(usage.maxrss_kib, &words),
        }
        Ok(Exit { usage, ..exit })
    }

    /// Stays with the job until its first process is over, and does what the rules say.
    fn attend(
        &mut self,
        job: Pid,
        words: &mut Words,
        sampler: &mut MemorySampler,
        cgroup: Option<&Cgroup>,
    ) -> Exit {
        let (mut rules, begun, mut has_alarmed) = (Rules::new(self.work), files::clock::uptime(), false);
        let mut checkpointer = None;
        loop {
            // Before, the processes are ours and not the job's.
            let has_begun = words.ended();
            if has_begun {
                sampler.sample();
            }
            let end = reap(job);
            has_alarmed |= cgroup.is_some_and(Cgroup::take_alarm);
            let counters = cgroup.map(Cgroup::counters).unwrap_or_default();
            let counters =
                Counters { is_out_of_memory: counters.is_out_of_memory || has_alarmed, ..counters };
            let mut seen =
                Seen { elapsed: files::clock::uptime() - begun, orders: Orders::default(), counters };
            if let Some((status, code)) = end {
                words.ended();
                // The kernel may have killed it just now. Orders and time limits come too late.
                rules.step(&Seen { elapsed: Duration::ZERO, ..seen });
                return conclude(rules.cause, status, code);
            }
            seen.orders = self.orders();
            let acts = rules.step(&seen);
            acts.iter().for_each(|act| self.carry_out(*act, job, &mut checkpointer));
            let is_killed = acts.contains(&Act::Kill);
            let due = rules.next_due(seen.elapsed).map_or(POLL, |due| due - seen.elapsed);
            let pause = if is_killed { KILL_PAUSE } else { due };
            let alarm = cgroup.and_then(Cgroup::alarm);
            let fds: Vec<_> = [words.pending(), alarm].into_iter().flatten().collect();
            self.wait(if has_begun { pause.min(sampler.wait()) } else { pause }, &fds);
        }
    }

    fn carry_out(&self, act: Act, job: Pid, checkpointer: &mut Option<Pid>) {
        let signal = |number: i32| {
            // It fails only if the job has just ended.
            let _ =
                Signal::from_named_raw(number).map(|signal| rustix::process::kill_process_group(job, signal));
        };
        match (act, &self.work.grant.checkpoint) {
            (Act::Signal(number), _) => signal(number),
            (Act::SignalShell(number), _) => signal_members(job, number, |pid| pid == job),
            (Act::SignalPrograms(number), _) => signal_members(job, number, |pid| pid != job),
            // The rules repeat this act, so the cheap listing is enough.
            (Act::Stop, _) => _ = signal_all(&descendants::descendants_seen(), Signal::STOP),
            (Act::Continue, _) => signal_descendants(Signal::CONT),
            (Act::Kill, _) => signal_descendants(Signal::KILL),
            (Act::Checkpoint, Some(saving)) => {
                saving.signal.into_iter().for_each(signal);
                let is_saving =
                    checkpointer.is_some_and(|pid| descendants::descendants_seen().contains(&pid));
                if saving.command.is_some() && !is_saving {
                    let started = self.start_beside(Role::Checkpoint { job_pid: job.as_raw_pid() });
                    *checkpointer =
                        started.inspect_err(|error| eprintln!("shepherd: no checkpoint: {error}")).ok();
                }
            }
            (Act::Checkpoint, None) => {}
        }
    }

    /// Waits for a child's end, an order, the loss of the lock, or one of `also`.
    fn wait(&mut self, pause: Duration, also: &[std::os::fd::BorrowedFd<'_>]) {
        // A lost lock stays readable.
        let held = self.lock.as_ref().and_then(RunLock::held).filter(|held| held.tenure().loss().is_none());
        let lost = held.and_then(|held| held.tenure().ended().fd());
        let fds: Vec<_> =
            [self.signals.as_fd()].into_iter().chain(lost).chain(also.iter().copied()).collect();
        self.watch.wait(pause, &fds);
        // Drained only: what a signal means is found by looking (reap), and orders come by file.
        while let Ok(Some(_)) = self.signals.read_signal() {}
    }
}

/// Signals all processes of the job. The shepherd is their subreaper, so neither a double fork nor a new session hides one.
fn signal_descendants(signal: Signal) {
    signal_all(&descendants::descendants(), signal);
}

/// Signals some processes of a process group.
fn signal_members(group: Pid, number: i32, is_meant: impl Fn(Pid) -> bool) {
    let is_member = |pid: &Pid| is_meant(*pid) && rustix::process::getpgid(Some(*pid)) == Ok(group);
    for pid in descendants::descendants().into_iter().filter(is_member) {
        // It fails only if the process has just ended.
        let _ = Signal::from_named_raw(number).map(|signal| rustix::process::kill_process(pid, signal));
    }
}

/// The exit of a job whose first process has ended with `status`.
fn conclude(cause: Option<Cause>, status: i32, code: u32) -> Exit {
    match cause {
        // After the kernel's kill of one process, the script may have gone on to an end of its own.
        Some(Cause { failed: failed::LIMIT, reason }) => {
            outcome(failed::LIMIT, if code == 0 { KILLED } else { status }, reason)
        }
        Some(Cause { failed: failed @ 1.., reason }) => outcome(failed, status, reason),
        _ => outcome(code, status, String::new()),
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
            signal_descendants(Signal::KILL);
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Reaps all children that have ended. Returns the status and `failed` code of `first` if it is among them.
fn reap(first: Pid) -> Option<(i32, u32)> {
    let mut found = None;
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        if pid == first {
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
        peak_bytes: 0,
    }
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

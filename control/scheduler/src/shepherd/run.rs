//! One run from its start to its end: the commands before the job, the job, and the commands after it.

use std::borrow::Cow;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use ::steps::relay::NOT_STORED;
use files::clock::SteadyClock;
use files::disk::{self, Disk};
use files::watch::fallback;
use files::{At, Result};
use ha::descendants;
use ha::held::HeldLock;
use ha::process_tree::signal_all;
use plan::Exit;
use plan::record::failed;
use plan::slurm::{Reach, Signals};
use rustix::process::{Pid, Signal};

use super::cgroup::{Account, Cgroups};
use super::frozen::View;
use super::guard::RunLock;
use super::lease::Renewer;
use super::memory::{MemorySampler, Words};
use super::mount::MountProbe;
use super::processes::{kill_leftovers, reap, reset_usage, signal_descendants, signal_members, usage};
use super::rules::{Act, Cause, Interruption, Rules, Seen};
use super::scratch::Remover;
use super::scratch_space::ScratchSpace;
use super::series::Shepherd;
use super::stage::{Role, Stage};
use super::starter::{Refusal, chosen_group};
use super::write_back::WriteBack;
use super::{fs_usage, own, remote, scratch, script_path, steps, unbegun_at_shutdown};
use crate::config::SHORT;
use crate::spool::{self, Kill, Orders, SHUTDOWN_GRACE, Work};

/// Pause between two rounds of killing.
const KILL_PAUSE: Duration = Duration::from_millis(20);
/// The time limit of a prolog or an epilog.
const HOOK_LIMIT: Duration = Duration::from_secs(600);
/// The time limit for the line that tells the user of an interruption.
const NOTICE_LIMIT: Duration = Duration::from_secs(10);
/// How long the end of a run waits for the removal of its `TMPDIR`, which then goes on.
const REMOVAL_WAIT: Duration = Duration::from_secs(5);
const SCRIPT_MODE: u32 = 0o500;
/// The exit status of a process that SIGTERM has ended.
const TERMINATED: i32 = 128 + Signal::TERM.as_raw();
/// The exit status of a process that was killed.
const KILLED: i32 = 128 + Signal::KILL.as_raw();

/// A run and what its shepherd waits on.
pub(super) struct Run<'a, 'dir> {
    shepherd: &'a mut Shepherd<'dir>,
    dir: &'dir Path,
    work: &'a Work,
    /// `None` once its thread runs.
    renewer: Option<Renewer>,
    /// Keeps the run's duration right if the system clock jumps.
    clock: SteadyClock,
    /// When it stops being short. `None` after that.
    short_until: Option<Instant>,
    shutdown: Option<Shutdown>,
    /// How many signals of `scancel` it has passed on.
    signals_passed: u64,
    has_task_server: bool,
    /// The mounts have written its files back.
    is_stored: bool,
}

/// The host's shutdown, as this shepherd has learnt of it.
#[derive(Debug, Clone, Copy)]
struct Shutdown {
    since: Instant,
    grace: Duration,
}

/// An exit without times and usage.
fn outcome(failed: u32, exit_status: i32, reason: String) -> Exit {
    Exit { failed, exit_status, reason, ..Exit::default() }
}

impl<'a, 'dir> Run<'a, 'dir> {
    pub fn new(shepherd: &'a mut Shepherd<'dir>, work: &'a Work) -> Self {
        Run {
            dir: shepherd.dir,
            shepherd,
            work,
            renewer: None,
            clock: SteadyClock::start(),
            short_until: Some(Instant::now() + SHORT),
            shutdown: None,
            signals_passed: 0,
            has_task_server: !work.is_first_host(),
            is_stored: false,
        }
    }

    /// Runs the job until it ends.
    pub fn supervise(mut self, script: &[u8]) -> Exit {
        let started_ms = self.clock.now_ms();
        reset_usage();
        let mut exit = scratch::make(self.work, &mut self.shepherd.remover)
            .and_then(|()| self.execute_and_store(script))
            .unwrap_or_else(|error| outcome(failed::BEFORE_JOB, 1, error.to_string()));
        if !kill_leftovers() {
            self.settle();
        }
        if let Err(error) = self.shepherd.remover.remove(self.work) {
            eprintln!("shepherd: {error}");
        }
        self.shepherd.remover.wait(REMOVAL_WAIT);
        let started_ms = (!exit.unbegun).then_some(started_ms);
        let ended_ms = self.clock.now_ms();
        exit.usage.fs = match self.shepherd.write_back.as_ref().filter(|_| self.is_stored) {
            Some(write_back) => write_back.take_usage(self.work.key),
            None => fs_usage::collect(self.work),
        };
        // A job that was fenced may have failed by itself before it was killed.
        let of_lock = self.shepherd.lock.as_ref().and_then(RunLock::held).and_then(HeldLock::confirm);
        let of_view = || Some(self.shepherd.view.as_ref()?.confirm()?.to_owned());
        match of_lock.map(|loss| loss.to_string()).or_else(of_view) {
            Some(loss) if !exit.unbegun => {
                Exit { usage: exit.usage, ..Exit::lost(started_ms, ended_ms, loss) }
            }
            _ => Exit { started_ms, ended_ms, ..exit },
        }
    }

    /// On a further host every end may be that of a job which has succeeded.
    fn execute_and_store(&mut self, script: &[u8]) -> Result<Exit> {
        let work = self.work;
        let prepare = || WriteBack::prepare(work).at("find the mount of", Path::new(&work.root));
        let mut write_back = self.shepherd.write_back.take().map_or_else(prepare, Ok)?;
        let mut exit = self.execute(script)?;
        kill_leftovers();
        let is_success = exit.exit_status == 0 && matches!(exit.failed, 0 | failed::EPILOG);
        if !exit.unbegun && (is_success || !work.is_first_host()) {
            match write_back.finish(work, || self.orders().kill.is_none() && self.shutdown.is_none()) {
                Ok(()) => self.is_stored = true,
                Err(reason) => {
                    exit = Exit { usage: exit.usage, ..outcome(failed::OUTPUT, NOT_STORED, reason) }
                }
            }
        }
        self.shepherd.write_back = Some(write_back);
        Ok(exit)
    }

    fn execute(&mut self, script: &[u8]) -> Result<Exit> {
        let work = self.work;
        self.renewer = Renewer::begin(work)?;
        if let Err(refusal) = self.make_view() {
            return Ok(refusal.into_exit());
        }
        if !work.is_first_host() {
            return self.job(Role::Tasks);
        }
        put_script(self.dir, work, script, &mut self.shepherd.remover)?;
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

    /// Makes the view of a job with frozen directories, unless that of the series' last run is still whole.
    fn make_view(&mut self) -> Result<(), Refusal> {
        let work = self.work;
        self.shepherd.view.take_if(|view| view.confirm().is_some());
        let Some(frozen) = work.spec.frozen.as_ref().filter(|_| self.shepherd.view.is_none()) else {
            return Ok(());
        };
        let mount = MountProbe::now(Path::new(&work.root));
        let group = chosen_group(work)?.unwrap_or(work.person.gid);
        let view = View::make(work, frozen, group).map_err(|error| Refusal {
            away: mount.was_interrupted(),
            ..Refusal::new(failed::CHDIR, format!("can't freeze its directories on {}: {error}", work.host))
        })?;
        self.shepherd.view = Some(view.into());
        Ok(())
    }

    /// Starts a stage. Returns its process and the pipe on which it reports.
    fn start(&self, role: Role) -> Result<(Pid, Words)> {
        let (reader, writer) =
            rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).at("make a pipe for", self.dir)?;
        let words = Words::new(reader).at("read a pipe for", self.dir)?;
        Ok((self.stage(role).start(Some(writer))?, words))
    }

    fn stage(&self, role: Role) -> Stage<'_> {
        let lock = self.shepherd.lock.as_ref().and_then(RunLock::held).and_then(HeldLock::path_for_children);
        Stage {
            role,
            dir: self.dir,
            work: Cow::Borrowed(self.work),
            lock,
            view: self.shepherd.view.as_deref().map(View::path_for_children),
            login: self.shepherd.login.as_ref(),
        }
    }

    /// Starts a stage that runs beside the job and ends with it. Its errors go to the run's log.
    fn start_beside(&self, role: Role) -> Result<Pid> {
        self.stage(role).start(None)
    }

    /// Starts the task server beside the job, unless it runs. A job in a VM has none.
    fn start_task_server(&mut self) -> Result<()> {
        if !self.has_task_server && self.work.grant.machine.is_none() {
            self.start_beside(Role::Tasks)?;
            self.has_task_server = true;
        }
        Ok(())
    }

    /// Reads the orders, and notes a shutdown.
    fn orders(&mut self) -> Orders {
        self.shepherd.close_if_asked();
        let orders = Orders::read(self.dir);
        if self.shutdown.is_none() {
            let grace =
                spool::read_shutdown(self.dir).or(self.shepherd.is_signalled.then_some(SHUTDOWN_GRACE));
            self.shutdown = grace.map(|grace| Shutdown { since: Instant::now(), grace });
        }
        let is_lost = self.shepherd.lock.as_ref().and_then(RunLock::loss).is_some()
            || self.shepherd.view.as_deref().and_then(View::loss).is_some();
        Orders { kill: is_lost.then_some(Kill::Now).or(orders.kill), ..orders }
    }

    /// Runs a command of the administrator. Returns how it has failed, with `code` if the fault is the queue's.
    fn hook(&mut self, role: Role, code: u32) -> Result<Option<Exit>> {
        let ((pid, mut words), begun) = (self.start(role)?, Instant::now());
        let (status, signalled) = loop {
            if let Some(end) = reap(pid) {
                break end;
            }
            let is_killed = self.must_end(role, begun);
            if is_killed {
                signal_descendants(Signal::KILL);
            }
            self.wait(if is_killed { KILL_PAUSE } else { fallback() }, &[]);
        };
        words.ended();
        self.read_signals();
        self.orders();
        let reason = format!(
            "the command `{}` ended with exit status {status}",
            role.hook(self.work).unwrap_or("notice")
        );
        let failed = match (Refusal::parse(&words.refusal()), status) {
            (None, 0) => return Ok(None),
            _ if self.shutdown.is_some() && matches!(role, Role::Before(_)) => {
                return Ok(Some(unbegun_at_shutdown()));
            }
            (Some(refusal), _) => return Ok(Some(refusal.into_exit())),
            (None, 99) => failed::RESCHEDULE,
            (None, 100) => failed::APPLICATION,
            // The job's user can kill it, and must not be able to close the queue that way.
            _ if (signalled != 0 || status > 128) && begun.elapsed() <= HOOK_LIMIT => failed::BEFORE_JOB,
            // The mount may be gone already, and the queue must not be closed after the boot.
            _ if self.shutdown.is_some() => failed::BEFORE_JOB,
            _ => code,
        };
        Ok(Some(outcome(failed, status, reason)))
    }

    /// Whether a stage before or after the job is to be killed.
    fn must_end(&mut self, role: Role, begun: Instant) -> bool {
        let (is_deleted, shutdown) = (self.orders().kill.is_some(), self.shutdown);
        // The job itself has had at most two of the three periods.
        let is_overdue = shutdown.is_some_and(|Shutdown { since, grace }| since.elapsed() > grace * 3);
        match role {
            Role::Before(_) => is_deleted || shutdown.is_some() || begun.elapsed() > HOOK_LIMIT,
            Role::Notice(_) => is_overdue || begun.elapsed() > NOTICE_LIMIT,
            // The commands after the job also clean up after one that was deleted.
            _ => is_overdue || begun.elapsed() > HOOK_LIMIT,
        }
    }

    fn job(&mut self, role: Role) -> Result<Exit> {
        let mut cgroups =
            match self.shepherd.cgroups.take().map_or_else(|| Cgroups::new(self.dir, self.work), Ok) {
                Ok(cgroups) => cgroups,
                Err(refusal) => return Ok(refusal.into_exit()),
            };
        if self.work.grant.hosts.len() > 1 || remote::is_allocation(self.work) {
            self.start_task_server()?;
        }
        let limit = self
            .work
            .grant
            .memory_limit()
            .filter(|_| cgroups.account.is_none() && self.work.spec.slurm.is_some());
        let ((job, mut words), mut sampler) = (self.start(role)?, MemorySampler::new(self.dir, limit));
        let mut rules = Rules::new(self.work);
        let mut exit = self.attend(job, &mut rules, &mut words, &mut sampler, &mut cgroups);
        kill_leftovers();
        let mut usage = usage();
        match Refusal::parse(&words.refusal()) {
            // Of a job that didn't begin, nothing had any memory.
            Some(refusal) => (exit, usage.maxrss_kib) = (refusal.into_exit(), 0),
            None => usage.maxrss_kib = sampler.verdict(usage.maxrss_kib, &words),
        }
        let largest_process = u64::try_from(usage.maxrss_kib).unwrap_or(0) * 1024;
        usage.peak_bytes = cgroups.account.as_ref().map_or(0, |account| account.peak_bytes(largest_process));
        // Dropping them ends the sessions of ssh.
        self.shepherd.cgroups = Some(cgroups).filter(Cgroups::can_be_kept);
        sampler.meter.complete(&mut usage);
        if let Some(interruption) =
            rules.interruption.filter(|_| role == Role::Job && self.work.spec.stream.is_none())
        {
            self.notify(interruption);
        }
        Ok(Exit { usage, ..exit })
    }

    /// Writes a line into the job's error file, because the accounting has only a code.
    fn notify(&mut self, interruption: Interruption) {
        match self.hook(Role::Notice(interruption), 0) {
            Ok(None) => {}
            Ok(Some(failure)) => eprintln!("shepherd: no line in the job's error file: {}", failure.reason),
            Err(error) => eprintln!("shepherd: no line in the job's error file: {error}"),
        }
    }

    /// Stays with the job until its first process is over, and does what the rules say. After SIGTERM, its other processes
    /// have the rest of the grace period too.
    fn attend(
        &mut self,
        job: Pid,
        rules: &mut Rules<'_>,
        words: &mut Words,
        sampler: &mut MemorySampler,
        cgroups: &mut Cgroups,
    ) -> Exit {
        let mut scratch_space = ScratchSpace::new(self.dir, self.work);
        let (begun, mut checkpointer, mut end, mut is_killed) = (files::clock::uptime(), None, None, false);
        loop {
            // Before, the processes are ours and not the job's.
            let has_begun = words.ended();
            if has_begun && sampler.wait().is_zero() {
                sampler.sample();
                steps::remove_abandoned(&cgroups.membership.steps);
            }
            end = end.or(reap(job));
            if end.is_some() {
                self.read_signals();
            }
            let counters = cgroups.account.as_mut().map_or_else(|| sampler.counters(), Account::counters);
            // Before the amendments: the agent writes the grace time of a preemption before its order.
            let orders = self.orders();
            let amendments = spool::read_amendments(self.dir);
            if let Some(amendments) = amendments.as_ref().filter(|_| has_begun) {
                amendments.time_limit_s.into_iter().for_each(|limit_s| rules.limit_time(self.work, limit_s));
                self.pass_signals(job, &amendments.signals);
            }
            let preemption =
                amendments.and_then(|amendments| amendments.preemption_grace_s).map(Duration::from_secs);
            let shutdown = self.shutdown.map(|shutdown| shutdown.grace);
            let seen =
                Seen { elapsed: files::clock::uptime() - begun, orders, preemption, shutdown, counters };
            let is_in_grace = (rules.has_terminated || self.shepherd.is_signalled) && !is_killed;
            if let Some((status, code)) = end
                && (!is_in_grace || descendants::descendants_seen().is_empty())
            {
                words.ended();
                // A signal or the kernel may have ended it just now. Orders and time limits come too late.
                let shutdown = shutdown.filter(|_| self.shepherd.is_signalled);
                rules.step(&Seen { shutdown, counters, ..Seen::default() });
                return conclude(rules, status, code);
            }
            if scratch_space.must_end(seen.elapsed) {
                rules.end_for_scratch_space(seen.elapsed);
            }
            let acts = rules.step(&seen);
            acts.iter().for_each(|act| self.carry_out(*act, job, &mut checkpointer));
            is_killed = acts.contains(&Act::Kill);
            let due = rules.next_due(seen.elapsed).map_or(fallback(), |due| due - seen.elapsed);
            let pause = if is_killed { KILL_PAUSE } else { due };
            let alarm = cgroups.account.as_ref().and_then(Account::alarm);
            // The stage's end matters only from the first sample on, and a short job is over by then.
            let until_sample = Some(sampler.wait()).filter(|wait| has_begun || !wait.is_zero());
            let fds: Vec<_> =
                words.pending().filter(|_| until_sample.is_none()).into_iter().chain(alarm).collect();
            self.wait(until_sample.map_or(pause, |wait| wait.min(pause)), &fds);
        }
    }

    /// Passes on the new signals of `scancel`.
    fn pass_signals(&mut self, job: Pid, signals: &Signals) {
        // The first process is a relay on the other hosts, and in an interactive job.
        let script = (self.work.is_first_host() && self.work.spec.stream.is_none()).then_some(job);
        for plan::slurm::Signal { number, reach } in signals.after(self.signals_passed).iter().copied() {
            match (reach, script) {
                (Reach::Steps, _) | (Reach::All, None) => steps::signal(None, number, None),
                (Reach::Step(step), _) => steps::signal(Some(step), number, None),
                (Reach::Script, Some(script)) => signal_members(script, number, |pid| pid == script),
                (Reach::Script, None) => {}
                (Reach::TaskServer, _) => {
                    if let Err(error) = self.start_task_server() {
                        eprintln!("shepherd: no task server: {error}");
                    }
                }
                (Reach::All, Some(script)) => {
                    steps::signal(None, number, Some(script));
                    signal_members(script, number, |_| true);
                }
            }
        }
        self.signals_passed = signals.count;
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
            (Act::SignalSteps(number), _) => steps::signal(None, number, None),
            // The rules repeat this act, so the cheap listing is enough.
            (Act::Stop, _) => _ = signal_all(&descendants::descendants_seen(), Signal::STOP),
            (Act::Continue, _) => signal_descendants(Signal::CONT),
            (Act::Terminate, _) => signal_descendants(Signal::TERM),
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

    /// Waits for a child's end, an order, the loss of the lock or the view, or one of `also`.
    fn wait(&mut self, pause: Duration, also: &[std::os::fd::BorrowedFd<'_>]) {
        if let Some(renewer) = self.renewer.take_if(|renewer| renewer.is_due()) {
            renewer.run_in_background();
        }
        let short_for = self.short_until.map(|until| until.saturating_duration_since(Instant::now()));
        if short_for == Some(Duration::ZERO) {
            self.settle();
        }
        // A lost lock stays readable.
        let held =
            self.shepherd.lock.as_ref().and_then(RunLock::held).filter(|held| held.tenure().loss().is_none());
        let lost = held.and_then(|held| held.tenure().ended().fd());
        let losses = lost.into_iter().chain(self.shepherd.view.as_deref().and_then(View::loss_notice));
        let fds: Vec<_> =
            [self.shepherd.signals.as_fd()].into_iter().chain(losses).chain(also.iter().copied()).collect();
        self.shepherd.watch.wait(short_for.map_or(pause, |left| left.min(pause)), &fds);
        self.read_signals();
    }

    /// Makes this run the shepherd's last.
    fn settle(&mut self) {
        if self.short_until.take().is_some() {
            self.shepherd.settle(self.work);
        }
    }

    /// Only SIGTERM has a meaning. A child's end is found by [`reap`], and orders come by file.
    fn read_signals(&mut self) {
        while let Ok(Some(signal)) = self.shepherd.signals.read_signal() {
            self.shepherd.is_signalled |= signal.ssi_signo == Signal::TERM.as_raw().cast_unsigned();
        }
    }
}

/// The exit of a job whose first process has ended with `status`.
fn conclude(rules: &Rules<'_>, status: i32, code: u32) -> Exit {
    // A Slurm job that has lost a process there has failed, whatever its script says.
    if let Some(reason) = rules.memory_kill().filter(|_| status != 0 || rules.is_slurm) {
        return outcome(if status == KILLED || status == 0 { failed::LIMIT } else { code }, status, reason);
    }
    let Some(Cause { failed, reason }) = rules.cause.clone().filter(|cause| cause.failed != 0) else {
        return outcome(code, status, rules.limit_behind(status).unwrap_or_default());
    };
    let status = match (failed, rules.interruption) {
        // It has had time to exit by itself.
        (_, Some(Interruption::TimeLimit)) => status,
        // After the kernel's kill of one process, the script may have gone on to an end of its own.
        (failed::LIMIT, _) | (_, Some(Interruption::HostOutOfMemory | Interruption::ScratchSpace))
            if code == 0 =>
        {
            KILLED
        }
        // A job that has saved its state and left has not succeeded.
        (failed::SIGNALLED, _) if status == 0 => TERMINATED,
        _ => status,
    };
    outcome(failed, status, reason)
}

/// Whether the modes of a directory and of those above it let a user in. Groups are not considered.
fn may_enter(dir: &Path, uid: u32) -> bool {
    let is_open = |dir: &Path| {
        dir.metadata().is_ok_and(|meta| meta.mode() & if meta.uid() == uid { 0o100 } else { 0o001 } != 0)
    };
    uid == 0 || dir.ancestors().all(is_open)
}

/// Whether an earlier run of the series has left the script in the spool as it was.
fn has_script(dir: &Path, script: &[u8]) -> bool {
    let path = script_path(dir);
    path.symlink_metadata().is_ok_and(|meta| meta.mode() & 0o7777 == SCRIPT_MODE)
        && disk::read_bounded(&path, script.len() as u64).is_ok_and(|found| found.bytes == script)
}

/// Writes the script into the spool. If the user cannot get there, the spool gets only a link to it.
fn put_script(dir: &Path, work: &Work, script: &[u8], remover: &mut Remover) -> Result<()> {
    if work.spec.command.is_some() || has_script(dir, script) {
        return Ok(());
    }
    let outside =
        if may_enter(dir, work.person.uid) { None } else { scratch::make_script_dir(work, remover)? };
    let path = script_path(outside.as_deref().unwrap_or(dir));
    Disk::default().remove(&script_path(dir))?;
    if outside.is_some() {
        std::os::unix::fs::symlink(&path, script_path(dir)).at("link to", &path)?;
    }
    // No other user may open it before it has its mode.
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(script)).at("write", &path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(SCRIPT_MODE)).at("set the mode of", &path)?;
    own(&path, &work.person)
}

//! When a running job is signalled, stopped and killed. This is a state machine without I/O.
//!
//! | cause | signal first | killed after | `failed` |
//! |---|---|---|---|
//! | `qdel` | `USR2` with `-notify` | `notify`, or at once | 100 |
//! | `h_rt` | `USR2` with `-notify` | `notify`, or at once | 37 |
//! | `s_rt` | `USR1` | `notify` | 37, unless it exits first |
//! | `h_cpu`, `h_vmem` | | at once | 37 |
//! | `s_cpu`, `s_vmem` | `XCPU` | never | |
//! | eviction with `-ckpt` | the checkpoint's | `grace` | 24 |
//! | eviction without | `USR2` with `-notify` | `notify`, or at once | 25 |
//! | preemption with `-ckpt` or `-notify` | as for an eviction | the longer of that time and the QOS's `grace` | 24 or 25 |
//! | preemption without | `TERM` | the QOS's `grace` | 25 |
//! | the host is out of memory | | at once | 100 |
//! | its `TMPDIR` fills the namespace's disk | | at once | 100 |
//! | shutdown | as for an eviction, and then `TERM` | the shutdown's grace period | 24 with `-ckpt`, 25 if rerunnable, or 100 |
//!
//! A Slurm job gets `CONT` and `TERM` in place of `USR2`, and is killed 30 s later (`a_slurm_job_gets_term_and_time`).
//! At a preemption its steps get `TERM` at once, and that sequence begins after the QOS's `grace`.
//!
//! The kernel's kill at the memory limit ends no job. The job has `failed` 37 only if
//! its own status then is that of a killed process.
//!
//! At a shutdown, the time between the first signal and `TERM` is at most one more grace period.

use std::time::Duration;

use nix::sys::signal::Signal::{SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU, SIGXFSZ};
use plan::Exit;
use plan::config::resources::LIMIT_MEMORY;
use plan::record::failed;
use plan::slurm::KILL_WAIT_S;
use queue::grant::Grant;
use queue::local_time;
use queue::submission::{Dialect, Slurm};
use serde::{Deserialize, Serialize};

use super::cgroup::{Counters, OutOfMemory};
use super::slurm;
use crate::spool::{Kill, Orders, Work};

/// The latest time for a `--signal` that is due before the job's start. Slurm checks for it at this interval.
const EARLY_SIGNAL_AT: Duration = Duration::from_secs(30);

/// What the shepherd sees.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seen {
    /// Since the job's start.
    pub elapsed: Duration,
    pub orders: Orders,
    /// The grace time, once the run is preempted.
    pub preemption: Option<Duration>,
    /// The grace period, once the host shuts down.
    pub shutdown: Option<Duration>,
    pub counters: Counters,
}

/// What it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Act {
    /// To the job's process group.
    Signal(i32),
    /// To its first process alone, or to the rest of the group.
    SignalShell(i32),
    SignalPrograms(i32),
    /// To the processes that `srun` has started on this host.
    SignalSteps(i32),
    Checkpoint,
    /// These four go to all its processes. The first and the last are repeated at every step.
    Stop,
    Continue,
    Terminate,
    Kill,
}

/// Why the job was ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cause {
    pub failed: u32,
    pub reason: String,
}

/// An event that the job's error file gets a line about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Interruption {
    Shutdown,
    HostOutOfMemory,
    ScratchSpace,
    /// The kernel has killed a process at the job's memory limit, and the job has gone on.
    MemoryLimit,
    Preempted,
    /// These three are only for a Slurm job.
    Cancelled,
    TimeLimit,
    Requeued,
}

impl Interruption {
    pub fn reason(self) -> &'static str {
        match self {
            Interruption::Shutdown => Exit::SHUT_DOWN,
            Interruption::HostOutOfMemory => "its host ran out of memory; the job was within its own limit",
            Interruption::ScratchSpace => {
                "its TMPDIR filled the disk that also holds the cluster's namespace"
            }
            Interruption::MemoryLimit => "the job reached its memory limit",
            Interruption::Preempted => "it was preempted",
            Interruption::Cancelled => "it was cancelled",
            Interruption::TimeLimit => "the job reached its time limit",
            Interruption::Requeued => "it was rescheduled",
        }
    }

    /// The line for the job's error file. Tools search the output of a Slurm job for Slurm's words.
    pub fn notice(self, work: &Work) -> String {
        let (id, host) = (slurm::job_id(work), &work.host);
        let cancelled = |why: &str| {
            let at = local_time::iso(files::clock::now_ms());
            format!("slurmstepd: error: *** JOB {id} ON {host} CANCELLED AT {at}{why} ***")
        };
        match self {
            Interruption::Cancelled => cancelled(""),
            Interruption::TimeLimit => cancelled(" DUE TO TIME LIMIT"),
            Interruption::Requeued => cancelled(" DUE TO JOB REQUEUE"),
            Interruption::Preempted if work.spec.slurm.is_some() => cancelled(" DUE TO PREEMPTION"),
            Interruption::MemoryLimit if work.spec.slurm.is_some() => {
                format!(
                    "slurmstepd: error: Detected 1 oom-kill event(s) in StepId={id}.batch: {}",
                    self.reason()
                )
            }
            Interruption::MemoryLimit => format!("brickyard: a process was killed because {}", self.reason()),
            _ => format!("brickyard: the job was ended because {}", self.reason()),
        }
    }
}

#[derive(Debug)]
pub(super) struct Rules<'a> {
    grant: &'a Grant,
    is_rerunnable: bool,
    is_movable: bool,
    pub is_slurm: bool,
    is_first_host: bool,
    /// Whether its first process is a script, and no relay.
    takes_signals: bool,
    /// `-notify`.
    warns: bool,
    /// The signal of `s_rt` and that of Slurm's `--signal`, each with its time, until it is sent.
    alarms: [Option<(Duration, Act)>; 2],
    /// `h_rt`; 0 for none.
    limit_s: u64,
    /// The limits of wall-clock time that are still to come.
    hard_time: Option<Duration>,
    soft_time: Option<Duration>,
    /// The soft limit for which the job has got `XCPU`.
    soft_limit: Option<&'static str>,
    /// Whether the job has lasted until its `s_rt`.
    is_over_soft_time: bool,
    next_checkpoint: Option<Duration>,
    stop_at: Option<Duration>,
    is_stopped: bool,
    kill_at: Option<Duration>,
    /// The end of the grace time, once the run is preempted.
    grace_ends_at: Option<Duration>,
    /// When a shutdown sends `TERM`.
    terminate_at: Option<Duration>,
    pub has_terminated: bool,
    pub cause: Option<Cause>,
    /// The last such event.
    pub interruption: Option<Interruption>,
}

impl<'a> Rules<'a> {
    /// Wall-clock limits and warnings belong to the first host. The others follow its end.
    pub fn new(work: &'a Work) -> Rules<'a> {
        let (grant, is_first) = (&work.grant, work.is_first_host());
        let time = |name| grant.limit(&[name]).filter(|_| is_first).map(Duration::from_secs);
        // A signal would end the relay of an interactive job instead of reaching the command.
        let takes_signals = is_first && work.spec.stream.is_none();
        let soft = time("s_rt").filter(|_| takes_signals).map(|at| (at, Act::Signal(SIGUSR1 as i32)));
        let limit_s = grant.limit(&["h_rt"]).unwrap_or(0);
        let interval =
            grant.checkpoint.as_ref().map(|saving| saving.interval_s).filter(|s| *s > 0 && takes_signals);
        Rules {
            grant,
            is_rerunnable: work.rerun,
            is_movable: work.is_movable(),
            is_slurm: work.spec.slurm.is_some(),
            is_first_host: is_first,
            takes_signals,
            warns: work.spec.notify && takes_signals,
            alarms: [soft, slurm_alarm(work, limit_s)],
            limit_s,
            hard_time: time("h_rt"),
            soft_time: time("s_rt").map(|at| at + Duration::from_secs(grant.notify_s)),
            soft_limit: None,
            is_over_soft_time: false,
            next_checkpoint: interval.map(Duration::from_secs),
            stop_at: None,
            is_stopped: false,
            kill_at: None,
            grace_ends_at: None,
            terminate_at: None,
            has_terminated: false,
            cause: None,
            interruption: None,
        }
    }

    /// Replaces `h_rt`. `--signal` comes again before a new limit.
    pub fn limit_time(&mut self, work: &Work, limit_s: u64) {
        if std::mem::replace(&mut self.limit_s, limit_s) != limit_s {
            self.hard_time = (limit_s > 0 && work.is_first_host()).then(|| Duration::from_secs(limit_s));
            self.alarms[1] = slurm_alarm(work, limit_s);
        }
    }

    /// Kills the job, because its `TMPDIR` takes the space of a namespace server.
    pub fn end_for_scratch_space(&mut self, now: Duration) {
        self.interrupt(now, failed::SIGNALLED, Interruption::ScratchSpace);
    }

    /// The next time at which something is due.
    pub fn next_due(&self, elapsed: Duration) -> Option<Duration> {
        let times = [
            self.hard_time,
            self.soft_time,
            self.next_checkpoint,
            self.stop_at,
            self.grace_ends_at,
            self.terminate_at,
            self.kill_at,
        ];
        times
            .into_iter()
            .flatten()
            .chain(self.alarms.iter().flatten().map(|(at, _)| *at))
            .filter(|at| *at > elapsed)
            .min()
    }

    pub fn step(&mut self, seen: &Seen) -> Vec<Act> {
        let mut acts = Vec::new();
        self.check_shutdown(seen, &mut acts);
        self.check_preemption(seen, &mut acts);
        self.check_orders(seen, &mut acts);
        self.check_limits(seen, &mut acts);
        if self.kill_at.is_some_and(|at| at <= seen.elapsed) {
            return vec![Act::Kill];
        }
        // A job that is to end must run, or else it could not act on its warning.
        if !seen.orders.suspend || self.kill_at.or(self.grace_ends_at).is_some() {
            self.stop_at = None;
            acts.extend(std::mem::take(&mut self.is_stopped).then_some(Act::Continue));
        } else if self.stop_at.is_none() {
            self.stop_at = Some(seen.elapsed + self.warn(SIGUSR1 as i32, &mut acts));
        }
        self.is_stopped = self.stop_at.is_some_and(|at| at <= seen.elapsed);
        if self.is_stopped {
            acts.push(Act::Stop);
        } else if self.kill_at.is_none() && self.next_checkpoint.take_if(|at| *at <= seen.elapsed).is_some() {
            let interval = self.grant.checkpoint.as_ref().map_or(0, |saving| saving.interval_s);
            self.next_checkpoint = seen.elapsed.checked_add(Duration::from_secs(interval));
            acts.push(Act::Checkpoint);
        }
        acts
    }

    /// Sends the signal of `-notify`, and returns the time that the job has after it.
    fn warn(&self, signal: i32, acts: &mut Vec<Act>) -> Duration {
        acts.extend(self.warns.then_some(Act::Signal(signal)));
        Duration::from_secs(if self.warns { self.grant.notify_s } else { 0 })
    }

    /// The first cause is accounted, and the earliest time counts.
    fn end(&mut self, at: Duration, failed: u32, reason: String) {
        self.kill_at = Some(self.kill_at.map_or(at, |before| before.min(at)));
        self.cause.get_or_insert(Cause { failed, reason });
    }

    fn warn_and_end(
        &mut self,
        seen: &Seen,
        acts: &mut Vec<Act>,
        event: Interruption,
        Cause { failed, reason }: Cause,
    ) {
        if self.kill_at.is_some() {
            return;
        }
        let wait = if self.is_slurm {
            acts.extend([Act::Continue, Act::Terminate]);
            (self.has_terminated, self.interruption) = (true, Some(event));
            Duration::from_secs(KILL_WAIT_S)
        } else {
            self.warn(SIGUSR2 as i32, acts)
        };
        self.end(seen.elapsed + wait, failed, reason);
    }

    fn interrupt(&mut self, at: Duration, failed: u32, interruption: Interruption) {
        if self.cause.is_none() {
            self.interruption = Some(interruption);
        }
        self.end(at, failed, interruption.reason().into());
    }

    fn check_shutdown(&mut self, seen: &Seen, acts: &mut Vec<Act>) {
        let Some(grace) = seen.shutdown else { return };
        if self.terminate_at.is_none() {
            let failed = if self.is_rerunnable { failed::RESCHEDULE } else { failed::SIGNALLED };
            let (warning, failed) = match self.grant.checkpoint.as_ref().filter(|_| self.is_movable) {
                // It has had its warning.
                _ if self.kill_at.is_some() => (grace, failed),
                Some(saving) => {
                    acts.push(Act::Checkpoint);
                    (Duration::from_secs(saving.grace_s), failed::MIGRATING)
                }
                None => (self.warn(SIGUSR2 as i32, acts), failed),
            };
            let at = seen.elapsed + warning.min(grace);
            self.terminate_at = Some(at);
            self.interrupt(at + grace, failed, Interruption::Shutdown);
        }
        if self.terminate_at.is_some_and(|at| at <= seen.elapsed)
            && !std::mem::replace(&mut self.has_terminated, true)
        {
            acts.push(Act::Terminate);
        }
    }

    /// The other hosts only pass on the warning to their steps. They follow the end on the first host.
    fn check_preemption(&mut self, seen: &Seen, acts: &mut Vec<Act>) {
        if let Some(grace) = seen.preemption.filter(|_| self.kill_at.or(self.grace_ends_at).is_none()) {
            self.grace_ends_at = Some(seen.elapsed.saturating_add(grace));
            if self.is_slurm && !grace.is_zero() {
                acts.extend([Act::Continue, Act::SignalSteps(SIGTERM as i32)]);
            }
            if self.is_first_host {
                self.preempt(seen.elapsed, grace, acts);
            }
        }
        if self.is_slurm && self.is_first_host && self.grace_ends_at.is_some_and(|at| at <= seen.elapsed) {
            let cause = Cause { failed: failed::RESCHEDULE, reason: Interruption::Preempted.reason().into() };
            self.warn_and_end(seen, acts, Interruption::Preempted, cause);
        }
    }

    /// The job counts as preempted from now on, even if it exits by itself.
    fn preempt(&mut self, now: Duration, grace: Duration, acts: &mut Vec<Act>) {
        let event = Interruption::Preempted;
        if self.is_slurm {
            self.interruption = Some(event);
            self.cause = Some(Cause { failed: failed::RESCHEDULE, reason: event.reason().into() });
        } else if let Some(saving) = &self.grant.checkpoint {
            acts.push(Act::Checkpoint);
            let wait = grace.max(Duration::from_secs(saving.grace_s));
            self.interrupt(now.saturating_add(wait), failed::MIGRATING, event);
        } else {
            self.has_terminated = self.takes_signals && !self.warns && !grace.is_zero();
            acts.extend(self.has_terminated.then_some(Act::Terminate));
            let wait = grace.max(self.warn(SIGUSR2 as i32, acts));
            self.interrupt(now.saturating_add(wait), failed::RESCHEDULE, event);
        }
    }

    fn check_orders(&mut self, seen: &Seen, acts: &mut Vec<Act>) {
        match seen.orders.kill {
            Some(Kill::Now) => self.end(seen.elapsed, 0, String::new()),
            Some(Kill::AfterWarning) => self.warn_and_end(
                seen,
                acts,
                Interruption::Cancelled,
                Cause { failed: 0, reason: String::new() },
            ),
            None => {}
        }
        if !seen.orders.evict || self.kill_at.or(self.grace_ends_at).is_some() {
            return;
        }
        let Some(saving) = &self.grant.checkpoint else {
            let cause = Cause { failed: failed::RESCHEDULE, reason: Interruption::Requeued.reason().into() };
            return self.warn_and_end(seen, acts, Interruption::Requeued, cause);
        };
        acts.push(Act::Checkpoint);
        self.end(
            seen.elapsed + Duration::from_secs(saving.grace_s),
            failed::MIGRATING,
            "it was moved".into(),
        );
    }

    fn check_limits(&mut self, seen: &Seen, acts: &mut Vec<Act>) {
        let (grant, now, Counters { cpu, anonymous_bytes, out_of_memory }) =
            (self.grant, seen.elapsed, seen.counters);
        let exceeded = |name: &str| exceeded(grant, &[name]).unwrap_or_default();
        self.is_over_soft_time |= grant.limit(&["s_rt"]).is_some_and(|limit| now.as_secs() >= limit);
        acts.extend(self.alarms.iter_mut().filter_map(|alarm| Some(alarm.take_if(|(at, _)| *at <= now)?.1)));
        if self.hard_time.take_if(|at| *at <= now).is_some() {
            let cause = Cause {
                failed: failed::LIMIT,
                reason: Exit::exceeded("h_rt", &format!("{} s", self.limit_s)),
            };
            self.warn_and_end(seen, acts, Interruption::TimeLimit, cause);
        }
        if self.soft_time.take_if(|at| *at <= now).is_some() {
            self.end(now, failed::LIMIT, exceeded("s_rt"));
        }
        let is_over_cpu = |name| grant.limit(&[name]).is_some_and(|limit| cpu >= Duration::from_secs(limit));
        if is_over_cpu("h_cpu") {
            self.end(now, failed::LIMIT, exceeded("h_cpu"));
        }
        match grant.memory_limit().zip(out_of_memory) {
            Some((_, OutOfMemory::OwnLimit)) => {
                self.interruption.get_or_insert(Interruption::MemoryLimit);
            }
            Some((_, OutOfMemory::Host)) => {
                self.interrupt(now, failed::SIGNALLED, Interruption::HostOutOfMemory)
            }
            None => {}
        }
        let is_over_memory = |name: &&str| grant.limit(&[name]).is_some_and(|limit| anonymous_bytes > limit);
        let over =
            is_over_cpu("s_cpu").then_some("s_cpu").or(["s_vmem", "s_rss"].into_iter().find(is_over_memory));
        if over.is_some() && self.soft_limit.is_none() {
            self.soft_limit = over;
            acts.push(Act::Signal(SIGXCPU as i32));
        }
    }

    /// Names the memory limit, if a process was killed there and nothing else has ended the job.
    pub fn memory_kill(&self) -> Option<String> {
        let is_only_event = self.interruption == Some(Interruption::MemoryLimit) && self.cause.is_none();
        exceeded(self.grant, &LIMIT_MEMORY).filter(|_| is_only_event)
    }

    /// Names the limit whose signal has ended a job with this exit status. The kernel sends some of these signals itself.
    pub fn limit_behind(&self, status: i32) -> Option<String> {
        let is = |signal: nix::sys::signal::Signal| status == 128 + signal as i32;
        match self.soft_limit {
            Some(name) if is(SIGXCPU) => exceeded(self.grant, &[name]),
            _ if is(SIGXCPU) => exceeded(self.grant, &["s_cpu", "h_cpu"]),
            _ if is(SIGXFSZ) => exceeded(self.grant, &["h_fsize", "s_fsize"]),
            _ if is(SIGUSR1) && self.is_over_soft_time => exceeded(self.grant, &["s_rt"]),
            _ => None,
        }
    }
}

/// The time and the recipients of `--signal`.
fn slurm_alarm(work: &Work, limit_s: u64) -> Option<(Duration, Act)> {
    let Some(Dialect::Slurm(Slurm { signal: Some((signal, before_s)), signals_shell, .. })) =
        &work.spec.dialect
    else {
        return None;
    };
    let limit = Duration::from_secs(limit_s);
    let (at, is_slurm) = (limit.saturating_sub(Duration::from_secs(*before_s)), work.spec.slurm.is_some());
    let act = match (*signals_shell, is_slurm) {
        (true, _) => Act::SignalShell(*signal),
        (false, true) => Act::SignalSteps(*signal),
        (false, false) => Act::SignalPrograms(*signal),
    };
    let has_script = work.is_first_host() && work.spec.stream.is_none();
    let is_due = limit_s > 0 && (has_script || matches!(act, Act::SignalSteps(_)));
    is_due.then_some((if is_slurm && at.is_zero() { EARLY_SIGNAL_AT.min(limit / 2) } else { at }, act))
}

/// The reason that names the smallest of some limits. `None` if the run has none of them.
fn exceeded(grant: &Grant, names: &[&str]) -> Option<String> {
    let limits = names.iter().filter_map(|name| Some((grant.limit(&[name])?, *name)));
    let (amount, name) = limits.min_by_key(|(amount, _)| *amount)?;
    let unit = if name.ends_with("_rt") || name.ends_with("_cpu") { "s" } else { "bytes" };
    Some(Exit::exceeded(name, &format!("{amount} {unit}")))
}

#[cfg(test)]
mod tests {
    use queue::grant::Saving;

    use super::*;
    use crate::shepherd::environment;

    const USR1: Act = Act::Signal(SIGUSR1 as i32);
    const USR2: Act = Act::Signal(SIGUSR2 as i32);

    fn work(limits: &[(&str, u64)], notify: bool) -> Work {
        let mut work = environment::tests::work();
        work.grant.limits = limits.iter().map(|(name, limit)| ((*name).to_owned(), *limit)).collect();
        (work.grant.notify_s, work.spec.notify) = (5, notify);
        work
    }

    /// Steps once a second with a busy job, and returns each new act with its time, and the `failed` code.
    fn play(work: &Work, orders: impl Fn(u64) -> Orders) -> (Vec<(u64, Act)>, Option<u32>) {
        play_shutdown(work, orders, u64::MAX)
    }

    /// The same on a host that shuts down at a time, with a grace period of 8 s.
    fn play_shutdown(work: &Work, orders: impl Fn(u64) -> Orders, at: u64) -> (Vec<(u64, Act)>, Option<u32>) {
        let (mut rules, mut acts) = (Rules::new(work), Vec::new());
        for second in 0..30 {
            let elapsed = Duration::from_secs(second);
            let seen = Seen {
                elapsed,
                orders: orders(second),
                preemption: None,
                shutdown: (second >= at).then_some(Duration::from_secs(8)),
                counters: Counters { cpu: elapsed, ..Counters::default() },
            };
            acts.extend(rules.step(&seen).into_iter().map(|act| (second, act)));
        }
        acts.dedup_by(|later, earlier| later.1 == earlier.1 && matches!(later.1, Act::Stop | Act::Kill));
        (acts, rules.cause.map(|cause| cause.failed))
    }

    #[test]
    fn limits_warn_and_kill_as_in_grid_engine() {
        for (limits, notify, acts) in [
            (&[("h_rt", 10)][..], false, &[(10, Act::Kill)][..]),
            (&[("h_rt", 10)], true, &[(10, USR2), (15, Act::Kill)]),
            (&[("s_rt", 10)], false, &[(10, USR1), (15, Act::Kill)]),
            (&[("s_rt", 10), ("h_rt", 12)], false, &[(10, USR1), (12, Act::Kill)]),
            (&[("s_cpu", 3), ("h_cpu", 7)], true, &[(3, Act::Signal(SIGXCPU as i32)), (7, Act::Kill)]),
        ] {
            assert_eq!(
                play(&work(limits, notify), |_| Orders::default()),
                (acts.to_vec(), Some(failed::LIMIT)),
                "{limits:?}"
            );
        }
    }

    #[test]
    fn a_slurm_job_gets_term_and_time() {
        let (signal, ended) = (SIGUSR2 as i32, |at| [(at, Act::Continue), (at, Act::Terminate)]);
        for (before_s, warned_at) in [(3, 7), (90, 5)] {
            let mut work = slurm::tests::work(Slurm { signal: Some((signal, before_s)), ..Slurm::default() });
            work.grant.limits.insert("h_rt".into(), 10);
            let acts = [&[(warned_at, Act::SignalSteps(signal))][..], &ended(10)[..]].concat();
            assert_eq!(play(&work, |_| Orders::default()), (acts, Some(failed::LIMIT)));
        }
        let work = slurm::tests::work(Slurm::default());
        let (mut rules, orders) =
            (Rules::new(&work), Orders { kill: Some(Kill::AfterWarning), ..Orders::default() });
        let acts = [0, 29, 30].map(|second| {
            rules.step(&Seen { elapsed: Duration::from_secs(second), orders, ..Seen::default() })
        });
        assert_eq!(acts, [vec![Act::Continue, Act::Terminate], vec![], vec![Act::Kill]]);
    }

    /// Preempts a job at 2 s, and returns each new act with its time, and the `failed` code.
    fn play_preemption(work: &Work, grace_s: u64) -> (Vec<(u64, Act)>, Option<u32>) {
        let mut rules = Rules::new(work);
        let mut acts = Vec::new();
        for second in 2..60 {
            let seen = Seen {
                elapsed: Duration::from_secs(second),
                orders: Orders { evict: work.is_first_host(), suspend: true, kill: None },
                preemption: Some(Duration::from_secs(grace_s)),
                ..Seen::default()
            };
            acts.extend(rules.step(&seen).into_iter().map(|act| (second, act)));
        }
        acts.dedup_by_key(|(_, act)| *act);
        (acts, rules.cause.map(|cause| cause.failed))
    }

    #[test]
    fn a_preempted_job_has_the_grace_time_of_its_qos() {
        let requeued = |acts: &[(u64, Act)]| (acts.to_vec(), Some(failed::RESCHEDULE));
        let mut plain = work(&[], false);
        assert_eq!(play_preemption(&plain, 0), requeued(&[(2, Act::Kill)]));
        assert_eq!(play_preemption(&plain, 10), requeued(&[(2, Act::Terminate), (12, Act::Kill)]));
        assert_eq!(play_preemption(&work(&[], true), 10), requeued(&[(2, USR2), (12, Act::Kill)]));
        assert_eq!(play_preemption(&work(&[], true), 1), requeued(&[(2, USR2), (7, Act::Kill)]));
        plain.grant.checkpoint = Some(Saving { grace_s: 3, ..Saving::default() });
        let saved = vec![(2, Act::Checkpoint), (12, Act::Kill)];
        assert_eq!(play_preemption(&plain, 10), (saved, Some(failed::MIGRATING)));

        let mut slurm = slurm::tests::work(Slurm::default());
        let warned = [(2, Act::Continue), (2, Act::SignalSteps(SIGTERM as i32))];
        let ended = |at| [(at, Act::Continue), (at, Act::Terminate), (at + 30, Act::Kill)];
        assert_eq!(play_preemption(&slurm, 0), requeued(&ended(2)));
        assert_eq!(play_preemption(&slurm, 10), requeued(&[&warned[..], &ended(12)].concat()));
        slurm.grant.hosts = vec![("first".into(), 1), (slurm.host.clone(), 1)];
        assert_eq!(play_preemption(&slurm, 10), (warned.to_vec(), None));
    }

    #[test]
    fn a_new_time_limit_moves_the_end_and_its_signal() {
        let mut work = slurm::tests::work(Slurm { signal: Some((10, 5)), ..Slurm::default() });
        work.grant.limits.insert("h_rt".into(), 10);
        let mut rules = Rules::new(&work);
        let mut step = |limit_s, second| {
            rules.limit_time(&work, limit_s);
            rules.step(&Seen { elapsed: Duration::from_secs(second), ..Seen::default() })
        };
        let acts = [step(60, 10), step(60, 55), step(60, 56), step(0, 60), step(3, 61)];
        let ended = vec![Act::SignalSteps(10), Act::Continue, Act::Terminate];
        assert_eq!(acts, [vec![], vec![Act::SignalSteps(10)], vec![], vec![], ended]);
    }

    #[test]
    fn a_limit_is_named_if_its_signal_has_ended_the_job() {
        let work = work(&[("s_rt", 10), ("s_vmem", 100), ("h_fsize", 7)], false);
        let mut rules = Rules::new(&work);
        let named = |rules: &Rules<'_>| {
            let reason = |signal| rules.limit_behind(128 + signal as i32).unwrap_or_default();
            [SIGUSR1, SIGXCPU, SIGXFSZ]
                .map(|signal| Exit { reason: reason(signal), ..Exit::default() }.limit())
        };
        assert_eq!(named(&rules), [None, None, Some("h_fsize")]);
        let counters = Counters { anonymous_bytes: 101, ..Counters::default() };
        rules.step(&Seen { elapsed: Duration::from_secs(10), counters, ..Seen::default() });
        assert_eq!(named(&rules), ["s_rt", "s_vmem", "h_fsize"].map(Some));
    }

    #[test]
    fn a_suspended_job_is_woken_for_its_warning_and_a_withdrawn_one_gets_none() {
        let orders = |kill| {
            move |second| Orders { suspend: second >= 1, kill: (second >= 10).then_some(kill), evict: false }
        };
        let warned = [(1, USR1), (6, Act::Stop), (10, USR2), (10, Act::Continue), (15, Act::Kill)];
        assert_eq!(play(&work(&[], true), orders(Kill::AfterWarning)).0, warned);
        assert_eq!(play(&work(&[], true), orders(Kill::Now)).0, [(1, USR1), (6, Act::Stop), (10, Act::Kill)]);
    }

    #[test]
    fn a_shutdown_warns_terminates_and_kills_in_bounded_time() {
        // The orders for older shepherds come with it.
        let orders = |second| Orders {
            evict: second >= 2,
            kill: (second >= 2).then_some(Kill::AfterWarning),
            suspend: false,
        };
        let check = |work: &Work, acts: &[(u64, Act)], failed| {
            assert_eq!(play_shutdown(work, orders, 2), (acts.to_vec(), Some(failed)));
        };
        let (mut plain, mut warned) = (work(&[], false), work(&[], true));
        check(&plain, &[(2, Act::Terminate), (10, Act::Kill)], failed::SIGNALLED);
        check(&warned, &[(2, USR2), (7, Act::Terminate), (15, Act::Kill)], failed::SIGNALLED);
        (warned.grant.notify_s, warned.rerun) = (3600, true);
        check(&warned, &[(2, USR2), (10, Act::Terminate), (18, Act::Kill)], failed::RESCHEDULE);
        plain.grant.checkpoint = Some(Saving { grace_s: 3, ..Saving::default() });
        check(&plain, &[(2, Act::Checkpoint), (5, Act::Terminate), (13, Act::Kill)], failed::MIGRATING);
    }

    #[test]
    fn a_suspended_job_is_woken_for_a_shutdown() {
        let acts = play_shutdown(&work(&[], false), |_| Orders { suspend: true, ..Orders::default() }, 2).0;
        assert_eq!(acts, [(0, Act::Stop), (2, Act::Terminate), (2, Act::Continue), (10, Act::Kill)]);
    }

    #[test]
    fn checkpoints_are_periodic_and_come_once_more_before_a_move() {
        let mut work = work(&[], false);
        let evict = |second| Orders { evict: second >= 9, ..Orders::default() };
        assert_eq!(play(&work, evict), (vec![(9, Act::Kill)], Some(failed::RESCHEDULE)));
        work.grant.checkpoint = Some(Saving { interval_s: 4, grace_s: 7, ..Saving::default() });
        let acts = vec![(4, Act::Checkpoint), (8, Act::Checkpoint), (9, Act::Checkpoint), (16, Act::Kill)];
        assert_eq!(play(&work, evict), (acts, Some(failed::MIGRATING)));
    }
}

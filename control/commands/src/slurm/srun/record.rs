//! A step's entry in the record of its run: it waits for its resources, and notes its usage and its end.
//!
//! A step runs even if the record on the mount cannot be written, as with a full quota. It then shares the job only with the
//! steps of its own host.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::watch::fallback;
use plan::slurm::State;
use plan::steps::Part;
use queue::steps::{Admitted, Record, StepEnd, StepInfo, StepUsage};

use super::args::Args;
use super::attend::Outcome;
use super::job::Job;
use super::layout::Shape;
use crate::slurm::allocation::End;
use crate::{Failure, warn};

/// The reports of all hosts that arrive within this time are written together.
const GATHER_FOR: Duration = Duration::from_millis(500);
/// The most characters of a step's name in the record.
const NAME_MAX: usize = 256;
/// What Slurm shows as the signal of a step that has run out of memory.
const OUT_OF_MEMORY: i32 = 125;

/// A step's resources. They are free when this is dropped.
pub(super) struct Seat {
    record: Option<Record>,
    pub admitted: Admitted,
}

fn describe(args: &Args, job: &Job, shape: &Shape, admitted: &Admitted) -> StepInfo {
    let parts = || admitted.parts.iter();
    let memory = |part: &Part| {
        let limits = [shape.memory_limit(part), shape.hosts[part.host].memory_bytes];
        limits.into_iter().filter(|bytes| *bytes > 0).min().unwrap_or(0)
    };
    StepInfo {
        run: job.key,
        number: admitted.number,
        name: args.name.as_deref().unwrap_or(args.program()).chars().take(NAME_MAX).collect(),
        hosts: parts().map(|part| job.hosts[part.host].0.clone()).collect(),
        tasks: shape.need.tasks,
        cpus: parts().map(|part| shape.cpu_count(part)).sum(),
        gpus: parts().map(|part| shape.gpu_count(part)).sum(),
        memory_bytes: parts().map(memory).fold(0, u64::saturating_add),
        time_limit_s: args.time_limit.map(|limit| limit.as_secs()),
        started_ms: now_ms(),
        usage: StepUsage::default(),
        end: None,
    }
}

/// `None` if the time of `--immediate` is up.
fn wait_in(record: Record, args: &Args, job: &Job, shape: &Shape) -> files::Result<Option<Seat>> {
    let need = &shape.need;
    let admit = || record.admit(need, &shape.hosts, |admitted| describe(args, job, shape, admitted));
    if let Some(admitted) = admit()? {
        return Ok(Some(Seat { record: Some(record), admitted }));
    }
    let begun = Instant::now();
    let mut has_told = false;
    let mut tell = || {
        if !std::mem::replace(&mut has_told, true) {
            let id = job.id;
            args.voice.info(&format!(
                "Job {id} step creation temporarily disabled, retrying (Requested nodes are busy)"
            ));
        }
    };
    if args.patience.is_none() && !record.lead_line(need, false)? {
        tell();
        record.lead_line(need, true)?;
    }
    let mut watch = record.watch();
    let mut next_test = Instant::now() + fallback() / 4;
    let admitted = loop {
        let left = args.patience.map_or(Duration::MAX, |patience| patience.saturating_sub(begun.elapsed()));
        // No event reports a step that was killed.
        let is_due = left.is_zero() || Instant::now() >= next_test;
        if is_due {
            record.forget_killed()?;
            next_test = Instant::now() + fallback();
        }
        match admit()? {
            Some(admitted) => break admitted,
            None if left.is_zero() => return Ok(None),
            None if is_due => tell(),
            None => {}
        }
        watch.wait(left.min(next_test.saturating_duration_since(Instant::now())));
    };
    record.leave_line(need)?;
    if has_told {
        args.voice.info(&format!("Step created for job {}", job.id));
    }
    Ok(Some(Seat { record: Some(record), admitted }))
}

/// Waits until the job has the resources for the step.
pub(super) fn wait_for_seat(args: &Args, job: &Job, shape: &Shape) -> Result<Seat, Failure> {
    let local = job.local_record.as_deref();
    let wait = |record| wait_in(record, args, job, shape);
    // An older cluster has no directory of steps, and a job may have removed its `TMPDIR`.
    let tell = |error: &files::Error| {
        if !error.is_not_found() {
            warn(&format!("the step is not recorded, and may share resources with others: {error}"));
        }
    };
    let shared = Record::shared(&job.layout, job.key, local).and_then(wait).inspect_err(tell).ok();
    let seat = shared.or_else(|| Record::local(local?, job.key).and_then(wait).inspect_err(tell).ok());
    let alone = || Seat {
        record: None,
        admitted: Admitted { number: std::process::id(), parts: shape.when_idle.clone() },
    };
    seat.unwrap_or_else(|| Some(alone())).ok_or_else(|| job.refusal("Requested nodes are busy"))
}

/// Writes a step's usage on a thread of its own, so that the step does not wait for the mount.
pub(super) struct Recorder {
    reports: mpsc::Sender<StepUsage>,
    thread: JoinHandle<Written>,
}

struct Written {
    seat: Seat,
    last: StepUsage,
}

impl Recorder {
    pub fn start(seat: Seat) -> Recorder {
        let (reports, received) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut last = StepUsage::default();
            let mut due: Option<Instant> = None;
            loop {
                let left = due
                    .map_or(Duration::from_secs(3_600), |due| due.saturating_duration_since(Instant::now()));
                match received.recv_timeout(left) {
                    Ok(usage) => {
                        last = usage;
                        due.get_or_insert_with(|| Instant::now() + GATHER_FOR);
                    }
                    Err(mpsc::RecvTimeoutError::Timeout) => {
                        if let (Some(_), Some(record)) = (due.take(), &seat.record) {
                            let _the_end_tries_again =
                                record.report(seat.admitted.number, last.clone(), None);
                        }
                    }
                    Err(mpsc::RecvTimeoutError::Disconnected) => return Written { seat, last },
                }
            }
        });
        Recorder { reports, thread }
    }

    pub fn note(&self, usage: StepUsage) {
        let _lives_until_finish = self.reports.send(usage);
    }

    /// Writes the step's end, which frees its resources. `None` stands for a step that could not start.
    pub fn finish(self, outcome: Option<&Outcome>) {
        drop(self.reports);
        let Ok(Written { seat: Seat { record: Some(record), admitted }, last }) = self.thread.join() else {
            return;
        };
        let state = outcome.map_or(State::Failed, |outcome| outcome.state);
        let (code, signal) = match outcome.map_or(End::Exited(1), |outcome| outcome.worst) {
            _ if state == State::OutOfMemory => (0, OUT_OF_MEMORY),
            End::Exited(code) => (code, 0),
            End::Killed(signal) => (0, signal),
        };
        let end = StepEnd { at_ms: now_ms(), state, code, signal };
        if let Err(error) = record.report(admitted.number, last, Some(end)) {
            warn(&format!("the end of the step is not recorded: {error}"));
        }
    }
}

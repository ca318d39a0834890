//! What follows from a host's report about a run.

use crate::ids::RunKey;
use crate::queue::Queue;
use crate::record::{Exit, NewJob, Phase, Record, Run, UNBEGUN_RUNS_MAX, Verdict, failed};

impl Queue {
    /// A host says that a run began. `None`: known already, or over.
    pub fn report_started(&self, key: RunKey, at_ms: i64) -> Option<Record> {
        let (_, run) = self.live(key)?;
        (run.phase == Phase::Transferring).then_some(Record::Started { key, at_ms })
    }

    /// A run is over on a host. `None`: known already. The caller adds the accounting line and the half-life.
    pub fn report_ended(&self, key: RunKey, host: &str, exit: Exit) -> Option<Record> {
        let (job, run) = self.live(key).filter(|(_, run)| run.is_on(host))?;
        if run.hosts().nth(1).is_some() {
            return Some(Record::EndedOn { key, host: host.to_owned(), exit });
        }
        let mut exit = merge(run, host, exit);
        let verdict = judge(&job.new, run, &mut exit);
        Some(Record::Ended { key, exit, verdict, ledger: None, half_life_s: 0 })
    }
}

/// The end of a run on all its hosts: the times of the first host, the usage of all, and the outcome of the host that
/// ended it. It is a success only if all hosts have stored its files.
fn merge(run: &Run, last_host: &str, last: Exit) -> Exit {
    let parts = || run.ended_on.iter().map(|(host, exit)| (host.as_str(), exit)).chain([(last_host, &last)]);
    let mut exit = parts().find(|(host, _)| *host == run.host).map_or(&last, |(_, exit)| exit).clone();
    parts().filter(|(host, _)| *host != run.host).for_each(|(_, part)| exit.usage.add(&part.usage));
    let cause = if exit.started_ms.is_some() && exit.failed == 0 && exit.exit_status == 0 {
        // The master kills the parts of a script that has succeeded. Only their files matter.
        parts().find(|(_, part)| part.lost || part.failed == failed::OUTPUT)
    } else {
        run.ended_on.first().map(|(host, part)| (host.as_str(), part))
    };
    let Some((host, cause)) = cause.filter(|(host, _)| *host != run.host && !run.deleting) else {
        return exit;
    };
    Exit {
        failed: if cause.failed == 0 { failed::SIGNALLED } else { cause.failed },
        exit_status: cause.exit_status,
        reason: format!("on {host}: {}", cause.reason),
        lost: cause.lost || exit.lost,
        unbegun: cause.unbegun && exit.started_ms.is_none(),
        ..exit
    }
}

/// Decides what becomes of the task, and completes the exit's `failed` code.
fn judge(new: &NewJob, run: &Run, exit: &mut Exit) -> Verdict {
    if run.deleting {
        if exit.started_ms.is_some() && exit.failed == 0 && exit.exit_status > 128 {
            exit.failed = failed::SIGNALLED;
        }
        return Verdict::Deleted;
    }
    if exit.lost {
        exit.failed = failed::NO_STATUS;
        return if run.allocation.rerun { Verdict::Requeued } else { Verdict::Lost };
    }
    if exit.is_returned() || (exit.unbegun && run.restarts() + 1 < UNBEGUN_RUNS_MAX) {
        return Verdict::Requeued;
    }
    let is_slurm = new.slurm.is_some();
    // A Slurm job is told of its preemption, and may then save its state and exit. Another job that exits has finished.
    let was_stopped = matches!(exit.failed, failed::MIGRATING | failed::RESCHEDULE);
    if let Some(by) = run.preempted_by.filter(|_| was_stopped || is_slurm && exit.failed != failed::LIMIT) {
        exit.reason = format!("{}{by}", Exit::PREEMPTED);
        if !run.allocation.rerun {
            exit.failed = if was_stopped { failed::SIGNALLED } else { exit.failed };
            return Verdict::Deleted;
        }
        exit.failed = if was_stopped { exit.failed } else { failed::RESCHEDULE };
        return Verdict::Requeued;
    }
    // A job that requeues itself may exit before the order reaches its host.
    if is_slurm && run.evicting {
        exit.failed = failed::RESCHEDULE;
        return Verdict::Requeued;
    }
    match (exit.failed, exit.exit_status) {
        (failed::PROLOG | failed::MIGRATING | failed::RESCHEDULE, _) => Verdict::Requeued,
        // Slurm has no error state, and no exit status with a meaning.
        _ if is_slurm => Verdict::Done,
        (0, _) if new.has_dialect => Verdict::Done,
        // The status of an interactive command belongs to the user's shell.
        (0, 99) if !new.request.interactive => {
            exit.failed = failed::RESCHEDULE;
            Verdict::Requeued
        }
        (0, 100) if !new.request.interactive => {
            exit.failed = failed::APPLICATION;
            Verdict::Error("the job ended with exit status 100".into())
        }
        (0 | failed::SIGNALLED | failed::LIMIT | failed::EPILOG, _) => Verdict::Done,
        _ => Verdict::Error(exit.reason.clone()),
    }
}

//! What the master notes about runs as time passes: how busy their GPUs are, and how near their time limit is.
//!
//! None of it is journaled. A run that began under another master gets no mean, because a part of its samples is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use files::clock::now_ms;
use plan::RunKey;

use super::{Master, mail};

/// The hosts measure their GPUs this often, so an earlier figure may be that of the job before.
const SAMPLE_EVERY: Duration = monitor::PERIOD;

#[derive(Debug)]
pub(super) struct Progress {
    began_ms: i64,
    mailed_until_ms: i64,
    sampled_ms: i64,
    /// The sum and the number of each run's samples, in percent.
    busy: BTreeMap<RunKey, (f64, u32)>,
}

impl Progress {
    pub fn new() -> Progress {
        let began_ms = now_ms();
        Progress { began_ms, mailed_until_ms: began_ms, sampled_ms: 0, busy: BTreeMap::new() }
    }

    fn add_sample(&mut self, key: RunKey, since_ms: i64, percent: f64) {
        if since_ms >= self.began_ms {
            let (sum, count) = self.busy.entry(key).or_default();
            *sum += percent;
            *count += 1;
        }
    }

    /// The mean utilization of a run's GPUs, in percent.
    pub fn gpu_busy(&self, key: RunKey) -> Option<u8> {
        self.busy.get(&key).map(|(sum, count)| (sum / f64::from(*count)).round() as u8)
    }
}

impl Master {
    pub(super) fn note_progress(&mut self) {
        let now_ms = now_ms();
        let period_ms = self.progress.mailed_until_ms..now_ms;
        self.progress.mailed_until_ms = now_ms.max(period_ms.start);
        self.outbox.add(self.seq, mail::before_time_limits(&self.queue, &self.settings, &period_ms));
        let is_old = |ms: i64| u128::from(now_ms.abs_diff(ms)) >= SAMPLE_EVERY.as_millis();
        if !is_old(self.progress.sampled_ms) {
            return;
        }
        self.progress.sampled_ms = now_ms;
        self.progress.busy.retain(|key, _| self.queue.live(*key).is_some());
        for (key, run) in self.queue.runs().filter(|(_, run)| is_old(run.since_ms)) {
            if let Some(percent) = queue::usage::gpu_busy(&self.settings, run, |host| self.hosts.status(host))
            {
                self.progress.add_sample(key, run.since_ms, percent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use plan::{JobId, TaskId};

    use super::*;

    #[test]
    fn only_a_run_that_began_under_this_master_has_a_mean() {
        let mut progress = Progress::new();
        let key = |run| RunKey { job: JobId(1), task: TaskId(1), run };
        for percent in [20.0, 90.0] {
            progress.add_sample(key(1), progress.began_ms - 1, percent);
            progress.add_sample(key(2), progress.began_ms, percent);
        }
        assert_eq!([1, 2, 3].map(|run| progress.gpu_busy(key(run))), [None, Some(55), None]);
    }
}

//! What the master notes about runs as time passes: how busy their GPUs are, and how near their time limit is.
//!
//! None of it is journaled. After a change of master, the mean of a run's GPUs covers only the rest of the run.

use std::collections::BTreeMap;
use std::time::Duration;

use files::clock::now_ms;
use plan::RunKey;

use super::{Master, mail};

/// The hosts measure their GPUs this often, so an earlier figure may be that of the job before.
const SAMPLE_EVERY: Duration = monitor::PERIOD;

#[derive(Debug)]
pub(super) struct Progress {
    mailed_until_ms: i64,
    sampled_ms: i64,
    /// The sum and the number of each run's samples, in percent.
    busy: BTreeMap<RunKey, (f64, u32)>,
}

impl Progress {
    pub fn new() -> Progress {
        Progress { mailed_until_ms: now_ms(), sampled_ms: 0, busy: BTreeMap::new() }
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
                let (sum, count) = self.progress.busy.entry(key).or_default();
                *sum += percent;
                *count += 1;
            }
        }
    }
}

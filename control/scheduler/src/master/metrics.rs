//! The active master's samples of the cluster and of each queue.

use std::time::Instant;

use files::Result;
use monitor::recorder::{Recorder, until_next_sample};
use monitor::{export, summary};

use super::Master;

/// The recording of one term.
#[derive(Debug)]
pub(super) struct Metrics {
    recorder: Recorder,
    next_sample: Instant,
}

impl Drop for Metrics {
    fn drop(&mut self) {
        export::master(&[]);
    }
}

impl Metrics {
    pub fn start(master: &Master) -> Result<Metrics> {
        // The hosts have answered the new master by then.
        let next_sample = Instant::now() + 2 * files::watch::POLL;
        Ok(Metrics { recorder: Recorder::start(&master.config.root)?, next_sample })
    }

    /// Takes a sample if one is due.
    pub fn sample(&mut self, master: &Master) {
        if Instant::now() < self.next_sample {
            return;
        }
        self.next_sample = Instant::now() + until_next_sample();
        let samples = summary::samples(master.world(), |host| master.hosts.metrics(host));
        export::master(&samples);
        self.recorder.record(samples);
    }
}

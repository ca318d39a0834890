//! What follows from a host's taking of offered runs, and from the end of a run behind which others wait.
//!
//! The tests of these rules are in `planner::ahead`.

use crate::allocation::Delivery;
use crate::ids::RunKey;
use crate::lane::Lane;
use crate::queue::{Contradiction, Queue};
use crate::record::{Exit, Job, Record, Run};

impl Run {
    /// Whether its only host has an offer of it, and has not reported that it has taken it.
    pub fn is_untaken(&self) -> bool {
        self.delivery != Delivery::Assigned && self.taken_by.is_empty() && self.allocation.shares.len() == 1
    }
}

/// The order in which a host takes the runs of one lane.
pub fn turn(key: RunKey, job: &Job, run: &Run) -> impl Ord + use<> {
    (run.since_ms, std::cmp::Reverse(job.new.priority), key)
}

impl Queue {
    /// A host says that it has taken runs. `None`: known already, or over.
    pub fn report_taken(&self, host: &str, keys: &[RunKey]) -> Option<Record> {
        let is_new =
            |run: &Run| run.delivery != Delivery::Assigned && run.is_on(host) && !run.taken_by.contains(host);
        let keys: Vec<RunKey> =
            keys.iter().copied().filter(|key| self.live(*key).is_some_and(|(_, run)| is_new(run))).collect();
        (!keys.is_empty()).then(|| Record::Taken { keys, host: host.to_owned() })
    }

    /// Gives the resources of a run that is about to end to the next one that was offered ahead in its lane.
    pub fn succession(&self, key: RunKey) -> Option<Record> {
        let (job, run) = self.live(key).filter(|(_, run)| !run.is_ahead())?;
        let lane = Lane::of(&job.new, &run.allocation)?;
        let waiting = self.all_runs().filter(|(_, job, next)| {
            next.is_ahead()
                && next.host == run.host
                && !(next.recalled || next.deleting)
                && Lane::of(&job.new, &next.allocation).as_ref() == Some(&lane)
        });
        waiting.min_by_key(|(key, job, run)| turn(*key, job, run)).map(|(key, ..)| Record::Promoted { key })
    }

    /// Puts the tasks that are offered ahead back among the waiting ones. For a copy of the queue that users see.
    ///
    /// # Errors
    /// The queue contradicts itself.
    pub fn hide_ahead(&mut self, now_ms: i64) -> Result<(), Contradiction> {
        let ahead = self.all_runs().filter(|(_, _, run)| run.is_ahead());
        let records: Vec<Record> = ahead
            .filter_map(|(key, _, run)| self.report_ended(key, &run.host, Exit::returned(now_ms)))
            .collect();
        records.iter().try_for_each(|record| self.apply(record).map(drop))
    }
}

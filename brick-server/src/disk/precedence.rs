//! Lets a small commit pass the streams at a slow disk.
//!
//! A commit is several dependent disk operations, and each would queue behind the running bulk jobs.
//!
//! 1. No bulk job starts while such a commit runs. For some seconds afterwards only one runs at a time, because more small
//!    commits are likely (`bulk_jobs_yield_to_a_commit`).
//! 2. Bulk jobs may start for at least half of the time (`bulk_jobs_keep_half_of_the_time`).

use std::time::{Duration, Instant};

/// On a disk with a shorter service time, a commit gains too little.
pub const SLOW_FROM: Duration = Duration::from_millis(1);
/// The longest time for which no bulk job starts.
const LONGEST_HOLD: Duration = Duration::from_millis(250);
/// For how long after a commit only one bulk job runs at a time.
const ONE_AT_A_TIME_FOR: Duration = Duration::from_secs(3);

/// A limit on the running bulk jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limit {
    pub(super) jobs: usize,
    /// When it changes by itself.
    pub(super) until: Instant,
}

/// The small commits of one disk.
#[derive(Debug, Default)]
pub(super) struct Precedence {
    /// The commits that run now.
    commits: usize,
    /// The start and the end of the last time in which no bulk job could start. The end may be in the future.
    hold: Option<(Instant, Instant)>,
    /// When the last commit began or ended.
    last: Option<Instant>,
}

impl Precedence {
    pub(super) fn begin_commit(&mut self, now: Instant) {
        self.commits += 1;
        self.last = Some(now);
        if self.hold.is_none_or(|(start, end)| now >= end + (end - start)) {
            self.hold = Some((now, now + LONGEST_HOLD));
        }
    }

    pub(super) fn end_commit(&mut self, now: Instant) {
        self.commits -= 1;
        self.last = Some(now);
        if self.commits == 0 {
            self.hold = self.hold.map(|(start, end)| (start, end.min(now)));
        }
    }

    /// The limit at this time, if there is one.
    pub(super) fn limit(&self, now: Instant) -> Option<Limit> {
        let held = self.hold.map(|(_, until)| Limit { jobs: 0, until });
        let single = self.last.map(|last| Limit { jobs: 1, until: last + ONE_AT_A_TIME_FOR });
        held.into_iter().chain(single).find(|limit| now < limit.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn jobs(precedence: &Precedence, now: Instant) -> Option<usize> {
        precedence.limit(now).map(|limit| limit.jobs)
    }

    #[test]
    fn bulk_jobs_yield_to_a_commit() {
        let mut precedence = Precedence::default();
        let start = Instant::now();
        assert_eq!(jobs(&precedence, start), None);
        precedence.begin_commit(start);
        precedence.begin_commit(start + 10 * MS);
        precedence.end_commit(start + 20 * MS);
        assert_eq!(jobs(&precedence, start + 30 * MS), Some(0), "the second commit still runs");
        let end = start + 40 * MS;
        precedence.end_commit(end);
        assert_eq!(jobs(&precedence, end), Some(1));
        assert_eq!(jobs(&precedence, end + ONE_AT_A_TIME_FOR), None);
    }

    /// Each commit begins when the one before it ends.
    #[test]
    fn bulk_jobs_keep_half_of_the_time() {
        for commit_ms in [1, 40, 250, 3000] {
            let mut precedence = Precedence::default();
            let start = Instant::now();
            let mut held_ms = 0;
            for ms in 0..6000 {
                let now = start + ms * MS;
                if ms % commit_ms == 0 {
                    if ms > 0 {
                        precedence.end_commit(now);
                    }
                    precedence.begin_commit(now);
                }
                held_ms += u32::from(jobs(&precedence, now) == Some(0));
            }
            assert!((1..=3000).contains(&held_ms), "{held_ms} ms with commits of {commit_ms} ms");
        }
    }
}

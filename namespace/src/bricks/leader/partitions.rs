//! The partial partitions: pairs of live bricks that cannot reach each other, as heads report them.
//!
//! A replica that sends heartbeats but is unreachable from its head is not dead, so the chain would wait for it
//! forever. One of the two therefore stops serving in the chains that they share.
//!
//! 1. A pair counts only after both incarnations have sent a heartbeat since the first report. Heads also report a host
//!    that has lost its whole network, and the leader declares that one dead instead (`who_is_dead_is_not_cut_off`).
//! 2. The brick that is in more partitions stops serving, because its own link may be broken. In a tie the replica
//!    stops (`the_lonelier_one_is_out`), unless the leader reaches the replica and not the head. The chain would then
//!    be left to an unreachable brick (`a_head_that_answers_nobody_is_out`).
//! 3. A report expires unless it is repeated within [`REPORT_TTL`] (`what_is_not_told_again_is_over`). It also ends
//!    when the head has resynced the replica (`who_was_brought_up_to_date_is_reached`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::BrickId;

use crate::bricks::chain::plan::pair;
use crate::command::bricks::{Life, Verdict};

/// The lifetime of a report. Heads repeat a report once a second.
pub const REPORT_TTL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
struct Report {
    by: Life,
    of: Life,
    first: Instant,
    last: Instant,
    /// Whether the leader reached the replica and not the head.
    is_head_at_fault: bool,
}

/// The current reports, by head and replica.
#[derive(Debug, Default)]
pub struct Apart {
    told: BTreeMap<(BrickId, BrickId), Report>,
}

impl Apart {
    /// Records that the head `by` cannot reach the replica `of`. `is_head_at_fault` means that the leader reaches only
    /// the replica. Returns whether the report is new.
    pub fn told(&mut self, by: Life, of: Life, is_head_at_fault: bool, now: Instant) -> bool {
        self.forget(now);
        let known = self.told.get_mut(&(by.0, of.0)).filter(|report| (report.by, report.of) == (by, of));
        if let Some(report) = known {
            (report.last, report.is_head_at_fault) = (now, is_head_at_fault);
            return false;
        }
        self.told.insert((by.0, of.0), Report { by, of, first: now, last: now, is_head_at_fault });
        true
    }

    /// Deletes a head's report on a replica, because it has resynced that replica.
    pub fn reached(&mut self, head: BrickId, brick: BrickId) {
        self.told.remove(&(head, brick));
    }

    fn forget(&mut self, now: Instant) {
        self.told.retain(|_, report| now.saturating_duration_since(report.last) < REPORT_TTL);
    }

    /// The partitioned pairs, each with the time of its first report.
    pub fn pairs(&self, now: Instant) -> BTreeMap<[BrickId; 2], Instant> {
        let mut pairs = BTreeMap::new();
        let is_current = |report: &&Report| now.saturating_duration_since(report.last) < REPORT_TTL;
        for report in self.told.values().filter(is_current) {
            let since = pairs.entry(pair(report.by.0, report.of.0)).or_insert(report.first);
            *since = report.first.min(*since);
        }
        pairs
    }

    /// Decides which bricks stop serving. `has_heartbeat_after` tells whether an incarnation has sent a heartbeat after
    /// an instant.
    pub fn judge(
        &mut self,
        now: Instant,
        has_heartbeat_after: impl Fn(Life, Instant) -> bool,
    ) -> Vec<Verdict> {
        self.forget(now);
        let are_alive = |report: &Report| {
            has_heartbeat_after(report.by, report.first) && has_heartbeat_after(report.of, report.first)
        };
        let pairs = self.pairs(now);
        let partitions_of = |brick: BrickId| pairs.keys().filter(|pair| pair.contains(&brick)).count();
        let mut verdicts = Vec::new();
        for report in self.told.values().filter(|report| are_alive(report)) {
            let (head, replica) = (report.by.0, report.of.0);
            let demoted = if (partitions_of(head), report.is_head_at_fault) > (partitions_of(replica), false)
            {
                head
            } else {
                replica
            };
            verdicts.push(Verdict { head, member: replica, out: demoted });
        }
        verdicts
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::BootId;

    use super::*;

    fn incarnation(brick: u32) -> Life {
        (BrickId(brick), BootId(1))
    }

    fn verdict(head: u32, replica: u32, demoted: u32) -> Verdict {
        Verdict { head: BrickId(head), member: BrickId(replica), out: BrickId(demoted) }
    }

    /// Invariant 1.
    #[test]
    fn who_is_dead_is_not_cut_off() {
        let (mut partitions, start) = (Apart::default(), Instant::now());
        assert!(partitions.told(incarnation(1), incarnation(2), false, start));
        assert!(!partitions.told(incarnation(1), incarnation(2), false, start), "the report is not new");
        let silent = |silent: u32| move |(brick, _): Life, _: Instant| brick != BrickId(silent);
        assert_eq!(partitions.judge(start, silent(2)), []);
        assert_eq!(partitions.judge(start, silent(1)), []);
        assert_eq!(partitions.judge(start, silent(9)), [verdict(1, 2, 2)]);
        // A report applies only to the incarnations that it names.
        let second = |(_, boot): Life, _: Instant| boot == BootId(2);
        assert_eq!(partitions.judge(start, second), []);
        assert!(partitions.told(incarnation(1), (BrickId(2), BootId(2)), false, start));
    }

    /// Invariant 2.
    #[test]
    fn a_head_that_answers_nobody_is_out() {
        let (mut partitions, start) = (Apart::default(), Instant::now());
        for (is_head_at_fault, demoted) in [(true, 1), (false, 2)] {
            partitions.told(incarnation(1), incarnation(2), is_head_at_fault, start);
            assert_eq!(partitions.judge(start, |_, _| true), [verdict(1, 2, demoted)]);
        }
    }

    /// Invariant 2.
    #[test]
    fn the_lonelier_one_is_out() {
        let (mut partitions, start) = (Apart::default(), Instant::now());
        partitions.told(incarnation(1), incarnation(2), false, start);
        partitions.told(incarnation(1), incarnation(3), false, start);
        partitions.told(incarnation(4), incarnation(1), false, start);
        let expected = [verdict(1, 2, 1), verdict(1, 3, 1), verdict(4, 1, 1)];
        assert_eq!(partitions.judge(start, |_, _| true), expected);
        partitions.told(incarnation(2), incarnation(3), false, start);
        partitions.told(incarnation(3), incarnation(2), false, start);
        let both = partitions.judge(start, |_, _| true);
        assert_eq!(
            both[2..4],
            [verdict(2, 3, 3), verdict(3, 2, 2)],
            "each brick keeps the chains of which it is the head"
        );
    }

    /// Invariant 3.
    #[test]
    fn what_is_not_told_again_is_over() {
        let (mut partitions, start) = (Apart::default(), Instant::now());
        let later = |seconds| start + Duration::from_secs(seconds);
        partitions.told(incarnation(2), incarnation(1), false, start);
        partitions.told(incarnation(2), incarnation(1), false, later(4));
        assert_eq!(partitions.pairs(later(8)), BTreeMap::from([([BrickId(1), BrickId(2)], start)]));
        assert!(partitions.pairs(later(9)).is_empty());
        assert!(partitions.judge(later(9), |_, _| true).is_empty());
        assert!(partitions.told(incarnation(2), incarnation(1), false, later(10)), "the report is new again");
    }

    /// Invariant 3. The replica would otherwise be demoted again after every resync.
    #[test]
    fn who_was_brought_up_to_date_is_reached() {
        let (mut partitions, start) = (Apart::default(), Instant::now());
        partitions.told(incarnation(1), incarnation(2), false, start);
        partitions.told(incarnation(2), incarnation(1), false, start);
        partitions.reached(BrickId(1), BrickId(2));
        assert_eq!(partitions.judge(start, |_, _| true), [verdict(2, 1, 1)], "the other direction remains");
    }
}

//! The partial partitions: pairs of live bricks that cannot reach each other, as heads report them.
//!
//! A replica that sends heartbeats but is unreachable from its head is not dead, so the chain would wait for it
//! forever. One of the two therefore stops serving in the chains that they share.
//!
//! 1. A pair counts only after both incarnations have sent a heartbeat since the first report. Heads also report a host
//!    that has lost its whole network, and the leader declares that one dead instead (`partition_needs_heartbeats_from_both_bricks`).
//! 2. The brick that is in more partitions stops serving, because its own link may be broken. In a tie the replica
//!    stops (`brick_in_more_partitions_is_demoted`), unless the leader reaches the replica and not the head. The chain would then
//!    be left to an unreachable brick (`head_unreachable_from_the_leader_is_demoted`).
//! 3. A report expires unless it is repeated within [`REPORT_TTL`] (`partition_report_expires_unless_repeated`). It also ends
//!    when the head has resynced the replica (`finished_resync_clears_the_partition_report`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::BrickId;

use crate::bricks::chain::plan::pair;
use crate::command::bricks::{Incarnation, PartitionVerdict};

/// The lifetime of a report. Heads repeat a report once a second.
pub const REPORT_TTL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy)]
struct Report {
    by: Incarnation,
    of: Incarnation,
    first: Instant,
    last: Instant,
    /// Whether the leader reached the replica and not the head.
    is_head_at_fault: bool,
}

/// The current reports, by head and replica.
#[derive(Debug, Default)]
pub struct Partitions {
    reports: BTreeMap<(BrickId, BrickId), Report>,
}

impl Partitions {
    /// Records that the head `by` cannot reach the replica `of`. `is_head_at_fault` means that the leader reaches only
    /// the replica. Returns whether the report is new.
    pub fn report(&mut self, by: Incarnation, of: Incarnation, is_head_at_fault: bool, now: Instant) -> bool {
        self.forget(now);
        let known = self.reports.get_mut(&(by.0, of.0)).filter(|report| (report.by, report.of) == (by, of));
        if let Some(report) = known {
            (report.last, report.is_head_at_fault) = (now, is_head_at_fault);
            return false;
        }
        self.reports.insert((by.0, of.0), Report { by, of, first: now, last: now, is_head_at_fault });
        true
    }

    /// Deletes a head's report on a replica, because it has resynced that replica.
    pub fn clear(&mut self, head: BrickId, brick: BrickId) {
        self.reports.remove(&(head, brick));
    }

    fn forget(&mut self, now: Instant) {
        self.reports.retain(|_, report| now.saturating_duration_since(report.last) < REPORT_TTL);
    }

    /// The partitioned pairs, each with the time of its first report.
    pub fn pairs(&self, now: Instant) -> BTreeMap<[BrickId; 2], Instant> {
        let mut pairs = BTreeMap::new();
        let is_current = |report: &&Report| now.saturating_duration_since(report.last) < REPORT_TTL;
        for report in self.reports.values().filter(is_current) {
            let since = pairs.entry(pair(report.by.0, report.of.0)).or_insert(report.first);
            *since = report.first.min(*since);
        }
        pairs
    }

    /// Decides which bricks stop serving. `has_heartbeat_after` tells whether an incarnation has sent a heartbeat after
    /// an instant.
    pub fn verdicts(
        &mut self,
        now: Instant,
        has_heartbeat_after: impl Fn(Incarnation, Instant) -> bool,
    ) -> Vec<PartitionVerdict> {
        self.forget(now);
        let are_alive = |report: &Report| {
            has_heartbeat_after(report.by, report.first) && has_heartbeat_after(report.of, report.first)
        };
        let pairs = self.pairs(now);
        let partitions_of = |brick: BrickId| pairs.keys().filter(|pair| pair.contains(&brick)).count();
        let mut verdicts = Vec::new();
        for report in self.reports.values().filter(|report| are_alive(report)) {
            let (head, replica) = (report.by.0, report.of.0);
            let demoted = if (partitions_of(head), report.is_head_at_fault) > (partitions_of(replica), false)
            {
                head
            } else {
                replica
            };
            verdicts.push(PartitionVerdict { head, replica, demoted });
        }
        verdicts
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::BootId;

    use super::*;

    fn incarnation(brick: u32) -> Incarnation {
        (BrickId(brick), BootId(1))
    }

    fn verdict(head: u32, replica: u32, demoted: u32) -> PartitionVerdict {
        PartitionVerdict { head: BrickId(head), replica: BrickId(replica), demoted: BrickId(demoted) }
    }

    /// Invariant 1.
    #[test]
    fn partition_needs_heartbeats_from_both_bricks() {
        let (mut partitions, start) = (Partitions::default(), Instant::now());
        assert!(partitions.report(incarnation(1), incarnation(2), false, start));
        assert!(!partitions.report(incarnation(1), incarnation(2), false, start), "the report is not new");
        let silent = |silent: u32| move |(brick, _): Incarnation, _: Instant| brick != BrickId(silent);
        assert_eq!(partitions.verdicts(start, silent(2)), []);
        assert_eq!(partitions.verdicts(start, silent(1)), []);
        assert_eq!(partitions.verdicts(start, silent(9)), [verdict(1, 2, 2)]);
        // A report applies only to the incarnations that it names.
        let second = |(_, boot): Incarnation, _: Instant| boot == BootId(2);
        assert_eq!(partitions.verdicts(start, second), []);
        assert!(partitions.report(incarnation(1), (BrickId(2), BootId(2)), false, start));
    }

    /// Invariant 2.
    #[test]
    fn head_unreachable_from_the_leader_is_demoted() {
        let (mut partitions, start) = (Partitions::default(), Instant::now());
        for (is_head_at_fault, demoted) in [(true, 1), (false, 2)] {
            partitions.report(incarnation(1), incarnation(2), is_head_at_fault, start);
            assert_eq!(partitions.verdicts(start, |_, _| true), [verdict(1, 2, demoted)]);
        }
    }

    /// Invariant 2.
    #[test]
    fn brick_in_more_partitions_is_demoted() {
        let (mut partitions, start) = (Partitions::default(), Instant::now());
        partitions.report(incarnation(1), incarnation(2), false, start);
        partitions.report(incarnation(1), incarnation(3), false, start);
        partitions.report(incarnation(4), incarnation(1), false, start);
        let expected = [verdict(1, 2, 1), verdict(1, 3, 1), verdict(4, 1, 1)];
        assert_eq!(partitions.verdicts(start, |_, _| true), expected);
        partitions.report(incarnation(2), incarnation(3), false, start);
        partitions.report(incarnation(3), incarnation(2), false, start);
        let both = partitions.verdicts(start, |_, _| true);
        assert_eq!(
            both[2..4],
            [verdict(2, 3, 3), verdict(3, 2, 2)],
            "each brick keeps the chains of which it is the head"
        );
    }

    /// Invariant 3.
    #[test]
    fn partition_report_expires_unless_repeated() {
        let (mut partitions, start) = (Partitions::default(), Instant::now());
        let later = |seconds| start + Duration::from_secs(seconds);
        partitions.report(incarnation(2), incarnation(1), false, start);
        partitions.report(incarnation(2), incarnation(1), false, later(4));
        assert_eq!(partitions.pairs(later(8)), BTreeMap::from([([BrickId(1), BrickId(2)], start)]));
        assert!(partitions.pairs(later(9)).is_empty());
        assert!(partitions.verdicts(later(9), |_, _| true).is_empty());
        assert!(
            partitions.report(incarnation(2), incarnation(1), false, later(10)),
            "the report is new again"
        );
    }

    /// Invariant 3. The replica would otherwise be demoted again after every resync.
    #[test]
    fn finished_resync_clears_the_partition_report() {
        let (mut partitions, start) = (Partitions::default(), Instant::now());
        partitions.report(incarnation(1), incarnation(2), false, start);
        partitions.report(incarnation(2), incarnation(1), false, start);
        partitions.clear(BrickId(1), BrickId(2));
        assert_eq!(
            partitions.verdicts(start, |_, _| true),
            [verdict(2, 1, 1)],
            "the other direction remains"
        );
    }
}

//! Divides the free space of a filesystem among all bricks on it. A process knows only its own bricks.

use std::collections::BTreeMap;

use wire::id::BrickId;
use wire::meta::{BrickReport, DiskShare};

/// Reduces each report to an equal share of its filesystem. The used bytes of a brick stay the same.
pub(super) fn divide(mut reports: Vec<(BrickId, BrickReport)>) -> Vec<(BrickId, BrickReport)> {
    let mut bricks_on: BTreeMap<u64, u64> = BTreeMap::new();
    for (_, report) in reports.iter().filter(|(_, report)| report.share.filesystem != 0) {
        *bricks_on.entry(report.share.filesystem).or_default() += 1;
    }
    for (_, report) in &mut reports {
        let DiskShare { filesystem, bricks: counted, growable_bytes } = *report.share;
        let Some(&bricks) = bricks_on.get(&filesystem).filter(|bricks| **bricks > counted) else { continue };
        let share_of = |bytes: u64| bytes.saturating_mul(counted) / bricks;
        let excess = growable_bytes - share_of(growable_bytes);
        report.total_bytes = report.total_bytes.saturating_sub(excess);
        report.free_bytes = report.free_bytes.saturating_sub(excess);
        report.disk_bytes = share_of(report.disk_bytes);
        *report.share = DiskShare { filesystem, bricks, growable_bytes: growable_bytes - excess };
    }
    reports
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;
    use wire::id::{BootId, MapEpoch};

    use super::*;
    use crate::bricks::leader::heartbeats::Heartbeats;

    /// A brick that has used 30 bytes, and has 10 free ones in its files. Its disk has 600 of 1200 bytes free.
    fn report(filesystem: u64, bricks: u64) -> BrickReport {
        let growable_bytes = 600 / bricks;
        BrickReport {
            total_bytes: 40 + growable_bytes,
            free_bytes: 10 + growable_bytes,
            disk_bytes: 1200 / bricks,
            share: DiskShare { filesystem, bricks, growable_bytes }.into(),
            ..BrickReport::default()
        }
    }

    #[test]
    fn disk_of_several_processes_counts_once() {
        let two_processes = [report(7, 2), report(7, 2), report(7, 1)];
        // A disk of its own, a disk with a brick that has not reported, and two unknown disks.
        let others = [report(8, 1), report(9, 2), report(0, 1), report(0, 1)];
        let mut heartbeats = Heartbeats::new(Duration::from_secs(1), Duration::from_secs(1));
        for (brick, sent) in (0..).zip(two_processes.iter().chain(&others)) {
            heartbeats.record_heartbeat(BrickId(brick), BootId(1), MapEpoch(1), sent.clone(), Instant::now());
        }
        let divided: Vec<BrickReport> = heartbeats.reports().into_iter().map(|(_, report)| report).collect();
        assert_eq!(divided[..3], [report(7, 3), report(7, 3), report(7, 3)]);
        assert_eq!(divided[3..], others);
    }
}

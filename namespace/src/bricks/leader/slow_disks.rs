//! Finds the bricks whose disks are much slower than the others of their class.
//!
//! 1. The measure is the service time, which a long queue does not inflate. Bricks that are all equally slow are not
//!    reported (`only_an_outlier_is_slow`).
//! 2. An evicted incarnation stays slow, because it sends no further reports. A restart ends that.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;
use wire::meta::{BrickReport, SlowDisk};
use wire::timing::SLOW_DISK_ABOVE;

use crate::command::bricks::Incarnation;

/// A slow disk takes more than this many times as long as the median of the others.
const SLOW_FACTOR: u32 = 5;

#[derive(Debug, Clone, Copy)]
struct Outlier {
    boot: BootId,
    since: Instant,
    disk: SlowDisk,
}

/// The bricks that were outliers at the last update.
#[derive(Debug, Default)]
pub struct SlowDisks(BTreeMap<BrickId, Outlier>);

impl SlowDisks {
    /// Compares the last reports of the live bricks.
    pub fn update(&mut self, map: &ClusterMap, reports: &[(BrickId, BrickReport)], now: Instant) {
        let boot_of = |brick: BrickId| map.bricks.get(&brick).map(|info| info.boot);
        let mut before = std::mem::take(&mut self.0);
        before.retain(|brick, outlier| boot_of(*brick) == Some(outlier.boot));
        let mut by_class: BTreeMap<_, Vec<(u32, BrickId)>> = BTreeMap::new();
        for (brick, report) in reports.iter().filter(|(brick, _)| map.is_alive(*brick)) {
            let times = by_class.entry(map.pools.disk_classes.get(brick)).or_default();
            times.extend(Some((*report.service_time_us, *brick)).filter(|(time, _)| *time > 0));
        }
        for times in by_class.values_mut() {
            times.sort_unstable();
            // An outlier is in the upper half, so this is the lower median of the others.
            let Some(median) = times.len().checked_sub(2).map(|others| times[others / 2].0) else { continue };
            for &(service_time_us, brick) in times.iter() {
                let is_slow = Duration::from_micros(service_time_us.into()) > SLOW_DISK_ABOVE
                    && service_time_us > median.saturating_mul(SLOW_FACTOR);
                let Some(boot) = boot_of(brick).filter(|_| is_slow) else { continue };
                let since = before.get(&brick).map_or(now, |outlier| outlier.since);
                let disk = SlowDisk { brick, service_time_us, usual_time_us: median, is_evicted: false };
                self.0.insert(brick, Outlier { boot, since, disk });
            }
        }
        self.0.extend(before.into_iter().filter(|(_, outlier)| outlier.disk.is_evicted));
    }

    /// The disks that have been slow for at least this long.
    pub fn slow_for(&self, least: Duration, now: Instant) -> Vec<SlowDisk> {
        let long = self.0.values().filter(|outlier| now.saturating_duration_since(outlier.since) >= least);
        long.map(|outlier| outlier.disk).collect()
    }

    /// Marks a slow brick as one that must leave its chains.
    pub fn evict(&mut self, brick: BrickId) {
        self.0.entry(brick).and_modify(|outlier| outlier.disk.is_evicted = true);
    }

    /// Forgets a brick, which may then register again.
    pub fn forget(&mut self, brick: BrickId) {
        self.0.remove(&brick);
    }

    /// The evicted incarnations.
    pub fn evicted(&self) -> Vec<Incarnation> {
        let evicted = self.0.values().filter(|outlier| outlier.disk.is_evicted);
        evicted.map(|outlier| (outlier.disk.brick, outlier.boot)).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::bricks::chain::plan_tests::bricks;

    const MINUTE: Duration = Duration::from_secs(60);

    fn reports(times_ms: &[u32]) -> Vec<(BrickId, BrickReport)> {
        let report = |ms: &u32| BrickReport { service_time_us: (ms * 1000).into(), ..BrickReport::default() };
        (0..).map(BrickId).zip(times_ms.iter().map(report)).collect()
    }

    fn slow(map: &ClusterMap, times_ms: &[u32]) -> Vec<u32> {
        let mut disks = SlowDisks::default();
        let now = Instant::now();
        disks.update(map, &reports(times_ms), now);
        disks.slow_for(Duration::ZERO, now).iter().map(|disk| disk.brick.0).collect()
    }

    #[test]
    fn only_an_outlier_is_slow() {
        let mut map = bricks(&[0, 1, 2, 3], 2);
        assert_eq!(slow(&map, &[8, 500, 9, 12]), [1]);
        assert_eq!(slow(&map, &[500, 8]), [0]);
        assert_eq!(slow(&map, &[500, 600, 9, 12]), [0, 1]);
        for times in [[400, 500, 450, 900], [1, 90, 1, 1], [0, 500, 0, 0]] {
            assert!(slow(&map, &times).is_empty(), "{times:?}");
        }
        map.pools.disk_classes.extend([0, 1, 2].map(|brick| (BrickId(brick), "ssd".to_owned())));
        assert!(slow(&map, &[1, 1, 1, 150]).is_empty(), "a disk is compared within its class");
    }

    #[test]
    fn slowness_must_last_and_an_eviction_ends_with_a_restart() {
        let mut map = bricks(&[0, 1, 2], 2);
        let mut disks = SlowDisks::default();
        let start = Instant::now();
        for (minutes, time_ms, named) in [(0, 500, 0), (1, 8, 0), (2, 500, 0), (3, 500, 1)] {
            let now = start + MINUTE * minutes;
            disks.update(&map, &reports(&[time_ms, 8, 8]), now);
            assert_eq!(disks.slow_for(MINUTE, now).len(), named, "minute {minutes}");
        }
        disks.evict(BrickId(0));
        map.bricks.get_mut(&BrickId(0)).unwrap().alive = false;
        disks.update(&map, &reports(&[500, 8, 8]), start);
        assert_eq!(disks.evicted(), [(BrickId(0), BootId(1))]);
        map.bricks.get_mut(&BrickId(0)).unwrap().boot = BootId(2);
        disks.update(&map, &reports(&[0, 8, 8]), start);
        assert_eq!(disks.evicted(), []);
    }
}

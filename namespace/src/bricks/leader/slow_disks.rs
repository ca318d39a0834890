//! Finds the bricks whose disks are much slower than the others of their class.
//!
//! 1. The measure is the service time, which a long queue does not inflate. Bricks that are all equally slow are not
//!    reported (`only_an_outlier_is_slow`).
//! 2. An evicted incarnation stays slow, because it sends no further reports. A restart ends that.
//! 3. A slow disk can stall, so that its brick is marked dead and registers again. The disk stays slow while it has no
//!    new measurement, for up to a minute (`a_disk_without_a_measurement_stays_slow`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId, StoreId};
use wire::map::{BrickInfo, ClusterMap};
use wire::meta::{BrickReport, SlowDisk};
use wire::timing::SLOW_DISK_ABOVE;

use crate::command::bricks::Incarnation;

/// A slow disk takes more than this many times as long as the median of the others.
const SLOW_FACTOR: u32 = 5;
/// How long a measurement of a slow disk counts while no other follows.
const MEASUREMENT_LASTS: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
struct Outlier {
    store: StoreId,
    boot: BootId,
    since: Instant,
    measured: Instant,
    disk: SlowDisk,
}

/// The bricks that were outliers at the last update.
#[derive(Debug, Default)]
pub struct SlowDisks(BTreeMap<BrickId, Outlier>);

impl SlowDisks {
    /// Compares the last reports of the live bricks.
    pub fn update(&mut self, map: &ClusterMap, reports: &[(BrickId, BrickReport)], now: Instant) {
        self.0.retain(|brick, outlier| {
            let Some(info) = map.bricks.get(brick) else { return false };
            if outlier.disk.is_evicted {
                return info.boot == outlier.boot;
            }
            outlier.boot = info.boot;
            info.store == outlier.store && now < outlier.measured + MEASUREMENT_LASTS
        });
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
                let before = self.0.get(&brick);
                if before.is_some_and(|outlier| outlier.disk.is_evicted) {
                    continue;
                }
                let since = before.map_or(now, |outlier| outlier.since);
                let disk = SlowDisk { brick, service_time_us, usual_time_us: median, is_evicted: false };
                match map.bricks.get(&brick).filter(|_| is_slow) {
                    Some(&BrickInfo { store, boot, .. }) => {
                        self.0.insert(brick, Outlier { store, boot, since, measured: now, disk })
                    }
                    None => self.0.remove(&brick),
                };
            }
        }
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

    const STEP: Duration = Duration::from_secs(25);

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
        for (step, time_ms, named) in [(0, 500, 0), (1, 8, 0), (2, 500, 0), (3, 500, 1)] {
            let now = start + STEP * step;
            disks.update(&map, &reports(&[time_ms, 8, 8]), now);
            assert_eq!(disks.slow_for(STEP, now).len(), named, "step {step}");
        }
        disks.evict(BrickId(0));
        map.bricks.get_mut(&BrickId(0)).unwrap().alive = false;
        disks.update(&map, &reports(&[500, 8, 8]), start);
        assert_eq!(disks.evicted(), [(BrickId(0), BootId(1))]);
        map.bricks.get_mut(&BrickId(0)).unwrap().boot = BootId(2);
        disks.update(&map, &reports(&[0, 8, 8]), start);
        assert_eq!(disks.evicted(), []);
    }

    #[test]
    fn a_disk_without_a_measurement_stays_slow() {
        let named_after = |change: fn(&mut BrickInfo), time_ms, steps| {
            let mut map = bricks(&[0, 1, 2], 2);
            let mut disks = SlowDisks::default();
            let start = Instant::now();
            disks.update(&map, &reports(&[500, 8, 8]), start);
            change(map.bricks.get_mut(&BrickId(0)).unwrap());
            let now = start + STEP * steps;
            disks.update(&map, &reports(&[time_ms, 8, 8]), now);
            !disks.slow_for(STEP, now).is_empty()
        };
        let restart = |info: &mut BrickInfo| info.boot = BootId(2);
        assert!(named_after(|info| info.alive = false, 500, 2));
        assert!(named_after(restart, 0, 2));
        assert!(named_after(restart, 500, 1));
        assert!(!named_after(restart, 8, 1), "it is fast again");
        assert!(!named_after(restart, 0, 3), "the measurement is old");
        assert!(!named_after(|info| info.store = StoreId([9; 16]), 0, 1), "the disk was swapped");
    }
}

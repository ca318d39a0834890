//! The time by which lifetimes end. Their end deletes disks, so the master does not trust its wall clock alone.
//!
//! 1. A jump ahead counts only after a day (`a_jump_ahead_counts_only_after_a_day`).
//! 2. A lifetime must be over by the filesystem's clock too (`a_clock_that_is_ahead_ends_no_lifetime`).

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use files::clock::{now_ms, uptime};
use files::{At, Result, WarnOnce, disk};
use queue::masters::ACTIVE;

use crate::master::Master;

/// How far the wall clock may be ahead of another clock. This includes the age of `master/active`.
const AHEAD_MAX_MS: i64 = 60_000;
/// The time that the administrator has to correct a clock. The jump may also be a correction itself.
const IGNORE_JUMP_FOR: Duration = Duration::from_secs(24 * 3600);

/// The last reading of the wall clock that followed no jump.
#[derive(Debug)]
pub(super) struct Clock {
    wall_ms: i64,
    uptime: Duration,
    warn_once: WarnOnce,
}

impl Clock {
    pub fn start() -> Clock {
        Clock { wall_ms: now_ms(), uptime: uptime(), warn_once: WarnOnce::default() }
    }

    /// The wall clock without a recent jump ahead.
    fn read(&mut self, wall_ms: i64, uptime: Duration) -> i64 {
        let elapsed = uptime.saturating_sub(self.uptime);
        let expected_ms = self.wall_ms + elapsed.as_millis() as i64;
        if wall_ms > expected_ms + AHEAD_MAX_MS && elapsed < IGNORE_JUMP_FOR {
            return expected_ms;
        }
        self.wall_ms = wall_ms;
        self.uptime = uptime;
        wall_ms
    }
}

impl Master {
    /// A lifetime is over if it ends no later than this time.
    pub(super) fn time_for_lifetimes(&mut self) -> Result<i64> {
        let wall_ms = now_ms();
        let steady_ms = self.vms.clock.read(wall_ms, uptime());
        let is_any_over = |at_ms: i64| self.vms.state.vms.values().any(|vm| vm.must_expire(at_ms));
        if !is_any_over(wall_ms) {
            return Ok(steady_ms);
        }
        // The master replaces this file every few seconds, and the namespace's leader gives it its time.
        let path = self.layout.master().join(ACTIVE);
        let written_s = disk::optional(path.metadata().at("stat", &path))?.map_or(0, |meta| meta.mtime());
        let confirmed_ms = steady_ms.min(written_s.saturating_mul(1000).saturating_add(AHEAD_MAX_MS));
        if is_any_over(confirmed_ms) {
            self.vms.clock.warn_once.clear();
        } else {
            let why = "this host's clock has jumped ahead, or is ahead of the namespace's";
            self.vms.clock.warn_once.warn("a VM is kept although its lifetime seems to be over", &why);
        }
        Ok(confirmed_ms)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use files::disk::Disk;
    use files::watch::Changes;
    use vm::state::Vm;

    use super::*;
    use crate::testing::cluster;

    const HOUR: Duration = Duration::from_secs(3600);
    const HOUR_MS: i64 = 3_600_000;

    #[test]
    fn a_jump_ahead_counts_only_after_a_day() {
        let mut clock = Clock { wall_ms: 0, uptime: Duration::ZERO, warn_once: WarnOnce::default() };
        let mut read = |wall: i64, uptime: u32| clock.read(wall * HOUR_MS, HOUR * uptime) / HOUR_MS;
        assert_eq!([read(1, 1), read(902, 2), read(3, 3)], [1, 2, 3], "the clock was corrected");
        assert_eq!([read(904, 4), read(926, 26), read(927, 27)], [4, 26, 927]);
        assert_eq!(read(28, 28), 28);
    }

    #[test]
    fn a_clock_that_is_ahead_ends_no_lifetime() {
        let (_dir, layout) = cluster();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        let vm = Vm { expires_ms: Some(now_ms() - HOUR_MS), protected: true, ..Vm::default() };
        master.vms.state.vms.insert("a".into(), vm);
        let has_expired = |master: &mut Master| {
            master.find_deleted_vms(&Changes::default()).unwrap();
            master.vms.state.vms["a"].is_expired
        };
        // The clock has jumped during the term.
        master.vms.clock.wall_ms -= 2 * HOUR_MS;
        assert!(!has_expired(&mut master));
        // It was ahead of the filesystem's from the start.
        master.vms.clock = Clock::start();
        let active = File::open(layout.master().join(ACTIVE)).unwrap();
        active.set_modified(SystemTime::now() - 2 * HOUR).unwrap();
        assert!(!has_expired(&mut master));
        master.announce().unwrap();
        assert!(has_expired(&mut master));
    }
}

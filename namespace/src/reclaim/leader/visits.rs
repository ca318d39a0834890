//! When garbage collection visits each brick. It does no I/O.
//!
//! 1. A brick's restart changes only the times of that brick (`restart_advances_only_its_own_visit`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId};

/// The next visit of a brick.
#[derive(Debug, Clone, Copy)]
pub struct Visit {
    /// The brick.
    pub brick: BrickId,
    /// The earliest time.
    pub due: Instant,
    /// Whether it is the first visit since the brick has joined or returned.
    pub follows_restart: bool,
    boot: BootId,
    /// The pause after it.
    pause: Duration,
}

/// The next visit of each live brick. The pause between the visits of one incarnation doubles up to a limit.
#[derive(Debug)]
pub struct Visits {
    next: BTreeMap<BrickId, Visit>,
    first_pause: Duration,
    max_pause: Duration,
}

impl Visits {
    /// The schedule of a new leader, in which all live bricks are due.
    pub fn new(
        live: &BTreeMap<BrickId, BootId>,
        now: Instant,
        first_pause: Duration,
        max_pause: Duration,
    ) -> Self {
        let mut visits = Visits { next: BTreeMap::new(), first_pause, max_pause };
        visits.add_new(live, now, false);
        visits
    }

    /// Drops the incarnations that have ended. A new one is due after the first pause.
    pub fn follow(&mut self, live: &BTreeMap<BrickId, BootId>, now: Instant) {
        self.next.retain(|brick, visit| live.get(brick) == Some(&visit.boot));
        self.add_new(live, now + self.first_pause, true);
    }

    fn add_new(&mut self, live: &BTreeMap<BrickId, BootId>, due: Instant, follows_restart: bool) {
        for (&brick, &boot) in live {
            self.next.entry(brick).or_insert(Visit {
                brick,
                due,
                follows_restart,
                boot,
                pause: self.first_pause,
            });
        }
    }

    /// The visit that is due first.
    pub fn first(&self) -> Option<Visit> {
        self.next.values().min_by_key(|visit| visit.due).copied()
    }

    /// Plans the visit after one that has ended now.
    pub fn finish(&mut self, brick: BrickId, now: Instant) {
        if let Some(visit) = self.next.get_mut(&brick) {
            visit.due = now + visit.pause;
            visit.follows_restart = false;
            visit.pause = (visit.pause * 2).min(self.max_pause);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_advances_only_its_own_visit() {
        let start = Instant::now();
        let mut live = BTreeMap::from([(BrickId(0), BootId(1)), (BrickId(1), BootId(1))]);
        let mut visits = Visits::new(&live, start, Duration::from_secs(2), Duration::from_secs(20));
        let mut made = Vec::new();
        let mut visit_until = |visits: &mut Visits, seconds: u64| {
            let end = start + Duration::from_secs(seconds);
            while let Some(visit) = visits.first().filter(|visit| visit.due <= end) {
                made.push(visit);
                visits.finish(visit.brick, visit.due);
            }
        };
        visit_until(&mut visits, 31);
        live.insert(BrickId(1), BootId(2));
        visits.follow(&live, start + Duration::from_secs(31));
        visit_until(&mut visits, 50);
        let seconds = |wanted: fn(&Visit) -> bool| -> Vec<u64> {
            made.iter().filter(|visit| wanted(visit)).map(|visit| (visit.due - start).as_secs()).collect()
        };
        assert_eq!(seconds(|visit| visit.brick == BrickId(0)), [0, 2, 6, 14, 30, 50]);
        assert_eq!(seconds(|visit| visit.brick == BrickId(1)), [0, 2, 6, 14, 30, 33, 35, 39, 47]);
        assert_eq!(seconds(|visit| visit.follows_restart), [33]);
    }
}

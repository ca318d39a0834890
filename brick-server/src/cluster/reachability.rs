//! Which other bricks this one cannot reach.
//!
//! A brick is *suspect* when a request to it fails or is slow. The [probe](super::probe) then pings it, which needs no
//! disk. It is *unreachable* after [`SILENCE`] without an answer.
//!
//! 1. An answer clears both states (`an_answer_ends_all_doubt`).
//! 2. Only unanswered pings make a brick unreachable. Refused connections must last as long as silence, because a
//!    restarting brick refuses them for a moment (`silence_has_to_last`).
//! 3. A new incarnation starts without suspicion (`another_incarnation_is_probed_again`).
//! 4. A stopping brick suspects no other, because the bricks of a stopping cluster all refuse each other
//!    (`who_stops_judges_nobody`).
//! 5. An incarnation that becomes unreachable repeatedly is *unsteady*, for longer each time. If it served in between,
//!    each lapse would stall all writes (`who_keeps_falling_silent_is_unsteady`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{BootId, BrickId};

/// A suspect is unreachable after this long without an answer.
pub const SILENCE: Duration = Duration::from_millis(1500);

/// How long a brick is unsteady after its second lapse. The time doubles with each further lapse.
const FIRST_HOLD: Duration = Duration::from_secs(2);
/// The upper limit of that time.
const LONGEST_HOLD: Duration = Duration::from_secs(16);
/// The count of lapses resets after this long without one.
const FORGIVEN_AFTER: Duration = Duration::from_secs(120);

/// How often an incarnation was unreachable, and when that last began.
#[derive(Debug, Clone, Copy)]
struct Lapses {
    of: BootId,
    times: u32,
    last: Instant,
}

/// The state of a suspect brick.
#[derive(Debug, Clone, Copy, Default)]
struct Suspicion {
    /// The incarnation that has not answered, and since when.
    owes: Option<(BootId, Instant)>,
    is_out: bool,
}

/// The suspect and unreachable bricks.
#[derive(Debug, Default)]
pub struct Reachability {
    suspected: Mutex<BTreeMap<BrickId, Suspicion>>,
    lapses: Mutex<BTreeMap<BrickId, Lapses>>,
    /// The number of unreachable bricks. It is usually 0, and readers then need no lock.
    out: AtomicUsize,
    /// This brick is stopping.
    is_stopping: AtomicBool,
    /// Notified when a brick becomes suspect.
    pub wake: Notify,
    /// Notified when a brick is unreachable.
    lost: Notify,
}

impl Reachability {
    /// A request to this brick has failed or is slow.
    pub fn suspect(&self, brick: BrickId) {
        let mut suspected = self.suspected.lock();
        if !self.is_stopping.load(Ordering::SeqCst) {
            suspected.entry(brick).or_default();
            self.wake.notify_one();
        }
    }

    /// This brick is stopping: rule 4.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let mut suspected = self.suspected.lock();
        suspected.clear();
        self.count(&suspected);
    }

    /// The bricks to ping.
    pub fn suspected(&self) -> Vec<BrickId> {
        self.suspected.lock().keys().copied().collect()
    }

    /// Forgets a brick that is dead or shares no chain with this one.
    pub fn forget(&self, brick: BrickId) {
        self.answered(brick);
        self.lapses.lock().remove(&brick);
    }

    /// The brick has answered.
    pub fn answered(&self, brick: BrickId) {
        let mut suspected = self.suspected.lock();
        suspected.remove(&brick);
        self.count(&suspected);
    }

    /// A ping that was sent at `asked` got no answer. Returns whether the brick is now unreachable.
    pub fn silent(&self, brick: BrickId, boot: BootId, asked: Instant, now: Instant) -> bool {
        let mut suspected = self.suspected.lock();
        if self.is_stopping.load(Ordering::SeqCst) {
            return false;
        }
        let suspicion = suspected.entry(brick).or_default();
        let since = match suspicion.owes {
            Some((of, since)) if of == boot => since,
            _ => asked,
        };
        suspicion.owes = Some((boot, since));
        let was_out = suspicion.is_out;
        suspicion.is_out = now.saturating_duration_since(since) >= SILENCE;
        let is_out = suspicion.is_out;
        if is_out && !was_out {
            self.lapsed(brick, boot, now);
        }
        self.count(&suspected);
        if is_out {
            self.lost.notify_waiters();
        }
        is_out
    }

    fn lapsed(&self, brick: BrickId, of: BootId, now: Instant) {
        let mut lapses = self.lapses.lock();
        let is_fresh = |known: &Lapses| now.saturating_duration_since(known.last) < FORGIVEN_AFTER;
        let before = lapses.get(&brick).filter(|known| known.of == of && is_fresh(known));
        let times = before.map_or(0, |known| known.times).saturating_add(1);
        lapses.insert(brick, Lapses { of, times, last: now });
    }

    /// Whether this incarnation is unsteady (rule 5).
    pub fn is_unsteady(&self, brick: BrickId, boot: BootId, now: Instant) -> bool {
        let known = self.lapses.lock().get(&brick).copied().filter(|known| known.of == boot);
        known.is_some_and(|Lapses { times, last, .. }| {
            let hold = times.checked_sub(2).map(|over| FIRST_HOLD.saturating_mul(1 << over.min(16)));
            now.saturating_duration_since(last) < hold.unwrap_or_default().min(LONGEST_HOLD)
        })
    }

    fn count(&self, suspected: &BTreeMap<BrickId, Suspicion>) {
        self.out.store(suspected.values().filter(|suspicion| suspicion.is_out).count(), Ordering::Relaxed);
    }

    /// Returns when a brick can't be reached.
    pub async fn until_out(&self, brick: BrickId) {
        loop {
            let lost = self.lost.notified();
            if self.is_out(brick) {
                return;
            }
            lost.await;
        }
    }

    /// Whether a brick can't be reached.
    pub fn is_out(&self, brick: BrickId) -> bool {
        self.out.load(Ordering::Relaxed) > 0
            && self.suspected.lock().get(&brick).is_some_and(|suspicion| suspicion.is_out)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const A: BrickId = BrickId(1);
    const BOOT: BootId = BootId(1);

    #[test]
    fn silence_has_to_last() {
        let (reachability, start) = (Reachability::default(), Instant::now());
        reachability.suspect(A);
        assert_eq!(reachability.suspected(), [A]);
        assert!(!reachability.is_out(A));
        for ms in 0..15 {
            let at = start + Duration::from_millis(ms * 100);
            assert!(!reachability.silent(A, BOOT, at, at), "refused at once, again and again");
        }
        reachability.suspect(A);
        assert!(!reachability.is_out(A), "another doubt is no silence");
        assert!(reachability.silent(A, BOOT, start + SILENCE, start + SILENCE));
        assert!(reachability.is_out(A) && !reachability.is_out(BrickId(2)));
    }

    #[test]
    fn an_answer_ends_all_doubt() {
        let (reachability, start) = (Reachability::default(), Instant::now());
        reachability.suspect(A);
        assert!(reachability.silent(A, BOOT, start, start + SILENCE));
        assert!(reachability.is_out(A));
        reachability.answered(A);
        assert!(!reachability.is_out(A) && reachability.suspected().is_empty());
        let later = start + SILENCE;
        assert!(!reachability.silent(A, BOOT, later, later), "it starts over");
    }

    #[test]
    fn who_waits_for_a_brick_hears_when_that_one_is_out() {
        let (reachability, start) = (Reachability::default(), Instant::now());
        let mut waiting = Box::pin(reachability.until_out(A));
        for (silent, is_over) in [(BrickId(2), false), (A, true)] {
            assert!(waiting.as_mut().now_or_never().is_none());
            assert!(reachability.silent(silent, BOOT, start, start + SILENCE));
            assert_eq!(waiting.as_mut().now_or_never().is_some(), is_over);
        }
    }

    #[test]
    fn who_stops_judges_nobody() {
        let (reachability, start) = (Reachability::default(), Instant::now());
        assert!(reachability.silent(A, BOOT, start, start + SILENCE));
        reachability.stop();
        assert!(!reachability.is_out(A), "what it said before is over");
        reachability.suspect(A);
        assert!(reachability.suspected().is_empty());
        assert!(!reachability.silent(A, BOOT, start, start + SILENCE), "a ping on its way");
    }

    /// Rule 5.
    #[test]
    fn who_keeps_falling_silent_is_unsteady() {
        let (reachability, start) = (Reachability::default(), Instant::now());
        let lapse = |boot, at: Instant| {
            assert!(reachability.silent(A, boot, at - SILENCE, at));
            assert!(reachability.silent(A, boot, at, at + SILENCE), "the same one still");
            reachability.answered(A);
        };
        let seconds = |s| start + Duration::from_secs(s);
        lapse(BOOT, seconds(10));
        assert!(!reachability.is_unsteady(A, BOOT, seconds(10)), "once is no habit");
        lapse(BOOT, seconds(20));
        assert!(
            reachability.is_unsteady(A, BOOT, seconds(21)) && !reachability.is_unsteady(A, BOOT, seconds(22))
        );
        lapse(BOOT, seconds(23));
        assert!(
            reachability.is_unsteady(A, BOOT, seconds(26))
                && !reachability.is_unsteady(A, BootId(2), seconds(26))
        );
        for _ in 0..40 {
            lapse(BOOT, seconds(30));
        }
        assert!(
            reachability.is_unsteady(A, BOOT, seconds(45)) && !reachability.is_unsteady(A, BOOT, seconds(46))
        );
        lapse(BootId(2), seconds(50));
        assert!(!reachability.is_unsteady(A, BootId(2), seconds(50)));
        lapse(BootId(2), seconds(170));
        assert!(!reachability.is_unsteady(A, BootId(2), seconds(170)), "that was long ago");
        lapse(BootId(2), seconds(171));
        assert!(reachability.is_unsteady(A, BootId(2), seconds(171)));
        reachability.forget(A);
        lapse(BootId(2), seconds(172));
        assert!(!reachability.is_unsteady(A, BootId(2), seconds(172)));
    }

    #[test]
    fn another_incarnation_is_probed_again() {
        let (reachability, start) = (Reachability::default(), Instant::now());
        assert!(reachability.silent(A, BOOT, start, start + SILENCE));
        let later = start + SILENCE;
        assert!(!reachability.silent(A, BootId(2), later, later));
        assert!(!reachability.is_out(A));
        assert!(reachability.silent(A, BootId(2), later + SILENCE, later + SILENCE));
    }
}

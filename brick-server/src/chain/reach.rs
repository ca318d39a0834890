//! Which other bricks can't be reached, as far as this one has tried.
//!
//! A brick is *doubted* when a call to it failed or takes long, and then asked again and again for a sign of life that needs no disk:
//! one that is only slow is believed at once. Who gives none for [`SILENCE`] can't be reached, until it answers.
//!
//! 1. Who answers is neither doubted nor out of reach (`an_answer_ends_all_doubt`).
//! 2. Nobody is out of reach who was not asked, and a refusal at once is no longer a silence than a wait: a brick that
//!    restarts refuses for a moment (`silence_has_to_last`).
//! 3. Another life of a brick is asked anew: it is elsewhere (`another_life_is_asked_anew`).
//! 4. A brick that is stopping doubts nobody: where a whole cluster stops, all of its bricks refuse each other
//!    (`who_stops_judges_nobody`).
//! 5. Who is out of reach again and again in one life, as behind a loose cable, and never for so long that it is given up, is *unsteady*
//!    for longer each time: everybody would wait for it with every lapse if it served in between
//!    (`who_keeps_falling_silent_is_unsteady`).

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{BootId, BrickId};

use crate::brick::lock;

/// See the module's head.
pub const SILENCE: Duration = Duration::from_millis(1500);

/// How long a brick is unsteady from its second lapse on; twice that from the next one, and so on.
const FIRST_HOLD: Duration = Duration::from_secs(2);
/// Longest time that it is.
const LONGEST_HOLD: Duration = Duration::from_secs(16);
/// Who did not fall silent for so long has a clean slate.
const FORGIVEN_AFTER: Duration = Duration::from_secs(120);

/// How often a life of a brick was out of reach, and since when it was last.
#[derive(Debug, Clone, Copy)]
struct Lapses {
    of: BootId,
    times: u32,
    last: Instant,
}

/// What is known of a brick in doubt.
#[derive(Debug, Clone, Copy, Default)]
struct Doubt {
    /// The life that owes a sign of itself, and since when.
    owes: Option<(BootId, Instant)>,
    is_out: bool,
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Reach {
    doubted: Mutex<BTreeMap<BrickId, Doubt>>,
    lapses: Mutex<BTreeMap<BrickId, Lapses>>,
    /// How many are out of reach: most of the time none, and no lock is needed to know.
    out: AtomicUsize,
    /// This brick is stopping.
    rests: AtomicBool,
    /// Somebody is doubted.
    pub wake: Notify,
    /// Somebody is out of reach.
    lost: Notify,
}

impl Reach {
    /// A call to a brick failed or takes long.
    pub fn doubt(&self, brick: BrickId) {
        let mut doubted = lock(&self.doubted);
        if !self.rests.load(Ordering::SeqCst) {
            doubted.entry(brick).or_default();
            self.wake.notify_one();
        }
    }

    /// This brick is stopping: rule 4.
    pub fn rest(&self) {
        self.rests.store(true, Ordering::SeqCst);
        let mut doubted = lock(&self.doubted);
        doubted.clear();
        self.count(&doubted);
    }

    /// Who is to be asked for a sign of life.
    pub fn doubted(&self) -> Vec<BrickId> {
        lock(&self.doubted).keys().copied().collect()
    }

    /// It is no concern any more, as one that is dead: what comes back is not what fell silent.
    pub fn forget(&self, brick: BrickId) {
        self.answered(brick);
        lock(&self.lapses).remove(&brick);
    }

    /// It gave one.
    pub fn answered(&self, brick: BrickId) {
        let mut doubted = lock(&self.doubted);
        doubted.remove(&brick);
        self.count(&doubted);
    }

    /// Asked at `asked`, a life of it gave none until now. Whether it is out of reach.
    pub fn silent(&self, brick: BrickId, boot: BootId, asked: Instant, now: Instant) -> bool {
        let mut doubted = lock(&self.doubted);
        if self.rests.load(Ordering::SeqCst) {
            return false;
        }
        let doubt = doubted.entry(brick).or_default();
        let since = match doubt.owes {
            Some((of, since)) if of == boot => since,
            _ => asked,
        };
        doubt.owes = Some((boot, since));
        let was_out = doubt.is_out;
        doubt.is_out = now.saturating_duration_since(since) >= SILENCE;
        let is_out = doubt.is_out;
        if is_out && !was_out {
            self.lapsed(brick, boot, now);
        }
        self.count(&doubted);
        if is_out {
            self.lost.notify_waiters();
        }
        is_out
    }

    fn lapsed(&self, brick: BrickId, of: BootId, now: Instant) {
        let mut lapses = lock(&self.lapses);
        let is_fresh = |known: &Lapses| now.saturating_duration_since(known.last) < FORGIVEN_AFTER;
        let before = lapses.get(&brick).filter(|known| known.of == of && is_fresh(known));
        let times = before.map_or(0, |known| known.times).saturating_add(1);
        lapses.insert(brick, Lapses { of, times, last: now });
    }

    /// Whether this life of a brick has fallen silent so often that it is better not waited for yet.
    pub fn is_unsteady(&self, brick: BrickId, boot: BootId, now: Instant) -> bool {
        let known = lock(&self.lapses).get(&brick).copied().filter(|known| known.of == boot);
        known.is_some_and(|Lapses { times, last, .. }| {
            let hold = times.checked_sub(2).map(|over| FIRST_HOLD.saturating_mul(1 << over.min(16)));
            now.saturating_duration_since(last) < hold.unwrap_or_default().min(LONGEST_HOLD)
        })
    }

    fn count(&self, doubted: &BTreeMap<BrickId, Doubt>) {
        self.out.store(doubted.values().filter(|doubt| doubt.is_out).count(), Ordering::Relaxed);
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
            && lock(&self.doubted).get(&brick).is_some_and(|doubt| doubt.is_out)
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
        let (reach, start) = (Reach::default(), Instant::now());
        reach.doubt(A);
        assert_eq!(reach.doubted(), [A]);
        assert!(!reach.is_out(A));
        for ms in 0..15 {
            let at = start + Duration::from_millis(ms * 100);
            assert!(!reach.silent(A, BOOT, at, at), "refused at once, again and again");
        }
        reach.doubt(A);
        assert!(!reach.is_out(A), "another doubt is no silence");
        assert!(reach.silent(A, BOOT, start + SILENCE, start + SILENCE));
        assert!(reach.is_out(A) && !reach.is_out(BrickId(2)));
    }

    #[test]
    fn an_answer_ends_all_doubt() {
        let (reach, start) = (Reach::default(), Instant::now());
        reach.doubt(A);
        assert!(reach.silent(A, BOOT, start, start + SILENCE));
        assert!(reach.is_out(A));
        reach.answered(A);
        assert!(!reach.is_out(A) && reach.doubted().is_empty());
        let later = start + SILENCE;
        assert!(!reach.silent(A, BOOT, later, later), "it starts anew");
    }

    #[test]
    fn who_waits_for_a_brick_hears_when_that_one_is_out() {
        let (reach, start) = (Reach::default(), Instant::now());
        let mut waiting = Box::pin(reach.until_out(A));
        for (silent, is_over) in [(BrickId(2), false), (A, true)] {
            assert!(waiting.as_mut().now_or_never().is_none());
            assert!(reach.silent(silent, BOOT, start, start + SILENCE));
            assert_eq!(waiting.as_mut().now_or_never().is_some(), is_over);
        }
    }

    #[test]
    fn who_stops_judges_nobody() {
        let (reach, start) = (Reach::default(), Instant::now());
        assert!(reach.silent(A, BOOT, start, start + SILENCE));
        reach.rest();
        assert!(!reach.is_out(A), "what it said before is over");
        reach.doubt(A);
        assert!(reach.doubted().is_empty());
        assert!(!reach.silent(A, BOOT, start, start + SILENCE), "a ping on its way");
    }

    /// Rule 5.
    #[test]
    fn who_keeps_falling_silent_is_unsteady() {
        let (reach, start) = (Reach::default(), Instant::now());
        let lapse = |boot, at: Instant| {
            assert!(reach.silent(A, boot, at - SILENCE, at));
            assert!(reach.silent(A, boot, at, at + SILENCE), "the same one still");
            reach.answered(A);
        };
        let seconds = |s| start + Duration::from_secs(s);
        lapse(BOOT, seconds(10));
        assert!(!reach.is_unsteady(A, BOOT, seconds(10)), "once is no habit");
        lapse(BOOT, seconds(20));
        assert!(reach.is_unsteady(A, BOOT, seconds(21)) && !reach.is_unsteady(A, BOOT, seconds(22)));
        lapse(BOOT, seconds(23));
        assert!(reach.is_unsteady(A, BOOT, seconds(26)) && !reach.is_unsteady(A, BootId(2), seconds(26)));
        for _ in 0..40 {
            lapse(BOOT, seconds(30));
        }
        assert!(reach.is_unsteady(A, BOOT, seconds(45)) && !reach.is_unsteady(A, BOOT, seconds(46)));
        lapse(BootId(2), seconds(50));
        assert!(!reach.is_unsteady(A, BootId(2), seconds(50)));
        lapse(BootId(2), seconds(170));
        assert!(!reach.is_unsteady(A, BootId(2), seconds(170)), "that was long ago");
        lapse(BootId(2), seconds(171));
        assert!(reach.is_unsteady(A, BootId(2), seconds(171)));
        reach.forget(A);
        lapse(BootId(2), seconds(172));
        assert!(!reach.is_unsteady(A, BootId(2), seconds(172)));
    }

    #[test]
    fn another_life_is_asked_anew() {
        let (reach, start) = (Reach::default(), Instant::now());
        assert!(reach.silent(A, BOOT, start, start + SILENCE));
        let later = start + SILENCE;
        assert!(!reach.silent(A, BootId(2), later, later));
        assert!(!reach.is_out(A));
        assert!(reach.silent(A, BootId(2), later + SILENCE, later + SILENCE));
    }
}

//! What the client knows of each brick's load and reachability, and the numbers of its writes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{BrickId, CallSeq};

use super::detours::Contact;

/// A brick that did not reply is tried last for this long.
const SHUNNED_FOR: Duration = Duration::from_secs(2);
/// A brick that was late with a read, or overloaded, is tried after the prompt ones for this long.
const SLOW_FOR: Duration = Duration::from_secs(10);

/// How a brick has replied recently, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Responsiveness {
    Prompt,
    Slow,
    Shunned,
}

/// The load of one brick.
#[derive(Debug, Default)]
pub(super) struct Load {
    in_flight: AtomicUsize,
    shunned_until: Mutex<Option<Instant>>,
    slow_until: Mutex<Option<Instant>>,
    contact: Mutex<Contact>,
}

/// The loads of all bricks.
#[derive(Debug, Default)]
pub(crate) struct Loads {
    bricks: Mutex<HashMap<BrickId, Arc<Load>>>,
    turn: AtomicUsize,
    /// A brick is out of reach that was not before.
    pub(super) lost_touch: Notify,
    numbers: Mutex<Numbers>,
}

/// Numbers of changes: the last one given, and those not answered yet.
#[derive(Debug, Default)]
struct Numbers {
    last: u64,
    waiting: BTreeSet<u64>,
}

/// The number of a write, until the write is answered or abandoned.
pub(super) struct Number<'a> {
    loads: &'a Loads,
    pub(super) seq: u64,
}

impl Number<'_> {
    /// Below this one, nothing is waited for.
    pub(super) fn answered_below(&self) -> CallSeq {
        CallSeq(self.loads.numbers.lock().waiting.first().copied().unwrap_or(self.seq))
    }
}

impl Drop for Number<'_> {
    fn drop(&mut self) {
        self.loads.numbers.lock().waiting.remove(&self.seq);
    }
}

impl Loads {
    pub(super) fn of(&self, brick: BrickId) -> Arc<Load> {
        self.bricks.lock().entry(brick).or_default().clone()
    }

    pub(super) fn number(&self) -> Number<'_> {
        let mut numbers = self.numbers.lock();
        numbers.last += 1;
        let seq = numbers.last;
        numbers.waiting.insert(seq);
        Number { loads: self, seq }
    }

    /// The number of the last write. A successor process goes on from it, because bricks reject an earlier number of
    /// the same session, or take it for a retry.
    pub(super) fn save(&self) -> u64 {
        let Loads { numbers, bricks: _, turn: _, lost_touch: _ } = self;
        let Numbers { last, waiting: _ } = &*numbers.lock();
        *last
    }

    pub(super) fn restore(&self, last: u64) {
        self.numbers.lock().last = last;
    }

    /// Bricks that were ever asked something.
    pub(super) fn all(&self) -> Vec<BrickId> {
        self.bricks.lock().keys().copied().collect()
    }

    /// Reads or changes the state of the contact with a brick.
    pub(super) fn contact<T>(&self, brick: BrickId, look: impl FnOnce(&mut Contact) -> T) -> T {
        look(&mut self.of(brick).contact.lock())
    }

    /// A brick has said something.
    pub(super) fn heard(&self, brick: BrickId, now: Instant) {
        let load = self.of(brick);
        let still_asked = load.in_flight.load(Ordering::Relaxed) > 0;
        if load.contact.lock().heard(now, still_asked) {
            tracing::info!(%brick, "the brick is reachable again");
        }
    }

    /// Asks this brick last for a while. Whether it was not shunned yet.
    pub(super) fn shun(&self, brick: BrickId) -> bool {
        let now = Instant::now();
        let load = self.of(brick);
        let before = load.shunned_until.lock().replace(now + SHUNNED_FOR);
        before.is_none_or(|until| until <= now)
    }

    /// Prefers other replicas for a while.
    pub(super) fn note_slow(&self, brick: BrickId) {
        let load = self.of(brick);
        *load.slow_until.lock() = Some(Instant::now() + SLOW_FOR);
    }

    fn responsiveness(&self, brick: BrickId, now: Instant) -> Responsiveness {
        let load = self.of(brick);
        let lasts = |until: &Mutex<Option<Instant>>| until.lock().is_some_and(|until| until > now);
        if lasts(&load.shunned_until) {
            Responsiveness::Shunned
        } else if lasts(&load.slow_until) {
            Responsiveness::Slow
        } else {
            Responsiveness::Prompt
        }
    }

    /// Those of the bricks that are neither slow nor shunned.
    pub(super) fn prompt(&self, bricks: &[BrickId]) -> Vec<BrickId> {
        let now = Instant::now();
        let is_prompt = |brick: &BrickId| self.responsiveness(*brick, now) == Responsiveness::Prompt;
        bricks.iter().copied().filter(is_prompt).collect()
    }

    /// The first of the ranked replicas, and those after it that are as responsive.
    pub(super) fn best<'a>(&self, ranked: &'a [BrickId]) -> &'a [BrickId] {
        let now = Instant::now();
        let mut all = ranked.iter().map(|brick| self.responsiveness(*brick, now));
        let Some(first) = all.next() else { return ranked };
        &ranked[..=all.take_while(|next| *next <= first).count()]
    }

    /// Orders the replicas for a read: responsive ones first, then by load, and in turn among equals.
    pub(super) fn rank(&self, mut members: Vec<BrickId>) -> Vec<BrickId> {
        let now = Instant::now();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        if !members.is_empty() {
            let by = turn % members.len();
            members.rotate_left(by);
        }
        members.sort_by_cached_key(|brick| {
            (self.responsiveness(*brick, now), self.of(*brick).in_flight.load(Ordering::Relaxed))
        });
        members
    }
}

pub(super) struct Counted(Arc<Load>);

impl Counted {
    pub(super) fn new(load: Arc<Load>) -> Self {
        load.in_flight.fetch_add(1, Ordering::Relaxed);
        load.contact.lock().asked(Instant::now());
        Self(load)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if self.0.in_flight.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.contact.lock().rests();
        }
    }
}

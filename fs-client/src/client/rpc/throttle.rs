//! Limits the bytes in flight to or from bricks to about the amount that has arrived recently.
//!
//! By Little's law a transfer then takes about that recent period, however slow or shared a link is. Other transfers
//! queue here, where they block nothing, no attempt times out, and a read can still go to the first replica with
//! capacity. On fast links the limit doubles with each round trip. (The equation is that of FAST TCP: Wei et al.,
//! 2006.)
//!
//! 1. A slow link, the mount's or a brick's, has a short queue (`a_slow_link_has_a_short_queue`), and a fast one is filled
//!    (`a_fast_link_is_filled_at_once`).
//! 2. A brick that hangs delays no transfer that can avoid it (`a_brick_that_hangs_holds_up_no_other`). Many that hang
//!    cause only a short delay (`bricks_that_hang_are_not_taken_for_a_slow_link`).
//! 3. Capacity is never leaked (`who_gives_up_leaves_room`).
//! 4. The time that a first attempt spends in a moving queue counts against no deadline. A retry has no such allowance,
//!    and goes first (`only_what_is_new_in_a_line_that_moves_is_excused`, `what_is_sent_again_goes_first`).
//! 5. Users take turns (`users_take_turns`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use wire::fair::{Queue, Requester};
use wire::id::BrickId;

use crate::stuck::waiting_for;

/// Shorter transfers neither wait nor count. A shorter write costs a seek, so it asks for this size.
const BULK_BYTES: u64 = wire::net::BULK_BYTES as u64;
/// Another transfer may begin while the bytes in flight exceed the recent arrivals by at most this much for one brick,
const BRICK_SPARE_BYTES: u64 = 512 << 10;
/// and by at most this much for all bricks.
const MOUNT_SPARE_BYTES: u64 = 3 << 20;
/// This many bricks may always have one transfer each.
const SPARE_BRICKS: usize = 4;
/// About how long a write takes on a saturated link: half the time after which a head suspects a replica.
pub(super) const WRITE_HORIZON: Duration = Duration::from_millis(250);
/// The same for a read from one brick. Shorter: the later a read begins, the better its copy is chosen.
pub(super) const READ_HORIZON: Duration = Duration::from_millis(40);
/// The same for all transfers over the mount's own link in one direction.
const MOUNT_HORIZON: Duration = Duration::from_millis(250);

/// After this time without arrivals from a brick, its transfers no longer count against the mount's link, which is not
/// their bottleneck.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// How often waiters check whether that has freed capacity.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Whether a transfer was tried before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    New,
    Again,
}

/// The recent arrivals over one path.
#[derive(Debug, Default)]
struct Arrivals {
    /// Bytes that had arrived by then, each counting the less the longer ago.
    arrived: Option<(f64, Instant)>,
}

impl Arrivals {
    /// At a steady rate: the bytes of one `horizon`.
    fn lately(&self, horizon: Duration, now: Instant) -> f64 {
        let age = |at| now.saturating_duration_since(at).div_duration_f64(horizon);
        self.arrived.map_or(0.0, |(bytes, at)| bytes * (-age(at)).exp())
    }

    fn note(&mut self, bytes: u64, horizon: Duration, now: Instant) {
        self.arrived = Some((self.lately(horizon, now) + bytes as f64, now));
    }
}

/// The way to one brick, or from it.
#[derive(Debug, Default)]
struct Way {
    in_flight: u64,
    arrivals: Arrivals,
    /// Since when something was to arrive and nothing has.
    owes_since: Option<Instant>,
}

/// The rule.
#[derive(Debug, Default)]
struct Gauges {
    /// Of a brick.
    horizon: Duration,
    mount: Arrivals,
    bricks: HashMap<BrickId, Way>,
}

impl Gauges {
    fn in_flight(&self, brick: BrickId) -> u64 {
        self.bricks.get(&brick).map_or(0, |way| way.in_flight)
    }

    /// The bricks that take the mount's link, and with how many bytes.
    fn on_the_link(&self, now: Instant) -> (usize, u64) {
        let moves = |since| now.saturating_duration_since(since) < STALLED_AFTER;
        let busy = self.bricks.values().filter(|way| way.in_flight > 0 && way.owes_since.is_some_and(moves));
        busy.fold((0, 0), |(bricks, bytes), way| (bricks + 1, bytes + way.in_flight))
    }

    /// Begins a transfer with the least busy of these bricks that has capacity.
    fn begin(&mut self, choice: &[BrickId], bytes: u64, now: Instant) -> Option<BrickId> {
        let fits =
            |way: &Way| way.in_flight <= BRICK_SPARE_BYTES + way.arrivals.lately(self.horizon, now) as u64;
        let with_room = choice.iter().copied().filter(|brick| self.bricks.get(brick).is_none_or(fits));
        let brick = with_room.min_by_key(|brick| self.in_flight(*brick))?;
        let (busy, in_flight) = self.on_the_link(now);
        let is_spare = self.in_flight(brick) == 0 && busy < SPARE_BRICKS;
        if !is_spare && in_flight > MOUNT_SPARE_BYTES + self.mount.lately(MOUNT_HORIZON, now) as u64 {
            return None;
        }
        let way = self.bricks.entry(brick).or_default();
        way.in_flight += bytes;
        way.owes_since.get_or_insert(now);
        Some(brick)
    }

    fn end(&mut self, brick: BrickId, bytes: u64, arrived: Option<u64>, now: Instant) {
        let way = self.bricks.entry(brick).or_default();
        way.in_flight -= bytes;
        if let Some(bytes) = arrived {
            way.owes_since = (way.in_flight > 0).then_some(now);
            way.arrivals.note(bytes, self.horizon, now);
            self.mount.note(bytes, MOUNT_HORIZON, now);
        }
    }
}

#[derive(Debug)]
struct Waiter {
    choice: Vec<BrickId>,
    bytes: u64,
    standing: Standing,
    since: Instant,
    excused: Duration,
    tell: oneshot::Sender<Turn>,
}

#[derive(Debug, Default)]
struct State {
    gauges: Gauges,
    line: Queue<Waiter>,
}

/// One direction of a mount's traffic with bricks. Clones are the same one.
#[derive(Debug, Clone)]
pub(crate) struct Throttle(Arc<Mutex<State>>);

/// The right to one transfer, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct Turn {
    /// With whom.
    pub(super) brick: BrickId,
    /// How long it was waited for while others got through.
    pub(super) excused: Duration,
    /// How many bytes it may move.
    pub(super) bytes: u64,
    /// Where it counts.
    counted: Option<Throttle>,
    arrived: Option<u64>,
}

impl Turn {
    /// Completes a transfer that moved `bytes` bytes over the link. Reading a hole moves none.
    pub(super) fn arrived(mut self, bytes: usize) {
        self.arrived = Some(bytes as u64);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(throttle) = self.counted.take() {
            throttle.end(self.brick, self.bytes, self.arrived);
        }
    }
}

impl Throttle {
    /// `horizon`: about how long a transfer with a brick is to take at most.
    pub(super) fn new(horizon: Duration) -> Self {
        let gauges = Gauges { horizon, ..Gauges::default() };
        Self(Arc::new(Mutex::new(State { gauges, line: Queue::default() })))
    }

    /// Waits for capacity at one of these bricks, and prefers the earlier among equals. `None` if there are none.
    pub(super) async fn turn(&self, choice: &[BrickId], bytes: u64, standing: Standing) -> Option<Turn> {
        let (first, excused) = (*choice.first()?, Duration::ZERO);
        if bytes < BULK_BYTES {
            return Some(Turn { brick: first, excused, bytes, counted: None, arrived: None });
        }
        if let Some(brick) = self.begin_at_once(choice, bytes) {
            return Some(Turn { brick, excused, bytes, counted: Some(self.clone()), arrived: None });
        }
        let (tell, mut told) = oneshot::channel();
        let waiter =
            Waiter { choice: choice.to_vec(), bytes, standing, since: Instant::now(), excused, tell };
        self.0.lock().line.push(Requester::current(), waiter);
        loop {
            self.call_next();
            if let Ok(turn) = timeout(LOOK_EVERY, &mut told).await {
                return turn.ok();
            }
            waiting_for(|| format!("its turn with brick {first}: earlier transfers are in flight"));
        }
    }

    fn begin_at_once(&self, choice: &[BrickId], bytes: u64) -> Option<BrickId> {
        let mut state = self.0.lock();
        if state.line.is_empty() { state.gauges.begin(choice, bytes, Instant::now()) } else { None }
    }

    fn end(&self, brick: BrickId, bytes: u64, arrived: Option<u64>) {
        {
            let (State { gauges, line }, now) = (&mut *self.0.lock(), Instant::now());
            gauges.end(brick, bytes, arrived, now);
            // A waiter whose brick is idle waits for the mount's link, which is making progress.
            let moves =
                |other: &BrickId| arrived.is_some() && (*other == brick || gauges.in_flight(*other) == 0);
            for waiter in
                line.iter_mut().filter(|w| w.standing == Standing::New && w.choice.iter().any(moves))
            {
                waiter.excused = now.saturating_duration_since(waiter.since);
            }
        }
        self.call_next();
    }

    /// Starts all waiters that have capacity, in the order of the queue, and retries first.
    fn call_next(&self) {
        let mut called = Vec::new();
        {
            let (State { gauges, line }, now) = (&mut *self.0.lock(), Instant::now());
            while line.take(|waiter| waiter.tell.is_closed()).is_some() {}
            for standing in [Standing::Again, Standing::New] {
                let mut chosen = None;
                while let Some(waiter) = line.take(|waiter| {
                    if waiter.standing == standing {
                        chosen = gauges.begin(&waiter.choice, waiter.bytes, now);
                    }
                    chosen.is_some()
                }) && let Some(brick) = chosen.take()
                {
                    called.push((brick, waiter));
                }
            }
        }
        // Not under the lock: the turn of one that has gone in this moment ends here.
        for (brick, Waiter { bytes, excused, tell, .. }) in called {
            let _ = tell.send(Turn { brick, excused, bytes, counted: Some(self.clone()), arrived: None });
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::pin::pin;

    use tokio::sync::Mutex as Link;
    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::Standing::{Again, New};
    use super::*;

    const MIB: u64 = 1 << 20;
    const A: BrickId = BrickId(0);
    const B: BrickId = BrickId(1);

    /// Each of some mounts sends 64 pieces, to bricks in turn, all over one link that takes `each` for a piece; answers take 20 ms.
    /// The longest that one was on its way, and how long all took.
    async fn over_one_link(mounts: u32, bricks: u32, each: Duration) -> (Duration, Duration) {
        let (link, mut pieces, begun) = (Arc::new(Link::new(())), JoinSet::new(), Instant::now());
        for _ in 0..mounts {
            let throttle = Throttle::new(WRITE_HORIZON);
            for number in 0..64 {
                let (throttle, link) = (throttle.clone(), link.clone());
                pieces.spawn(async move {
                    let turn = throttle.turn(&[BrickId(number % bricks)], MIB, New).await.unwrap();
                    let sent = Instant::now();
                    let on_the_link = link.lock().await;
                    sleep(each).await;
                    drop(on_the_link);
                    sleep(Duration::from_millis(20)).await;
                    turn.arrived(MIB as usize);
                    sent.elapsed()
                });
            }
        }
        (pieces.join_all().await.into_iter().max().unwrap(), begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_has_a_short_queue() {
        let each = Duration::from_millis(400);
        for (mounts, bricks, queue) in [(1, 1, 2), (1, 64, 5), (4, 1, 8)] {
            let (longest, all) = over_one_link(mounts, bricks, each).await;
            assert!(longest < each * (queue + 1), "{mounts} mounts, {bricks} bricks: {longest:?}");
            assert!(all < each * (64 * mounts + 1), "and is never idle: {all:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_link_is_filled_at_once() {
        let (_, all) = over_one_link(1, 1, Duration::from_millis(1)).await;
        assert!(all < Duration::from_millis(200), "six round trips and the link's own time: {all:?}");
    }

    /// Whether a turn can be had now.
    async fn now(turn: impl Future<Output = Option<Turn>>) -> Option<Turn> {
        timeout(Duration::ZERO, turn).await.ok().flatten()
    }

    #[tokio::test(start_paused = true)]
    async fn a_brick_that_hangs_holds_up_no_other() {
        let throttle = Throttle::new(WRITE_HORIZON);
        for _ in 0..32 {
            throttle.turn(&[A], MIB, New).await.unwrap().arrived(MIB as usize);
        }
        let mut hanging = Vec::new();
        while let Some(turn) = now(throttle.turn(&[A], MIB, New)).await {
            hanging.push(turn);
        }
        assert_eq!(hanging.len(), 33);
        sleep(Duration::from_secs(5)).await;
        assert!(now(throttle.turn(&[A], 4096, New)).await.is_some(), "what is small does not wait");
        let other = now(throttle.turn(&[B], MIB, New)).await.unwrap();
        let mut either = pin!(throttle.turn(&[A, B], MIB, New));
        assert!(now(&mut either).await.is_none());
        other.arrived(MIB as usize);
        assert_eq!(now(either).await.unwrap().brick, B, "a read goes where there is room first");
    }

    #[tokio::test(start_paused = true)]
    async fn who_gives_up_leaves_room() {
        let throttle = Throttle::new(WRITE_HORIZON);
        let first = throttle.turn(&[A], MIB, New).await;
        let [mut gone, mut called, mut last] = [(); 3].map(|()| Box::pin(throttle.turn(&[A], MIB, New)));
        for waiter in [&mut gone, &mut called, &mut last] {
            assert!(now(waiter).await.is_none());
        }
        drop((gone, first));
        assert!(now(&mut last).await.is_none());
        drop(called);
        assert!(now(last).await.is_some());
        let state = throttle.0.lock();
        assert_eq!((state.gauges.in_flight(A), state.line.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn only_what_is_new_in_a_line_that_moves_is_excused() {
        let second = Duration::from_secs(1);
        for (standing, arrives, excused) in [(New, true, 2), (New, false, 0), (Again, true, 0)] {
            let throttle = Throttle::new(WRITE_HORIZON);
            let ahead = throttle.turn(&[A], MIB, New).await.unwrap();
            let mut next = pin!(throttle.turn(&[A], MIB, standing));
            assert!(timeout(second, &mut next).await.is_err());
            throttle.turn(&[B], MIB, New).await.unwrap().arrived(MIB as usize);
            sleep(second).await;
            if arrives {
                ahead.arrived(MIB as usize)
            } else {
                drop(ahead)
            }
            assert_eq!(next.await.unwrap().excused, excused * second);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_sent_again_goes_first() {
        let throttle = Throttle::new(WRITE_HORIZON);
        let mut ahead = throttle.turn(&[A], MIB, New).await;
        let mut line = [New, Again, Again].map(|standing| Box::pin(throttle.turn(&[A], MIB, standing)));
        for waiter in &mut line {
            assert!(now(waiter).await.is_none());
        }
        for next in [1, 2, 0] {
            drop(ahead);
            ahead = now(&mut line[next]).await;
            assert!(ahead.is_some(), "{next}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn users_take_turns() {
        let throttle = Throttle::new(WRITE_HORIZON);
        let mut ahead = throttle.turn(&[A], MIB, New).await;
        let mut line =
            [1, 1, 1, 2].map(|user| Box::pin(Requester::User(user).scope(throttle.turn(&[A], MIB, New))));
        for waiter in &mut line {
            assert!(now(waiter).await.is_none());
        }
        for next in [0, 3, 1, 2] {
            drop(ahead);
            ahead = now(&mut line[next]).await;
            assert!(ahead.is_some(), "{next}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bricks_that_hang_are_not_taken_for_a_slow_link() {
        let (throttle, begun) = (Throttle::new(WRITE_HORIZON), Instant::now());
        for _attempt in 0..2 {
            let mut hanging = Vec::new();
            for brick in 1..=SPARE_BRICKS as u32 {
                hanging.push(throttle.turn(&[BrickId(brick)], MIB, New).await);
            }
            throttle.turn(&[A], MIB, New).await.unwrap().arrived(MIB as usize);
            assert_eq!(begun.elapsed(), STALLED_AFTER, "only the first time");
        }
    }
}

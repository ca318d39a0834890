//! The mount's copy of the cluster's clock. It gives writes and delegated operations their times, so that one clock orders
//! them and the operations that the leader applies.
//!
//! The clock counts from a time in a reply, by the monotonic clock. The system clock is used only before the first such
//! reply.
//!
//! 1. Its times strictly increase, and follow every ctime in a reply (`times_follow_replies`).
//! 2. It is not ahead of the leader's clock, which would otherwise lower an mtime that programs have seen
//!    (`clock_is_a_lower_bound_of_the_leaders`).
//! 3. It goes back only when the leader's does by more than [`MAX_CLOCK_STEP`] (`wrong_clock_is_forgotten`).

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wire::meta::{
    ClockReading, ClusterReply, ClusterRequest, FsReply, MAX_CLOCK_STEP, MetaReply, Timestamp, slewed,
};
use wire::version::Added;

use super::Rpc;
use super::session::{RequestTime, slept};

/// A ctime that is further ahead of the clock comes from a leader whose own clock was wrong.
const MAX_LAG: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct State {
    /// A time of the leader, and when its reply arrived.
    base: Option<(Timestamp, RequestTime)>,
    /// Whether the leader's clock runs slower, to meet its system clock.
    is_slewed: bool,
    /// The latest time that programs may have seen.
    latest: Timestamp,
    /// The last measured offset of this machine's system clock, for the status.
    offset_ms: Option<i64>,
}

impl State {
    fn estimate(&self) -> Option<Timestamp> {
        let (time, arrived) = self.base?;
        let elapsed = arrived.ago(slept());
        Some(time.plus(if self.is_slewed { slewed(elapsed) } else { elapsed }))
    }
}

/// The clock of one client.
#[derive(Debug, Default)]
pub(crate) struct Clock(Mutex<State>);

impl Clock {
    /// The time for a change that happens now.
    pub(crate) fn now(&self) -> Timestamp {
        let mut state = self.0.lock();
        let Some(estimate) = state.estimate() else { return Timestamp::now() };
        state.latest = estimate.max(state.latest.next());
        state.latest
    }

    /// Takes a time that the leader read after the request `asked`. `is_slewed` is `None` if the reply does not say.
    fn set(&self, time: Timestamp, asked: RequestTime, is_slewed: Option<bool>) {
        let mut state = self.0.lock();
        // An estimate that the reply does not contradict comes from a faster reply, and is closer.
        let estimate = state.estimate();
        let possible = time..=time.plus(asked.ago(slept()));
        let base = estimate.filter(|estimate| possible.contains(estimate)).unwrap_or(time);
        state.base = Some((base, RequestTime::now()));
        state.is_slewed = is_slewed.unwrap_or(state.is_slewed);
        if state.latest.since(*possible.end()) > MAX_CLOCK_STEP {
            state.latest = time;
        }
    }

    /// Takes the leader's clocks from the reply to the request `asked`, at which the system clock showed `system`.
    pub(super) fn absorb(&self, reading: ClockReading, asked: RequestTime, system: Timestamp) {
        self.set(reading.time, asked, Some(reading.time > reading.system));
        self.0.lock().offset_ms = Some(reading.offset_ms(system, Timestamp::now()));
    }

    /// The last measured offset of this machine's system clock.
    pub(super) fn offset_ms(&self) -> Option<i64> {
        self.0.lock().offset_ms
    }

    /// Learns from the reply to a request about files.
    pub(super) fn observe(&self, reply: &FsReply, asked: RequestTime) {
        if let FsReply::Delegation { at, .. } | FsReply::Flushed { at, .. } = reply {
            self.set(*at, asked, None);
        } else if let Some(attr) = reply.attr() {
            self.follow(attr.ctime);
        }
    }

    /// Makes all later times later than a ctime.
    fn follow(&self, ctime: Timestamp) {
        let mut state = self.0.lock();
        if ctime > state.latest && state.estimate().is_some_and(|estimate| ctime.since(estimate) <= MAX_LAG) {
            state.latest = ctime;
        }
    }
}

/// A clock on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedClock {
    base: Option<(Timestamp, Duration)>,
    is_slewed: bool,
    latest: Timestamp,
}

impl Clock {
    pub(super) fn save(&self) -> SavedClock {
        let State { base, is_slewed, latest, offset_ms: _ } = *self.0.lock();
        SavedClock { base: base.map(|(time, arrived)| (time, arrived.since_boot())), is_slewed, latest }
    }

    pub(super) fn restore(&self, &SavedClock { base, is_slewed, latest }: &SavedClock) {
        let base = base.map(|(time, arrived)| (time, RequestTime::from_boot(arrived)));
        *self.0.lock() = State { base, is_slewed, latest, offset_ms: None };
    }
}

impl Rpc {
    /// Reads the leader's clock, and reports the offset of this machine's system clock.
    pub(super) async fn read_clock(&self) {
        let call = self.cluster_call(ClusterRequest::Clock(Added(self.clock.offset_ms())));
        let (asked, system) = (RequestTime::now(), Timestamp::now());
        match self.meta_with_payload(&call, Bytes::new(), asked.at + self.renewal_limit()).await {
            Ok((MetaReply::Cluster(ClusterReply::Clock(Added(reading))), _)) => {
                self.clock.absorb(reading, asked, system);
            }
            Ok(_) => tracing::error!("the namespace sent an unexpected reply in place of its time"),
            // The clock runs on, and the next renewal asks again.
            Err(error) => tracing::debug!(%error, "could not read the namespace's clock"),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn at(secs: i64) -> Timestamp {
        Timestamp { secs, nanos: 0 }
    }

    /// The clock's time in whole seconds. Readings of the suspend time vary a little.
    fn seconds(clock: &Clock) -> i64 {
        clock.now().plus(Duration::from_millis(400)).secs
    }

    /// The leader reads `secs` at the request, and its reply takes `delay_s`.
    async fn reply(clock: &Clock, secs: i64, delay_s: u64) {
        let asked = RequestTime::now();
        advance(Duration::from_secs(delay_s)).await;
        clock.set(at(secs), asked, Some(false));
    }

    #[tokio::test(start_paused = true)]
    async fn times_follow_replies() {
        let clock = Clock::default();
        // The system clock is far ahead of this leader, and leaves no trace.
        assert!(clock.now() > at(1_000_000));
        reply(&clock, 1_000, 0).await;
        assert_eq!(seconds(&clock), 1_000);
        let ctime = at(1_000).plus(MAX_LAG / 2);
        clock.follow(ctime);
        clock.follow(at(5_000));
        assert_eq!([clock.now(), clock.now()], [ctime.next(), ctime.next().next()]);
    }

    #[tokio::test(start_paused = true)]
    async fn clock_is_a_lower_bound_of_the_leaders() {
        let clock = Clock::default();
        reply(&clock, 1_000, 4).await;
        assert_eq!(seconds(&clock), 1_000, "the leader may have read its clock last");
        reply(&clock, 1_004, 0).await;
        reply(&clock, 1_004, 10).await;
        assert_eq!(seconds(&clock), 1_014, "a slow reply sets nothing back");
        // This machine's monotonic clock has run too fast.
        advance(Duration::from_secs(100)).await;
        reply(&clock, 1_110, 0).await;
        assert_eq!(seconds(&clock), 1_110);
        clock.set(at(1_110), RequestTime::now(), Some(true));
        advance(Duration::from_secs(200)).await;
        assert_eq!(seconds(&clock), 1_308);
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_clock_is_forgotten() {
        let clock = Clock::default();
        reply(&clock, 90_000, 0).await;
        assert_eq!(seconds(&clock), 90_000);
        reply(&clock, 1_000, 0).await;
        assert_eq!(seconds(&clock), 1_000);
        reply(&clock, 990, 0).await;
        assert_eq!(seconds(&clock), 1_000, "a small step moves no time back");
    }
}

//! Detours to bricks that this machine cannot reach, though the cluster can, as after a failure of a cable, a switch or
//! a firewall.
//!
//! Such a brick still sends heartbeats, so it stays in its chains, and no other brick can take its role. The client
//! relays its requests through a reachable brick until the brick replies directly again.
//!
//! ```text
//!            no reply to any request for PROBE_AFTER            silent for DETOUR_AFTER
//! in touch ─────────────────────────────────────────> probed ──────────────────────────> through others
//!     ^  <──────────── any answer ─────────────────────┘                                      │
//!     └────────────────────────── a probe is answered ────────────────────────────────────────┘
//! ```
//!
//! 1. A slow brick does not count as unreachable. A probe needs no disk access (`tests`:
//!    `a_disk_that_hangs_is_left_and_taken_back`), and has a connection without queued data (`tests`:
//!    `links_that_are_overrun_fail_nobody`).
//! 2. A request that took both routes is applied once, because a write keeps its number
//!    (`a_brick_out_of_reach_is_written_through_another`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::net::{CallError, Net};
use wire::ping::ping;

use super::Rpc;

/// The interval of the check for bricks to probe.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A brick is probed when a request has had no reply for this long.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// How long a probe may take.
const PROBE_PATIENCE: Duration = Duration::from_secs(1);
/// A brick that answers neither requests nor probes for this long is unreachable. The cluster declares a brick without
/// heartbeats dead sooner. It demotes one that has heartbeats but is unreachable for all about two seconds later.
const DETOUR_AFTER: Duration = Duration::from_secs(3);

/// The state of the contact with a brick.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// Since when a request has been waiting without any reply from the brick.
    quiet: Option<Instant>,
    /// Since when it does not answer probes, at least one of them.
    deaf: Option<Instant>,
}

impl Contact {
    /// Something is asked of it.
    pub(super) fn asked(&mut self, now: Instant) {
        self.quiet.get_or_insert(now);
    }

    /// It said something. Whether it was out of reach.
    pub(super) fn heard(&mut self, now: Instant, still_asked: bool) -> bool {
        let was_out = self.is_out(now);
        *self = Contact { quiet: still_asked.then_some(now), deaf: None };
        was_out
    }

    /// It did not answer a probe. Whether it is out of reach now and was not before.
    fn missed(&mut self, begun: Instant, now: Instant) -> bool {
        let was_out = self.deaf.is_some_and(|since| begun.saturating_duration_since(since) >= DETOUR_AFTER);
        let since = self.quiet.unwrap_or(begun);
        self.deaf.get_or_insert(since);
        !was_out && self.is_out(now)
    }

    /// Nothing is asked of it any more.
    pub(super) fn rests(&mut self) {
        if self.deaf.is_none() {
            self.quiet = None;
        }
    }

    /// Since when a request has been waiting without any reply from the brick.
    pub(super) fn quiet_since(&self) -> Option<Instant> {
        self.quiet
    }

    fn is_to_be_probed(&self, now: Instant) -> bool {
        let is_quiet = self.quiet.is_some_and(|since| now.saturating_duration_since(since) >= PROBE_AFTER);
        self.deaf.is_some() || is_quiet
    }

    fn is_out(&self, now: Instant) -> bool {
        self.deaf.is_some_and(|since| now.saturating_duration_since(since) >= DETOUR_AFTER)
    }
}

impl Rpc {
    /// Through whom a brick is asked that can't be reached from here; none: directly.
    pub(super) fn detour(&self, map: &ClusterMap, to: BrickId) -> Option<BrickId> {
        let now = Instant::now();
        if !self.loads.contact(to, |contact| contact.is_out(now)) {
            return None;
        }
        let others = map.bricks.values().filter(|brick| brick.alive && brick.id != to).map(|brick| brick.id);
        let in_touch = others.filter(|brick| !self.loads.contact(*brick, |contact| contact.is_out(now)));
        self.loads.rank(in_touch.collect()).into_iter().next()
    }

    /// Returns when a brick can't be reached any more, and others can be asked to.
    pub(super) async fn out_of_reach(&self, map: &ClusterMap, brick: BrickId) {
        loop {
            let mut lost = std::pin::pin!(self.loads.lost_touch.notified());
            lost.as_mut().enable();
            if self.detour(map, brick).is_some() {
                return;
            }
            lost.await;
        }
    }

    /// Probes bricks that are quiet, until the client stops.
    pub(crate) async fn keep_probing(self: Arc<Self>) {
        let mut probed: BTreeSet<BrickId> = BTreeSet::new();
        let (mut probes, net) = (JoinSet::new(), self.net.apart());
        while self.sleep_unless_stopping(LOOK_EVERY).await {
            while let Some(done) = probes.try_join_next() {
                match done {
                    Ok(brick) => drop(probed.remove(&brick)),
                    // Whose it was is not known: all may be begun again.
                    Err(_) => probed.clear(),
                }
            }
            let now = Instant::now();
            for brick in self.loads.all() {
                if self.loads.contact(brick, |contact| contact.is_to_be_probed(now)) && probed.insert(brick) {
                    let (shared, net) = (self.clone(), net.clone());
                    probes.spawn(async move {
                        shared.probe(&net, brick).await;
                        brick
                    });
                }
            }
        }
    }

    async fn probe(&self, net: &Net, brick: BrickId) {
        let map = self.map();
        let begun = Instant::now();
        let Some((endpoint, info)) = map.endpoint_of(brick).zip(map.bricks.get(&brick)) else {
            self.loads.contact(brick, |contact| contact.heard(begun, false));
            return;
        };
        if !info.alive {
            // No request is waiting for it.
            self.loads.contact(brick, |contact| contact.heard(begun, false));
            return;
        }
        let asked = ping(net, (brick, endpoint), map.epoch, begun + PROBE_PATIENCE);
        let is_heard = !matches!(asked.await, Err(CallError::Net(_)));
        let now = Instant::now();
        if is_heard {
            self.loads.heard(brick, now);
            return;
        }
        if self.loads.contact(brick, |contact| contact.missed(begun, now)) {
            tracing::warn!(
                %brick, %endpoint, host = info.host,
                "a live brick is unreachable from this client; relaying through other bricks; check the network \
                 between them"
            );
            self.loads.lost_touch.notify_waiters();
        }
        // It may be unreachable for all. The namespace checks that itself.
        self.suspect(brick, info.boot).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_answers_nothing_is_out_of_reach_until_it_does() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut contact = Contact::default();
        contact.asked(at(0));
        assert!(!contact.is_to_be_probed(at(999)) && contact.is_to_be_probed(at(1000)));
        assert!(!contact.heard(at(1100), true), "slow, not out of reach");
        assert!(!contact.is_to_be_probed(at(2000)) && contact.is_to_be_probed(at(2100)));
        assert!(!contact.missed(at(2100), at(3100)));
        assert!(contact.is_to_be_probed(at(3100)));
        assert!(contact.missed(at(3200), at(4200)), "nothing for three seconds");
        assert!(contact.is_out(at(4200)));
        assert!(!contact.missed(at(4300), at(5300)), "told once");
        contact.rests();
        assert!(
            contact.is_out(at(5400)) && contact.is_to_be_probed(at(5400)),
            "looked after until it answers"
        );
        assert!(contact.heard(at(6000), false));
        assert!(!contact.is_out(at(9000)) && !contact.is_to_be_probed(at(9000)));
    }
}

//! The suspects: live bricks that were reported unreachable, with the results of the leader's own probes.
//!
//! Heartbeats pass outward through a firewall that blocks all incoming traffic. A brick behind it would stay the head
//! of its chains, although no client can reach it.
//!
//! ```text
//!           reported                 a probe fails            UNREACHABLE_AFTER
//! healthy ──────────> suspect ─────────────────────> silent ───────────────────> unreachable
//!    ^                 │   ^                           │                              │
//!    └── REPORT_TTL ───┘   └──── a probe succeeds ─────┴──────────────────────────────┘
//! ```
//!
//! 1. A report alone is not enough, because the reporter's own network may be broken
//!    (`unreachable_needs_a_report_and_failed_probes`).
//! 2. The leader probes a silent brick until it answers, even without further reports
//!    (`silent_suspect_is_probed_until_it_answers`).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;

use crate::command::bricks::Incarnation;

/// The lifetime of a report. A reporter repeats it once a second.
pub const REPORT_TTL: Duration = Duration::from_secs(5);
/// How long a suspect may fail the leader's probes. This is about as long as a brick may miss heartbeats.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Suspicion {
    boot: BootId,
    reported: Instant,
    unresponsive_since: Option<Instant>,
}

/// The suspicion against each suspect.
#[derive(Debug, Default)]
pub struct Suspects(BTreeMap<BrickId, Suspicion>);

impl Suspects {
    /// Records a report that a brick is unreachable.
    pub fn report(&mut self, (brick, boot): Incarnation, now: Instant) {
        let suspicion =
            self.0.entry(brick).or_insert(Suspicion { boot, reported: now, unresponsive_since: None });
        if suspicion.boot != boot {
            *suspicion = Suspicion { boot, reported: now, unresponsive_since: None };
        }
        suspicion.reported = now;
    }

    /// Drops the suspicions that have ended, and returns the bricks to probe.
    pub fn next_probes(&mut self, map: &ClusterMap, now: Instant) -> Vec<Incarnation> {
        self.0.retain(|brick, suspicion| {
            let is_alive =
                map.bricks.get(brick).is_some_and(|info| info.alive && info.boot == suspicion.boot);
            let is_recent = now.saturating_duration_since(suspicion.reported) < REPORT_TTL;
            is_alive && (is_recent || suspicion.unresponsive_since.is_some())
        });
        self.0.iter().map(|(brick, suspicion)| (*brick, suspicion.boot)).collect()
    }

    /// Records the result of a probe that started at `begun`.
    pub fn record_probe(&mut self, (brick, boot): Incarnation, begun: Instant, answered: bool) {
        if let Some(suspicion) = self.0.get_mut(&brick).filter(|suspicion| suspicion.boot == boot) {
            suspicion.unresponsive_since =
                if answered { None } else { suspicion.unresponsive_since.or(Some(begun)) };
        }
    }

    /// The unreachable bricks, each with the start of its silence.
    pub fn unreachable(&self, now: Instant) -> Vec<(Incarnation, Instant)> {
        let since = |suspicion: &Suspicion| {
            suspicion
                .unresponsive_since
                .filter(|since| now.saturating_duration_since(*since) >= UNREACHABLE_AFTER)
        };
        self.0
            .iter()
            .filter_map(|(brick, suspicion)| Some(((*brick, suspicion.boot), since(suspicion)?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use wire::id::{ClusterId, NodeId, StoreId};
    use wire::map::BrickInfo;
    use wire::net::Endpoint;

    use super::*;

    const A: Incarnation = (BrickId(1), BootId(7));

    fn map(alive: bool) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        let brick = BrickInfo {
            id: A.0,
            store: StoreId([1; 16]),
            node: NodeId([1; 16]),
            host: "h".into(),
            endpoint: Endpoint::Memory(1),
            boot: A.1,
            alive,
        };
        map.bricks.insert(A.0, brick);
        map
    }

    /// Invariant 1.
    #[test]
    fn unreachable_needs_a_report_and_failed_probes() {
        let (mut suspects, start, map) = (Suspects::default(), Instant::now(), map(true));
        let at = |ms| start + Duration::from_millis(ms);
        suspects.record_probe(A, at(0), false);
        assert!(
            suspects.unreachable(at(9000)).is_empty() && suspects.next_probes(&map, at(0)).is_empty(),
            "there was no report"
        );
        suspects.report(A, at(0));
        assert_eq!(suspects.next_probes(&map, at(0)), [A]);
        suspects.record_probe(A, at(0), true);
        assert!(suspects.unreachable(at(3000)).is_empty(), "the brick answers the leader");
        assert_eq!(suspects.next_probes(&map, at(4999)), [A]);
        assert!(suspects.next_probes(&map, at(5000)).is_empty(), "the report has expired");
        suspects.report(A, at(6000));
        suspects.record_probe(A, at(6000), false);
        assert!(suspects.unreachable(at(7999)).is_empty());
        assert_eq!(suspects.unreachable(at(8000)), [(A, at(6000))]);
    }

    /// Invariant 2.
    #[test]
    fn silent_suspect_is_probed_until_it_answers() {
        let (mut suspects, start) = (Suspects::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        suspects.report(A, at(0));
        suspects.record_probe(A, at(0), false);
        suspects.record_probe(A, at(1000), false);
        assert_eq!(suspects.next_probes(&map(true), at(60_000)), [A]);
        assert_eq!(suspects.unreachable(at(60_000)), [(A, at(0))]);
        suspects.record_probe(A, at(60_000), true);
        assert!(
            suspects.unreachable(at(60_000)).is_empty()
                && suspects.next_probes(&map(true), at(60_000)).is_empty()
        );
        // A suspicion applies to one incarnation, and ends with its death.
        suspects.report(A, at(70_000));
        suspects.record_probe(A, at(70_000), false);
        suspects.record_probe((A.0, BootId(8)), at(71_000), true);
        assert_eq!(suspects.unreachable(at(72_000)), [(A, at(70_000))]);
        suspects.report((A.0, BootId(8)), at(72_000));
        assert!(suspects.unreachable(at(80_000)).is_empty());
        suspects.report(A, at(80_000));
        assert!(suspects.next_probes(&map(false), at(80_000)).is_empty());
    }
}

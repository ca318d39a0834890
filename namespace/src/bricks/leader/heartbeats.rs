//! The last heartbeat of each brick, and the conclusions that the leader draws from it.
//!
//! 1. A brick expires `dead_after` after its last heartbeat, or at the end of the grace period if it has sent none
//!    (`brick_expires_at_its_deadline`).
//! 2. The restart of one brick is distinguished from a restart of all. Another replica is a survivor only if it sent a
//!    heartbeat after the registration arrived, and its incarnation began before the restarted brick's previous one
//!    ended (`restart_of_all_bricks_has_no_survivors`).
//! 3. The leader probes a brick before its deadline only if the connection of its last heartbeat has closed. A firewall
//!    that refuses new connections to a live brick does not close that one (`closed_connection_marks_a_brick_for_probing`).
//! 4. A brick that keeps dying is quarantined for longer each time, unless it is a last-serving copy of several
//!    (`flapping_brick_is_quarantined`).
//! 5. An incarnation gets no right to serve from the moment it is found dead, even before the map shows that. It would
//!    otherwise answer reads while its chains continue without it (`brick_stays_condemned_until_it_registers`).
//! 6. Time in which the leader could accept no heartbeat does not count against a brick
//!    (`stall_extends_only_the_deadlines_from_before_it`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId, ChainId, MapEpoch};
use wire::map::{BrickInfo, Chain, ClusterMap, ReplicaState};
use wire::meta::{BrickReport, DesiredState};
use wire::net::Peer;

use super::shared_disks;

/// The number of deaths that cause no quarantine.
pub const TOLERATED_DEATHS: u32 = 3;
/// The first quarantine. It doubles with each further death.
pub const FIRST_QUARANTINE: Duration = Duration::from_secs(5);
/// The longest quarantine. It is well below the minute that programs wait for data which only this brick has, such as a
/// block whose other copy is corrupt.
pub const MAX_QUARANTINE: Duration = Duration::from_secs(20);
/// Deaths that are recorded within this time count as one.
pub const SAME_DEATH_WINDOW: Duration = Duration::from_secs(3);
/// The count of deaths restarts after this time without a death.
pub const DEATHS_RESET_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, Default, Clone)]
struct BrickRecord {
    deadline: Option<Instant>,
    /// The time and the incarnation of the last heartbeat.
    last_heartbeat: Option<(Instant, BootId)>,
    /// The epoch of the brick's map at that heartbeat.
    map_epoch: MapEpoch,
    /// When the incarnation in the map registered, if it did so in this leader term.
    registered: Option<Instant>,
    report: Option<BrickReport>,
    /// The bytes that the brick holds of each chain, once it has reported them.
    holdings: Option<BTreeMap<ChainId, u64>>,
    /// The connection of the last heartbeat.
    connection: Option<Weak<Peer>>,
    /// When this leader first saw the brick dead in the map.
    down_since: Option<Instant>,
    /// The number of deaths since the count last restarted.
    deaths: u32,
    /// The time of the last death.
    last_death: Option<Instant>,
    /// The incarnation that was found dead since the last registration.
    condemned: Option<BootId>,
    /// The last incarnation that has announced its shutdown.
    stopped_cleanly: Option<BootId>,
    /// Whether all bricks of its host have been dead at once since the brick died.
    host_was_down: bool,
}

/// The leader's record of each brick.
#[derive(Debug)]
pub struct Heartbeats {
    dead_after: Duration,
    grace: Duration,
    record: BTreeMap<BrickId, BrickRecord>,
    /// The registrations in progress, each with its incarnation and its time of arrival.
    pending: BTreeMap<BrickId, (BootId, Instant)>,
    /// True when all bricks and this process are about to stop. No brick expires then.
    stopping: bool,
}

impl Heartbeats {
    /// A table without any heartbeat.
    pub fn new(dead_after: Duration, grace: Duration) -> Self {
        Self { dead_after, grace, record: BTreeMap::new(), pending: BTreeMap::new(), stopping: false }
    }

    /// Records a heartbeat of the incarnation that the map names.
    pub fn record_heartbeat(
        &mut self,
        brick: BrickId,
        boot: BootId,
        map_epoch: MapEpoch,
        report: BrickReport,
        now: Instant,
    ) {
        let record = self.record.entry(brick).or_default();
        record.last_heartbeat = Some((now, boot));
        record.map_epoch = map_epoch;
        record.report = Some(report);
        record.deadline = Some(now + self.dead_after);
    }

    /// Whether this incarnation has sent a heartbeat within `dead_after`.
    pub fn has_recent_heartbeat(&self, brick: BrickId, boot: BootId, now: Instant) -> bool {
        let last = self.record.get(&brick).and_then(|record| record.last_heartbeat);
        last.is_some_and(|(at, of)| of == boot && now.saturating_duration_since(at) < self.dead_after)
    }

    /// Whether this incarnation has sent a heartbeat after `then`.
    pub fn has_heartbeat_after(&self, brick: BrickId, boot: BootId, then: Instant) -> bool {
        let last = self.record.get(&brick).and_then(|record| record.last_heartbeat);
        last.is_some_and(|(at, of)| of == boot && at > then)
    }

    /// The live bricks whose current incarnation has reported this map or a newer one.
    pub fn having_map(&self, map: &ClusterMap) -> BTreeSet<BrickId> {
        let has_map = |brick: BrickId, boot: BootId| {
            let record = self.record.get(&brick);
            record.is_some_and(|s| {
                s.last_heartbeat.is_some_and(|(_, of)| of == boot) && s.map_epoch >= map.epoch
            })
        };
        map.bricks.values().filter(|b| b.alive && has_map(b.id, b.boot)).map(|b| b.id).collect()
    }

    /// Records the bytes that a brick holds of each chain.
    pub fn record_holdings(&mut self, brick: BrickId, bytes: Vec<(ChainId, u64)>) {
        self.record.entry(brick).or_default().holdings = Some(bytes.into_iter().collect());
    }

    /// The size of one copy of each chain in bytes, as its head has reported it.
    pub fn sizes(&self, map: &ClusterMap) -> BTreeMap<ChainId, u64> {
        let size = |chain: &Chain| {
            let holdings = self.record.get(&chain.head()?)?.holdings.as_ref()?;
            Some((chain.id, holdings.get(&chain.id).copied().unwrap_or(0)))
        };
        map.chains.values().filter_map(size).collect()
    }

    /// Records the report of a brick that has failed. It does not count as a heartbeat.
    pub fn record_failure(&mut self, brick: BrickId, report: BrickReport) {
        self.record.entry(brick).or_default().report = Some(report);
    }

    /// Stops failure detection, because all bricks and this process are about to stop.
    pub fn stop(&mut self) {
        self.stopping = true;
    }

    /// Records the connection of a brick's last heartbeat.
    pub fn record_connection(&mut self, brick: BrickId, connection: Weak<Peer>) {
        self.record.entry(brick).or_default().connection = Some(connection);
    }

    /// The live bricks whose heartbeat connection has closed. Their processes may have ended.
    pub fn disconnected(&self, map: &ClusterMap) -> Vec<(BrickId, BootId)> {
        if self.stopping {
            return Vec::new();
        }
        let is_closed =
            |record: &BrickRecord| record.connection.as_ref().is_some_and(|c| c.strong_count() == 0);
        let is_disconnected = |brick: BrickId| self.record.get(&brick).is_some_and(is_closed);
        map.bricks.values().filter(|b| b.alive && is_disconnected(b.id)).map(|b| (b.id, b.boot)).collect()
    }

    /// Counts a death: the brick missed its deadline, or restarted unexpectedly. Two calls within [`SAME_DEATH_WINDOW`]
    /// count once, because the leader may see both the restart and the expiry, or a repeated registration.
    pub fn record_death(&mut self, brick: BrickId, now: Instant) {
        let record = self.record.entry(brick).or_default();
        if record.last_death.is_some_and(|last| now.saturating_duration_since(last) < SAME_DEATH_WINDOW) {
            return;
        }
        if record.last_death.is_none_or(|last| now.saturating_duration_since(last) >= DEATHS_RESET_AFTER) {
            record.deaths = 0;
        }
        record.deaths = record.deaths.saturating_add(1);
        record.last_death = Some(now);
    }

    /// The remaining time of the brick's quarantine, if it has one.
    pub fn quarantine_left(&self, map: &ClusterMap, brick: BrickId, now: Instant) -> Option<Duration> {
        let record = self.record.get(&brick)?;
        let excess = record.deaths.checked_sub(TOLERATED_DEATHS + 1)?;
        let quarantine = FIRST_QUARANTINE.saturating_mul(1 << excess.min(16)).min(MAX_QUARANTINE);
        let left =
            (record.last_death? + quarantine).checked_duration_since(now).filter(|left| !left.is_zero())?;
        let mut replicated = map.chains_of(brick).filter(|c| !map.is_unreplicated(c.id.pool()));
        let waited_for = replicated.any(|c| c.state_of(brick) == Some(ReplicaState::LastServing));
        (!waited_for).then_some(left)
    }

    /// The bricks that are dead in the map, each with the time when this leader first saw that.
    pub fn down_since(&self, map: &ClusterMap) -> Vec<(BrickId, Instant)> {
        let since = |brick: BrickId| self.record.get(&brick).and_then(|s| s.down_since).map(|at| (brick, at));
        map.bricks.values().filter(|b| !b.alive).filter_map(|b| since(b.id)).collect()
    }

    /// Records that an incarnation has announced its shutdown.
    pub fn record_clean_stop(&mut self, brick: BrickId, boot: BootId) {
        self.record.entry(brick).or_default().stopped_cleanly = Some(boot);
    }

    /// The dead bricks that are expected back: they have stopped cleanly, or with their whole host. A brick that has
    /// reported the failure of its disk is not among them.
    pub fn restarting(&self, map: &ClusterMap) -> BTreeSet<BrickId> {
        let is_expected = |info: &&BrickInfo| {
            let Some(record) = self.record.get(&info.id) else { return false };
            let has_failed = record.report.as_ref().is_some_and(|report| report.failed.is_some());
            !info.alive && !has_failed && (record.stopped_cleanly == Some(info.boot) || record.host_was_down)
        };
        map.bricks.values().filter(is_expected).map(|info| info.id).collect()
    }

    /// The dead bricks that have been down for so long that their replicas are replaced.
    pub fn lost(&self, map: &ClusterMap, desired: &DesiredState, now: Instant) -> BTreeSet<BrickId> {
        let restarting = self.restarting(map);
        let is_lost = |(brick, since): &(BrickId, Instant)| {
            let wait_ms =
                if restarting.contains(brick) { desired.restart_wait_ms() } else { desired.repair_after_ms };
            let is_in_maintenance =
                map.bricks.get(brick).is_some_and(|info| desired.maintenance.contains(&info.host));
            !is_in_maintenance && now.saturating_duration_since(*since) >= Duration::from_millis(wait_ms)
        };
        self.down_since(map).into_iter().filter(is_lost).map(|(brick, _)| brick).collect()
    }

    /// Forgets the bricks that are no longer in the map.
    pub fn forget_removed(&mut self, map: &ClusterMap) {
        self.record.retain(|brick, _| map.bricks.contains_key(brick));
    }

    /// Records the arrival of a registration. Returns when this incarnation's registration first arrived.
    pub fn begin_registration(&mut self, brick: BrickId, boot: BootId, now: Instant) -> Instant {
        let pending = self.pending.entry(brick).or_insert((boot, now));
        if pending.0 != boot {
            *pending = (boot, now);
        }
        pending.1
    }

    /// Whether the brick's registration in progress is from this incarnation.
    pub fn is_pending(&self, brick: BrickId, boot: BootId) -> bool {
        self.pending.get(&brick).is_some_and(|(b, _)| *b == boot)
    }

    /// Renews the deadline of a brick whose registration is in progress. The brick is alive, although the map may not
    /// name its incarnation yet.
    pub fn renew_deadline(&mut self, brick: BrickId, now: Instant) {
        self.record.entry(brick).or_default().deadline = Some(now + self.dead_after);
    }

    /// Records that a brick's registration was applied.
    pub fn finish_registration(&mut self, brick: BrickId, boot: BootId, now: Instant) {
        if self.is_pending(brick, boot) {
            self.pending.remove(&brick);
            let record = self.record.entry(brick).or_default();
            record.registered = Some(now);
            record.condemned = None;
            record.last_heartbeat = Some((now, boot));
            record.deadline = Some(now + self.dead_after);
        }
    }

    /// The serving peers of `brick` that are known to have kept running while it restarted (invariant 2). Returns
    /// `None` while a peer's heartbeat is still awaited.
    pub fn survivors(&self, map: &ClusterMap, brick: BrickId, arrived: Instant) -> Option<BTreeSet<BrickId>> {
        let mut survivors = BTreeSet::new();
        let info = map.bricks.get(&brick)?;
        let previous_heartbeat =
            self.record.get(&brick).and_then(|s| s.last_heartbeat).filter(|(_, b)| *b == info.boot);
        let peers: BTreeSet<BrickId> = map
            .chains_of(brick)
            .filter(|c| c.state_of(brick) == Some(ReplicaState::Serving))
            .flat_map(|c| c.serving())
            .filter(|b| *b != brick)
            .collect();
        for peer in peers {
            let Some(known) = map.bricks.get(&peer).filter(|b| b.alive) else { continue };
            if self.pending.get(&peer).is_some_and(|(boot, _)| *boot != known.boot) {
                continue;
            }
            let record = self.record.get(&peer);
            match record.and_then(|s| s.last_heartbeat) {
                Some((at, boot)) if at > arrived && boot == known.boot => {}
                _ => return None,
            }
            let began = record.and_then(|s| s.registered);
            let overlapped = match (began, previous_heartbeat) {
                (None, _) => true,
                (Some(began), Some((last, _))) => last > began,
                (Some(_), None) => false,
            };
            if overlapped {
                survivors.insert(peer);
            }
        }
        Some(survivors)
    }

    /// The incarnations in the map whose deadline has passed. A brick without a deadline gets the grace period.
    pub fn expired(&mut self, map: &ClusterMap, now: Instant) -> Vec<(BrickId, BootId)> {
        let mut expired = Vec::new();
        if self.stopping {
            return expired;
        }
        let running_hosts: BTreeSet<&str> =
            map.bricks.values().filter(|b| b.alive).map(|b| b.host.as_str()).collect();
        for info in map.bricks.values() {
            let record = self.record.entry(info.id).or_default();
            if !info.alive {
                record.down_since.get_or_insert(now);
                // After a crash, the bricks of a host return minutes apart.
                record.host_was_down |= !running_hosts.contains(info.host.as_str());
                record.deadline = None;
                continue;
            }
            record.down_since = None;
            record.host_was_down = false;
            let deadline = *record.deadline.get_or_insert(now + self.grace);
            // The map shows a registration before `finish_registration` replaces the previous incarnation's deadline.
            let arrival = self.pending.get(&info.id).filter(|(boot, _)| *boot == info.boot);
            if now >= arrival.map_or(deadline, |(_, at)| deadline.max(*at + self.dead_after)) {
                expired.push((info.id, info.boot));
            }
        }
        expired
    }

    /// The live bricks that have missed several heartbeats and are in the last quarter of their time. They may have
    /// failed together with a brick that expires now.
    pub fn nearly_expired(&self, map: &ClusterMap, now: Instant) -> BTreeSet<BrickId> {
        let soon = now + self.dead_after / 4;
        let is_near =
            |brick| self.record.get(&brick).and_then(|record| record.deadline).is_some_and(|at| at <= soon);
        map.bricks.values().filter(|b| b.alive && is_near(b.id)).map(|b| b.id).collect()
    }

    /// Marks an incarnation that is about to be declared dead. The caller must still hold the lock under which it found
    /// that.
    pub fn condemn(&mut self, brick: BrickId, boot: BootId) {
        self.record.entry(brick).or_default().condemned = Some(boot);
    }

    /// Whether this incarnation must get no right to serve (invariant 5).
    pub fn is_condemned(&self, brick: BrickId, boot: BootId) -> bool {
        self.record.get(&brick).is_some_and(|record| record.condemned == Some(boot))
    }

    /// Postpones all deadlines by the duration of a stall that has just ended (invariant 6).
    pub fn extend(&mut self, by: Duration, now: Instant) {
        for record in self.record.values_mut() {
            let has_reported = record.last_heartbeat.is_some();
            let latest = now + if has_reported { self.dead_after } else { self.grace };
            record.deadline = record.deadline.map(|deadline| latest.min(deadline + by).max(deadline));
            record.down_since = record.down_since.map(|since| since + by);
        }
    }

    /// The live bricks whose current incarnation has sent no heartbeat in this leader term.
    pub fn awaiting_heartbeat(&self, map: &ClusterMap) -> BTreeSet<BrickId> {
        let has_reported =
            |id, boot| self.record.get(&id).and_then(|s| s.last_heartbeat).is_some_and(|(_, b)| b == boot);
        map.bricks.values().filter(|b| b.alive && !has_reported(b.id, b.boot)).map(|b| b.id).collect()
    }

    /// Whether the current incarnation of every live brick has sent a heartbeat in this leader term.
    pub fn all_reported(&self, map: &ClusterMap) -> bool {
        self.awaiting_heartbeat(map).is_empty()
    }

    /// The number of chunks in a brick's last report, if this incarnation has sent a heartbeat.
    pub fn chunks(&self, brick: BrickId, boot: BootId) -> Option<u64> {
        let record = self
            .record
            .get(&brick)
            .filter(|record| record.last_heartbeat.is_some_and(|(_, incarnation)| incarnation == boot))?;
        record.report.as_ref().map(|report| report.chunks)
    }

    /// The last report of each brick, with its share of a disk that other bricks use too.
    pub fn reports(&self) -> Vec<(BrickId, BrickReport)> {
        let reports = self.record.iter().filter_map(|(b, record)| Some((*b, record.report.clone()?)));
        shared_disks::divide(reports.collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::{ChainEpoch, ClusterId, NodeId, StoreId};
    use wire::map::Replica;
    use wire::net::Endpoint;

    const DEAD: Duration = Duration::from_millis(2500);
    const GRACE: Duration = Duration::from_secs(5);

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        for id in 0..2 {
            let brick = BrickInfo {
                id: BrickId(id),
                store: StoreId([1; 16]),
                node: NodeId([1; 16]),
                host: "h".into(),
                endpoint: Endpoint::Memory(1),
                boot: BootId(1),
                alive: true,
            };
            map.bricks.insert(BrickId(id), brick);
        }
        let members = (0..2).map(|b| Replica { brick: BrickId(b), state: ReplicaState::Serving }).collect();
        map.chains.insert(ChainId(1), Chain { id: ChainId(1), epoch: ChainEpoch(1), members });
        map
    }

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn chunk_count_is_unknown_before_a_heartbeat() {
        let mut heartbeats = Heartbeats::new(DEAD, GRACE);
        assert_eq!(heartbeats.chunks(BrickId(0), BootId(1)), None);
        heartbeats.record_heartbeat(
            BrickId(0),
            BootId(1),
            MapEpoch(1),
            BrickReport::default(),
            Instant::now(),
        );
        assert_eq!(
            [1, 2].map(|incarnation| heartbeats.chunks(BrickId(0), BootId(incarnation))),
            [Some(0), None]
        );
    }

    #[test]
    fn no_brick_expires_during_shutdown() {
        let (mut heartbeats, map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        heartbeats.record_heartbeat(BrickId(0), BootId(1), MapEpoch(1), BrickReport::default(), start);
        heartbeats.record_connection(BrickId(0), Weak::new());
        assert_eq!(heartbeats.disconnected(&map), [(BrickId(0), BootId(1))]);
        heartbeats.stop();
        heartbeats.record_heartbeat(
            BrickId(0),
            BootId(1),
            MapEpoch(1),
            BrickReport::default(),
            start + ms(1),
        );
        assert!(heartbeats.disconnected(&map).is_empty());
        assert!(heartbeats.expired(&map, start + GRACE * 2).is_empty());
    }

    /// The brick registers again before any check has seen it dead in the map.
    #[test]
    fn registration_does_not_inherit_an_expired_deadline() {
        for boot in [BootId(1), BootId(2)] {
            let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
            let (brick, now) = (BrickId(0), start + DEAD);
            heartbeats.record_heartbeat(brick, BootId(1), MapEpoch(1), BrickReport::default(), start);
            assert_eq!(heartbeats.expired(&map, now), [(brick, BootId(1))]);
            heartbeats.begin_registration(brick, boot, now);
            map.bricks.get_mut(&brick).unwrap().boot = boot;
            assert_eq!(heartbeats.expired(&map, now + ms(1)), []);
            assert!(heartbeats.expired(&map, now + DEAD).contains(&(brick, boot)));
        }
    }

    /// Invariant 1.
    #[test]
    fn brick_expires_at_its_deadline() {
        let (mut heartbeats, map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        assert!(heartbeats.expired(&map, start).is_empty());
        heartbeats.record_heartbeat(
            BrickId(0),
            BootId(1),
            MapEpoch(1),
            BrickReport::default(),
            start + ms(4000),
        );
        assert!(heartbeats.expired(&map, start + ms(4999)).is_empty());
        assert_eq!(heartbeats.expired(&map, start + ms(5000)), [(BrickId(1), BootId(1))]);
        assert_eq!(heartbeats.nearly_expired(&map, start + ms(5800)), BTreeSet::from([BrickId(1)]));
        assert_eq!(
            heartbeats.nearly_expired(&map, start + ms(5900)),
            BTreeSet::from([BrickId(0), BrickId(1)])
        );
        heartbeats.extend(ms(1000), start + ms(5900));
        assert!(heartbeats.expired(&map, start + ms(5999)).is_empty());
        assert_eq!(heartbeats.expired(&map, start + ms(7499)), [(BrickId(1), BootId(1))]);
        assert_eq!(heartbeats.expired(&map, start + ms(7500)).len(), 2);
    }

    /// Invariant 5. A brick that has returned also does not expire by its previous deadline.
    #[test]
    fn brick_stays_condemned_until_it_registers() {
        let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        let (brick, boot, now) = (BrickId(0), BootId(1), start + DEAD);
        heartbeats.record_heartbeat(brick, boot, MapEpoch(1), BrickReport::default(), start);
        assert_eq!(heartbeats.expired(&map, now), [(brick, boot)]);
        heartbeats.condemn(brick, boot);
        heartbeats.begin_registration(brick, boot, now);
        for alive in [false, true] {
            map.bricks.get_mut(&brick).unwrap().alive = alive;
            assert!(heartbeats.expired(&map, now).is_empty());
            assert!(heartbeats.is_condemned(brick, boot) && !heartbeats.is_condemned(brick, BootId(2)));
        }
        heartbeats.finish_registration(brick, boot, now);
        assert!(!heartbeats.is_condemned(brick, boot));
    }

    /// Invariant 6.
    #[test]
    fn stall_extends_only_the_deadlines_from_before_it() {
        let (mut heartbeats, map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        let stall = ms(60_000);
        let report = BrickReport::default;
        let now = start + ms(1000) + stall;
        heartbeats.record_heartbeat(BrickId(0), BootId(1), MapEpoch(1), report(), start);
        heartbeats.record_heartbeat(BrickId(1), BootId(1), MapEpoch(1), report(), now);
        heartbeats.extend(stall, now);
        assert!(heartbeats.expired(&map, start + stall + DEAD - ms(1)).is_empty());
        assert_eq!(heartbeats.expired(&map, start + stall + DEAD), [(BrickId(0), BootId(1))]);
        assert_eq!(heartbeats.expired(&map, now + DEAD).len(), 2);
    }

    /// The leader awaits a heartbeat from the current incarnation of each live brick.
    #[test]
    fn live_brick_without_a_heartbeat_is_awaited() {
        let (mut heartbeats, mut map, now) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        assert_eq!(heartbeats.awaiting_heartbeat(&map), BTreeSet::from([BrickId(0), BrickId(1)]));
        heartbeats.record_heartbeat(BrickId(0), BootId(1), MapEpoch(1), BrickReport::default(), now);
        heartbeats.record_heartbeat(BrickId(1), BootId(7), MapEpoch(1), BrickReport::default(), now);
        assert_eq!(heartbeats.awaiting_heartbeat(&map), BTreeSet::from([BrickId(1)]));
        map.bricks.values_mut().for_each(|brick| brick.alive = false);
        assert!(heartbeats.awaiting_heartbeat(&map).is_empty(), "dead bricks are not awaited");
    }

    /// Only a heartbeat of the incarnation in the map counts.
    #[test]
    fn heartbeat_shows_which_map_a_brick_has() {
        let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        map.epoch = MapEpoch(7);
        heartbeats.record_heartbeat(BrickId(0), BootId(1), MapEpoch(6), BrickReport::default(), start);
        heartbeats.record_heartbeat(BrickId(1), BootId(1), MapEpoch(7), BrickReport::default(), start);
        assert_eq!(heartbeats.having_map(&map), BTreeSet::from([BrickId(1)]));
        assert!(!heartbeats.has_heartbeat_after(BrickId(1), BootId(1), start));
        assert!(heartbeats.has_heartbeat_after(BrickId(1), BootId(1), start - ms(1)));
        assert!(!heartbeats.has_heartbeat_after(BrickId(1), BootId(2), start - ms(1)));
        map.bricks.get_mut(&BrickId(1)).unwrap().boot = BootId(2);
        assert!(heartbeats.having_map(&map).is_empty());
    }

    /// The head's report counts, even for a chain of which it holds nothing.
    #[test]
    fn chain_size_comes_from_its_head() {
        let (mut heartbeats, mut map) = (Heartbeats::new(DEAD, GRACE), map());
        assert!(heartbeats.sizes(&map).is_empty());
        heartbeats.record_holdings(BrickId(1), vec![(ChainId(1), 7)]);
        assert!(heartbeats.sizes(&map).is_empty(), "this brick is not the head");
        heartbeats.record_holdings(BrickId(0), vec![(ChainId(1), 8), (ChainId(9), 1)]);
        assert_eq!(heartbeats.sizes(&map), BTreeMap::from([(ChainId(1), 8)]));
        heartbeats.record_holdings(BrickId(0), vec![]);
        assert_eq!(heartbeats.sizes(&map), BTreeMap::from([(ChainId(1), 0)]));
        map.chains.get_mut(&ChainId(1)).unwrap().members.swap(0, 1);
        assert_eq!(heartbeats.sizes(&map), BTreeMap::from([(ChainId(1), 7)]));
    }

    /// Invariant 3.
    #[test]
    fn closed_connection_marks_a_brick_for_probing() {
        let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        assert!(heartbeats.disconnected(&map).is_empty(), "no connection is recorded yet");
        let authority = wire::net::Authority::create(ClusterId([1; 16])).unwrap();
        let credential = authority.issue(wire::net::Role::Brick, NodeId([1; 16])).unwrap();
        let identity = credential.identity();
        let peer = std::sync::Arc::new(Peer {
            identity,
            restrictions: Default::default(),
            expires_s: 0,
            address: "a".into(),
            connection: 1,
            version: wire::version::PROTOCOL_VERSION,
        });
        heartbeats.record_heartbeat(BrickId(0), BootId(1), MapEpoch(1), BrickReport::default(), start);
        heartbeats.record_connection(BrickId(0), std::sync::Arc::downgrade(&peer));
        assert!(heartbeats.disconnected(&map).is_empty());
        drop(peer);
        assert_eq!(heartbeats.disconnected(&map), [(BrickId(0), BootId(1))]);
        map.bricks.get_mut(&BrickId(0)).unwrap().alive = false;
        assert!(heartbeats.disconnected(&map).is_empty());
    }

    /// Invariant 4.
    #[test]
    fn flapping_brick_is_quarantined() {
        let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        let (a, mut now) = (BrickId(0), start);
        let mut dies = |heartbeats: &mut Heartbeats| {
            now += Duration::from_secs(4);
            heartbeats.record_death(a, now);
            // The same death is recorded twice.
            heartbeats.record_death(a, now + Duration::from_secs(2));
            now
        };
        for _ in 0..TOLERATED_DEATHS {
            let now = dies(&mut heartbeats);
            assert_eq!(heartbeats.quarantine_left(&map, a, now), None);
        }
        let now = dies(&mut heartbeats);
        assert_eq!(heartbeats.quarantine_left(&map, a, now), Some(FIRST_QUARANTINE));
        assert_eq!(heartbeats.quarantine_left(&map, a, now + FIRST_QUARANTINE), None);
        let now = dies(&mut heartbeats);
        assert_eq!(heartbeats.quarantine_left(&map, a, now), Some(2 * FIRST_QUARANTINE));
        for _ in 0..100 {
            dies(&mut heartbeats);
        }
        let now = dies(&mut heartbeats);
        assert_eq!(heartbeats.quarantine_left(&map, a, now), Some(MAX_QUARANTINE));
        assert_eq!(heartbeats.quarantine_left(&map, BrickId(1), now), None, "other bricks are not affected");
        let chain = map.chains.get_mut(&ChainId(1)).unwrap();
        chain.members[0].state = ReplicaState::LastServing;
        assert_eq!(heartbeats.quarantine_left(&map, a, now), None, "the chain depends on this brick");
        restore_chain(&mut map);
        heartbeats.record_death(a, now + DEATHS_RESET_AFTER);
        assert_eq!(heartbeats.quarantine_left(&map, a, now + DEATHS_RESET_AFTER), None);
    }

    fn restore_chain(map: &mut ClusterMap) {
        map.chains.get_mut(&ChainId(1)).unwrap().members[0].state = ReplicaState::Serving;
    }

    #[test]
    fn brick_that_is_expected_back_is_replaced_later() {
        let brick = BrickId(1);
        let minutes_until_lost = |prepare: &dyn Fn(&mut Heartbeats, &mut ClusterMap, &mut DesiredState)| {
            let mut heartbeats = Heartbeats::new(DEAD, GRACE);
            let mut map = map();
            let mut desired = DesiredState::new(0);
            map.bricks.get_mut(&brick).unwrap().alive = false;
            prepare(&mut heartbeats, &mut map, &mut desired);
            let start = Instant::now();
            heartbeats.expired(&map, start);
            (0..600)
                .find(|minute| heartbeats.lost(&map, &desired, start + ms(minute * 60_000)).contains(&brick))
        };
        let stop_host = |map: &mut ClusterMap| map.bricks.values_mut().for_each(|info| info.alive = false);
        assert_eq!(minutes_until_lost(&|_, _, _| {}), Some(5));
        assert_eq!(minutes_until_lost(&|beats, _, _| beats.record_clean_stop(brick, BootId(1))), Some(30));
        assert_eq!(minutes_until_lost(&|beats, _, _| beats.record_clean_stop(brick, BootId(7))), Some(5));
        assert_eq!(minutes_until_lost(&|_, map, _| stop_host(map)), Some(30));
        let last_to_return = minutes_until_lost(&|beats, map, _| {
            stop_host(map);
            beats.expired(map, Instant::now());
            map.bricks.get_mut(&BrickId(0)).unwrap().alive = true;
        });
        assert_eq!(last_to_return, Some(30));
        let failed = minutes_until_lost(&|beats, map, _| {
            stop_host(map);
            beats.record_failure(brick, BrickReport { failed: Some("EIO".into()), ..BrickReport::default() });
        });
        assert_eq!(failed, Some(5));
        let configured = minutes_until_lost(&|_, map, desired| {
            stop_host(map);
            desired.repair_after_ms = 60_000;
        });
        assert_eq!(configured, Some(1));
        assert_eq!(minutes_until_lost(&|_, _, desired| _ = desired.maintenance.insert("h".into())), None);
    }

    #[test]
    fn downtime_starts_when_the_map_shows_the_death() {
        let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        map.bricks.get_mut(&BrickId(1)).unwrap().alive = false;
        heartbeats.expired(&map, start);
        heartbeats.expired(&map, start + ms(500));
        assert_eq!(heartbeats.down_since(&map), [(BrickId(1), start)]);
        map.bricks.get_mut(&BrickId(1)).unwrap().alive = true;
        heartbeats.expired(&map, start + ms(600));
        map.bricks.get_mut(&BrickId(1)).unwrap().alive = false;
        heartbeats.expired(&map, start + ms(700));
        assert_eq!(heartbeats.down_since(&map), [(BrickId(1), start + ms(700))]);
    }

    /// Invariant 2.
    #[test]
    fn restart_of_all_bricks_has_no_survivors() {
        let (mut heartbeats, mut map, start) = (Heartbeats::new(DEAD, GRACE), map(), Instant::now());
        let (a, b) = (BrickId(0), BrickId(1));
        let report = BrickReport::default();
        // Brick a restarts alone: b then sends a heartbeat in its old incarnation.
        heartbeats.record_heartbeat(b, BootId(1), MapEpoch(1), report.clone(), start);
        let arrived = heartbeats.begin_registration(a, BootId(2), start + ms(100));
        assert_eq!(heartbeats.survivors(&map, a, arrived), None);
        heartbeats.record_heartbeat(b, BootId(1), MapEpoch(1), report, start + ms(500));
        assert_eq!(heartbeats.survivors(&map, a, arrived), Some(BTreeSet::from([b])));
        // Both restart: each finds the other's registration, in either order.
        let arrived_b = heartbeats.begin_registration(b, BootId(2), start + ms(600));
        assert_eq!(heartbeats.survivors(&map, a, arrived), Some(BTreeSet::new()));
        assert_eq!(heartbeats.survivors(&map, b, arrived_b), Some(BTreeSet::new()));
        // Brick a finishes its registration before b's is examined. Its new incarnation began after b's last heartbeat,
        // so it is no survivor.
        map.bricks.get_mut(&a).unwrap().boot = BootId(2);
        heartbeats.finish_registration(a, BootId(2), start + ms(700));
        assert_eq!(heartbeats.survivors(&map, b, arrived_b), Some(BTreeSet::new()));
        // A dead brick is no survivor either.
        map.bricks.get_mut(&a).unwrap().alive = false;
        assert_eq!(heartbeats.survivors(&map, b, arrived_b), Some(BTreeSet::new()));
    }
}

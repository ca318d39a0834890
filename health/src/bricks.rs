//! The state of each brick.

use std::collections::BTreeSet;
use std::time::Duration;

use files::units;
use files::words::plain;
use wire::id::{BootId, BrickId, ChainId};
use wire::map::{BrickInfo, Chain, ClusterMap, ReplicaState};
use wire::meta::{BrickReport, ClusterStatus, RepairObstacle};
use wire::rate_limit::BackgroundRate;

/// No rate is shown before this much time has elapsed.
const MIN_ELAPSED: Duration = Duration::from_secs(1);

/// A sample of a running task's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// The size of the task, in bytes.
    pub total: u64,
    /// The bytes done; at most `total`.
    pub done: u64,
    /// The time since the task began.
    pub elapsed: Duration,
}

impl Progress {
    /// The average rate in bytes per second, once it is meaningful.
    pub fn rate(&self) -> Option<u64> {
        let ms = self.elapsed.as_millis();
        let rate = (u128::from(self.done) * 1000).checked_div(ms)?;
        (self.elapsed >= MIN_ELAPSED && rate > 0).then(|| u64::try_from(rate).unwrap_or(u64::MAX))
    }

    /// The time left at the average rate.
    pub fn left(&self) -> Option<Duration> {
        self.rate()?;
        let rest = u128::from(self.total.saturating_sub(self.done));
        let ms = (self.elapsed.as_millis() * rest).checked_div(u128::from(self.done))?;
        Some(Duration::from_secs(u64::try_from(ms.div_ceil(1000)).unwrap_or(u64::MAX)))
    }
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {}", units::size(self.done), units::size(self.total))?;
        if let Some((rate, left)) = self.rate().zip(self.left()) {
            write!(f, ", {}/s, {} left", units::size(rate), units::duration(left.as_secs()))?;
        }
        Ok(())
    }
}

/// The state of a brick's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum State {
    /// It sends heartbeats.
    Alive,
    /// It has never registered.
    New,
    /// It has sent this leader no heartbeat yet.
    Awaited,
    /// Its heartbeats have stopped.
    Dead,
    /// It reports that its disk has failed.
    Failed,
}

/// The last report of a brick. It has zeros if there is none.
#[must_use]
pub fn report_of(status: &ClusterStatus, brick: BrickId) -> BrickReport {
    let place = status.bricks.binary_search_by_key(&brick, |(id, _)| *id);
    place.map(|place| status.bricks[place].1.clone()).unwrap_or_default()
}

/// Whether a new leader still waits for a brick's first report.
#[must_use]
pub fn is_unreported(status: &ClusterStatus, brick: BrickId) -> bool {
    status.awaiting_heartbeat.contains(&brick) && status.bricks.iter().all(|(id, _)| *id != brick)
}

/// The state of a brick.
#[must_use]
pub fn state_of(status: &ClusterStatus, brick: &BrickInfo) -> State {
    match (brick.alive, report_of(status, brick.id).failed.is_some()) {
        (_, true) => State::Failed,
        (true, false) if status.awaiting_heartbeat.contains(&brick.id) => State::Awaited,
        (true, false) => State::Alive,
        (false, false) if brick.boot == BootId(0) => State::New,
        (false, false) => State::Dead,
    }
}

/// Whether a brick sends heartbeats, and nobody can reach it.
#[must_use]
pub fn is_unreachable(status: &ClusterStatus, brick: &BrickInfo) -> bool {
    status.unreachable_ms.iter().any(|(id, _)| *id == brick.id) && state_of(status, brick) == State::Alive
}

/// Whether a brick is dead, has failed or cannot be reached, unless it has never run or has been drained.
#[must_use]
pub fn is_down(status: &ClusterStatus, brick: &BrickInfo) -> bool {
    let is_drained = status.desired.draining.contains(&brick.id) && chain_count(status, brick.id) == 0;
    let is_unused = brick.boot == BootId(0) || is_drained;
    !is_unused
        && (is_unreachable(status, brick) || matches!(state_of(status, brick), State::Dead | State::Failed))
}

/// The free bytes and the capacity of the bricks that are up, divided by the replicas.
#[must_use]
pub fn space(status: &ClusterStatus) -> (u64, u64) {
    let up = status.map.bricks.values().filter(|brick| !is_down(status, brick));
    let reports = Vec::from_iter(up.map(|brick| report_of(status, brick.id)));
    let sum = |bytes: fn(&BrickReport) -> u64| {
        reports.iter().map(bytes).sum::<u64>() / u64::from(status.map.replicas.max(1))
    };
    (sum(|report| report.free_bytes), sum(|report| report.total_bytes))
}

/// Whether the administrator has paused all background work.
#[must_use]
pub fn is_paused(map: &ClusterMap) -> bool {
    *map.background == BackgroundRate::Paused
}

/// The word for a replica's state.
#[must_use]
pub fn state_name(state: ReplicaState) -> &'static str {
    match state {
        ReplicaState::Serving => "serving",
        ReplicaState::Syncing => "syncing",
        ReplicaState::Waiting => "waiting",
        ReplicaState::LastServing => "last-serving",
        ReplicaState::Offline => "offline",
        ReplicaState::Leaving => "leaving",
    }
}

/// The number of chains that a brick is in.
#[must_use]
pub fn chain_count(status: &ClusterStatus, brick: BrickId) -> usize {
    status.map.chains_of(brick).count()
}

/// The progress of the resyncs that a brick sends, if there are any.
#[must_use]
pub fn sync_of(status: &ClusterStatus, brick: &BrickInfo) -> Option<Progress> {
    let report = report_of(status, brick.id);
    let total = report.sync_total_bytes;
    let heads = status.map.chains_of(brick.id).filter(|chain| chain.head() == Some(brick.id));
    // The past rate does not predict how long a resync waits for space, or for the end of a pause.
    let waits = !full_targets(status, heads).is_empty() || is_paused(&status.map);
    let elapsed_ms = if waits { 0 } else { report.sync_ms };
    (brick.alive && total > 0).then(|| Progress {
        total,
        done: report.sync_done_bytes.min(total),
        elapsed: Duration::from_millis(elapsed_ms),
    })
}

/// The full bricks among the resync targets of these chains.
pub fn full_targets<'a>(
    status: &ClusterStatus,
    chains: impl Iterator<Item = &'a Chain>,
) -> BTreeSet<BrickId> {
    chains.flat_map(Chain::syncing).filter(|id| report_of(status, *id).is_full()).collect()
}

/// The chains of a brick that have no replacement for it, with the reasons.
#[must_use]
pub fn stuck_chains(status: &ClusterStatus, brick: BrickId) -> Vec<(ChainId, RepairObstacle)> {
    let mine = |chain: &ChainId| status.map.chains.get(chain).is_some_and(|c| c.state_of(brick).is_some());
    status.stuck.iter().filter(|(chain, _)| mine(chain)).copied().collect()
}

/// Formats brick numbers as the options take them.
pub fn numbers<'a>(bricks: impl IntoIterator<Item = &'a BrickId>) -> String {
    bricks.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// A brick's device with its serial number, as one word.
#[must_use]
pub fn device_of(status: &ClusterStatus, brick: BrickId) -> Option<String> {
    let device = status.devices.get(&brick)?;
    let serial = device.serial.as_ref().map(|serial| format!("({serial})")).unwrap_or_default();
    Some(plain(&format!("{}{serial}", device.path)))
}

/// Lists the first few chains by number.
#[must_use]
pub fn named(chains: &[ChainId]) -> String {
    const SHOWN: usize = 8;
    let mut text = chains.iter().take(SHOWN).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if chains.len() > SHOWN {
        text.push_str(&format!(" and {} more", chains.len() - SHOWN));
    }
    let noun = if chains.len() == 1 { "chain" } else { "chains" };
    format!("{noun} {text}")
}

//! The note that `status` shows for a brick: its activity, and what becomes of its chains.

use std::time::Duration;

use files::units;
use files::words::counted;
use wire::id::{BootId, BrickId, ChainId};
use wire::map::{BrickInfo, Chain, ClusterMap, ReplicaState};
use wire::meta::{ClusterStatus, RejectedBrick, RepairObstacle, SlowDisk};
use wire::status::Status;

use crate::bricks::{chain_count, named, report_of, stuck_chains, sync_of};

/// A disk that has not answered for this long gets a note.
const SILENT_MS: u32 = 5000;

/// Whether new files are placed on a chain.
pub fn takes_new_files(map: &ClusterMap, chain: ChainId) -> bool {
    map.pool(chain.pool()).and_then(|pool| pool.current_table()).is_some_and(|table| table.contains(&chain))
}

/// The text of a brick's `note` column.
pub fn brick_note(status: &ClusterStatus, brick: &BrickInfo) -> String {
    let ms_of = |list: &[(BrickId, u64)]| list.iter().find(|(b, _)| *b == brick.id).map(|(_, ms)| *ms);
    let report = report_of(status, brick.id);
    let mut notes = Vec::new();
    if status.desired.draining.contains(&brick.id) {
        notes.push(match chain_count(status, brick.id) {
            0 if brick.alive && report.chunks > 0 => {
                format!("draining, {} left to free", counted(report.chunks, "chunk", "chunks"))
            }
            0 => "drained".to_owned(),
            left => {
                format!(
                    "draining, {} left{}",
                    counted(left, "chain", "chains"),
                    stall_reason(status, brick.id)
                )
            }
        });
    }
    if status.desired.maintenance.contains(&brick.host) {
        notes.push("its host is in maintenance".to_owned());
    }
    notes.extend(status.slow_disks.iter().filter(|disk| disk.brick == brick.id).map(slow_note));
    if let Some(why) = &report.failed {
        notes.push(format!(
            "{why}; while its process runs it serves again by itself once that is fixed; replace a lost disk with --replace {}",
            brick.id
        ));
    } else if brick.alive && report.is_full() {
        notes.push(format!("its disk is full, {} left: free some space", units::size(report.free_bytes)));
    } else if brick.alive
        && report.is_low_on_space()
        && status.map.chains_of(brick.id).any(|chain| !takes_new_files(&status.map, chain.id))
    {
        notes.push("low on space: new files go to other chains".to_owned());
    }
    if report.failed.is_none() && brick.alive && report.disk_stall_ms >= SILENT_MS {
        notes.push(format!(
            "its disk has not answered for {} s: check it and its cable",
            report.disk_stall_ms / 1000
        ));
    }
    if let Some(ms) = ms_of(&status.unreachable_ms).filter(|_| !status.awaiting_heartbeat.contains(&brick.id))
    {
        notes.push(format!(
            "cannot be reached at {} for {} s, though it sends heartbeats: check its firewall and the MTU of its link",
            brick.endpoint,
            ms / 1000
        ));
    }
    if report.lost_blocks > 0 {
        notes.push(format!("{} cannot be read", counted(report.lost_blocks, "block", "blocks")));
    }
    if let Some(held) = ms_of(&status.quarantined_ms) {
        notes.push(format!("keeps dying, kept out for {} s", held.div_ceil(1000)));
    }
    if status.awaiting_heartbeat.contains(&brick.id) {
        notes.push(
            "no heartbeat since the namespace started or changed its leader; start it if it is not running"
                .to_owned(),
        );
    }
    if !brick.alive
        && brick.boot != BootId(0)
        && let Some(missed) = ms_of(&status.down_ms)
    {
        notes.extend(down_notes(status, brick.id, Duration::from_millis(missed)));
    }
    let percent = |done: u64, total: u64| u128::from(done.min(total)) * 100 / u128::from(total.max(1));
    if let Some(sync) = sync_of(status, brick) {
        notes.push(format!("resyncs other replicas, {} %, {sync}", percent(sync.done, sync.total)));
    }
    if brick.alive && report.scrub_total_bytes > 0 {
        notes.push(format!("scrubbing, {} %", percent(report.scrub_done_bytes, report.scrub_total_bytes)));
    }
    if brick.alive && *report.late_scrub_s > 0 {
        notes.push(late_scrub_note(*report.late_scrub_s));
    }
    notes.extend(status.rejected.iter().filter(|refused| refused.brick == brick.id).map(rejection_note));
    notes.join("; ")
}

/// A brick's note for a slow disk.
pub(crate) fn slow_note(disk: &SlowDisk) -> String {
    let ms = |us: u32| us.div_ceil(1000);
    format!(
        "its disk is slow, with {} ms a request against {} ms on the others: {}",
        ms(disk.service_time_us),
        ms(disk.usual_time_us),
        if disk.is_evicted {
            "it is kept out until a restart; replace it"
        } else {
            "new files avoid it; check it"
        }
    )
}

/// A brick's note for a scrub round of this age.
pub(crate) fn late_scrub_note(age_s: u64) -> String {
    format!("its scrub has run for {}", units::duration(age_s))
}

/// How long a brick may be down before it is replaced.
fn repair_wait_ms(status: &ClusterStatus, brick: BrickId) -> u64 {
    if status.slow_disks.iter().any(|disk| disk.brick == brick && disk.is_evicted) {
        0
    } else if status.restarting.contains(&brick) {
        status.desired.restart_wait_ms()
    } else {
        status.desired.repair_after_ms
    }
}

/// The notes about the chains of a brick that is down.
fn down_notes(status: &ClusterStatus, brick: BrickId, missed: Duration) -> Vec<String> {
    let chains = chain_count(status, brick);
    if chains == 0 {
        // A draining brick already has the note "drained".
        let text =
            "no data is missing without it: start it again, or take it out with `brickyard brick remove";
        let draining = status.desired.draining.contains(&brick);
        return if draining { Vec::new() } else { vec![format!("{text} {brick}`")] };
    }
    // A fragment that its group can decode is rebuilt, and not waited for.
    let unavailable = crate::protection::unavailable(&status.map, |chain| chain.head().is_some());
    let last = |chain: &&Chain| {
        chain.state_of(brick) == Some(ReplicaState::LastServing) && unavailable.contains(&chain.id)
    };
    let waiting: Vec<&Chain> = status.map.chains_of(brick).filter(last).collect();
    let (only, one_of): (Vec<&Chain>, Vec<&Chain>) = waiting.iter().partition(|c| c.with_all().count() == 1);
    let [only, one_of] = [only, one_of].map(|of| of.iter().map(|chain| chain.id).collect::<Vec<ChainId>>());
    let is_waited_for = |chain: &ChainId| only.contains(chain) || one_of.contains(chain);
    let mine = status.irreplaceable.iter().filter(|(of, chain, _)| *of == brick && !is_waited_for(chain));
    let stuck: Vec<(ChainId, RepairObstacle)> = mine.map(|(_, chain, why)| (*chain, *why)).collect();
    let mut notes = Vec::new();
    if !only.is_empty() {
        notes.push(format!("no other brick has all data of {}: bring it back", named(&only)));
    }
    if !one_of.is_empty() {
        notes.push(format!(
            "one of several that failed together with all data of {}: bring it back, or another that is `last-serving` there",
            named(&one_of)
        ));
    }
    if let Some((chain, why)) = stuck.first() {
        let chains = counted(stuck.len(), "chain", "chains");
        let class = status.map.pool(chain.pool()).and_then(|pool| pool.disks);
        notes.push(format!("cannot be replaced in {chains}: {}", stuck_advice(*why, class)));
    }
    let free = chains.saturating_sub(waiting.len() + stuck.len());
    let is_in_maintenance =
        status.map.bricks.get(&brick).is_some_and(|info| status.desired.maintenance.contains(&info.host));
    if free > 0 && !is_in_maintenance {
        let where_ =
            if free < chains { format!(" in {}", counted(free, "chain", "chains")) } else { String::new() };
        let limit = Duration::from_millis(repair_wait_ms(status, brick));
        notes.push(match limit.checked_sub(missed).filter(|left| !left.is_zero()) {
            Some(left) => format!("replaced{where_} in {} s", left.as_millis().div_ceil(1000)),
            None => format!("being replaced{where_}"),
        });
    }
    notes
}

/// The reason why a dead brick has no replacement, with advice. `disks` is the disk class of the pool.
fn stuck_advice(why: RepairObstacle, disks: Option<&str>) -> String {
    let kind = disks.map(|class| format!(" of the disk class {class}")).unwrap_or_default();
    match why {
        RepairObstacle::NoBrick => format!(
            "every other brick{kind} has a replica already, is draining or is down; bring it back, or add a brick{kind}"
        ),
        RepairObstacle::NoSpace { needed_bytes, .. } => format!(
            "no other brick{kind} has free space for about {}; bring it back, free some space, or add a brick{kind}",
            units::size(needed_bytes)
        ),
        RepairObstacle::BricksDown => {
            "the bricks with free space are down; start them, or bring this one back".to_owned()
        }
        RepairObstacle::Maintenance(_) => {
            "the bricks with free space are in maintenance; end that, or bring this one back".to_owned()
        }
        RepairObstacle::Unserved => {
            "no brick serves the data to be copied; bring back the bricks that are `last-serving`".to_owned()
        }
    }
}

/// The end of the note for a stalled drain.
fn stall_reason(status: &ClusterStatus, brick: BrickId) -> String {
    let stuck = stuck_chains(status, brick);
    let why = match stuck.first() {
        None => return String::new(),
        Some((_, RepairObstacle::Unserved)) => "no brick serves",
        Some((_, RepairObstacle::NoBrick)) => "there is no other brick for",
        Some((_, RepairObstacle::NoSpace { .. })) => "no other brick has free space for",
        Some((_, RepairObstacle::BricksDown)) => "no brick with free space is up for",
        Some((_, RepairObstacle::Maintenance(_))) => "only bricks in maintenance have free space for",
    };
    format!(": {why} {}", stuck.len())
}

/// The JSON value for the reason of a rejected registration.
pub fn rejection_name(why: Status) -> &'static str {
    match why {
        Status::Rival => "rival",
        Status::SetBack => "set-back",
        Status::OtherDisk => "other-disk",
        Status::OnlyDisk => "only-disk",
        Status::Unreached => "unreached",
        _ => "refused",
    }
}

/// The note for a rejected registration, with advice.
fn rejection_note(refused: &RejectedBrick) -> String {
    let RejectedBrick { brick, reason: why, host, endpoint, .. } = refused;
    let (who, why) = match why {
        Status::Rival => (
            "a second process",
            "the first one is running; stop the second, and if its directory is a copy, remove that".to_owned(),
        ),
        Status::SetBack => (
            "the disk",
            format!(
                "it was rolled back, or has lost its last writes; put the right disk back, or, if that is lost, empty this one and prepare it with \
                 --replace {brick}; if no other brick has newer data: `brickyard brick take-back {brick}`"
            ),
        ),
        Status::OtherDisk => (
            "a disk",
            "another one has replaced it, or it belongs to another brick; start the right one, or empty this one to rejoin it"
                .to_owned(),
        ),
        Status::OnlyDisk => (
            "the new disk",
            format!(
                "the disk that it replaces is the only complete replica of some chains; bring that one back, or discard that data: empty \
                 the new one and prepare it with --replace {brick} --lose-data"
            ),
        ),
        Status::Unreached => (
            "the brick",
            "the namespace cannot reach it there: check its --listen, and firewalls and MTUs in between".to_owned(),
        ),
        other => ("a process", other.to_string()),
    };
    format!("{who} at {endpoint} on {host} is not admitted: {why}")
}

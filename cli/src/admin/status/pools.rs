//! The part of the status that describes pools, conversions and rebuilds.

use files::units;
use health::bricks::is_unreported;
use health::protection::{Health, Protection, in_words, pool_name};
use serde_json::{Value, json};
use wire::id::{ChainId, PoolId};
use wire::job::RebuildStatus;
use wire::map::{Chain, Pool, Redundancy};
use wire::meta::{ClusterStatus, PoolStatus};

use crate::term::show::{Table, counted};

/// What follows the replicas of a chain that lacks one. It is empty in a cluster with one pool.
pub(super) fn chain_remark(status: &ClusterStatus, health: &Protection, chain: ChainId) -> String {
    let map = &status.map;
    if status.jobs.incomplete.contains(&chain) {
        return format!(" (pool {}; it lacks fragments or blocks)", pool_name(map, chain.pool()));
    }
    let is_decoded = health.chains.get(&chain) == Some(&Health::Degraded)
        && map.group_of(chain).is_some_and(|(group, _)| {
            let code = map.pool(chain.pool()).and_then(|pool| pool.redundancy.code());
            code.is_some_and(|code| group.serving(map) >= usize::from(code.data))
        });
    match (map.has_pools(), is_decoded) {
        (false, _) => String::new(),
        (true, false) => format!(" (pool {})", pool_name(map, chain.pool())),
        (true, true) => format!(" (pool {}; reads decode its fragments)", pool_name(map, chain.pool())),
    }
}

/// The namespace reports no space until the upgrade is finalized.
fn space(status: &ClusterStatus, pool: PoolId) -> Option<&PoolStatus> {
    status.pools.iter().find(|space| space.pool == pool)
}

/// A pool's space, unless the leader still lacks the report of one of its bricks.
fn known_space(status: &ClusterStatus, pool: PoolId) -> Option<&PoolStatus> {
    let is_reported = status.map.bricks_for(pool).all(|brick| !is_unreported(status, brick.id));
    space(status, pool).filter(|_| is_reported)
}

/// The bytes that a pool stores. Bricks count them only every 15 s, so a leader can know of chunks and of no bytes.
fn known_stored_bytes(status: &ClusterStatus, pool: PoolId) -> Option<u64> {
    let has_chunks = status.bricks.iter().any(|(_, report)| report.chunks > 0);
    let is_counted = !has_chunks || status.pools.iter().any(|space| space.stored_bytes > 0);
    known_space(status, pool).filter(|_| is_counted).map(|space| space.stored_bytes)
}

fn survives_as_text(status: &ClusterStatus, health: &Protection, pool: PoolId) -> String {
    match health.survives.get(&pool).copied() {
        None if status.map.chains_in(pool).all(Chain::is_lost) => "- (it has no chains)".to_owned(),
        None => "- (DATA UNAVAILABLE)".to_owned(),
        Some(failures) => failures.to_string(),
    }
}

pub(crate) fn pool_as_json(status: &ClusterStatus, health: &Protection, pool: &Pool<'_>) -> Value {
    let (copies, per_host) = match pool.redundancy {
        Redundancy::Copies(copies) => (Some(copies), None),
        Redundancy::Coded { per_host, .. } => (None, Some(per_host)),
    };
    let space = known_space(status, pool.id);
    let survives = health.survives.get(&pool.id).copied();
    json!({
        "name": pool.name,
        "copies": copies,
        "code": pool.redundancy.code().map(|code| code.to_string()),
        "per_host": per_host,
        "disks": pool.disks,
        "bricks": status.map.bricks_for(pool.id).count(),
        "health": match health.of_pool(pool.id) {
            Health::Whole => "healthy",
            Health::Degraded => "degraded",
            Health::Unavailable => "unavailable",
        },
        "total_bytes": space.map(|space| space.total_bytes),
        "free_bytes": space.map(|space| space.free_bytes),
        "stored_bytes": known_stored_bytes(status, pool.id),
        "survives_bricks": survives.map(|more| more.bricks),
        "survives_disks": survives.map(|more| more.disks),
        "survives_hosts": survives.map(|more| more.hosts),
    })
}

pub(crate) fn as_json(status: &ClusterStatus) -> Value {
    let health = Protection::of(status);
    status.map.all_pools().map(|pool| pool_as_json(status, &health, &pool)).collect()
}

/// The pools as a table.
pub(crate) fn as_text(status: &ClusterStatus) -> String {
    let health = Protection::of(status);
    let mut table = Table::new(&[
        "pool",
        "redundancy",
        "disks",
        ">bricks",
        ">stored",
        ">free",
        "its data survives the loss of",
    ]);
    for pool in status.map.all_pools() {
        let size = |bytes: Option<u64>| bytes.map_or("-".to_owned(), units::size);
        table.row([
            pool.name.to_owned(),
            in_words(pool.redundancy),
            pool.disks.unwrap_or("any").to_owned(),
            status.map.bricks_for(pool.id).count().to_string(),
            size(known_stored_bytes(status, pool.id)),
            size(known_space(status, pool.id).map(|space| space.free_bytes)),
            survives_as_text(status, &health, pool.id),
        ]);
    }
    table.to_string()
}

/// It is empty while there is no work.
pub(super) fn jobs_as_text(status: &ClusterStatus) -> String {
    let (jobs, mut text) = (&status.jobs, String::new());
    if jobs.conversions_running + jobs.conversions_waiting > 0 {
        let running = counted(jobs.conversions_running, "conversion", "conversions");
        text.push_str(&format!("\n{running} running, {} queued\n", jobs.conversions_waiting));
    }
    if !jobs.rebuilds.is_empty() {
        let copied = Vec::from_iter(jobs.rebuilds.iter().filter_map(|rebuild| rebuild.copied_bytes));
        text.push_str(&format!(
            "\n{} running with {} written, {} queued\n",
            counted(copied.len(), "rebuild", "rebuilds"),
            units::size(copied.iter().sum()),
            jobs.rebuilds.len() - copied.len()
        ));
    }
    text
}

pub(super) fn jobs_as_json(status: &ClusterStatus) -> Value {
    let rebuild = |rebuild: &RebuildStatus| {
        json!({
            "pool": pool_name(&status.map, rebuild.task.group.pool()),
            "group": rebuild.task.group.0,
            "position": rebuild.task.position,
            "chain": rebuild.task.chain.0,
            "copied_bytes": rebuild.copied_bytes,
            "undecodable_layers": rebuild.undecodable_layers,
            "failure": rebuild.failure,
        })
    };
    let jobs = &status.jobs;
    json!({
        "conversions_waiting": jobs.conversions_waiting,
        "conversions_running": jobs.conversions_running,
        "conversions_failed": jobs.conversions_failed,
        "rebuilds": Vec::from_iter(jobs.rebuilds.iter().map(rebuild)),
        "workers": jobs.workers,
    })
}

#[cfg(test)]
mod tests {
    use health::testing::{FRAGMENTS, SINGLE, map_without};
    use wire::id::BrickId;

    use super::*;

    #[test]
    fn fragments_are_judged_by_their_group() {
        for (down, word, survives) in [
            (&[][..], "healthy", "1 disk or 1 machine"),
            (&[1][..], "degraded", "no disk"),
            (&[0, 2][..], "unavailable", "(DATA UNAVAILABLE)"),
        ] {
            let mut status = ClusterStatus::of(map_without(down));
            status.down_ms = down.iter().map(|brick| (BrickId(*brick), 1000)).collect();
            assert_eq!((health(&status), as_json(&status)[1]["health"].as_str()), (word, Some(word)));
            assert!(as_text(&status).trim_end().ends_with(survives), "{}", as_text(&status));
            let remarks = FRAGMENTS.map(|id| chain_remark(&status, &Protection::of(&status), id)).concat();
            assert_eq!(remarks.contains("(pool archive; reads decode"), word == "degraded", "{remarks}");
            let notes = crate::admin::status::bricks_as_text(&status);
            assert_eq!(notes.contains("bring it back"), word == "unavailable", "{notes}");
        }
    }

    /// A new leader first has no reports, then the bricks' heartbeats, and last their counts of bytes.
    #[test]
    fn unreported_space_is_not_shown_as_zero() {
        let mut status = ClusterStatus::of(map_without(&[]));
        let empty = PoolStatus {
            pool: PoolId::DEFAULT,
            total_bytes: 0,
            free_bytes: 0,
            stored_bytes: 0,
            tolerance: None,
        };
        let figures = |status: &ClusterStatus| {
            ["stored_bytes", "free_bytes"].map(|key| as_json(status)[0][key].as_u64())
        };
        status.pools = vec![empty].into();
        assert_eq!(figures(&status), [Some(0), Some(0)], "an empty pool");
        status.awaiting_heartbeat.insert(BrickId(3));
        assert_eq!(figures(&status), [None, None]);
        assert!(!as_text(&status).contains("0 B"), "{}", as_text(&status));
        let bricks = crate::admin::status::bricks_as_text(&status);
        assert!(bricks.lines().any(|line| line.contains("awaited") && !line.contains("0 B")), "{bricks}");
        status.awaiting_heartbeat.clear();
        status.bricks.push((BrickId(3), wire::meta::BrickReport { chunks: 1, ..Default::default() }));
        assert_eq!(figures(&status), [None, Some(0)]);
        status.pools = vec![PoolStatus { stored_bytes: 7, ..empty }].into();
        assert_eq!(figures(&status), [Some(7), Some(0)]);
    }

    fn health(status: &ClusterStatus) -> &'static str {
        crate::verdict::of_filesystem(status).of_copies().name()
    }

    #[test]
    fn lost_chain_is_not_waited_for() {
        let mut status = ClusterStatus::of(map_without(&[3]));
        assert_eq!(health(&status), "unavailable");
        for (id, word) in [(SINGLE, "healthy"), (FRAGMENTS[0], "degraded")] {
            status.map.chains.entry(id).and_modify(|chain| chain.members.clear());
            assert_eq!(health(&status), word);
        }
    }
}

//! The part of the status that describes pools, conversions and rebuilds.

use dashboard::finding::Kind;
use dashboard::storage::{self, Failures, Health, Jobs, Problem};
use files::units;
use serde_json::{Value, json};
use wire::id::{ChainId, PoolId};
use wire::job::RebuildStatus;
use wire::map::{Chain, ClusterMap, Pool, Redundancy};
use wire::meta::{ClusterStatus, PoolStatus};

use super::health::{Judgement, judge};
use crate::admin::bricks::background;
use crate::term::show::{Table, counted, plain};

/// The name of a pool, or its number if it has been removed.
pub(crate) fn name_of(map: &ClusterMap, pool: PoolId) -> String {
    map.pool(pool).map_or_else(|| format!("#{}", pool.0), |pool| pool.name.to_owned())
}

/// What follows the replicas of a chain that lacks one. It is empty in a cluster with one pool.
pub(super) fn chain_remark(status: &ClusterStatus, health: &Judgement, chain: ChainId) -> String {
    let map = &status.map;
    if status.jobs.incomplete.contains(&chain) {
        return format!(" (pool {}; it lacks fragments or blocks)", name_of(map, chain.pool()));
    }
    let is_decoded = health.chains.get(&chain) == Some(&Health::Degraded)
        && map.group_of(chain).is_some_and(|(group, _)| {
            let code = map.pool(chain.pool()).and_then(|pool| pool.redundancy.code());
            code.is_some_and(|code| group.serving(map) >= usize::from(code.data))
        });
    match (map.has_pools(), is_decoded) {
        (false, _) => String::new(),
        (true, false) => format!(" (pool {})", name_of(map, chain.pool())),
        (true, true) => format!(" (pool {}; reads decode its fragments)", name_of(map, chain.pool())),
    }
}

pub(crate) fn redundancy(redundancy: Redundancy) -> String {
    match redundancy {
        Redundancy::Copies(copies) => counted(copies, "copy", "copies"),
        Redundancy::Coded { code, .. } => format!("{code} coding"),
    }
}

/// The namespace reports no space until the upgrade is finalized.
fn space(status: &ClusterStatus, pool: PoolId) -> Option<&PoolStatus> {
    status.pools.iter().find(|space| space.pool == pool)
}

/// A pool's space, unless the leader still lacks the report of one of its bricks.
fn known_space(status: &ClusterStatus, pool: PoolId) -> Option<&PoolStatus> {
    let is_reported = status.map.bricks_for(pool).all(|brick| !super::is_unreported(status, brick.id));
    space(status, pool).filter(|_| is_reported)
}

/// The bytes that a pool stores. Bricks count them only every 15 s, so a leader can know of chunks and of no bytes.
fn known_stored_bytes(status: &ClusterStatus, pool: PoolId) -> Option<u64> {
    let has_chunks = status.bricks.iter().any(|(_, report)| report.chunks > 0);
    let is_counted = !has_chunks || status.pools.iter().any(|space| space.stored_bytes > 0);
    known_space(status, pool).filter(|_| is_counted).map(|space| space.stored_bytes)
}

fn survives_as_text(status: &ClusterStatus, health: &Judgement, pool: PoolId) -> String {
    match health.survives.get(&pool).copied() {
        None if status.map.chains_in(pool).all(Chain::is_lost) => "- (it has no chains)".to_owned(),
        None => "- (DATA UNAVAILABLE)".to_owned(),
        Some(Failures { disks: 0, .. }) => "no disk".to_owned(),
        Some(Failures { disks, hosts: 0 }) => format!("{}, but no machine", counted(disks, "disk", "disks")),
        Some(Failures { disks, hosts }) => {
            format!("{} or {}", counted(disks, "disk", "disks"), counted(hosts, "machine", "machines"))
        }
    }
}

pub(crate) fn pool_as_json(status: &ClusterStatus, health: &Judgement, pool: &Pool<'_>) -> Value {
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
        "survives_disks": survives.map(|more| more.disks),
        "survives_hosts": survives.map(|more| more.hosts),
    })
}

pub(crate) fn as_json(status: &ClusterStatus) -> Value {
    let health = judge(status);
    status.map.all_pools().map(|pool| pool_as_json(status, &health, &pool)).collect()
}

/// The pools as a table.
pub(crate) fn as_text(status: &ClusterStatus) -> String {
    let health = judge(status);
    let mut table =
        Table::new(&["pool", "redundancy", "disks", ">bricks", ">stored", ">free", "survives the loss of"]);
    for pool in status.map.all_pools() {
        let size = |bytes: Option<u64>| bytes.map_or("-".to_owned(), units::size);
        table.row([
            pool.name.to_owned(),
            redundancy(pool.redundancy),
            pool.disks.unwrap_or("any").to_owned(),
            status.map.bricks_for(pool.id).count().to_string(),
            size(known_stored_bytes(status, pool.id)),
            size(known_space(status, pool.id).map(|space| space.free_bytes)),
            survives_as_text(status, &health, pool.id),
        ]);
    }
    table.to_string()
}

/// What keeps conversions and rebuilds from ending.
fn problems(status: &ClusterStatus) -> Vec<Problem> {
    let (jobs, mut problems) = (&status.jobs, Vec::new());
    for pool in status.map.all_pools() {
        let own = || jobs.rebuilds.iter().filter(move |rebuild| rebuild.task.group.pool() == pool.id);
        let layers = own().map(|rebuild| rebuild.undecodable_layers).max().unwrap_or(0);
        let advice =
            match status.map.chains_in(pool.id).all(|chain| chain.is_lost() || chain.head().is_some()) {
                true => "restore or delete the files that `brickyard check` names",
                false => "bring the missing bricks back, or give them up with --lose-data",
            };
        let undecodable =
            (layers > 0).then(|| format!("it cannot decode {}; {advice}", counted(layers, "file", "files")));
        if let Some(why) =
            undecodable.or_else(|| own().find_map(|rebuild| rebuild.failure.as_deref().map(plain)))
        {
            let message = format!("a rebuild in the pool {} has failed: {why}", pool.name);
            problems.push(Problem { kind: Kind::RebuildFailed, subject: pool.name.to_owned(), message });
        }
    }
    let mut stalled = |subject: &str, message| {
        problems.push(Problem { kind: Kind::JobsStalled, subject: subject.to_owned(), message });
    };
    if jobs.conversions_failed > 0 {
        let files = counted(jobs.conversions_failed, "file", "files");
        stalled(
            "conversions",
            format!("the conversion of {files} has failed; `brickyard class status DIR` says why"),
        );
    }
    // A rebuild that could not decode everything pauses without a worker.
    let needs_worker = jobs.rebuilds.iter().any(|rebuild| rebuild.undecodable_layers == 0);
    let has_work = jobs.conversions_waiting > 0 || needs_worker;
    if jobs.workers == 0 && has_work && !background::is_paused(&status.map) {
        stalled("workers", "conversions or rebuilds wait for a brick server to start a worker".to_owned());
    }
    problems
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
    problems(status).into_iter().fold(text, |text, problem| text + &problem.message + "\n")
}

pub(super) fn jobs_as_json(status: &ClusterStatus) -> Value {
    let rebuild = |rebuild: &RebuildStatus| {
        json!({
            "pool": name_of(&status.map, rebuild.task.group.pool()),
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

/// For the dashboard and the health checks.
pub(super) fn observed(status: &ClusterStatus, health: &Judgement) -> (Vec<storage::Pool>, Jobs) {
    let pool = |pool: Pool<'_>| storage::Pool {
        name: pool.name.to_owned(),
        redundancy: redundancy(pool.redundancy),
        disks: pool.disks.unwrap_or("any").to_owned(),
        total_bytes: space(status, pool.id).map_or(0, |space| space.total_bytes),
        free_bytes: space(status, pool.id).map_or(0, |space| space.free_bytes),
        survives: health.survives.get(&pool.id).copied(),
        is_degraded: health.of_pool(pool.id) != Health::Whole,
    };
    let jobs = Jobs {
        conversions: status.jobs.conversions_waiting + status.jobs.conversions_running,
        rebuilds: status.jobs.rebuilds.len() as u64,
        problems: problems(status),
    };
    (status.map.all_pools().map(pool).collect(), jobs)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use wire::coded::Code;
    use wire::id::{BootId, BrickId, ChainEpoch, ClusterId, GroupId, NodeId, StoreId};
    use wire::map::{BrickInfo, Group, PoolRecord, Replica, ReplicaState};
    use wire::net::Endpoint;

    use super::*;
    use crate::admin::status::tests::of;

    pub(crate) const CODE: Code = Code { data: 2, parity: 1 };
    pub(crate) const GROUP: GroupId = GroupId(1_000_001);
    /// The chain at each position of [`GROUP`]. It is on the brick with the number of its position.
    pub(crate) const FRAGMENTS: [ChainId; 3] = [ChainId(1_000_001), ChainId(1_000_002), ChainId(1_000_003)];
    /// A chain of the default pool, on brick 3.
    pub(crate) const SINGLE: ChainId = ChainId(1);

    /// A default pool with one copy, and a pool `archive` with one group. The bricks `down` are dead.
    pub(crate) fn map_without(down: &[u32]) -> ClusterMap {
        let (mut map, pool) = (ClusterMap::new(ClusterId([1; 16]), 1), GROUP.pool());
        for (brick, id) in (0..).map(BrickId).zip(FRAGMENTS.into_iter().chain([SINGLE])) {
            let alive = !down.contains(&brick.0);
            let info = BrickInfo {
                id: brick,
                store: StoreId([0; 16]),
                node: NodeId([0; 16]),
                host: format!("h{brick}"),
                endpoint: Endpoint::Memory(1),
                boot: BootId(1),
                alive,
            };
            let state = if alive { ReplicaState::Serving } else { ReplicaState::LastServing };
            map.bricks.insert(brick, info);
            map.chains
                .insert(id, Chain { id, epoch: ChainEpoch(1), members: vec![Replica { brick, state }] });
        }
        map.add_table(vec![SINGLE]);
        let coded = Redundancy::Coded { code: CODE, per_host: 1 };
        map.pools.records.insert(pool, PoolRecord::new(pool, "archive".to_owned(), None, coded));
        let group = Group { id: GROUP, epoch: 1, chains: FRAGMENTS.to_vec(), rebuilds: BTreeMap::new() };
        map.pools.groups.insert(GROUP, group);
        map
    }

    #[test]
    fn fragments_are_judged_by_their_group() {
        for (down, word, survives) in [
            (&[][..], "healthy", "1 disk or 1 machine"),
            (&[1][..], "degraded", "no disk"),
            (&[0, 2][..], "unavailable", "(DATA UNAVAILABLE)"),
        ] {
            let mut status = of(map_without(down));
            status.down_ms = down.iter().map(|brick| (BrickId(*brick), 1000)).collect();
            assert_eq!((health(&status), as_json(&status)[1]["health"].as_str()), (word, Some(word)));
            assert!(as_text(&status).trim_end().ends_with(survives), "{}", as_text(&status));
            let remarks = FRAGMENTS.map(|id| chain_remark(&status, &judge(&status), id)).concat();
            assert_eq!(remarks.contains("(pool archive; reads decode"), word == "degraded", "{remarks}");
            let notes = crate::admin::status::bricks_as_text(&status);
            assert_eq!(notes.contains("bring it back"), word == "unavailable", "{notes}");
        }
    }

    /// A new leader first has no reports, then the bricks' heartbeats, and last their counts of bytes.
    #[test]
    fn unreported_space_is_not_shown_as_zero() {
        let mut status = of(map_without(&[]));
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
        judge(status).condition.name()
    }

    #[test]
    fn lost_chain_is_not_waited_for() {
        let mut status = of(map_without(&[3]));
        assert_eq!(health(&status), "unavailable");
        for (id, word) in [(SINGLE, "healthy"), (FRAGMENTS[0], "degraded")] {
            status.map.chains.entry(id).and_modify(|chain| chain.members.clear());
            assert_eq!(health(&status), word);
        }
    }
}

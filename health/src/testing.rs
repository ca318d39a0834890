//! Made-up clusters.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use monitor::overview::{Host, Overview};
use queue::masters::{Leader, Process, Status as Masters};
use queue::view::HostState;
use wire::coded::Code;
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, ClusterId, GroupId, NodeId, SessionId, StoreId};
use wire::map::{BrickInfo, Chain, ClusterMap, Group, PoolRecord, Redundancy, Replica, ReplicaState};
use wire::meta::{BrickReport, ClusterStatus, Downtime, ServerInfo, SessionClass, SessionStatus, Timestamp};
use wire::net::Endpoint;

use crate::observation::{Observation, Seen};

/// The code of the pool `archive`.
pub const CODE: Code = Code { data: 2, parity: 1 };
/// Its only placement group.
pub const GROUP: GroupId = GroupId(1_000_001);
/// The chain at each position of [`GROUP`]. It is on the brick with the number of its position.
pub const FRAGMENTS: [ChainId; 3] = [ChainId(1_000_001), ChainId(1_000_002), ChainId(1_000_003)];
/// A chain of the default pool, on brick 3.
pub const SINGLE: ChainId = ChainId(1);

/// A default pool with one copy, and a pool `archive` with one group. The bricks `down` are dead.
pub fn map_without(down: &[u32]) -> ClusterMap {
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
        map.chains.insert(id, Chain { id, epoch: ChainEpoch(1), members: vec![Replica { brick, state }] });
    }
    map.add_table(vec![SINGLE]);
    let coded = Redundancy::Coded { code: CODE, per_host: 1 };
    map.pools.records.insert(pool, PoolRecord::new(pool, "archive".to_owned(), None, coded));
    let group = Group { id: GROUP, epoch: 1, chains: FRAGMENTS.to_vec(), rebuilds: BTreeMap::new() };
    map.pools.groups.insert(GROUP, group);
    map
}

/// A healthy cluster of `s0`, `s1` and so on, each with a namespace server, a brick and a mount. Its chain is on the first two.
#[must_use]
pub fn servers(count: u8) -> ClusterStatus {
    let mut status = ClusterStatus::of(ClusterMap::new(ClusterId([1; 16]), count.min(2)));
    status.map.raise_version(wire::version::PROTOCOL_VERSION);
    for number in 0..count {
        let id = BrickId(number.into());
        let host = format!("s{number}");
        let at = |port| Endpoint::Tls(SocketAddr::from(([10, 0, 0, number], port)));
        let info = BrickInfo {
            id,
            store: StoreId([0; 16]),
            node: NodeId([0; 16]),
            host: host.clone(),
            endpoint: at(7100),
            boot: BootId(1),
            alive: true,
        };
        status.map.bricks.insert(id, info);
        status.bricks.push((
            id,
            BrickReport { total_bytes: 100 << 30, free_bytes: 50 << 30, ..BrickReport::default() },
        ));
        status.servers.push(ServerInfo {
            id: number.into(),
            endpoint: at(7000),
            votes: true,
            leads: number == 0,
            last_log_index: Some(1),
            down: None,
            disk: None.into(),
        });
        status.sessions.push(SessionStatus {
            session: SessionId(number.into()),
            host,
            mount: "/mnt".to_owned(),
            since: Timestamp::default(),
            class: SessionClass::Ha,
            heartbeat_age_ms: 0,
            is_alive: true,
            credential: None.into(),
        });
    }
    let members =
        (0..count.min(2)).map(|brick| Replica { brick: BrickId(brick.into()), state: ReplicaState::Serving });
    status.map.chains.insert(SINGLE, Chain { id: SINGLE, epoch: ChainEpoch(1), members: members.collect() });
    status.map.add_table(vec![SINGLE]);
    status
}

/// Marks a brick as dead.
pub fn kill_brick(status: &mut ClusterStatus, brick: u32) {
    status.map.bricks.entry(BrickId(brick)).and_modify(|info| info.alive = false);
    let replicas = status.map.chains.values_mut().flat_map(|chain| &mut chain.members);
    replicas
        .filter(|replica| replica.brick == BrickId(brick))
        .for_each(|replica| replica.state = ReplicaState::Offline);
}

/// Marks all that one of the [`servers`] has as dead.
pub fn power_off(status: &mut ClusterStatus, number: u8) {
    kill_brick(status, number.into());
    status.servers[usize::from(number)].down = Some(Downtime { ms: 5000, at_least: false });
    status.sessions[usize::from(number)].is_alive = false;
}

/// A value that was just read.
pub fn seen<T>(value: T) -> Seen<T> {
    Ok::<T, String>(value).into()
}

/// The observation of a namespace alone.
#[must_use]
pub fn observed(status: ClusterStatus) -> Observation {
    Observation::of_storage(Ok(status), "/mnt".into())
}

/// Masters on these hosts. The first is active.
#[must_use]
pub fn masters(hosts: &[&str]) -> Masters {
    let mut all = hosts.iter().map(|host| Process { host: (*host).to_owned(), pid: 1 });
    let active = all.next().map(|process| Leader { process, term: 1, since_ms: 0, heartbeat_age_s: 0 });
    Masters { active, standbys: all.collect(), hung: Vec::new(), settings_error: None }
}

/// A scheduler without jobs, whose hosts are in these states and have these metrics.
///
/// # Errors
/// No temporary directory can be made.
pub fn overview(
    hosts: &[(&str, HostState)],
    metrics: &[(&str, f64)],
) -> Result<Overview, Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    files::layout::create(dir.path(), &[queue::paths::create])?;
    let mut overview = Overview::load(dir.path())?;
    let host = |state| Host {
        state,
        arch: String::new(),
        metrics: metrics.iter().map(|(name, value)| ((*name).to_owned(), (*value).into())).collect(),
        details: Default::default(),
        instances: Vec::new(),
        missing_gpus: 0,
        node_daemon: None,
    };
    overview.hosts.extend(hosts.iter().map(|(name, state)| ((*name).to_owned(), host(*state))));
    Ok(overview)
}

//! The cluster version, on namespace servers of which some act as the last release.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use namespace::command::Op;
use namespace::store::db::Db;
use namespace::store::identity;
use tokio::task::JoinSet;
use wire::brick::BrickProtocol;
use wire::id::{BootId, BrickId, MapEpoch};
use wire::join::TokenHash;
use wire::meta::*;
use wire::net::typed::Typed;
use wire::net::{CallError, Endpoint, NetError, Role, Service};
use wire::status::Status;
use wire::version::{Added, PROTOCOL_VERSION as NEW, RELEASED_VERSION as OLD};

use crate::cluster::{FakeBrick, until};
use crate::harness::{CLUSTER, World, registration};
use crate::raft_harness::{Caller, RaftCluster, address};

/// The format of a directory that the last release opens.
const OLD_FORMAT: u64 = 3;

fn format_of(dir: &Path) -> u64 {
    let identity = std::fs::read(dir.join(identity::FILE)).unwrap();
    serde_json::from_slice::<serde_json::Value>(&identity).unwrap()["format"].as_u64().unwrap()
}

fn blockers(versions: &Versions) -> Vec<String> {
    let describe = |entry: &ProcessVersion| {
        let version = entry.version.map_or("unknown", |version| if version == OLD { "old" } else { "other" });
        match &entry.process {
            Process::Namespace { id, .. } => format!("server {id} {version}"),
            Process::Brick { id, .. } => format!("brick {id} {version}"),
            Process::Mount { host, .. } => format!("mount {host} {version}"),
        }
    };
    versions.blockers(NEW).map(describe).collect()
}

async fn renew(mount: &Caller) -> Result<ClusterReply, Status> {
    mount.cluster(ClusterRequest::Renew { map: MapEpoch(0), open: None, query: None.into() }).await
}

impl RaftCluster {
    /// Three servers of the last release, of which the first `upgraded` have restarted with this one.
    async fn upgraded(upgraded: usize) -> Self {
        let mut cluster = RaftCluster::speaking(OLD, 3, |_| {}).await;
        for server in 0..upgraded {
            // Only a closed connection makes a brick dead, however slow the machine is.
            cluster.configs[server].brick_dead_after = Duration::from_secs(600);
            cluster.configs[server].brick_grace = Duration::from_secs(600);
            cluster.kill(server).await;
            cluster.start_speaking(server, NEW).await;
        }
        cluster
    }

    /// Sends a request to an upgraded leader.
    async fn upgrade(&self, request: UpgradeRequest) -> Versions {
        let is_new_leader = |entry: &ProcessVersion| {
            matches!(entry.process, Process::Namespace { leads: true, .. }) && entry.version == Some(NEW)
        };
        until("an upgraded server leads", async || {
            match self.admin.cluster(ClusterRequest::Upgrade(Added(request))).await {
                Ok(ClusterReply::Versions(Added(versions)))
                    if versions.processes.iter().any(is_new_leader) =>
                {
                    return Some(versions);
                }
                reply => assert!(matches!(reply, Ok(ClusterReply::Versions(_))), "{reply:?}"),
            }
            // A transfer that fails is repeated in the next round.
            let _ = self.admin.cluster(ClusterRequest::TransferLeadership { id: Self::id_of(0) }).await;
            None
        })
        .await
    }

    fn assert_is_old(&self) {
        for running in self.running.iter().flatten() {
            assert_eq!(running.map().version(), OLD);
        }
        assert!(self.configs.iter().all(|config| format_of(&config.dir) == OLD_FORMAT));
    }

    async fn await_new(&self) {
        let is_new = || self.running.iter().flatten().all(|running| running.map().version() == NEW);
        until("all servers have the new version", async || is_new().then_some(())).await;
        assert!(self.configs.iter().all(|config| format_of(&config.dir) == OLD_FORMAT + 1));
    }

    /// Checks that a finalization names exactly these processes, and changes nothing.
    async fn assert_blocked(&self, force: bool, mounts: &[&Caller], expected: &[&str]) {
        until(&format!("the finalization names {expected:?}"), async || {
            for mount in mounts {
                renew(mount).await.unwrap();
            }
            let versions = self.upgrade(UpgradeRequest::Finalize { force }).await;
            assert_eq!(versions.cluster, OLD, "{versions:?}");
            (blockers(&versions) == expected).then_some(())
        })
        .await;
        self.assert_is_old();
    }

    /// Adds a brick, which runs until the result is dropped.
    async fn brick(&self, id: u32, version: u16) -> JoinSet<()> {
        let caller = self.program(Role::Brick, id as u8, version);
        let handler = Typed::<BrickProtocol, _>::handler(Arc::new(FakeBrick::new(id)));
        let serving =
            caller.net.serve(&Endpoint::Memory(1 + u64::from(id)), Service::Brick, handler).await.unwrap();
        let brick = registration(id, 1, serving.endpoint());
        self.admin.cluster(ClusterRequest::AddBricks(vec![brick])).await.unwrap();
        let heartbeat = ClusterRequest::Heartbeat {
            brick: BrickId(id),
            boot: BootId(1),
            map: MapEpoch(0),
            fingerprint: None,
            report: BrickReport::default(),
        };
        let mut running = JoinSet::new();
        running.spawn(async move {
            let _serving = serving;
            loop {
                caller.cluster(heartbeat.clone()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        running
    }
}

/// Invariant 3 of `upgrade`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalization_names_old_processes_and_changes_nothing() {
    let mut cluster = RaftCluster::upgraded(2).await;
    cluster.assert_blocked(true, &[], &["server 3 old"]).await;
    cluster.kill(2).await;
    cluster.assert_blocked(true, &[], &["server 3 unknown"]).await;
    cluster.configs[2].brick_dead_after = cluster.configs[0].brick_dead_after;
    cluster.start_speaking(2, NEW).await;

    let (old_brick, _new_brick) = (cluster.brick(0, OLD).await, cluster.brick(1, NEW).await);
    cluster.assert_blocked(true, &[], &["brick 0 old"]).await;
    let (old, new) = (cluster.mount(10, OLD).await, cluster.mount(11, NEW).await);
    cluster.assert_blocked(true, &[&old, &new], &["brick 0 old", "mount host10 old"]).await;
    old.mkdir("not evicted").await.unwrap();
    // A dead brick is no obstacle.
    drop(old_brick);
    cluster.assert_blocked(false, &[&old, &new], &["mount host10 old"]).await;

    assert_eq!(cluster.upgrade(UpgradeRequest::Finalize { force: true }).await.cluster, NEW);
    cluster.await_new().await;
    new.mkdir("still mounted").await.unwrap();
    assert_eq!(blockers(&cluster.upgrade(UpgradeRequest::Status).await), [""; 0]);
    for server in 0..3 {
        let request = MetaRequest::Cluster(ClusterRequest::Servers);
        let reply = old.call_once(Endpoint::Memory(address(server)), 0, request).await;
        assert!(matches!(reply, Err(CallError::Net(NetError::Refused { .. }))), "{reply:?}");
    }

    assert_eq!(cluster.upgrade(UpgradeRequest::Finalize { force: true }).await.cluster, NEW);
    renew(&new).await.unwrap();
}

/// Invariant 4 of `upgrade`. The leader dies with the command in its log, before a follower has it on disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalization_is_repeated_after_the_leader_dies() {
    const FORCE: UpgradeRequest = UpgradeRequest::Finalize { force: true };
    let mut cluster = RaftCluster::upgraded(3).await;
    let mount = cluster.mount(10, NEW).await;
    cluster.await_replicated().await;
    let (leader, disks) = (cluster.leader().await, cluster.disks.clone());
    let mut stalled = Vec::new();
    for (_, disk) in disks.iter().enumerate().filter(|(server, _)| *server != leader) {
        stalled.push(disk.flushing.lock().await);
    }
    let admin = cluster.admin.clone();
    let first = tokio::spawn(async move { admin.cluster(ClusterRequest::Upgrade(Added(FORCE))).await });
    let is_logged = || cluster.configs.iter().any(|config| format_of(&config.dir) > OLD_FORMAT);
    until("the command is in a log", async || is_logged().then_some(())).await;
    first.abort();
    cluster.kill(leader).await;
    drop(stalled);
    cluster.start_speaking(leader, NEW).await;

    // The mount reaches the next leader after the repeated request does.
    cluster.leader().await;
    let late = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        renew(&mount).await
    };
    let (versions, renewed) = tokio::join!(cluster.upgrade(FORCE), late);
    assert_eq!(versions.cluster, NEW);
    renewed.unwrap();
    cluster.await_new().await;
    mount.mkdir("still mounted").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_server_keeps_the_version_of_the_cluster_that_it_joins() {
    let mut cluster = RaftCluster::speaking(OLD, 2, |_| {}).await;
    let second = cluster.running[1].take().unwrap();
    cluster.remove(1).await.unwrap();
    second.kill().await;
    std::fs::remove_dir_all(&cluster.configs[1].dir).unwrap();
    let id = 9;
    cluster.configs[1].server.as_mut().unwrap().id = id;
    cluster.start_speaking(1, NEW).await;
    let endpoint = cluster.configs[1].listen;
    assert_eq!(
        cluster.admin.cluster(ClusterRequest::AddServer { id, endpoint }).await,
        Ok(ClusterReply::Done)
    );
    until("the new server leads", async || {
        // A transfer that fails is repeated in the next round.
        let _ = cluster.admin.cluster(ClusterRequest::TransferLeadership { id }).await;
        (cluster.leader().await == 1).then_some(())
    })
    .await;
    cluster.mount(10, OLD).await.mkdir("dir").await.unwrap();
    cluster.assert_is_old();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_has_the_newest_version() {
    RaftCluster::new(2, |_| {}).await.await_new().await;
}

/// Invariant 2 of `context`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_command_is_not_proposed() {
    let mut cluster = RaftCluster::speaking(OLD, 1, |_| {}).await;
    cluster.mount(10, NEW).await.mkdir("dir").await.unwrap();
    cluster.kill(0).await;
    cluster.start_speaking(0, NEW).await;
    let mount = cluster.mount(10, NEW).await;
    let newer = ClusterRequest::Credentials(CredentialRequest::RevokeToken(Added(TokenHash([1; 32]))));
    assert_eq!(cluster.admin.cluster(newer.clone()).await, Err(Status::Malformed));
    mount.lookup("dir").await.unwrap();
    cluster.assert_is_old();

    assert_eq!(cluster.upgrade(UpgradeRequest::Finalize { force: false }).await.cluster, NEW);
    cluster.admin.cluster(newer).await.unwrap();
}

#[test]
fn snapshot_of_a_later_version_raises_the_format() {
    let [leader, follower] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut world, behind] = [&leader, &follower].map(|dir| {
        identity::claim(dir.path(), CLUSTER).unwrap();
        World::over_at(Arc::new(Db::open(dir.path()).unwrap()), OLD)
    });
    let snapshot = follower.path().join("snapshot");
    for (version, format) in [(OLD, OLD_FORMAT), (NEW, OLD_FORMAT + 1)] {
        world.op(Op::RaiseVersion(Added(version))).unwrap();
        world.machine.store().checkpoint(&snapshot).unwrap();
        behind.machine.store().replace(&snapshot).unwrap();
        assert_eq!([leader.path(), follower.path()].map(format_of), [format; 2]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_raises_an_older_cluster_before_it_serves() {
    for stored in wire::version::FORMAT_BASE..=OLD {
        let mut cluster = crate::cluster::Cluster::new(0, |_| {}).await;
        cluster.stop().await;
        let dir = cluster.config.dir.clone();
        std::fs::remove_dir_all(&dir).unwrap();
        identity::claim(&dir, CLUSTER).unwrap();
        let mut world = World::over_at(Arc::new(Db::open(&dir).unwrap()), stored);
        world.op(Op::AddBricks(vec![registration(0, 1, Endpoint::Memory(77))])).unwrap();
        drop(world);
        cluster.restart_stopped().await;
        assert_eq!(cluster.map().await.version(), OLD);
    }
}

//! A Raft cluster: what callers see while servers die, are partitioned, fill their disks and return.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use namespace::config::Timing;
use namespace::{Config, recover, start};
use tokio::time::{Instant, sleep};
use wire::brick::BrickProtocol;
use wire::fuzz::Random;
use wire::id::{BootId, BrickId, Ino, MapEpoch};
use wire::meta::*;
use wire::net::typed::Typed;
use wire::net::{Endpoint, Net, NetConfig, Role, Service};
use wire::status::{FsError, Status};

use crate::cluster::{FakeBrick, net, until};
use crate::harness::{CLUSTER, name, new, registration};

use crate::raft_harness::{Caller, Load, RaftCluster, address, node};
use crate::service_helpers::close;

/// The leader is killed repeatedly. Acknowledged mutations survive, each request is executed once, reads see all
/// acknowledged mutations, and the servers end with identical states.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_command_is_lost() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    for _ in 0..3 {
        load.await_more(50).await;
        let leader = servers.leader().await;
        servers.kill(leader).await;
        load.await_more(50).await;
        servers.start(leader).await;
    }
    load.await_more(50).await;
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// A killed leader restarts before another is elected. It may have sent entries that it had not yet stored, so it
/// must not continue in its old term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_needs_a_new_election() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    for _ in 0..6 {
        load.await_more(20).await;
        let leader = servers.leader().await;
        let term = servers.running[leader].as_ref().unwrap().raft().unwrap().term();
        servers.kill(leader).await;
        servers.start(leader).await;
        let next = servers.leader().await;
        let now = servers.running[next].as_ref().unwrap().raft().unwrap().term();
        assert!(now > term, "server {next} leads in term {now}, and server {leader} led in term {term}");
    }
    load.await_more(20).await;
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// Just before its restart, a server may have confirmed a leader's lease. It must not vote until that lease has
/// expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_server_delays_its_vote() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    for server in 0..3 {
        servers.kill(server).await;
    }
    let started = Instant::now();
    for server in 0..3 {
        servers.start(server).await;
    }
    servers.leader().await;
    let took = started.elapsed();
    assert!(took >= Timing::default().election_max, "a leader was elected after {took:?}");
}

/// A partitioned leader does not know that it has been replaced. It must not serve a stale read, at once or later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_serves_no_stale_read() {
    let servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    for _ in 0..2 {
        load.await_more(30).await;
        let leader = servers.leader().await;
        let reader = servers.caller(98).await;
        servers.isolate(leader, true);
        let progress = load.await_more(100);
        let stale_reads = async {
            loop {
                let newest = load.created.lock().unwrap().last().cloned().unwrap();
                let lookup = MetaRequest::Fs(FsRequest::Lookup { parent: Ino::ROOT, name: name(&newest) });
                let reply = reader.call_once(Endpoint::Memory(address(leader)), 0, lookup).await;
                let status = reply.err().and_then(|error| error.status());
                assert!(
                    !matches!(status, Some(Status::Fs(_))),
                    "{newest} was acknowledged, but its lookup gave {status:?}"
                );
            }
        };
        tokio::select! {
            () = progress => {}
            () = stale_reads => {}
        }
        let newest = load.created.lock().unwrap().last().cloned().unwrap();
        let caller = servers.caller(99).await;
        let lookup = MetaRequest::Fs(FsRequest::Lookup { parent: Ino::ROOT, name: name(&newest) });
        let reply = caller.call_once(Endpoint::Memory(address(leader)), 0, lookup).await;
        assert!(reply.is_err(), "a leader without a quorum answered {reply:?}");
        servers.isolate(leader, false);
    }
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// One RPC in ten loses its request or its reply. The others are delayed and reordered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_messages_lose_no_mutation() {
    let servers = RaftCluster::new(3, |_| {}).await;
    servers.links.lost.store(50, Ordering::SeqCst);
    let load = Load::start(&servers, 4).await;
    load.await_more(300).await;
    servers.links.lost.store(0, Ordering::SeqCst);
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// Under load, one server returns after the entries that it needs were purged, and a new server joins.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_catch_up_and_join_under_load() {
    let short_log = |timing: &mut Timing| {
        timing.snapshot_every = 100;
        timing.keep_entries = 20;
        timing.lag_entries = 100;
    };
    let mut servers = RaftCluster::new(3, short_log).await;
    let load = Load::start(&servers, 4).await;
    load.await_more(50).await;
    let down = (servers.leader().await + 1) % 3;
    let last_index = servers.running[down].as_ref().unwrap().raft().unwrap().progress().1;
    servers.kill(down).await;
    load.await_more(400).await;
    let leader = servers.leader().await;
    let raft = servers.running[leader].as_ref().unwrap().raft().unwrap().clone();
    until("the log is purged", async || (raft.progress().0 > last_index).then_some(())).await;
    drop(raft);
    servers.start(down).await;
    load.await_more(100).await;
    servers.await_caught_up(down).await;
    // A server that has lost its disk joins under a new id.
    let leader = servers.leader().await;
    let lost = (leader + 1) % 3;
    servers.kill(lost).await;
    std::fs::remove_dir_all(&servers.configs[lost].dir).unwrap();
    let remove = ClusterRequest::RemoveServer { id: 1 + lost as u64 };
    assert_eq!(servers.admin.cluster(remove).await, Ok(ClusterReply::Done));
    let own = servers.configs[lost].server.as_mut().unwrap();
    (own.id, own.founder) = (77, false);
    servers.start(lost).await;
    let add = ClusterRequest::AddServer { id: 77, endpoint: Endpoint::Memory(address(lost)) };
    assert_eq!(servers.admin.cluster(add).await, Ok(ClusterReply::Done));
    load.await_more(50).await;
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// A follower's disk fills up, and then the leader's. The other servers continue, and each one catches up once it has
/// space and is restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_stops_only_its_server() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    for leads in [false, true] {
        load.await_more(30).await;
        let leader = servers.leader().await;
        let full = if leads { leader } else { (leader + 1) % 3 };
        servers.disks[full].is_full.store(true, Ordering::SeqCst);
        load.await_more(100).await;
        servers.disks[full].is_full.store(false, Ordering::SeqCst);
        servers.kill(full).await;
        servers.start(full).await;
        servers.await_caught_up(full).await;
    }
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_servers_tolerate_two_failures() {
    let mut servers = RaftCluster::new(5, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    load.await_more(50).await;
    for _ in 0..2 {
        let leader = servers.leader().await;
        servers.kill(leader).await;
        load.await_more(50).await;
    }
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// Without a quorum, requests fail with `NoMajority`. The service resumes when the quorum returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_fail_without_a_quorum() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    caller.mkdir("before").await.unwrap();
    let leader = servers.leader().await;
    for other in (0..3).filter(|other| *other != leader) {
        servers.kill(other).await;
    }
    let to = Endpoint::Memory(address(leader));
    until("the last server knows that it has no quorum", async || {
        let lookup = MetaRequest::Fs(FsRequest::Lookup { parent: Ino::ROOT, name: name("before") });
        let reply = caller.call_once(to, 0, lookup).await.err().and_then(|error| error.status());
        (reply == Some(Status::NoMajority)).then_some(())
    })
    .await;
    let known = caller.call_once(to, 0, MetaRequest::Cluster(ClusterRequest::Servers)).await.unwrap();
    let MetaReply::Cluster(ClusterReply::Servers(known)) = known else { panic!("{known:?}") };
    assert_eq!(known.len(), 3);
    for other in (0..3).filter(|other| *other != leader) {
        servers.start(other).await;
    }
    caller.mkdir("after").await.unwrap();
    servers.stop_and_compare(&["before", "after"].map(str::to_owned).into()).await;
}

/// A leader without a quorum rejects renewals for longer than the session TTL. It must not expire sessions for that,
/// then or after the quorum returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_survive_the_loss_of_the_quorum() {
    const TTL: Duration = Duration::from_secs(6);
    let mut servers = RaftCluster::new(3, |_| {}).await;
    for server in 0..3 {
        servers.kill(server).await;
        // Sessions expire at their TTL, even if they block no other client.
        (servers.configs[server].session_ttl, servers.configs[server].session_retention) = (TTL, TTL);
        servers.start(server).await;
    }
    let caller = servers.caller(1).await;
    let leader = servers.leader().await;
    let renewal = ClusterRequest::Renew { map: MapEpoch(0), open: None, query: None.into() };
    for other in (0..3).filter(|other| *other != leader) {
        servers.kill(other).await;
    }
    let to = Endpoint::Memory(address(leader));
    let renew = async || caller.call_once(to, 0, MetaRequest::Cluster(renewal.clone())).await;
    until("the leader's lease has lapsed", async || renew().await.err()).await;
    let deadline = Instant::now() + TTL * 2;
    until("renewals have failed for twice the TTL", async || {
        assert!(renew().await.is_err());
        (Instant::now() > deadline).then_some(())
    })
    .await;
    assert_eq!(servers.running[leader].as_ref().unwrap().metrics().sessions_expired, 0);
    servers.start((leader + 1) % 3).await;
    assert!(matches!(caller.cluster(renewal).await, Ok(ClusterReply::Renewed { .. })));
}

/// A brick's process ends with two servers, so the leader's verdict on it waits for the quorum. The other brick's
/// heartbeats are rejected meanwhile, and that must not count against it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bricks_survive_the_loss_of_the_quorum() {
    const DEAD_AFTER: Duration = Duration::from_secs(8);
    let mut servers = RaftCluster::new(3, |_| {}).await;
    for server in 0..3 {
        servers.kill(server).await;
        servers.configs[server].brick_dead_after = DEAD_AFTER;
        servers.start(server).await;
    }
    let heartbeat = |brick| ClusterRequest::Heartbeat {
        brick: BrickId(brick),
        boot: BootId(1),
        map: MapEpoch(0),
        fingerprint: None,
        report: BrickReport::default(),
    };
    let mut processes = Vec::new();
    for brick in 0..2 {
        let handler = Typed::<BrickProtocol, _>::handler(Arc::new(FakeBrick::new(brick)));
        let net = net(&servers.authority, &servers.hub, Role::Brick, 8 + brick as u8);
        let serving = net.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
        let caller = servers.program(Role::Admin, 20 + brick as u8, wire::version::PROTOCOL_VERSION);
        let added = ClusterRequest::AddBricks(vec![registration(brick, 1, serving.endpoint())]);
        caller.cluster(added).await.unwrap();
        caller.cluster(heartbeat(brick)).await.unwrap();
        processes.push((net, serving, caller));
    }
    let leader = servers.leader().await;
    for other in (0..3).filter(|other| *other != leader) {
        servers.kill(other).await;
    }
    drop(processes.pop());
    sleep(DEAD_AFTER + Duration::from_secs(1)).await;
    servers.start((leader + 1) % 3).await;
    let is_alive = async |brick| match servers.admin.cluster(ClusterRequest::Status).await {
        Ok(ClusterReply::Status(status)) => status.map.is_alive(BrickId(brick)),
        other => panic!("{other:?}"),
    };
    until("the ended brick is dead", async || (!is_alive(1).await).then_some(())).await;
    // Several checks of the deadlines.
    sleep(Duration::from_millis(500)).await;
    assert!(is_alive(0).await);
}

/// The last of three servers, leader or not, answers only requests that explicitly allow stale data. It stops
/// answering them when the quorum returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_a_quorum_serves_only_stale_reads() {
    for was_leader in [true, false] {
        let mut servers = RaftCluster::new(3, |_| {}).await;
        let caller = servers.caller(1).await;
        caller.mkdir("before").await.unwrap();
        servers.await_replicated().await;
        let leader = servers.leader().await;
        let survivor = if was_leader { leader } else { (leader + 1) % 3 };
        let to = Endpoint::Memory(address(survivor));
        let lookup = FsRequest::Lookup { parent: Ino::ROOT, name: name("before") };
        let rejection = async |request: MetaRequest| {
            let reply = caller.call_once(to, 0, request).await;
            reply.err().and_then(|error| error.status())
        };
        let stale_read = || MetaRequest::StaleRead(lookup.clone());
        assert_eq!(rejection(stale_read()).await, Some(Status::NotLeader(None)), "the server has a quorum");
        for other in (0..3).filter(|other| *other != survivor) {
            servers.kill(other).await;
        }
        until("the server answers a stale read", async || {
            let reply = caller.call_once(to, 0, stale_read()).await;
            matches!(reply, Ok(MetaReply::Fs(FsReply::Attr(_)))).then_some(())
        })
        .await;
        let quorum_status = MetaRequest::Cluster(ClusterRequest::QuorumStatus { map: MapEpoch(0) });
        let reply = caller.call_once(to, 0, quorum_status).await;
        let Ok(MetaReply::Cluster(ClusterReply::QuorumStatus { partitioned: Some(_), .. })) = reply else {
            panic!("{reply:?}")
        };
        assert!(
            caller.call_once(to, 0, MetaRequest::Fs(lookup.clone())).await.is_err(),
            "the server answered a normal read"
        );
        let notice = MetaRequest::Fs(close(Ino::ROOT, Access::Read));
        assert!(caller.call_once(to, 0, notice).await.is_err(), "the server accepted a batch of notices");
        let change = FsRequest::Mkdir { parent: Ino::ROOT, name: name("d"), new: new(0o755) };
        assert_eq!(rejection(MetaRequest::StaleRead(change)).await, Some(Status::Malformed));
        for other in (0..3).filter(|other| *other != survivor) {
            servers.start(other).await;
        }
        caller.mkdir("after").await.unwrap();
        until("the server rejects stale reads again", async || {
            (rejection(stale_read()).await == Some(Status::NotLeader(None))).then_some(())
        })
        .await;
        servers.stop_and_compare(&["before", "after"].map(str::to_owned).into()).await;
    }
}

/// After two of three servers are lost, recovery turns the third into a cluster of one. It has every acknowledged
/// mutation, accepts new ones, and can grow again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_server_is_recovered_as_a_cluster() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    load.await_more(100).await;
    let mut created = load.finish().await;
    servers.await_replicated().await;
    for server in 0..3 {
        servers.kill(server).await;
    }
    // Recover a server that joined later, and so got its state from a snapshot.
    let config = &mut servers.configs[1];
    recover(config, CLUSTER).await.unwrap();
    assert_eq!(recover(config, CLUSTER).await.unwrap(), 0, "a second recovery changes nothing");
    let own = config.server.as_mut().unwrap();
    (own.id, own.founder) = (50, true);
    servers.start(1).await;
    let caller = servers.caller(1).await;
    for name in &created {
        assert!(caller.lookup(name).await.is_ok(), "{name} is lost");
    }
    caller.mkdir("after").await.unwrap();
    created.insert("after".to_owned());
    std::fs::remove_dir_all(&servers.configs[2].dir).unwrap();
    servers.configs[2].server.as_mut().unwrap().id = 51;
    servers.start(2).await;
    let add = ClusterRequest::AddServer { id: 51, endpoint: Endpoint::Memory(address(2)) };
    assert_eq!(servers.admin.cluster(add).await, Ok(ClusterReply::Done));
    servers.stop_and_compare(&created).await;
}

/// A single server is killed. It recovers every acknowledged mutation, and a retried request gets its first reply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_server_recovers_its_state() {
    let mut servers = RaftCluster::new(1, |_| {}).await;
    let caller = servers.caller(1).await;
    let mkdir = |text: &str| {
        MetaRequest::Fs(FsRequest::Mkdir { parent: Ino::ROOT, name: name(text), new: new(0o755) })
    };
    let mut created = BTreeSet::new();
    for round in 0..3 {
        let first = caller.call(1000 + round, mkdir(&format!("d{round}"))).await.unwrap();
        created.insert(format!("d{round}"));
        servers.kill(0).await;
        servers.start(0).await;
        assert_eq!(caller.call(1000 + round, mkdir(&format!("d{round}"))).await.unwrap(), first);
    }
    assert_eq!(caller.mkdir("d0").await, Err(Status::Fs(FsError::Exists)));
    servers.stop_and_compare(&created).await;
}

/// A request that is retried after its leader died gets its first reply from the new leader, although a new request
/// would succeed again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_gets_its_first_reply_from_every_leader() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let (caller, other) = (servers.caller(1).await, servers.caller(2).await);
    let mkdir = MetaRequest::Fs(FsRequest::Mkdir { parent: Ino::ROOT, name: name("new"), new: new(0o755) });
    let first = caller.call(1000, mkdir.clone()).await.unwrap();
    let rename = FsRequest::Rename {
        parent: Ino::ROOT,
        name: name("new"),
        new_parent: Ino::ROOT,
        new_name: name("renamed"),
        mode: RenameMode::Replace,
        checked: Default::default(),
    };
    other.fs(rename).await.unwrap();
    for _ in 0..3 {
        let leader = servers.leader().await;
        servers.kill(leader).await;
        assert_eq!(caller.call(1000, mkdir.clone()).await.unwrap(), first);
        servers.start(leader).await;
        servers.await_caught_up(leader).await;
    }
    assert_eq!(caller.lookup("new").await, Err(Status::Fs(FsError::NotFound)));
    servers.stop_and_compare(&["renamed".to_owned()].into()).await;
}

/// A server refuses to start on another server's log. A standalone server refuses a directory that has a Raft log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_of_another_server_is_rejected() {
    let mut servers = RaftCluster::new(1, |_| {}).await;
    servers.caller(1).await.mkdir("d").await.unwrap();
    servers.running[0].take().unwrap().stop().await;
    let net = || {
        let credential = servers.authority.issue(Role::Namespace, node(0)).unwrap();
        Net::new(&credential, servers.hub.clone(), NetConfig::default()).unwrap()
    };
    let mut config = servers.configs[0].clone();
    config.server.as_mut().unwrap().id = 5;
    let rejected = start(config, net()).await.err().unwrap().to_string();
    assert!(rejected.contains("the log of server 0000000000000001"), "{rejected}");
    let standalone = Config { server: None, ..servers.configs[0].clone() };
    let rejected = start(standalone, net()).await.err().unwrap().to_string();
    assert!(rejected.contains("belongs to a replicated namespace"), "{rejected}");
    assert!(servers.dir.path().join("0/log").exists());
}

/// No caller sees an error while the leadership is transferred.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_under_load() {
    let servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 4).await;
    for _ in 0..3 {
        load.await_more(30).await;
        let next = (servers.leader().await + 1) % 3;
        let lead = ClusterRequest::TransferLeadership { id: 1 + next as u64 };
        assert_eq!(servers.admin.cluster(lead).await, Ok(ClusterReply::Done));
        until("the chosen server leads", async || servers.running[next].as_ref()?.leads().then_some(()))
            .await;
    }
    let created = load.finish().await;
    servers.stop_and_compare(&created).await;
}

/// A new leader has received no heartbeat yet, so it gives bricks and sessions a full timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_declares_no_brick_dead() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let endpoints: Vec<_> = servers.configs.iter().map(|config| config.listen).collect();
    let brick = Arc::new(Caller::new(&servers.authority, &servers.hub, Role::Brick, 9, endpoints));
    let registrations =
        (0..2).map(|id| registration(id, 1, Endpoint::Memory(9000 + u64::from(id)))).collect();
    servers.admin.cluster(ClusterRequest::AddBricks(registrations)).await.unwrap();
    let heartbeats = tokio::spawn(async move {
        loop {
            for id in 0..2 {
                let heartbeat = ClusterRequest::Heartbeat {
                    brick: BrickId(id),
                    boot: BootId(1),
                    map: MapEpoch(0),
                    fingerprint: None,
                    report: BrickReport::default(),
                };
                assert_eq!(
                    brick
                        .cluster(heartbeat)
                        .await
                        .map(|reply| matches!(reply, ClusterReply::Heartbeat { register: false, .. })),
                    Ok(true)
                );
            }
            sleep(Duration::from_millis(200)).await;
        }
    });
    let caller = servers.caller(1).await;
    let map = async |servers: &RaftCluster| match servers
        .admin
        .cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 })
        .await
    {
        Ok(ClusterReply::Map(map)) => map,
        other => panic!("{other:?}"),
    };
    let before = map(&servers).await;
    for _ in 0..2 {
        let leader = servers.leader().await;
        servers.kill(leader).await;
        caller.mkdir(&format!("after {leader}")).await.unwrap();
        let until = Instant::now() + Duration::from_secs(4);
        // This is longer than the heartbeat timeout.
        while Instant::now() < until {
            let now = map(&servers).await;
            assert!(now.bricks.values().all(|brick| brick.alive), "a brick was declared dead");
            sleep(Duration::from_millis(100)).await;
        }
        servers.start(leader).await;
        servers.await_caught_up(leader).await;
    }
    let after = map(&servers).await;
    assert_eq!((after.bricks, after.chains), (before.bricks, before.chains));
    assert!(
        after.inodes_below > before.inodes_below,
        "each leader term skips inode numbers, in case the state was rolled back"
    );
    assert!(!heartbeats.is_finished());
    heartbeats.abort();
    assert!(caller.lookup("after 9").await.is_err());
}

/// A brick sends a heartbeat while the command that declares it dead is being flushed. A normal reply would let it
/// serve reads while its chains continue without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_is_busy_while_a_brick_death_is_committed() {
    let servers = RaftCluster::new(1, |_| {}).await;
    let handler = Typed::<BrickProtocol, _>::handler(Arc::new(FakeBrick::new(0)));
    let brick = net(&servers.authority, &servers.hub, Role::Brick, 9);
    let serving = brick.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
    let brick = registration(0, 1, serving.endpoint());
    let (map, report) = (MapEpoch(0), BrickReport::default());
    let heartbeat =
        ClusterRequest::Heartbeat { brick: brick.brick, boot: brick.boot, map, fingerprint: None, report };
    servers.admin.cluster(ClusterRequest::AddBricks(vec![brick.clone()])).await.unwrap();
    servers.admin.cluster(heartbeat.clone()).await.unwrap();

    let flushes = servers.disks[0].flushing.lock().await;
    until("the brick is declared dead", async || {
        (servers.running[0].as_ref()?.metrics().bricks_died > 0).then_some(())
    })
    .await;
    for request in [
        heartbeat.clone(),
        ClusterRequest::Register { brick, incarnations: Vec::new(), seen: None, records: 0 },
    ] {
        let answer =
            servers.admin.call_once(Endpoint::Memory(address(0)), 0, MetaRequest::Cluster(request)).await;
        assert_eq!(answer.unwrap_err().status(), Some(Status::Busy));
    }
    drop(flushes);
    assert!(matches!(
        servers.admin.cluster(heartbeat).await,
        Ok(ClusterReply::Heartbeat { register: true, .. })
    ));
}

/// A rolled-back disk is force-admitted under another leader. When the first leader returns, it must not apply the
/// high-water mark from its earlier term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reelected_leader_forgets_old_high_water_marks() {
    let servers = RaftCluster::new(3, |_| {}).await;
    let handler = Typed::<BrickProtocol, _>::handler(Arc::new(FakeBrick::new(0)));
    let brick = net(&servers.authority, &servers.hub, Role::Brick, 9);
    let serving = brick.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
    let send = async |request| servers.admin.cluster(request).await.unwrap();
    let register = async |boot, records| {
        let brick = registration(0, boot, serving.endpoint());
        send(ClusterRequest::Register { brick, incarnations: Vec::new(), seen: None, records }).await
    };
    let stopping = |boot| ClusterRequest::BrickStopping { brick: BrickId(0), boot: BootId(boot) };
    let lead = async |server: usize| {
        send(ClusterRequest::TransferLeadership { id: RaftCluster::id_of(server) }).await;
        until("the chosen server leads", async || servers.running[server].as_ref()?.leads().then_some(()))
            .await;
    };
    let first = servers.leader().await;
    send(ClusterRequest::AddBricks(vec![registration(0, 1, serving.endpoint())])).await;
    let report = BrickReport { records: 100, ..BrickReport::default() };
    let (brick, boot, map) = (BrickId(0), BootId(1), MapEpoch(0));
    send(ClusterRequest::Heartbeat { brick, boot, map, fingerprint: None, report }).await;
    send(stopping(1)).await;

    lead((first + 1) % 3).await;
    send(ClusterRequest::ForceAdmit(BrickId(0))).await;
    register(2, 60).await;
    send(stopping(2)).await;
    lead(first).await;
    register(3, 70).await;
}

/// A block of the leader's database is corrupt. The leader stops when it reads the block, and the caller gets the
/// right reply from the next leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_a_corrupt_block_stops_leading() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    // The names are many and long, so that the middle one shares no block with the records that a start reads.
    let names: Vec<String> = (0..100).map(|n| format!("{n:03}{}", letters(n))).collect();
    for name in &names {
        caller.mkdir(name).await.unwrap();
    }
    let damaged = servers.leader().await;
    servers.running[damaged].take().unwrap().stop().await;
    corrupt(&servers.configs[damaged].dir, &names[50].as_bytes()[100..]);
    servers.start(damaged).await;
    servers.await_caught_up(damaged).await;
    let lead = ClusterRequest::TransferLeadership { id: RaftCluster::id_of(damaged) };
    assert_eq!(servers.admin.cluster(lead).await, Ok(ClusterReply::Done));
    until("the damaged server leads", async || servers.running[damaged].as_ref()?.leads().then_some(()))
        .await;
    assert!(matches!(caller.lookup(&names[50]).await, Ok(FsReply::Attr(_))));
    assert_ne!(servers.leader().await, damaged);
    caller.mkdir("after").await.unwrap();
    until("the damaged server is reported down", async || servers.downtime(damaged).await).await;
}

/// Pseudo-random letters, which the database's compression leaves as they are.
fn letters(seed: u64) -> String {
    let mut random = Random(seed);
    (0..200).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
}

/// Flips a bit of `text` in one of the database's table files.
fn corrupt(dir: &Path, text: &[u8]) {
    let db = namespace::store::db::current_dir(dir).unwrap();
    let tables = std::fs::read_dir(db).unwrap().map(|entry| entry.unwrap().path());
    for table in tables.filter(|path| path.extension().is_some_and(|end| end == "sst")) {
        let mut bytes = std::fs::read(&table).unwrap();
        if let Some(at) = bytes.windows(8).position(|window| *window == text[..8]) {
            bytes[at] ^= 1;
            std::fs::write(&table, bytes).unwrap();
            return;
        }
    }
    panic!("no table file contains the text");
}

/// Every server also purges its log by size, so a few large entries are enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_purged_by_size() {
    let servers = RaftCluster::new(3, |timing| timing.max_log_bytes = 1 << 20).await;
    let caller = servers.caller(1).await;
    for round in 0..100 {
        let (name, value) = ("user.large".into(), vec![round; 60_000].into());
        caller
            .fs(FsRequest::SetXattr {
                ino: Ino::ROOT,
                name,
                value,
                mode: XattrMode::Any,
                checked: None.into(),
            })
            .await
            .unwrap();
    }
    servers.await_replicated().await;
    for running in servers.running.iter().flatten() {
        until("at most 1 MiB of the log is left", async || {
            let (purged, last, _) = running.raft()?.progress();
            (last? - purged? < 20).then_some(())
        })
        .await;
    }
    servers.stop_and_compare(&BTreeSet::new()).await;
}

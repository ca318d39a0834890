//! How the service treats bricks that are unresponsive, unreachable, restarted or rolled back.

use std::sync::atomic::Ordering;
use std::time::Duration;

use namespace::Config;
use wire::id::{BootId, BrickId, MapEpoch};
use wire::map::{Chain, ClusterMap, ReplicaState};
use wire::meta::*;
use wire::status::Status;

use crate::cluster::{Cluster, LONG, until};

/// A brick sends heartbeats but is unreachable. Other replicas take over its chains, then it is marked dead, and it
/// is admitted again only once it is reachable. A leader that reaches no brick marks none dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_brick_is_evicted_until_it_is_reachable() {
    let quick = |config: &mut Config| config.probe_suspects_every = Duration::from_millis(50);
    let cluster = Cluster::new(3, quick).await;
    let first = BrickId(0);
    let suspect = async |brick: BrickId| {
        let suspect = ClusterRequest::Suspect { brick, boot: BootId(1) };
        assert_eq!(cluster.request(suspect).await, Ok(ClusterReply::Done));
    };
    let serves =
        |map: &ClusterMap| map.chains_of(first).any(|c| c.state_of(first) == Some(ReplicaState::Serving));
    let until_unreachable = async |number: usize| {
        until("the expected number of bricks is unreachable", async || {
            (cluster.status().await.unreachable_ms.len() == number).then_some(())
        })
        .await;
    };
    for brick in &cluster.bricks {
        brick.reachable.send_replace(false);
    }
    for brick in 0..3 {
        suspect(BrickId(brick)).await;
    }
    until_unreachable(3).await;
    assert!(cluster.map().await.chains.values().all(|chain| chain.serving().count() == 2));
    cluster.bricks[2].reachable.send_replace(true);
    cluster.bricks[1].reachable.send_replace(true);
    let marked_dead = async || {
        let map = cluster.map().await;
        assert!(map.bricks[&first].alive || !serves(&map));
        for other in [BrickId(1), BrickId(2)] {
            let leaves = |chain: &Chain| chain.state_of(other) == Some(ReplicaState::Leaving);
            assert!(map.bricks[&other].alive && !map.chains_of(other).any(leaves), "{map:?}");
        }
        (!map.bricks[&first].alive).then_some(map)
    };
    let map = until("the brick is marked dead", marked_dead).await;
    assert!(map.chains.values().all(|chain| chain.head().is_some()), "{map:?}");
    assert_eq!(cluster.reboot(0, 1).await, Err(Status::Unreached));
    cluster.bricks[0].reachable.send_replace(true);
    assert!(matches!(cluster.reboot(0, 1).await, Ok(ClusterReply::Map(_))));
    cluster.assert_consistent().await;
}

/// A brick without heartbeats is marked dead. On its return it performs its pending truncations, and then resyncs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_brick_is_dead_until_it_registers() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let file = client.file("f", 10_000).await;
    cluster.bricks[0].sends_heartbeats.store(false, Ordering::SeqCst);
    let dead = async || {
        let map = cluster.map().await;
        (!map.bricks[&BrickId(0)].alive).then_some(map)
    };
    let map = until("the unresponsive brick is dead", dead).await;
    let state = |map: &wire::map::ClusterMap| map.chains.values().next().unwrap().state_of(BrickId(0));
    assert_eq!(state(&map), Some(ReplicaState::Offline));
    client.set_size(file, 10).await.unwrap();
    cluster.bricks[0].sends_heartbeats.store(true, Ordering::SeqCst);
    cluster.reboot(0, 2).await.unwrap();
    let syncing = async || (state(&cluster.map().await) == Some(ReplicaState::Syncing)).then_some(());
    until("the brick is syncing", syncing).await;
    assert!(cluster.truncated_by(file, 10).contains(&0));
    let chain = cluster.map().await.chains.values().next().unwrap().clone();
    let done = ClusterRequest::SyncDone { chain: chain.id, epoch: chain.epoch, brick: BrickId(0) };
    let Ok(ClusterReply::Map(map)) = cluster.request(done).await else { panic!("no map") };
    assert_eq!(state(&map), Some(ReplicaState::Serving));
    cluster.assert_consistent().await;
}

/// A brick that restarts alone resyncs from the one that kept running. If both restart, both keep serving.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lone_restart_resyncs_and_joint_restart_does_not() {
    let cluster = Cluster::new(2, |_| {}).await;
    let (a, b) = tokio::join!(cluster.reboot(0, 2), cluster.reboot(1, 2));
    assert!(a.is_ok() && b.is_ok());
    let map = cluster.map().await;
    assert!(map.chains.values().all(|c| c.serving().count() == 2), "{map:?}");
    let both_acknowledged =
        async || cluster.bricks.iter().all(|b| b.acknowledged_boot.load(Ordering::SeqCst) == 2).then_some(());
    until("both new incarnations have sent a heartbeat", both_acknowledged).await;
    cluster.reboot(0, 3).await.unwrap();
    let map = cluster.map().await;
    for chain in map.chains.values() {
        assert_eq!(chain.state_of(BrickId(0)), Some(ReplicaState::Syncing));
        assert_eq!(chain.state_of(BrickId(1)), Some(ReplicaState::Serving));
    }
    // The leader asks an unknown incarnation to register.
    cluster.bricks[1].sends_heartbeats.store(false, Ordering::SeqCst);
    let boot = wire::id::BootId(9);
    let (brick, map, report) = (BrickId(1), MapEpoch(0), BrickReport::default());
    let reply =
        cluster.request(ClusterRequest::Heartbeat { brick, boot, map, fingerprint: None, report }).await;
    assert!(matches!(reply, Ok(ClusterReply::Heartbeat { register: true, .. })));
}

/// A disk whose history lacks the last incarnation was rolled back. A disk that reports no history is admitted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_without_the_last_incarnation_is_rejected() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    assert_eq!(cluster.reboot_with_history(0, 7, &[5, 6, 7]).await, Err(Status::SetBack));
    assert!(cluster.reboot_with_history(0, 2, &[1, 2]).await.is_ok());
    assert_eq!(
        cluster.reboot_with_history(0, 3, &[1, 3]).await,
        Err(Status::SetBack),
        "the last incarnation is now 2"
    );
    cluster.restart().await;
    assert_eq!(cluster.reboot_with_history(0, 4, &[1, 4]).await, Err(Status::SetBack));
    assert!(cluster.reboot_with_history(0, 5, &[]).await.is_ok());
    assert!(cluster.reboot_with_history(0, 6, &[2, 5, 6]).await.is_ok());
    cluster.stop().await;
}

/// After a start, the leader awaits a first heartbeat from each brick that the map lists as alive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bricks_are_awaited_until_their_first_heartbeat() {
    // With the long grace period, no brick is declared dead during the test.
    let mut cluster = Cluster::new(2, |config| config.brick_grace = LONG * 2).await;
    until("both bricks have sent a heartbeat", async || {
        cluster.status().await.awaiting_heartbeat.is_empty().then_some(())
    })
    .await;
    for brick in &cluster.bricks {
        brick.sends_heartbeats.store(false, Ordering::SeqCst);
    }
    cluster.restart().await;
    let status = cluster.status().await;
    assert!(status.map.bricks.values().all(|brick| brick.alive));
    assert_eq!(status.awaiting_heartbeat.iter().map(|brick| brick.0).collect::<Vec<_>>(), [0, 1]);
    cluster.bricks[1].sends_heartbeats.store(true, Ordering::SeqCst);
    until("one brick has sent a heartbeat", async || {
        let awaited = cluster.status().await.awaiting_heartbeat;
        (awaited.len() == 1 && awaited.contains(&BrickId(0))).then_some(())
    })
    .await;
}

/// If one brick stays down when the whole cluster restarts, the other one serves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brick_missing_after_a_restart_is_not_awaited() {
    for missing in 0..2 {
        let mut cluster = Cluster::new(2, |config| {
            config.brick_grace = Duration::from_secs(1);
            config.brick_dead_after = Duration::from_secs(1);
        })
        .await;
        for brick in &cluster.bricks {
            brick.sends_heartbeats.store(false, Ordering::SeqCst);
        }
        cluster.restart().await;
        let present = 1 - missing;
        cluster.bricks[present as usize].sends_heartbeats.store(true, Ordering::SeqCst);
        cluster.reboot(present, 2).await.unwrap();
        let map = cluster.map().await;
        for chain in map.chains.values() {
            assert_eq!(chain.state_of(BrickId(present)), Some(ReplicaState::Serving));
            assert_eq!(chain.state_of(BrickId(missing)), Some(ReplicaState::Offline));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brick_with_a_failed_disk_is_dead_at_once() {
    let cluster = Cluster::new(2, |config| config.brick_dead_after = LONG).await;
    cluster.bricks[0].sends_heartbeats.store(false, Ordering::SeqCst);
    let report = BrickReport { failed: Some("reading: bad checksum".to_owned()), ..BrickReport::default() };
    let (brick, boot, map) = (BrickId(0), wire::id::BootId(1), MapEpoch(0));
    for _ in 0..2 {
        let report = report.clone();
        let reply =
            cluster.request(ClusterRequest::Heartbeat { brick, boot, map, fingerprint: None, report }).await;
        assert!(matches!(reply, Ok(ClusterReply::Heartbeat { register: false, .. })));
    }
    assert!(!cluster.map().await.bricks[&brick].alive);
    let Ok(ClusterReply::Status(status)) = cluster.request(ClusterRequest::Status).await else {
        panic!("no status")
    };
    // The status may also list the other brick by now.
    let listed = status.bricks.iter().find(|(of, _)| *of == brick);
    assert_eq!(listed, Some(&(brick, report)), "the status shows the reason");
}

//! A Raft cluster on a site's hardware: disks that are slow or hang, long links, and servers that need long to catch up.

use std::collections::BTreeSet;
use std::time::Duration;

use namespace::config::Timing;

use crate::cluster::until;
use crate::raft_harness::{Load, RaftCluster, address};

fn short_log(timing: &mut Timing) {
    timing.snapshot_every = 100;
    timing.keep_entries = 20;
}

/// The indexes of a server's last purged entry and of its last entry.
fn log_of(servers: &RaftCluster, server: usize) -> (Option<u64>, Option<u64>) {
    let (purged, last, _) = servers.running[server].as_ref().unwrap().raft().unwrap().progress();
    (purged, last)
}

/// The name of a server's database, which changes with each snapshot that it installs.
fn database_of(servers: &RaftCluster, server: usize) -> String {
    std::fs::read_to_string(servers.configs[server].dir.join("CURRENT-DB")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_hung_disk_is_replaced() {
    let servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    let hung = servers.leader().await;
    let flushes = servers.disks[hung].flushing.lock().await;
    caller.mkdir("during").await.unwrap();
    let leads = |server: usize| servers.running[server].as_ref().unwrap().leads();
    let next =
        until("another server leads", async || (0..3).find(|server| *server != hung && leads(*server))).await;
    until("the leader knows why", async || {
        let listed = servers.servers_listed_by(next).await;
        let disk = listed.iter().find(|server| server.id == RaftCluster::id_of(hung))?.disk.0?;
        (disk.hung_ms > 0).then_some(())
    })
    .await;
    caller.mkdir("after").await.unwrap();
    drop(flushes);
    until("the former leader follows", async || (!leads(hung)).then_some(())).await;
    servers.stop_and_compare(&BTreeSet::from(["during".to_owned(), "after".to_owned()])).await;
}

/// Each flush outlasts the election timeout. The first election needs the vote of every remaining server. In the second,
/// two followers could elect each other while the winner still stores its vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_with_slow_disks_elect_a_leader() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    for disk in &servers.disks {
        *disk.sync_delay.lock().unwrap() = Duration::from_millis(800);
    }
    let first = servers.leader().await;
    servers.kill(first).await;
    caller.mkdir("of-two").await.unwrap();
    for server in (0..3).filter(|server| *server != first) {
        servers.kill(server).await;
    }
    for server in 0..3 {
        servers.start(server).await;
    }
    caller.mkdir("of-three").await.unwrap();
    servers.stop_and_compare(&BTreeSet::from(["of-two".to_owned(), "of-three".to_owned()])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_work_and_elect_a_leader_150_ms_apart() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    let far = (0..3).map(|server| (address(server), Duration::from_millis(150)));
    servers.links.round_trips.lock().unwrap().extend(far);
    // Each read needs a reply to a heartbeat, because no entry is sent.
    for _ in 0..3 {
        servers.admin.cluster(wire::meta::ClusterRequest::Status).await.unwrap();
    }
    caller.mkdir("first").await.unwrap();
    servers.kill(servers.leader().await).await;
    caller.mkdir("second").await.unwrap();
    caller.lookup("first").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_server_catches_up_from_the_log() {
    let mut servers = RaftCluster::new(3, short_log).await;
    let leader = servers.leader().await;
    let down = if leader == 2 { 1 } else { 2 };
    let load = Load::start(&servers, 4).await;
    load.await_more(200).await;
    let database = database_of(&servers, down);
    servers.kill(down).await;
    let missed_from = log_of(&servers, leader).1;
    load.await_more(500).await;
    let other = 3 - leader - down;
    until("a follower has purged those entries", async || {
        (log_of(&servers, other).0 > missed_from).then_some(())
    })
    .await;
    assert!(log_of(&servers, leader).0 <= missed_from);
    servers.start(down).await;
    let created = load.finish().await;
    servers.await_caught_up(down).await;
    assert_eq!(database_of(&servers, down), database);
    until("the leader has purged them", async || (log_of(&servers, leader).0 > missed_from).then_some(()))
        .await;
    servers.stop_and_compare(&created).await;
}

/// The transfer takes a second for each file, and the cluster commits far more than the leader keeps for a follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_in_transit_pins_the_log() {
    let mut servers = RaftCluster::new(3, |timing| {
        short_log(timing);
        timing.lag_entries = 50;
    })
    .await;
    let leader = servers.leader().await;
    let late = if leader == 2 { 1 } else { 2 };
    let load = Load::start(&servers, 4).await;
    // The snapshot with which the server joined pins the log until a compaction has seen it catch up.
    let joined_at = log_of(&servers, leader).1;
    until("the leader has compacted its log", async || {
        (log_of(&servers, leader).0 > joined_at).then_some(())
    })
    .await;
    servers.kill(late).await;
    let missed_from = log_of(&servers, leader).1;
    until("the leader has purged those entries", async || {
        (log_of(&servers, leader).0 > missed_from).then_some(())
    })
    .await;
    assert_eq!(database_of(&servers, late), "db-1");
    servers.links.round_trips.lock().unwrap().insert(address(late), Duration::from_secs(1));
    servers.start(late).await;
    load.await_more(1000).await;
    until("a snapshot is installed", async || (database_of(&servers, late) == "db-2").then_some(())).await;
    servers.links.round_trips.lock().unwrap().clear();
    let created = load.finish().await;
    servers.await_caught_up(late).await;
    assert_eq!(database_of(&servers, late), "db-2", "a second snapshot was installed");
    servers.stop_and_compare(&created).await;
}

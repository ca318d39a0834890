//! Changes of the set of servers, and reports of servers that are down. No change may lose the quorum.

use namespace::log::Log;
use tokio::time::timeout;
use wire::meta::*;

use crate::cluster::until;

use crate::raft_harness::{LONG, Load, RaftCluster};

/// The leader reports how long an unresponsive server has been down, even if it never heard from it. The report ends
/// when the server returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_server_is_reported_down() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    let leader = servers.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    assert!(servers.servers_listed_by(leader).await.iter().all(|server| server.down.is_none()));
    servers.kill(dead).await;
    let downtime = until("the server is reported down", async || servers.downtime(dead).await).await;
    assert!(downtime.ms >= 3000 && !downtime.at_least, "{downtime:?}");
    let listed = servers.servers_listed_by(leader).await;
    let down = listed.iter().filter(|server| server.down.is_some());
    assert_eq!(down.map(|server| server.id).collect::<Vec<_>>(), [RaftCluster::id_of(dead)]);
    let Ok(ClusterReply::Status(status)) = servers.admin.cluster(ClusterRequest::Status).await else {
        panic!("no status")
    };
    assert!(status.servers.iter().any(|server| server.down.is_some()), "{:?}", status.servers);
    // The next leader has never heard from the dead server.
    let lead = ClusterRequest::TransferLeadership { id: RaftCluster::id_of(other) };
    assert_eq!(servers.admin.cluster(lead).await, Ok(ClusterReply::Done));
    until("the other server leads", async || servers.running[other].as_ref()?.leads().then_some(())).await;
    let downtime = until("the server is reported down", async || servers.downtime(dead).await).await;
    assert!(downtime.at_least, "{downtime:?}");
    servers.start(dead).await;
    until("the server is reported up", async || servers.downtime(dead).await.is_none().then_some(())).await;
    caller.mkdir("d").await.unwrap();
    servers.stop_and_compare(&["d".to_owned()].into()).await;
}

/// Removing a healthy server is rejected if the responsive servers would then be no majority. The rejection disturbs
/// nothing, and a dead server can still be removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_removal_never_loses_the_quorum() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let caller = servers.caller(1).await;
    let leader = servers.leader().await;
    let (dead, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    servers.kill(dead).await;
    match servers.remove(healthy).await {
        Ok(ClusterReply::ServerRejected(ServerRejection::LosesQuorum {
            unresponsive: silent,
            remaining: 2,
        })) => {
            assert_eq!(silent.iter().map(|server| server.id).collect::<Vec<_>>(), [RaftCluster::id_of(dead)]);
        }
        other => panic!("{other:?}"),
    }
    caller.mkdir("after the rejection").await.unwrap();
    assert_eq!(servers.leader().await, leader, "the leader has changed");
    assert_eq!(servers.servers_listed_by(leader).await.iter().filter(|server| server.votes).count(), 3);
    assert_eq!(servers.remove(dead).await, Ok(ClusterReply::Done));
    assert_eq!(servers.servers_listed_by(leader).await.len(), 2);
    assert_eq!(servers.remove(healthy).await, Ok(ClusterReply::Done));
    servers.running[healthy].take().unwrap().stop().await;
    caller.mkdir("alone").await.unwrap();
    servers.stop_and_compare(&["after the rejection", "alone"].map(str::to_owned).into()).await;
}

/// With two of five servers dead, a healthy server can be removed only after a dead one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_two_of_five_down_the_dead_are_removed_first() {
    let mut servers = RaftCluster::new(5, |_| {}).await;
    let leader = servers.leader().await;
    let (first, second, healthy) = ((leader + 1) % 5, (leader + 2) % 5, (leader + 3) % 5);
    servers.kill(first).await;
    servers.kill(second).await;
    for _ in 0..2 {
        match servers.remove(healthy).await {
            Ok(ClusterReply::ServerRejected(ServerRejection::LosesQuorum {
                unresponsive: silent,
                remaining: 4,
            })) => {
                assert_eq!(silent.len(), 2, "{silent:?}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(servers.remove(first).await, Ok(ClusterReply::Done));
    // Three of four servers respond now, and two of three will after the removal.
    assert_eq!(servers.remove(healthy).await, Ok(ClusterReply::Done));
    servers.running[healthy].take().unwrap().stop().await;
    servers.caller(1).await.mkdir("d").await.unwrap();
}

/// The transfer is rejected, and the leader continues in the same term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_transferred_to_a_dead_server() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let load = Load::start(&servers, 2).await;
    let leader = servers.leader().await;
    let dead = (leader + 1) % 3;
    let raft = servers.running[leader].as_ref().unwrap().raft().unwrap().clone();
    let before = *raft.leadership().borrow();
    servers.kill(dead).await;
    let lead = ClusterRequest::TransferLeadership { id: RaftCluster::id_of(dead) };
    match servers.admin.cluster(lead).await {
        Ok(ClusterReply::ServerRejected(ServerRejection::Down(server))) => {
            assert_eq!(server.id, RaftCluster::id_of(dead));
        }
        other => panic!("{other:?}"),
    }
    load.await_more(20).await;
    assert_eq!(*raft.leadership().borrow(), before);
    drop(raft);
    servers.start(dead).await;
    let made = load.finish().await;
    servers.stop_and_compare(&made).await;
}

/// A removed server learns of its removal from the others, whether it was down or running at the time. The remaining
/// servers get no such report.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_server_learns_of_its_removal() {
    let mut servers = RaftCluster::new(4, |_| {}).await;
    let leader = servers.leader().await;
    let (down, live, remaining) = ((leader + 1) % 4, (leader + 2) % 4, (leader + 3) % 4);
    servers.kill(down).await;
    assert_eq!(servers.remove(down).await, Ok(ClusterReply::Done));
    servers.start(down).await;
    for removed in [down, live] {
        if removed == live {
            assert_eq!(servers.remove(live).await, Ok(ClusterReply::Done));
        }
        let running = |server: usize| servers.running[server].as_ref().unwrap();
        let notified = async {
            tokio::select! {
                () = running(removed).removed() => {}
                () = running(remaining).removed() => panic!("a remaining server was reported as removed"),
                () = running(leader).removed() => panic!("the leader was reported as removed"),
            }
        };
        assert!(timeout(LONG, notified).await.is_ok(), "the removed server did not learn of its removal");
    }
}

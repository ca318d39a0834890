//! Members that are away, and orders about members: none gives up the majority.

use namespace::log::Log;
use tokio::time::timeout;
use wire::meta::*;

use crate::cluster::until;

use crate::raft_harness::{LONG, Load, Members};

/// A member that does not answer is told to be away, and for how long, also by a leader that has never heard it; when it is back,
/// it is not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_does_not_answer_is_away() {
    let mut members = Members::new(3, |_| {}).await;
    let caller = members.caller(1).await;
    let leader = members.leader().await;
    let (gone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    assert!(members.told_by(leader).await.iter().all(|member| member.away.is_none()));
    members.kill(gone).await;
    let away = until("it is away", async || members.away(gone).await).await;
    assert!(away.ms >= 3000 && !away.at_least, "{away:?}");
    let told = members.told_by(leader).await;
    let silent = told.iter().filter(|member| member.away.is_some());
    assert_eq!(silent.map(|member| member.id).collect::<Vec<_>>(), [Members::number_of(gone)]);
    let Ok(ClusterReply::Status(status)) = members.admin.cluster(ClusterRequest::Status).await else {
        panic!("no status")
    };
    assert!(status.members.iter().any(|member| member.away.is_some()), "{:?}", status.members);
    // Who leads next has not heard it either.
    let lead = ClusterRequest::Lead { id: Members::number_of(other) };
    assert_eq!(members.admin.cluster(lead).await, Ok(ClusterReply::Done));
    until("the other one leads", async || members.running[other].as_ref()?.leads().then_some(())).await;
    let away = until("it is away", async || members.away(gone).await).await;
    assert!(away.at_least, "{away:?}");
    members.start(gone).await;
    until("it is back", async || members.away(gone).await.is_none().then_some(())).await;
    caller.mkdir("d").await.unwrap();
    members.agree(&["d".to_owned()].into()).await;
}

/// A healthy member is not taken out while those that would be left and answer are no majority of those that would be left: the
/// others go on as if nothing was said, and a dead one may be taken out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_order_gives_up_the_majority() {
    let mut members = Members::new(3, |_| {}).await;
    let caller = members.caller(1).await;
    let leader = members.leader().await;
    let (dead, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    members.kill(dead).await;
    match members.remove(healthy).await {
        Ok(ClusterReply::MemberRefused(MemberRefusal::LeavesNoMajority { silent, left: 2 })) => {
            assert_eq!(silent.iter().map(|member| member.id).collect::<Vec<_>>(), [Members::number_of(dead)]);
        }
        other => panic!("{other:?}"),
    }
    caller.mkdir("after the refusal").await.unwrap();
    assert_eq!(members.leader().await, leader, "another one leads");
    assert_eq!(members.told_by(leader).await.iter().filter(|member| member.votes).count(), 3);
    assert_eq!(members.remove(dead).await, Ok(ClusterReply::Done));
    assert_eq!(members.told_by(leader).await.len(), 2);
    assert_eq!(members.remove(healthy).await, Ok(ClusterReply::Done));
    members.running[healthy].take().unwrap().stop().await;
    caller.mkdir("alone").await.unwrap();
    members.agree(&["after the refusal", "alone"].map(str::to_owned).into()).await;
}

/// Of five two are dead: none of the others may go, each of the dead ones may.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_five_without_two_only_the_dead_may_go() {
    let mut members = Members::new(5, |_| {}).await;
    let leader = members.leader().await;
    let (first, second, healthy) = ((leader + 1) % 5, (leader + 2) % 5, (leader + 3) % 5);
    members.kill(first).await;
    members.kill(second).await;
    for _ in 0..2 {
        match members.remove(healthy).await {
            Ok(ClusterReply::MemberRefused(MemberRefusal::LeavesNoMajority { silent, left: 4 })) => {
                assert_eq!(silent.len(), 2, "{silent:?}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(members.remove(first).await, Ok(ClusterReply::Done));
    // Three of four answer, and two of three would.
    assert_eq!(members.remove(healthy).await, Ok(ClusterReply::Done));
    members.running[healthy].take().unwrap().stop().await;
    members.caller(1).await.mkdir("d").await.unwrap();
}

/// Who does not answer is not made the leader: it is refused, and the one that leads goes on to, in the same term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_does_not_answer_is_not_made_the_leader() {
    let mut members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 2).await;
    let leader = members.leader().await;
    let dead = (leader + 1) % 3;
    let raft = members.running[leader].as_ref().unwrap().raft().unwrap().clone();
    let before = *raft.leadership().borrow();
    members.kill(dead).await;
    let lead = ClusterRequest::Lead { id: Members::number_of(dead) };
    match members.admin.cluster(lead).await {
        Ok(ClusterReply::MemberRefused(MemberRefusal::Away(member))) => {
            assert_eq!(member.id, Members::number_of(dead));
        }
        other => panic!("{other:?}"),
    }
    load.more(20).await;
    assert_eq!(*raft.leadership().borrow(), before);
    drop(raft);
    members.start(dead).await;
    let made = load.end().await;
    members.agree(&made).await;
}

/// A member that was taken out while it was away, and one that was taken out while it ran, hear of it when they ask the others; who
/// is a member does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_removed_hears_of_it() {
    let mut members = Members::new(4, |_| {}).await;
    let leader = members.leader().await;
    let (away, runs, stays) = ((leader + 1) % 4, (leader + 2) % 4, (leader + 3) % 4);
    members.kill(away).await;
    assert_eq!(members.remove(away).await, Ok(ClusterReply::Done));
    members.start(away).await;
    for removed in [away, runs] {
        if removed == runs {
            assert_eq!(members.remove(runs).await, Ok(ClusterReply::Done));
        }
        let running = |member: usize| members.running[member].as_ref().unwrap();
        let told = async {
            tokio::select! {
                () = running(removed).removed() => {}
                () = running(stays).removed() => panic!("a member was told that it was removed"),
                () = running(leader).removed() => panic!("the leader was told that it was removed"),
            }
        };
        assert!(timeout(LONG, told).await.is_ok(), "a removed member was not told");
    }
}

//! Whether the others have taken this member out of the namespace. It may have been away then, and the log tells it nothing: who is no
//! member gets no entries, not even the one that says so.
//!
//! 1. It is believed only of a member that leads, as a majority has just confirmed to it, and counts this one no more
//!    (`who_was_removed_hears_of_it`). Whoever leads knows all that was decided before, also that this one was counted.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wire::id::CallSeq;
use wire::meta::{ClusterReply, ClusterRequest, MemberInfo, MetaCall, MetaProtocol, MetaReply, MetaRequest};
use wire::net::{Endpoint, Net};

use crate::config::MemberId;
use crate::raft::Servers;

/// Pause between two looks.
const PAUSE: Duration = Duration::from_secs(3);
/// Longest wait for an answer.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// Returns when it is so. Who leads, or never was a member, is not to ask; one that led and hears no majority is.
pub async fn wait(servers: &Servers) {
    let Some(raft) = &servers.raft else { return pending().await };
    loop {
        let others = raft.members().into_iter().filter(|member| member.id != raft.id());
        let leads = *servers.ctx.leading.borrow() && raft.cut_off().is_none();
        if !leads
            && is_removed(&servers.ctx.net, raft.id(), others.map(|member| member.endpoint).collect()).await
        {
            return;
        }
        sleep(PAUSE).await;
    }
}

async fn is_removed(net: &Net, own: MemberId, others: Vec<Endpoint>) -> bool {
    let first = members_by(net, &others).await;
    let leaders = first.iter().flat_map(|(_, told)| told).filter(|member| member.leads);
    let more: Vec<Endpoint> =
        leaders.map(|leader| leader.endpoint).filter(|leader| !others.contains(leader)).collect();
    let second = members_by(net, &more).await;
    for (by, told) in first.into_iter().chain(second) {
        let leads = told.iter().any(|member| member.leads && member.endpoint == by);
        // What it knows may be old: it asks the others before it answers this.
        if leads
            && lacks(&told, own)
            && let Some(ClusterReply::Status(status)) = ask(net, by, ClusterRequest::Status).await
            && lacks(&status.members, own)
        {
            return true;
        }
    }
    false
}

fn lacks(members: &[MemberInfo], own: MemberId) -> bool {
    !members.iter().any(|member| member.id == own)
}

/// Who the members are, by each of those that answer.
async fn members_by(net: &Net, asked: &[Endpoint]) -> Vec<(Endpoint, Vec<MemberInfo>)> {
    let mut calls = JoinSet::new();
    let mut once = BTreeSet::new();
    for by in asked.iter().copied().filter(|by| once.insert(by.to_string())) {
        let net = net.clone();
        calls.spawn(async move { (by, ask(&net, by, ClusterRequest::Members).await) });
    }
    let told = |(by, reply)| match reply {
        Some(ClusterReply::Members(members)) => Some((by, members)),
        _ => None,
    };
    calls.join_all().await.into_iter().filter_map(told).collect()
}

async fn ask(net: &Net, to: Endpoint, request: ClusterRequest) -> Option<ClusterReply> {
    let request = MetaRequest::Cluster(request);
    let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let deadline = Instant::now() + ANSWER_WAIT;
    match net.request::<MetaProtocol>(&to, &call, Bytes::new(), deadline).await {
        Ok((MetaReply::Cluster(reply), _)) => Some(reply),
        _ => None,
    }
}

//! Detects that this server was removed from the namespace. Its log may not show that: it may have been down, and a
//! removed server receives no entries, not even the one that removes it.
//!
//! 1. The server believes only a leader that a quorum has just confirmed and that no longer lists it
//!    (`removed_server_learns_of_its_removal`). A leader has every committed entry, including the one that added this server.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wire::id::CallSeq;
use wire::meta::{ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest, ServerInfo};
use wire::net::{Endpoint, Net};

use crate::config::ServerId;
use crate::raft::Servers;

/// The pause between two polls.
const PAUSE: Duration = Duration::from_secs(3);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when this server has been removed. A server that never joined has no peers to poll, and a leader polls only
/// while it is partitioned.
pub async fn wait(servers: &Servers) {
    let Some(raft) = &servers.raft else { return pending().await };
    loop {
        let others = raft.server_infos().into_iter().filter(|server| server.id != raft.id());
        let leads = *servers.ctx.leading.borrow() && raft.partitioned().is_none();
        if !leads
            && is_removed(&servers.ctx.net, raft.id(), others.map(|server| server.endpoint).collect()).await
        {
            return;
        }
        sleep(PAUSE).await;
    }
}

async fn is_removed(net: &Net, own: ServerId, others: Vec<Endpoint>) -> bool {
    let first = server_lists(net, &others).await;
    let leaders = first.iter().flat_map(|(_, listed)| listed).filter(|server| server.leads);
    let more: Vec<Endpoint> =
        leaders.map(|leader| leader.endpoint).filter(|leader| !others.contains(leader)).collect();
    let second = server_lists(net, &more).await;
    for (by, listed) in first.into_iter().chain(second) {
        let leads = listed.iter().any(|server| server.leads && server.endpoint == by);
        // The list may be stale. A status request passes a read barrier first.
        if leads
            && lacks(&listed, own)
            && let Some(ClusterReply::Status(status)) = ask(net, by, ClusterRequest::Status).await
            && lacks(&status.servers, own)
        {
            return true;
        }
    }
    false
}

fn lacks(listed: &[ServerInfo], own: ServerId) -> bool {
    !listed.iter().any(|server| server.id == own)
}

/// The list of servers according to each of `asked` that replies.
pub(super) async fn server_lists(net: &Net, asked: &[Endpoint]) -> Vec<(Endpoint, Vec<ServerInfo>)> {
    let mut calls = JoinSet::new();
    let mut once = BTreeSet::new();
    for by in asked.iter().copied().filter(|by| once.insert(by.to_string())) {
        let net = net.clone();
        calls.spawn(async move { (by, ask(&net, by, ClusterRequest::Servers).await) });
    }
    let list_of = |(by, reply)| match reply {
        Some(ClusterReply::Servers(listed)) => Some((by, listed)),
        _ => None,
    };
    calls.join_all().await.into_iter().filter_map(list_of).collect()
}

async fn ask(net: &Net, to: Endpoint, request: ClusterRequest) -> Option<ClusterReply> {
    let request = MetaRequest::Cluster(request);
    let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    match net.request::<MetaProtocol>(&to, &call, Bytes::new(), deadline).await {
        Ok((MetaReply::Cluster(reply), _)) => Some(reply),
        _ => None,
    }
}

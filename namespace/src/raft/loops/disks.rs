//! Collects the disks of all servers on the leader, which rejects new files unless a majority of them has space.
//!
//! A server that does not answer does not count. It stores nothing meanwhile.

use std::time::Duration;

use wire::meta::DiskSpace;

use super::removal::server_lists;
use crate::context::stop::{Stop, stopped};
use crate::raft::Servers;
use crate::raft::raft_log::RaftLog;

/// The pause between two polls.
const POLL_EVERY: Duration = Duration::from_secs(2);

/// Runs until the leader term ends.
pub async fn run(servers: &Servers, mut stop: Stop) {
    let Some(raft) = &servers.raft else { return };
    tokio::select! {
        () = stopped(&mut stop) => {}
        () = poll(servers, raft) => {}
    }
    raft.disk_health().set_others(Default::default());
}

async fn poll(servers: &Servers, raft: &RaftLog) {
    loop {
        let others = raft.server_infos().into_iter().filter(|server| server.id != raft.id());
        let endpoints: Vec<_> = others.map(|server| server.endpoint).collect();
        let mut disks = Vec::new();
        for (by, listed) in server_lists(&servers.ctx.net, &endpoints).await {
            let own = listed.iter().find(|server| server.endpoint == by);
            disks.extend(own.and_then(|server| Some((server.id, server.disk.0?))));
        }
        raft.disk_health().set_others(disks.into_iter().collect());
        let is_exhausted = DiskSpace::of_voters(&servers.ctx.servers()) == DiskSpace::Exhausted;
        match (servers.ctx.set_out_of_space(is_exhausted), is_exhausted) {
            (false, true) => {
                tracing::error!("too few namespace servers have space on their disks; new files are rejected")
            }
            (true, false) => tracing::info!("enough namespace servers have space again"),
            _ => {}
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

//! Lists the versions of all processes, and finalizes an upgrade.

use std::collections::HashMap;

use tokio::task::JoinSet;
use wire::id::{BrickId, SessionId};
use wire::meta::{ClusterReply, Process, ProcessVersion, ServerInfo, UpgradeRequest, Versions};
use wire::net::{Peer, Service};
use wire::status::Status;
use wire::version::{Added, OLDEST_VERSION};

use crate::command::Op;
use crate::upgrade::Upgrade;

impl Upgrade {
    /// Records the version of a brick that has registered or sent a heartbeat.
    pub(crate) fn record_brick(&self, brick: BrickId, peer: &Peer) {
        self.callers.lock().bricks.insert(brick, peer.version);
    }

    /// Records the version of a session that was opened or renewed.
    pub(crate) fn record_session(&self, session: SessionId, peer: &Peer) {
        let mut callers = self.callers.lock();
        let is_new = callers.sessions.insert(session, peer.version).is_none();
        // Pruning at these sizes bounds the table, at a constant cost for each session.
        if is_new && callers.sessions.len().is_power_of_two() {
            callers.sessions.retain(|known, _| self.coherence.session(Some(*known)).is_ok());
        }
    }

    /// Serves a request.
    pub(crate) async fn serve(&self, request: UpgradeRequest) -> Result<ClusterReply, Status> {
        if request == (UpgradeRequest::Finalize { force: true }) {
            self.await_renewals().await?;
        }
        let mut versions = self.versions().await?;
        if let UpgradeRequest::Finalize { force } = request {
            self.finalize(&versions, force).await?;
            versions.cluster = self.ctx.map().version();
        }
        Ok(ClusterReply::Versions(Added(versions)))
    }

    /// Waits until every session has reported its version to this leader, or has missed two renewals.
    async fn await_renewals(&self) -> Result<(), Status> {
        loop {
            let sessions =
                self.coherence.session_statuses().map_err(|error| self.ctx.store_failed(&error))?;
            let is_over = {
                let callers = self.callers.lock();
                callers.since.elapsed() >= self.ctx.config.session_renew * 2
                    || sessions.iter().all(|status| callers.sessions.contains_key(&status.session))
            };
            if is_over {
                return self.ctx.check_leader();
            }
            tokio::time::sleep(self.ctx.config.tick).await;
        }
    }

    async fn finalize(&self, versions: &Versions, force: bool) -> Result<(), Status> {
        let target = self.ctx.net.protocol_version();
        let mut evicted = Vec::new();
        for blocker in versions.blockers(target) {
            match blocker.process {
                Process::Mount { session, .. } if force => evicted.push(session),
                _ => return Ok(()),
            }
        }
        self.raise(target).await?;
        // This comes second, because an old mount would otherwise open a new session at once.
        for session in evicted {
            self.coherence.end_session(session).await?;
        }
        Ok(())
    }

    async fn raise(&self, version: u16) -> Result<(), Status> {
        if version > self.ctx.map().version() {
            self.ctx.propose(Op::RaiseVersion(Added(version))).await?;
            tracing::info!(version, "raised the cluster version");
        }
        Ok(())
    }

    /// Raises the version before a term begins. A new cluster, and one that runs in a single process, get this program's.
    /// Any other gets [`OLDEST_VERSION`], which the previous release speaks too.
    pub(crate) async fn raise_at_start(&self) -> Result<(), Status> {
        let map = self.ctx.map();
        let is_new = map.reign == 0 && map.bricks.is_empty();
        let finalizes = is_new || self.ctx.config.finalizes_at_start;
        self.raise(if finalizes { self.ctx.net.protocol_version() } else { OLDEST_VERSION }).await
    }

    async fn versions(&self) -> Result<Versions, Status> {
        let servers = self.ctx.servers();
        let server_versions = self.ask_servers(&servers).await;
        let sessions = self.coherence.session_statuses().map_err(|error| self.ctx.store_failed(&error))?;
        let (map, callers) = (self.ctx.map(), self.callers.lock());
        let with_version = |process| {
            let version = match &process {
                Process::Namespace { id, .. } => server_versions.get(id),
                Process::Brick { id, alive, .. } => callers.bricks.get(id).filter(|_| *alive),
                Process::Mount { session, .. } => callers.sessions.get(session),
            };
            ProcessVersion { version: version.copied(), process }
        };
        let processes = Process::all(&servers, &map, &sessions).map(with_version).collect();
        Ok(Versions { cluster: map.version(), processes })
    }

    /// The version of each server that answers. Followers do not call the leader, so it connects to each.
    async fn ask_servers(&self, servers: &[ServerInfo]) -> HashMap<u64, u16> {
        let mut asked = JoinSet::new();
        for &ServerInfo { id, endpoint, leads, .. } in servers {
            let net = self.ctx.net.clone();
            asked.spawn(async move {
                if leads {
                    return Some((id, net.protocol_version()));
                }
                let version = net.common_version(&endpoint, Service::Namespace).await;
                let log =
                    |error: &_| tracing::info!(server = id, %error, "could not learn a server's version");
                Some((id, version.inspect_err(log).ok()?))
            });
        }
        asked.join_all().await.into_iter().flatten().collect()
    }
}

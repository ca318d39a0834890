//! The brick's RPCs to the namespace.

use std::time::Duration;

use bytes::Bytes;
use wire::fingerprint::MapFingerprint;
use wire::id::{BrickId, CallSeq, MapEpoch};
use wire::leader::NamespaceServers;
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest, MetaCall, MetaReply, MetaRequest, SeenMap};
use wire::net::{CallError, Endpoint, Net};
use wire::status::Status;

use crate::config::{NAMESPACE_DEADLINE, REGISTER_DEADLINE};

/// How long the namespace may wait for a newer map, in milliseconds.
const MAP_WAIT_MS: u32 = 500;

/// The pause before the next attempt while there is no leader.
const PAUSE: Duration = Duration::from_millis(50);

/// A client of the namespace that follows its leader.
pub struct NamespaceClient {
    net: Net,
    members: NamespaceServers,
}

impl NamespaceClient {
    /// A client that starts with these namespace servers.
    pub fn new(net: Net, endpoints: Vec<Endpoint>) -> NamespaceClient {
        NamespaceClient { net, members: NamespaceServers::new(endpoints) }
    }

    /// Sends a request to the leader. With several servers it searches for the leader until the deadline.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub async fn ask(&self, request: ClusterRequest) -> Result<ClusterReply, CallError> {
        // Before it admits a brick, the namespace checks whether that brick's peers are alive.
        let patience = match request {
            ClusterRequest::Register { .. } => REGISTER_DEADLINE,
            _ => NAMESPACE_DEADLINE,
        };
        let call = MetaCall {
            session: None,
            seq: CallSeq(0),
            answered_below: CallSeq(0),
            request: MetaRequest::Cluster(request),
        };
        let deadline = tokio::time::Instant::now() + patience;
        let mut turns = 0;
        loop {
            let Some(at) = self.members.target() else { return Err(CallError::Status(Status::Busy)) };
            let failed = match self.members.request(&self.net, &call, Bytes::new(), deadline).await {
                Ok((MetaReply::Cluster(reply), _)) => return Ok(reply),
                Ok(_) => return Err(CallError::Status(Status::Malformed)),
                Err(failed) => failed,
            };
            let alone = self.members.count() == 1 && self.members.target() == Some(at);
            if alone
                || !NamespaceServers::retry_may_find_leader(&failed)
                || tokio::time::Instant::now() + PAUSE >= deadline
            {
                return Err(failed);
            }
            turns += 1;
            if turns > 1 {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Refreshes the list of namespace servers, so that the brick finds the next leader.
    pub async fn learn(&self) -> Result<(), CallError> {
        match self.ask(ClusterRequest::Servers).await? {
            ClusterReply::Servers(members) => {
                self.members.learn(members.into_iter().map(|member| member.endpoint));
                Ok(())
            }
            _ => Err(CallError::Status(Status::Malformed)),
        }
    }

    /// A newer map than `known`, or the current one after a short wait.
    ///
    /// # Errors
    /// [`Status::NamespaceBehind`] if the namespace does not know that map.
    pub async fn map_after(
        &self,
        brick: BrickId,
        known: Option<&ClusterMap>,
    ) -> Result<ClusterMap, CallError> {
        let wait_ms = MAP_WAIT_MS;
        let whole = || ClusterRequest::GetMap { after: MapEpoch(0), wait_ms };
        let Some(known) = known else { return map_in(self.ask(whole()).await?) };
        let saw = SeenMap { epoch: known.epoch, fingerprint: MapFingerprint::of(known) };
        match self.ask(ClusterRequest::NextMap { brick, seen: saw, wait_ms }).await? {
            ClusterReply::MapChanges(changes) => match known.with_changes(&changes) {
                Some(map) => Ok(map),
                None => map_in(self.ask(whole()).await?),
            },
            reply => map_in(reply),
        }
    }
}

fn map_in(reply: ClusterReply) -> Result<ClusterMap, CallError> {
    match reply {
        ClusterReply::Map(map) => Ok(map),
        ClusterReply::RolledBack { .. } => Err(CallError::Status(Status::NamespaceBehind)),
        _ => Err(CallError::Status(Status::Malformed)),
    }
}

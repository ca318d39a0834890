//! Passes the session to a successor process.
//!
//! 1. The successor sends no request in the session before [`Rpc::start`].
//! 2. Its cluster map is at least as new as its predecessor's, because a granted lock relies on that map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use wire::id::{CallSeq, MapEpoch};
use wire::leader::NamespaceServers;
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest, MetaCall, MetaReply, MetaRequest};
use wire::net::{Endpoint, Net};
use wire::status::Advice;

use super::Rpc;
use super::clock::SavedClock;
use super::retry::Retry;
use super::session::{SavedSession, Session};
use crate::config::ClientConfig;
use crate::error::Error;
use crate::metrics::Counters;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedRpc {
    session: SavedSession,
    clock: SavedClock,
    last_write: u64,
    map: MapEpoch,
    voters: usize,
    has_room: bool,
    counters: BTreeMap<String, u64>,
}

/// A successor's connection to the leader, without a session.
pub(crate) struct Contact {
    config: ClientConfig,
    net: Net,
    members: NamespaceServers,
    map: ClusterMap,
}

impl Contact {
    /// Shows that the cluster admits this program. `servers` are those that the predecessor knows.
    pub(crate) async fn new(
        config: ClientConfig,
        net: Net,
        servers: Vec<Endpoint>,
        deadline: Instant,
    ) -> Result<Contact, Error> {
        // The configured servers may all have been replaced since the mount began.
        let members = NamespaceServers::new(servers.clone());
        members.replace_configured(config.namespaces.clone());
        members.learn(servers);
        let map = fetch_map((&members, &net), config.attempt_timeout, deadline).await?;
        map.check_version()?;
        Ok(Contact { config, net, members, map })
    }
}

async fn fetch_map(
    (members, net): (&NamespaceServers, &Net),
    attempt_timeout: Duration,
    deadline: Instant,
) -> Result<ClusterMap, Error> {
    let request = MetaRequest::Cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 });
    let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let metrics = Counters::default();
    let mut retry = Retry::until(&metrics, deadline);
    loop {
        match members.request(net, &call, Bytes::new(), retry.attempt(attempt_timeout)).await {
            Ok((MetaReply::Cluster(ClusterReply::Map(map)), _)) if map.verify().is_ok() => return Ok(map),
            Ok(_) => return Err(Error::unexpected("the namespace", "a consistent cluster map")),
            Err(error) if error.advice() == Advice::GiveUp => {
                return Err(Error::of_call("the namespace", error));
            }
            Err(error) => retry.pause("the namespace", &error).await?,
        }
    }
}

impl Rpc {
    /// The known namespace servers, beginning with the one that replied last.
    pub(crate) fn servers(&self) -> Vec<Endpoint> {
        let (mut servers, target) = (self.members.known(), self.members.target());
        servers.sort_by_key(|server| Some(*server) != target);
        servers
    }

    /// The session must be frozen.
    pub(crate) fn save(&self) -> SavedRpc {
        let Rpc {
            session,
            clock,
            loads,
            metrics,
            voters,
            has_room,
            // They hold back the release of a lease, and a frozen client has none.
            abandoned: _,
            // The caller saves them as an attachment.
            snapshots: _,
            // The successor has its own, or learns them.
            config: _,
            runtime: _,
            operations: _,
            net: _,
            members: _,
            leaderless: _,
            grants: _,
            has_grants: _,
            batches: _,
            cells: _,
            outages: _,
            last_loss_report: _,
            overloads: _,
            namespace_space: _,
            writing: _,
            small_writing: _,
            reading: _,
            listener: _,
            is_detached: _,
            stopping: _,
            tasks: _,
        } = self;
        let counters = metrics.list().into_iter().filter(|counter| !counter.name.ends_with("_now"));
        SavedRpc {
            session: session.save(),
            clock: clock.save(),
            last_write: loads.save(),
            map: session.map().epoch,
            voters: voters.load(Ordering::Relaxed),
            has_room: has_room.load(Ordering::Relaxed),
            counters: counters.map(|counter| (counter.name.to_owned(), counter.value)).collect(),
        }
    }

    pub(crate) async fn restore(
        contact: Contact,
        saved: SavedRpc,
        deadline: Instant,
    ) -> Result<Arc<Rpc>, Error> {
        let Contact { config, net, members, mut map } = contact;
        if map.epoch < saved.map {
            map = fetch_map((&members, &net), config.attempt_timeout, deadline).await?;
        }
        if map.epoch < saved.map {
            return Err(Error::unexpected("the namespace", "a cluster map that is as new as the mount's"));
        }
        let metrics = Counters::default();
        saved.counters.iter().for_each(|(name, value)| metrics.add_by_name(name, *value));
        let rpc = Rpc::new((config, metrics), (members, net), Session::restore(&saved.session, map));
        rpc.clock.restore(&saved.clock);
        rpc.loads.restore(saved.last_write);
        rpc.voters.store(saved.voters, Ordering::Relaxed);
        rpc.has_room.store(saved.has_room, Ordering::Relaxed);
        Ok(Arc::new(rpc))
    }

    /// Renews the session. Returns whether a renewal that was sent after this call has succeeded by the deadline.
    pub(crate) async fn renew_now(&self, deadline: Instant) -> bool {
        let begun = Instant::now();
        loop {
            let renewed = self.session.renewed.notified();
            if begun.elapsed() >= self.session.unheard_for() {
                return true;
            }
            self.session.hurry.notify_one();
            if timeout_at(deadline, renewed).await.is_err() {
                return false;
            }
        }
    }
}

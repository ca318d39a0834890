//! Reads [remote layers](wire::brick::Remote) in a brick server, with the code that any trusted client uses.
//!
//! The reader has no session and no background task. It gets the map with each read.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use wire::brick::{RemoteRead, RemoteReader};
use wire::id::Ino;
use wire::layer::Layer;
use wire::leader::NamespaceServers;
use wire::map::ClusterMap;
use wire::meta::SessionGrant;
use wire::net::{BoxFuture, Endpoint, Net};
use wire::status::Status;

use super::leaderless::Leaderless;
use super::session::{NO_SESSION, RequestTime, Session};
use super::{Rpc, Service, Stack, Validity};
use crate::config::ClientConfig;
use crate::error::Error;
use crate::metrics::Counters;

/// How long a read waits for bricks. The restricted client repeats it, so this is shorter than that client's attempt.
const DEADLINE: Duration = Duration::from_secs(8);

/// Lets a brick server read converted files for restricted clients.
pub struct LayerReader {
    net: Net,
    namespaces: Vec<Endpoint>,
    /// For normal reads, and for stale ones. Each starts with its first read.
    rpcs: [OnceLock<Rpc>; 2],
}

impl LayerReader {
    /// `net` needs the credential of a brick server.
    pub fn shared(net: Net, namespaces: Vec<Endpoint>) -> Arc<dyn RemoteReader> {
        Arc::new(LayerReader { net, namespaces, rpcs: Default::default() })
    }

    fn rpc(&self, map: &ClusterMap, is_stale: bool) -> &Rpc {
        let rpc = self.rpcs[usize::from(is_stale)].get_or_init(|| {
            let usual = ClientConfig::new(self.net.holder().identity.node, self.namespaces.clone());
            let grant = SessionGrant { session: NO_SESSION, ttl_ms: 0, renew_ms: 0, map: map.clone() };
            let rpc = Rpc::new(
                (ClientConfig { deadline: DEADLINE, ..usual }, Counters::default()),
                (NamespaceServers::new(self.namespaces.clone()), self.net.clone()),
                Session::new((grant, RequestTime::now())),
            );
            let stale_from = self.namespaces.first().copied().filter(|_| is_stale);
            Rpc { leaderless: Leaderless::with(stale_from), ..rpc }
        });
        if rpc.map().epoch < map.epoch {
            rpc.session.absorb_map(map.clone());
        }
        rpc
    }
}

impl fmt::Debug for LayerReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LayerReader").finish_non_exhaustive()
    }
}

impl RemoteReader for LayerReader {
    fn read(&self, read: RemoteRead) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            let (rpc, stack) = (self.rpc(&read.map, read.is_stale), stack_of(&read));
            // Overload would extend the read's own deadline, but it is the client that has to wait.
            let error = match timeout(DEADLINE, rpc.read_runs(&stack, read.index, read.range)).await {
                Ok(Ok(bytes)) => return Ok(bytes),
                Ok(Err(error)) => Some(error),
                Err(_) => None,
            };
            tracing::debug!(?error, "could not read layers for a restricted client");
            Err(match error {
                Some(Error::Lost { .. } | Error::Corrupt { .. }) => Status::Corrupt,
                _ if rpc.overloads.is_recent(Service::AnyBrick, DEADLINE) => Status::OVERLOADED,
                _ => Status::Busy,
            })
        })
    }
}

/// A file that has these layers in that chunk. The brick's deadline ends the read before the list can expire.
fn stack_of(RemoteRead { index, remote, .. }: &RemoteRead) -> Stack {
    let start = index * u64::from(remote.chunk_bytes);
    let limits = remote.layers.iter().skip(1).map(|(below, _)| start + u64::from(below.visible_bytes));
    let layers = remote.layers.iter().zip(limits.chain([0]));
    let layers: Vec<_> = layers
        .map(|(&(layer, placement), limit)| Layer {
            data: layer.data,
            limit,
            placement,
            written: Default::default(),
        })
        .collect();
    Stack::new(Ino(0), remote.layout(), &layers, Validity::Lasting)
}

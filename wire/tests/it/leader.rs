//! Leader discovery when the old leader is unresponsive.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::CallSeq;
use wire::leader::NamespaceServers;
use wire::meta::{ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest};
use wire::net::typed::Typed;
use wire::net::{BoxFuture, Endpoint, Peer, Protocol, Role, TypedHandler};
use wire::status::Status;

use crate::support::*;

const OLD: Endpoint = Endpoint::Memory(1);
const NEW: Endpoint = Endpoint::Memory(2);

enum Server {
    Unresponsive,
    LeadsFrom(Instant),
}

impl TypedHandler<MetaProtocol> for Server {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        _call: MetaCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        let answer = match *self {
            Server::Unresponsive => return Box::pin(std::future::pending()),
            Server::LeadsFrom(then) if Instant::now() < then => Err(Status::NotLeader(Some(OLD))),
            Server::LeadsFrom(_) => Ok(MetaReply::Cluster(ClusterReply::Done)),
        };
        Box::pin(std::future::ready((answer, Bytes::new())))
    }
}

/// The caller finds the new leader soon after the election, with a brick's 1 s deadline and with a long one.
#[tokio::test(start_paused = true)]
async fn unresponsive_server_is_suspected_at_once() {
    for timeout in [1, 30].map(Duration::from_secs) {
        let cluster = Cluster::new(1);
        let (namespace, brick) = (cluster.net(Role::Namespace), cluster.net(Role::Brick));
        let elected = Instant::now() + Duration::from_millis(1300);
        let mut serving = Vec::new();
        for (at, server) in [(OLD, Server::Unresponsive), (NEW, Server::LeadsFrom(elected))] {
            let handler = Typed::<MetaProtocol, _>::handler(Arc::new(server));
            serving.push(namespace.serve(&at, MetaProtocol::SERVICE, handler).await.unwrap());
        }
        let servers = NamespaceServers::new(vec![OLD, NEW]);
        let request = MetaRequest::Cluster(ClusterRequest::Servers);
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        while let Err(error) = servers.request(&brick, &call, Bytes::new(), Instant::now() + timeout).await {
            assert!(NamespaceServers::retry_may_find_leader(&error), "{error}");
            assert!(elected.elapsed() < Duration::from_millis(300), "{:?} late", elected.elapsed());
        }
        assert!(elected.elapsed() < Duration::from_millis(300), "answered {:?} late", elected.elapsed());
    }
}

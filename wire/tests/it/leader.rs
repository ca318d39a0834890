//! Leader discovery when the old leader is unresponsive.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::{CallSeq, MapEpoch, SessionId};
use wire::leader::NamespaceServers;
use wire::meta::{ClusterRequest, FsReply, MetaCall, MetaProtocol, MetaReply, MetaRequest};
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
            Server::LeadsFrom(_) => Ok(MetaReply::Fs(FsReply::Done)),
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

/// A poll that waits for a minute costs one call. It ends as soon as another request has found the new leader.
#[tokio::test(start_paused = true)]
async fn long_poll_probes_nobody_and_follows_the_leader() {
    let cluster = Cluster::new(1);
    let (namespace, client) = (cluster.net(Role::Namespace), cluster.net(Role::Client));
    let mut serving = Vec::new();
    for (at, server) in [(OLD, Server::Unresponsive), (NEW, Server::LeadsFrom(Instant::now()))] {
        let handler = Typed::<MetaProtocol, _>::handler(Arc::new(server));
        serving.push(namespace.serve(&at, MetaProtocol::SERVICE, handler).await.unwrap());
    }
    let servers = NamespaceServers::new(vec![OLD, NEW]);
    let ask = async |request| {
        let request = MetaRequest::Cluster(request);
        let call =
            MetaCall { session: Some(SessionId(1)), seq: CallSeq(0), answered_below: CallSeq(0), request };
        servers.request(&client, &call, Bytes::new(), Instant::now() + Duration::from_secs(600)).await
    };
    let others = async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(client.counters().calls_made.get(), 1);
        assert!(ask(ClusterRequest::Status).await.is_err());
        ask(ClusterRequest::Status).await.unwrap();
    };
    let (polled, ()) =
        tokio::join!(ask(ClusterRequest::GetMap { after: MapEpoch(1), wait_ms: 30_000 }), others);
    assert_eq!(polled.unwrap_err().status(), Some(Status::NotLeader(Some(NEW))));
}

#[tokio::test]
async fn server_of_another_cluster_is_passed_over() {
    let own = Cluster::new(1);
    let other = Cluster::new(2);
    let mut serving = Vec::new();
    let mut addresses = Vec::new();
    for cluster in [&other, &own] {
        let handler = Typed::<MetaProtocol, _>::handler(Arc::new(Server::LeadsFrom(Instant::now())));
        let listen = "tls://127.0.0.1:0".parse().unwrap();
        let server =
            cluster.net(Role::Namespace).serve(&listen, MetaProtocol::SERVICE, handler).await.unwrap();
        addresses.push(server.endpoint());
        serving.push(server);
    }
    let client = own.net(Role::Client);
    let request = MetaRequest::Cluster(ClusterRequest::Servers);
    let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let ask = async |servers: &NamespaceServers| {
        servers.request(&client, &call, Bytes::new(), Instant::now() + Duration::from_secs(30)).await
    };

    let both = NamespaceServers::new(addresses.clone());
    assert!(NamespaceServers::retry_may_find_leader(&ask(&both).await.unwrap_err()));
    ask(&both).await.unwrap();

    let error = ask(&NamespaceServers::new(vec![addresses[0]])).await.unwrap_err();
    assert!(!NamespaceServers::retry_may_find_leader(&error));
    assert!(error.to_string().contains("another cluster"), "{error}");
}

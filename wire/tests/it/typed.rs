//! Typed RPC.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use wire::fair::Requester;
use wire::frame::Frame;
use wire::net::typed::Typed;
use wire::net::{BoxFuture, CallError, Delivery, NetConfig, Peer, Protocol, Role, Service, TypedHandler};
use wire::status::{Advice, Status};

use crate::support::*;

struct Sums;

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Request {
    Add(u32, u32),
    Fail,
    Hang,
    Heartbeat,
    /// Asks for the uid that the handler runs for. It is 0 for the node of the caller.
    User,
}

impl Protocol for Sums {
    const SERVICE: Service = Service::Brick;
    type Request = Request;
    type Reply = u32;

    fn proves_liveness(request: &Request) -> bool {
        matches!(request, Request::Heartbeat)
    }
}

struct Adder;

impl TypedHandler<Sums> for Adder {
    fn handle(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: Request,
        payload: Bytes,
    ) -> BoxFuture<'static, (Result<u32, Status>, Bytes)> {
        Box::pin(async move {
            match request {
                Request::Add(a, b) => (Ok(a + b), payload),
                Request::Fail => (Err(Status::DiskFailed), Bytes::new()),
                Request::Hang => std::future::pending().await,
                Request::Heartbeat => (Ok(0), Bytes::new()),
                Request::User => match Requester::current() {
                    Requester::User(uid) => (Ok(uid), Bytes::new()),
                    Requester::Node(node) if node == peer.identity.node => (Ok(0), Bytes::new()),
                    _ => (Err(Status::Forbidden), Bytes::new()),
                },
            }
        })
    }
}

/// The server also answers an undecodable request with `Status::Malformed`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typed_calls_carry_replies_and_statuses() {
    for listen in everywhere() {
        let cluster = Cluster::new(1);
        let (brick, client) = (cluster.net(Role::Brick), cluster.net(Role::Client));
        let handler = Typed::<Sums, _>::handler(Arc::new(Adder));
        let serving = brick.serve(&listen, Service::Brick, handler).await.unwrap();
        let to = serving.endpoint();
        let payload = Bytes::from_static(b"untouched");
        let (sum, back) =
            client.request::<Sums>(&to, &Request::Add(2, 40), payload.clone(), deadline()).await.unwrap();
        assert_eq!((sum, back), (42, payload));

        let failed = client.request::<Sums>(&to, &Request::Fail, Bytes::new(), deadline()).await;
        let failed = failed.unwrap_err();
        assert_eq!(failed.status(), Some(Status::DiskFailed));
        assert_eq!(failed.advice(), Advice::TryOtherCopy);

        let garbage = Frame::new(vec![0xff; 40]);
        let reply = client.call(&to, Service::Brick, garbage, deadline()).await.unwrap();
        let reply: Result<u32, Status> = postcard::from_bytes(&reply.header).unwrap();
        assert_eq!(reply, Err(Status::Malformed));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_travels_with_a_request() {
    for listen in everywhere() {
        let cluster = Cluster::new(1);
        let brick = cluster.net(Role::Brick);
        let client = cluster.net(Role::Client);
        let handler = Typed::<Sums, _>::handler(Arc::new(Adder));
        let serving = brick.serve(&listen, Service::Brick, handler).await.unwrap();
        let to = serving.endpoint();
        let ask = || client.request::<Sums>(&to, &Request::User, Bytes::new(), deadline());
        assert_eq!(Requester::User(1000).scope(ask()).await.unwrap().0, 1000);
        assert_eq!(ask().await.unwrap().0, 0);
    }
}

/// An undecodable reply is an error at the caller, and the call counts as sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecodable_reply_is_malformed() {
    let pair = pair(any_memory()).await;
    // The echoed request is not a valid reply.
    let error = pair
        .client
        .request::<Sums>(&pair.to, &Request::Add(1, 2), Bytes::new(), deadline())
        .await
        .unwrap_err();
    assert!(matches!(error, CallError::Malformed { what: "reply", .. }), "{error}");
    assert_eq!(error.delivery(), Delivery::Sent);
}

/// The service reads no further call from a connection that has two in progress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_passes_calls_that_fill_the_connection() {
    let cluster = Cluster::new(1);
    let config = NetConfig { calls_in_progress: 2, tls_connections: 1, ..NetConfig::default() };
    let brick = cluster.net_with(Role::Brick, config.clone());
    let client = cluster.net_with(Role::Client, config);
    let handler = Typed::<Sums, _>::handler(Arc::new(Adder));
    let serving = brick.serve(&any_tls(), Service::Brick, handler).await.unwrap();
    let to = serving.endpoint();
    let mut hanging = tokio::task::JoinSet::new();
    for client in std::iter::repeat_n(client.clone(), 4) {
        hanging.spawn(
            async move { client.request::<Sums>(&to, &Request::Hang, Bytes::new(), deadline()).await },
        );
    }
    until("the connection is full", || brick.counters().serving_now.get() == 2).await;
    client.request::<Sums>(&to, &Request::Heartbeat, Bytes::new(), deadline()).await.unwrap();
}

//! A member behind a full link: data gets through, and small calls that stand in line behind it are late.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickRequest};
use wire::id::BrickId;
use wire::net::typed::{Answered, Typed};
use wire::net::{BoxFuture, Endpoint, Net, Peer, Role, Service, TypedHandler};
use wire::status::Status;

use crate::support::{Cluster, PATIENCE, key, until};

/// Changes of this file take so long that the head doubts the member.
const SLOW: u64 = 1;

/// Hands calls on to a brick, but none that asks for a sign of life.
struct FullLink {
    net: Net,
    to: Endpoint,
    pings: AtomicUsize,
}

impl TypedHandler<BrickProtocol> for FullLink {
    fn handle(
        self: Arc<Self>,
        _: Arc<Peer>,
        call: BrickCall,
        payload: Bytes,
    ) -> BoxFuture<'static, Answered<BrickProtocol>> {
        Box::pin(async move {
            match call.request {
                BrickRequest::Ping => {
                    self.pings.fetch_add(1, Ordering::SeqCst);
                    std::future::pending().await
                }
                BrickRequest::Forward { key, .. } if key.ino.0 == SLOW => {
                    tokio::time::sleep(Duration::from_millis(700)).await
                }
                _ => {}
            }
            match self.net.request::<BrickProtocol>(&self.to, &call, payload, Instant::now() + PATIENCE).await
            {
                Ok((reply, payload)) => (Ok(reply), payload),
                Err(error) => (Err(error.status().unwrap_or(Status::Busy)), Bytes::new()),
            }
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_answers_changes_is_within_reach() {
    let cluster = &Cluster::pair().await;
    let to = *cluster.namespace.map().endpoint_of(BrickId(1)).unwrap();
    let link = Arc::new(FullLink { net: cluster.net(Role::Brick), to, pings: AtomicUsize::new(0) });
    let handler = Typed::<BrickProtocol, _>::handler(link.clone());
    let serving = link.net.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
    cluster.namespace.change(|map| map.bricks.get_mut(&BrickId(1)).unwrap().endpoint = serving.endpoint());
    let writes = |ino| async move {
        loop {
            cluster.write(key(ino, 0), 0, b"some").await;
        }
    };
    // Two in a row that are not answered would do.
    let asked = until("it is asked often", || async { link.pings.load(Ordering::SeqCst) >= 4 });
    tokio::select! {
        () = asked => {}
        _ = async { tokio::join!(writes(SLOW), writes(SLOW + 1)) } => {}
    }
    assert_eq!(cluster.namespace.complaints(), 0);
}

//! A member behind a full link: data gets through late, and small calls may be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickRequest, WriteOp};
use wire::id::BrickId;
use wire::map::ReplicaState::{Serving as Serves, Syncing};
use wire::net::typed::{Answered, Typed};
use wire::net::{BoxFuture, Endpoint, Net, Peer, Role, Service, Serving, TypedHandler};
use wire::status::Status;

use crate::support::{CHAIN, Cluster, PATIENCE, key, until};

/// Changes of this file take so long that the head doubts the member.
const SLOW: u64 = 1;

/// Hands calls on to a brick.
struct FullLink {
    net: Net,
    to: Endpoint,
    /// How long the changes of [`SLOW`] take.
    delay: Duration,
    loses_pings: bool,
    pings: AtomicUsize,
    /// All but signs of life and changes is refused, so that a member stays one that is being brought up to date.
    only_changes: AtomicBool,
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
                BrickRequest::Ping if self.loses_pings => {
                    self.pings.fetch_add(1, Ordering::SeqCst);
                    std::future::pending().await
                }
                BrickRequest::Forward { key, .. } if key.ino.0 == SLOW => {
                    tokio::time::sleep(self.delay).await
                }
                BrickRequest::Ping => {}
                _ if self.only_changes.load(Ordering::SeqCst) => return (Err(Status::Busy), Bytes::new()),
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

/// Puts the member of a pair behind such a link.
async fn behind_a_link(cluster: &Cluster, delay: Duration, loses_pings: bool) -> (Arc<FullLink>, Serving) {
    let to = *cluster.namespace.map().endpoint_of(BrickId(1)).unwrap();
    let (net, pings) = (cluster.net(Role::Brick), AtomicUsize::new(0));
    let link =
        Arc::new(FullLink { net, to, delay, loses_pings, pings, only_changes: AtomicBool::new(false) });
    let handler = Typed::<BrickProtocol, _>::handler(link.clone());
    let serving = link.net.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
    cluster.namespace.change(|map| map.bricks.get_mut(&BrickId(1)).unwrap().endpoint = serving.endpoint());
    (link, serving)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_answers_changes_is_within_reach() {
    let cluster = &Cluster::pair().await;
    let (link, _serving) = behind_a_link(cluster, Duration::from_millis(700), true).await;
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

mod slow {
    use super::*;

    /// Were it given up it would come again, and take as long.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_change_that_is_long_on_its_way_is_waited_for() {
        let cluster = &Cluster::pair().await;
        let _link = behind_a_link(cluster, Duration::from_millis(10_500), false).await;
        cluster
            .try_change(key(SLOW, 0), cluster.writer(), WriteOp::Write { offset: 0 }, b"some")
            .await
            .unwrap();
        assert_eq!(cluster.namespace.complaints(), 0);
    }

    /// A change can do without one that is only being brought up to date, which gets it later.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_does_not_serve_yet_is_not_waited_for_as_long() {
        let cluster = &Cluster::pair().await;
        let (link, _serving) = behind_a_link(cluster, Duration::from_secs(3600), false).await;
        link.only_changes.store(true, Ordering::SeqCst);
        cluster.namespace.set_chain(CHAIN, &[(0, Serves), (1, Syncing)]);
        let begun = Instant::now();
        cluster.write(key(SLOW, 0), 0, b"some").await;
        let took = begun.elapsed();
        // One that serves has 45 s.
        assert!((10..40).contains(&took.as_secs()), "{took:?}");
        link.only_changes.store(false, Ordering::SeqCst);
        cluster.until_readable(&[1]).await;
        assert_eq!(&cluster.read(1, key(SLOW, 0), 0, 4).await[..], b"some");
    }
}

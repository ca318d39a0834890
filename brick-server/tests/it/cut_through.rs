//! Large writes over real connections, which stop halfway when the test says so.

use bytes::Bytes;
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, PipelinedPayload, WriteOp};
use wire::id::{BootId, BrickId, CallSeq, ChunkVersion};
use wire::map::ReplicaState::{Offline, Serving};
use wire::net::{CallError, Endpoint, Net, Role};
use wire::status::Status;

use crate::support::{CHAIN, Cluster, PATIENCE, key, status, until};

const MIB: u32 = 1 << 20;

fn data() -> Bytes {
    (0..MIB / 4).flat_map(u32::to_le_bytes).collect()
}

/// One chain of all bricks, over TLS.
async fn chain_of(members: u32) -> Cluster {
    let mut cluster = Cluster::start(members).await;
    for brick in 0..members {
        let listen = "tls://127.0.0.1:0".parse().unwrap();
        cluster.down(brick).await;
        cluster
            .up_with(brick, brick_server::Config { listen, fence_after: PATIENCE, ..cluster.config(brick) })
            .await;
    }
    cluster.namespace.set_chain(CHAIN, &Vec::from_iter((0..members).map(|brick| (brick, Serving))));
    cluster.until_readable(&Vec::from_iter(0..members)).await;
    cluster
}

/// A write of [`data`] of which the head has got a little more than half.
struct HalfWrite {
    /// Dropped, it ends the connection.
    go_on: oneshot::Sender<()>,
    answer: JoinHandle<Result<(BrickReply, Bytes), CallError>>,
}

impl HalfWrite {
    /// Returns when most of that has come to the last member.
    async fn begin(cluster: &Cluster, last: u32) -> HalfWrite {
        let enough = cluster.metrics(last).fed_bytes + 400_000;
        let write = HalfWrite::after(cluster, 0).await;
        until("the last member is fed", || async move { cluster.metrics(last).fed_bytes > enough }).await;
        write
    }

    /// Starts the write, while its session waits for so many earlier ones.
    async fn after(cluster: &Cluster, unanswered: u64) -> HalfWrite {
        let map = cluster.namespace.map();
        let head = map.endpoint_of(BrickId(0)).unwrap().address().unwrap();
        let valve = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let through = Endpoint::Tls(valve.local_addr().unwrap());
        let (go_on, opened) = oneshot::channel();
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = valve.accept().await?.0.into_split();
            let (mut from_head, mut to_head) = TcpStream::connect(head).await?.into_split();
            let there = async {
                copy(&mut (&mut from_client).take(600_000), &mut to_head).await?;
                opened.await.map_err(std::io::Error::other)?;
                copy(&mut from_client, &mut to_head).await
            };
            tokio::try_join!(there, copy(&mut from_head, &mut to_client))
        });
        let writer = cluster.writer();
        let request = BrickRequest::Write {
            chain: cluster.chain(CHAIN),
            key: key(1, 0),
            writer,
            answered_below: CallSeq(writer.seq.0 - unanswered),
            change: WriteOp::Write { offset: 0 },
            below: Default::default(),
            follows: Default::default(),
        };
        let (net, call) = (cluster.net(Role::Client), BrickCall::new(BrickId(0), map.epoch, request));
        let answer = tokio::spawn(async move {
            net.request::<BrickProtocol>(&through, &call, data(), Instant::now() + PATIENCE).await
        });
        HalfWrite { go_on, answer }
    }

    async fn finish(self) -> Result<BrickReply, CallError> {
        self.go_on.send(()).unwrap();
        self.answer.await.unwrap().map(|(reply, _)| reply)
    }
}

/// A segment as a head would send it, to brick 1.
async fn feed(
    cluster: &Cluster,
    from: &Net,
    number: u64,
    offset: u32,
    segment: Bytes,
) -> Result<(BrickReply, Bytes), CallError> {
    let feed = PipelinedPayload { head: (BrickId(9), BootId(9)), number, len: MIB };
    let request = BrickRequest::Pipeline { chain: cluster.chain(CHAIN), pipelined: feed, offset };
    cluster.raw(from, 1, cluster.namespace.map().epoch, request, segment).await
}

/// The last member has bytes before the head has all. Meanwhile the chunk is read and written; the write counts from when it is whole.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_a_write_is_passed_on_and_changes_nothing() {
    for members in [2, 3] {
        let cluster = chain_of(members).await;
        let first = cluster.write(key(1, 0), 0, b"before").await;
        let HalfWrite { go_on, answer } = HalfWrite::begin(&cluster, members - 1).await;
        drop(go_on);
        assert!(matches!(answer.await.unwrap(), Err(CallError::Net(_))));
        let slow = HalfWrite::begin(&cluster, members - 1).await;
        assert_eq!(cluster.write(key(1, 0), 0, b"in between").await, ChunkVersion(first.0 + 1));
        for brick in 0..members {
            assert_eq!(cluster.read(brick, key(1, 0), 0, MIB).await, "in between");
        }
        let done = slow.finish().await.unwrap();
        assert!(matches!(done, BrickReply::Written { version, .. } if version.0 == first.0 + 2), "{done:?}");
        for brick in 0..members {
            assert!(cluster.read(brick, key(1, 0), 0, MIB).await == data());
            assert_eq!(cluster.metrics(brick).fed_forwards, u64::from(brick > 0));
        }
    }
}

/// A member forgets the first half, for want of room.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_was_not_fed_gets_the_bytes_from_the_head() {
    let (cluster, other) = (chain_of(2).await, Bytes::from(vec![7; MIB as usize]));
    let write = HalfWrite::begin(&cluster, 1).await;
    let stranger = cluster.net(Role::Brick);
    for number in 0..128 {
        feed(&cluster, &stranger, number, 0, other.clone()).await.unwrap();
    }
    write.finish().await.unwrap();
    assert!(cluster.read(1, key(1, 0), 0, MIB).await == data());
    let member = cluster.metrics(1);
    assert_eq!(member.fed_bytes, 129 * u64::from(MIB), "the head took it for fed");
    assert_eq!((member.forwards, member.fed_forwards), (1, 0));
}

/// That a write was let in when it began counts for nothing when it is whole.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_is_judged_when_it_is_whole() {
    let cluster = &chain_of(3).await;
    let write = HalfWrite::begin(cluster, 2).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (2, Serving), (1, Offline)]);
    cluster.until_readable(&[0]).await;
    assert_eq!(status(write.finish().await), Status::ChainChanged(cluster.chain(CHAIN).epoch));
    for brick in 0..3 {
        assert_eq!(cluster.holds(brick).await, []);
    }
}

/// The session's earlier writes have gone to other heads, as those of a striped file do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_overlap_each_other_are_fed_whole() {
    let cluster = chain_of(3).await;
    let _elsewhere = [cluster.writer(), cluster.writer()];
    for (unanswered, segments) in [(1, 8), (2, 1)] {
        let before = cluster.metrics(2).fed_segments;
        HalfWrite::after(&cluster, unanswered).await.finish().await.unwrap();
        assert_eq!(cluster.metrics(2).fed_segments - before, segments);
    }
    assert!(cluster.read(2, key(1, 0), 0, MIB).await == data());
    assert_eq!(cluster.metrics(2).fed_forwards, 2);
}

/// Below 64 KiB the head sends to each member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_writes_fan_out() {
    let cluster = chain_of(3).await;
    for (len, fed) in [(65_535, 0), (65_536, 65_536)] {
        cluster.write(key(1, 0), 0, &data()[..len]).await;
        assert_eq!([1, 2].map(|brick| cluster.metrics(brick).fed_bytes), [fed; 2]);
        assert!(cluster.read(2, key(1, 0), 0, MIB).await == data()[..len]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_bricks_feed_and_only_what_fits() {
    let cluster = Cluster::pair().await;
    let [client, brick] = [Role::Client, Role::Brick].map(|role| cluster.net(role));
    assert_eq!(status(feed(&cluster, &client, 1, 0, data()).await), Status::Forbidden);
    for offset in [1, u32::MAX] {
        assert_eq!(status(feed(&cluster, &brick, 1, offset, data()).await), Status::Malformed);
    }
    assert_eq!(cluster.metrics(1).fed_bytes, 0);
}

/// It is answered while it still comes in; its rest is not taken for the next call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_is_refused_early_leaves_the_connection_usable() {
    let cluster = chain_of(2).await;
    let (net, map) = (cluster.net(Role::Client), cluster.namespace.map().epoch);
    let forbidden = cluster.trim_of(1, 0);
    for request in [forbidden.clone(), forbidden] {
        assert_eq!(status(cluster.raw(&net, 0, map, request, data()).await), Status::Forbidden);
    }
    assert_eq!(net.counters().connections_made.get(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_a_write_keeps_no_brick_from_stopping() {
    let mut cluster = chain_of(2).await;
    let _write = HalfWrite::begin(&cluster, 1).await;
    cluster.down(0).await;
    assert_eq!(cluster.holds(1).await, []);
}

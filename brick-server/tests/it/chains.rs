//! Chains that work: changes reach all, reads come from any, members come and go.

use bytes::Bytes;
use wire::brick::{
    BrickReply, BrickRequest, ChainRef, Extent, MAX_TRUNCATIONS, Truncated, Truncation, TruncationOrder,
    WriteOp,
};
use wire::id::{BrickId, CallSeq, ChainEpoch, ChunkVersion, Ino, MapEpoch, SessionId};
use wire::map::ReplicaState::{LastServing, Offline, Serving, Syncing};
use wire::net::Role;
use wire::status::Status;

use crate::support::{CHAIN, Cluster, key, status, until};

/// A change is on all members when it is acknowledged, and any of them can be read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_reaches_all_members() {
    let cluster = Cluster::pair().await;
    let data: Vec<u8> = (0..300_000u32).map(|i| (i / 3) as u8).collect();
    let (version, delta, members) = cluster.change(key(5, 2), WriteOp::Write { offset: 1000 }, &data).await;
    assert_eq!(version, ChunkVersion(1));
    assert_eq!(delta, 74 * 4096);
    assert_eq!(members.iter().map(|(b, _)| *b).collect::<Vec<_>>(), [BrickId(0), BrickId(1)]);
    for brick in [0, 1] {
        let read = cluster.read(brick, key(5, 2), 0, 400_000).await;
        assert_eq!(read.len(), 301_000);
        assert!(read[..1000].iter().all(|b| *b == 0));
        assert_eq!(&read[1000..], data);
        assert_eq!(cluster.commit(brick).await, members[brick as usize].1);
        assert_eq!(cluster.read(brick, key(5, 2), 300_990, 50).await, &data[299_990..]);
        assert!(cluster.read(brick, key(5, 3), 0, 50).await.is_empty());
    }
    let (version, delta, _) =
        cluster.change(key(5, 2), WriteOp::Punch { offset: 4096, len: 8192 }, &[]).await;
    assert_eq!((version, delta), (ChunkVersion(2), -8192));
    let request = BrickRequest::Extents { chain: cluster.chain(CHAIN), key: key(5, 2) };
    let (reply, _) = cluster.call(1, request, Bytes::new()).await.unwrap();
    let extents = vec![Extent { offset: 0, len: 4096 }, Extent { offset: 12288, len: 301_000 - 12288 }];
    assert_eq!(reply, BrickReply::Extents { len: 301_000, extents });
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    assert_eq!(cluster.metrics(0).changes, 2);
    assert_eq!(cluster.metrics(1).forwards, 2);
}

/// The same call again gets the same answer and changes nothing, also after others wrote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_change_gets_its_first_answer() {
    let cluster = Cluster::pair().await;
    let writer = cluster.writer();
    let change = WriteOp::Write { offset: 0 };
    let first = cluster.try_change(key(1, 0), writer, change, b"one").await.unwrap();
    cluster.write(key(1, 0), 0, b"two").await;
    assert_eq!(cluster.try_change(key(1, 0), writer, change, b"one").await.unwrap(), first);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "two");
}

/// A member that was killed comes back with what it had committed, and serves only when it
/// has what was acknowledged without it being durable there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_catches_up_before_it_reads() {
    let mut cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"first").await;
    cluster.commit(0).await;
    cluster.commit(1).await;
    for round in 0..3u8 {
        for brick in [0, 1] {
            let data = vec![round + 1; 10_000];
            cluster.write(key(1, 0), 100 * u32::from(round), &data).await;
            cluster.write(key(2, u64::from(round)), 0, &data).await;
            cluster.crash(brick).await;
            cluster.up(brick).await;
            assert_eq!(cluster.read(brick, key(1, 0), 100 * u32::from(round), 10_000).await, data);
            assert_eq!(cluster.read(brick, key(2, u64::from(round)), 0, 10_000).await, data);
            assert_eq!(cluster.read(1 - brick, key(1, 0), 100 * u32::from(round), 10_000).await, data);
            assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
        }
    }
}

/// Both are killed: what was committed is there, and both hold the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_killed_agree_afterwards() {
    let mut cluster = Cluster::pair().await;
    for n in 0..20 {
        cluster.write(key(n, 0), 0, &[n as u8; 5000]).await;
    }
    // Durable on one is enough to come back.
    cluster.commit(1).await;
    for n in 0..20 {
        cluster.write(key(n, 0), 5000, &[99; 100]).await;
    }
    cluster.crash(0).await;
    cluster.crash(1).await;
    cluster.up(1).await;
    // Until the other one is there, nobody knows who has what.
    assert_eq!(status(cluster.try_read(1, key(3, 0), 0, 10).await), Status::Busy);
    cluster.up(0).await;
    for n in 0..20 {
        assert_eq!(cluster.read(0, key(n, 0), 0, 5000).await, vec![n as u8; 5000]);
        assert_eq!(cluster.read(1, key(n, 0), 0, 5000).await, vec![n as u8; 5000]);
    }
    cluster.until_equal(0, 1).await;
    assert_eq!(cluster.holds(0).await.len(), 20);
}

/// Without its member a chain takes no changes until the map says so; then it goes on alone,
/// and the member is brought up to date when it is back, while changes go on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_member_is_waited_for_then_done_without_then_synced() {
    let mut cluster = Cluster::pair().await;
    for n in 0..40 {
        cluster.write(key(n, 0), 0, &[n as u8; 20_000]).await;
    }
    cluster.crash(1).await;
    let writer = cluster.writer();
    let change = WriteOp::Write { offset: 3 };
    assert_eq!(status(cluster.try_change(key(1, 0), writer, change, b"alone").await), Status::Busy);
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    let (_, _, members) = cluster.change(key(1, 0), change, b"alone").await;
    assert_eq!(members.len(), 1);
    // While it is away: changed, made, removed, shortened.
    for n in 0..10 {
        cluster.write(key(n, 0), 7, b"changed").await;
        cluster.write(key(100 + n, 0), 0, b"made").await;
        cluster.trim(0, 20 + n, 0).await;
        cluster.trim(0, 30 + n, 777).await;
    }
    cluster.up(1).await;
    assert_eq!(status(cluster.try_read(1, key(1, 0), 0, 10).await), Status::WrongMember);
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    for n in 0..10 {
        cluster.write(key(n, 0), 9, b"meanwhile").await;
    }
    let namespace = cluster.namespace.clone();
    until("the member serves again", || {
        let map = namespace.map();
        async move { map.chains[&CHAIN].state_of(BrickId(1)) == Some(Serving) }
    })
    .await;
    assert_eq!(cluster.read(1, key(1, 0), 3, 15).await, "alonchmeanwhile");
    cluster.until_equal(0, 1).await;
    assert_eq!(cluster.holds(1).await.len(), 40);
}

/// The last one to serve goes on from what it has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_to_serve_comes_back_alone() {
    let mut cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"both").await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    cluster.write(key(1, 0), 0, b"one ").await;
    cluster.down(0).await;
    cluster.namespace.set_chain(CHAIN, &[(0, LastServing), (1, Offline)]);
    cluster.up(0).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    assert_eq!(cluster.read(0, key(1, 0), 0, 9).await, "one ");
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "one ");
}

/// What a session on the block list asks for is refused by head and member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_session_changes_nothing() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"before").await;
    cluster.namespace.change(|map| {
        map.blocked.insert(SessionId(1), map.epoch);
    });
    // The caller's newer map makes the brick fetch it before it decides.
    let change = WriteOp::Write { offset: 0 };
    let refused = cluster.try_change(key(1, 0), cluster.writer(), change, b"after!").await;
    assert_eq!(status(refused), Status::SessionGone);
    let request = BrickRequest::Forward {
        chain: cluster.chain(CHAIN),
        key: key(1, 0),
        writer: cluster.writer(),
        base: ChunkVersion(1),
        to: ChunkVersion(2),
        change,
        pipelined: None,
    };
    let net = cluster.net(Role::Brick);
    let epoch = cluster.namespace.map().epoch;
    let refused = cluster.raw(&net, 1, epoch, request, Bytes::from_static(b"after!")).await;
    assert_eq!(status(refused), Status::SessionGone);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "before");
}

/// Calls in another epoch, to another member or of another role are refused with what to do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misdirected_calls_are_refused() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"data").await;
    let now = cluster.chain(CHAIN);
    let read = |epoch| BrickRequest::Read {
        chain: ChainRef { id: CHAIN, epoch: ChainEpoch(epoch) },
        key: key(1, 0),
        offset: 0,
        len: 4,
    };
    let old = cluster.call(0, read(now.epoch.0 - 1), Bytes::new()).await;
    assert_eq!(status(old), Status::ChainChanged(now.epoch));
    let newer = cluster.call(0, read(now.epoch.0 + 1), Bytes::new()).await;
    assert_eq!(status(newer), Status::MapBehind);
    let net = cluster.net(Role::Client);
    let beyond = MapEpoch(cluster.namespace.map().epoch.0 + 1);
    let unknown = cluster.raw(&net, 0, beyond, read(now.epoch.0), Bytes::new()).await;
    assert_eq!(status(unknown), Status::MapBehind);
    let change = WriteOp::Write { offset: 0 };
    let request = BrickRequest::Write {
        chain: now,
        key: key(1, 0),
        writer: cluster.writer(),
        answered_below: CallSeq(0),
        change,
        below: Default::default(),
        follows: Default::default(),
    };
    let member = cluster.call(1, request, Bytes::from_static(b"x")).await;
    assert_eq!(status(member), Status::WrongMember);
    let empty = cluster.try_change(key(1, 0), cluster.writer(), change, b"").await;
    assert_eq!(status(empty), Status::Malformed);
    let beyond_end = WriteOp::Write { offset: u32::MAX };
    let outside = cluster.try_change(key(1, 0), cluster.writer(), beyond_end, b"x").await;
    assert_eq!(status(outside), Status::Malformed);
    let trim = cluster.trim_of(1, 0);
    assert_eq!(status(cluster.call(0, trim.clone(), Bytes::new()).await), Status::Forbidden);
    let forward = BrickRequest::Forward {
        chain: now,
        key: key(1, 0),
        writer: cluster.writer(),
        base: ChunkVersion(1),
        to: ChunkVersion(2),
        change,
        pipelined: None,
    };
    assert_eq!(status(cluster.call(1, forward.clone(), Bytes::from_static(b"x")).await), Status::Forbidden);
    // Nor through another brick, and no further than through one.
    let through = async |request: &BrickRequest| {
        let relay = request.to_relay(BrickId(1)).unwrap();
        cluster.call(0, relay, Bytes::from_static(b"x")).await
    };
    let twice = BrickRequest::Ping.to_relay(BrickId(1)).unwrap();
    for forbidden in [&forward, &trim, &twice] {
        assert_eq!(status(through(forbidden).await), Status::Forbidden, "{forbidden:?}");
    }
    assert_eq!(through(&BrickRequest::Ping).await.unwrap().0, BrickReply::Done);
    let garbage = BrickRequest::Relay { to: BrickId(1), request: Bytes::from_static(&[255; 9]) };
    assert_eq!(status(cluster.call(0, garbage, Bytes::new()).await), Status::Malformed);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "data");
}

/// A trim removes what is beyond, cuts the chunk on the border, keeps the rest, survives a
/// kill, and does no harm when repeated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_leaves_nothing_beyond() {
    let mut cluster = Cluster::pair().await;
    for index in 0..4 {
        cluster.write(key(8, index), 0, &[index as u8 + 1; 30_000]).await;
        cluster.write(key(9, index), 0, b"another file").await;
    }
    for brick in [0, 1] {
        let size = (4 << 20) + 10_000;
        // One copy counts, which is the head's.
        let freed = if brick == 0 { (5 + 8 + 8) * 4096 } else { 0 };
        assert_eq!(cluster.trim(brick, 8, size).await, freed);
        assert_eq!(cluster.trim(brick, 8, size).await, 0);
    }
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    cluster.crash(0).await;
    cluster.crash(1).await;
    cluster.up(0).await;
    cluster.up(1).await;
    for brick in [0, 1] {
        assert_eq!(cluster.read(brick, key(8, 0), 0, 40_000).await, vec![1; 30_000]);
        assert_eq!(cluster.read(brick, key(8, 1), 0, 40_000).await, vec![2; 10_000]);
        assert!(cluster.read(brick, key(8, 2), 0, 40_000).await.is_empty());
        assert_eq!(cluster.read(brick, key(9, 3), 0, 40_000).await, "another file");
    }
    cluster.write(key(8, 1), 12_000, b"x").await;
    let read = cluster.read(1, key(8, 1), 9_990, 4096).await;
    assert_eq!(read.len(), 2011);
    assert!(read[10..2010].iter().all(|b| *b == 0), "what was cut came back");
    for brick in [0, 1] {
        cluster.trim(brick, 8, 0).await;
        cluster.trim(brick, 9, 0).await;
        assert!(cluster.holds(brick).await.is_empty());
    }
}

/// A chain of three: all have it, and two go on when one is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_hold_the_same() {
    let mut cluster = Cluster::start(3).await;
    cluster.namespace.set_chain(CHAIN, &[(2, Serving), (0, Serving), (1, Serving)]);
    cluster.until_readable(&[0, 1, 2]).await;
    let (_, _, members) = cluster.change(key(1, 0), WriteOp::Write { offset: 0 }, &[1; 100_000]).await;
    assert_eq!(members.len(), 3);
    cluster.crash(2).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving), (2, Offline)]);
    cluster.write(key(1, 0), 10, b"two left").await;
    cluster.up(2).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving), (2, Syncing)]);
    assert_eq!(cluster.read(2, key(1, 0), 10, 8).await, "two left");
    cluster.until_equal(0, 1).await;
    cluster.until_equal(0, 2).await;
}

/// A brick that came up trims nothing before it has compared its copies: a fellow that comes
/// later would give back what it answered for. Not even a kill of both brings it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_waits_for_the_comparison() {
    let mut cluster = Cluster::pair().await;
    cluster.write(key(8, 0), 0, &[1; 30_000]).await;
    for brick in [0, 1] {
        cluster.commit(brick).await;
        cluster.crash(brick).await;
    }
    cluster.up(1).await;
    let trim = cluster.trim_of(8, 0);
    let net = cluster.net(Role::Namespace);
    let early = cluster.raw(&net, 1, cluster.namespace.map().epoch, trim, Bytes::new()).await;
    assert_eq!(status(early), Status::Busy);
    assert_eq!(cluster.holds(1).await.len(), 1);
    cluster.up(0).await;
    cluster.until_readable(&[0, 1]).await;
    for brick in [1, 0] {
        cluster.trim(brick, 8, 0).await;
    }
    for brick in [0, 1] {
        cluster.crash(brick).await;
    }
    for brick in [0, 1] {
        cluster.up(brick).await;
    }
    cluster.until_readable(&[0, 1]).await;
    assert!(cluster.holds(0).await.is_empty() && cluster.holds(1).await.is_empty());
}

/// A session that was blocked before a trim is blocked on the brick that answered it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_comes_with_its_map() {
    let cluster = Cluster::pair().await;
    let (change, writer) = (WriteOp::Write { offset: 0 }, cluster.writer());
    cluster.write(key(8, 0), 0, b"data").await;
    let before = cluster.namespace.map().epoch;
    cluster.namespace.change(|map| {
        map.blocked.insert(writer.session, map.epoch);
    });
    let trim = cluster.trim_of(8, 0);
    let (net, epoch) = (cluster.net(Role::Namespace), cluster.namespace.map().epoch);
    let head = cluster.head(CHAIN);
    cluster.raw(&net, head, epoch, trim, Bytes::new()).await.unwrap();
    // The writer does not know the map that blocks it.
    let request = BrickRequest::Write {
        chain: cluster.chain(CHAIN),
        key: key(8, 0),
        writer,
        answered_below: CallSeq(0),
        change,
        below: Default::default(),
        follows: Default::default(),
    };
    let late =
        cluster.raw(&cluster.net(Role::Client), head, before, request, Bytes::from_static(b"late")).await;
    assert_eq!(status(late), Status::SessionGone);
}

/// One that fails keeps no other, and when the call is made again the others are answered as they were.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_files_are_trimmed_by_one_call() {
    let cluster = Cluster::pair().await;
    for ino in 1..=4 {
        cluster.write(key(ino, 0), 0, &[1; 30_000]).await;
    }
    let (net, epoch) = (cluster.net(Role::Namespace), cluster.namespace.map().epoch);
    let cut = |ino, chunk_bytes| Truncation { ino: Ino(ino), chunk_bytes, size: 0 };
    let ask = async |cuts| {
        let request =
            BrickRequest::Truncate { truncations: cuts, order: TruncationOrder { term: 1, number: 1 } };
        let answer = cluster.raw(&net, 0, epoch, request, Bytes::new()).await;
        (answer, cluster.holds(0).await.iter().map(|(chunk, ..)| chunk.key.ino.0).collect::<Vec<_>>())
    };
    let (answer, left) = ask(vec![cut(1, 4 << 20); MAX_TRUNCATIONS + 1]).await;
    assert_eq!((status(answer), left), (Status::Malformed, vec![1, 2, 3, 4]));
    let (answer, left) = ask(vec![cut(1, 4 << 20), cut(2, 7), cut(3, 4 << 20)]).await;
    let made = Ok(Truncated { freed_bytes: 32_768, truncated_chunks: 1 });
    assert_eq!(
        (answer.unwrap().0, left),
        (BrickReply::Truncated(vec![made, Err(Status::Malformed), made]), vec![2, 4])
    );
    let (answer, left) = ask((1..=3).map(|ino| cut(ino, 4 << 20)).collect()).await;
    assert_eq!((answer.unwrap().0, left), (BrickReply::Truncated(vec![made; 3]), vec![4]));
}

/// Page by page, as the namespace looks for chunks of no use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_each_file_the_last_chunk_is_told() {
    let cluster = Cluster::pair().await;
    for chunk in [key(1, 0), key(1, 5), key(2, 0), key(2, 1), key(9, 3)] {
        cluster.write(chunk, 0, b"x").await;
    }
    let net = cluster.net(Role::Namespace);
    for (after, told, is_all) in
        [(None, [key(1, 5), key(2, 0)], false), (Some(key(2, 0)), [key(2, 1), key(9, 3)], true)]
    {
        let asked = cluster
            .raw(&net, 1, cluster.namespace.map().epoch, BrickRequest::Files { after, max: 3 }, Bytes::new())
            .await;
        let Ok((BrickReply::Files { last_chunks: lasts, end }, _)) = asked else { panic!("{asked:?}") };
        assert_eq!((lasts.keys().collect::<Vec<_>>(), end), (told.to_vec(), is_all));
    }
}

/// A trim that was given up and comes late takes nothing of what was written since a later one was answered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_trim_takes_nothing() {
    let cluster = Cluster::pair().await;
    cluster.write(key(8, 0), 0, &[1; 30_000]).await;
    let (net, epoch) = (cluster.net(Role::Namespace), cluster.namespace.map().epoch);
    let (older, newer) = (cluster.trim_of(8, 100), cluster.trim_of(8, 100));
    for brick in [0, 1] {
        cluster.raw(&net, brick, epoch, newer.clone(), Bytes::new()).await.unwrap();
    }
    cluster.write(key(8, 0), 20_000, &[2; 1000]).await;
    for brick in [0, 1] {
        let late = cluster.raw(&net, brick, epoch, older.clone(), Bytes::new()).await;
        assert_eq!(status(late), Status::Busy);
        assert_eq!(cluster.read(brick, key(8, 0), 20_000, 1000).await, vec![2; 1000]);
    }
}

/// A trim that was answered comes once more, as out of a queue of the network: it is answered as before, and takes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_that_comes_twice_takes_nothing_more() {
    let cluster = Cluster::pair().await;
    cluster.write(key(8, 0), 0, &[1; 30_000]).await;
    let (net, epoch, trim) =
        (cluster.net(Role::Namespace), cluster.namespace.map().epoch, cluster.trim_of(8, 100));
    let mut answers = Vec::new();
    for brick in [0, 1] {
        answers.push(cluster.raw(&net, brick, epoch, trim.clone(), Bytes::new()).await.unwrap());
    }
    cluster.write(key(8, 0), 20_000, &[2; 1000]).await;
    for (brick, first) in (0..).zip(answers) {
        assert_eq!(cluster.raw(&net, brick, epoch, trim.clone(), Bytes::new()).await.unwrap(), first);
        assert_eq!(cluster.read(brick, key(8, 0), 20_000, 1000).await, vec![2; 1000]);
    }
}

/// By a later map the namespace may have asked others, and the file have been written again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_by_an_earlier_map_takes_nothing() {
    let cluster = Cluster::pair().await;
    cluster.write(key(8, 0), 0, &[1; 300]).await;
    let (net, before) = (cluster.net(Role::Namespace), cluster.namespace.map().epoch);
    cluster.namespace.change(|_| {});
    let trim = cluster.trim_of(8, 100);
    let now = cluster.namespace.map().epoch;
    assert!(now > before);
    for brick in [0, 1] {
        cluster.raw(&net, brick, now, cluster.trim_of(9, 0), Bytes::new()).await.unwrap();
        let late = cluster.raw(&net, brick, before, trim.clone(), Bytes::new()).await;
        assert_eq!(status(late), Status::Busy);
        assert_eq!(cluster.read(brick, key(8, 0), 0, 300).await, vec![1; 300]);
    }
    for brick in [0, 1] {
        cluster.raw(&net, brick, now, trim.clone(), Bytes::new()).await.unwrap();
        assert_eq!(cluster.read(brick, key(8, 0), 0, 300).await, vec![1; 100]);
    }
}

/// Changes that only a member has, of more chunks than it can ask about in one call, go though nobody reads them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_settles_all_its_marks_unasked() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"on both").await;
    let forward = |index| cluster.forward(1, key(2, index), ChunkVersion(0), ChunkVersion(1), b"on one");
    for first in (0..1200).step_by(50) {
        futures_util::future::join_all((first..first + 50).map(forward)).await;
    }
    cluster.until_equal(0, 1).await;
    assert_eq!(cluster.holds(1).await.len(), 1);
}

/// The lost bytes before the write would otherwise read as zeros.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_behind_lost_data_is_rejected() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"data").await;
    let append = async |key, offset: u32| {
        let request = BrickRequest::Write {
            chain: cluster.chain(CHAIN),
            key,
            writer: cluster.writer(),
            answered_below: CallSeq(0),
            change: WriteOp::Write { offset },
            below: Default::default(),
            follows: offset.into(),
        };
        cluster.call(0, request, Bytes::from_static(b"more")).await
    };
    let lost = Status::DataLost(wire::version::Added(()));
    assert_eq!(status(append(key(1, 0), 5).await), lost);
    assert_eq!(status(append(key(2, 0), 4).await), lost);
    append(key(1, 0), 4).await.unwrap();
}

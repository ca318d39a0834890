//! What a member makes of the calls that bring it up to date, also of those that no head would make.

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Extent, LostBlock, PatchPart, Span, SpanDetail};
use wire::id::{BrickId, ChunkVersion};
use wire::net::{CallError, Role};
use wire::status::Status;

use crate::support::{CHAIN, Cluster, key, status};

fn extents(ranges: &[(u32, u32)]) -> Vec<Extent> {
    ranges.iter().map(|&(offset, len)| Extent { offset, len }).collect()
}

/// The only part that makes one copy without holes into another, with so many bytes from its beginning.
fn part(from: ChunkSummary, to: ChunkSummary, len: u32) -> PatchPart {
    PatchPart {
        to,
        base: (from.version, from.digest),
        ranges: extents(&[(0, len)]),
        first: Some(extents(&[(0, to.len)])),
        mask: Default::default(),
        last: true,
        lost: Vec::new(),
    }
}

/// As another member.
async fn ask(cluster: &Cluster, request: BrickRequest, payload: &[u8]) -> Result<BrickReply, CallError> {
    let (net, epoch) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    Ok(cluster.raw(&net, 1, epoch, request, Bytes::copy_from_slice(payload)).await?.0)
}

async fn patch(cluster: &Cluster, parts: Vec<PatchPart>, payload: &[u8]) -> Vec<Result<(), Status>> {
    match ask(cluster, BrickRequest::Patch { chain: cluster.chain(CHAIN), parts }, payload).await.unwrap() {
        BrickReply::Patched(taken) => taken,
        other => panic!("{other:?}"),
    }
}

/// A pair with a chunk that was "first" and is "second", and what the member had of both.
async fn written_twice() -> (Cluster, ChunkSummary, ChunkSummary) {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"first").await;
    let before = cluster.holds(1).await[0].0;
    cluster.write(key(1, 0), 0, b"second").await;
    let now = cluster.holds(1).await[0].0;
    (cluster, before, now)
}

/// A part of a copy that comes after the copy has changed is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_parts_change_nothing() {
    let (cluster, before, _) = written_twice().await;
    assert_eq!(patch(&cluster, vec![part(before, before, 5)], b"first").await, [Err(Status::Busy)]);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "second");
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
}

/// The first one lacks a unit, as when two that differ have the same short digest; the second is late. Of both the member keeps what it had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_chunk_of_a_patch_is_taken_by_itself() {
    let cluster = Cluster::pair().await;
    for ino in 1..=3 {
        cluster.write(key(ino, 0), 0, &[1; 9000]).await;
    }
    cluster.write(key(4, 0), 0, &[&[2; 64][..], &[1; 8936]].concat()).await;
    let held = cluster.holds(1).await;
    let (old, new) = (|at: usize| held[at].0, held[3].0);
    let to = |at| ChunkSummary { key: old(at).key, version: ChunkVersion(old(at).version.0 + 1), ..new };
    let parts = vec![part(old(0), to(0), 32), part(to(1), to(1), 64), part(old(2), to(2), 64)];
    let payload = [&[2; 32][..], &[9; 64], &[2; 64]].concat();
    assert_eq!(patch(&cluster, parts, &payload).await, [Err(Status::Corrupt), Err(Status::Busy), Ok(())]);
    assert_eq!(cluster.holds(1).await, [held[0], held[1], (to(2), held[3].1, 0), held[3]]);
}

/// Ranges that don't fit their payload, the chunk or each other change nothing, and nothing is told of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_that_make_no_sense_are_refused() {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, &[1; 9000]).await;
    let held = cluster.holds(1).await;
    let (chain, to) = (cluster.chain(CHAIN), held[0].0);
    let refusal = async |request, bytes| status(ask(&cluster, request, &vec![2; bytes]).await);
    let lost = vec![LostBlock { block: 0, checksum: 0 }];
    let all = &[(0, 9000)][..];
    for (ranges, bytes, lost, blocks) in [
        (&[(0, 512)][..], 511, vec![], all),
        (&[(0, 512)], 513, vec![], all),
        (&[(8704, 512)], 512, vec![], all),
        (&[(512, 512), (0, 512)], 1024, vec![], all),
        (&[(512, 512)], 512, lost.clone(), all),
        (&[(0, 512), (1024, 512)], 1024, lost, all),
        (&[(0, 512)], 512, vec![], &[(0, 9001)]),
        (&[(0, 512)], 512, vec![], &[(0, 5000)]),
        (&[(0, 512)], 512, vec![], &[(1, 8999)]),
        (&[(0, 512)], 512, vec![], &[(4096, 4096), (0, 4096)]),
    ] {
        let parts = vec![PatchPart {
            ranges: extents(ranges),
            first: Some(extents(blocks)),
            lost,
            ..part(to, to, 1)
        }];
        assert_eq!(refusal(BrickRequest::Patch { chain, parts }, bytes).await, Status::Malformed);
    }
    assert_eq!(refusal(BrickRequest::Patch { chain, parts: Vec::new() }, 0).await, Status::Malformed);
    for (ranges, unit_bytes) in [(&[(0, 512)][..], 0), (&[(0, 512)], 1), (&[(0, 512), (1 << 20, 512)], 512)] {
        let digests =
            BrickRequest::Digests { chain, key: to.key, ranges: extents(ranges), unit_bytes, salt: [0; 32] };
        assert_eq!(refusal(digests, 0).await, Status::Malformed);
    }
    for inos in [&[][..], &[5], &[7, 6], &[6, 6]] {
        let spans = inos.iter().map(|ino| Span { last: key(*ino, 0), detail: SpanDetail::Chunks }).collect();
        let survey = BrickRequest::CompareSpans { chain: CHAIN, after: Some(key(5, 0)), spans, salt: [0; 8] };
        assert_eq!(refusal(survey, 0).await, Status::Malformed);
    }
    assert_eq!(cluster.holds(1).await, held);
}

/// `check --repair` finds a copy that is older than its head's, and has the head make it equal; nobody else may ask for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_is_made_equal_when_the_administrator_asks() {
    let (cluster, before, now) = written_twice().await;
    assert_eq!(patch(&cluster, vec![part(now, before, 5)], b"first").await, [Ok(())]);
    let (chain, epoch) = (cluster.chain(CHAIN), cluster.namespace.map().epoch);
    let level = || BrickRequest::Reconcile { chain, key: key(1, 0), replica: BrickId(1) };
    assert_eq!(status(cluster.call(0, level(), Bytes::new()).await), Status::Forbidden);
    let admin = cluster.net(Role::Admin);
    assert_eq!(status(cluster.raw(&admin, 1, epoch, level(), Bytes::new()).await), Status::WrongMember);
    assert_eq!(cluster.raw(&admin, 0, epoch, level(), Bytes::new()).await.unwrap().0, BrickReply::Done);
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    assert_eq!(cluster.read(1, key(1, 0), 0, 9).await, "second");
}

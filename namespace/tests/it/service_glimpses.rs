//! `stat` of files whose write leases other sessions hold.

use std::collections::BTreeSet;
use std::time::Duration;

use wire::id::{DirCookie, LockHandle, MapEpoch};
use wire::meta::*;
use wire::status::Status;

use crate::cluster::{Client, Cluster, until};
use crate::harness::{ROOT, acquire, empty_flush, file_state, flush, name, written};
use crate::service_helpers::CREATORS_GRANT;
use crate::service_locks::whole_file;

impl Client {
    /// The numbers of the next glimpses. No lease may be recalled meanwhile.
    async fn until_glimpsed(&self) -> Vec<u64> {
        until("a glimpse arrives", async || {
            let LeaseRecalls { leases, glimpses, .. } = self.recalls(1000).await;
            assert_eq!(leases, []);
            (!glimpses.is_empty()).then(|| glimpses.into_iter().map(|(number, _)| number).collect())
        })
        .await
    }

    async fn answer(&self, numbers: Vec<u64>, written: Option<Written>) {
        let answers = numbers.into_iter().map(|number| (number, written)).collect();
        assert_eq!(self.fs(FsRequest::Lease(LeaseRequest::Glimpsed(answers))).await, Ok(FsReply::Done));
    }

    /// Sends a request while `holder` answers every glimpse with `written`, and returns the attributes in the reply.
    async fn stat_while(&self, request: FsRequest, holder: &Client, written: Option<Written>) -> Vec<Attr> {
        let answering = async {
            loop {
                holder.answer(holder.until_glimpsed().await, written).await;
            }
        };
        let reply = tokio::select! {
            reply = self.retried(request) => reply.unwrap(),
            () = answering => unreachable!(),
        };
        match reply {
            FsReply::Attr(attr) => vec![attr],
            FsReply::Entries { entries, .. } => {
                entries.into_iter().map(|entry| entry.attr.unwrap()).collect()
            }
            other => panic!("{other:?}"),
        }
    }
}

fn list_root() -> FsRequest {
    FsRequest::ReadDir { ino: ROOT, after: DirCookie(0), max: 10, with_attrs: true }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stat_shows_unflushed_writes_and_recalls_nothing() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let mtime = Timestamp::now();
    for request in
        [FsRequest::GetAttr { ino }, FsRequest::Lookup { parent: ROOT, name: name("f") }, list_root()]
    {
        let attr = other.stat_while(request, &writer, written(300, mtime)).await.remove(0);
        assert_eq!((attr.size, attr.allocated_bytes, attr.mtime), (300, 300, mtime));
    }
    assert_eq!(
        writer.attr(FsRequest::GetAttr { ino }).await.unwrap().size,
        0,
        "the namespace stored nothing"
    );
    assert_eq!(writer.write_and_release(ino, CREATORS_GRANT, 400).await.attr.size, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stat_shows_writes_that_were_flushed_while_it_waited() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let stat = other.spawn(FsRequest::GetAttr { ino });
    let numbers = writer.until_glimpsed().await;
    let flushed = writer.write_and_release(ino, CREATORS_GRANT, 300).await.attr;
    writer.answer(numbers, None).await;
    assert_eq!(stat.await.unwrap(), Ok(FsReply::Attr(flushed)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stat_shows_the_ctime_of_the_flush() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let before = writer.attr(FsRequest::GetAttr { ino }).await.unwrap();
    // The earliest time that a mount's clock can give the write.
    let written = written(300, before.ctime.next());
    let seen = other.stat_while(FsRequest::GetAttr { ino }, &writer, written).await.remove(0);
    let flushed =
        file_state(writer.fs(flush(Flush { written, ..empty_flush(ino, CREATORS_GRANT) })).await).attr;
    assert!(seen.ctime > before.ctime && seen.ctime == flushed.ctime, "{before:?}, {seen:?}, {flushed:?}");
}

/// A `chmod` follows two writes, and is committed before their flushes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushes_of_earlier_writes_keep_the_ctime() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let writes = [100, 200].map(|end| written(end, Timestamp::now()));
    let changes = AttrChanges { mode: Some(0o600), ..AttrChanges::default() };
    let mut last = writer.attr(FsRequest::SetAttr { ino, changes, checked: None.into() }).await.unwrap();
    for written in writes {
        let flushed =
            file_state(writer.fs(flush(Flush { written, ..empty_flush(ino, CREATORS_GRANT) })).await).attr;
        assert_eq!(flushed.ctime, last.ctime);
        assert!(flushed.change_id() > last.change_id(), "{last:?}, {flushed:?}");
        last = flushed;
    }
}

/// A holder that always takes longer than the leader's interval between glimpses must not block `stat` forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_answer_counts_after_a_repeated_glimpse() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let answering = async {
        let first = writer.until_glimpsed().await;
        writer.until_glimpsed().await;
        writer.answer(first, written(300, Timestamp::now())).await;
    };
    let (attr, ()) = tokio::join!(other.attr(FsRequest::GetAttr { ino }), answering);
    assert_eq!(attr.map(|attr| attr.size), Ok(300));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stat_stops_waiting_for_a_session_that_ends() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let stat = other.spawn(FsRequest::GetAttr { ino });
    writer.until_glimpsed().await;
    cluster.request(ClusterRequest::EndSession(writer.session)).await.unwrap();
    assert!(matches!(stat.await.unwrap(), Ok(FsReply::Attr(attr)) if attr.size == 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_counts_writes_to_a_hard_linked_file_once() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    writer.fs(FsRequest::Link { ino, parent: ROOT, name: name("g"), checked: None.into() }).await.unwrap();
    let attrs = other.stat_while(list_root(), &writer, written(300, Timestamp::now())).await;
    assert_eq!(Vec::from_iter(attrs.iter().map(|attr| attr.allocated_bytes)), [300, 300]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_unflushed_write_hides_no_later_shared_write() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [early, late, other] = cluster.clients().await;
    let ino = early.file("f", 100).await;
    file_state(early.fs(acquire(ino, WriteMode::Shared, None)).await);
    let unflushed = written(50, Timestamp::now());
    let grant = file_state(late.fs(acquire(ino, WriteMode::Shared, None)).await).versions.data;
    let last = Flush { written: written(200, Timestamp::now()), release: true, ..empty_flush(ino, grant) };
    let flushed = file_state(late.fs(flush(last)).await).attr;
    let attr = other.stat_while(FsRequest::GetAttr { ino }, &early, unflushed).await.remove(0);
    assert_eq!((attr.size, attr.mtime), (200, flushed.mtime));
}

/// Recalls, glimpses, cluster maps and broken locks reach a client through the same long poll.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn glimpses_do_not_delay_a_new_map() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    assert_eq!(other.fs(FsRequest::GetAttr { ino }).await, Err(Status::Busy), "the writer has not polled");
    let poll = async |after| writer.cluster(ClusterRequest::GetMap { after, wait_ms: 0 }).await.unwrap();
    let ClusterReply::Map(map) = poll(MapEpoch(0)).await else { panic!("the map is newer") };
    assert!(matches!(poll(map.epoch).await, ClusterReply::LeaseRecalls { .. }));
}

mod slow {
    use super::*;

    /// A session that does not release a broken lock in time is evicted, so glimpses must not starve that recall.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn glimpses_alternate_with_lock_recalls() {
        let cluster = Cluster::new(0, |config| config.recall_grace = Duration::from_secs(600)).await;
        let [writer, other] = cluster.clients().await;
        let ino = writer.create("f", Access::Write).await;
        let locked = writer.fs(FsRequest::Lock(whole_file(ino))).await;
        let Ok(FsReply::Locked { generation, .. }) = locked else { panic!("{locked:?}") };
        let breaking = other.spawn(FsRequest::BreakLock { ino, generation });
        let poll = async || match writer
            .cluster(ClusterRequest::GetMap { after: MapEpoch(u64::MAX), wait_ms: 20_000 })
            .await
        {
            Ok(ClusterReply::LockRecalls { .. }) => "locks",
            Ok(ClusterReply::LeaseRecalls { .. }) => "files",
            other => panic!("{other:?}"),
        };
        assert_eq!(poll().await, "locks");
        let mut replies = BTreeSet::new();
        for _ in 0..2 {
            assert_eq!(
                other.fs(FsRequest::GetAttr { ino }).await,
                Err(Status::Busy),
                "a glimpse is left to deliver"
            );
            replies.insert(poll().await);
        }
        assert_eq!(replies, BTreeSet::from(["files", "locks"]));
        writer.fs(FsRequest::DropLocks { ino, handle: LockHandle(5) }).await.unwrap();
        assert_eq!(breaking.await.unwrap(), Ok(FsReply::Done));
    }
}

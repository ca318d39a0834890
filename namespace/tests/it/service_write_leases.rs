//! Write leases over the network: recalls, the queue of writers, evictions and changes of leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use wire::id::MapEpoch;
use wire::meta::WriteMode::{Exclusive, Shared};
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Client, Cluster, until};
use crate::delegations::create;
use crate::harness::{ROOT, acquire, empty_flush, file_state, flush, name, new, release, written};
use crate::raft_harness::RaftCluster;
use crate::service_helpers::{CREATORS_GRANT, close, mkdir, open, read};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_waits_for_the_writer() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, reader] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    assert!(!file_state(writer.fs(read(ino)).await).others_write, "a holder does not wait for itself");
    assert!(file_state(reader.fs(open(ino, Access::Read)).await).others_write, "an open does not wait");
    let reading = reader.spawn(read(ino));
    // The second recall stands for one after a lost reply.
    for _ in 0..2 {
        assert_eq!(writer.until_recalled(ino, CREATORS_GRANT).await, RecalledFor::Reader);
    }
    assert!(!reading.is_finished());
    writer.write_and_release(ino, CREATORS_GRANT, 300).await;
    let file = file_state(reading.await.unwrap());
    assert_eq!((file.attr.size, file.others_write), (300, false));
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_waits_for_a_resumed_grant() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, reader] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let reading = reader.spawn(read(ino));
    writer.until_recalled(ino, CREATORS_GRANT).await;
    let resumed = file_state(writer.fs(acquire(ino, Exclusive, Some(CREATORS_GRANT))).await).versions.data;
    writer.until_recalled(ino, resumed).await;
    writer.write_and_release(ino, resumed, 300).await;
    assert_eq!(file_state(reading.await.unwrap()).attr.size, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_for_inline_data_waits_for_the_writer() {
    let cluster = Cluster::new(0, |config| config.replicas = 1).await;
    let [writer, reader] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let store = |text: &'static str, release| {
        flush(Flush {
            storage: Some(Storage::Inline(text.into())),
            release,
            ..empty_flush(ino, CREATORS_GRANT)
        })
    };
    file_state(writer.fs(store("old", false)).await);
    let mut reading = reader.spawn(FsRequest::ReadInline { ino });
    tokio::select! {
        reason = writer.until_recalled(ino, CREATORS_GRANT) => assert_eq!(reason, RecalledFor::Reader),
        early = &mut reading => panic!("{early:?}"),
    }
    file_state(writer.fs(store("new", true)).await);
    assert!(
        matches!(reading.await.unwrap(), Ok(FsReply::InlineFile { data: content, .. }) if content == "new")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inline_data_needs_as_many_servers_as_replicas() {
    let cluster = Cluster::new(0, |config| config.replicas = 2).await;
    let client = cluster.client(1).await;
    let ino = client.create("f", Access::Write).await;
    let inline = Flush { storage: Some(Storage::Inline("a".into())), ..empty_flush(ino, CREATORS_GRANT) };
    assert!(matches!(client.fs(flush(inline)).await, Ok(FsReply::NotInline(attr)) if attr.size == 0));
}

/// Each appender finds the size that the one before it left. A writer that releases and asks again goes last.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_writers_are_served_in_order() {
    let cluster = Cluster::new(0, |_| {}).await;
    let clients: [Arc<Client>; 3] = cluster.clients().await;
    let ino = clients[0].create("journal", Access::Write).await;
    let (mut grant, mut size) = (CREATORS_GRANT, 0);
    let mut next = clients[1].spawn(acquire(ino, Exclusive, None));
    for turn in 0..9 {
        let holder = &clients[turn % 3];
        // The recall shows that the next writer is in the queue.
        assert_eq!(holder.until_recalled(ino, grant).await, RecalledFor::Writer);
        let later = clients[(turn + 2) % 3].spawn(acquire(ino, Exclusive, None));
        size += 100;
        holder.write_and_release(ino, grant, size).await;
        let file = file_state(std::mem::replace(&mut next, later).await.unwrap());
        assert_eq!((file.attr.size, file.versions.data.0), (size, grant.0 + 1));
        grant = file.versions.data;
    }
    assert!(!next.is_finished());
    next.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_and_mtime_change_follow_the_holders_writes() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, other] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let truncating = tokio::spawn({
        let other = other.clone();
        async move { other.set_size(ino, 10).await }
    });
    writer.until_recalled(ino, CREATORS_GRANT).await;
    writer.write_and_release(ino, CREATORS_GRANT, 300).await;
    assert_eq!(truncating.await.unwrap().unwrap().size, 10);

    let (grant, mtime) = (writer.acquire(ino).await.versions.data, Timestamp { secs: 17, nanos: 0 });
    let changes = AttrChanges { mtime: Some(SetTime::To(mtime)), ..AttrChanges::default() };
    let touching = other.spawn(FsRequest::SetAttr { ino, changes, checked: None.into() });
    assert_eq!(writer.until_recalled(ino, grant).await, RecalledFor::Reader);
    writer.write_and_release(ino, grant, 300).await;
    assert!(
        matches!(touching.await.unwrap(), Ok(FsReply::Attr(attr)) if (attr.size, attr.mtime) == (300, mtime))
    );
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_and_exclusive_writers_recall_every_shared_writer() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [one, two, third] = cluster.clients().await;
    let ino = one.file("f", 0).await;
    for (request, reason, size) in
        [(read(ino), RecalledFor::Reader, 100), (acquire(ino, Exclusive, None), RecalledFor::Writer, 200)]
    {
        let mut grants = Vec::new();
        for holder in [&one, &two] {
            grants.push((holder, file_state(holder.fs(acquire(ino, Shared, None)).await).versions.data));
        }
        let waiting = third.spawn(request);
        for ((holder, grant), end) in grants.into_iter().zip([size - 50, size]) {
            assert_eq!(holder.until_recalled(ino, grant).await, reason);
            assert!(!waiting.is_finished());
            holder.write_and_release(ino, grant, end).await;
        }
        let file = file_state(waiting.await.unwrap());
        assert_eq!((file.attr.size, file.others_write), (size, false));
    }
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_writer_evicts_an_unresponsive_holder() {
    let cluster = Cluster::new(2, |config| config.session_ttl = Duration::from_secs(1)).await;
    let [holder, other] = cluster.clients().await;
    let ino = holder.file("f", 100).await;
    let lost = holder.acquire(ino).await.versions.data;
    assert!(file_state(other.retried(read(ino)).await).others_write);
    assert_eq!(other.attr(FsRequest::GetAttr { ino }).await.unwrap().size, 100);
    assert!(cluster.has_session(holder.session).await);

    let granted = other.acquire(ino).await;
    assert_eq!(holder.renew(None).await, Err(Status::SessionGone));
    assert_eq!(cluster.truncated_by(ino, 100).len(), 2, "the bytes past the flushed size are truncated");
    assert!(cluster.map().await.blocked.since(holder.session).is_some_and(|since| since <= granted.map));
    let returned = cluster.client(1).await;
    assert_eq!(returned.fs(acquire(ino, Exclusive, Some(lost))).await, Ok(FsReply::Superseded));
    assert!(other.recalls(0).await.leases.is_empty(), "a superseded request recalls nothing");
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn executed_file_is_not_written() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, runner] = cluster.clients().await;
    let ino = writer.create("program", Access::Write).await;
    let starting = runner.spawn(open(ino, Access::Execute));
    writer.until_recalled(ino, CREATORS_GRANT).await;
    writer.write_and_release(ino, CREATORS_GRANT, 300).await;
    assert_eq!(file_state(starting.await.unwrap()).attr.size, 300);
    for request in [open(ino, Access::Write), acquire(ino, Exclusive, None), acquire(ino, Shared, None)] {
        assert_eq!(writer.fs(request).await, Err(FsError::TextBusy.into()));
    }
    runner.fs(close(ino, Access::Execute)).await.unwrap();
    assert_eq!(writer.acquire(ino).await.attr.size, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_resumes_its_lease_while_an_execution_waits() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, runner] = cluster.clients().await;
    let ino = writer.create("program", Access::Write).await;
    let starting = runner.spawn(open(ino, Access::Execute));
    writer.until_recalled(ino, CREATORS_GRANT).await;
    let resumed = file_state(writer.fs(acquire(ino, Exclusive, Some(CREATORS_GRANT))).await).versions.data;
    writer.write_and_release(ino, resumed, 300).await;
    assert_eq!(file_state(starting.await.unwrap()).attr.size, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_learns_of_running_programs_before_it_grants() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let [writer, runner] = cluster.clients().await;
    let ino = writer.file("program", 300).await;
    let changes = AttrChanges { mode: Some(0o755), ..AttrChanges::default() };
    writer.fs(FsRequest::SetAttr { ino, changes, checked: None.into() }).await.unwrap();
    file_state(runner.fs(open(ino, Access::Execute)).await);
    cluster.restart().await;
    let writing = writer.spawn(acquire(ino, Exclusive, None));
    writer.renew(Some(Vec::new())).await.unwrap();
    runner.renew(Some(vec![(ino, Access::Execute)])).await.unwrap();
    assert_eq!(writing.await.unwrap(), Err(FsError::TextBusy.into()));
}

/// The client has no handle to close after such an open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn execution_that_did_not_start_blocks_no_writer() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, runner] = cluster.clients().await;
    let ino = writer.create("program", Access::Write).await;
    assert_eq!(runner.fs(open(ino, Access::Execute)).await, Err(Status::Busy));
    writer.fs(release(ino, CREATORS_GRANT)).await.unwrap();
    assert_eq!(writer.acquire(ino).await.versions.data.0, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_recalls_read_leases() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, reader] = cluster.clients().await;
    let (ino, held) = (writer.file("f", 9).await, writer.create("held", Access::Write).await);
    assert_eq!(
        reader.leased(open(held, Access::Read)).await.1,
        None,
        "another session holds the write lease"
    );
    let leased = reader.leased(FsRequest::GetAttr { ino }).await.1.unwrap();
    assert_eq!(leased.versions, [(ino, FileVersions::default())]);
    assert_eq!(reader.recalled_inodes().await, []);
    writer.acquire(ino).await;
    assert_eq!(reader.recalled_inodes().await, [ino]);
}

/// The creator gets its lease back in a new session without an `Acquire`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_delegated_create_recalls_read_leases() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [creator, reader] = cluster.clients().await;
    let dir = creator.mkdir(ROOT, "dir").await;
    let taken = creator.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 1 }).await;
    let Ok(FsReply::Delegation { reserved: ReservedInodes { first: ino, .. }, at, .. }) = taken else {
        panic!("{taken:?}")
    };
    let steps = vec![DelegatedStep { at, session: creator.session, op: create(dir, "f", ino, true) }];
    let flush_steps =
        FsRequest::FlushDelegated { incarnation: wire::id::BootId(7), first: 1, steps, reserve: 0 };
    creator.fs(flush_steps.clone()).await.unwrap();
    let returned = cluster.client(1).await;
    assert!(reader.leased(FsRequest::GetAttr { ino }).await.1.is_some());
    returned.fs(flush_steps).await.unwrap();
    assert_eq!(reader.recalled_inodes().await, [ino]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_for_writing_says_whether_the_quota_is_used_up() {
    let cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let ino = client.file("f", 8192).await;
    for (bytes, is_full) in [(1 << 20, false), (4096, true)] {
        let limits = Limits { bytes: Some(bytes), files: None };
        client.fs(FsRequest::SetQuota { of: QuotaOf::Dir(ROOT), limits }).await.unwrap();
        assert_eq!(file_state(client.fs(open(ino, Access::Write)).await).is_full, is_full);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_lease_outlives_its_leader() {
    let mut servers = RaftCluster::new(3, |_| {}).await;
    let (holder, other) = (servers.caller(1).await, servers.caller(2).await);
    let mknod =
        FsRequest::Mknod { parent: ROOT, name: name("f"), new: new(0o644), kind: FileKind::File, rdev: 0 };
    let ino = holder.fs(mknod).await.unwrap().attr().unwrap().ino;
    let grant = file_state(holder.fs(acquire(ino, Exclusive, None)).await).versions.data;
    servers.kill(servers.leader().await).await;
    let waiting = tokio::spawn(async move { other.fs(acquire(ino, Exclusive, None)).await });
    until("the new leader recalls the grant", async || {
        holder
            .cluster(ClusterRequest::Renew {
                map: MapEpoch(u64::MAX),
                open: Some(Vec::new()),
                query: None.into(),
            })
            .await
            .unwrap();
        let reply = holder.cluster(ClusterRequest::GetMap { after: MapEpoch(u64::MAX), wait_ms: 500 }).await;
        let ClusterReply::LeaseRecalls { files, .. } = reply.unwrap() else { return None };
        (files.leases == [(ino, grant, RecalledFor::Writer)]).then_some(())
    })
    .await;
    assert!(!waiting.is_finished());
    let last = Flush { written: written(300, Timestamp::now()), release: true, ..empty_flush(ino, grant) };
    file_state(holder.fs(flush(last)).await);
    let file = file_state(waiting.await.unwrap());
    assert_eq!((file.attr.size, file.versions.data.0), (300, grant.0 + 1));
    servers.stop_and_compare(&BTreeSet::from(["f".to_owned()])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_leases_only_entries_without_a_holder() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, reader] = cluster.clients().await;
    let quiet = writer.file("quiet", 5).await;
    writer.create("written", Access::Write).await;
    let dir = writer.attr(mkdir("delegated")).await.unwrap().ino;
    writer.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 }).await.unwrap();
    let list = async |start, max| match reader
        .leased(FsRequest::List(List { dir: ROOT, start, max, with_attrs: true }))
        .await
    {
        (FsReply::Page(page), Some(leased)) => (page, leased),
        other => panic!("{other:?}"),
    };
    // The writer answers no glimpse and no recall.
    let (page, leased) = list(PageStart::Near(name("written")), 10).await;
    let sizes: Vec<_> = page.entries.iter().map(|entry| Some(entry.attr.as_ref()?.size)).collect();
    assert_eq!((sizes, page.end), (vec![Some(5), None, None], true));
    assert!(leased.inodes == [page.dir] && leased.versions_of(quiet).is_some());
    let (page, _) = list(PageStart::Near(name("written")), 1).await;
    assert_eq!((&page.entries[0].name, page.end), (&name("written"), false));
    assert_eq!(list(PageStart::Near(name("absent")), 1).await.0.entries, []);
    let _change = writer.spawn(FsRequest::SetAttr {
        ino: quiet,
        changes: AttrChanges::default(),
        checked: None.into(),
    });
    until("the lease is recalled", async || (reader.recalled_inodes().await == [quiet]).then_some(())).await;
}

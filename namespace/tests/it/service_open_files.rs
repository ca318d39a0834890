//! Files that are unlinked while they are open, and when the service frees them.

use std::time::Duration;

use wire::id::MapEpoch;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Cluster, until};
use crate::harness::{ROOT, file_state, name, new, release};
use crate::service_helpers::{CREATORS_GRANT, close, exists, open, until_freed};

/// Invariant 2 of the crate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlinked_files_live_while_open() {
    let cluster = Cluster::new(2, |_| {}).await;
    let (one, two) = (cluster.client(1).await, cluster.client(2).await);
    let kept = one.file("kept", 100).await;
    let other = one.file("other", 100).await;
    two.fs(open(kept, Access::Read)).await.unwrap();
    one.unlink("kept").await;
    one.unlink("other").await;
    until_freed(&one, other).await;
    assert_eq!(one.attr(FsRequest::GetAttr { ino: kept }).await.unwrap().nlink, 0);
    assert_eq!(cluster.status().await.orphans, 1);
    two.fs(close(kept, Access::Read)).await.unwrap();
    until_freed(&one, kept).await;
    until("the chunks are deleted", async || (cluster.truncated_by(kept, 0).len() == 2).then_some(())).await;
    until("no truncation is pending", async || {
        (cluster.status().await.pending_truncations == 0).then_some(())
    })
    .await;
    assert_eq!(two.fs(open(kept, Access::Read)).await, Err(FsError::Stale.into()));
    // The end of a session closes its files.
    let held = two.create("held", Access::Read).await;
    one.unlink("held").await;
    assert!(exists(&one, held).await);
    two.cluster(ClusterRequest::CloseSession).await.unwrap();
    until_freed(&one, held).await;
    cluster.assert_consistent().await;
}

/// A close arrives late, after its retry was answered and the file was opened again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_close_frees_no_file() {
    let cluster = Cluster::new(0, |_| {}).await;
    let one = cluster.client(1).await;
    let (ino, other) = (one.create("kept", Access::Read).await, one.file("other", 0).await);
    let seq = one.next();
    one.fs_as(seq, close(ino, Access::Read)).await.unwrap();
    one.fs(open(ino, Access::Read)).await.unwrap();
    one.fs_as(seq, close(ino, Access::Read)).await.unwrap();
    one.unlink("kept").await;
    one.unlink("other").await;
    until_freed(&one, other).await;
    assert!(exists(&one, ino).await);
    one.fs(close(ino, Access::Read)).await.unwrap();
    until_freed(&one, ino).await;
}

/// After a restart, no file is freed until every session has reported its open files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_files_survive_a_restart() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let (one, two) = (cluster.client(1).await, cluster.client(2).await);
    let kept = one.create("kept", Access::Read).await;
    let other = two.create("other", Access::Read).await;
    one.unlink("kept").await;
    one.unlink("other").await;
    let renewal = |map, open| one.cluster(ClusterRequest::Renew { map, open, query: None.into() });
    let Ok(ClusterReply::Renewed { map, .. }) = renewal(MapEpoch(0), None).await else { panic!() };
    cluster.restart().await;
    renewal(map, Some(Vec::new())).await.unwrap();
    assert!(one.renew(None).await.unwrap(), "a list for the previous leader term does not count");
    assert!(!one.renew(Some(vec![(kept, Access::Read)])).await.unwrap());
    assert!(exists(&one, other).await, "the second session has not reported yet");
    assert!(!two.renew(Some(Vec::new())).await.unwrap());
    until_freed(&one, other).await;
    assert!(exists(&one, kept).await);
    one.fs(close(kept, Access::Read)).await.unwrap();
    until_freed(&one, kept).await;
    cluster.assert_consistent().await;
}

/// After a restart, unlinked files wait for every session's list of open files, but an unresponsive session is
/// evicted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlinked_files_do_not_wait_for_dead_sessions() {
    let mut cluster = Cluster::new(0, |config| {
        config.session_ttl = Duration::from_millis(500);
        config.sweep = Duration::from_millis(100);
    })
    .await;
    let (unresponsive, other) = (cluster.client(1).await, cluster.client(2).await);
    let kept = other.create("kept", Access::Read).await;
    other.unlink("kept").await;
    cluster.restart().await;
    assert_eq!(other.renew(Some(vec![])).await, Ok(false));
    until_freed(&other, kept).await;
    assert_eq!(unresponsive.renew(None).await, Err(Status::SessionGone));
    // With no file to free, an unresponsive session is not evicted.
    let unresponsive = cluster.client(1).await;
    cluster.restart().await;
    assert_eq!(other.renew(Some(vec![])).await, Ok(false));
    until("the session is unresponsive", async || {
        let sessions = cluster.status().await.sessions;
        sessions
            .iter()
            .find(|s| s.session == unresponsive.session)
            .filter(|s| s.heartbeat_age_ms > 700)
            .map(drop)
    })
    .await;
    assert_eq!(unresponsive.renew(None).await, Ok(true));
}

/// A lease outlives `close`, so the leader has to recall it before it frees the file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlinked_file_is_recalled_from_its_holder_and_freed() {
    let cluster = Cluster::new(2, |_| {}).await;
    let (holder, other) = (cluster.client(1).await, cluster.client(2).await);
    let ino = holder.file("f", 100).await;
    let grant = holder.acquire(ino).await.versions.data;
    other.unlink("f").await;
    assert_eq!(holder.until_recalled(ino, grant).await, RecalledFor::Reader);
    assert!(exists(&holder, ino).await);
    holder.fs(release(ino, grant)).await.unwrap();
    until_freed(&other, ino).await;
    until("the chunks are freed", async || (cluster.truncated_by(ino, 0).len() == 2).then_some(())).await;
    cluster.assert_consistent().await;
}

/// Only the write lease keeps a created file until its client reports the open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reported_open_outlives_the_creators_lease() {
    let cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let named = client.create("named", Access::Write).await;
    let unnamed = client.attr(FsRequest::CreateUnnamed { parent: ROOT, new: new(0o600) }).await.unwrap().ino;
    for ino in [named, unnamed] {
        let (opened, closed) = (vec![(ino, Access::Write)], Vec::new());
        client.fs(FsRequest::Lease(LeaseRequest::Opens { opened, closed })).await.unwrap();
        client.fs(release(ino, CREATORS_GRANT)).await.unwrap();
    }
    client.unlink("named").await;
    let later = client.file("later", 0).await;
    client.unlink("later").await;
    until_freed(&client, later).await;
    assert!(exists(&client, named).await && exists(&client, unnamed).await);
    client.acquire(unnamed).await;
    let link = FsRequest::Link { ino: unnamed, parent: ROOT, name: name("linked"), checked: None.into() };
    assert_eq!(client.attr(link).await.unwrap().nlink, 1);
    client.fs(close(named, Access::Write)).await.unwrap();
    until_freed(&client, named).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_open_does_not_keep_the_file() {
    let cluster = Cluster::new(0, |_| {}).await;
    let (runner, writer) = (cluster.client(1).await, cluster.client(2).await);
    let (rejected, read) = (runner.file("rejected", 9).await, runner.file("read", 9).await);
    file_state(writer.fs(open(read, Access::Read)).await);
    for (text, ino) in [("read", read), ("rejected", rejected)] {
        file_state(runner.fs(open(ino, Access::Execute)).await);
        assert_eq!(writer.fs(open(ino, Access::Write)).await, Err(FsError::TextBusy.into()));
        runner.fs(close(ino, Access::Execute)).await.unwrap();
        runner.unlink(text).await;
    }
    until_freed(&runner, rejected).await;
    assert!(exists(&runner, read).await, "an earlier open of the same session still counts");
}

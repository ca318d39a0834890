//! Metadata operations that wait for unflushed writes.

use std::time::Duration;

use tokio::time::timeout;
use wire::id::Ino;
use wire::meta::*;
use wire::version::Added;

use crate::cluster::{Client, Cluster, LONG};
use crate::delegations::{create, recalled_delegations};
use crate::harness::{ROOT, name, new};
use crate::service_helpers::CREATORS_GRANT;

fn recall_tree(top: Ino) -> FsRequest {
    FsRequest::Lease(LeaseRequest::RecallTree(Added(top)))
}

impl Client {
    pub async fn mkdir_in(&self, parent: Ino, text: &str) -> Ino {
        self.attr(FsRequest::Mkdir { parent, name: name(text), new: new(0o755) }).await.unwrap().ino
    }

    /// Creates a file and keeps its write lease.
    pub async fn create_in(&self, parent: Ino, text: &str) -> Ino {
        let (name, new) = (name(text), new(0o644));
        self.attr(FsRequest::Create { parent, name, new, exclusive: true, access: Access::Write })
            .await
            .unwrap()
            .ino
    }
}

/// The tree has a file of another session, one of the caller, and one whose newest name is outside.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_of_a_tree_waits_only_for_what_is_below_it() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [caller, deep, linked, outside] = cluster.clients().await;
    let top = caller.mkdir_in(ROOT, "top").await;
    let (sub, other) = (caller.mkdir_in(top, "sub").await, caller.mkdir_in(ROOT, "other").await);
    outside.create_in(other, "f").await;
    let mut files = Vec::new();
    for (holder, parent, text) in [(&caller, top, "own"), (&deep, sub, "deep"), (&linked, sub, "linked")] {
        files.push((holder, holder.create_in(parent, text).await));
    }
    linked
        .fs(FsRequest::Link { ino: files[2].1, parent: other, name: name("link"), checked: None.into() })
        .await
        .unwrap();
    let recalling = caller.spawn(recall_tree(top));
    // The last holder gets its recall although the others have not answered.
    for (holder, ino) in files.into_iter().rev() {
        assert_eq!(holder.until_recalled(ino, CREATORS_GRANT).await, RecalledFor::Reader);
        assert!(!recalling.is_finished());
        holder.write_and_release(ino, CREATORS_GRANT, 300).await;
    }
    assert_eq!(recalling.await.unwrap(), Ok(FsReply::Done));
    assert!(outside.recalls(0).await.is_empty());
}

/// The namespace does not know the file when the request arrives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_of_a_tree_finds_files_in_delegated_directories() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [caller, holder] = cluster.clients().await;
    let top = caller.mkdir_in(ROOT, "top").await;
    let dir = caller.mkdir_in(top, "sub").await;
    let Ok(FsReply::Delegation { reserved, at, .. }) =
        holder.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 1 }).await
    else {
        panic!("the directory was not delegated")
    };
    let recalling = caller.spawn(recall_tree(top));
    assert_eq!(recalled_delegations(&holder).await, [dir]);
    let steps =
        vec![DelegatedStep { at, session: holder.session, op: create(dir, "f", reserved.first, true) }];
    holder.fs(FsRequest::LegacyFlushDelegated { steps, reserve: 0 }).await.unwrap();
    holder.fs(FsRequest::ReleaseDelegation { dir }).await.unwrap();
    holder.until_recalled(reserved.first, CREATORS_GRANT).await;
    assert!(!recalling.is_finished());
    holder.write_and_release(reserved.first, CREATORS_GRANT, 300).await;
    assert_eq!(recalling.await.unwrap(), Ok(FsReply::Done));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_waits_for_the_first_flush_if_there_is_a_trash() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, remover] = cluster.clients().await;
    writer.create("untrashed", Access::Write).await;
    remover.unlink("untrashed").await;
    let rule = TrashRule::Keep { for_s: 86_400, min_age_s: 0, frees_early: false.into() };
    remover.fs(FsRequest::SetTrash { ino: ROOT, rule }).await.unwrap();
    let ino = writer.create("f", Access::Write).await;
    let flushing = async {
        writer.until_recalled(ino, CREATORS_GRANT).await;
        writer.write_and_release(ino, CREATORS_GRANT, 300).await;
    };
    tokio::join!(remover.unlink("f"), flushing);
    let kept = remover.attr(FsRequest::GetAttr { ino }).await.unwrap();
    assert_eq!((kept.size, kept.nlink), (300, 1));
    writer.create("stuck", Access::Write).await;
    timeout(LONG, remover.unlink("stuck")).await.expect("a writer that does not flush blocks the removal");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stat_shows_a_new_ctime_if_the_writer_is_unresponsive() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(1)).await;
    let [holder, other] = cluster.clients().await;
    let ino = holder.file("f", 100).await;
    let before = holder.acquire(ino).await.attr;
    let Ok(FsReply::Attr(after)) = other.retried(FsRequest::GetAttr { ino }).await else {
        panic!("no attributes")
    };
    assert!(after.ctime > before.ctime && after.mtime == before.mtime, "{before:?}, {after:?}");
}

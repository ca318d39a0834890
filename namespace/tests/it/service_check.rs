//! The lists of data numbers that the service gives to a check.

use wire::id::Ino;
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::cluster::{Cluster, call};
use crate::harness::{name, new};
use crate::service_helpers::{mkdir, until_freed};
use crate::service_snapshots::listed_for_check;

async fn ask(cluster: &Cluster, request: CheckRequest) -> Result<CheckReply, Status> {
    match call(&cluster.admin, cluster.endpoint(), None, 0, MetaRequest::Check(request)).await? {
        MetaReply::Check(reply) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

/// Invariant 1 of `fsck::requests::files`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_a_check_count_deleted_files() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    cluster.bricks[1].may_truncate.send_replace(false);
    let mut files = Vec::new();
    for _ in 0..4 {
        let deleted = client.file("deleted", 100).await;
        client.unlink("deleted").await;
        until_freed(&client, deleted).await;
        files.push(deleted);
    }
    files.push(client.file("kept", 100).await);
    let page = ask(&cluster, CheckRequest::Files { after: Ino(0), max: 2 }).await;
    assert!(matches!(&page, Ok(CheckReply::Inodes { inodes, end: false }) if inodes.len() == 2), "{page:?}");
    let listed: Vec<Ino> = listed_for_check(&cluster).await.into_iter().map(|(data, ..)| data).collect();
    assert_eq!(listed, files);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_numbers_are_listed_by_path() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let outer = client.file("a", 100).await;
    let parent = client.attr(mkdir("d")).await.unwrap().ino;
    let mknod = FsRequest::Mknod { parent, name: name("b"), new: new(0o644), kind: FileKind::File, rdev: 0 };
    let inner = client.attr(mknod).await.unwrap().ino;
    for (path, expected) in [
        (vec![], Ok(vec![outer, inner])),
        (vec!["d"], Ok(vec![inner])),
        (vec!["a"], Ok(vec![outer])),
        (vec!["d", "a"], Err(Status::Fs(FsError::NotFound))),
    ] {
        let request = CheckRequest::Tree { path: Added(path.into_iter().map(name).collect()), cursor: None };
        let expected = expected.map(|data| CheckReply::Tree { data: Added(data), next: None });
        assert_eq!(ask(&cluster, request).await, expected);
    }
}

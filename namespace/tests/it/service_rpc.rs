//! RPCs: which roles may send them, that each is executed once, and that acknowledged mutations are durable.

use std::sync::Arc;

use namespace::fsck::scan::verify;
use namespace::machine::Machine;
use namespace::store::db::Db;
use wire::id::Ino;
use wire::meta::*;
use wire::net::Role;
use wire::status::{FsError, Status};

use crate::cluster::{Cluster, call, copy_dir};
use crate::harness::CLUSTER;
use crate::service_helpers::mkdir;

/// Invariant 1 of the crate: the data directory holds a mutation by the time it is acknowledged. Concurrent requests
/// share a flush.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_mutations_survive_a_crash() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = Arc::new(cluster.client(1).await);
    let mut calls = tokio::task::JoinSet::new();
    for i in 0..200 {
        let client = client.clone();
        calls.spawn(async move { client.fs(mkdir(&format!("d{i}"))).await.unwrap() });
    }
    assert_eq!(calls.join_all().await.len(), 200);
    let image = cluster.dir.path().join("image");
    copy_dir(&cluster.config.dir, &image);
    let db = Arc::new(Db::open(&image).unwrap());
    let report = verify(&*db).unwrap();
    assert_eq!((report.problems, report.entries), (Vec::new(), 200));
    Machine::open(db, CLUSTER, 2, Timestamp::now()).unwrap();
    let metrics = cluster.running.as_ref().unwrap().metrics();
    assert!(metrics.commands >= 200 && metrics.batches < metrics.commands, "{metrics:?}");
    cluster.assert_consistent().await;
}

/// Duplicates of a request get the same reply, even while the first is still in progress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_request_is_executed_once() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let client = Arc::new(cluster.client(1).await);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let client = client.clone();
        calls.spawn(async move { client.fs_as(7, mkdir("d")).await });
    }
    let answers = calls.join_all().await;
    assert!(answers[0].is_ok() && answers.iter().all(|a| *a == answers[0]));
    cluster.restart().await;
    assert_eq!(client.fs_as(7, mkdir("d")).await, answers[0]);
    assert_eq!(client.fs(mkdir("d")).await, Err(Status::Fs(FsError::Exists)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_is_limited_to_its_requests() {
    let cluster = Cluster::new(0, |_| {}).await;
    let get_attr = || MetaRequest::Fs(FsRequest::GetAttr { ino: Ino::ROOT });
    let (brick, client) = (cluster.net(Role::Brick, 1), cluster.net(Role::Client, 2));
    let to = cluster.endpoint();
    assert_eq!(call(&brick, to, None, 0, get_attr()).await, Err(Status::Forbidden));
    assert!(call(&client, to, None, 0, get_attr()).await.is_ok());
    let add = MetaRequest::Cluster(ClusterRequest::AddBricks(Vec::new()));
    assert_eq!(call(&client, to, None, 0, add).await, Err(Status::Forbidden));
    assert_eq!(call(&client, to, None, 0, MetaRequest::Fs(mkdir("d"))).await, Err(Status::Malformed));
}

//! The leader's table of the load.

use wire::id::{Ino, NodeId};
use wire::meta::load::*;
use wire::meta::*;
use wire::net::Restrictions;
use wire::status::Status;
use wire::version::Added;

use crate::cluster::{Client, Cluster};
use crate::harness::name;
use crate::service_credentials::connect;

const JOB: Workload = Workload::Job { job: 9, task: 1 };

fn ops(metadata_ops: u64) -> IoCounts {
    IoCounts { metadata_ops, ..IoCounts::default() }
}

/// Reports that a user's task of [`JOB`] has made `rate` operations, on each of the inodes.
async fn report(client: &Client, uid: u32, rate: u64, inodes: &[Ino]) -> Result<ClusterReply, Status> {
    let report = LoadReport {
        consumers: vec![(Consumer { uid, workload: JOB }, ops(rate))],
        inodes: inodes.iter().map(|ino| (UsedInode { uid, ino: *ino }, ops(rate))).collect(),
    };
    client.cluster(ClusterRequest::Load(Added(LoadRequest::Report(report)))).await
}

async fn read(client: &Client, paths_of: Option<u32>) -> ClusterLoad {
    match client.cluster(ClusterRequest::Load(Added(LoadRequest::Read { paths_of }))).await {
        Ok(ClusterReply::Load(Added(load))) => *load,
        other => panic!("{other:?}"),
    }
}

fn directory(path: &'static str, uid: u32, rate: u64) -> DirectoryLoad {
    DirectoryLoad { path: path.into(), uid, rates: ops(rate) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_is_summed_and_paths_are_filtered() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [first, second, third] = cluster.clients().await;
    let dir = first.mkdir(Ino::ROOT, "dir").await;
    let file = first.create("file", Access::Read).await;
    let linked = first.create("linked", Access::Read).await;
    let link = FsRequest::Link { ino: linked, parent: dir, name: name("link"), checked: None.into() };
    first.fs(link).await.unwrap();

    report(&first, 5, 999, &[]).await.unwrap();
    report(&first, 5, 10, &[file, linked, Ino(u64::MAX)]).await.unwrap();
    report(&second, 5, 30, &[Ino::ROOT]).await.unwrap();
    report(&third, 6, 20, &[dir]).await.unwrap();
    assert_eq!(report(&third, 6, 1, &[dir; MAX_REPORTED_INODES + 1]).await, Err(Status::Malformed));
    let load = read(&first, None).await;
    assert_eq!(load.total, ops(60));
    assert_eq!(load.users, [(5, ops(40)), (6, ops(20))]);
    assert_eq!((load.consumers[0].host.as_str(), load.consumers[0].rates), ("host2", ops(40)));
    assert_eq!(load.hosts.iter().map(|(host, _)| host).collect::<Vec<_>>(), ["host2", "host3", "host1"]);
    assert_eq!(load.directories, [directory("/", 5, 40), directory("/dir", 6, 20)]);
    assert_eq!(read(&first, Some(6)).await.directories, [directory("/dir", 6, 20)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_client_neither_forges_load_nor_reads_paths() {
    let cluster = Cluster::new(0, |_| {}).await;
    let trusted = cluster.client(1).await;
    let own = trusted.mkdir(Ino::ROOT, "own").await;
    let secret = trusted.mkdir(Ino::ROOT, "secret").await;
    let node = NodeId([7; 16]);
    let restrictions = Restrictions { read_only: false, no_root: true, dir: Some(own) };
    let guest =
        connect(&cluster, &cluster.authority.issue_restricted(node, restrictions).unwrap(), node).await;

    report(&trusted, 5, 10, &[secret]).await.unwrap();
    report(&guest, 0, 99, &[own, secret]).await.unwrap();
    assert_eq!(read(&guest, None).await.directories, []);
    assert_eq!(read(&guest, Some(5)).await.directories, []);
    let impostor = Client { session: trusted.session, ..guest };
    assert_eq!(report(&impostor, 5, 1, &[]).await, Err(Status::SessionGone));

    let load = read(&trusted, None).await;
    let host = format!("guest (credential {node})");
    let consumer = Consumer { uid: 65534, workload: Workload::Other };
    assert_eq!(load.consumers[0], ConsumerLoad { consumer, host, rates: ops(99) });
    assert_eq!(load.directories, [directory("/own", 65534, 99), directory("/secret", 5, 10)]);
}

//! The client in a cluster with several pools.

use std::sync::Arc;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error, File, OpenOptions};
use rustix::io::Errno;
use wire::id::{BrickId, ChainId, PoolId};
use wire::map::{PoolRecord, Redundancy, ReplicaState};
use wire::status::Status;

use crate::bricks::Fault;
use crate::cluster::{Cluster, pattern, until};
use crate::operations::create;

const MIB: usize = 1 << 20;

/// New files have one copy: chain `n` is on brick `n`. A second pool has two copies.
async fn with_scratch() -> Cluster {
    let cluster = Cluster::start().await;
    cluster.world.map.send_modify(|map| {
        map.replicas = 1;
        map.chains.values_mut().for_each(|chain| chain.members.truncate(1));
        map.pools.last = PoolId(1);
        map.pools
            .records
            .insert(PoolId(1), PoolRecord::new(PoolId(1), "home".into(), None, Redundancy::Copies(2)));
    });
    cluster
}

/// New files whose first chunk is on chain 0, and others.
async fn files(cluster: &Cluster, client: &Client, count: usize) -> (Vec<Arc<File>>, Vec<Arc<File>>) {
    let mut files = Vec::new();
    for number in 0..count {
        files.push(create(client, &format!("f{number}")).await);
    }
    let map = cluster.world.map.borrow().clone();
    let chain = |file: &File| cluster.namespace.attr_of(file.ino()).layout.chain(&map, 0);
    files.into_iter().partition(|file| chain(file) == Some(ChainId(0)))
}

#[tokio::test(start_paused = true)]
async fn dead_scratch_chain_stalls_no_other_file() {
    let cluster = with_scratch().await;
    let config =
        ClientConfig { window_bytes: 4 * MIB, uncommitted_bytes: MIB / 4, flights: 1, ..cluster.config() };
    let client = cluster.client_with(config).await;
    let (stuck, free) = files(&cluster, &client, 12).await;
    let data = pattern(1, MIB);
    // The chain has unstable data beyond every limit when the client learns of its end. A write then takes the only slot.
    cluster.world.fault(|brick, request| {
        let is_commit = matches!(request, wire::brick::BrickRequest::Commit);
        (brick.0 == 0 && is_commit).then_some(Fault::Refuse(Status::Busy))
    });
    let all = stuck[..3].iter().map(|file| client.write_at(file, 0, &data));
    futures_util::future::try_join_all(all).await.unwrap();
    until("the data is unstable", || client.metrics().uncommitted_bytes_now >= MIB as u64).await;
    cluster.world.fault(|brick, _| (brick.0 == 0).then_some(Fault::Refuse(Status::Busy)));
    cluster.world.set_state(BrickId(0), ReplicaState::LastServing);
    until("the client has the map", || !client.map().is_served(ChainId(0))).await;
    client.write_at(&stuck[3], 0, &data).await.unwrap();
    let began = tokio::time::Instant::now();
    for file in &free {
        client.write_at(file, 0, &data).await.unwrap();
        client.fsync(file).await.unwrap();
    }
    assert!(began.elapsed() < Duration::from_secs(5), "the other files waited for the dead chain");
    let more = tokio::time::timeout(Duration::from_secs(2), client.write_at(&stuck[0], 0, &data)).await;
    assert!(more.is_err(), "the stalled files hold more than half a window");
    cluster.world.heal();
    cluster.world.set_state(BrickId(0), ReplicaState::Serving);
    for file in &stuck {
        client.write_at(file, 0, &data[..9]).await.unwrap();
        client.fsync(file).await.unwrap();
        assert!(cluster.durable(file.ino()) == data);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_chain_fails_at_once_and_never_reads_as_zeros() {
    let cluster = with_scratch().await;
    let (writer, reader) = (cluster.client().await, cluster.client().await);
    let (lost, others) = files(&cluster, &writer, 3).await;
    for file in lost.iter().chain(&others) {
        writer.write_at(file, 0, b"scratch").await.unwrap();
        writer.fsync(file).await.unwrap();
    }
    cluster.world.map.send_modify(|map| {
        map.epoch.0 += 1;
        let chain = map.chains.get_mut(&ChainId(0)).unwrap();
        chain.epoch.0 += 1;
        chain.members.clear();
    });
    until("the clients have the map", || [&writer, &reader].iter().all(|c| c.map().is_lost(ChainId(0))))
        .await;
    let began = tokio::time::Instant::now();
    let file = reader.open(lost[0].ino(), OpenOptions::read_only()).await.unwrap();
    assert_eq!(reader.read_at(&file, 0, 7).await.unwrap_err().errno(), Errno::IO);
    assert_eq!(writer.write_at(&lost[0], 0, b"more").await.unwrap_err().errno(), Errno::IO);
    assert_eq!(crate::operations::text(&reader, others[0].ino()).await, "scratch");
    assert!(began.elapsed() < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn emptied_file_leaves_a_lost_chain() {
    let cluster = with_scratch().await;
    let (writer, reader) = (cluster.client().await, cluster.client().await);
    let (first, later) = files(&cluster, &writer, 3).await;
    for file in first.iter().chain(&later) {
        writer.write_at(file, 0, b"scratch").await.unwrap();
        writer.fsync(file).await.unwrap();
    }
    // These files have layers. They are created in a row, so that they begin on three chains.
    let mut layered = Vec::new();
    for number in 0..3 {
        layered.push(create(&writer, &format!("layered{number}")).await);
    }
    let mut all = [&first[..], &later[..]].concat();
    let mut snapshots = Vec::new();
    for (number, file) in layered.into_iter().enumerate() {
        let snapshot = create(&writer, &format!("s{number}")).await;
        writer.write_at(&file, 0, b"scratch").await.unwrap();
        writer.fsync(&file).await.unwrap();
        cluster.namespace.take_snapshot(file.ino(), snapshot.ino()).await;
        snapshots.push(snapshot.ino());
        all.push(file);
    }
    cluster.world.map.send_modify(|map| {
        map.epoch.0 += 1;
        let chain = map.chains.get_mut(&ChainId(0)).unwrap();
        chain.epoch.0 += 1;
        chain.members.clear();
        map.add_table(vec![ChainId(1), ChainId(2)]);
    });
    until("the clients have the map", || [&writer, &reader].iter().all(|c| c.map().is_lost(ChainId(0))))
        .await;
    let data = pattern(1, 3 * MIB);
    for file in &all {
        crate::operations::resize(&writer, file.ino(), 0).await.unwrap();
        writer.write_at(file, 0, &data[..10]).await.unwrap();
        writer.write_at(file, 10, &data[10..]).await.unwrap();
        writer.fsync(file).await.unwrap();
        assert!(crate::operations::content(&reader, file.ino()).await == data);
    }
    let mut lost = 0;
    for ino in snapshots {
        let file = reader.open(ino, OpenOptions::read_only()).await.unwrap();
        match reader.read_at(&file, 0, 100).await {
            Err(Error::Lost { .. }) => lost += 1,
            read => assert_eq!(read.unwrap(), "scratch"),
        }
    }
    assert_eq!(lost, 1);
}

#[tokio::test(start_paused = true)]
async fn successive_reads_share_one_timeout() {
    let cluster = with_scratch().await;
    let (client, timeout, data) = (cluster.client().await, cluster.config().deadline, pattern(1, 3 * MIB));
    let written = files(&cluster, &client, 3).await.0.remove(0);
    client.write_at(&written, 0, &data).await.unwrap();
    client.fsync(&written).await.unwrap();
    let read = async || {
        let file = client.open(written.ino(), OpenOptions::read_only()).await.unwrap();
        client.read_at(&file, 0, MIB).await.map(|bytes| assert!(bytes == data[..MIB]))
    };
    let set_state = async |state| {
        cluster.world.set_state(BrickId(0), state);
        until("the client has the map", || client.map().epoch == cluster.world.map.borrow().epoch).await;
    };
    let back_in_time = async || {
        tokio::time::sleep(timeout - Duration::from_secs(2)).await;
        set_state(ReplicaState::Serving).await;
    };
    let fail = async || {
        set_state(ReplicaState::LastServing).await;
        let began = tokio::time::Instant::now();
        for _ in 0..3 {
            assert_eq!(read().await.unwrap_err().errno(), Errno::IO);
        }
        assert_eq!(began.elapsed().as_secs(), timeout.as_secs());
    };
    // The client need not have the map in which the brick is back.
    fail().await;
    cluster.world.set_state(BrickId(0), ReplicaState::Serving);
    read().await.unwrap();
    // The next outage has a timeout of its own.
    set_state(ReplicaState::LastServing).await;
    tokio::join!(read(), back_in_time()).0.unwrap();
    // So has a later read in the same outage.
    fail().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    tokio::join!(read(), back_in_time()).0.unwrap();
}

/// A file that is stored inline can be renamed into any class.
#[tokio::test(start_paused = true)]
async fn inline_data_needs_a_server_for_each_copy_of_any_pool() {
    let cluster = with_scratch().await;
    let client = cluster.client_with(ClientConfig { kept_bytes: 4096, ..cluster.config() }).await;
    let file = create(&client, "small").await;
    client.write_at(&file, 0, b"small").await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.content_of(file.ino()), None);
    assert_eq!(cluster.durable(file.ino()), b"small");
}

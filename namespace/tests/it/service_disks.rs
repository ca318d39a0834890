//! Daily work with disks: new bricks, slow disks, and the orders for hosts.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use namespace::Config;
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::meta::*;
use wire::rate_limit::BackgroundRate;
use wire::status::Status;
use wire::version::Added;

use crate::cluster::{Cluster, until};

fn quick(config: &mut Config) {
    config.plan_every = Duration::from_millis(20);
    config.brick_grace = Duration::from_millis(500);
}

fn loads(map: &ClusterMap) -> BTreeSet<usize> {
    map.bricks.keys().map(|brick| map.chains_of(*brick).count()).collect()
}

async fn order(cluster: &Cluster, order: Order) -> Result<ClusterReply, Status> {
    cluster.request(ClusterRequest::Order(Added(order))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_bricks_get_their_share_by_themselves() {
    let mut cluster = Cluster::new(2, |config| {
        quick(config);
        config.rebalance_after = Duration::from_millis(1200);
    })
    .await;
    let configure = |manual: bool| {
        ClusterRequest::Configure(SettingsChange {
            manual_rebalancing: Some(manual).into(),
            ..SettingsChange::default()
        })
    };
    cluster.request(configure(true)).await.unwrap();
    for _ in 0..3 {
        cluster.join().await;
    }
    let uneven = loads(&cluster.map().await);
    assert!(uneven.last().unwrap() - uneven.first().unwrap() > 2, "{uneven:?}");
    cluster.request(configure(false)).await.unwrap();
    until("the bricks are even", async || {
        cluster.finish_resyncs().await;
        let status = cluster.status().await;
        let loads = loads(&status.map);
        (!status.desired.rebalancing && loads.last()? - loads.first()? <= 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_brick_is_named_and_then_replaced() {
    let cluster = Cluster::new(4, |config| {
        quick(config);
        config.slow_after = Duration::from_millis(100);
    })
    .await;
    let slow = BrickId(1);
    // A pause holds the eviction back.
    order(&cluster, Order::Background(BackgroundRate::Paused)).await.unwrap();
    for brick in &cluster.bricks {
        brick.service_time_us.store(if brick.id == slow.0 { 500_000 } else { 8000 }, Ordering::SeqCst);
    }
    until("new files avoid the brick", async || {
        let map = cluster.map().await;
        let table = map.current_table()?;
        map.chains_of(slow).all(|chain| !table.contains(&chain.id)).then_some(())
    })
    .await;
    let named = SlowDisk { brick: slow, service_time_us: 500_000, usual_time_us: 8000, is_evicted: false };
    assert_eq!(*cluster.status().await.slow_disks, [named]);

    order(&cluster, Order::Background(BackgroundRate::Normal)).await.unwrap();
    until("other bricks have its chains", async || {
        cluster.finish_resyncs().await;
        let map = cluster.map().await;
        assert!(map.chains.values().all(|chain| chain.head().is_some()));
        (map.chains_of(slow).count() == 0).then_some(())
    })
    .await;
    assert!(cluster.map().await.chains.values().all(|chain| chain.serving().count() == 2));
    assert_eq!(cluster.reboot(slow.0, 1).await, Err(Status::Busy));
    assert!(matches!(cluster.reboot(slow.0, 2).await, Ok(ClusterReply::Map(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_for_a_host_applies_to_all_its_bricks_or_to_none() {
    // Two bricks are on `host`. The third is alone on its own.
    let mut cluster = Cluster::new(2, quick).await;
    let third = cluster.join_on("other").await;
    let drain = |host: &str, drain| Order::DrainHost { host: host.to_owned(), drain, force: true };
    let draining = async || cluster.status().await.desired.draining;
    assert_eq!(order(&cluster, drain("other", true)).await, Ok(ClusterReply::Done));
    assert_eq!(draining().await, BTreeSet::from([third]));
    assert_eq!(order(&cluster, drain("other", false)).await, Ok(ClusterReply::Done));
    assert!(matches!(order(&cluster, drain("host", true)).await, Ok(ClusterReply::Rejected(_))));
    assert_eq!(draining().await, BTreeSet::new());

    let unknown = Order::Maintenance { host: "nowhere".to_owned(), on: true };
    assert_eq!(order(&cluster, unknown).await, Ok(ClusterReply::Rejected(BrickRejection::Unknown)));
    let never = Order::Background(BackgroundRate::Limited { bytes_per_second: 0 });
    assert_eq!(order(&cluster, never).await, Err(Status::Malformed));

    let maintenance = Order::Maintenance { host: "other".to_owned(), on: true };
    assert_eq!(order(&cluster, maintenance).await, Ok(ClusterReply::Done));
    assert_eq!(cluster.status().await.desired.maintenance.len(), 1);
    assert_eq!(order(&cluster, drain("other", true)).await, Ok(ClusterReply::Done));
    until("the brick is removed", async || {
        cluster.finish_resyncs().await;
        let remove = ClusterRequest::RemoveBrick { brick: third, force: false };
        (cluster.request(remove).await == Ok(ClusterReply::Done)).then_some(())
    })
    .await;
    assert!(cluster.status().await.desired.maintenance.is_empty(), "the host is gone");
}

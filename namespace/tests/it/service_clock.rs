//! The clock that the service tells mounts, and the offsets that they report.

use std::sync::Arc;
use std::time::Duration;

use namespace::store::db::Db;
use wire::meta::*;
use wire::version::Added;

use crate::cluster::{Cluster, until};
use crate::harness::{CLUSTER, ROOT, World};
use crate::service_helpers::mkdir;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_mount_whose_clock_is_off() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let [right, slow] = cluster.clients().await;
    let made = right.attr(mkdir("d")).await.unwrap().ctime;
    for (client, offset_ms) in [(&right, 0), (&slow, -5000)] {
        let reply = client.cluster(ClusterRequest::Clock(Added(Some(offset_ms)))).await;
        assert!(matches!(reply, Ok(ClusterReply::Clock(Added(reading))) if reading.time > made), "{reply:?}");
    }
    assert_eq!(
        *cluster.status().await.skewed_clocks,
        [ClockSkew { machine: "host2".into(), offset_ms: -5000 }]
    );
    slow.cluster(ClusterRequest::CloseSession).await.unwrap();
    until("the mount is forgotten", async || cluster.status().await.skewed_clocks.is_empty().then_some(()))
        .await;
    cluster.stop().await;
}

/// The state has a change from half a minute in the future, as after a reboot with a slow clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_do_not_go_back_after_a_restart() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    cluster.stop().await;
    let (db, now) = (Arc::new(Db::open(&cluster.config.dir).unwrap()), Timestamp::now());
    let machine = namespace::machine::Machine::open(db, CLUSTER, 2, now).unwrap();
    let mut world =
        World { machine, now: now.plus(Duration::from_secs(30)).secs, seq: 1, session: Default::default() };
    world.session = world.open_session(9);
    let (earlier, session) = (world.mkdir(ROOT, "earlier"), world.session);
    let earlier = world.attr(earlier).btime;
    world.evict(session);
    drop(world);
    cluster.restart_stopped().await;
    let later = cluster.client(1).await.attr(mkdir("later")).await.unwrap().btime;
    assert!(later > earlier, "{later:?} is before {earlier:?}");
    cluster.stop().await;
}

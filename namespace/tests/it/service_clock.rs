//! The clock that the service tells mounts, and the offsets that they report.

use wire::meta::*;
use wire::version::Added;

use crate::cluster::{Cluster, until};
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

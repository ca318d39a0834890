//! Reports the bytes that the brick stores for each chain. The namespace balances chains by them.
//!
//! Period: 15 s, or twenty times the duration of the count if that is longer.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use wire::meta::ClusterRequest;

use super::Cluster;

/// The pause before the first count. A starting brick has more urgent work.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const PERIOD: Duration = Duration::from_secs(15);
/// The pause is at least this many times as long as the count.
const PART: u32 = 20;

/// Runs until `stop`.
pub async fn run(cluster: Arc<Cluster>, mut stop: watch::Receiver<bool>) {
    let mut pause = FIRST_PAUSE;
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(pause) => {}
        }
        let begun = Instant::now();
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = report(&cluster) => {}
        }
        pause = PERIOD.max(begun.elapsed() * PART);
    }
}

async fn report(cluster: &Cluster) {
    let bytes = match cluster.disk.bytes_by_chain().await {
        Ok(bytes) => bytes.into_iter().collect(),
        Err(status) => {
            tracing::debug!(brick = %cluster.id, %status, "could not count the bytes stored for each chain");
            return;
        }
    };
    let request = ClusterRequest::Holdings { brick: cluster.id, boot: cluster.boot, bytes };
    if let Err(error) = cluster.namespace.ask(request).await {
        tracing::debug!(brick = %cluster.id, %error, "could not report the bytes stored for each chain");
    }
}

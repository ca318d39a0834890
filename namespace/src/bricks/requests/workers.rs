//! Asks brick servers to start their workers. A server ends its worker by itself when it gets no job.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wire::brick::BrickRequest;
use wire::id::BrickId;
use wire::version::Added;

use crate::bricks::Bricks;

/// The least time between two rounds of requests. A worker needs less to open its session.
const PAUSE: Duration = Duration::from_secs(1);
/// The deadline of a request.
const DEADLINE: Duration = Duration::from_secs(3);

impl Bricks {
    /// Asks up to `wanted` live servers, and returns at once. The servers take turns, so repeated calls reach all of them.
    pub(crate) fn start_workers(self: &Arc<Self>, wanted: usize) {
        let (map, now, mut last) = (self.ctx.map(), Instant::now(), self.leader.last_worker_started.lock());
        if last.is_some_and(|(at, _)| now < at + PAUSE) {
            return;
        }
        let mut servers = HashSet::new();
        let mut bricks: Vec<_> =
            map.bricks.values().filter(|brick| brick.alive && servers.insert(brick.endpoint)).collect();
        let next = last.map_or(BrickId(0), |(_, brick)| BrickId(brick.0.saturating_add(1)));
        let passed = bricks.partition_point(|brick| brick.id < next);
        bricks.rotate_left(passed);
        for brick in bricks.into_iter().take(wanted) {
            *last = Some((now, brick.id));
            let (this, brick, epoch) = (self.clone(), brick.clone(), map.epoch);
            tokio::spawn(async move {
                let request = BrickRequest::StartWorker(Added(()));
                if let Err(error) = this.request_brick(&brick, epoch, request, now + DEADLINE).await {
                    tracing::debug!(brick = %brick.id, %error, "could not start the worker of a brick server");
                }
            });
        }
    }
}

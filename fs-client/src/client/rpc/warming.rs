//! Brings the blocks of a read into the read cache of every replica, because clients read from the replicas in turn.

use bytes::Bytes;
use futures_util::future::join_all;
use wire::brick::{BrickCall, BrickRequest};
use wire::grant::AccessGrant;
use wire::id::BrickId;
use wire::map::{Chain, ClusterMap};
use wire::version::Since;

use super::Rpc;

tokio::task_local! {
    static WARMING: ();
}

/// Makes the reads of `work` warm the bricks.
pub(crate) fn warming<F: Future>(work: F) -> impl Future<Output = F::Output> {
    WARMING.scope((), work)
}

pub(super) fn is_warming() -> bool {
    WARMING.try_get().is_ok()
}

impl Rpc {
    /// Makes one attempt at each serving replica. The read that follows reports a failure.
    pub(super) async fn warm(
        &self,
        map: &ClusterMap,
        chain: &Chain,
        read: BrickRequest,
        grants: &[AccessGrant],
    ) {
        let deadline = self.retry().attempt(self.config.attempt_timeout);
        let ask = |brick: BrickId| {
            let call = BrickCall::new(brick, map.epoch, read.clone());
            let call = BrickCall { grants: Since(grants.to_vec()), warms: Since(true), ..call };
            self.call_once(map, call, Bytes::new(), deadline)
        };
        for error in join_all(chain.serving().map(ask)).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a replica has not read ahead");
        }
    }
}

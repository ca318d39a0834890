//! Sends a mount's load to the leader, and reads that of the cluster.

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::load::{ClusterLoad, LoadReport, LoadRequest, REPORT_EVERY};
use wire::meta::{ClusterReply, ClusterRequest};
use wire::version::Added;

use super::Client;
use crate::error::Error;

impl Client {
    /// Makes one attempt, because the next report replaces this one. The metric `meta_calls` does not count it.
    pub(crate) async fn report_load(&self, report: LoadReport) {
        let rpc = self.rpc();
        let call = rpc.cluster_call(ClusterRequest::Load(Added(LoadRequest::Report(report))));
        if let Err(error) = rpc.meta_with_payload(&call, Bytes::new(), Instant::now() + REPORT_EVERY).await {
            tracing::debug!(%error, "could not report the mount's load");
        }
    }

    /// The load of the cluster, with the directories of one user or of all.
    pub(crate) async fn cluster_load(&self, paths_of: Option<u32>) -> Result<Box<ClusterLoad>, Error> {
        let rpc = self.rpc();
        let work = async {
            let mut retry = rpc.retry();
            loop {
                let request = ClusterRequest::Load(Added(LoadRequest::Read { paths_of }));
                match rpc.cluster_once(request, retry.attempt(rpc.config.attempt_timeout)).await {
                    Ok(ClusterReply::Load(Added(load))) => return Ok::<_, Error>(load),
                    Ok(_) => return Err(Error::unexpected("the namespace", "the load")),
                    Err(error) => retry.pause("the load of the cluster", error.to_string()).await?,
                }
            }
        };
        self.run("read-load", Ino::ROOT, work).await
    }
}

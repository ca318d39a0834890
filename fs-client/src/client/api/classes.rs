//! The directories that have a storage class. Only the administrator sets one.

use wire::id::Ino;
use wire::meta::{ClassSetting, ClusterReply, ClusterRequest, PoolReply, PoolRequest};
use wire::status::FsError;
use wire::version::Added;

use super::Client;
use crate::error::Error;

impl Client {
    /// Lists the directories that have a class of their own. It needs a credential without restrictions.
    pub(crate) async fn class_settings(&self) -> Result<Vec<ClassSetting>, Error> {
        let rpc = self.rpc();
        if rpc.is_restricted() {
            return Err(FsError::NotPermitted.into());
        }
        let work = async {
            let mut retry = rpc.retry();
            loop {
                let request = ClusterRequest::Pools(Added(PoolRequest::Classes));
                match rpc.cluster_once(request, retry.deadline()).await {
                    Ok(ClusterReply::Pools(Added(PoolReply::Classes { settings, .. }))) => {
                        return Ok::<_, Error>(settings);
                    }
                    Ok(_) => return Err(Error::unexpected("the namespace", "classes")),
                    Err(error) => retry.pause("the list of classes", error.to_string()).await?,
                }
            }
        };
        self.run("list-classes", Ino::ROOT, work).await
    }
}

//! Answers queries from the replicated state. It adds the locks and the layers to the queries of the tree.

use wire::id::{MapEpoch, SessionId};
use wire::meta::{FsReply, FsRequest, LeaseRequest};

use crate::coherence::replicated::{locks, write_leases};
use crate::store::Read;
use crate::tree::replicated::queries;
use crate::txn::TxnResult;

/// Answers a query other than `statfs`. For listings, paths and layers, `state` must not change meanwhile.
pub fn query(state: &dyn Read, request: &FsRequest) -> TxnResult<FsReply> {
    match request {
        FsRequest::ListLocks { ino } => locks::list(state, *ino),
        FsRequest::Lease(LeaseRequest::Layers(ino)) => {
            // The reply grants nothing, so it needs neither a session nor a map.
            Ok(FsReply::File(Box::new(write_leases::describe(state, SessionId(0), ino.0, MapEpoch(0))?)))
        }
        _ => queries::query(state, request),
    }
}

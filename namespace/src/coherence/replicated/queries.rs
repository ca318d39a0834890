//! Answers queries from the replicated state. It adds the locks to the queries of the tree.

use wire::meta::{FsReply, FsRequest};

use crate::coherence::replicated::locks;
use crate::store::Read;
use crate::tree::replicated::queries;
use crate::txn::TxnResult;

/// Answers a query other than `statfs`. For listings and paths, `state` must not change meanwhile.
pub fn query(state: &dyn Read, request: &FsRequest) -> TxnResult<FsReply> {
    match request {
        FsRequest::ListLocks { ino } => locks::list(state, *ino),
        _ => queries::query(state, request),
    }
}

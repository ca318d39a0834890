//! Answers queries from the replicated state. It adds the locks to the queries of the tree.

use wire::meta::{FsReply, FsRequest};

use crate::coherence::replicated::locks;
use crate::store::Read;
use crate::tree::replicated::queries;
use crate::txn::Do;

/// Answers a query other than `statfs`. For listings and paths, `state` must not change meanwhile.
pub fn look(state: &dyn Read, request: &FsRequest) -> Do<FsReply> {
    match request {
        FsRequest::ListLocks { ino } => locks::list(state, *ino),
        _ => queries::look(state, request),
    }
}

//! Read leases. A client serves an inode or a directory entry from its cache until the namespace recalls the lease.
//!
//! ```text
//! client A                           namespace                    client B
//!    |-- Lookup + ReadLeaseRequest ----->|                            |
//!    |<- Attr + ReadLeaseGrant ----------|                            |
//!    |                                   |<- Mkdir in that directory -|
//!    |<- Recalled (to AwaitRecall) ------| applied, reply held back   |
//!    |-- next AwaitRecall -------------->|                            |
//!    |                                   |-- reply ------------------>|
//! ```
//!
//! Lease requests and grants travel in the payload of filesystem requests and replies. A client that sends no lease
//! request gets no lease and caches nothing.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::meta::{Attr, FileVersions, Name};
use crate::status::Status;
use crate::version::Since;

/// The most read leases of a session. The leader recalls the oldest ones beyond that.
pub const MAX_READ_LEASES: usize = 1_000_000;
/// The most names of one directory in a recall.
pub const MAX_RECALLED_NAMES: usize = 128;
/// The most inodes in [`ReadLeaseRequest::dropped`].
pub const MAX_DROPPED_LEASES: usize = 65_536;

/// The entries of a recalled directory that were added, removed or replaced.
///
/// The kernel may cache the other entries until the lease would have lapsed. Until then the leader *follows* the
/// directory for the session, and recalls it again at each change of an entry by another client. It does the same
/// after a request has released the lease. Only the session's own replies about the directory wait for these recalls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangedEntries {
    /// Only these entries have changed. There are at most [`MAX_RECALLED_NAMES`].
    Named(Vec<Name>),
    /// Any entry may have changed.
    All,
}

/// The payload of a request whose reply the client wants to cache.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadLeaseRequest {
    /// The client's count of cache invalidations when it sent the request. `released` covers only leases that it had
    /// requested by then, because this request may arrive late or twice, after newer grants.
    pub invalidations: u64,
    /// The inodes that the request may change. The client neither uses nor fills their cache entries until it has the
    /// reply.
    pub released: Vec<Ino>,
    /// The leases that the client has dropped from its cache, each with its count of invalidations before that. The
    /// leader ends those that were requested by then, and does not follow them.
    pub dropped: Since<4, Vec<(Ino, u64)>>,
}

/// The payload of a reply that grants read leases on the inodes that it describes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReadLeaseGrant {
    /// The leader nonce, and a counter that rises when the client's leases start again after an expiry. Leases of
    /// another generation have expired whatever the client's clock says, because that clock stops during a suspend.
    pub generation: (u64, u64),
    /// The attributes of the released inodes after the mutation, and of the inode that it created.
    pub inodes: Vec<Attr>,
    /// The released directories that only this request has changed since. The client's cached entries in them are still
    /// valid, apart from its own change.
    pub unchanged_dirs: Vec<Ino>,
    /// The versions of the regular files that are leased. No other session holds their write leases.
    pub versions: Vec<(Ino, FileVersions)>,
    /// With the reply to `Lookup`: only the directory is leased. The client may cache which inode the entry names, but
    /// not the attributes of that inode.
    pub entry_only: Since<4, bool>,
}

impl ReadLeaseGrant {
    /// The versions of a regular file that is leased.
    pub fn versions_of(&self, ino: Ino) -> Option<FileVersions> {
        self.versions.iter().find(|(leased, _)| *leased == ino).map(|(_, versions)| *versions)
    }
}

/// A lease message that travels in the payload of a request or reply.
pub trait LeasePayload: Serialize + DeserializeOwned {
    /// Encodes the message.
    fn to_payload(&self) -> Bytes {
        // An empty payload is always correct. It only disables caching.
        crate::codec::encode(self).map(Bytes::from).unwrap_or_default()
    }

    /// Decodes a message. An empty payload gives `None`.
    ///
    /// # Errors
    /// [`Status::Malformed`].
    fn of_payload(payload: &[u8]) -> Result<Option<Self>, Status> {
        match payload {
            [] => Ok(None),
            payload => crate::codec::decode(payload).map(Some).map_err(|_| Status::Malformed),
        }
    }
}

impl LeasePayload for ReadLeaseRequest {}
impl LeasePayload for ReadLeaseGrant {}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn lease_payloads_round_trip() {
        assert!(
            !ReadLeaseGrant::default().to_payload().is_empty(),
            "an empty grant must differ from no grant"
        );
        let released = vec![Ino(1), Ino(1 << 40)];
        let request = ReadLeaseRequest { invalidations: 3, released, ..ReadLeaseRequest::default() };
        assert_eq!(ReadLeaseRequest::of_payload(&request.to_payload()).unwrap(), Some(request));
        assert_eq!(ReadLeaseRequest::of_payload(&[]).unwrap(), None);
        assert_eq!(ReadLeaseRequest::of_payload(&[9, 9]), Err(Status::Malformed));
    }
}

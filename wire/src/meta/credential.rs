//! Requests about credentials.

use serde::{Deserialize, Serialize};

use crate::handshake::Role;
use crate::id::NodeId;
use crate::join::{PublicKey, TokenHash};
use crate::net::Restrictions;

/// The most credentials in one reply.
pub const MAX_CREDENTIALS: usize = 1024;

/// A credential that the namespace has issued or seen. The namespace stores this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialInfo {
    /// Its holder. A renewal keeps this id.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
    /// The restrictions of a client's credential.
    pub restrictions: Restrictions,
    /// The expiry of its newest certificate, in seconds since 1970.
    pub expires_s: i64,
    /// The host name that its first user reported.
    pub host: String,
}

/// The operations on credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialRequest {
    /// The next page of credentials, ordered by node. An empty page is the last one. -> `Credentials`
    List {
        /// The last node of the previous page.
        after: Option<NodeId>,
    },
    /// Rejects every certificate of a node from now on, and ends its sessions. -> `Done`
    Revoke(NodeId),
    /// Certifies a key with the caller's own node, role and restrictions. -> `Certificate`
    Renew(PublicKey),
    /// Creates a join token for restricted clients. -> `Done`
    MakeToken {
        /// The hash that identifies the token.
        hash: TokenHash,
        /// Its lifetime, in seconds.
        ttl_s: u32,
        /// How often it may be used.
        uses: u32,
        /// The restrictions of the credentials that are issued for it.
        restrictions: Restrictions,
    },
}

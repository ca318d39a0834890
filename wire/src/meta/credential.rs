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
    /// Its holder. A renewal keeps it.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
    /// What a client with it may not do.
    pub restrictions: Restrictions,
    /// The end of its newest certificate, in seconds since 1970.
    pub expires_s: i64,
    /// The machine that used it first, by that machine's own word.
    pub host: String,
}

/// What can be asked about credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialRequest {
    /// The next page of credentials, ordered by node. An empty page is the last one. -> `Credentials`
    List {
        /// The last node of the previous page.
        after: Option<NodeId>,
    },
    /// Refuses every certificate of a node from now on, and ends its sessions. -> `Done`
    Revoke(NodeId),
    /// Certifies a key with the caller's own node, role and restrictions. -> `Certificate`
    Renew(PublicKey),
    /// Makes a join token for clients with restrictions. -> `Done`
    MakeToken {
        /// What the token is known by.
        hash: TokenHash,
        /// Its lifetime, in seconds.
        ttl_s: u32,
        /// How often it may be used.
        uses: u32,
        /// The restrictions of the credentials that it gives.
        restrictions: Restrictions,
    },
}

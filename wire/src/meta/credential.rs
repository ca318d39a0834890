//! Requests about credentials.

use serde::{Deserialize, Serialize};

use crate::handshake::Role;
use crate::id::NodeId;
use crate::join::{PublicKey, TokenHash};
use crate::net::Restrictions;
use crate::version::Added;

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
    /// The host name that its first user reported, unless its holder has set another.
    pub host: String,
}

/// What a join token admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum TokenPurpose {
    /// Nodes of the token's role. Every token from before cluster version 6 has this purpose.
    #[default]
    Role,
    /// Hosts in all their roles.
    Host {
        /// Whether a host may run a namespace server.
        may_administer: bool,
    },
    /// One role of a host that has redeemed this host token.
    RoleOfHost(TokenHash),
}

/// A join token that has not expired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The hash that identifies it.
    pub hash: TokenHash,
    /// The role in which it is redeemed.
    pub role: Role,
    /// What it admits.
    pub purpose: TokenPurpose,
    /// Its expiry, in seconds since 1970.
    pub expires_s: i64,
    /// How often it has been redeemed.
    pub used: u32,
    /// How many more times it may be redeemed.
    pub uses_left: u32,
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
    /// Lists the join tokens that an administrator has made. -> `Tokens`
    ListTokens(Added<6, ()>),
    /// Makes a join token expire now, with the tokens for the roles of its hosts. -> `Done`
    RevokeToken(Added<6, TokenHash>),
    /// Records the host that has the caller's own credential now. -> `Done`
    SetHost(Added<6, String>),
}

//! The requests that copy the namespace's state while it serves.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::meta::{AuthorityText, ServerInfo};

/// A request for a backup. A caller may send it at any cluster version, because nothing stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// Takes a snapshot that has every acknowledged change. -> `Begun`
    Begin,
    /// Reads the next page of a snapshot, or the last one again. The server answers even if it no longer leads.
    /// -> `Page` or `Expired`
    Read {
        /// The snapshot.
        snapshot: u64,
        /// The number of the page, from 0.
        page: u64,
    },
}

/// The replies to [`BackupRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupReply {
    /// The server holds a snapshot.
    Begun {
        /// Its random id.
        snapshot: u64,
        /// The certificate authority. The namespace of `brickyard up` has none.
        authority: Option<AuthorityText>,
        /// The namespace servers.
        servers: Vec<ServerInfo>,
    },
    /// The next bytes of the records, encoded as in a backup file. An empty page is the last.
    Page(Bytes),
    /// This server does not hold the snapshot. The caller must begin again.
    Expired,
}

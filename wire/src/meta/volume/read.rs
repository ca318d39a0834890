//! The queries that read a snapshot.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::SnapshotRef;
use crate::grant::GrantRequest;
use crate::id::{DirCookie, Ino};
use crate::meta::{FsRequest, LeaseRequest, Name};
use crate::version::Added;

/// A query of a snapshot. It fails with [`Stale`](crate::status::FsError::Stale) if the snapshot is deleted, or if the
/// inode is not in it. Inodes have the numbers that they had in the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRead {
    /// The snapshot.
    pub snapshot: SnapshotRef,
    /// The inode that the query is about.
    pub ino: Ino,
    /// The query.
    pub query: SnapshotQuery,
}

/// What a [`SnapshotRead`] asks about its inode. The replies are those of the [`FsRequest`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotQuery {
    /// Looks up an entry of a directory. -> `Attr`
    Lookup(Name),
    /// Looks up the parent of a directory. The volume's root is its own parent. -> `Attr`
    LookupParent,
    /// Reads the attributes. -> `Attr`
    GetAttr,
    /// Reads the target of a symbolic link. -> `Target`
    Readlink,
    /// Lists a directory. -> `Entries`
    ReadDir {
        /// The cookie of the last entry of the previous page, or 0.
        after: DirCookie,
        /// The most entries to list.
        max: u32,
        /// Whether to include the attributes of each entry.
        with_attrs: bool,
    },
    /// Reads an extended attribute. -> `Value`
    GetXattr(Bytes),
    /// Lists the names of the extended attributes. -> `Names`
    ListXattr,
    /// Reads the inline data or the layers of a regular file. The list of layers is never empty. -> `File`
    Layers,
    /// Asks for a grant to read those layers. -> `Grant`
    Grant,
    /// Lists the paths of all links of the inode, as in a [`Difference`](super::Difference). An empty page is the last.
    /// -> `Names`
    Paths {
        /// The number of paths in the earlier pages.
        skip: u32,
    },
}

impl SnapshotRead {
    /// The request that asks the same of the live volume. A list of paths has none, and counts as a `GetAttr`.
    pub fn as_live(&self) -> FsRequest {
        let ino = self.ino;
        match self.query.clone() {
            SnapshotQuery::Lookup(name) => FsRequest::Lookup { parent: ino, name },
            SnapshotQuery::LookupParent => FsRequest::LookupParent { ino },
            SnapshotQuery::GetAttr | SnapshotQuery::Paths { .. } => FsRequest::GetAttr { ino },
            SnapshotQuery::Readlink => FsRequest::Readlink { ino },
            SnapshotQuery::ReadDir { after, max, with_attrs } => {
                FsRequest::ReadDir { ino, after, max, with_attrs }
            }
            SnapshotQuery::GetXattr(name) => FsRequest::GetXattr { ino, name },
            SnapshotQuery::ListXattr => FsRequest::ListXattr { ino },
            SnapshotQuery::Layers => FsRequest::Lease(LeaseRequest::Layers(Added(ino))),
            SnapshotQuery::Grant => FsRequest::Grant(Added(GrantRequest { ino, write: false })),
        }
    }
}

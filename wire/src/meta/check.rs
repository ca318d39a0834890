//! The requests of `brickyard check`, which verifies and repairs the namespace.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::coded::CodedLayout;
use crate::id::{Ino, SnapshotId};
use crate::layer::{Layer, Placement};
use crate::layout::FileLayout;
use crate::map::Epochs;
use crate::meta::conversion::TreeCursor;
use crate::meta::{FileKind, Name};
use crate::ranges::Ranges;
use crate::version::{Added, Since};

/// The fields of an inode that a check compares with the chunks on the bricks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeSummary {
    /// The inode.
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// Its size, in bytes.
    pub size: u64,
    /// Its allocated bytes, as recorded. The value can be too low after a writer's crash, and too high after the
    /// truncation of a sparse file.
    pub allocated_bytes: u64,
    /// How its chunks map to chains.
    pub layout: FileLayout,
    /// Whether a client or a job writes it. Chunks past `size` are then expected, and fragments can be absent.
    pub open_for_write: bool,
    /// Whether it has a pending truncation or removal. Leftover chunks are then expected.
    pub truncating: bool,
    /// Set for a coded layer, whose chunks are fragments. `layout` then means nothing.
    pub coded: Since<4, Option<CodedLayout>>,
    /// The bytes of [`Attr::data`](super::Attr::data) that no lower layer is known to have.
    pub data: Since<5, Ranges>,
    /// See [`Layer::written`].
    pub written: Since<5, Epochs>,
}

impl InodeSummary {
    /// The layer that has the chunks, without those below it.
    pub fn layer(&self) -> Layer {
        let placement = self.coded.map_or(Placement::Replicated(self.layout), Placement::Coded);
        Layer { data: self.ino, limit: 0, placement, written: self.written }
    }
}

/// Asks which files read some layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadersQuery {
    /// The data numbers of the layers.
    pub data: Vec<Ino>,
    /// [`Readers::after`] of the previous reply.
    pub after: Option<(Ino, SnapshotId)>,
}

/// The files that read the first layers of a [`ReadersQuery`]. A file appears once for each of them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Readers {
    /// The files.
    pub files: Vec<FileVersion>,
    /// The number of layers that have no further files.
    pub finished: u32,
    /// The last file that is listed for the layer after those, if there is one.
    pub after: Option<(Ino, SnapshotId)>,
}

/// A file that has a name, as it is now or as a snapshot shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    /// The file.
    pub ino: Ino,
    /// The snapshot, or 0 for the live file.
    pub snapshot: SnapshotId,
    /// Its path from the root of the filesystem, if that is known. For a snapshot it leads through `.snapshots`.
    pub path: Option<Bytes>,
    /// Its size, in bytes.
    pub size: u64,
    /// See [`FileVersions::truncations`](super::FileVersions::truncations). It is 0 in a snapshot.
    pub truncations: u64,
    /// See [`Attr::data`](super::Attr::data).
    pub data: Ranges,
    /// See [`Attr::known_holes`](super::Attr::known_holes).
    pub known_holes: Ranges,
    /// Its layers, from the top.
    pub layers: Vec<Layer>,
}

/// The requests of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckRequest {
    /// Cross-checks the namespace's records in one snapshot: entries, inodes, link counts, listings and orphans.
    /// -> `Problems`
    Namespace,
    /// Lists regular files by inode number, including those that are being freed. A layered file appears as its layers,
    /// each under its data number. -> `Inodes`
    Files {
        /// The last inode of the previous page.
        after: Ino,
        /// The most inodes to list.
        max: u32,
    },
    /// As `Namespace`, and also counts the repairable inconsistencies. -> `Scanned`
    Scan,
    /// As `Scan`, on the receiving server's own state, even if it is not the leader. -> `Scanned`
    ScanLocal,
    /// Scans again and repairs the repairable inconsistencies, in order of priority. -> `Repaired`
    Repair,
    /// Continues to wait for a request that was answered with [`CheckReply::Running`]. Only the server that gave the
    /// number knows it.
    Await(u64),
    /// Lists the files that read some layers, with those in snapshots. -> `Readers`
    Readers(Added<5, ReadersQuery>),
    /// Lists the data numbers that a file reads, or that the files below a directory read. -> `Tree`
    Tree {
        /// The names that lead from the root to the file or directory.
        path: Added<5, Vec<Name>>,
        /// `next` of the previous reply.
        cursor: Option<TreeCursor>,
    },
}

/// The replies to [`CheckRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckReply {
    /// The result of a check.
    Problems {
        /// The number of inodes checked.
        inodes: u64,
        /// The number of directory entries checked.
        entries: u64,
        /// Descriptions of at most 1,000 inconsistencies. It is empty if there are none.
        problems: Vec<String>,
    },
    /// A page of files.
    Inodes {
        /// The files, by inode number.
        inodes: Vec<InodeSummary>,
        /// Whether this is the last page.
        end: bool,
    },
    /// As `Problems`, with the number of possible repairs.
    Scanned {
        /// The number of inodes checked.
        inodes: u64,
        /// The number of directory entries checked.
        entries: u64,
        /// Descriptions of at most 1,000 inconsistencies.
        problems: Vec<String>,
        /// The number of inconsistencies that [`CheckRequest::Repair`] can repair.
        repairable: u64,
    },
    /// The result of a repair.
    Repaired {
        /// The first [`MAX_REPAIRS`] repairs, in order.
        repairs: Vec<Repair>,
        /// The number of repairs that the list omits.
        omitted: u64,
        /// Whether more may remain. The caller should then repeat the request.
        more: bool,
        /// Whether the cluster has an exclusive mount. Its kernel may keep showing the cached, unrepaired state.
        has_exclusive_mount: bool,
    },
    /// The operation outlasts one request. The server abandons it unless the caller sends [`CheckRequest::Await`] with
    /// this number.
    Running(u64),
    /// A page of the files that read some layers.
    Readers(Added<5, Readers>),
    /// A page of the data numbers of a tree.
    Tree {
        /// The data numbers. One that several files read, or that has several links, can appear more than once.
        data: Added<5, Vec<Ino>>,
        /// Where the next page begins, unless this is the last.
        next: Option<TreeCursor>,
    },
}

/// The most repairs in one reply.
pub const MAX_REPAIRS: usize = 1024;

/// A completed repair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// A description for the administrator.
    pub description: String,
    /// The affected path from the root of the filesystem, if it is known.
    pub path: Option<Bytes>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let requests = [
            (CheckRequest::Namespace, "00"),
            (CheckRequest::Files { after: Ino(300), max: 7 }, "01ac0207"),
            (CheckRequest::Scan, "02"),
            (CheckRequest::ScanLocal, "03"),
            (CheckRequest::Repair, "04"),
        ];
        for (request, hex) in requests {
            let bytes = postcard::to_vec(&request).unwrap_or_default();
            assert_eq!(bytes.iter().map(|b| format!("{b:02x}")).collect::<String>(), hex, "{request:?}");
            assert_eq!(postcard::from_bytes(&bytes), Ok(request));
        }
        let problems = vec!["ab".to_owned()];
        let repair = Repair { description: "ab".to_owned(), path: Some(Bytes::from_static(b"/a")) };
        let replies = [
            (CheckReply::Problems { inodes: 1, entries: 2, problems: problems.clone() }, "0001020102 6162"),
            (CheckReply::Inodes { inodes: Vec::new(), end: true }, "010001"),
            (CheckReply::Scanned { inodes: 1, entries: 2, problems, repairable: 300 }, "02010201026162ac02"),
            (
                CheckReply::Repaired {
                    repairs: vec![repair],
                    omitted: 3,
                    more: true,
                    has_exclusive_mount: false,
                },
                "0301026162 01022f61 030100",
            ),
        ];
        for (reply, hex) in replies {
            let bytes = postcard::to_vec(&reply).unwrap_or_default();
            let found: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
            assert_eq!(found, hex.replace(' ', ""), "{reply:?}");
            assert_eq!(postcard::from_bytes(&bytes), Ok(reply));
        }
    }
}

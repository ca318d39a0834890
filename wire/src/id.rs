//! Identifiers. Each is a newtype, so that the compiler rejects a chain id in place of a brick id.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A text is not a valid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a {what}")]
pub struct ParseIdError {
    /// The text as given.
    pub text: String,
    /// The name of the expected kind of identifier.
    pub what: &'static str,
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $what:literal) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self).map_err(|_| ParseIdError {
                    text: text.to_owned(),
                    what: $what,
                })
            }
        }
    };
}

number_id!(
    /// An inode number: never reused, equal to the FUSE node id.
    Ino(u64),
    "inode number"
);
impl Ino {
    /// The root directory; FUSE fixes its node id at 1.
    pub const ROOT: Ino = Ino(1);
}

number_id!(
    /// The owner of locks within a session: the kernel's lock owner.
    LockOwner(u64),
    "lock owner"
);
number_id!(
    /// An open file within a session. Closing it releases the locks that were taken through it.
    LockHandle(u64),
    "open file"
);
number_id!(
    /// The index of an entry in the change journal. Indexes are consecutive, equal on all namespace servers, and
    /// never reused.
    JournalIndex(u64),
    "index of the change journal"
);
number_id!(
    /// Counts lock grants: a later grant has a higher number. A program can use it as a fencing token.
    LockGeneration(u64),
    "lock generation"
);

number_id!(
    /// A brick: one directory or disk that holds chunks.
    BrickId(u32),
    "brick number"
);
number_id!(
    /// A chain: an ordered group of bricks that hold the same chunks.
    ChainId(u32),
    "chain number"
);
number_id!(
    /// A placement group: an ordered list of chains that hold the fragments of the same stripes.
    GroupId(u32),
    "group number"
);
number_id!(
    /// The version of a chain's membership. It increases with every change.
    ChainEpoch(u64),
    "chain epoch"
);
number_id!(
    /// The version of the cluster map. It increases with every change.
    MapEpoch(u64),
    "map epoch"
);
number_id!(
    /// The version of a chain table. A file's layout refers to one table.
    TableVersion(u32),
    "table version"
);
number_id!(
    /// A pool: the chains with one redundancy on one class of disks. Never reused.
    PoolId(u16),
    "pool number"
);
number_id!(
    /// The session of one mount or other client with the namespace. Never reused.
    SessionId(u64),
    "session number"
);
number_id!(
    /// The sequence number that a caller gives to a request. Together with the session it identifies the request, so
    /// that a retry can return the first result.
    CallSeq(u64),
    "call number"
);
number_id!(
    /// An incarnation of a process, drawn at random at each start. A brick whose boot id has changed may have lost
    /// its uncommitted writes.
    BootId(u64),
    "boot id"
);
number_id!(
    /// The version of a chunk. The head of its chain increases it by one with each write.
    ChunkVersion(u64),
    "chunk version"
);
number_id!(
    /// A position in a directory listing. It stays valid while entries are added and removed.
    DirCookie(u64),
    "directory cookie"
);
number_id!(
    /// Counts the grants of a file's write lease. A file starts at 0, the grant to its creator.
    DataVersion(u64),
    "data version"
);
number_id!(
    /// A snapshot. It is drawn from the inode numbers, so it is above every inode in the snapshot and equals none.
    SnapshotId(u64),
    "snapshot number"
);

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                for byte in self.0 {
                    write!(f, "{byte:02x}")?;
                }
                Ok(())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let wrong = || ParseIdError { text: text.to_owned(), what: $what };
                let digits = text.as_bytes();
                if digits.len() != 32 || !digits.iter().all(u8::is_ascii_hexdigit) {
                    return Err(wrong());
                }
                let mut id = [0u8; 16];
                for (byte, pair) in id.iter_mut().zip(digits.chunks_exact(2)) {
                    let pair = std::str::from_utf8(pair).map_err(|_| wrong())?;
                    *byte = u8::from_str_radix(pair, 16).map_err(|_| wrong())?;
                }
                Ok(Self(id))
            }
        }
    };
}

uuid_id!(
    /// The permanent id of a cluster. Printed as 32 hexadecimal digits.
    ClusterId,
    "cluster id"
);
uuid_id!(
    /// The id of a brick directory's contents, drawn when it is formatted. It distinguishes a replacement disk from
    /// the old one with the same brick id.
    StoreId,
    "store id"
);
uuid_id!(
    /// The holder of a certificate.
    NodeId,
    "node id"
);

impl NodeId {
    /// Derives an id for one of the node's several purposes. The same purpose always gives the same id.
    pub fn for_purpose(self, purpose: &str) -> NodeId {
        let mut text = self.0.to_vec();
        text.extend_from_slice(purpose.as_bytes());
        let hash = blake3::derive_key("brickyard 2026-11 purpose of a node", &text);
        NodeId(std::array::from_fn(|i| hash[i]))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The error for an invalid text names the expected kind of id.
    #[test]
    fn ids_round_trip_as_text() {
        let id = ClusterId([0xab; 16]);
        assert_eq!(id.to_string().parse::<ClusterId>().unwrap(), id);
        assert_eq!("17".parse::<BrickId>().unwrap(), BrickId(17));
        let wrong = "zz".parse::<ClusterId>().unwrap_err();
        assert_eq!(wrong.to_string(), "\"zz\" is not a cluster id");
        assert!("é".repeat(16).parse::<ClusterId>().is_err());
    }
}

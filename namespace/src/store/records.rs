//! The values of the database. A value is one byte of format version, then postcard.
//!
//! | format | since | change |
//! |---|---|---|
//! | 1 | 0.1.0 | the first format |
//! | 2 | 0.3.0 | protocol version 4 |
//! | 3 | 0.4.0 | protocol version 5 |
//! | 4 | 0.5.0 | protocol version 6 |
//!
//! 1. The bytes of a format never change (`records_are_golden`). A record has the lowest format that holds it, so each
//!    later protocol version has a format ([`wire::codec`]).
//! 2. An unknown format is an error (`unknown_record_formats_are_rejected`).

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use wire::chunk::ChunkKey;
use wire::codec::{self, CodecError};
use wire::handshake::Role;
use wire::id::{BootId, BrickId, DirCookie, Ino, NodeId, SessionId, SnapshotId};
use wire::layout::FileLayout;
use wire::map::Epochs;
use wire::meta::{
    Attr, Class, Creator, FileKind, Limits, Name, Reservation, Timestamp, TokenPurpose, TrashRule, Usage,
};
use wire::ranges::Ranges;
use wire::status::FsError;
use wire::version::{FORMAT_BASE, Since};

use crate::error::Error;
use crate::store::Read;
use crate::store::usage::Account;

/// The format of a record of [`FORMAT_BASE`].
pub const FORMAT: u8 = 1;

/// The [`Inode::target`] of a file with inline data.
pub const INLINE_MARKER: &[u8] = b"N";

/// An inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inode {
    /// The file type.
    pub kind: FileKind,
    /// The permission bits.
    pub mode: u16,
    /// The link count. A directory has 2, plus one for each subdirectory. An inode without a name has 0.
    pub nlink: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The device number.
    pub rdev: u32,
    /// The size in bytes. For a directory it is the number of entries, and for a symlink the length of its target.
    pub size: u64,
    /// The bytes allocated for one replica.
    pub allocated_bytes: u64,
    /// The time of the last access.
    pub atime: Timestamp,
    /// The time of the last change of the data.
    pub mtime: Timestamp,
    /// The time of the last change of any kind.
    pub ctime: Timestamp,
    /// The time of creation.
    pub btime: Timestamp,
    /// When `mtime` was set explicitly, if it has not changed since. An earlier write that is reported late does not
    /// change `mtime`.
    pub mtime_set: Option<Timestamp>,
    /// The layout of a file's chunks. For a directory it is the layout of its new files.
    pub layout: FileLayout,
    /// The number of extended attributes.
    pub xattrs: u32,
    /// The length of the list of their names.
    pub xattr_list_bytes: u32,
    /// Whether the file was ever open for writing, so that chunks may exist.
    pub written: bool,
    /// Whether a writer has died. Chunks beyond the size may then exist when the last writer closes.
    pub dirty_tail: bool,
    /// The parent of a directory. For other inodes the directory in which they were made, or 0 if 0.1.0 made them.
    pub parent: Ino,
    /// The cookie of a directory's next entry.
    pub next_cookie: DirCookie,
    /// The target of a symlink, or [`INLINE_MARKER`] for a file with inline data.
    pub target: Bytes,
    /// The ranges that `fallocate` has reserved.
    pub reserved: Since<4, Reservation>,
    /// Whether the file has a [`Stack`](crate::store::layers::Stack) record.
    pub layered: Since<4, bool>,
    /// Whether the directory has a [`Volume`](crate::store::volumes::Volume) record.
    pub is_volume: Since<4, bool>,
    /// See [`Attr::data`].
    pub data: Since<5, Ranges>,
    /// See [`Attr::known_holes`].
    pub known_holes: Since<5, Ranges>,
    /// When the chunks of the file's top were last written.
    pub epochs: Since<5, Epochs>,
    /// The bytes of its sealed layers that the file's top has replaced.
    pub overwrites: Since<5, Overwrites>,
    /// The number of the [separate quota](wire::meta::SeparateQuota) that counts it, or 0 for its owner's own.
    pub quota: Since<6, u8>,
    /// See [`Attr::changes`].
    pub changes: Since<6, u64>,
    /// The job that has created the regular file. The key [`job_file`](crate::store::keys::job_file) leads back here.
    pub creator: Since<6, Option<Creator>>,
}

/// Bytes of lower layers that no reader sees through a certain layer. There may be others.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Overwrites {
    /// The bytes.
    pub ranges: Ranges,
    /// The number of [rollbacks](wire::map::ClusterMap::rollbacks) before their last change.
    pub rollbacks: u64,
}

impl Inode {
    /// The attributes that `stat` returns.
    pub fn attr(&self, ino: Ino) -> Attr {
        Attr {
            ino,
            kind: self.kind,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: self.size,
            allocated_bytes: self.allocated_bytes,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            btime: self.btime,
            layout: self.layout,
            xattrs: self.xattrs,
            kept: self.is_inline(),
            layered: self.layered,
            is_volume: self.is_volume,
            data: self.data.clone(),
            known_holes: self.known_holes.clone(),
            written: self.epochs,
            changes: self.changes,
        }
    }

    /// The bytes that count against quotas. Data usually lies in the reserved ranges, so the two are not added.
    pub fn charged_bytes(&self) -> u64 {
        self.allocated_bytes.max(self.reserved.bytes())
    }

    /// The total of its owner that counts it.
    pub fn account(&self) -> Account {
        Account { quota: *self.quota, uid: self.uid }
    }

    /// Whether it is a regular file that has its bytes on the bricks, and is not empty.
    pub fn has_chunks(&self) -> bool {
        self.kind == FileKind::File && self.size > 0 && !self.is_inline()
    }

    /// Whether the file's data is inline in the namespace, and not on bricks.
    pub fn is_inline(&self) -> bool {
        self.kind == FileKind::File && !self.target.is_empty()
    }
}

/// The inline data of a small file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineRecord {
    /// The first bytes of the file. Zeros follow up to its size.
    pub bytes: Bytes,
    /// The session that is moving the data to bricks.
    pub moved_by: Option<SessionId>,
}

/// A directory entry, stored under its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The inode.
    pub ino: Ino,
    /// The inode's file type.
    pub kind: FileKind,
    /// The entry's position in the listing.
    pub cookie: DirCookie,
}

/// A directory entry, stored under its cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The name.
    pub name: Name,
    /// The inode.
    pub ino: Ino,
    /// The inode's file type.
    pub kind: FileKind,
}

/// Leads from an inode to one of its directory entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackLink {
    /// The directory.
    pub parent: Ino,
    /// The entry's position in the listing.
    pub cookie: DirCookie,
}

/// The usage and quota of a directory tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TreeUsage {
    /// The parent directory. The root is its own parent.
    pub parent: Ino,
    /// The usage at any depth, without the directory itself.
    pub usage: Usage,
    /// The quota.
    pub limits: Limits,
}

/// The usage and quota of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserUsage {
    /// The usage of the user's inodes, with or without a name.
    pub usage: Usage,
    /// The quota.
    pub limits: Limits,
}

/// Where garbage collection continues its pass over all bricks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GarbageCursor {
    /// The brick. The pass skips it if it is dead or does not exist.
    pub brick: BrickId,
    /// The last chunk that was examined on it.
    pub after: Option<ChunkKey>,
}

/// A session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The client's node id.
    pub client: NodeId,
    /// The client's host name.
    pub host: String,
    /// The mount point on that host.
    pub mount: String,
    /// When the session was opened.
    pub since: Timestamp,
}

/// A truncation of a file's chunks that some bricks have yet to carry out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingTruncation {
    /// The file's chunk size, in bytes.
    pub chunk_bytes: u32,
    /// Those bricks, each with the file size to which it must truncate.
    pub pending: BTreeMap<BrickId, u64>,
}

/// The accounting of a pending truncation. The bricks must report how much it frees, because the size of a sparse file
/// does not show that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExpectedFree {
    /// The bytes that were already deducted from the file's allocation, because they cannot fit into its new size.
    pub deducted: u64,
    /// The most bytes that the truncation can free. Any more would come from writes that no client has reported.
    pub max: u64,
}

/// A truncation under protocol 1 while the file was open for writing. Concurrent writes may have been discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyTruncation {
    /// The smallest size to which the file was truncated.
    pub size: u64,
    /// The session that truncated it last. That session writes again only after the truncation has completed.
    pub by: SessionId,
    /// The `ctime` that this session knows by then.
    pub at: Timestamp,
    /// Any other writer that knows this `ctime` began to write after the truncation had completed.
    pub completed: Option<Timestamp>,
}

/// A directory's policy for files that lose their last name in it or below it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trash {
    /// The current rule.
    pub rule: TrashRule,
    /// How long files stay in its trash, in seconds. It comes from the last rule that retained files.
    pub for_s: u32,
    /// Its trash directory, or 0 if it has none.
    pub home: Ino,
}

/// All directories that have a trash rule or a trash directory.
pub type Trashes = BTreeMap<Ino, Trash>;

/// The storage classes and their directories. The class `default` has no entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Classes {
    /// Counts the creations and changes of classes.
    pub generation: u64,
    /// The classes by name.
    pub defined: BTreeMap<String, Class>,
    /// The name of the class of each directory that has a setting.
    pub dirs: BTreeMap<Ino, String>,
}

impl Classes {
    /// Whether no directory has a setting, so that every file has the class `default`.
    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty()
    }

    /// The class that is set on a directory, or else the class `default`.
    pub fn set_on(&self, dir: Option<Ino>) -> Class {
        dir.and_then(|dir| self.defined.get(self.dirs.get(&dir)?)).cloned().unwrap_or_default()
    }

    /// The directories on which a class is set.
    pub fn dirs_with<'a>(&'a self, class: &'a str) -> impl Iterator<Item = Ino> + 'a {
        self.dirs.iter().filter(move |(_, name)| *name == class).map(|(dir, _)| *dir)
    }
}

/// The holder of each directory delegation.
pub type DelegationHolders = BTreeMap<Ino, SessionId>;

/// A mount's entry in the deduplication table for delegated operations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupRecord {
    /// The mount's incarnation.
    pub incarnation: BootId,
    /// The number of the last step that it flushed.
    pub upto: u64,
    /// The rejected steps of its last flush.
    pub rejected: Vec<(u64, FsError)>,
    /// The time of that flush.
    pub at: Timestamp,
}

/// A join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The role of the credentials that it issues.
    pub role: Role,
    /// When it expires.
    pub expires: Timestamp,
    /// How many more times it may be used.
    pub uses_left: u32,
    /// The nodes that have used it.
    pub redeemed: Vec<NodeId>,
    /// What it admits.
    pub purpose: Since<6, TokenPurpose>,
}

/// The next ids, and the object counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The next inode number.
    pub next_ino: u64,
    /// The next session id.
    pub next_session: u64,
    /// The number of inodes, including orphans.
    pub inodes: u64,
    /// The number of inodes without a name.
    pub orphans: u64,
    /// The number of files with a pending truncation.
    pub truncations: u64,
    /// The number of pending truncations of each brick.
    pub pending: BTreeMap<BrickId, u64>,
    /// The last snapshot that was taken in any volume, or 0. No snapshot has an inode with a higher number.
    pub last_snapshot: Since<4, SnapshotId>,
}

/// Encodes a record.
///
/// # Errors
/// The encoder's signature allows an error, but no record of this module causes one.
pub fn encode<T: Serialize>(record: &T) -> Result<Vec<u8>, Error> {
    encode_from(FORMAT, record)
}

/// Encodes a record whose format is `first` in the oldest protocol version, and one more in each later version.
pub(super) fn encode_from<T: Serialize>(first: u8, record: &T) -> Result<Vec<u8>, Error> {
    let head = |version: u16| {
        // This fits an inode, the most frequent record.
        let mut bytes = Vec::with_capacity(128);
        bytes.push(first + (version - FORMAT_BASE) as u8);
        bytes
    };
    match codec::encode_body(record, head) {
        Ok((bytes, _)) => Ok(bytes),
        Err(error) => Err(Error::Encode { detail: error.to_string() }),
    }
}

/// Decodes the result of [`encode_from`].
pub(super) fn decode_from<T: DeserializeOwned>(first: u8, bytes: &[u8]) -> Result<T, String> {
    let (format, body) = bytes.split_first().ok_or("empty")?;
    let unknown = || format!("record format {format} is unknown");
    let version = FORMAT_BASE + u16::from(format.checked_sub(first).ok_or_else(unknown)?);
    codec::decode_body(version, body).map_err(|error| match error {
        CodecError::Newer(_) => unknown(),
        error => error.to_string(),
    })
}

/// Decodes a record. `key` is used only in errors.
///
/// # Errors
/// The format is unknown, or the bytes are invalid.
pub fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, Error> {
    decode_from(FORMAT, bytes)
        .map_err(|detail| Error::Corrupt { key: key.escape_ascii().to_string(), detail })
}

/// Reads and decodes a record, if it exists.
///
/// # Errors
/// The disk fails, or the record is invalid.
pub fn load<T: DeserializeOwned>(from: &(impl Read + ?Sized), key: &[u8]) -> Result<Option<T>, Error> {
    from.get(key)?.map(|bytes| decode(key, &bytes)).transpose()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use wire::id::{DataVersion, JournalIndex};
    use wire::layout::TableVersion;
    use wire::meta::{Change, DesiredState, FileLease, FileVersions, Journal, SessionClass, What, WriteMode};

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    pub(crate) fn golden<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(
        record: T,
        expected: &str,
    ) {
        let bytes = encode(&record).unwrap();
        assert_eq!(hex(&bytes), expected, "{record:?}");
        assert_eq!(decode::<T>(b"key", &bytes).unwrap(), record);
        assert!(decode::<T>(b"key", &bytes[..bytes.len() - 1]).is_err());
    }

    fn time(secs: i64) -> Timestamp {
        Timestamp { secs, nanos: 5 }
    }

    /// Invariant 1.
    #[test]
    fn records_are_golden() {
        golden(SessionClass::Ha, "0101");
        golden(
            Inode {
                kind: FileKind::Directory,
                mode: 0o755,
                nlink: 2,
                uid: 1,
                gid: 2,
                rdev: 3,
                size: 4,
                allocated_bytes: 4096,
                atime: time(1),
                mtime: time(2),
                ctime: time(3),
                btime: time(4),
                mtime_set: Some(time(5)),
                layout: FileLayout { table: TableVersion(1), seed: 9, stripe: 2, chunk_bytes: 1 << 22 },
                xattrs: 1,
                xattr_list_bytes: 7,
                written: true,
                dirty_tail: false,
                reserved: Default::default(),
                layered: false.into(),
                is_volume: false.into(),
                data: Default::default(),
                known_holes: Default::default(),
                epochs: Default::default(),
                overwrites: Default::default(),
                quota: Default::default(),
                changes: Default::default(),
                creator: Default::default(),
                parent: Ino(1),
                next_cookie: DirCookie(16),
                target: Bytes::from_static(b"ab"),
            },
            "0101ed030201020304802002050405060508050\
             10a0501090280808002010701000110026162"
                .replace(' ', "")
                .as_str(),
        );
        golden(Entry { ino: Ino(300), kind: FileKind::File, cookie: DirCookie(17) }, "01ac020011");
        golden(
            Listed { name: Name::new(&b"ab"[..]).unwrap(), ino: Ino(7), kind: FileKind::Symlink },
            "010261620702",
        );
        golden(BackLink { parent: Ino(300), cookie: DirCookie(17) }, "01ac0211");
        let usage = Usage { bytes: 4096, files: 2, dirs: 1 };
        let limits = Limits { bytes: Some(300), files: None };
        golden(
            TreeUsage { parent: Ino(300), usage, limits },
            "01ac0280200201 01ac0200".replace(' ', "").as_str(),
        );
        golden(UserUsage { usage, limits }, "018020020101ac0200");
        golden(SessionClass::Ha, "0101");
        golden(
            Session { client: NodeId([7; 16]), host: "h".into(), mount: "/m".into(), since: time(1) },
            "01070707070707070707070707070707070168022f6d0205",
        );
        golden(
            PendingTruncation { chunk_bytes: 1 << 20, pending: BTreeMap::from([(BrickId(3), 9)]) },
            "01808040010309",
        );
        golden(ExpectedFree { deducted: 9, max: 300 }, "0109ac02");
        golden(
            InlineRecord { bytes: Bytes::from_static(b"ab"), moved_by: Some(SessionId(300)) },
            "0102616201ac02",
        );
        golden(
            LegacyTruncation { size: 9, by: SessionId(6), at: time(1), completed: Some(time(2)) },
            "0109060205010405",
        );
        let rule = TrashRule::Keep { for_s: 300, min_age_s: 60, frees_early: false.into() };
        golden(
            Trashes::from([(Ino(300), Trash { rule, for_s: 300, home: Ino(9) })]),
            "0101ac0202ac023cac0209",
        );
        golden(
            DedupRecord {
                incarnation: BootId(300),
                upto: 9,
                rejected: vec![(8, FsError::Exists)],
                at: time(1),
            },
            "01ac02090108010205",
        );
        let versions = FileVersions { data: DataVersion(300), truncations: 2, writer: None.into() };
        let grants = BTreeMap::from([(SessionId(6), DataVersion(300))]);
        golden(
            FileLease {
                versions,
                first: DataVersion(9),
                mode: WriteMode::Shared,
                grants,
                ..FileLease::default()
            },
            "01ac020209010106ac02",
        );
        let redeemed = vec![NodeId([7; 16])];
        golden(
            TokenRecord {
                role: Role::Client,
                expires: time(1),
                uses_left: 2,
                redeemed,
                purpose: Default::default(),
            },
            "01030205020107070707070707070707070707070707",
        );
        golden(
            Counters {
                next_ino: 2,
                next_session: 3,
                inodes: 4,
                orphans: 5,
                truncations: 6,
                pending: BTreeMap::from([(BrickId(1), 2)]),
                last_snapshot: Default::default(),
            },
            "010203040506010102",
        );
        let (first, next) = (JournalIndex(1), JournalIndex(300));
        golden(Journal { first, next, max_entries: 2, max_age_s: 3 }, "0101ac020203");
        golden(Ino(300), "01ac02");
        golden(SessionId(300), "01ac02");
        golden((Ino(300), SessionId(6)), "01ac0206");
        let name = Name::new(&b"ab"[..]).unwrap();
        let what = What::RenameTo { dir: Ino(9), name: name.clone() };
        let change = Change { at: time(1), name, ino: Ino(300), kind: FileKind::File, what };
        golden(change, "010205026162ac02000809026162");
        golden(
            DesiredState {
                initial_bricks: 6,
                next_brick: 300,
                draining: BTreeSet::from([BrickId(2)]),
                rebalancing: true,
                repair_after_ms: 1000,
                ..DesiredState::new(0)
            },
            "0106ac02010201e80702",
        );
    }

    /// Invariant 2.
    #[test]
    fn unknown_record_formats_are_rejected() {
        let mut bytes = encode(&Entry { ino: Ino(1), kind: FileKind::File, cookie: DirCookie(1) }).unwrap();
        bytes[0] = 200;
        let error = decode::<Entry>(b"D", &bytes).unwrap_err().to_string();
        assert!(error.contains("format 200"), "{error}");
        assert!(decode::<Entry>(b"D", b"").is_err());
    }
}

//! Writes the first records of a new filesystem.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::{ClusterId, Ino};
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::meta::{DesiredState, FileKind, Timestamp};

use crate::command::LogIndex;
use crate::error::Error;
use crate::store::maps::encode_map;
use crate::store::records::{Counters, Inode, encode};
use crate::store::{Write, keys};
use crate::tree::replicated::dirs::FIRST_COOKIE;
use crate::tree::replicated::{inode_numbers, journal};

/// The settings of a new filesystem.
#[derive(Debug, Clone, Copy)]
pub struct MkfsOptions {
    /// The number of replicas of each chunk.
    pub replicas: u8,
    /// See [`DesiredState::initial_bricks`].
    pub initial_bricks: u32,
}

impl From<u8> for MkfsOptions {
    /// The settings for a filesystem that forms its chains as soon as it has enough bricks for `replicas`.
    fn from(replicas: u8) -> Self {
        Self { replicas, initial_bricks: 0 }
    }
}

/// Writes a root directory and a map without bricks.
pub(crate) fn create(
    store: &impl Write,
    cluster: ClusterId,
    options: MkfsOptions,
    at: Timestamp,
) -> Result<(), Error> {
    let root = Inode {
        kind: FileKind::Directory,
        mode: 0o755,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated_bytes: 0,
        atime: at,
        mtime: at,
        ctime: at,
        btime: at,
        mtime_set: None,
        layout: FileLayout::default(),
        xattrs: 0,
        xattr_list_bytes: 0,
        written: false,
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
        parent: Ino::ROOT,
        next_cookie: FIRST_COOKIE,
        target: Bytes::new(),
    };
    let counters = Counters {
        next_ino: Ino::ROOT.0 + 1,
        next_session: 1,
        inodes: 1,
        orphans: 0,
        truncations: 0,
        pending: BTreeMap::new(),
        last_snapshot: Default::default(),
    };
    let map = ClusterMap {
        inodes_below: counters.next_ino + inode_numbers::BLOCK,
        // Stored logs begin from this state. The first leader raises the version.
        ..ClusterMap::with_version(cluster, options.replicas, wire::version::FORMAT_BASE)
    };
    store.write(&BTreeMap::from([
        (keys::inode(Ino::ROOT), Some(encode(&root)?)),
        (keys::COUNTERS.to_vec(), Some(encode(&counters)?)),
        (keys::MAP.to_vec(), Some(encode_map(&map)?)),
        (keys::JOURNAL.to_vec(), Some(encode(&journal::empty())?)),
        (keys::DESIRED_STATE.to_vec(), Some(encode(&DesiredState::new(options.initial_bricks))?)),
        (keys::COMPACT_TABLES.to_vec(), Some(encode(&())?)),
        (keys::APPLIED.to_vec(), Some(encode(&LogIndex(0))?)),
    ]))
}

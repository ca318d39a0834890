//! The mount's root directory, and how the kernel comes to cache its ACL.
//!
//! The kernel creates the root inode of a connection before it knows that the filesystem has ACLs, and never caches that
//! inode's ACL. A *bound* root is an ordinary inode: the only child of an empty root, bind-mounted in its place.
//!
//! 1. A user's absolute path through a bound root makes no request, and follows the present ACL
//!    (`tests`: `the_acl_of_a_bound_root_is_cached_and_current`).

use std::io;
use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use serde::{Deserialize, Serialize};
use wire::id::Ino;

/// The node id that the kernel gives the root of every connection.
pub(super) const CONNECTION_NODE: u64 = 1;
/// The node id of a bound root. No inode, no watch and no private directory has it.
const BOUND_NODE: u64 = (u64::MAX >> 1) - 1;
/// The name of a bound root. The mount table shows it.
pub(super) const BOUND_NAME: &str = "bindroot";

/// The directory that programs see at the mount point.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Root {
    pub(super) ino: Ino,
    pub(super) is_bound: bool,
}

impl Root {
    /// Its node id.
    pub(super) fn node(self) -> u64 {
        if self.is_bound { BOUND_NODE } else { CONNECTION_NODE }
    }
}

/// The kernel's node id of an inode, on a mount with this root.
pub(super) fn node_of(ino: Ino, root: Root) -> u64 {
    if ino == root.ino { root.node() } else { ino.0 }
}

/// Replaces the connection's root at `path` with the bound root. The mount must be serving requests.
pub(super) fn bind(path: &Path) -> io::Result<()> {
    let how = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let bound = open_tree(CWD, path.join(BOUND_NAME), how)?;
    unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    Ok(move_mount(&bound, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

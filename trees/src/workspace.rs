//! The private directories in which a command builds and deletes entries.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use anyhow::{Result, ensure};
use rustix::fs::{self, Mode, XattrFlags};
use rustix::io::Errno;

use crate::Node;

/// The trash rule of a directory.
pub const TRASH_RULE_XATTR: &str = "user.brickyard.trash";
/// Lists the trash rules of the whole cluster, for root.
const TRASH_RULES_XATTR: &str = "user.brickyard.trash.all";

/// Creates a directory that only its owner can enter.
pub fn create(parent: &Node, name: &OsStr) -> Result<Node> {
    fs::mkdirat(parent, parent.admit(name)?, Mode::RWXU)?;
    // A user who can write to `parent` may have replaced it since.
    let directory = Node::open(parent, name)?;
    let is_new = is_private(&directory.meta) && directory.names()?.is_empty();
    ensure!(is_new, "another process has replaced the new entry");
    Ok(directory)
}

/// Whether only the user of this process can enter a directory.
pub fn is_private(directory: &Metadata) -> bool {
    directory.is_dir()
        && directory.uid() == rustix::process::geteuid().as_raw()
        && directory.mode() & 0o077 == 0
}

/// Keeps what is removed from a directory out of every trash. A cluster without trash rules gets none, because the first one
/// makes all its removals slower.
pub fn disable_trash(directory: &Node) -> Result<(), Errno> {
    let has = |attribute: &str| match fs::getxattr(directory.handle(), attribute, &mut [0_u8; 1][..]) {
        Ok(length) => Ok(length > 0),
        Err(Errno::RANGE) => Ok(true),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(false),
        Err(error) => Err(error),
    };
    if has(TRASH_RULE_XATTR)? || !has(TRASH_RULES_XATTR)? {
        return Ok(());
    }
    match fs::setxattr(directory.handle(), TRASH_RULE_XATTR, b"off", XattrFlags::empty()) {
        // The cluster has as many rules as it can have. The work matters more than a tidy trash.
        Err(Errno::NOSPC) => Ok(()),
        set => set,
    }
}

//! The immutable and append-only flags of `chattr`.
//!
//! A copy in the backup must stay linkable and removable, so it has an extended attribute instead of the flags.

use std::fs::File;

use anyhow::{Context, Result};
use rustix::fs::{self, IFlags, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::Node;

/// No release copies an attribute with this prefix from the source, so a user cannot forge it.
const XATTR: &str = "user.brickyard.backup-flags";

/// The flags of one inode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flags {
    immutable: bool,
    append_only: bool,
}

impl Flags {
    /// Whether no flag is set.
    pub fn is_empty(&self) -> bool {
        *self == Flags::default()
    }

    /// The flags of an inode of the source. Only root could restore them, so other users see none.
    pub fn of_source(node: &Node) -> Result<Flags> {
        if !can_have_flags(node) {
            return Ok(Flags::default());
        }
        Flags::of_open_source(&node.open_for_reading().context("cannot open the file")?)
    }

    /// The same for a regular file or a directory that is open.
    pub(crate) fn of_open_source(file: &File) -> Result<Flags> {
        if !rustix::process::geteuid().is_root() {
            return Ok(Flags::default());
        }
        let flags = match fs::ioctl_getflags(file) {
            Err(Errno::NOTTY | Errno::NOTSUP | Errno::NOSYS | Errno::INVAL) => IFlags::empty(),
            flags => flags.context("cannot read the file flags")?,
        };
        Ok(Flags {
            immutable: flags.contains(IFlags::IMMUTABLE),
            append_only: flags.contains(IFlags::APPEND),
        })
    }

    /// The flags that [`Flags::record`] has noted on a copy.
    pub fn of_copy(node: &Node) -> Result<Flags> {
        if !can_have_flags(node) {
            return Ok(Flags::default());
        }
        let mut value = [0; 8];
        let letters = match fs::getxattr(node.handle(), XATTR, &mut value[..]) {
            Err(Errno::NODATA | Errno::NOTSUP) => &[],
            length => &value[..length.context("cannot read the flags of the copy")?],
        };
        Ok(Flags { immutable: letters.contains(&b'i'), append_only: letters.contains(&b'a') })
    }

    /// Notes the flags on a copy in the backup.
    pub fn record(self, node: &Node) -> Result<()> {
        let letters = "i".repeat(self.immutable.into()) + &"a".repeat(self.append_only.into());
        if !self.is_empty() {
            fs::setxattr(node.handle(), XATTR, letters.as_bytes(), XattrFlags::empty())?;
        } else if !Flags::of_copy(node)?.is_empty() {
            fs::removexattr(node.handle(), XATTR)?;
        }
        Ok(())
    }

    /// Sets the flags on a restored inode. No other change to the inode can follow.
    pub fn apply(self, node: &Node) -> Result<()> {
        if self.is_empty() { Ok(()) } else { self.set(node) }
    }

    /// Removes the flags of an inode, so that it can be changed.
    pub fn clear(node: &Node) -> Result<()> {
        if Flags::of_source(node)?.is_empty() { Ok(()) } else { Flags::default().set(node) }
    }

    fn set(self, node: &Node) -> Result<()> {
        let file = node.open_for_reading()?;
        let mut flags = fs::ioctl_getflags(&file).context("cannot set the file flags")?;
        flags.set(IFlags::IMMUTABLE, self.immutable);
        flags.set(IFlags::APPEND, self.append_only);
        fs::ioctl_setflags(&file, flags).context("cannot set the file flags")
    }
}

fn can_have_flags(node: &Node) -> bool {
    (node.meta.is_file() || node.meta.is_dir()) && rustix::process::geteuid().is_root()
}

//! The extended attribute of a regular file in the backup: `STAMP#CHECKSUM`. Releases up to 0.4.0 wrote only the stamp.

use anyhow::{Context, Result};
use rustix::fs::{self, XattrFlags};
use rustix::io::Errno;
use trees::{Node, STAMP_XATTR};

use crate::checksum::Checksum;

const MAX_BYTES: usize = 256;

pub(crate) struct Label {
    /// The state of the source at the time of the copy. It is empty if the copy has no attribute.
    pub stamp: String,
    pub checksum: Option<Checksum>,
}

impl Label {
    pub fn read(copy: &Node) -> Result<Label> {
        let mut value = [0; MAX_BYTES];
        let length = match fs::getxattr(copy.handle(), STAMP_XATTR, &mut value[..]) {
            Err(Errno::NODATA | Errno::RANGE | Errno::NOTSUP) => 0,
            length => length.context("cannot read the stamp of the copy")?,
        };
        let text = String::from_utf8_lossy(&value[..length]);
        let (stamp, digits) = text.split_once('#').unwrap_or((&text, ""));
        Ok(Label { stamp: stamp.to_owned(), checksum: u128::from_str_radix(digits, 16).ok().map(Checksum) })
    }

    pub fn write(copy: &Node, stamp: &str, Checksum(sum): Checksum) -> Result<()> {
        let value = format!("{stamp}#{sum:032x}");
        fs::setxattr(copy.handle(), STAMP_XATTR, value.as_bytes(), XattrFlags::empty())
            .context("cannot stamp the copy")
    }
}

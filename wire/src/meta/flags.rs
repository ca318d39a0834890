//! The immutable and append-only flags of `chattr`.
//!
//! An inode's flags are the one-byte extended attribute [`FLAGS_XATTR`]. An inode without extended attributes therefore
//! has none, and a client caches them like any other attribute. Listings leave the attribute out.

use serde::{Deserialize, Serialize};

/// The extended attribute that holds the flags. Removing it clears them.
pub const FLAGS_XATTR: &[u8] = b"system.brickyard.flags";

const IMMUTABLE: u8 = 1;
const APPEND_ONLY: u8 = 2;

/// The flags of a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileFlags {
    /// Nothing of the inode changes, and it keeps its links.
    pub immutable: bool,
    /// The same, except that a file can grow at its end and a directory can get entries.
    pub append_only: bool,
}

impl FileFlags {
    /// Whether any flag is set.
    pub fn any(self) -> bool {
        self.immutable || self.append_only
    }

    /// The value of the attribute.
    pub fn encode(self) -> [u8; 1] {
        [(u8::from(self.immutable) * IMMUTABLE) | (u8::from(self.append_only) * APPEND_ONLY)]
    }

    /// The flags in a value of the attribute, if it is a valid one.
    pub fn decode(value: &[u8]) -> Option<FileFlags> {
        let [bits] = *value else { return None };
        let flags = FileFlags { immutable: bits & IMMUTABLE != 0, append_only: bits & APPEND_ONLY != 0 };
        (flags.encode() == [bits]).then_some(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The namespace stores these bytes.
    #[test]
    fn encoding_is_stable() {
        assert_eq!(FileFlags::decode(&[1]), Some(FileFlags { immutable: true, append_only: false }));
        assert_eq!(FileFlags::decode(&[2]), Some(FileFlags { immutable: false, append_only: true }));
        assert_eq!([&[4][..], &[], &[1, 0]].map(FileFlags::decode), [None; 3]);
    }
}

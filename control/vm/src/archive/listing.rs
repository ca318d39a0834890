//! What an archive says about each of its entries, apart from their data.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use tar::{Archive, EntryType};

use super::{from_start, name_of};

/// The entries by name. The empty name is the top directory.
pub(crate) type Listing = BTreeMap<PathBuf, Item>;

#[derive(Debug, Clone)]
pub(crate) struct Item {
    /// The type of the inode, also for a further hard link.
    pub kind: EntryType,
    /// The checksum of the data, or of the target of a symbolic link.
    pub content: blake3::Hash,
    pub mode: u32,
    /// The modification time, in seconds.
    pub mtime: u64,
    /// The first name that the inode has in the archive.
    pub first_link: PathBuf,
}

impl Item {
    pub(super) fn has_type_of(&self, found: &Metadata) -> bool {
        (found.is_dir() && self.kind.is_dir())
            || (found.is_file() && self.kind.is_file())
            || (found.is_symlink() && self.kind.is_symlink())
    }
}

pub(super) fn checksum(mut content: impl Read) -> io::Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut content, &mut hasher).map(|_| hasher.finalize())
}

pub(crate) fn list(archive: &File) -> io::Result<Listing> {
    let mut listing = Listing::new();
    for entry in Archive::new(from_start(archive)?).entries()? {
        let mut entry = entry?;
        let name = name_of(&entry.path()?);
        let kind = entry.header().entry_type();
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        let item = match listing.get(&name_of(&target)) {
            Some(first) if kind.is_hard_link() => first.clone(),
            _ => Item {
                kind,
                content: checksum(target.as_os_str().as_bytes().chain(&mut entry))?,
                mode: entry.header().mode()? & 0o7777,
                mtime: entry.header().mtime()?,
                first_link: name.clone(),
            },
        };
        listing.insert(name, item);
    }
    Ok(listing)
}

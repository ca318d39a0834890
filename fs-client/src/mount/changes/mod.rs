//! `.brickyard.watch`, which is in every directory and in no listing: reading it waits for changes of the directory.
//!
//! It is no inode of the filesystem: the mount answers for it, and asks the namespace for the journal.
//!
//! 1. A user who may read the directory may read the watch. No user can write, change, link, rename or remove it
//!    (`the_watch_is_in_no_bodys_way`).
//! 2. A waiting reader blocks no other request. A signal ends the wait (`a_blocked_reader_ends_at_a_signal`), and so
//!    does the end of the mount (`a_mount_ends_in_spite_of_watchers`).
//! 3. A real file that got this name before the name was reserved hides the watch. No new one can be created
//!    (`name_of_the_watch_file_is_reserved`).

mod handle;
mod source;
mod text;

use wire::id::Ino;
use wire::meta::{Attr, FileKind, Name, WATCH_NAME};
use wire::status::FsError;

use crate::client::Client;
use crate::error::Error;

pub(super) use handle::{Polled, SavedWatch, WatchHandle};
pub(super) use source::Source;

/// The node id of a watch is its directory's inode number with this bit, which no inode has.
const NODE: u64 = 1 << 63;

/// The watched directory, if the node id is that of a watch.
pub(super) fn watched(node: u64) -> Option<Ino> {
    (node & NODE != 0).then_some(Ino(node & !NODE))
}

/// Whether a name is that of the watch.
pub(super) fn is_watch(name: &[u8]) -> bool {
    name == WATCH_NAME
}

/// The attributes of a directory's watch. It has the directory's read permissions.
pub(super) fn attr_of(dir: &Attr) -> Attr {
    Attr {
        ino: Ino(dir.ino.0 | NODE),
        kind: FileKind::File,
        mode: dir.mode & 0o444,
        nlink: 1,
        size: 0,
        allocated_bytes: 0,
        xattrs: 0,
        kept: false,
        layered: false.into(),
        is_volume: false.into(),
        data: Default::default(),
        known_holes: Default::default(),
        written: Default::default(),
        changes: Default::default(),
        ..*dir
    }
}

/// Looks up the name: a real file if there is one, or else the watch.
pub(super) async fn lookup(client: &Client, dir: Ino, name: Name) -> Result<Attr, Error> {
    match client.lookup(dir, name).await {
        Err(Error::Fs(FsError::NotFound)) => Ok(attr_of(&client.getattr(dir).await?)),
        found => found,
    }
}

/// Converts the result of an unlink or a rename. The watch itself can be neither removed nor renamed.
pub(super) fn refused(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::Fs(FsError::NotFound)) => Err(Error::Fs(FsError::NotPermitted)),
        other => other,
    }
}

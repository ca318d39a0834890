//! Lets other machines see that a file is open for writing.
//!
//! The namespace's table of open files does not tell writers from readers, and any reader ends a write lease. A mount
//! therefore *announces* a handle with a read lock on a byte of its own, far past any data. That costs two commits, so it
//! does so only for SQLite's shared memory ([`super::sqlite`]) and for the files that ask for it with [`REQUEST`].
//!
//! 1. A handle is announced before its first write, and until it is closed or its session ends
//!    (`tests`: `a_file_that_another_machine_is_saving_is_not_applied`).
//! 2. An announcement is in the way of no program's lock (the same test).

use std::sync::Arc;

use bytes::Bytes;
use wire::id::{Ino, LockOwner};
use wire::meta::{LockKind, LockMode, LockRange};
use wire::status::FsError;

use crate::client::{Client, File, Lock, LockList};
use crate::error::Error;

/// The bytes after this one stand for sessions. `fcntl` cannot name an offset this large.
pub(in crate::mount) const FIRST_BYTE: u64 = 1 << 63;
/// The stored attribute by which a file asks for announcements. A directory asks for its new configuration files.
const REQUEST: &[u8] = b"user.announce_writers";

/// Whether a new file of this name counts as a configuration file. The name spares all other files a request.
pub(in crate::mount) fn is_configuration(name: &[u8]) -> bool {
    name.ends_with(b".toml") || name.ends_with(b".post-boot") || name == b"authorized_keys"
}

/// The byte that stands for this mount.
fn own_byte(client: &Client) -> u64 {
    FIRST_BYTE + 1 + client.session().0 % (FIRST_BYTE - 2)
}

fn owner(file: &File) -> LockOwner {
    LockOwner(!file.handle.0)
}

/// A lock that belongs to a handle, and to no process.
pub(in crate::mount) fn lock(file: &File, (start, end): (u64, u64), mode: LockMode) -> Lock {
    Lock { kind: LockKind::Range, owner: owner(file), range: LockRange { start, end }, mode, pid: 0 }
}

/// Announces a handle until it is closed.
pub(in crate::mount) async fn announce(client: &Client, file: &Arc<File>) -> Result<(), Error> {
    let own = own_byte(client);
    client.lock(file, lock(file, (own, own), LockMode::Shared), None).await.map(drop)
}

/// Announces a handle if the inode `asker` has [`REQUEST`]. The open succeeds without it, because it only informs others.
pub(in crate::mount) async fn announce_on_request(client: &Client, file: &Arc<File>, asker: Ino) {
    let request = match client.known_xattr(asker, REQUEST) {
        Some(known) => known,
        None => client.getxattr(asker, Bytes::from_static(REQUEST)).await,
    };
    let announced = match request {
        Ok(_) => announce(client, file).await,
        Err(Error::Fs(FsError::NoAttribute)) => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = announced {
        tracing::debug!(inode = %file.ino(), %error, "could not announce a writer to other machines");
    }
}

pub(in crate::mount) fn is_announced(client: &Client, file: &File) -> bool {
    client.may_hold(file.ino(), LockKind::Range, owner(file))
}

/// Whether another mount has announced a handle of the file.
pub(in crate::mount) async fn is_announced_elsewhere(
    client: &Client,
    file: &Arc<File>,
) -> Result<bool, Error> {
    let own = own_byte(client);
    for range in [(FIRST_BYTE + 1, own - 1), (own + 1, u64::MAX)] {
        if range.0 <= range.1
            && client.test_lock(file, lock(file, range, LockMode::Exclusive)).await?.is_some()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rule 2. A program's range that reaches to the end of the file would otherwise cover the announcements.
pub(in crate::mount) fn below_announcements(range: LockRange) -> LockRange {
    LockRange { end: range.end.min(FIRST_BYTE - 1), ..range }
}

/// The number of announced handles among a file's locks.
pub(in crate::mount) fn count(list: &LockList) -> usize {
    list.locks.iter().filter(|(_, lock)| lock.range.start > FIRST_BYTE).count()
}

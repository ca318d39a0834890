//! Keeps SQLite in WAL mode on one machine at a time.
//!
//! SQLite shares memory through a mapping of the file `NAME-shm`, which two kernels cannot keep equal. A mount that has
//! such a file open for writing holds a read lock on a byte of its own, far past any data. Another mount that finds
//! such a lock refuses to open the file, and SQLite reports an error there.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use rustix::io::Errno;
use wire::id::{Ino, LockOwner};
use wire::meta::{LockKind, LockMode, LockRange};

use super::convert::errno;
use crate::client::{Client, File, Lock};
use crate::locked;

/// The bytes from here on stand for sessions. `fcntl` cannot name an offset this large.
const FIRST_BYTE: u64 = 1 << 63;
/// The most files that are remembered. The kernel looks a name up again just before it opens the file.
const MAX_FILES: usize = 4096;

/// Whether a file of this name is one of them.
pub(super) fn is_shared_memory(name: &[u8]) -> bool {
    name.ends_with(b"-shm")
}

/// The inodes that were found by such a name.
#[derive(Debug, Default)]
pub(super) struct SharedMemoryFiles(Mutex<HashSet<Ino>>);

impl SharedMemoryFiles {
    pub(super) fn add(&self, ino: Ino) {
        let mut inodes = locked(&self.0);
        if inodes.len() >= MAX_FILES {
            inodes.clear();
        }
        inodes.insert(ino);
    }

    pub(super) fn has(&self, ino: Ino) -> bool {
        locked(&self.0).contains(&ino)
    }
}

/// Claims a newly opened file for this mount. The claim ends with the handle.
///
/// # Errors
/// `EBUSY` if another mount has the file open for writing.
pub(super) async fn claim(client: &Client, file: &Arc<File>) -> Result<(), Errno> {
    let own = FIRST_BYTE + 1 + client.session().0 % (FIRST_BYTE - 2);
    let lock = |start, end, mode| {
        let (owner, range) = (LockOwner(!file.handle.0), LockRange { start, end });
        Lock { kind: LockKind::Range, owner, range, mode, pid: 0 }
    };
    if file.options().write {
        client.lock(file, lock(own, own, LockMode::Shared), None).await.map_err(|error| errno(&error))?;
    }
    for (start, end) in [(FIRST_BYTE, own - 1), (own + 1, u64::MAX)] {
        if client
            .test_lock(file, lock(start, end, LockMode::Exclusive))
            .await
            .map_err(|error| errno(&error))?
            .is_some()
        {
            tracing::warn!(inode = %file.ino(),
                "refused to open the -shm file of an SQLite database that another machine has open; use journal_mode=DELETE to share a database");
            return Err(Errno::BUSY);
        }
    }
    Ok(())
}

//! Keeps SQLite in WAL mode on one machine at a time.
//!
//! SQLite shares memory through a mapping of the file `NAME-shm`, which two kernels cannot keep equal. A mount that has
//! such a file open for writing [announces](super::writers) that with a lock.
//!
//! 1. Another mount that finds such a lock refuses to open the file for writing. SQLite then tries a read-only handle,
//!    so that mount refuses range locks too (`sqlite_in_wal_mode_refuses_a_second_host`).
//! 2. Any mount can read the file, because a program that copies it takes no range lock
//!    (`an_open_database_can_be_copied_on_another_host`).

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;
use wire::id::Ino;

use super::writers::{announce, is_announced_elsewhere};
use crate::client::{Client, File};
use crate::mount::convert::errno;
use crate::mount::handles::Handles;

/// The most files that are remembered. The kernel looks a name up again just before it opens the file.
const MAX_FILES: usize = 4096;

/// Whether a file of this name is one of them.
pub(in crate::mount) fn is_shared_memory(name: &[u8]) -> bool {
    name.ends_with(b"-shm")
}

/// The inodes that were found by such a name.
#[derive(Debug, Default)]
pub(in crate::mount) struct SharedMemoryFiles(Mutex<HashSet<Ino>>);

impl SharedMemoryFiles {
    /// Remembers an inode. A full table keeps only the files that are `open`.
    pub(in crate::mount) fn add(&self, ino: Ino, open: &Handles<File>) {
        let mut inodes = self.0.lock();
        if inodes.len() >= MAX_FILES {
            let open: HashSet<Ino> = open.all().iter().map(|file| file.ino()).collect();
            inodes.retain(|ino| open.contains(ino));
        }
        inodes.insert(ino);
    }

    pub(in crate::mount) fn save(&self) -> Vec<Ino> {
        self.0.lock().iter().copied().collect()
    }

    pub(in crate::mount) fn has(&self, ino: Ino) -> bool {
        self.0.lock().contains(&ino)
    }
}

/// Claims a file that was just opened for writing. The claim ends with the handle. A read-only handle claims nothing.
///
/// # Errors
/// `EBUSY` if another mount has the file open for writing.
pub(in crate::mount) async fn claim(client: &Client, file: &Arc<File>) -> Result<(), Errno> {
    if !file.options().write {
        return Ok(());
    }
    announce(client, file).await.map_err(|error| errno(&error))?;
    ensure_unclaimed(client, file, "open").await
}

/// Checks that no other mount has claimed the file. `action` is for the log.
///
/// # Errors
/// `EBUSY` if another mount has the file open for writing.
pub(in crate::mount) async fn ensure_unclaimed(
    client: &Client,
    file: &Arc<File>,
    action: &str,
) -> Result<(), Errno> {
    if is_announced_elsewhere(client, file).await.map_err(|error| errno(&error))? {
        tracing::warn!(inode = %file.ino(),
            "refused to {action} the -shm file of an SQLite database that another host has open; use journal_mode=DELETE to share a database");
        return Err(Errno::BUSY);
    }
    Ok(())
}

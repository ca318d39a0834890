//! Keeps shared memory of LMDB's kind on one machine at a time.
//!
//! The first user of such a file locks its first byte exclusively, maps and initialises it, and makes the lock a shared
//! one. Later users take that shared lock. Their mutexes are in the mapping, so they exclude no other machine. The mount
//! *marks* such a handle with a lock of its own. It also [announces](super::writers) the handle of a process that has
//! mapped another file which is open for writing.
//!
//! 1. Another mount refuses to open a marked file for reading and writing. After `EROFS`, a reader of LMDB does without
//!    the file, and a writer fails (`tests`: `hosts_mappings`).
//! 2. A process that has opened the file before the mark gets no lock if the first user is announced (the same).

use std::sync::Arc;

use rustix::io::Errno;
use wire::meta::{LockHeld, LockKind, LockMode, LockRange};

use super::convert::errno;
use super::lock_order::LockOrder;
use super::usage::Mapping;
use super::writers::{self, FIRST_BYTE};
use crate::client::{Client, File, Lock};
use crate::error::Error;

const IN_USE: LockRange = LockRange { start: 0, end: 0 };
/// The byte of the marks. No announcement has it.
const MARK: (u64, u64) = (FIRST_BYTE, FIRST_BYTE);

/// Whether a lock may say that its process uses the file as shared memory.
pub(super) fn is_in_use_lock(file: &File, lock: &Lock) -> bool {
    file.options().write
        && lock.kind == LockKind::Range
        && lock.range == IN_USE
        && lock.mode == LockMode::Shared
}

async fn mark(client: &Client, file: &Arc<File>) -> Result<(), Error> {
    client.lock(file, writers::lock(file, MARK, LockMode::Shared), None).await.map(drop)
}

/// `None` if the file has no mark, and otherwise whether the mark that was found is this mount's.
async fn find_mark(client: &Client, file: &Arc<File>) -> Result<Option<bool>, Error> {
    let holder = client.test_lock(file, writers::lock(file, MARK, LockMode::Exclusive)).await?;
    Ok(holder.map(|(_, is_here)| is_here))
}

/// Marks the handle of a first user, before it makes its lock a shared one.
pub(super) async fn before_lock(
    client: &Client,
    file: &Arc<File>,
    lock: Lock,
    caller: &LockOrder,
) -> Result<(), Error> {
    let is_replaced = |(kind, held): &(LockKind, LockHeld)| {
        let is_own = *kind == lock.kind && held.session == client.session() && held.owner == lock.owner;
        is_own && held.range == IN_USE && held.mode == LockMode::Exclusive
    };
    if !client.locks_on(file.ino()).await?.locks.iter().any(is_replaced) {
        return Ok(());
    }
    let mappings = caller.mappings().await;
    let has_mapping =
        |test: &dyn Fn(&Mapping) -> bool| mappings.as_ref().is_none_or(|all| all.iter().any(test));
    let is_mapped = has_mapping(&|mapping| mapping.ino == file.ino() && mapping.takes_stores);
    let is_writer = has_mapping(&|mapping| mapping.ino != file.ino() && !client.is_at_rest(mapping.ino));
    if is_mapped {
        mark(client, file).await?;
    }
    if is_mapped && is_writer { writers::announce(client, file).await } else { Ok(()) }
}

/// Rule 2, after the grant. It marks the handle of a later user, who may outlast the first.
pub(super) async fn after_lock(client: &Client, file: &Arc<File>) -> Result<(), Error> {
    if find_mark(client, file).await?.is_none() {
        return Ok(());
    }
    if writers::is_announced_elsewhere(client, file).await? {
        warn_of_refusal(file);
        return Err(wire::status::FsError::ReadOnly.into());
    }
    mark(client, file).await
}

/// Rule 1, for a file that was just opened for reading and writing.
pub(super) async fn ensure_unmarked(client: &Client, file: &Arc<File>) -> Result<(), Errno> {
    if client.may_be_shared_memory(file)
        && find_mark(client, file).await.map_err(|error| errno(&error))? == Some(false)
    {
        warn_of_refusal(file);
        return Err(Errno::ROFS);
    }
    Ok(())
}

fn warn_of_refusal(file: &File) {
    tracing::warn!(inode = %file.ino(),
        "refused to use a file that another machine has as shared memory; open an LMDB database for writing on one machine at a time");
}

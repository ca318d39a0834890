//! Keeps shared memory of LMDB's kind on one machine at a time.
//!
//! The first user of such a file locks its first byte exclusively, then maps and initialises it, and makes the lock a shared
//! one. Later users take that shared lock. Their mutexes are in the mapping, so they exclude no other machine. The mount
//! *marks* such a handle with a lock of its own. It also [announces](super::writers) the handle of a process that has
//! mapped another file which is open for writing.
//!
//! 1. Another mount refuses to open a marked file for reading and writing. After `EROFS`, a reader of LMDB does without
//!    the file, and a writer fails (`tests`: `slow::coherence::mappings`).
//! 2. A process that has opened the file before the mark gets no lock if the first user is announced (the same).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::io::Errno;
use wire::meta::{LockKind, LockMode, LockRange};

use super::mappings::Mapping;
use super::writers::{self, FIRST_BYTE};
use crate::client::{Client, File, Lock};
use crate::error::Error;
use crate::mount::convert::errno;
use crate::mount::locks::order::LockOrder;

const IN_USE: LockRange = LockRange { start: 0, end: 0 };
/// The byte of the marks. No announcement has it.
const MARK: (u64, u64) = (FIRST_BYTE, FIRST_BYTE);

fn is_on_first_byte(file: &File, lock: &Lock, mode: LockMode) -> bool {
    file.options().write && lock.kind == LockKind::Range && lock.range == IN_USE && lock.mode == mode
}

/// Whether a process has such a mapping, or `unseen` if the mount cannot see its mappings.
fn has_mapping(mappings: Option<&[Mapping]>, unseen: bool, test: impl Fn(&Mapping) -> bool) -> bool {
    mappings.map_or(unseen, |all| all.iter().any(test))
}

async fn mark(client: &Client, file: &Arc<File>) -> Result<(), Error> {
    client.lock(file, writers::lock(file, MARK, LockMode::Shared), None).await.map(drop)
}

/// `None` if the file has no mark, and otherwise whether the mark that was found is this mount's.
async fn find_mark(client: &Client, file: &Arc<File>) -> Result<Option<bool>, Error> {
    let holder = client.test_lock(file, writers::lock(file, MARK, LockMode::Exclusive)).await?;
    // A program's lock to the end of the file covers that byte too.
    Ok(holder.filter(|(held, _)| held.range.start == FIRST_BYTE).map(|(_, is_here)| is_here))
}

/// Marks the handle of a first user, before it makes its lock a shared one.
pub(in crate::mount) async fn before_lock(
    client: &Client,
    file: &Arc<File>,
    lock: Lock,
    caller: &LockOrder,
) -> Result<(), Error> {
    if !file.may_initialise.swap(false, Ordering::Relaxed) || !is_on_first_byte(file, &lock, LockMode::Shared)
    {
        return Ok(());
    }
    let mappings = caller.mappings().await;
    let is_memory = |mapping: &Mapping| mapping.ino == file.ino() && mapping.takes_stores;
    let is_database = |mapping: &Mapping| mapping.ino != file.ino() && !client.is_at_rest(mapping.ino);
    if has_mapping(mappings.as_deref(), true, is_memory) {
        mark(client, file).await?;
        if has_mapping(mappings.as_deref(), true, is_database) {
            writers::announce(client, file).await?;
        }
    }
    Ok(())
}

/// Notes a first user after the grant of its lock, for which it does not wait. It marks the handle of a later user, who
/// may outlast the first.
pub(in crate::mount) async fn after_lock(
    client: &Client,
    file: &Arc<File>,
    lock: Lock,
    caller: &LockOrder,
    may_wait: bool,
) -> Result<(), Error> {
    if !may_wait && is_on_first_byte(file, &lock, LockMode::Exclusive) {
        // A program that has mapped the file before uses the lock to take turns.
        let is_mapped =
            has_mapping(caller.mappings().await.as_deref(), false, |mapping| mapping.ino == file.ino());
        file.may_initialise.store(!is_mapped, Ordering::Relaxed);
    }
    if !is_on_first_byte(file, &lock, LockMode::Shared) || find_mark(client, file).await?.is_none() {
        return Ok(());
    }
    if writers::is_announced_elsewhere(client, file).await? {
        warn_of_refusal(file);
        return Err(wire::status::FsError::ReadOnly.into());
    }
    mark(client, file).await
}

/// Rule 1, for a file that was just opened for reading and writing.
pub(in crate::mount) async fn ensure_unmarked(client: &Client, file: &Arc<File>) -> Result<(), Errno> {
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
        "refused to use a file that another host has as shared memory; open an LMDB database for writing on one host at a time");
}

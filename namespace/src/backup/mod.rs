//! Backups of the state while the server runs, and their restore.
//!
//! The leader sends the records of one database snapshot (`export`). The caller stores them in one file ([`mod@file`]), from
//! which [`restore`] creates the state of a new server. That state is older than what the bricks have seen, so rollback
//! detection and adoption follow.
//!
//! 1. A backup is the state after one command, and has every change that was acknowledged before it began
//!    (`backup_under_load_is_one_consistent_state`).
//! 2. A backup takes no lock that a request needs, so a stalled caller delays nothing (`stalled_backup_blocks_nothing`).
//! 3. A file with any changed or missing byte is rejected, before the restore writes anything
//!    (`damaged_backup_is_rejected`).
//! 4. A state that is restored from before a finalization adopts the higher cluster version
//!    (`backup_from_before_the_finalization_adopts_the_higher_version`).
//! 5. A restored state has no join tokens, because they may have been used or revoked since (`restore_brings_no_token_back`).

mod export;
pub mod file;

use std::path::Path;

pub(crate) use export::Exports;

use crate::backup::file::{BackupError, Contents};
use crate::error::Error;
use crate::fsck::scan;
use crate::machine::adoption;
use crate::store::db::{Db, Durability};
use crate::store::hold::DirGuard;
use crate::store::{Changes, Write, identity, keys};

/// The bytes of records in one batch of a restore.
const BATCH_BYTES: usize = 4 << 20;

/// Creates the state of a founder or of a single server in `dir`, which must not exist. `verified` comes from
/// [`file::verify`]. `progress` gets the bytes read. Returns the problems that a check of the new state finds.
///
/// # Errors
/// The file cannot be read or has changed, or the disk fails. The caller then removes `dir`.
pub fn restore(
    backup: &Path,
    verified: &Contents,
    dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Vec<String>, BackupError> {
    std::fs::create_dir(dir).map_err(|source| Error::Io { path: dir.to_owned(), source })?;
    identity::claim(dir, verified.map.cluster)?;
    let db = Db::open_with(dir, Durability::Log, DirGuard::default())?;
    let (mut batch, mut batch_bytes) = (Changes::new(), 0);
    let read = file::read(backup, progress, &mut |key, value| {
        if keys::is_of_token(key) {
            return Ok(());
        }
        batch_bytes += key.len() + value.len();
        batch.insert(key.to_vec(), Some(value.to_vec()));
        if batch_bytes >= BATCH_BYTES {
            batch_bytes = 0;
            db.write(&std::mem::take(&mut batch))?;
        }
        Ok(())
    })?;
    if read.checksum != verified.checksum {
        return Err(BackupError::Damaged("it has changed during the restore"));
    }
    db.write(&batch)?;
    adoption::skip_lost_numbers(&db)?;
    db.flush()?;
    Ok(db.with_snapshot(|state| scan::verify(state))?.problems)
}

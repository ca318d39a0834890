//! Keeps the snapshots that a command reads from being deleted.
//!
//! 1. The schedule, the lack of space and `snapshot delete` all spare them (`a_rollback_holds_its_snapshots`).
//! 2. The holds end with the command. After `kill -9`, the cluster releases them.

use std::sync::mpsc::{self, RecvTimeoutError};

use anyhow::{Context, Result};
use fs_client::volume::{Volume, VolumeError};
use wire::id::SnapshotId;
use wire::meta::Name;
use wire::meta::volume::{IN_USE_PREFIX, IN_USE_RENEWED_EVERY, VolumeRejection, is_tag_of_undo};

use crate::term::errors;

/// A snapshot of a volume.
pub(in crate::user) type Used<'a> = (&'a Volume, SnapshotId);

/// The holds of one period. They are released when this is dropped.
struct Holds<'a> {
    tag: Name,
    held: Vec<Used<'a>>,
}

impl<'a> Holds<'a> {
    fn take(snapshots: &[Used<'a>], command: &str, period: u64) -> Result<Holds<'a>> {
        // Processes of several hosts can have one number.
        let tag = Name::new(format!("{IN_USE_PREFIX}{command}:{:x}.{period}", fastrand::u32(..)))?;
        let mut holds = Holds { tag, held: Vec::new() };
        for &(volume, id) in snapshots {
            match volume.hold(id, &holds.tag) {
                Ok(()) => holds.held.push((volume, id)),
                Err(error @ VolumeError::Rejected(VolumeRejection::NoSnapshot)) => return Err(error.into()),
                Err(error) if is_tag_of_undo(&holds.tag) => return Err(error.into()),
                // This user, this mount or the cluster in its present state can only read. The work is safe without a hold.
                Err(error) => tracing::debug!(%error, "cannot hold a snapshot"),
            }
        }
        Ok(holds)
    }
}

impl Drop for Holds<'_> {
    fn drop(&mut self) {
        for (volume, id) in &self.held {
            if let Err(error) = volume.release(*id, &self.tag) {
                errors::report(
                    &anyhow::Error::new(error).context(format!("cannot release the hold {:?}", self.tag)),
                );
            }
        }
    }
}

/// Does the work of a command while its snapshots are held. Only root and the owner of a volume can hold them. The command
/// `undo` fails without its holds.
pub(in crate::user) fn hold_during<T>(
    command: &str,
    snapshots: &[Used<'_>],
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let mut holds = Holds::take(snapshots, command, 0).context("cannot hold the snapshot")?;
    std::thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            for period in 1.. {
                if ended.recv_timeout(IN_USE_RENEWED_EVERY) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
                if let Some(next) = Holds::take(&holds.held, command, period)
                    .ok()
                    .filter(|next| next.held.len() == holds.held.len())
                {
                    holds = next;
                }
            }
        });
        work()
    })
}

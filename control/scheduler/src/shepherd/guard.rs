//! The guarded lock of a rerunnable run.
//!
//! The master queues such a job again when its host falls silent. It breaks this lock first, so the old run can no
//! longer change the filesystem when the new one starts.

use std::path::Path;
use std::time::Duration;

use files::disk::Disk;
use files::layout::Layout;
use files::{Error, Result};
use ha::attributes::Reach;
use ha::contender::Contender;
use ha::held::{HeldLock, Loss, Terms};
use queue::mailbox::Mailbox;
use queue::paths::QueuePaths;

use crate::spool::Work;

/// A run's lock. Dropping it releases the lock and removes its file.
#[derive(Debug)]
pub(super) struct RunLock {
    /// `None` only while this is dropped.
    held: Option<HeldLock>,
    file: std::path::PathBuf,
    /// Keeps `file` valid.
    _layout: Layout,
}

impl RunLock {
    /// Takes the lock of a rerunnable run. `None` for any other run.
    ///
    /// # Errors
    /// The mount is away, or the master has withdrawn the run.
    pub fn take(work: &Work) -> Result<Option<RunLock>> {
        if !work.rerun {
            return Ok(None);
        }
        let layout = Layout::pinned(Path::new(&work.root))?;
        let file = layout.run_lock(&work.host, work.key);
        let held =
            Contender::new(&file, Duration::ZERO)?.try_take(Terms::without_heartbeat(Reach::Descendants))?;
        let held = held.ok_or_else(|| Error::Config("the run's lock is held by another process".into()))?;
        let assign = layout.assign(&work.host);
        let lock = RunLock { held: Some(held), file, _layout: layout };
        // After the lock: see `Master::fence`.
        if !Mailbox::read(&assign)?.runs.contains_key(&work.key) {
            return Err(Error::Config("the run was withdrawn before it began".into()));
        }
        Ok(Some(lock))
    }

    pub fn held(&self) -> Option<&HeldLock> {
        self.held.as_ref()
    }

    /// Why the lock has ended, if this process knows. An unguarded lock ends only with the mount, and this process gets no
    /// notice of that.
    pub fn loss(&self) -> Option<Loss> {
        let held = self.held()?;
        if held.is_guarded() { held.tenure().loss() } else { held.confirm() }
    }
}

impl Drop for RunLock {
    fn drop(&mut self) {
        // Releasing comes first: it lifts the guard, which may be refusing this process's changes.
        drop(self.held.take());
        if let Err(error) = Disk::default().remove(&self.file) {
            eprintln!("shepherd: the next master removes the run's lock file: {error}");
        }
    }
}

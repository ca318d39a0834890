//! The guarded lock of a rerunnable run, or of a series of such runs.
//!
//! The master queues such a job again when its host falls silent. It breaks this lock first, so the old run can no
//! longer change the filesystem when the new one starts.

use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use files::disk::Disk;
use files::layout::Layout;
use files::{At, Error, Result};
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
    file: PathBuf,
    /// The thread that gives the file another name. It returns the name that the file has then.
    renaming: Option<JoinHandle<PathBuf>>,
    /// Keeps `file` valid.
    layout: Layout,
}

impl RunLock {
    /// Takes the lock of a rerunnable run, or of the series that it leads. `None` for any other run.
    ///
    /// # Errors
    /// The mount is away, or the master has withdrawn the run.
    pub fn take(work: &Work, is_series: bool) -> Result<Option<RunLock>> {
        if !work.rerun {
            return Ok(None);
        }
        let layout = Layout::pinned(Path::new(&work.root))?;
        let file = if is_series {
            layout.series_lock(&work.host, work.key)
        } else {
            layout.run_lock(&work.host, work.key)
        };
        let terms = Terms { is_watched: false, ..Terms::without_heartbeat(Reach::Descendants) };
        let held = Contender::new(&file, Duration::ZERO)?.try_take(terms)?;
        let held = held.ok_or_else(|| Error::Config("the run's lock is held by another process".into()))?;
        let assign = layout.assign(&work.host);
        let lock = RunLock { held: Some(held), file, renaming: None, layout };
        // After the lock: see `Master::fence`.
        if !Mailbox::read(&assign)?.runs.contains_key(&work.key) {
            return Err(Error::Config("the run was withdrawn before it began".into()));
        }
        Ok(Some(lock))
    }

    /// Begins to wait for the lock's loss. The lock of a series gets the name of `work`, its last run, so that the master can
    /// fence that run alone. Both take threads, because the job's limits must hold while the mount hangs.
    pub fn settle(&mut self, work: &Work) -> Result<()> {
        self.held().map_or(Ok(()), HeldLock::watch)?;
        let old = self.file.clone();
        let new = self.layout.run_lock(&work.host, work.key);
        if old != new {
            // This fails only when the lock or the mount has ended.
            let rename = move || if std::fs::rename(&old, &new).is_ok() { new } else { old };
            self.renaming =
                Some(std::thread::Builder::new().spawn(rename).at("start a thread for", &self.file)?);
        }
        Ok(())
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
        if let Some(Ok(file)) = self.renaming.take().map(JoinHandle::join) {
            self.file = file;
        }
        // Releasing comes first: it lifts the guard, which may be refusing this process's changes.
        drop(self.held.take());
        if let Err(error) = Disk::default().remove(&self.file) {
            eprintln!("shepherd: the next master removes the run's lock file: {error}");
        }
    }
}

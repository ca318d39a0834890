//! Converts what releases before 0.4.0 have left in a control directory.
//!
//! 1. The migration ends before the first round, so a round knows one shape of each request.
//! 2. Each step can be repeated, and `require-proofs` is written last (`a_migration_that_crashes_anywhere_loses_nothing`).
//! 3. A request without a proof counts only if no other user can have made it (`only_untouched_requests_are_migrated`).
//! 4. A submission keeps its bytes, because the journal has their digest.
//! 5. A run that was assigned as a file counts as taken. Its host goes on with it if it has it, and otherwise reports it as
//!    lost (`an_assigned_run_moves_into_the_mailbox`).

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::disk::{self, Found};
use files::drop_box::{self, Request};
use files::layout::exists;
use files::sealed::MESSAGE_MAX;
use files::{At, Error, Result, shown};
use plan::ids::plain_number;
use plan::{Delivery, JobId, NewJob, Record};
use queue::limits::SUBMISSION_MAX;
use queue::paths::{JOB_PREFIX, QueuePaths};
use queue::{claims, submission};
use vm::paths::VmPaths;

use super::Master;
use super::intake::{is_open, verdict};

#[cfg(test)]
mod tests;

const SKIPPED: &str = "the migration skips a request";

impl Master {
    /// Takes the submissions in `incoming`, and gives the other requests their proofs.
    pub(super) fn migrate_requests(&mut self) -> Result<()> {
        if exists(&self.layout.proofs_marker())? {
            return Ok(());
        }
        claims::raise_format(&self.disk, &self.layout)?;
        let mut submitted = Vec::new();
        for dir in [self.layout.incoming(), self.layout.vm_requests()] {
            for name in disk::names(&dir)? {
                match name.strip_prefix(JOB_PREFIX).and_then(plain_number) {
                    Some(id) if dir == self.layout.incoming() => submitted.push(JobId(id)),
                    _ => self.go_on_after(self.vouch_for(&dir.join(name)), SKIPPED)?,
                }
            }
            self.disk.sync_dir(&dir)?;
        }
        submitted.sort_unstable();
        for &id in &submitted {
            let taken = self.take_stored_submission(id);
            self.go_on_after(taken, SKIPPED)?;
        }
        self.commit()?;
        for &id in &submitted {
            self.go_on_after(self.spool_stored_submission(id), SKIPPED)?;
        }
        self.disk.sync_dir(&self.layout.spool())?;
        self.layout.require_proofs(&self.disk)
    }

    /// The first round rejects a file that gets no proof here.
    fn vouch_for(&self, path: &Path) -> Result<()> {
        match disk::optional(verdict(disk::read_bounded(path, MESSAGE_MAX)))? {
            Some(Ok(file)) if drop_box::is_private(&file) => drop_box::vouch_for(&self.disk, path, &file),
            _ => Ok(()),
        }
    }

    fn take_stored_submission(&mut self, id: JobId) -> Result<()> {
        if !is_open(&self.queue, id) {
            return Ok(());
        }
        let path = self.layout.submitted(id);
        let read = disk::read_bounded(&path, SUBMISSION_MAX);
        match disk::optional(verdict(read.and_then(|file| self.judge_stored(id, &file, &path))))? {
            Some(Ok(new)) => {
                self.queue.submit(self.queue.numbered(new)).map_or(Ok(()), |record| self.decide(record))
            }
            Some(Err(reason)) => self.reject(&path, &reason),
            None => Ok(()),
        }
    }

    /// Validates a submission in `incoming`, and closes its number. Its sender has left an empty claim.
    fn judge_stored(&mut self, id: JobId, file: &Found, path: &Path) -> Result<NewJob> {
        if !drop_box::is_private(file) {
            Request::read(path, SUBMISSION_MAX)?;
        }
        claims::close(&self.disk, &self.layout, id)?;
        let claim = self.layout.claim(id);
        let is_untouched =
            disk::optional(claim.symlink_metadata().at("stat", &claim))?.is_some_and(|claim| {
                claim.is_file()
                    && claim.uid() == file.uid
                    && claim.size() == 0
                    && claim.nlink() == 1
                    && drop_box::only_owner_writes(claim.mode())
            });
        if !is_untouched {
            let reason = format!("number {id} wasn't claimed by its owner");
            return Err(Error::Format { path: shown(path), reason });
        }
        self.judge(id, file, path)
    }

    /// Moves a submission that the journal has into the spool. The first round rejects any other.
    fn spool_stored_submission(&self, id: JobId) -> Result<()> {
        let path = self.layout.submitted(id);
        let Some(job) = self.queue.jobs.get(&id) else { return Ok(()) };
        match disk::optional(verdict(disk::read_bounded(&path, SUBMISSION_MAX)))? {
            Some(Ok(file)) if submission::digest(&file.bytes) == job.new.digest => {
                self.disk.rename(&path, &self.layout.spooled(id))
            }
            _ => Ok(()),
        }
    }

    /// Journals each run that was assigned as a file as taken.
    pub(super) fn migrate_runs(&mut self) -> Result<()> {
        let mut takings = Vec::new();
        for (key, _, run) in self.queue.all_runs().filter(|(_, _, run)| run.delivery == Delivery::Assigned) {
            takings.extend(run.hosts().map(|host| Record::Taken { keys: vec![key], host: host.to_owned() }));
        }
        takings.into_iter().try_for_each(|record| self.decide(record))
    }
}

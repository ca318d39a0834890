//! Takes over what an earlier release has left below cluster version 4. This release writes none of it.
//!
//! 1. The requests of release 0.2.0 have no proof of their sender. The first master takes those that wait at its start, and
//!    proofs are compulsory from then on (`requests_of_0_2_0_are_taken_once`).
//! 2. A submission in `incoming` moves into the spool once the journal has it.
//! 3. A run that was assigned as a file counts as taken. Its host goes on with it if it has it, and else reports it as lost
//!    (`a_run_of_0_2_0_moves_into_the_mailbox`).

use std::io::ErrorKind::{NotFound, PermissionDenied, ResourceBusy, StaleNetworkFileHandle};
use std::time::{Duration, Instant};

use files::drop_box::Request;
use files::layout::exists;
use files::{Error, Result, disk, shown};
use plan::{Delivery, JobId, NewJob, Record};
use queue::limits::SUBMISSION_MAX;
use queue::paths::QueuePaths;
use queue::{claims, submission};

use super::Master;
use super::intake::{is_open, verdict};

/// The longest wait for the requests without a proof. A flood of new ones must not keep proofs optional.
const UNPROVEN_TAKEN_FOR: Duration = Duration::from_secs(600);
/// The cluster version whose format is the newest that a release has written to `incoming`.
const LAST_FORMAT_IN_INCOMING: u16 = 4;

impl Master {
    /// The part of rules 1 and 3 that belongs to the start of a term.
    pub(super) fn inherit(&mut self) -> Result<()> {
        claims::raise_format(&self.disk, &self.layout)?;
        if !self.layout.requires_proofs()? {
            self.incoming.begin_listing()?;
            self.vms.requests.begin_listing()?;
            self.takes_unproven_until = Some(Instant::now() + UNPROVEN_TAKEN_FOR);
        }
        let assigned = self.queue.all_runs().filter(|(_, _, run)| run.delivery == Delivery::Assigned);
        let takings: Vec<Record> = assigned
            .flat_map(|(key, _, run)| {
                run.hosts().map(move |host| Record::Taken { keys: vec![key], host: host.to_owned() })
            })
            .collect();
        takings.into_iter().try_for_each(|record| self.decide(record))
    }

    /// Makes proofs compulsory once no earlier request waits. The round's decisions must be durable.
    pub(super) fn require_proofs_if_due(&mut self, now: Instant) -> Result<()> {
        let is_drained = !self.incoming.has_more() && !self.vms.requests.has_more();
        if self.takes_unproven_until.take_if(|until| is_drained || now >= *until).is_some() {
            self.layout.require_proofs()?;
            tracing::info!("every request now needs a proof of its sender");
        }
        Ok(())
    }

    /// Takes a submission in `incoming`.
    pub(super) fn take_old_submission(&mut self, id: JobId) -> Result<()> {
        if self.queue.accepted.contains(id.0) {
            return self.taken_before(id);
        }
        let path = self.layout.submitted(id);
        let request = match disk::optional(verdict(Request::read(&self.layout, &path, SUBMISSION_MAX)))? {
            Some(Ok(request)) => request,
            Some(Err(reason)) => return self.reject(&path, &reason),
            None => return Ok(()),
        };
        match verdict(self.judge_incoming(id, &request))? {
            Ok(new) => self.queue.submit(new).map_or(Ok(()), |record| self.decide(record))?,
            Err(reason) => self.reject(&path, &reason)?,
        }
        self.handled.extend(request.proof);
        Ok(())
    }

    /// Handles a number that is already used: a crash has left the file here, or a user is reusing an old number.
    pub(super) fn taken_before(&mut self, id: JobId) -> Result<()> {
        let path = self.layout.submitted(id);
        let Some(job) = self.queue.jobs.get(&id) else {
            return self.reject(&path, "its number is used up");
        };
        if self.cleanup.unspooled.contains(&id) || exists(&self.layout.spooled(id))? {
            return self.reject(&path, "the job of this number was accepted before");
        }
        match disk::optional(verdict(disk::read_bounded(&path, SUBMISSION_MAX)))? {
            Some(Ok(found))
                if found.uid == job.new.uid && submission::digest(&found.bytes) == job.new.digest =>
            {
                self.handled.push(files::drop_box::proof_path(&path, &found.bytes));
                self.spool_old_submission(id)
            }
            Some(_) => self.reject(&path, "it isn't what was accepted"),
            None => Ok(()),
        }
    }

    /// Validates a submission in `incoming`, and closes its number.
    fn judge_incoming(&mut self, id: JobId, request: &Request) -> Result<NewJob> {
        let path = self.layout.submitted(id);
        let refuse = |reason: String| Error::Format { path: shown(&path), reason };
        if !is_open(&self.queue, id) {
            return Err(refuse("its number is out of bounds".into()));
        }
        let new = self.judge(id, &request.file, &path)?;
        if submission::is_newer_than(&request.file, LAST_FORMAT_IN_INCOMING) || new.needs_format_5().is_some()
        {
            return Err(refuse("a submission of this release belongs into its claim".into()));
        }
        claims::close(&self.disk, &self.layout, id)?;
        if !claims::is_claimed_by(&self.layout, id, request)? {
            return Err(refuse(format!("number {id} wasn't claimed by its owner")));
        }
        Ok(new)
    }

    /// Moves an accepted submission from `incoming` into the spool.
    pub(super) fn spool_old_submission(&self, job: JobId) -> Result<()> {
        match self.disk.rename(&self.layout.submitted(job), &self.layout.spooled(job)) {
            // Its owner has removed it, replaced it or mounted over it. The agent reports that it is missing.
            Err(Error::Io { why, .. })
                if matches!(
                    why.kind(),
                    NotFound | PermissionDenied | ResourceBusy | StaleNetworkFileHandle
                ) =>
            {
                tracing::warn!(%job, %why, "the submission has changed between reading and accepting it");
                Ok(())
            }
            other => other,
        }
    }
}

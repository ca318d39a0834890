//! Accepts or rejects the files in `incoming`. They are untrusted input.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use files::clock::now_ms;
use files::drop_box::Request;
use files::layout::exists;
use files::sealed::MESSAGE_MAX;
use files::watch::Changes;
use files::{At, Error, Result, disk, shown};
use plan::{Actor, Command, JobId, NewJob, Refusal};
use queue::limits::{ID_WINDOW, SUBMISSION_MAX};
use queue::message::{COMMAND_PREFIX, JOB_PREFIX};
use queue::paths::QueuePaths;
use queue::{claims, inbox, submission};

use super::backlog::job_of;
use super::{Dir, Master};

/// The submissions that one command file of an ordinary user can take out of turn.
const OUT_OF_TURN_MAX: usize = 16;

/// Separates a bad file, whose error is the inner one, from a file that could not be read.
fn verdict<T>(result: Result<T>) -> Result<Result<T, String>> {
    match result {
        Err(error @ (Error::Format { .. } | Error::Newer { .. })) => Ok(Err(error.to_string())),
        other => other.map(Ok),
    }
}

fn job_named_by(command: &Command) -> Option<JobId> {
    match command {
        Command::Delete { job, .. }
        | Command::Hold { job, .. }
        | Command::Clear { job, .. }
        | Command::Suspend { job, .. }
        | Command::Reschedule { job, .. } => Some(*job),
        Command::Alter(new) => Some(new.id),
        Command::Switch { .. } => None,
    }
}

impl Master {
    /// Takes one round's submissions and commands.
    pub(super) fn take_in(&mut self, changes: &Changes<Dir>) -> Result<()> {
        self.incoming.begin_round(changes, Dir::Incoming)?;
        while let Some(name) = self.incoming.take() {
            let path = self.layout.incoming().join(&name);
            let taken = match job_of(&name) {
                Some(id) => self.take_submission(id),
                None if name.starts_with(COMMAND_PREFIX) => self.take_command(&path),
                None => self.reject(&path, "it is neither a submission nor a command").map(drop),
            };
            self.go_on_after(taken, "an incoming file stays until the next scan")?;
        }
        Ok(())
    }

    /// Logs a failure that may concern only one user's entry. It must not end the round for the others.
    pub(super) fn go_on_after(&mut self, result: Result<()>, what: &str) -> Result<()> {
        match result {
            Err(error) if error.may_be_users_fault() => {
                self.stuck_entry.warn(what, &error);
                Ok(())
            }
            other => other,
        }
    }

    fn take_submission(&mut self, id: JobId) -> Result<()> {
        if self.queue.accepted.contains(id.0) {
            return self.taken_before(id);
        }
        let read = Request::read(&self.layout, &self.layout.submitted(id), SUBMISSION_MAX);
        let request = match disk::optional(verdict(read))? {
            Some(Ok(request)) => request,
            Some(Err(reason)) => return self.reject_submission(id, &reason),
            None => return Ok(()),
        };
        match verdict(self.judge(id, &request))? {
            Ok(new) => self.queue.submit(new).map_or(Ok(()), |record| self.decide(record))?,
            Err(reason) => self.reject_submission(id, &reason)?,
        }
        self.handled.extend(request.proof);
        Ok(())
    }

    /// Handles a number that is already used: a crash has left the file here, or a user is reusing an old number.
    pub(super) fn taken_before(&mut self, id: JobId) -> Result<()> {
        let path = self.layout.submitted(id);
        let Some(job) = self.queue.jobs.get(&id) else {
            return self.reject(&path, "its number is used up").map(drop);
        };
        if exists(&self.layout.spool().join(id.to_string()))? {
            return self.reject(&path, "the job of this number was accepted before").map(drop);
        }
        match disk::optional(verdict(disk::read_bounded(&path, SUBMISSION_MAX)))? {
            Some(Ok(found))
                if found.uid == job.new.uid && submission::digest(&found.bytes) == job.new.digest =>
            {
                self.handled.push(files::drop_box::proof_path(&path, &found.bytes));
                self.accept(id)
            }
            Some(_) => self.reject(&path, "it isn't what was accepted").map(drop),
            None => Ok(()),
        }
    }

    /// Validates a submission, and closes its number.
    fn judge(&mut self, id: JobId, request: &Request) -> Result<NewJob> {
        let (path, file) = (self.layout.submitted(id), &request.file);
        let refuse = |reason: String| Error::Format { path: shown(&path), reason };
        let first = self.queue.accepted.first_gap(1);
        if id.0 >= first.saturating_add(ID_WINDOW) {
            return Err(refuse("its number is out of bounds".into()));
        }
        let (spec, _) = submission::decode(&file.bytes, &path)?;
        if spec.id != id {
            return Err(refuse(format!("its content has the job number {}", spec.id)));
        }
        claims::close(&self.disk, &self.layout, id)?;
        if !claims::is_claimed_by(&self.layout, id, request)? {
            return Err(refuse(format!("number {id} wasn't claimed by its owner")));
        }
        if spec.priority > 0 && !self.actor(file.uid).is_operator {
            return Err(refuse("only an operator may raise a priority".into()));
        }
        let mut new = spec.job(file.uid, self.owners.names(file.uid), submission::digest(&file.bytes));
        // `qsub` refuses such a job. One that gets here all the same may have been promised a run, so it is kept.
        let jobs = self.queue.counts().get(&new.uid).copied().unwrap_or(0);
        new.system_hold = self.settings.max_jobs(&new.owner).is_some_and(|most| jobs >= most);
        Ok(new)
    }

    fn actor(&mut self, uid: u32) -> Actor {
        Actor::new(uid, self.owners.names(uid).0, &self.settings, self.administrator)
    }

    fn take_command(&mut self, path: &Path) -> Result<()> {
        let request = match disk::optional(verdict(Request::read(&self.layout, path, MESSAGE_MAX)))? {
            Some(Ok(request)) => request,
            Some(Err(reason)) => return self.reject(path, &reason).map(drop),
            None => return Ok(()),
        };
        match verdict(inbox::decode(&request.file, path))? {
            Ok(commands) => self.obey(request.file.uid, &commands)?,
            Err(reason) => _ = self.reject(path, &reason)?,
        }
        self.handled.extend(request.proof.into_iter().chain([path.to_owned()]));
        Ok(())
    }

    fn obey(&mut self, uid: u32, commands: &[Command]) -> Result<()> {
        let actor = self.actor(uid);
        self.take_submissions_named_by(commands, &actor)?;
        for command in commands {
            match self.queue.decide(command, &actor, &self.settings, now_ms()) {
                Ok(record) => self.decide(record)?,
                Err(Refusal::NotPermitted) => {
                    tracing::warn!(by = actor.name, ?command, "refused: not permitted")
                }
                Err(refusal) => tracing::debug!(by = actor.name, ?command, ?refusal, "nothing to do"),
            }
        }
        Ok(())
    }

    /// A command may be about a submission that a listing has missed, or that waits behind its owner's others.
    fn take_submissions_named_by(&mut self, commands: &[Command], actor: &Actor) -> Result<()> {
        let mut taken = 0;
        for id in commands.iter().filter_map(job_named_by) {
            if self.queue.accepted.contains(id.0) {
                continue;
            }
            let path = self.layout.submitted(id);
            let owner = match path.symlink_metadata().at("stat", &path) {
                Err(error) if error.may_be_users_fault() => continue,
                other => other?.uid(),
            };
            if actor.is_operator || (owner == actor.uid && taken < OUT_OF_TURN_MAX) {
                taken += 1;
                self.incoming.forget(&format!("{JOB_PREFIX}{id}"));
                let outcome = self.take_submission(id);
                self.go_on_after(outcome, "an incoming file stays until the next scan")?;
            }
        }
        Ok(())
    }

    /// Rejects the file under an unused number. The number's claimer may have replaced that file since it was read, so a
    /// valid one is moved back.
    pub(super) fn reject_submission(&mut self, id: JobId, reason: &str) -> Result<()> {
        let path = self.layout.submitted(id);
        let Some(moved) = self.reject(&path, reason)? else { return Ok(()) };
        let read = disk::read_bounded(&moved, SUBMISSION_MAX);
        let request = read.and_then(|file| Request::authenticate(&self.layout, &path, file));
        if verdict(request.and_then(|request| self.judge(id, &request)))?.is_err() {
            return Ok(());
        }
        tracing::info!(job = %id, "the rejected file is a newer, valid submission, and is moved back");
        self.discard(&path)?;
        self.disk.rename(&moved, &path)
    }

    /// Moves an unusable file into `rejected`, and returns its path there.
    fn reject(&mut self, path: &Path, reason: &str) -> Result<Option<PathBuf>> {
        /// Leaves room for the unique prefix within the longest file name.
        const NAME_KEPT: usize = 32;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let kept = self.layout.rejected().join(format!("{}.{name:.NAME_KEPT$}", disk::unique()));
        match self.disk.rename(path, &kept) {
            Ok(()) => {
                tracing::warn!(file = ?name, reason, "an incoming file is rejected");
                Ok(Some(kept))
            }
            Err(error) if error.is_not_found() => Ok(None),
            failed => self.go_on_after(failed, "a rejected file cannot be moved").map(|()| None),
        }
    }
}

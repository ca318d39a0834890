//! Accepts or rejects the submissions in `ids` and the commands in `incoming`. They are untrusted input.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::clock::now_ms;
use files::disk::Found;
use files::drop_box::Request;
use files::sealed::MESSAGE_MAX;
use files::watch::Changes;
use files::{At, Error, Result, disk, shown, version};
use plan::ids::plain_number;
use plan::{Actor, Command, JobId, NewJob, Queue, Record, Refusal, admission};
use queue::limits::{ID_WINDOW, SUBMISSION_MAX};
use queue::message::COMMAND_PREFIX;
use queue::paths::QueuePaths;
use queue::submission::Keys;
use queue::{inbox, submission};

use super::{Dir, Master};

/// The submissions that one command file of an ordinary user can take out of turn.
const OUT_OF_TURN_MAX: usize = 16;

/// Separates a bad file, whose error is the inner one, from a file that could not be read.
pub(super) fn verdict<T>(result: Result<T>) -> Result<Result<T, String>> {
    match result {
        Err(error @ (Error::Format { .. } | Error::Newer { .. })) => Ok(Err(error.to_string())),
        other => other.map(Ok),
    }
}

pub(super) fn job_named_by(command: &Command) -> Option<JobId> {
    match command {
        Command::Delete { job, .. }
        | Command::DeleteWaiting { job, .. }
        | Command::Hold { job, .. }
        | Command::Clear { job, .. }
        | Command::Suspend { job, .. }
        | Command::Signal { job, .. }
        | Command::LimitTime { job, .. }
        | Command::Revive { job, .. }
        | Command::Reschedule { job, .. } => Some(*job),
        Command::Alter(new) => Some(new.id),
        Command::Switch { .. } => None,
    }
}

/// Whether a submission with this number can still be accepted.
pub(super) fn is_open(queue: &Queue, id: JobId) -> bool {
    !queue.accepted.contains(id.0) && id.0 < queue.accepted.first_gap(1).saturating_add(ID_WINDOW)
}

impl Master {
    /// Takes one round's submissions and commands.
    pub(super) fn take_in(&mut self, changes: &Changes<Dir>) -> Result<()> {
        self.take_claims(changes)?;
        self.incoming.begin_round(changes, Dir::Incoming)?;
        while let Some(name) = self.incoming.take() {
            let path = self.layout.incoming().join(&name);
            let taken = if name.starts_with(COMMAND_PREFIX) {
                self.take_command(&path)
            } else {
                self.reject(&path, "it is not a command")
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

    /// Takes the claims that hold a submission.
    fn take_claims(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let queue = &self.queue;
        let is_open = |name: &str| plain_number(name).is_some_and(|id| is_open(queue, JobId(id)));
        self.claims.begin_round_among(changes, Dir::Claims, is_open)?;
        let upcoming: Vec<JobId> = self.claims.upcoming().filter_map(plain_number).map(JobId).collect();
        if !upcoming.is_empty() {
            self.closed.close_many(&self.disk, &self.layout, &upcoming)?;
        }
        let mut keys = Keys::default();
        while let Some(name) = self.claims.take() {
            let taken = plain_number(&name).map_or(Ok(()), |id| self.take_claim(JobId(id), &mut keys));
            self.go_on_after(taken, "a submission stays until the next scan")?;
        }
        Ok(())
    }

    /// Closes a number whose claim has content, and takes that content if it is complete.
    pub(super) fn take_claim(&mut self, id: JobId, keys: &mut Keys) -> Result<()> {
        if !is_open(&self.queue, id) {
            return Ok(());
        }
        self.closed.close(&self.disk, &self.layout, id)?;
        let path = self.layout.claim(id);
        let read = disk::optional(verdict(disk::read_bounded(&path, SUBMISSION_MAX)))?;
        // Anything else is a claim, whose owner may still be writing.
        let Some(file) = read.and_then(Result::ok).filter(submission::is_complete) else { return Ok(()) };
        let judged =
            keys.authenticate(&self.layout, &file, &path).and_then(|()| self.judge(id, &file, &path));
        let record = match verdict(judged)? {
            Ok(new) => {
                self.cleanup.unspooled.insert(id);
                self.queue.submit(self.queue.numbered(new))
            }
            Err(reason) => {
                self.reject(&path, &reason)?;
                self.queue.abandon(id)
            }
        };
        record.map_or(Ok(()), |record| self.decide(record))
    }

    /// Validates the content of a submission whose sender is known.
    pub(super) fn judge(&mut self, id: JobId, file: &Found, path: &Path) -> Result<NewJob> {
        let refuse = |reason: String| Error::Format { path: shown(path), reason };
        let (spec, _) = submission::decode(&file.bytes, path)?;
        if spec.id != id {
            return Err(refuse(format!("its content has the job number {}", spec.id)));
        }
        if spec.priority > 0 && !self.actor(file.uid).is_operator {
            return Err(refuse("only an operator may raise a priority".into()));
        }
        let mut new = spec.job(file.uid, self.owners.names(file.uid), submission::digest(&file.bytes));
        // `qsub` refuses such a job. One that gets here all the same may have been promised a run, so it is kept.
        let jobs = self.queue.counts().get(&new.uid).copied().unwrap_or(0);
        new.system_hold = self.settings.max_jobs(&new.owner).is_some_and(|most| jobs >= most)
            || admission::check_submit_limit(&self.settings, &self.queue, &new).is_err();
        Ok(new)
    }

    pub(super) fn actor(&mut self, uid: u32) -> Actor {
        Actor::new(uid, self.owners.names(uid).0, &self.settings, self.administrator)
    }

    fn take_command(&mut self, path: &Path) -> Result<()> {
        if self.is_deferred(path) {
            return Ok(());
        }
        let request = match disk::optional(verdict(Request::read(path, MESSAGE_MAX)))? {
            Some(Ok(request)) => request,
            Some(Err(reason)) => return self.reject(path, &reason),
            None => return Ok(()),
        };
        let paths = [request.proof, path.to_owned()];
        match verdict(inbox::decode(&request.file, path))? {
            Ok(commands) => self.obey_in_turn(request.file.uid, commands, paths),
            Err(reason) => self.reject(path, &reason).map(|()| self.handled.extend(paths)),
        }
    }

    pub(super) fn obey(&mut self, uid: u32, commands: &[Command]) -> Result<()> {
        let actor = self.actor(uid);
        self.take_submissions_named_by(commands, &actor)?;
        for command in commands {
            // The log must not have the whole command, which may hold variables.
            let job = job_named_by(command);
            match self.queue.decide(command, &actor, &self.settings, now_ms()) {
                Ok(Record::Altered(new)) => self.alter(new)?,
                Ok(record) => self.decide(record)?,
                Err(Refusal::NotPermitted) => tracing::warn!(by = actor.name, ?job, "refused: not permitted"),
                Err(refusal) => tracing::debug!(by = actor.name, ?job, ?refusal, "nothing to do"),
            }
        }
        Ok(())
    }

    /// Changes a job, and keeps its variables out of the journal. Below version 6, only an older `qalter` sends any.
    fn alter(&mut self, mut new: NewJob) -> Result<()> {
        self.follow_cluster_version()?;
        if self.cluster_version >= version::SCHEDULER_6 {
            queue::altered::store(&self.disk, &self.layout, &mut new)?;
        }
        self.decide(Record::Altered(new))
    }

    /// A command may be about a submission that a listing has missed, or that waits behind its owner's others.
    fn take_submissions_named_by(&mut self, commands: &[Command], actor: &Actor) -> Result<()> {
        let mut taken = 0;
        for id in commands.iter().filter_map(job_named_by) {
            if self.queue.accepted.contains(id.0) {
                continue;
            }
            let path = self.layout.claim(id);
            let entry = match path.symlink_metadata().at("stat", &path) {
                Err(error) if error.may_be_users_fault() => continue,
                other => other?,
            };
            let is_allowed = actor.is_operator || (entry.uid() == actor.uid && taken < OUT_OF_TURN_MAX);
            if is_allowed && entry.size() > 0 {
                taken += 1;
                let outcome = self.take_claim(id, &mut Keys::default());
                self.go_on_after(outcome, "a submission stays until the next scan")?;
            }
        }
        Ok(())
    }

    /// Moves an unusable file into `rejected`.
    pub(super) fn reject(&mut self, path: &Path, reason: &str) -> Result<()> {
        /// Leaves room for the unique prefix within the longest file name.
        const NAME_KEPT: usize = 32;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let kept = self.layout.rejected().join(format!("{}.{name:.NAME_KEPT$}", disk::unique()));
        match self.disk.rename(path, &kept) {
            Ok(()) => {
                tracing::warn!(file = ?name, reason, "an incoming file is rejected");
                Ok(())
            }
            Err(error) if error.is_not_found() => Ok(()),
            failed => self.go_on_after(failed, "a rejected file cannot be moved"),
        }
    }
}

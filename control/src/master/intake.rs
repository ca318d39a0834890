//! Accepts or rejects the files in `incoming`. They are untrusted input.

use std::path::Path;

use files::clock::now_ms;
use files::layout::exists;
use files::watch::Changes;
use files::{Error, Result, disk, shown};
use plan::ids::plain_number;
use plan::{Actor, JobId, NewJob, Refusal};
use queue::limits::{ID_WINDOW, SUBMISSION_MAX};
use queue::message::{COMMAND_PREFIX, JOB_PREFIX};
use queue::paths::QueuePaths;
use queue::{claims, inbox, submission};

use super::{Dir, Master};
use crate::config::INTAKE_MAX;

impl Master {
    /// Takes submissions and commands; true when there are more than one round takes.
    pub(super) fn take_in(&mut self, changes: &Changes<Dir>) -> Result<bool> {
        let dir = self.layout.incoming();
        let mut names = changes.names_in(&Dir::Incoming, &dir)?;
        if changes.scan {
            self.ignored.retain(|name| names.binary_search(name).is_ok());
        }
        names.retain(|n| !self.ignored.contains(n));
        let commands: Vec<String> = names.iter().filter(|n| n.starts_with(COMMAND_PREFIX)).cloned().collect();
        if !commands.is_empty() {
            // A command may be about a submission that this listing missed: list once more, submissions first.
            names = disk::names(&dir)?;
            names.retain(|n| !self.ignored.contains(n));
        }
        let mut jobs: Vec<(u64, String)> = Vec::new();
        for name in names {
            if name.starts_with(COMMAND_PREFIX) {
                continue;
            }
            match name.strip_prefix(JOB_PREFIX).and_then(plain_number) {
                Some(id) => jobs.push((id, name)),
                None => self.reject(&name, "it is neither a submission nor a command")?,
            }
        }
        jobs.sort_unstable();
        let more = jobs.len() > INTAKE_MAX || commands.len() > INTAKE_MAX;
        let all_jobs = jobs.len() <= INTAKE_MAX;
        for (id, name) in jobs.into_iter().take(INTAKE_MAX) {
            self.take_submission(JobId(id), &name)?;
        }
        if all_jobs {
            for name in commands.into_iter().take(INTAKE_MAX) {
                self.take_command(&name)?;
            }
        }
        Ok(more)
    }

    fn take_submission(&mut self, id: JobId, name: &str) -> Result<()> {
        let path = self.layout.incoming().join(name);
        if self.queue.accepted.contains(id.0) {
            return self.taken_before(id, name);
        }
        match self.judge(id, &path) {
            Ok(new) => match self.queue.submit(new) {
                Some(record) => self.decide(record),
                None => Ok(()),
            },
            Err(e) if e.is_not_found() => Ok(()),
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                self.reject(name, &error.to_string())
            }
            Err(error) => Err(error),
        }
    }

    /// Handles a number that is already used: a crash has left the file here, or a user is reusing an old number.
    pub(super) fn taken_before(&mut self, id: JobId, name: &str) -> Result<()> {
        let path = self.layout.incoming().join(name);
        if !exists(&path)? {
            // The watch has reported a file that a scan had taken already.
            return Ok(());
        }
        let Some(job) = self.queue.jobs.get(&id) else {
            return self.reject(name, "its number is used up");
        };
        let spooled = self.layout.spool().join(id.to_string());
        if exists(&spooled)? {
            return self.reject(name, "the job of this number was accepted before");
        }
        let same = match disk::read_bounded(&path, SUBMISSION_MAX) {
            Ok(found) => found.uid == job.new.uid && submission::digest(&found.bytes) == job.new.digest,
            Err(e) if e.is_not_found() => return Ok(()),
            Err(Error::Format { .. }) => false,
            Err(error) => return Err(error),
        };
        if same { self.disk.rename(&path, &spooled) } else { self.reject(name, "it isn't what was accepted") }
    }

    /// Reads and validates an untrusted submission.
    fn judge(&mut self, id: JobId, path: &Path) -> Result<NewJob> {
        let refuse = |reason: String| Error::Format { path: shown(path), reason };
        let first = self.queue.accepted.first_gap(1);
        if id.0 >= first.saturating_add(ID_WINDOW) {
            return Err(refuse("its number is out of bounds".into()));
        }
        let found = disk::read_bounded(path, SUBMISSION_MAX)?;
        match claims::claimer(&self.layout, id)? {
            Some(uid) if uid == found.uid => {}
            _ => return Err(refuse(format!("number {id} wasn't claimed by its owner"))),
        }
        let (spec, _) = submission::decode(&found.bytes, path)?;
        if spec.id != id {
            return Err(refuse(format!("its content has the job number {}", spec.id)));
        }
        if spec.priority > 0 && !self.actor(found.uid).is_operator {
            return Err(refuse("only an operator may raise a priority".into()));
        }
        let mut new = spec.job(found.uid, self.owners.names(found.uid), submission::digest(&found.bytes));
        // `qsub` refuses such a job. One that gets here all the same may have been promised a run, so it is kept.
        let jobs = self.queue.counts().get(&new.uid).copied().unwrap_or(0);
        new.system_hold = self.settings.max_jobs(&new.owner).is_some_and(|most| jobs >= most);
        Ok(new)
    }

    fn actor(&mut self, uid: u32) -> Actor {
        Actor::new(uid, self.owners.names(uid).0, &self.settings, self.administrator)
    }

    fn take_command(&mut self, name: &str) -> Result<()> {
        let path = self.layout.incoming().join(name);
        let (uid, commands) = match inbox::read(&path) {
            Ok(found) => found,
            Err(e) if e.is_not_found() => return Ok(()),
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                return self.reject(name, &error.to_string());
            }
            Err(error) => return Err(error),
        };
        let actor = self.actor(uid);
        for command in commands {
            match self.queue.decide(&command, &actor, &self.settings, now_ms()) {
                Ok(record) => self.decide(record)?,
                Err(Refusal::NotPermitted) => {
                    tracing::warn!(by = actor.name, ?command, "refused: not permitted")
                }
                Err(refusal) => tracing::debug!(by = actor.name, ?command, ?refusal, "nothing to do"),
            }
        }
        self.handled.push(path);
        Ok(())
    }

    /// Moves an unusable file into `rejected`.
    fn reject(&mut self, name: &str, reason: &str) -> Result<()> {
        /// Leaves room for the unique prefix within the longest file name.
        const NAME_KEPT: usize = 32;
        let kept = format!("{}.{}", disk::unique(), name.chars().take(NAME_KEPT).collect::<String>());
        match self.disk.rename(&self.layout.incoming().join(name), &self.layout.rejected().join(kept)) {
            Err(error) if error.is_not_found() => {}
            Err(error @ Error::Io { .. }) if !error.is_outage() => {
                tracing::warn!(%error, reason, "an incoming file is rejected, and cannot be moved");
                self.ignored.insert(name.to_owned());
            }
            other => other.map(|()| tracing::warn!(file = ?name, reason, "an incoming file is rejected"))?,
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use files::disk::Disk;
    use files::layout::Layout;

    use super::*;
    use crate::testing::cluster;

    fn swap_for_a_directory(path: &Path) {
        fs::remove_file(path).unwrap();
        fs::create_dir_all(path.join("not/empty")).unwrap();
    }

    fn delete(layout: &Layout, job: JobId) {
        inbox::hand_in(layout, &[plan::Command::Delete { job, tasks: None, force: false }]).unwrap();
    }

    /// The user acts between the master's reading of a file and its next use of the name.
    #[test]
    fn files_swapped_for_directories_during_intake_stop_no_master() {
        let (_dir, layout) = cluster();
        let id = claims::claim(&layout).unwrap();
        let submitted = layout.incoming().join(format!("{JOB_PREFIX}{id}"));
        fs::write(&submitted, submission::encode(&crate::testing::spec(id.0), b"true\n").unwrap()).unwrap();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        master.take_in(&Changes::everything()).unwrap();
        swap_for_a_directory(&submitted);
        master.commit().unwrap();
        assert!(layout.spool().join(id.to_string()).is_dir());

        delete(&layout, id);
        master.take_in(&Changes::everything()).unwrap();
        swap_for_a_directory(&master.handled[0]);
        master.commit().unwrap();
        assert!(master.queue.jobs.is_empty());
        // As an earlier release has left it.
        fs::create_dir_all(layout.spool().join("9/full")).unwrap();
        Master::for_test(&layout, Disk::default()).unwrap().scan().unwrap();
        assert_eq!([layout.spool(), layout.incoming()].map(|dir| disk::names(&dir).unwrap().len()), [0, 0]);
    }
}

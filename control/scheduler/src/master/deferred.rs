//! Commands that wait until the master knows which tasks of their jobs run.
//!
//! A [series](crate::series) begins and ends runs before its host reports them. So a command for a job with offers ahead
//! first recalls those, which makes the host report. The command's file stays until then, so a crash loses nothing.
//!
//! 1. A command finds each task as it was at some moment after the command was given
//!    (`a_command_finds_the_tasks_as_they_are`).
//! 2. The commands of one user, and those for one job, keep their order.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::Result;
use plan::{Command, JobId, Record, RunKey};

use super::Master;
use super::intake::job_named_by;

/// How long commands wait for a host that does not answer.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// No file waits beside so many others.
const FILES_MAX: usize = 64;

/// The commands of one file.
#[derive(Debug)]
pub(super) struct Deferred {
    uid: u32,
    commands: Vec<Command>,
    /// Those that it names, and that its sender may control.
    jobs: BTreeSet<JobId>,
    /// The file and its proof.
    paths: [PathBuf; 2],
    since: Instant,
}

impl Deferred {
    fn precedes(&self, later: &Deferred) -> bool {
        self.uid == later.uid || !self.jobs.is_disjoint(&later.jobs)
    }
}

impl Master {
    pub(super) fn is_deferred(&self, path: &Path) -> bool {
        self.deferred.iter().any(|deferred| deferred.paths.iter().any(|own| own == path))
    }

    pub(super) fn has_deferred_command(&self, job: JobId) -> bool {
        self.deferred.iter().any(|deferred| deferred.jobs.contains(&job))
    }

    /// Obeys the commands of a file, at once unless they have to wait.
    pub(super) fn obey_in_turn(
        &mut self,
        uid: u32,
        commands: Vec<Command>,
        paths: [PathBuf; 2],
    ) -> Result<()> {
        let is_operator = self.actor(uid).is_operator;
        let may_control =
            |id: &JobId| self.queue.jobs.get(id).is_some_and(|job| is_operator || job.new.uid == uid);
        let jobs = commands.iter().filter_map(job_named_by).filter(may_control).collect();
        let keys = Vec::from_iter(
            self.runs_ahead(&jobs).filter(|(_, is_recalled)| !is_recalled).map(|(key, _)| key),
        );
        if !keys.is_empty() {
            self.decide(Record::Recalled { keys })?;
        }
        self.deferred.push(Deferred { uid, commands, jobs, paths, since: Instant::now() });
        self.obey_deferred()
    }

    /// Obeys the commands whose wait is over.
    pub(super) fn obey_deferred(&mut self) -> Result<()> {
        let is_crowded = self.deferred.len() > FILES_MAX;
        let mut index = 0;
        while let Some(deferred) = self.deferred.get(index) {
            let is_unsettled =
                deferred.since.elapsed() < WAIT_MAX && self.runs_ahead(&deferred.jobs).next().is_some();
            if !is_crowded
                && (is_unsettled || self.deferred[..index].iter().any(|earlier| earlier.precedes(deferred)))
            {
                index += 1;
                continue;
            }
            let Deferred { uid, commands, paths, .. } = self.deferred.remove(index);
            let obeyed = self.obey(uid, &commands).map(|()| self.handled.extend(paths));
            self.go_on_after(obeyed, "an incoming file stays until the next scan")?;
        }
        Ok(())
    }

    /// The runs of some jobs that are offered ahead, and whether each is recalled.
    fn runs_ahead(&self, jobs: &BTreeSet<JobId>) -> impl Iterator<Item = (RunKey, bool)> {
        let runs =
            jobs.iter().filter_map(|id| self.queue.jobs.get(id)).flat_map(|job| job.all_runs_among(None));
        runs.filter(|(_, run)| run.is_ahead()).map(|(key, run)| (key, run.recalled))
    }
}

//! What the commands that change jobs and queues have in common.
//!
//! Each change is tried on the view first, so the user gets the master's answer at once. The answers are printed
//! after the changes are on stable storage.

use std::io::Write;

use files::users;
use plan::{Actor, Command, JobId, Ranges, Refusal, TaskRange};
use queue::inbox;
use queue::view::View;

use crate::select::{self, Target};
use crate::{Failure, Output, find, view};

/// A job, or some of its tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SelectedJob {
    pub job: JobId,
    pub range: Option<TaskRange>,
}

impl SelectedJob {
    pub fn tasks(&self) -> Option<Ranges> {
        self.range.as_ref().map(select::numbers)
    }
}

#[derive(Debug)]
pub(crate) struct Changes {
    pub view: View,
    pub actor: Actor,
    commands: Vec<Command>,
    answers: Vec<String>,
    has_failed: bool,
}

impl Changes {
    pub fn begin() -> Result<Changes, Failure> {
        let view = view::load(find::layout()?)?;
        let actor = view.actor(users::me()?.uid)?;
        Ok(Changes { view, actor, commands: Vec::new(), answers: Vec::new(), has_failed: false })
    }

    /// Begins with the jobs that `words` and the patterns of `-u` name. A name means only jobs that the user may change.
    pub fn of_jobs(words: &[String], users: &[String]) -> Result<(Changes, Vec<SelectedJob>), Failure> {
        let targets = select::parse_list(words)?;
        if targets.is_empty() && users.is_empty() {
            return Err(Failure::new("no job given: give its number or name (see --help)"));
        }
        let mut changes = Changes::begin()?;
        let meant = changes.resolve(targets, users);
        Ok((changes, meant))
    }

    pub fn resolve(&mut self, targets: Vec<Target>, users: &[String]) -> Vec<SelectedJob> {
        let (mut meant, whole) = (Vec::new(), |job: &plan::Job| SelectedJob { job: job.new.id, range: None });
        for user in users {
            let before = meant.len();
            meant.extend(select::of_user(&self.view.queue, user).map(whole));
            if meant.len() == before {
                self.fail(format!("There are no jobs of user {user:?}"));
            }
        }
        for target in targets {
            match target {
                Target::Job(job, range) => meant.push(SelectedJob { job, range }),
                Target::Name(name) => {
                    let (before, actor) = (meant.len(), &self.actor);
                    let named = select::of_name(&self.view.queue, &name);
                    meant
                        .extend(named.filter(|job| actor.is_operator || job.new.uid == actor.uid).map(whole));
                    if meant.len() == before {
                        self.fail(format!("denied: job \"{name}\" does not exist"));
                    }
                }
            }
        }
        meant
    }

    pub fn say(&mut self, answer: String) {
        self.answers.push(answer);
    }

    pub fn fail(&mut self, answer: String) {
        self.has_failed = true;
        self.say(answer);
    }

    pub fn attempt(&mut self, command: Command) -> Result<(), Refusal> {
        self.view.foresee(&command, &self.actor).map(|()| self.commands.push(command))
    }

    /// Says why nothing was done to a job. `already` is the answer for [`Refusal::AlreadyDone`].
    pub fn refuse(&mut self, job: JobId, verb: &str, refusal: Refusal, already: &str) {
        let user = &self.actor.name;
        self.fail(match refusal {
            Refusal::NoSuchJob => format!("denied: job \"{job}\" does not exist"),
            Refusal::NotPermitted => {
                format!("{user} - you do not have the necessary privileges to {verb} the job \"{job}\"")
            }
            Refusal::AlreadyDone => already.to_owned(),
            Refusal::Invalid(why) => why,
        });
    }

    /// Sets or releases holds, by the letters of `qalter -h`.
    pub fn change_holds(&mut self, meant: SelectedJob, letters: &str) {
        let job = meant.job;
        let changes =
            letters.chars().map(|letter| (letter.is_lowercase() && letter != 'n', !"uUn".contains(letter)));
        for (hold, system) in changes {
            match self.attempt(Command::Hold { job, hold, system, tasks: meant.tasks() }) {
                Ok(()) | Err(Refusal::AlreadyDone) => {}
                Err(refusal) => return self.refuse(job, "modify", refusal, ""),
            }
        }
        self.say(match meant.range {
            Some(range) => format!("modified hold of job-array tasks {job}.{range}"),
            None => format!("modified hold of job {job}"),
        });
    }

    pub fn finish(self, out: &mut Output) -> Result<(), Failure> {
        inbox::hand_in(&self.view.layout, &self.commands)?;
        self.answers.iter().try_for_each(|answer| writeln!(out, "{answer}"))?;
        if self.has_failed { Err(Failure::silent(1)) } else { Ok(()) }
    }
}

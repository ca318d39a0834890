//! What the commands that change jobs and queues have in common.
//!
//! Each change is tried on the view first, so the user gets the master's answer at once. The answers are printed
//! after the changes are on stable storage.

use std::io::Write;

use files::users;
use plan::{Actor, Command, JobId, Ranges, Refusal, TaskRange};
use queue::view::View;
use queue::{inbox, lists};

use crate::job::select::{self, Target};
use crate::job::view;
use crate::{Failure, Output, find};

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

/// The jobs on a command line, and its `-t` options.
#[derive(Debug, Default)]
pub(crate) struct JobList {
    pub words: Vec<String>,
    pub users: Vec<String>,
    /// The tasks of each `-t`, with the number of words before it.
    ranges: Vec<(usize, TaskRange)>,
}

impl JobList {
    pub fn add_tasks(&mut self, value: &str) -> Result<(), Failure> {
        self.ranges.push((self.words.len(), lists::tasks(value, 0).map_err(Failure::new)?));
        Ok(())
    }

    /// The tasks that `-t` selects of a job in the word at `index`. In Grid Engine the option belongs to the last job
    /// before it. Before the first job, a single `-t` belongs to all jobs.
    fn tasks_of(&self, index: usize, is_last_in_word: bool) -> Option<TaskRange> {
        let (before, range) = match self.ranges[..] {
            [(0, range)] => return Some(range),
            _ => *self.ranges.iter().find(|(before, _)| *before > index)?,
        };
        (before == index + 1 && is_last_in_word).then_some(range)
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
        Changes::of_list(&JobList { words: words.to_vec(), users: users.to_vec(), ranges: Vec::new() })
    }

    /// The same with `-t`.
    pub fn of_list(list: &JobList) -> Result<(Changes, Vec<SelectedJob>), Failure> {
        let targets = list.words.chunks(1).map(select::parse_list).collect::<Result<Vec<_>, _>>()?;
        if targets.is_empty() && list.users.is_empty() {
            return Err(Failure::new("no job given: give its number or name (see --help)"));
        }
        let mut changes = Changes::begin()?;
        if list.ranges.len() > 1 && list.ranges[0].0 == 0 {
            return Err(Failure::new("each of several options -t must follow its job"));
        }
        let mut meant = Vec::new();
        let mut add = |jobs: Vec<SelectedJob>, tasks: Option<TaskRange>| {
            meant.extend(jobs.into_iter().map(|job| SelectedJob { range: job.range.or(tasks), ..job }));
        };
        add(changes.resolve(Vec::new(), &list.users), list.ranges.first().map(|(_, range)| *range));
        for (index, of_word) in targets.into_iter().enumerate() {
            for (left, target) in (0..of_word.len()).rev().zip(of_word) {
                add(changes.resolve(vec![target], &[]), list.tasks_of(index, left == 0));
            }
        }
        Ok((changes, meant))
    }

    pub fn resolve(&mut self, targets: Vec<Target>, users: &[String]) -> Vec<SelectedJob> {
        let (mut meant, whole) = (Vec::new(), |job: &plan::Job| SelectedJob { job: job.new.id, range: None });
        for user in users {
            let before = meant.len();
            meant.extend(select::of_user(&self.view.queue, user).map(whole));
            if meant.len() == before {
                self.fail(format!("There is no job registered for the following users: {user}"));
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
                        self.fail(format!("The job {name} of user(s) {} does not exist", self.actor.name));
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
        let before = self.commands.len();
        for (hold, system) in changes {
            match self.attempt(Command::Hold { job, hold, system, tasks: meant.tasks() }) {
                Ok(()) | Err(Refusal::AlreadyDone) => {}
                Err(refusal) => return self.refuse(job, "modify", refusal, ""),
            }
        }
        match meant.range {
            _ if self.commands.len() == before => {}
            Some(range) => (0..range.count()).for_each(|index| {
                self.say(format!("modified hold of job-array task {job}.{}", range.task(index)))
            }),
            None => self.say(format!("modified hold of job {job}")),
        }
    }

    /// Gives the changes to the master, durably.
    pub fn hand_in(&self) -> Result<(), Failure> {
        Ok(inbox::hand_in(&self.view.layout, &self.commands)?)
    }

    pub fn finish(self, out: &mut Output) -> Result<(), Failure> {
        self.hand_in()?;
        self.answers.iter().try_for_each(|answer| writeln!(out, "{answer}"))?;
        if self.has_failed { Err(Failure::silent(1)) } else { Ok(()) }
    }
}

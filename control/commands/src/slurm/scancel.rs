//! `scancel`: cancels jobs, or sends them a signal.

use std::ffi::OsString;
use std::process::ExitCode;

use files::{host_list, names, users, version};
use nix::sys::signal::Signal::SIGKILL;
use plan::config::queues::signal_number;
use plan::slurm::{Reach, Signal};
use plan::{Command, Job, JobId, Ranges, Refusal, Run, admission};
use queue::lists::list;
use queue::view::View;

use super::JobRef;
use super::control::words_for;
use super::listing::check_clusters;
use crate::job::change::Changes;
use crate::job::options::getopt::{self, Given, Known, Takes};
use crate::{Failure, Output};

const HELP: &str = "\
usage: scancel [options] [JOB[_TASK][.STEP]]...

Cancels jobs. A running job gets SIGTERM, and SIGKILL 30 seconds later. The options select among the given jobs, or
among all that you may cancel.

  -u, --user USER; --me
  -n, --name NAME
  -p, --partition QUEUE
  -A, --account PROJECT
  -q, --qos NAME
  -R, --reservation NAME
  -t, --state PENDING|RUNNING|SUSPENDED
  -w, --nodelist HOSTS
  --wckey TEXT
  -s, --signal SIGNAL    send this signal to the tasks of srun, and do not cancel
  -b, --batch            send it to the script instead
  -f, --full             send it to all processes of the job
  -Q, --quiet            say nothing of jobs that do not exist or are over
  -v, --verbose          report those even when cancelling
  --help, --version
";

const OPTIONS: &[Known] = &[
    ("account", Some('A'), Takes::Value),
    ("batch", Some('b'), Takes::Nothing),
    ("clusters", Some('M'), Takes::Value),
    ("cluster", None, Takes::Value),
    ("ctld", None, Takes::Nothing),
    ("full", Some('f'), Takes::Nothing),
    ("interactive", Some('i'), Takes::Nothing),
    ("jobname", None, Takes::Value),
    ("me", None, Takes::Nothing),
    ("name", Some('n'), Takes::Value),
    ("nodelist", Some('w'), Takes::Value),
    ("partition", Some('p'), Takes::Value),
    ("qos", Some('q'), Takes::Value),
    ("quiet", Some('Q'), Takes::Nothing),
    ("reservation", Some('R'), Takes::Value),
    ("signal", Some('s'), Takes::Value),
    ("state", Some('t'), Takes::Value),
    ("user", Some('u'), Takes::Value),
    ("verbose", Some('v'), Takes::Nothing),
    ("wckey", None, Takes::Value),
];

/// The variables that stand in for options.
const VARIABLES: [(&str, &str); 10] = [
    ("account", "SCANCEL_ACCOUNT"),
    ("batch", "SCANCEL_BATCH"),
    ("full", "SCANCEL_FULL"),
    ("interactive", "SCANCEL_INTERACTIVE"),
    ("name", "SCANCEL_NAME"),
    ("partition", "SCANCEL_PARTITION"),
    ("qos", "SCANCEL_QOS"),
    ("state", "SCANCEL_STATE"),
    ("user", "SCANCEL_USER"),
    ("wckey", "SCANCEL_WCKEY"),
];

/// Runs `scancel` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("scancel", args, HELP, scancel)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Pending,
    Running,
    Suspended,
}

/// The options that select jobs. One that is `None` selects all.
#[derive(Debug, Default, PartialEq, Eq)]
struct Filter {
    uid: Option<u32>,
    name: Option<String>,
    account: Option<String>,
    wckey: Option<String>,
    qos: Option<String>,
    reservation: Option<String>,
    queues: Option<Vec<String>>,
    hosts: Option<Vec<String>>,
    phase: Option<Phase>,
}

#[derive(Debug, Default)]
struct Args {
    filter: Filter,
    signal: Option<i32>,
    reach: Option<Reach>,
    clusters: Option<String>,
    is_quiet: bool,
    is_verbose: bool,
}

fn phase(name: &str) -> Result<Phase, Failure> {
    match name.to_ascii_uppercase().as_str() {
        "PD" | "PENDING" => Ok(Phase::Pending),
        "R" | "RUNNING" => Ok(Phase::Running),
        "S" | "SUSPENDED" => Ok(Phase::Suspended),
        _ => Err(Failure::new(format!("--state takes PENDING, RUNNING or SUSPENDED, not {name:?}"))),
    }
}

/// The options that the environment gives. A switch needs the value `true` or `T`.
fn of_variables() -> Vec<Given> {
    let given = |(option, variable): (&'static str, &str)| {
        let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
        let is_switch = ["batch", "full", "interactive"].contains(&option);
        let is_on = ["true", "t"].iter().any(|on| on.eq_ignore_ascii_case(&value));
        (!is_switch || is_on).then_some((option, value))
    };
    VARIABLES.into_iter().filter_map(given).collect()
}

fn read(given: Vec<Given>) -> Result<Args, Failure> {
    let mut args = Args::default();
    for (name, value) in given {
        let filter = &mut args.filter;
        match name {
            "me" => filter.uid = Some(users::me()?.uid),
            "user" => {
                let uid = users::by_name(&value)?.map(|person| person.uid).or(value.parse().ok());
                filter.uid = Some(uid.ok_or_else(|| Failure::new(format!("Invalid user name: {value}")))?);
            }
            "name" | "jobname" => filter.name = Some(value),
            "account" => filter.account = Some(value),
            "wckey" => filter.wckey = Some(value),
            "qos" => filter.qos = Some(value),
            "reservation" => filter.reservation = Some(value),
            "partition" => filter.queues = Some(list(&value)),
            "nodelist" => filter.hosts = Some(host_list::expand(&value)?),
            "state" => filter.phase = Some(phase(&value)?),
            "signal" => {
                let unknown = || Failure::new(format!("Unknown job signal: {value}"));
                args.signal = Some(signal_number(&value).ok_or_else(unknown)?);
            }
            "batch" => args.reach = args.reach.or(Some(Reach::Script)),
            "full" => args.reach = Some(Reach::All),
            "quiet" => args.is_quiet = true,
            "verbose" => args.is_verbose = true,
            "clusters" | "cluster" => args.clusters = Some(value),
            // Every request goes through the master.
            "ctld" => {}
            _ => return Err(Failure::new(format!("--{name} cannot be honoured"))),
        }
    }
    Ok(args)
}

impl Filter {
    fn wants_class(&self, qos: &str, reservation: Option<&str>) -> bool {
        self.qos.as_ref().is_none_or(|wanted| wanted == qos)
            && self.reservation.as_deref().is_none_or(|wanted| Some(wanted) == reservation)
    }

    fn wants_run(&self, view: &View, run: &Run) -> bool {
        let is_suspended = run.suspension_asked || run.suspension.is_some();
        let queue = view.settings.queue_name(run.allocation.queue());
        let is_on = |wanted: &String| run.hosts().any(|host| names::same_host(wanted, host));
        self.phase.is_none_or(|phase| phase == if is_suspended { Phase::Suspended } else { Phase::Running })
            && self.queues.as_ref().is_none_or(|queues| queues.iter().any(|wanted| wanted == queue))
            && self.hosts.as_ref().is_none_or(|hosts| hosts.iter().any(is_on))
            && self.wants_class(run.allocation.qos_name(), run.allocation.reservation.as_deref())
    }

    /// A job that names no queue belongs to the first one.
    fn wants_waiting(&self, view: &View, job: &Job) -> bool {
        let mut own = view
            .settings
            .queues
            .iter()
            .filter(|queue| admission::is_named(&view.settings, &job.new.request, queue));
        let is_unbound = job.new.request.queues.is_empty();
        let is_in = |queues: &Vec<String>| match is_unbound {
            true => own.next().is_some_and(|default| queues.contains(&default.name)),
            false => own.any(|queue| queues.contains(&queue.name)),
        };
        self.phase.is_none_or(|phase| phase == Phase::Pending)
            && self.hosts.is_none()
            && self.queues.as_ref().is_none_or(is_in)
            && self.wants_class(
                view.settings.qos_name(&job.new),
                view.settings.reservation_name(&job.new.request),
            )
    }

    /// Narrows some tasks of a job, or all of them. `None` if none is left.
    fn select(&self, view: &View, job: &Job, tasks: Option<Ranges>) -> Option<Option<Ranges>> {
        let new = &job.new;
        let texts = [
            (&self.name, Some(new.full_name())),
            (&self.account, new.slurm_account()),
            (&self.wckey, new.slurm.as_ref().map(|slurm| slurm.wckey.as_str())),
        ];
        let differs =
            |(wanted, own): (&Option<String>, Option<&str>)| wanted.is_some() && wanted.as_deref() != own;
        if self.uid.is_some_and(|uid| uid != new.uid) || texts.into_iter().any(differs) {
            return None;
        }
        let names_class = self.qos.is_some() || self.reservation.is_some();
        if self.phase.is_none() && self.queues.is_none() && self.hosts.is_none() && !names_class {
            return Some(tasks);
        }
        let runs = job.runs.iter().filter(|(_, run)| self.wants_run(view, run));
        let mut wanted: Ranges = runs.map(|(task, _)| task.0).collect();
        if self.wants_waiting(view, job) {
            wanted.unite(&new.tasks().numbers(&job.waiting));
            wanted.unite(&job.errors.keys().map(|task| task.0).collect());
        }
        tasks.iter().for_each(|tasks| wanted.intersect(tasks));
        (!wanted.is_empty()).then_some(Some(wanted))
    }
}

impl Args {
    /// `is_slurm`: a job of `qsub` has no steps, so all its processes stand for them.
    fn command(&self, JobRef { job, tasks, step }: JobRef, is_slurm: bool) -> Command {
        let number = self.signal.unwrap_or(SIGKILL as i32);
        let reach = match step.map(|step| step.parse()) {
            None if number == SIGKILL as i32 => return Command::Delete { job, tasks, force: false },
            None => self.reach.unwrap_or(if is_slurm { Reach::Steps } else { Reach::All }),
            Some(Ok(step)) => Reach::Step(step),
            Some(Err(_)) => Reach::Script,
        };
        Command::Signal { job, tasks, signal: Signal { number, reach } }
    }
}

fn scancel(args: Vec<String>, _out: &mut Output) -> Result<(), Failure> {
    let (given, words) = getopt::parse(&[OPTIONS], args, false).map_err(Failure::new)?;
    // A variable alone cancels nothing.
    let selects_nothing = read(given.clone())?.filter == Filter::default();
    let args = read([of_variables(), given].concat())?;
    let mut meant = Vec::new();
    for word in words.iter().flat_map(|list| JobRef::split(list)) {
        JobRef::check_whole(word)?;
        let job = JobRef::parse(word).filter(|job| job.step.as_deref() != Some("extern"));
        meant.push((job.ok_or_else(|| Failure::new(format!("Invalid job id {word}")))?, Some(word)));
    }
    if meant.is_empty() && (selects_nothing || !words.is_empty()) {
        return Err(Failure::new("No job identification provided"));
    }
    let (mut changes, mut complaints) = (Changes::begin()?, Vec::new());
    args.clusters.iter().try_for_each(|list| check_clusters(list, &changes.view.settings))?;
    if meant.is_empty() {
        // Another user's jobs get a refusal only if that user is named.
        let is_meant = |job: &&Job| {
            changes.actor.is_operator || job.new.uid == args.filter.uid.unwrap_or(changes.actor.uid)
        };
        let whole = |job: JobId| (JobRef { job, tasks: None, step: None }, None);
        meant.extend(changes.view.queue.jobs.values().filter(is_meant).map(|job| whole(job.new.id)));
    }
    let spares_running = args.filter.phase == Some(Phase::Pending)
        && version::allows(changes.view.layout.root(), version::SCHEDULER_6)?;
    let mut has_failed = false;
    for (named, word) in meant {
        let JobRef { job: id, tasks, step } = named.resolve_live(&changes.view.queue);
        let job = changes.view.queue.jobs.get(&id);
        let selected = job.map_or(Some(None), |job| args.filter.select(&changes.view, job, tasks));
        let Some(tasks) = selected else { continue };
        let command =
            args.command(JobRef { job: id, tasks, step }, job.is_some_and(|job| job.new.slurm.is_some()));
        let command = match command {
            Command::Delete { job, tasks: Some(tasks), .. } if spares_running => {
                Command::DeleteWaiting { job, tasks }
            }
            other => other,
        };
        let is_signal = matches!(command, Command::Signal { .. });
        let Err(refusal) = changes.attempt(command) else { continue };
        let is_denied = refusal == Refusal::NotPermitted;
        let is_failure = is_denied || (is_signal && word.is_some() && !args.is_quiet);
        if is_failure || args.is_verbose {
            let name = word.map_or(id.to_string(), str::to_owned);
            complaints
                .push(format!("Kill job error on job id {name}: {}", words_for(&changes.view, id, refusal)));
        }
        has_failed |= is_failure;
    }
    changes.hand_in()?;
    if complaints.is_empty() {
        Ok(())
    } else {
        Err(Failure { text: complaints.join("\n"), code: has_failed.into() })
    }
}

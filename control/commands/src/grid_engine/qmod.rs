//! `qmod`: changes the state of jobs and queues.

use std::ffi::OsString;
use std::process::ExitCode;

use files::names;
use plan::admission::selects;
use plan::{Command, Refusal, Switch};
use queue::lists;
use queue::view::host_names;

use crate::job::change::{Changes, SelectedJob};
use crate::job::select;
use crate::{Failure, Output, run, unknown_option};

const HELP: &str = "\
usage: qmod [-f] OPTION JOB,... | OPTION QUEUE[@HOST],...

Jobs, by number, ID.TASK, name or pattern:
  -cj             clear the error state (Eqw), so that they wait again
  -sj, -usj       suspend, resume. A job with -ckpt is moved instead.
  -rj             end and queue again; with -f also jobs that are not rerunnable

Queues, for operators. '*@HOST' means all queues of a host:
  -d, -e          disable, enable. Running jobs continue, and those with -ckpt are moved.
  -sq, -usq       suspend, resume, with their jobs
  -cq             clear the error state (E)
  -rq             queue their jobs again, as -rj

-c, -s, -us and -r take job numbers or queues.
";

const OPTIONS: [&str; 14] =
    ["-cj", "-sj", "-usj", "-rj", "-d", "-e", "-sq", "-usq", "-cq", "-rq", "-c", "-s", "-us", "-r"];

/// Runs `qmod` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qmod", args, HELP, qmod)
}

fn qmod(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (mut actions, mut early, mut force) = (Vec::<(String, Vec<String>)>::new(), Vec::new(), false);
    for arg in args {
        match arg.as_str() {
            "-f" => force = true,
            option if OPTIONS.contains(&option) => actions.push((arg, std::mem::take(&mut early))),
            other if other.starts_with('-') => return Err(unknown_option("qmod", other)),
            _ => actions.last_mut().map_or(&mut early, |(_, words)| words).extend(lists::list(&arg)),
        }
    }
    if actions.is_empty() {
        return Err(Failure::new("no option given: use one such as qmod -cj JOB (qmod --help lists them)"));
    }
    if let Some((option, _)) = actions.iter().find(|(_, words)| words.is_empty()) {
        return Err(Failure::new(format!(
            "no {} given: {option} needs one",
            if option.ends_with('j') { "job" } else { "queue" }
        )));
    }
    let mut changes = Changes::begin()?;
    for (option, word) in
        actions.iter().flat_map(|(option, words)| words.iter().map(move |word| (option, word)))
    {
        let verb = option.trim_end_matches(['j', 'q']);
        let is_number = word.starts_with(|char: char| char.is_ascii_digit());
        if option.ends_with('j') || (is_number && verb == option && !["-d", "-e"].contains(&verb)) {
            for meant in changes.resolve(select::parse_list(std::slice::from_ref(word))?, &[]) {
                change_job(&mut changes, verb, meant, force);
            }
        } else {
            change_queues(&mut changes, verb, word, force)?;
        }
    }
    changes.finish(out)
}

fn change_job(changes: &mut Changes, verb: &str, meant: SelectedJob, force: bool) {
    let (job, tasks, user) = (meant.job, meant.tasks(), &changes.actor.name);
    let (command, done, already) = match verb {
        "-c" => (
            Command::Clear { job, tasks },
            format!("{user}@{} cleared error state of job {job}", names::hostname()),
            "is not in error state",
        ),
        "-s" => (
            Command::Suspend { job, tasks, on: true },
            format!("{user} - suspended job {job}"),
            "is already suspended",
        ),
        "-us" => (
            Command::Suspend { job, tasks, on: false },
            format!("{user} - unsuspended job {job}"),
            "is not suspended by its user",
        ),
        _ => (
            Command::Reschedule { job, tasks, force },
            format!("Pushed rescheduling of job {job}"),
            "is being rescheduled already",
        ),
    };
    let hosts = changes.view.queue.jobs.get(&job).into_iter().flat_map(|job| job.runs.values());
    let host = hosts.map(|run| run.host.clone()).next().filter(|_| verb == "-r");
    match changes.attempt(command) {
        Ok(()) => changes.say(host.map_or(done.clone(), |host| format!("{done} on host {host}"))),
        Err(Refusal::AlreadyDone) if verb == "-s" => {
            changes.say(format!("{} - job {job} {already}", changes.actor.name));
        }
        Err(Refusal::NoSuchJob) => changes.fail(format!("invalid queue or job \"{job}\"")),
        Err(refusal) => changes.refuse(job, "modify", refusal, &format!("job {job} {already}")),
    }
}

fn change_queues(changes: &mut Changes, verb: &str, entry: &str, force: bool) -> Result<(), Failure> {
    let (settings, user) = (&changes.view.settings, changes.actor.name.clone());
    let hosts = host_names(&changes.view.layout, settings)?;
    let (mut places, mut instances) = (Vec::<(String, Option<String>)>::new(), Vec::new());
    for (queue, own) in settings.queues.iter().map(|queue| &queue.name).zip(&settings.queue_hosts) {
        instances
            .extend(hosts.iter().filter(|host| own.contains(host)).map(|host| (queue.clone(), host.clone())));
        let meant =
            hosts.iter().filter(|host| own.contains(host) && selects(settings, entry, queue, Some(host)));
        match entry.contains('@') {
            true => places.extend(meant.map(|host| (queue.clone(), Some(host.clone())))),
            false => places.extend(selects(settings, entry, queue, None).then(|| (queue.clone(), None))),
        }
    }
    if places.is_empty() {
        changes.fail(format!("invalid queue \"{entry}\""));
    }
    for (queue, host) in places {
        let name = host.as_ref().map_or(queue.clone(), |host| format!("{queue}@{host}"));
        let (switch, state) = match verb {
            "-d" => (Switch::Disabled(true), "disabled"),
            "-e" => (Switch::Disabled(false), "enabled"),
            "-s" => (Switch::Suspended(true), "suspended"),
            "-us" => (Switch::Suspended(false), "unsuspended"),
            "-c" => (Switch::Error(None), "no error"),
            _ => {
                runs_in(changes, &queue, host.as_deref())
                    .into_iter()
                    .for_each(|meant| change_job(changes, verb, meant, force));
                continue;
            }
        };
        // Grid Engine answers for each host of a whole queue.
        let each = instances.iter().filter(|(of, _)| *of == queue && host.is_none());
        let mut shown: Vec<String> = each.map(|(queue, host)| format!("{queue}@{host}")).collect();
        shown.extend(shown.is_empty().then(|| name.clone()));
        match changes.attempt(Command::Switch { queue, host, switch }) {
            Ok(()) => shown.iter().for_each(|name| {
                changes.say(format!("{user}@{} changed state of \"{name}\" ({state})", names::hostname()))
            }),
            Err(Refusal::Invalid(why)) => changes.fail(why),
            Err(_) => changes.fail(format!(
                "{user} - you do not have the necessary privileges to modify the queue \"{name}\""
            )),
        }
    }
    Ok(())
}

fn runs_in(changes: &Changes, queue: &str, host: Option<&str>) -> Vec<SelectedJob> {
    let runs = changes.view.queue.runs().filter(|(_, run)| {
        changes.view.settings.queue_name(run.allocation.queue()) == queue
            && host.is_none_or(|host| run.is_on(host))
    });
    runs.map(|(key, _)| SelectedJob { job: key.job, range: plan::TaskRange::new(key.task.0, key.task.0, 1) })
        .collect()
}

//! `qstat`: shows jobs and queues as the files say they are. It works without a master.

mod defaults;
mod details;
mod filter;
mod jobs;
mod queues;

use std::ffi::OsString;
use std::process::ExitCode;

pub(crate) use details::describe_submission;

use files::users;
use plan::admission::selects;
use queue::lists::list;

use crate::grid_engine::places::Places;
use crate::job::select::{self, Target};
use crate::job::view;
use crate::{Failure, Output, find, run, unknown_option, value_of, warn};

const HELP: &str = "\
usage: qstat [options]

Shows jobs: yours, or those of the users given.

  -u USER,...     jobs of these users; '*' for all
  -s p|r|s|h|z|a  only pending, running, suspended, held, finished jobs; a: all that aren't finished
  -s hu|hs|hj|hd|ha   only jobs held by their user, an operator, -hold_jid, -hold_jid_ad or -a
  -q QUEUE,...    only these queues, and the pending jobs that may use them
  -l NAME=VALUE   the same for the queues that could meet these requests when idle
  -U USER,...     the same for the queues that these users may use
  -qs LETTERS     only the queues in one of these states
  -pe NAME,...    only jobs that request these parallel environments
  -f              by queue and host
  -F [NAME,...]   the same, with their resources and what is left of the consumables
  -ne             with -f: leave out queues without jobs
  -explain a|E    with -f: say why a queue takes no jobs
  -g c            cluster queues with their slots
  -g d            one line for each task of an array
  -g t            one line for each host of a parallel job
  -r              with full names and requests
  -ext            with projects and tickets
  -pri, -urg      with the parts of the priority. The urgency is always 0
  -j [JOB,...]    details of jobs, and why they wait
  -ncb            with -r or -j: nothing about the binding to cores
  -xml            as XML
  --help          this text

Jobs: qw waits, hqw is held or waits for another job, Eqw error (qstat -j says why), t on its way, r runs, Rr runs again,
s S T suspended by its user, its queue or its host's load, dr is being deleted, u its host is down, z finished,
lost: its host vanished while it ran.
Queues: d disabled, s suspended, S yields to another queue, a A overloaded, C workstation in use, D maintenance,
u no agent, E error.
";

/// The exit code of `qstat -j` when the cluster cannot be read. Workflow tools take 1 for the end of the job.
const UNREADABLE: u8 = 2;

/// Runs `qstat` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qstat", args, HELP, qstat)
}

#[derive(Debug, Default)]
struct Args {
    users: Vec<String>,
    states: Option<String>,
    places: Places,
    environments: Vec<String>,
    full: bool,
    /// `-F`. Empty means all.
    resources: Option<Vec<String>>,
    hide_empty: bool,
    explain: bool,
    clusters: bool,
    each_task: bool,
    each_host: bool,
    requests: bool,
    extended: bool,
    priorities: bool,
    urgency: bool,
    hides_binding: bool,
    xml: bool,
    jobs: Option<Vec<Target>>,
    /// Reads what the running jobs of `-ext` have used.
    usage: std::cell::RefCell<queue::usage::Reader>,
}

fn parse(args: Vec<String>) -> Result<Args, Failure> {
    let mut asked = Args::default();
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "-u" => asked.users.extend(list(&value_of(&arg, &mut args)?)),
            "-pe" => asked.environments.extend(list(&value_of(&arg, &mut args)?)),
            "-s" => {
                let given = value_of(&arg, &mut args)?;
                if !filter::are_states(&given) {
                    return Err(Failure::new(format!("option -s takes letters of prshza, not {given:?}")));
                }
                asked.states = Some(given);
            }
            "-f" => asked.full = true,
            "-F" => {
                (asked.full, asked.resources) =
                    (true, Some(list(&args.next_if(|a| !a.starts_with('-')).unwrap_or_default())))
            }
            "-ne" => asked.hide_empty = true,
            "-explain" => (asked.full, asked.explain) = (true, value_of(&arg, &mut args).map(|_| true)?),
            "-g" => match value_of(&arg, &mut args)?.as_str() {
                "c" => asked.clusters = true,
                kinds @ ("d" | "t" | "dt" | "td") => {
                    asked.each_task |= kinds.contains('d');
                    asked.each_host |= kinds.contains('t');
                }
                other => return Err(Failure::new(format!("option -g takes t, c or d, not {other:?}"))),
            },
            "-t" => asked.each_host = true,
            "-r" => asked.requests = true,
            "-ext" => asked.extended = true,
            "-pri" => asked.priorities = true,
            "-urg" => asked.urgency = true,
            "-ncb" => asked.hides_binding = true,
            "-xml" => asked.xml = true,
            "-j" => asked.jobs = Some(select::parse_list(args.next_if(|a| !a.starts_with('-')).as_slice())?),
            option if asked.places.take(option, &mut args)? => {}
            other => return Err(unknown_option("qstat", other)),
        }
    }
    Ok(asked)
}

/// Names the options of a command line that the others leave without an effect.
fn idle_options(args: &[String], asked: &Args) -> Vec<String> {
    let (idle, why): (&[&str], _) = match &asked.jobs {
        Some(_) => {
            (&["-u", "-s", "-pe", "-q", "-l", "-U", "-qs", "-f", "-F", "-ne", "-g", "-explain"], "beside -j")
        }
        None if asked.clusters => {
            (&["-s", "-pe", "-F", "-ne", "-explain", "-r", "-pri", "-urg"], "beside -g c")
        }
        None if !asked.full => (&["-ne"], "without -f"),
        None => (&[], ""),
    };
    let given = idle.iter().filter(|option| args.iter().any(|arg| arg == *option));
    let mut texts: Vec<String> = given.map(|option| format!("{option} has no effect {why}")).collect();
    if asked.jobs.iter().flatten().any(|target| matches!(target, Target::Job(_, Some(_)))) {
        texts.push("-j shows all tasks of a job".into());
    }
    let is_unknown =
        |pair: &&[String]| pair[0] == "-explain" && pair[1].contains(|char| !"aAcE,".contains(char));
    let unknown = args.windows(2).filter(is_unknown);
    texts.extend(unknown.map(|pair| format!("-explain takes letters of aAcE, not {:?}", pair[1])));
    texts
}

fn qstat(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let mut asked = parse(args.clone())?;
    let view = find::layout().and_then(view::load);
    if let Some(targets) = &asked.jobs {
        idle_options(&args, &asked).iter().for_each(|text| warn(text));
        // Kaldi waits and asks again if the text has this word.
        let unreadable = |failure: Failure| Failure {
            text: format!("can't read the qmaster's state: {}", failure.text),
            code: UNREADABLE,
        };
        let view = view.map_err(unreadable)?;
        let (jobs, missing) = details::gather(&view, targets, !asked.hides_binding).map_err(unreadable)?;
        return details::write(out, &view.settings, &jobs, &missing, asked.xml);
    }
    let view = view?;
    asked = parse(defaults::add(&view.layout, args.clone(), parse)?)?;
    idle_options(&args, &asked).iter().for_each(|text| warn(text));
    let is_known = |entry: &&String| {
        view.settings.queues.iter().any(|queue| selects(&view.settings, entry, &queue.name, None))
    };
    if let Some(unknown) = asked.places.queues.iter().find(|entry| !is_known(entry)) {
        return Err(Failure::new(format!("there is no queue \"{unknown}\"")));
    }
    if asked.clusters {
        return queues::summary(out, &view, &asked);
    }
    if asked.users.is_empty() {
        asked.users.push(users::me()?.name);
    }
    let mut rows = filter::select(&view, &asked);
    filter::keep_in_places(&view, &asked.places, &mut rows)?;
    let shown = if asked.full {
        queues::with_jobs(out, &view, &asked, &rows)
    } else {
        jobs::list(out, &view, &asked, &rows)
    };
    // Freeing ten thousand jobs one by one takes a tenth of the command's time.
    drop(rows);
    std::mem::forget(view);
    shown
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_option_without_an_effect_is_named() {
        for (line, expected) in [
            ("-r -xml -j 1", ""),
            ("-f -ne -explain aE", ""),
            ("-j 1 -u ann", "-u has no effect beside -j"),
            ("-j 1.2", "-j shows all tasks of a job"),
            ("-g c -s r", "-s has no effect beside -g c"),
            ("-ne", "-ne has no effect without -f"),
            ("-explain x", "-explain takes letters of aAcE, not \"x\""),
        ] {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(idle_options(&args, &parse(args.clone()).unwrap()).concat(), expected);
        }
    }
}

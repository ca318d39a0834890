//! `scontrol`: shows jobs, steps, nodes and partitions, and changes jobs, reservations and the drain state of nodes.

mod drain;
mod jobs;
mod show;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use files::host_list;

use super::listing::Arguments;
use super::{control, json, reservations};
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};
use show::Style;

const HELP: &str = "\
usage: scontrol [options] COMMAND

  show job [ID]              a job, or all; those that have ended stay for five minutes
  show step [ID[.STEP]]      the steps that run
  show node [HOSTS]          some nodes, or all
  show partition [NAME]      a partition, or all
  show reservation [NAME]    a reservation, or all
  show config [NAME]         the limits that workflow tools ask for
  show hostnames [HOSTS]     each name of a list such as n[01-04]; the default is the job's own
  show hostlist NAME,...     the reverse; hostlistsorted sorts the names
  ping                       whether a master is active
  hold, release ID,...       keep jobs from starting, or let them; their owner can release those of uhold
  requeue, requeuehold ID    end a job and queue it again, or queue one that has ended within a day
  write batch_script ID [FILE|-]   save its script
  suspend, resume ID         stop a job's processes, or let them go on
  update JobId=ID KEY=VALUE...                    change a job
  update NodeName=HOSTS State=DRAIN Reason=TEXT   start no more jobs on some nodes
  update NodeName=HOSTS State=RESUME              start jobs there again
  create reservation StartTime=T Duration=D Nodes=HOSTS|NodeCnt=N Users=U|Accounts=A
  update ReservationName=NAME KEY=VALUE...
  delete ReservationName=NAME

  -d, --details              a job's CPUs, memory and GPUs on each node, and a node's GPUs in use
  -Q, --quiet                no message if there is no record
  -o, --oneliner             one line for each record
      --json                 jobs, steps, nodes, partitions or reservations in the form of Slurm 24.05
  --help                     this text
";

const OPTIONS: [Known; 9] = [
    json::OPTION,
    ("all", Some('a'), Takes::Nothing),
    ("clusters", Some('M'), Takes::Value),
    ("details", Some('d'), Takes::Nothing),
    ("hide", None, Takes::Nothing),
    ("local", None, Takes::Nothing),
    ("oneliner", Some('o'), Takes::Nothing),
    ("quiet", Some('Q'), Takes::Nothing),
    ("verbose", Some('v'), Takes::Nothing),
];

/// Runs `scontrol` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("scontrol", args, HELP, scontrol)
}

/// Whether a word is at least `least` letters of the beginning of a keyword, in any case.
fn abbreviates(word: &str, keyword: &str, least: usize) -> bool {
    word.len() >= least && keyword.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
}

fn scontrol(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &[], args)?;
    asked.check_clusters()?;
    let Some((command, words)) = asked.words.split_first() else {
        return Err(Failure::new(
            "no command given, and there is no interactive mode (scontrol --help lists them)",
        ));
    };
    let is = |keyword: &str, least: usize| abbreviates(command, keyword, least);
    let style = Style {
        is_one_line: asked.has("oneliner"),
        has_details: asked.has("details"),
        is_quiet: asked.has("quiet"),
        is_json: json::is_asked(&asked)?,
    };
    match words {
        _ if style.is_json && !is("show", 3) => {
            Err(Failure::new("--json cannot be honoured: it is for show"))
        }
        [] if is("ping", 3) => {
            if show::ping(out)? {
                Ok(())
            } else {
                Err(Failure::silent(1))
            }
        }
        [] if is("help", 2) => Ok(out.write_all(HELP.as_bytes())?),
        [] if is("version", 4) => Ok(writeln!(out, "{}", super::VERSION)?),
        [entity, rest @ ..] if is("show", 3) => show(out, style, entity, rest),
        [what, job, file @ ..]
            if is("write", 5) && abbreviates(what, "batch_script", 5) && file.len() < 2 =>
        {
            control::write_script(out, job, file.first())
        }
        [_, ..] if is("create", 2) => reservations::create(out, words),
        [_, ..] if is("delete", 3) => reservations::delete(words),
        [_, ..] if is("update", 1) => update(out, words),
        [_, ..] if is("hold", 4) => control::hold(words, false),
        [_, ..] if is("uhold", 5) => control::hold(words, true),
        [_, ..] if is("release", 3) => control::release(words),
        [_, ..] if is("requeue", 3) => control::requeue(words, false),
        [_, ..] if is("requeuehold", 11) => control::requeue(words, true),
        [_, ..] if is("suspend", 2) => control::suspend(words, true),
        [_, ..] if is("resume", 3) => control::suspend(words, false),
        _ => Err(Failure::new(format!(
            "\"{command}\" is not supported, or has the wrong number of arguments (scontrol --help lists the commands)"
        ))),
    }
}

fn show(out: &mut Output, style: Style, entity: &str, rest: &[String]) -> Result<(), Failure> {
    let (entity, name) = match (entity.split_once('='), rest) {
        (Some((entity, name)), []) => (entity, Some(name)),
        (None, [] | [_]) => (entity, rest.first().map(String::as_str)),
        _ => return Err(Failure::new("too many arguments for keyword:show")),
    };
    let is = |keyword: &str, least: usize| abbreviates(entity, keyword, least);
    let names = || {
        let own = ["SLURM_JOB_NODELIST", "SLURM_NODELIST"].iter().find_map(|name| std::env::var(name).ok());
        let names = host_list::expand(name.or(own.as_deref()).unwrap_or_default())?;
        if names.is_empty() { Err(Failure::new("host list is empty")) } else { Ok(names) }
    };
    match () {
        () if is("jobs", 1) || is("jobid", 4) => jobs::jobs(out, style, name),
        () if is("steps", 1) => jobs::steps(out, style, name),
        () if is("nodes", 1) || is("nodename", 5) => show::nodes(out, style, name),
        () if is("partitions", 1) || is("partitionname", 10) => show::partitions(out, style, name),
        () if style.is_json && is("reservations", 1) => show::reservations(out, name),
        () if style.is_json => Err(Failure::new(format!("--json cannot be honoured for {entity}"))),
        () if is("config", 1) => show::config(out, style, name),
        () if is("hostnames", 5) => Ok(writeln!(out, "{}", names()?.join("\n"))?),
        () if is("hostlist", 5) => Ok(writeln!(out, "{}", host_list::compress(names()?))?),
        () if is("hostlistsorted", 9) => Ok(writeln!(out, "{}", host_list::compress_sorted(names()?))?),
        () if is("reservations", 1) || is("reservationname", 12) => {
            reservations::show(out, style.is_one_line, name)
        }
        () => Err(Failure::new(format!("invalid or unsupported entity:{entity} for keyword:show"))),
    }
}

fn update(out: &mut Output, words: &[String]) -> Result<(), Failure> {
    let names = |keyword: &str| {
        words.iter().filter_map(|word| word.split_once('=')).any(|(key, _)| abbreviates(key, keyword, 3))
    };
    let names_job = names("JobId") || names("JobName");
    if !names_job && reservations::is_meant(words) {
        return reservations::update(out, words);
    }
    let pair = |word: &String| match word.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => Err(Failure::new(format!("Invalid input: {word} is not KEY=VALUE"))),
    };
    let pairs = words.iter().map(pair).collect::<Result<Vec<_>, _>>()?;
    if names("NodeName") {
        drain::update(out, &pairs)
    } else if names_job {
        control::update(&pairs)
    } else {
        Err(Failure::new("update needs JobId, NodeName or ReservationName; `qconf -mq` changes a partition"))
    }
}

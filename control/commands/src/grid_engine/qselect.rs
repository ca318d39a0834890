//! `qselect`: lists the queue instances that match some options.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use plan::admission::is_listed;
use plan::planner::InstanceView;
use queue::lists::list;

use crate::grid_engine::places::Places;
use crate::job::view;
use crate::{Failure, Output, find, run, unknown_option, value_of};

const HELP: &str = "\
usage: qselect [options]

Lists queue instances as QUEUE@HOST, one on a line. The exit code is 1 if there is none.

  -q QUEUE,...        only these queues: names, patterns, QUEUE@HOST or QUEUE@@GROUP
  -l NAME=VALUE,...   only those that could meet these requests when idle
  -pe NAME,...        only those that offer one of these parallel environments
  -U USER,...         only those that these users may use
  -qs LETTERS         only those in one of these states, as qstat -f shows them
  --help              this text
";

/// Runs `qselect` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qselect", args, HELP, qselect)
}

fn qselect(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (mut places, mut wanted, mut args) = (Places::default(), Vec::new(), args.into_iter());
    while let Some(arg) = args.next() {
        if arg == "-pe" {
            wanted.extend(list(&value_of(&arg, &mut args)?));
        } else if !places.take(&arg, &mut args)? {
            return Err(unknown_option("qselect", &arg));
        }
    }
    let view = view::load(find::layout()?)?;
    let settings = &view.settings;
    let environments: Vec<_> =
        settings.parallel_environments.keys().filter(|name| is_listed(&wanted, name)).collect();
    if environments.is_empty() && !wanted.is_empty() {
        return Err(Failure::new("no such parallel environment"));
    }
    let offers = |instance: &InstanceView| {
        let queue =
            settings.queue_index(&instance.queue).map(|queue| settings.queue_on(queue, &instance.host));
        queue.is_some_and(|queue| environments.iter().any(|name| is_listed(&queue.pe_list, name)))
    };
    let mut instances = places.select(&view, &view.hosts()?)?;
    instances.retain(|instance| wanted.is_empty() || offers(instance));
    instances.iter().try_for_each(|instance| writeln!(out, "{}@{}", instance.queue, instance.host))?;
    if instances.is_empty() { Err(Failure::silent(1)) } else { Ok(()) }
}

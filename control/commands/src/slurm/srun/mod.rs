//! `srun`: starts a step, which is one copy of a command for each task. Outside a job it first gets an allocation.
//!
//! | module | job |
//! |---|---|
//! | `args`, `resources`, `programs` | the options, and the file of `--multi-prog` |
//! | `members` | the parts of a heterogeneous step |
//! | `job` | finds the job and its hosts |
//! | `layout` | works out what the step needs of the job |
//! | `record` | waits for that, and notes the step's usage and end for the listings |
//! | `step` | what each host is to run |
//! | `hosts` | runs the tasks of this host directly, and the others through the streams that `qrsh -inherit` uses |
//! | `attend`, `output`, `verbose` | pass on input, signals and output, and work out the exit code |
//!
//! 1. `srun` has no rights of its own. On any other host the job's task server starts the tasks, as the job's user and in the
//!    job's cgroup, and it accepts only that user's streams (`a_step_runs_only_for_the_owner_and_within_the_job`).
//! 2. The tasks end with `srun` (`signals_reach_the_tasks_on_every_host`).

mod args;
mod attend;
mod deadline;
mod hosts;
mod job;
mod layout;
mod members;
mod output;
mod programs;
mod record;
mod resources;
mod step;
mod verbose;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use files::Stop;

use super::allocation::{Allocation, End, Request, take};
use super::signals::{self, Signals};
use super::{USAGE_ERROR, VERSION, submit};
use crate::job::options::getopt::Given;
use crate::{Failure, text_args};
use args::Args;
use attend::Outcome;
use job::Job;
use members::{Member, Written};
use record::Recorder;
use step::Step;

const HELP: &str = "\
usage: srun [options] command [arguments] [: [options] command [arguments]]...

Runs one copy of the command for each task. Inside a job, or under salloc, it uses that job's hosts. Otherwise it submits
a job with the resource options of sbatch, and waits. The exit code is the largest of the tasks.

Tasks
  -n, --ntasks=N                the number of tasks (default: the job's, or one for each node)
  -N, --nodes=N[-M]             the number of nodes
  --ntasks-per-node=N           at most N tasks on a node
  -c, --cpus-per-task=N         the CPUs that a task takes
  -w, --nodelist=LIST           use these nodes
  -x, --exclude=LIST            do not use these
  -m, --distribution=NODES[:SOCKETS]   the order of the ranks: block or cyclic
  --mpi=none|pmi2|pmix|list     what MPI programs are offered (default: all)
  --multi-prog                  the command is a file with lines RANKS COMMAND
  --het-group=N,...             the components of a heterogeneous job to run in
  --interactive                 one task on the first node, which takes nothing from other steps
  -J, --job-name=NAME           the step's name
  --jobid=ID                    run in this job of yours
  -D, --chdir=DIR               the working directory
  --export=ALL|NONE|NAME[=VALUE],...   the variables to pass on

Resources within the job. A step waits until they are free.
  --gres=gpu[:TYPE]:N|none      its GPUs on each node (default: it sees all of the job's)
  -G, --gpus=N, --gpus-per-node=N, --gpus-per-task=N, --ntasks-per-gpu=N, --cpus-per-gpu=N
  --mem=SIZE, --mem-per-cpu=SIZE, --mem-per-gpu=SIZE   its memory (default: it shares the job's)
  --exact, --exclusive          use only the CPUs of its tasks
  --overlap                     do not wait for other steps, and delay none
  -O, --overcommit              allow more tasks than the job has CPUs

Binding
  --cpu-bind=[verbose,]none|threads|cores|sockets|ldoms|rank|map_cpu:LIST|mask_cpu:LIST
  --gpu-bind=[verbose,]none|closest|per_task:N|single:N|map_gpu:LIST|mask_gpu:LIST
  --hint=nomultithread|multithread|compute_bound|memory_bound
  --threads-per-core=N, --ntasks-per-core=N, --ntasks-per-socket=N

Input and output
  -l, --label                   begin each line with the task's rank
  -u, --unbuffered              do not wait for whole lines
  -i, --input=all|none|RANK|PATH
  -o, --output=all|none|RANK|PATH     in a path: %j %J %s %t %n %N %A %a %x %u
  -e, --error=all|none|RANK|PATH
  --open-mode=append|truncate
  --pty                         give the first task a terminal
  --x11[=all|first|last]        give the tasks your X display

Control
  -t, --time=TIME               the time limit
  -K, --kill-on-bad-exit[=0|1]  end all tasks when one fails
  -W, --wait=SECONDS            end all tasks this long after the first has ended
  -I, --immediate[=SECONDS]     fail unless it starts at once, or in this time
  -v, --verbose                 show the options in force, and the hosts of the step
  -Q, --quiet                   print only errors
  --help                        this text
";

/// Runs `srun` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    super::finish("srun", srun(args))
}

fn srun(args: Vec<OsString>) -> Result<(), Failure> {
    let typed = text_args(args)?;
    let mut all = members::parse(typed.clone()).map_err(|text| Failure { text, code: USAGE_ERROR })?;
    if let Some(text) =
        all[0].given.iter().map(|(name, value)| (*name, value.as_str())).find_map(about_itself)
    {
        return Ok(writeln!(std::io::stdout(), "{}", text.trim_end())?);
    }
    for Written { given, words } in &mut all {
        if words.is_empty() {
            return Err(Failure::new("No command given to execute."));
        }
        submit::check_together(given)?;
        *given = args::with_environment(std::mem::take(given));
    }
    ::steps::raise_file_limit();
    signals::survive_large_files()?;
    let status = match take(&mut all[0].given, "jobid").or_else(job::id_in_environment) {
        Some(id) => in_job(&id, all)?,
        None => in_new_job(all, &typed)?,
    };
    if status == 0 { Ok(()) } else { Err(Failure::silent(status)) }
}

/// Runs a command once on each host of a job, beside its other steps. The default is the job of this process.
pub(super) fn on_each_host(id: Option<&str>, given: Vec<Given>, words: Vec<String>) -> Result<u8, Failure> {
    let id = id.map(str::to_owned).or_else(job::id_in_environment).ok_or_else(|| {
        Failure::new(
            "Need a job id to run this command. Run from within a Slurm job or use the --jobid option.",
        )
    })?;
    let job = Job::find(&id)?;
    let mut args = Args::of_step(Written { given, words })?;
    args.overlaps = true;
    args.overcommits = true;
    args.is_launcher = true;
    let in_component = |number: usize| {
        let hosts = job.component(number)?.own.len() as u32;
        Ok(Args {
            components: vec![number],
            tasks: Some(hosts),
            nodes: Some((hosts, hosts)),
            tasks_per_node: Some(1),
            ..args.clone()
        })
    };
    let all =
        (0..job.shares.components.len().max(1)).map(in_component).collect::<Result<Vec<_>, Failure>>()?;
    Ok(run_step(&members::place(&all, &job)?, None, None)?.worst.status())
}

/// The answer to an option that starts nothing.
fn about_itself(option: (&str, &str)) -> Option<&'static str> {
    match option {
        ("help" | "usage", _) => Some(HELP),
        ("version", _) => Some(VERSION),
        ("mpi", "list") => Some(pmi::Protocols::LIST),
        _ => None,
    }
}

fn in_job(id: &str, all: Vec<Written>) -> Result<u8, Failure> {
    let given = all[0].given.clone();
    let all = all.into_iter().map(Args::of_step).collect::<Result<Vec<_>, _>>()?;
    let members = members::place(&all, &Job::find(id)?)?;
    verbose::options(&members[0], &given);
    Ok(run_step(&members, None, None)?.worst.status())
}

fn in_new_job(mut written: Vec<Written>, typed: &[String]) -> Result<u8, Failure> {
    written[0].given.splice(0..0, submit::from_environment("SLURM"));
    submit::show_options("srun", &written[0].given);
    let mut all = written
        .iter_mut()
        .map(|own| Args::take(&mut own.given, own.words.clone()))
        .collect::<Result<Vec<_>, _>>()?;
    let given = Vec::from_iter(written.into_iter().map(|own| own.given));
    if given.iter().flatten().any(|(name, _)| matches!(*name, "freeze" | "freeze-from")) {
        all.iter_mut().flat_map(|args| &mut args.directory).for_each(crate::job::options::data::resolve);
    }
    let args = &all[0];
    let request = Request {
        voice: args.voice,
        name: args.program(),
        words: &args.words,
        typed,
        given: &given,
        patience: args.patience,
    };
    let (allocation, signals) = Allocation::request(&request)?;
    let run = || {
        run_step(
            &members::place(&all, &Job::of_allocation(&allocation)?)?,
            Some(signals),
            Some(allocation.revoked.clone()),
        )
    };
    let end = run().and_then(|outcome| {
        if outcome.is_interrupted && outcome.worst != End::Exited(0) {
            allocation.cancel()?;
        }
        Ok(outcome.worst)
    });
    allocation.release(*end.as_ref().unwrap_or(&End::Exited(1)));
    end.map(End::status)
}

/// Waits for the step's resources, and runs it. Without `signals`, a signal ends that wait. The options of the first
/// member control the whole step, and its record gets the usage.
fn run_step(members: &[Member], signals: Option<Signals>, revoked: Option<Stop>) -> Result<Outcome, Failure> {
    let Member { args, job, .. } = &members[0];
    let seats = members
        .iter()
        .map(|own| record::wait_for_seat(&own.args, &own.job, &own.shape))
        .collect::<Result<Vec<_>, _>>()?;
    let signals = signals.map_or_else(Signals::catch, Ok)?;
    let step = Step::new(&Vec::from_iter(members.iter().zip(seats.iter().map(|seat| &seat.admitted))));
    let recorders = Vec::from_iter(seats.into_iter().map(Recorder::start));
    let outcome = step.and_then(|step| {
        if args.is_verbose {
            verbose::launch(args.voice, job, &step);
        }
        job.start_task_servers(step.hosts())?;
        attend::run(args, job, step, signals, revoked, &recorders[0])
    });
    recorders.into_iter().for_each(|recorder| recorder.finish(outcome.as_ref().ok()));
    outcome
}

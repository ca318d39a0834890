//! `srun`: starts a step, which is one copy of a command for each task. Outside a job it first gets an allocation.
//!
//! | module | job |
//! |---|---|
//! | `args`, `resources` | the options |
//! | `job` | finds the job and its hosts |
//! | `layout` | works out what the step needs of the job |
//! | `record` | waits for that, and notes the step's usage and end for the listings |
//! | `step` | what each host is to run |
//! | `hosts` | runs the tasks of this host directly, and the others through the streams that `qrsh -inherit` uses |
//! | `attend`, `output` | pass on input, signals and output, and work out the exit code |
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
mod output;
mod record;
mod resources;
mod step;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::allocation::{Allocation, End, Request, take};
use super::signals::{self, Signals};
use super::{USAGE_ERROR, VERSION, submit};
use crate::job::options::getopt::{self, Given};
use crate::job::options::slurm::OPTIONS;
use crate::{Failure, text_args};
use args::Args;
use attend::Outcome;
use job::Job;
use layout::Shape;
use record::Recorder;
use step::Step;

const HELP: &str = "\
usage: srun [options] command [arguments]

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
  -v, --verbose                 name the hosts of the step
  -Q, --quiet                   print only errors
  --help                        this text
";

/// Runs `srun` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    super::finish("srun", srun(args))
}

fn srun(args: Vec<OsString>) -> Result<(), Failure> {
    let (mut given, words) = getopt::parse(&[&args::known(OPTIONS)], text_args(args)?, true)
        .map_err(|text| Failure { text, code: USAGE_ERROR })?;
    if let Some(text) = given.iter().map(|(name, value)| (*name, value.as_str())).find_map(about_itself) {
        return Ok(writeln!(std::io::stdout(), "{}", text.trim_end())?);
    }
    if words.is_empty() {
        return Err(Failure::new("No command given to execute."));
    }
    submit::check_together(&given)?;
    ::steps::raise_file_limit();
    signals::survive_large_files()?;
    given = args::with_environment(given);
    let named = take(&mut given, "jobid");
    let status = match named.or_else(job::id_in_environment) {
        Some(id) => in_job(&id, given, words)?,
        None => in_new_job([submit::from_environment("SLURM"), given].concat(), words)?,
    };
    if status == 0 { Ok(()) } else { Err(Failure::silent(status)) }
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

fn in_job(id: &str, mut given: Vec<Given>, words: Vec<String>) -> Result<u8, Failure> {
    let mut args = Args::take(&mut given, words)?;
    args.take_for_existing_job(given)?;
    Ok(run_step(&args, &Job::find(id)?, None, None)?.worst.status())
}

fn in_new_job(mut given: Vec<Given>, words: Vec<String>) -> Result<u8, Failure> {
    let args = Args::take(&mut given, words)?;
    let name = args.program();
    let request =
        Request { voice: args.voice, name, words: &args.words, given: &given, patience: args.patience };
    let (allocation, signals) = Allocation::request(&request)?;
    let run = || {
        run_step(&args, &Job::of_allocation(&allocation)?, Some(signals), Some(allocation.is_revoked.clone()))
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

/// Waits for the step's resources, and runs it. Without `signals`, a signal ends that wait.
fn run_step(
    args: &Args,
    job: &Job,
    signals: Option<Signals>,
    is_revoked: Option<Arc<AtomicBool>>,
) -> Result<Outcome, Failure> {
    let shape = Shape::new(args, job)?;
    let seat = record::wait_for_seat(args, job, &shape)?;
    let signals = signals.map_or_else(Signals::catch, Ok)?;
    let step = Step::new(args, job, &shape, &seat.admitted);
    let recorder = Recorder::start(seat);
    let outcome = step.and_then(|step| {
        job.start_task_servers(step.hosts())?;
        attend::run(args, job, step, signals, is_revoked, &recorder)
    });
    recorder.finish(outcome.as_ref().ok());
    outcome
}

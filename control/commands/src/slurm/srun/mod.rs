//! `srun`: starts a step, which is one copy of a command for each task. Outside a job it first gets an allocation.
//!
//! | module | job |
//! |---|---|
//! | `args` | the options |
//! | `job` | finds the job and its hosts |
//! | `layout` | decides which host gets which tasks |
//! | `ledger` | numbers the steps, and keeps those that run at once on different CPUs |
//! | `step` | what each host is to run |
//! | `hosts` | runs the tasks of this host directly, and the others through the streams that `qrsh -inherit` uses |
//! | `attend`, `output` | pass on input, signals and output, and work out the exit code |
//!
//! 1. `srun` has no rights of its own. On any other host the job's task server starts the tasks, as the job's user and in the
//!    job's cgroup, and it accepts only that user's streams (`a_step_runs_only_for_the_owner_and_within_the_job`).
//! 2. The tasks end with `srun` (`signals_reach_the_tasks_on_every_host`).

mod args;
mod attend;
mod hosts;
mod job;
mod layout;
mod ledger;
mod output;
mod step;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use files::disk;
use files::watch::POLL;

use super::allocation::{Allocation, End, Request, take};
use super::signals::Signals;
use super::{USAGE_ERROR, VERSION, submit};
use crate::options::getopt::{self, Given};
use crate::options::slurm::OPTIONS;
use crate::{Failure, text_args};
use args::Args;
use job::Job;
use layout::Shape;
use ledger::Ledger;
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
  --gpus-per-task=N             the GPUs that a task sees
  -w, --nodelist=LIST           use these nodes
  -x, --exclude=LIST            do not use these
  -m, --distribution=block|cyclic   the order of the ranks
  --overlap                     do not wait for the CPUs that other steps of the job use
  -O, --overcommit              allow more tasks than the job has CPUs
  --jobid=ID                    run in this job of yours
  -D, --chdir=DIR               the working directory
  --export=ALL|NONE|NAME[=VALUE],...   the variables to pass on

Input and output
  -l, --label                   begin each line with the task's rank
  -u, --unbuffered              do not wait for whole lines
  -i, --input=all|none|RANK|PATH
  -o, --output=all|none|RANK|PATH     in a path: %j %J %s %t %n %N %A %a %x %u
  -e, --error=all|none|RANK|PATH
  --open-mode=append|truncate
  --pty                         give the first task a terminal

Control
  -t, --time=TIME               the time limit
  -K, --kill-on-bad-exit[=0|1]  end all tasks when one fails
  -W, --wait=SECONDS            end all tasks this long after the first has ended
  -I, --immediate[=SECONDS]     fail unless it starts at once, or in this time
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
    ha::stream::raise_file_limit();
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
        ("mpi", "list") => Some("MPI plugin types are...\n\tnone"),
        _ => None,
    }
}

fn in_job(id: &str, mut given: Vec<Given>, words: Vec<String>) -> Result<u8, Failure> {
    let mut args = Args::take(&mut given, words)?;
    args.take_for_existing_job(given)?;
    let job = Job::find(id)?;
    let shape = Shape::new(&args, &job)?;
    let (_ledger, number, counts) = reserve(&args, &job, &shape)?;
    let step = Step::new(&args, &job, number, shape.ranks(&counts))?;
    job.start_task_servers(step.hosts())?;
    Ok(attend::run(&args, &job, step, Signals::catch()?, None)?.worst.status())
}

fn in_new_job(mut given: Vec<Given>, words: Vec<String>) -> Result<u8, Failure> {
    let args = Args::take(&mut given, words)?;
    let name = args.words[0].rsplit('/').next().unwrap_or_default();
    let request =
        Request { voice: args.voice, name, words: &args.words, given: &given, patience: args.patience };
    let (allocation, signals) = Allocation::request(&request)?;
    let run = || {
        let job = Job::of_allocation(&allocation)?;
        let shape = Shape::new(&args, &job)?;
        let (_, number, counts) = reserve(&args, &job, &shape)?;
        let step = Step::new(&args, &job, number, shape.ranks(&counts))?;
        attend::run(&args, &job, step, signals, Some(allocation.is_revoked.clone()))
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

/// Waits until the job has CPUs for the step. Returns the ledger that holds them, the step's number, and its tasks on each host.
fn reserve(args: &Args, job: &Job, shape: &Shape) -> Result<(Option<Ledger>, u32, Vec<u32>), Failure> {
    let cpus: Vec<u32> = job.hosts.iter().map(|(_, cpus)| *cpus).collect();
    let when_idle =
        shape.place(&cpus).ok_or_else(|| job.refusal("More processors requested than permitted"))?;
    // The job may have removed its `TMPDIR`.
    let ledger = job.ledger.as_ref().map(|path| disk::optional(Ledger::open(path))).transpose()?.flatten();
    let Some(ledger) = ledger else { return Ok((None, job.first_step, when_idle)) };
    // A task that starts a step would wait for its own CPUs.
    if args.overlaps || shape.overcommits || job.is_in_step {
        let number = ledger.next_number()?;
        return Ok((Some(ledger), number, when_idle));
    }
    let (begun, mut pause, mut has_waited) = (Instant::now(), Duration::from_millis(10), false);
    loop {
        if let Some(counts) = ledger.take(&cpus, shape)? {
            if has_waited {
                args.voice.info(&format!("Step created for job {}", job.id));
            }
            let number = ledger.next_number()?;
            return Ok((Some(ledger), number, counts));
        }
        if args.patience.is_some_and(|patience| begun.elapsed() >= patience) {
            return Err(job.refusal("Requested nodes are busy"));
        }
        if !std::mem::replace(&mut has_waited, true) {
            args.voice.info(&format!(
                "Job {} step creation temporarily disabled, retrying (Requested nodes are busy)",
                job.id
            ));
        }
        std::thread::sleep(pause);
        pause = POLL.min(pause * 2);
    }
}

//! Submits the same job through each interface.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};

use anyhow::{Context, Result, bail};
use serde::Serialize;

use super::SLOTS;
use super::column::{Column, Interface};
use crate::measure::{output_of, seconds_of};
use crate::scheduler::made_up::user_command;
use crate::scheduler::{Options, Role};

/// The place of the Python environment on the made-up host.
const PYTHON: &str = "/run/python";
const DRIVER: &str = "/run/driver.py";

/// What a user asks for. `driver.py` has the same fields.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Job {
    /// A file in the working directory.
    pub script: &'static str,
    /// The tasks of an array.
    pub tasks: Option<usize>,
    /// So many copies of the job run before it, each after the one before.
    pub predecessors: usize,
    /// A directory in which each task gets its own output file. Without one, the output goes to `/dev/null`.
    pub outputs: Option<&'static str>,
    pub memory_mib: Option<u64>,
    /// Whether the client waits for the end, and fails unless each task has succeeded.
    pub waits: bool,
}

impl Job {
    pub fn of(script: &'static str) -> Job {
        Job { script, ..Job::default() }
    }
}

pub trait Client: Send {
    /// Submits a job, and returns the seconds until the user can go on.
    fn submit(&mut self, job: Job) -> Result<f64>;
}

pub fn connect(column: Column) -> Result<Box<dyn Client>> {
    Ok(match column.interface() {
        Interface::Slurm => Box::new(Commands { column, line: sbatch }),
        Interface::GridEngine => Box::new(Commands { column, line: qsub }),
        Interface::Drmaa => Box::new(Driver::start("drmaa")?),
        Interface::Hyperqueue => Box::new(Driver::start("hyperqueue")?),
        Interface::Xargs => Box::new(Xargs),
    })
}

/// `sbatch` or `qsub`.
struct Commands {
    column: Column,
    /// The command with its options, for a job that may run after another.
    line: fn(Job, Option<&str>) -> Vec<String>,
}

fn sbatch(job: Job, after: Option<&str>) -> Vec<String> {
    let output = job.outputs.map_or("/dev/null".to_owned(), |dir| format!("{dir}/%a"));
    let mut line = vec![format!("sbatch --parsable --output={output}")];
    line.extend(job.tasks.map(|tasks| format!("--array=1-{tasks}")));
    line.extend(job.memory_mib.map(|mib| format!("--mem={mib}M")));
    line.extend(after.map(|id| format!("--dependency=afterok:{id}")));
    line.extend(job.waits.then(|| "--wait".to_owned()));
    line
}

fn qsub(job: Job, after: Option<&str>) -> Vec<String> {
    let mut line = vec![format!("qsub -terse -cwd -j y -o {}", job.outputs.unwrap_or("/dev/null"))];
    line.extend(job.tasks.map(|tasks| format!("-t 1-{tasks}")));
    line.extend(job.memory_mib.map(|mib| format!("-l h_vmem={mib}M")));
    line.extend(after.map(|id| format!("-hold_jid {id}")));
    line.extend(job.waits.then(|| "-sync y".to_owned()));
    line
}

impl Client for Commands {
    fn submit(&mut self, job: Job) -> Result<f64> {
        let run = |job: Job, after: Option<&str>| {
            let line = (self.line)(job, after).join(" ");
            output_of(&mut user_command(&format!("{line} {} {}", self.column.placement(), job.script))?)
        };
        seconds_of(|| {
            let mut after = None;
            for _ in 0..job.predecessors {
                after = Some(run(Job { waits: false, ..job }, after.as_deref())?);
            }
            run(job, after.as_deref())
        })
    }
}

/// The cost of the job's own processes, without a scheduler.
struct Xargs;

impl Client for Xargs {
    fn submit(&mut self, job: Job) -> Result<f64> {
        let task = match job.outputs {
            Some(dir) => format!("sh -c '. ./{} >{dir}/$0 2>&1'", job.script),
            None => format!("./{} >/dev/null", job.script),
        };
        let line = format!("seq {} | xargs -P {SLOTS} -n 1 {task}", job.tasks.unwrap_or(1));
        seconds_of(|| output_of(user_command("sh -c")?.arg(line)))
    }
}

/// Brings `driver.py` and its environment into the user's reach. It needs root.
pub fn share_python(options: &Options) -> Result<()> {
    let environment = options.python.as_ref().context("DRMAA and HyperQueue need --python")?;
    output_of(Command::new("mount").args(["--bind", "--mkdir"]).arg(environment).arg(PYTHON))?;
    Ok(std::fs::write(DRIVER, include_str!("driver.py"))?)
}

/// A process of `driver.py`.
pub struct Driver {
    process: Role,
    answers: BufReader<ChildStdout>,
}

impl Driver {
    /// Returns when the process is ready. `role` is its arguments.
    pub fn start(role: &str) -> Result<Driver> {
        let mut command = user_command(&format!("{PYTHON}/bin/python3 -I -B {DRIVER} {role}"))?;
        command.env("TQDM_DISABLE", "1").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Role(command.spawn()?);
        let answers = BufReader::new(process.0.stdout.take().context("no output")?);
        let mut driver = Driver { process, answers };
        driver.answer().map(|_| driver)
    }

    fn answer(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.answers.read_line(&mut line)? == 0 {
            bail!("driver.py has ended with {}", self.process.0.wait()?);
        }
        Ok(line)
    }
}

impl Client for Driver {
    fn submit(&mut self, job: Job) -> Result<f64> {
        let request = serde_json::to_string(&job)? + "\n";
        self.process.0.stdin.as_mut().context("no input")?.write_all(request.as_bytes())?;
        Ok(self.answer()?.trim().parse()?)
    }
}

//! Starts the processes of a step's tasks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal};
use rustix::thread::CpuSet;

use super::{Services, own_pid};
use crate::process::{self, Process, Setup, signal};
use crate::tie::Tie;
use ha::stream::{Frame, Start, Step, Task};

/// The working directory on a host that lacks the client's, as in Slurm.
const FALLBACK_DIRECTORY: &str = "/tmp";

/// A task's standard input, output and error.
type Opened = Result<[Option<File>; 3], Fault>;

/// Why a task has not started.
#[derive(Clone)]
pub(super) struct Fault {
    text: String,
    code: i32,
}

impl Fault {
    pub fn new(text: String) -> Fault {
        Fault { text, code: 1 }
    }

    pub fn frames(self) -> [Frame; 2] {
        [Frame::Errors(format!("srun: error: {}\n", self.text).into_bytes()), Frame::Exit(self.code)]
    }
}

/// A task that runs.
pub(super) struct Launched {
    pub process: Process,
    pub tie: Tie,
}

fn cpu_set(cpus: &[u32]) -> Option<CpuSet> {
    let mut set = CpuSet::new();
    cpus.iter().map(|cpu| *cpu as usize).filter(|cpu| *cpu < CpuSet::MAX_CPU).for_each(|cpu| set.set(cpu));
    (!cpus.is_empty()).then_some(set)
}

/// Starts each task. All files are opened first, because tasks may share one that is emptied.
pub(super) fn start_all(
    start: &Start,
    step: &Step,
    services: &Services,
    report: impl Fn(u32, Frame) -> bool,
) -> Vec<Result<Launched, Fault>> {
    let mut directory = start.directory.as_deref().unwrap_or(FALLBACK_DIRECTORY);
    if let (false, Some(first)) = (Path::new(directory).is_dir(), step.tasks.first()) {
        let text =
            format!("srun: error: couldn't chdir to `{directory}': going to {FALLBACK_DIRECTORY} instead\n");
        report(first.rank, Frame::Errors(text.into_bytes()));
        directory = FALLBACK_DIRECTORY;
    }
    let opened: Vec<_> = step.tasks.iter().map(|task| open_files(task, step)).collect();
    let launch = |(task, files): (&Task, Opened)| {
        if !task.notice.is_empty() {
            report(task.rank, Frame::Errors(task.notice.clone().into_bytes()));
        }
        let (program, args) = start
            .words
            .split_first()
            .or(task.words.split_first())
            .ok_or_else(|| Fault::new("there is no command".into()))?;
        let mut command = Command::new(locate(program, directory, &start.environment));
        command.args(args).current_dir(directory).env_clear().envs(&start.environment).env("PWD", directory);
        command.envs(&step.variables).envs(&task.variables);
        services.display.iter().for_each(|display| display.prepare(&mut command));
        let prepared = services.mpi.as_ref().map(|server| server.prepare(task.rank, &mut command));
        let descriptor = prepared.transpose().map_err(|error| Fault::new(error.to_string()))?.flatten();
        let setup = Setup {
            terminal: start.terminal.filter(|_| task.rank == 0),
            files: files?,
            umask: Some(step.umask),
            is_tied: true,
            cgroups: services.cgroup.as_ref().map(|cgroup| cgroup.members.clone()).unwrap_or_default(),
            cpus: cpu_set(&task.cpus),
            descriptor,
        };
        let untied = |error| Fault::new(format!("can't tie the task to its step: {error}"));
        let tie = Tie::new().map_err(untied)?;
        // Slurm's exit code is the number of the error.
        let mut process = own_pid::announcing(&command, "SLURM_TASK_PID")
            .and_then(|command| process::spawn(command, setup))
            .map_err(|error| Fault {
                code: error.raw_os_error().unwrap_or(1),
                text: format!("execve(): {program}: {error}"),
            })?;
        let group = Pid::from_child(&process.child);
        if let Err(error) = tie.bind(group) {
            signal(group, Signal::KILL);
            let _was_killed = process.child.wait();
            return Err(untied(error));
        }
        Ok(Launched { process, tie })
    };
    step.tasks.iter().zip(opened).map(launch).collect()
}

/// Slurm also finds a program in the working directory.
fn locate(program: &str, directory: &str, environment: &BTreeMap<String, String>) -> String {
    let is_in = |dir: &str| Path::new(dir).join(program).is_file();
    let is_on_path = || environment.get("PATH").is_some_and(|path| path.split(':').any(is_in));
    if !program.contains('/') && is_in(directory) && !is_on_path() {
        format!("./{program}")
    } else {
        program.to_owned()
    }
}

/// Opens a file for the output of tasks. Several writers never overwrite each other.
///
/// # Errors
/// The file cannot be opened or emptied.
pub fn open_output(path: &str, appends: bool, umask: u32) -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(0o666 & !umask).open(path)?;
    if !appends && file.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
        file.set_len(0)?;
    }
    Ok(file)
}

fn open_files(task: &Task, step: &Step) -> Opened {
    let open = |index: usize| {
        let Some(path) = &task.files[index] else { return Ok(None) };
        let file = if index == 0 { File::open(path) } else { open_output(path, step.appends, step.umask) };
        file.map(Some).map_err(|error| Fault::new(format!("can't open {path}: {error}")))
    };
    Ok([open(0)?, open(1)?, open(2)?])
}

//! The tasks of one step on one host. `srun` runs those of its own host with this module, and a [relay](super::relay) those
//! of any other.
//!
//! 1. Each task's last frame is its end, also if it could not start (`each_task_has_its_variables_its_files_and_one_end`).
//! 2. A signal does not wait for input or output (`a_signal_overtakes_input_that_a_task_does_not_read`).
//! 3. The tasks' process groups are killed when the last task has ended, and when the client is gone
//!    (`nothing_outlives_the_step`). If this process is killed, a `Tie` kills them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};

use files::Error;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions};

use super::process::{self, END_OF_INPUT, Output, Process, Setup, signal};
use super::tie::Tie;
use super::{Frame, Start, Step, Task};

/// Lists the GPUs that a process may use.
const GPUS: &str = "CUDA_VISIBLE_DEVICES";
/// The working directory on a host that lacks the client's, as in Slurm.
const FALLBACK_DIRECTORY: &str = "/tmp";

/// A piece of input. It is acknowledged when the last task has got it.
struct Input {
    data: Vec<u8>,
    reports: SyncSender<Frame>,
}

impl Drop for Input {
    fn drop(&mut self) {
        let _client_is_gone = self.reports.send(Frame::InputTaken);
    }
}

/// A task's standard input, output and error.
type Opened = Result<[Option<File>; 3], Fault>;

/// Why a task has not started.
struct Fault {
    text: String,
    code: i32,
}

impl Fault {
    fn new(text: String) -> Fault {
        Fault { text, code: 1 }
    }

    fn frames(self) -> [Frame; 2] {
        [Frame::Errors(format!("srun: error: {}\n", self.text).into_bytes()), Frame::Exit(self.code)]
    }
}

/// Starts the tasks, carries out the client's `orders` until those end, and sends the tasks' frames to `reports`.
///
/// `start` has the whole environment. The tasks die with the calling thread.
pub fn run(start: &Start, orders: Receiver<Frame>, reports: &SyncSender<Frame>) {
    let Some(step) = &start.step else { return };
    process::raise_file_limit();
    let report = |rank: u32, frame: Frame| reports.send(Frame::Of(rank, Box::new(frame))).is_ok();
    let (mut children, mut outputs, mut inputs, mut terminal) = (Vec::new(), Vec::new(), Vec::new(), None);
    let mut ties = Vec::new();
    for (task, started) in step.tasks.iter().zip(start_all(start, step, report)) {
        match started {
            Ok((process, tie)) => {
                ties.push(tie);
                let has_terminal = start.terminal.is_some() && task.rank == 0;
                if has_terminal {
                    terminal = process.input.as_ref().and_then(|input| input.try_clone().ok());
                }
                inputs.extend(process.input.map(|input| feed(input, has_terminal)));
                outputs.push((task.rank, Pid::from_child(&process.child), process.outputs));
                children.push(process.child);
            }
            Err(fault) => fault.frames().into_iter().for_each(|frame| _ = report(task.rank, frame)),
        }
    }
    // No task is collected before the end, so no other process can get one of these numbers.
    let groups: Vec<Pid> = children.iter().map(Pid::from_child).collect();
    let signal_all = |number: Signal| groups.iter().for_each(|group| signal(*group, number));
    let running = &AtomicUsize::new(groups.len());
    std::thread::scope(|scope| {
        for (rank, pid, outputs) in outputs {
            scope.spawn(move || {
                let end = follow(pid, outputs, |frame| report(rank, frame));
                if running.fetch_sub(1, Ordering::SeqCst) == 1 {
                    signal_all(Signal::KILL);
                }
                report(rank, end);
            });
        }
        for order in orders {
            match (order, &terminal) {
                (Frame::Input(data), _) => {
                    // This thread keeps no copy, because dropping the last one can block.
                    let copies =
                        std::iter::repeat_n(Arc::new(Input { data, reports: reports.clone() }), inputs.len());
                    inputs.iter().zip(copies).for_each(|(input, copy)| _ = input.send(copy));
                }
                (Frame::InputEnd, _) => inputs.clear(),
                // This fails only if the task has closed its terminal.
                (Frame::Resize(size), Some(terminal)) => _ = size.set(terminal),
                (Frame::Signal(number), _) => Signal::from_named_raw(number).into_iter().for_each(signal_all),
                _ => {}
            }
        }
        signal_all(Signal::KILL);
    });
    children.iter_mut().for_each(|child| _ = child.wait());
}

/// Starts each task. All files are opened first, because tasks may share one that is emptied.
fn start_all(
    start: &Start,
    step: &Step,
    report: impl Fn(u32, Frame) -> bool,
) -> Vec<Result<(Process, Tie), Fault>> {
    let mut directory = start.directory.as_deref().unwrap_or(FALLBACK_DIRECTORY);
    if let (false, Some(first)) = (Path::new(directory).is_dir(), step.tasks.first()) {
        let text =
            format!("srun: error: couldn't chdir to `{directory}': going to {FALLBACK_DIRECTORY} instead\n");
        report(first.rank, Frame::Errors(text.into_bytes()));
        directory = FALLBACK_DIRECTORY;
    }
    let opened: Vec<_> = step.tasks.iter().map(|task| open_files(task, step)).collect();
    let launch = |(place, (task, files)): (usize, (&Task, Opened))| {
        let (program, args) =
            start.words.split_first().ok_or_else(|| Fault::new("there is no command".into()))?;
        let mut command = Command::new(locate(program, directory, &start.environment));
        command.args(args).current_dir(directory).env_clear().envs(&start.environment).env("PWD", directory);
        command.envs(&step.variables).envs(&task.variables);
        if let Some((count, all)) = step.gpus_per_task.zip(start.environment.get(GPUS)) {
            let own: Vec<&str> = all.split(',').skip(place * count as usize).take(count as usize).collect();
            if own.len() < count as usize {
                return Err(Fault::new(format!("the job has too few GPUs for --gpus-per-task={count}")));
            }
            command.env(GPUS, own.join(","));
        }
        let terminal = start.terminal.filter(|_| task.rank == 0);
        let setup = Setup { terminal, files: files?, umask: Some(step.umask), is_tied: true };
        let untied = |error| Fault::new(format!("can't tie the task to its step: {error}"));
        let tie = Tie::new().map_err(untied)?;
        // Slurm's exit code is the number of the error.
        let mut process = process::spawn(command, setup).map_err(|error| Fault {
            code: error.raw_os_error().unwrap_or(1),
            text: format!("execve(): {program}: {error}"),
        })?;
        let group = Pid::from_child(&process.child);
        if let Err(error) = tie.bind(group) {
            signal(group, Signal::KILL);
            let _was_killed = process.child.wait();
            return Err(untied(error));
        }
        Ok((process, tie))
    };
    step.tasks.iter().zip(opened).enumerate().map(launch).collect()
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

/// Writes a task's input on a thread of its own, until the returned sender is dropped.
fn feed(mut file: File, has_terminal: bool) -> mpsc::Sender<Arc<Input>> {
    let (sender, inputs) = mpsc::channel::<Arc<Input>>();
    std::thread::spawn(move || {
        // A task that has closed its input gets no more.
        inputs.iter().for_each(|input| _ = file.write_all(&input.data));
        if has_terminal {
            let _task_is_over = file.write_all(&[END_OF_INPUT]);
        }
    });
    sender
}

/// Reports a task's output, and returns the frame of its end. A task whose output cannot be passed on is killed.
fn follow(task: Pid, outputs: Vec<Output>, report: impl Fn(Frame) -> bool) -> Frame {
    let send = |frame: Option<Frame>| match frame.is_none_or(&report) {
        true => Ok(()),
        false => Err(Error::Config("the client has disconnected".into())),
    };
    if let Err(error) = process::pass_output(task, outputs, send) {
        report(Frame::Errors(format!("srun: error: {error}\n").into_bytes()));
        signal(task, Signal::KILL);
    }
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    match rustix::io::retry_on_intr(|| rustix::process::waitid(WaitId::Pid(task), options)) {
        Ok(Some(end)) => {
            end.terminating_signal().map_or(Frame::Exit(end.exit_status().unwrap_or(1)), Frame::Killed)
        }
        _ => {
            report(Frame::Errors(b"srun: error: the task's exit status is unknown\n".to_vec()));
            Frame::Exit(1)
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Starts a script with a task for each entry of `files`. `R` is its rank.
    fn launch(
        dir: &Path,
        script: &str,
        files: &[[Option<String>; 3]],
    ) -> (mpsc::Sender<Frame>, Receiver<Frame>) {
        let task = |(rank, files): (u32, &[Option<String>; 3])| Task {
            rank,
            variables: [("R".to_owned(), rank.to_string())].into(),
            files: files.clone(),
        };
        let tasks = (0..).zip(files).map(task).collect();
        let start = Start {
            words: ["sh", "-c", script].map(str::to_owned).into(),
            environment: [("PATH", "/usr/bin:/bin"), (GPUS, "4,5,6")]
                .map(|(a, b)| (a.to_owned(), b.to_owned()))
                .into(),
            directory: dir.to_str().map(str::to_owned),
            step: Some(Step { umask: 0o027, gpus_per_task: Some(1), tasks, ..Step::default() }),
            ..Start::default()
        };
        let ((order, orders), (report, reports)) = (mpsc::channel(), mpsc::sync_channel(100));
        std::thread::spawn(move || run(&start, orders, &report));
        (order, reports)
    }

    /// The output and the end of each task.
    fn collect(reports: &Receiver<Frame>, count: usize) -> Vec<(String, Frame)> {
        let (mut all, mut ended) = (vec![(String::new(), Frame::Started); count], 0);
        while ended < count {
            let Frame::Of(rank, frame) = reports.recv().unwrap() else { continue };
            let (text, end) = &mut all[rank as usize];
            match *frame {
                Frame::Output(data) | Frame::Errors(data) => text.push_str(&String::from_utf8(data).unwrap()),
                frame => (*end, ended) = (frame, ended + 1),
            }
        }
        all
    }

    #[test]
    fn each_task_has_its_variables_its_files_and_one_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_str().map(str::to_owned);
        std::fs::write(dir.path().join("out"), "old").unwrap();
        let files = [[None, None, None], [None, path("out"), None], [path("missing"), None, None]];
        let (order, reports) =
            launch(dir.path(), "echo $R $CUDA_VISIBLE_DEVICES $(umask) $(cat); exit $R", &files);
        [Frame::Input(b"in".to_vec()), Frame::InputEnd]
            .into_iter()
            .for_each(|frame| order.send(frame).unwrap());
        let all = collect(&reports, 3);
        assert_eq!(all[..2], [("0 4 0027 in\n".to_owned(), Frame::Exit(0)), (String::new(), Frame::Exit(1))]);
        assert!(all[2].0.contains("can't open") && all[2].1 == Frame::Exit(1), "{all:?}");
        assert_eq!(std::fs::read_to_string(dir.path().join("out")).unwrap(), "1 5 0027 in\n");
    }

    #[test]
    fn a_signal_overtakes_input_that_a_task_does_not_read() {
        let (order, reports) = launch(Path::new("/"), "exec sleep 600", &[Default::default()]);
        order.send(Frame::Input(vec![0; 1 << 21])).unwrap();
        order.send(Frame::Signal(Signal::USR1.as_raw())).unwrap();
        assert_eq!(collect(&reports, 1)[0].1, Frame::Killed(Signal::USR1.as_raw()));
    }

    #[test]
    fn nothing_outlives_the_step() {
        for (rest, stays) in [("", true), ("wait", false)] {
            let dir = tempfile::tempdir().unwrap();
            let script = format!("exec 3>lock; flock 3; sleep 600 & echo up; {rest}");
            let (order, reports) = launch(dir.path(), &script, &[Default::default()]);
            reports.recv().unwrap();
            let _client = stays.then_some(order);
            // The lock is free once `sleep` is dead.
            File::open(dir.path().join("lock")).unwrap().lock().unwrap();
            assert_eq!(collect(&reports, 1)[0].1, if stays { Frame::Exit(0) } else { Frame::Killed(9) });
        }
    }
}

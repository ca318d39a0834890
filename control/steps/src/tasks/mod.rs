//! The tasks of one step on one host. `srun` runs those of its own host with this module, and a [relay](super::relay) those
//! of any other.
//!
//! 1. Each task's last frame is its end, also if it could not start (`each_task_has_its_variables_its_files_and_one_end`).
//! 2. A signal does not wait for input or output (`a_signal_overtakes_input_that_a_task_does_not_read`).
//! 3. The tasks' process groups and the step's cgroup are killed when the last task has ended, and when the client is gone
//!    (`nothing_outlives_the_step`). If this process is killed, a `Tie` kills the groups, and the shepherd the cgroup.

pub mod cgroup;
mod input;
mod launch;
mod meter;
#[allow(unsafe_code)]
mod own_pid;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;

use files::Error;
use rustix::process::{Pid, Signal};

pub use cgroup::CGROUPS_VARIABLE;
pub use input::INPUT_WINDOW;
pub use launch::open_output;

use super::process::{self, Output, signal};
use super::x11::Display;
use cgroup::StepCgroup;
use ha::stream::{Frame, Start, Step};
use input::Feeder;
use launch::{Fault, Launched};
use meter::Meter;

/// What the tasks of a step share on a host.
#[derive(Default)]
struct Services {
    cgroup: Option<StepCgroup>,
    mpi: Option<pmi::Server>,
    display: Option<Display>,
}

impl Services {
    fn start(
        start: &Start,
        step: &Step,
        tmpdir: &Path,
        reports: &SyncSender<Frame>,
    ) -> Result<Services, Fault> {
        let serve = |plan: &pmi::Plan| {
            let reports = reports.clone();
            pmi::Server::start(plan.clone(), tmpdir, move |message| _ = reports.send(Frame::Mpi(message)))
        };
        let mpi = step.mpi.as_deref().map(serve).transpose();
        let display = step.forwards_x11.then(|| Display::open(tmpdir, reports.clone())).transpose();
        let number = step.variables.get("SLURM_STEP_ID").and_then(|number| number.parse().ok()).unwrap_or(0);
        // A container can hide the cgroups. The meter enforces the limit then.
        let make = |parents: &String| {
            let made =
                StepCgroup::make(&Vec::from_iter(std::env::split_paths(parents)), number, step.memory_bytes);
            made.inspect_err(|error| tracing::debug!(%error, "the step has no cgroup")).ok()
        };
        Ok(Services {
            mpi: mpi.map_err(|error| Fault::new(format!("can't serve MPI programs: {error}")))?,
            display: display.map_err(|error| Fault::new(format!("can't forward X11: {error}")))?,
            cgroup: start.environment.get(CGROUPS_VARIABLE).and_then(make),
        })
    }
}

/// A task whose output is to be passed on.
struct Running {
    rank: u32,
    pid: Pid,
    outputs: Vec<Output>,
}

/// Starts the tasks, carries out the client's `orders` until those end, and sends the tasks' frames to `reports`.
///
/// `start` has the whole environment. The tasks die with the calling thread.
pub fn run(start: &Start, orders: impl IntoIterator<Item = Frame>, reports: &SyncSender<Frame>) {
    let Some(step) = &start.step else { return };
    process::raise_file_limit();
    let report = |rank: u32, frame: Frame| reports.send(Frame::Of(rank, Box::new(frame))).is_ok();
    let tmpdir = start.environment.get("TMPDIR").map(PathBuf::from).filter(|dir| dir.is_dir());
    let tmpdir = tmpdir.unwrap_or_else(|| "/tmp".into());
    let (services, started) = match Services::start(start, step, &tmpdir, reports) {
        Ok(services) => {
            let started = launch::start_all(start, step, &services, report);
            (services, started)
        }
        Err(fault) => (Services::default(), step.tasks.iter().map(|_| Err(fault.clone())).collect()),
    };
    let tell_mpi = |rank: u32| services.mpi.iter().for_each(|server| server.task_ended(rank));
    let mut feeder = Feeder::new(tmpdir, reports.clone());
    let mut terminal = None;
    let mut tasks = Vec::new();
    let mut children = Vec::new();
    let mut ties = Vec::new();
    if step.reports_usage && started.iter().all(Result::is_err) {
        let _client_is_gone = reports.send(Frame::Usage(ha::stream::Usage::default()));
    }
    for (task, started) in step.tasks.iter().zip(started) {
        match started {
            Ok(Launched { process, tie }) => {
                let has_terminal = start.terminal.is_some() && task.rank == 0;
                if has_terminal {
                    terminal = process.input.as_ref().and_then(|input| input.try_clone().ok());
                }
                process.input.into_iter().for_each(|input| feeder.add(input, has_terminal));
                tasks.push(Running {
                    rank: task.rank,
                    pid: Pid::from_child(&process.child),
                    outputs: process.outputs,
                });
                children.push(process.child);
                ties.push(tie);
            }
            Err(fault) => {
                tell_mpi(task.rank);
                fault.frames().into_iter().for_each(|frame| _ = report(task.rank, frame));
            }
        }
    }
    // No task is collected before the end, so no other process can get one of these numbers.
    let groups: Vec<Pid> = tasks.iter().map(|task| task.pid).collect();
    let signal_all = |number: Signal| groups.iter().for_each(|group| signal(*group, number));
    let running = &AtomicUsize::new(groups.len());
    let meter = &Meter::start(step, &tasks, services.cgroup.as_ref(), reports);
    let cgroup = services.cgroup.as_ref();
    std::thread::scope(|scope| {
        for Running { rank, pid, outputs } in tasks {
            let finish = move || {
                let end = meter.wait_for(rank, pid).unwrap_or_else(|error| {
                    report(rank, error_line(&format!("the task's exit status is unknown: {error}")));
                    Frame::Exit(1)
                });
                tell_mpi(rank);
                if running.fetch_sub(1, Ordering::SeqCst) == 1 {
                    signal_all(Signal::KILL);
                    meter.report_last();
                    if let Some(Err(error)) = cgroup.map(StepCgroup::remove) {
                        report(
                            rank,
                            error_line(&format!("processes of the step have not ended yet: {error}")),
                        );
                    }
                }
                report(rank, end);
            };
            let follower = std::thread::Builder::new().spawn_scoped(scope, move || {
                pass_output(pid, outputs, |frame| report(rank, frame));
                finish();
            });
            if let Err(error) = follower {
                report(rank, error_line(&format!("can't start a thread for the task: {error}")));
                signal(pid, Signal::KILL);
                finish();
            }
        }
        for order in orders {
            match (order, &terminal) {
                (Frame::Input(data), _) => feeder.pass(data),
                (Frame::InputEnd, _) => feeder.end(),
                // This fails only if the task has closed its terminal.
                (Frame::Resize(size), Some(terminal)) => _ = size.set(terminal),
                (Frame::Signal(number), _) => Signal::from_named_raw(number).into_iter().for_each(signal_all),
                (Frame::Mpi(message), _) => {
                    if let Some(server) = &services.mpi {
                        server.receive(message);
                    }
                }
                (Frame::X11(number, data), _) => {
                    if let Some(display) = &services.display {
                        display.receive(number, data);
                    }
                }
                _ => {}
            }
        }
        signal_all(Signal::KILL);
    });
    children.iter_mut().for_each(|child| _ = child.wait());
}

fn error_line(text: &str) -> Frame {
    Frame::Errors(format!("srun: error: {text}\n").into_bytes())
}

/// Reports a task's output until its end. A task whose output cannot be passed on is killed.
fn pass_output(task: Pid, outputs: Vec<Output>, report: impl Fn(Frame) -> bool) {
    let send = |frame: Option<Frame>| match frame.is_none_or(&report) {
        true => Ok(()),
        false => Err(Error::Config("the client has disconnected".into())),
    };
    if let Err(error) = process::pass_output(task, outputs, send) {
        report(error_line(&error.to_string()));
        signal(task, Signal::KILL);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::sync::mpsc::{self, Receiver};

    use super::*;
    use ha::stream::Task;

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
            ..Task::default()
        };
        let tasks = (0..).zip(files).map(task).collect();
        let start = Start {
            words: ["sh", "-c", script].map(str::to_owned).into(),
            environment: [("PATH".to_owned(), "/usr/bin:/bin".to_owned())].into(),
            directory: dir.to_str().map(str::to_owned),
            step: Some(Step { umask: 0o027, reports_usage: true, tasks, ..Step::default() }),
            ..Start::default()
        };
        let ((order, orders), (report, reports)) = (mpsc::channel(), mpsc::sync_channel(100));
        std::thread::spawn(move || run(&start, orders, &report));
        (order, reports)
    }

    /// The output and the end of each task.
    fn collect(reports: &Receiver<Frame>, count: usize) -> Vec<(String, Frame)> {
        let mut all = vec![(String::new(), Frame::Started); count];
        let mut ended = 0;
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
        let (order, reports) = launch(dir.path(), "echo $R $(umask) $(cat); exit $R", &files);
        [Frame::Input(b"in".to_vec()), Frame::InputEnd]
            .into_iter()
            .for_each(|frame| order.send(frame).unwrap());
        let all = collect(&reports, 3);
        assert_eq!(all[..2], [("0 0027 in\n".to_owned(), Frame::Exit(0)), (String::new(), Frame::Exit(1))]);
        assert!(all[2].0.contains("can't open") && all[2].1 == Frame::Exit(1), "{all:?}");
        assert_eq!(std::fs::read_to_string(dir.path().join("out")).unwrap(), "1 0027 in\n");
    }

    #[test]
    fn a_signal_overtakes_input_that_a_task_does_not_read() {
        let (order, reports) = launch(Path::new("/"), "exec sleep 600", &[Default::default()]);
        order.send(Frame::Input(vec![0; 1 << 21])).unwrap();
        order.send(Frame::Signal(Signal::USR1.as_raw())).unwrap();
        assert_eq!(collect(&reports, 1)[0].1, Frame::Killed(Signal::USR1.as_raw()));
    }

    #[test]
    fn a_task_that_reads_late_gets_all_input_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let script = "[ $R = 1 ] && until [ -e read ]; do sleep 0.02; done; uniq | xargs; touch read";
        let (order, reports) = launch(dir.path(), script, &[Default::default(), Default::default()]);
        (10..50)
            .for_each(|piece| order.send(Frame::Input(format!("{piece}\n").repeat(20_000).into())).unwrap());
        order.send(Frame::InputEnd).unwrap();
        let expected = Vec::from_iter((10..50).map(|piece| piece.to_string())).join(" ") + "\n";
        assert_eq!(collect(&reports, 2), vec![(expected, Frame::Exit(0)); 2]);
    }

    #[test]
    fn the_usage_comes_before_the_last_end() {
        let script =
            "exec perl -e '$x = 1 x 3e7; 1 until (times)[0] > 0.05; select undef, undef, undef, 0.3'";
        let (_order, reports) = launch(Path::new("/"), script, &[Default::default()]);
        let last = reports.iter().take_while(|frame| !matches!(frame, Frame::Of(..))).last();
        let Some(Frame::Usage(usage)) = last else { panic!("{last:?}") };
        assert!(usage.user_ms > 0 && usage.max_rss_bytes >= 30_000_000, "{usage:?}");
    }

    #[test]
    fn nothing_outlives_the_step() {
        for (rest, stays) in [("", true), ("wait", false)] {
            let dir = tempfile::tempdir().unwrap();
            let script = format!("exec 3>lock; flock 3; sleep 600 & echo up; {rest}");
            let (order, reports) = launch(dir.path(), &script, &[Default::default()]);
            reports.iter().find(|frame| matches!(frame, Frame::Of(..))).unwrap();
            let _client = stays.then_some(order);
            // The lock is free once `sleep` is dead.
            File::open(dir.path().join("lock")).unwrap().lock().unwrap();
            assert_eq!(collect(&reports, 1)[0].1, if stays { Frame::Exit(0) } else { Frame::Killed(9) });
        }
    }
}

//! Stays with a step until its tasks have ended. Input, signals and the deadline have threads of their own, so none waits for
//! output.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use files::Stop;
use files::watch::POLL;
use ha::stream::terminal::{Raw, Size};
use ha::stream::{CHUNK_BYTES, Frame, Usage};
use nix::sys::signal::Signal;
use plan::slurm::State;
use plan::{Ranges, TaskRange};
use pmi::{Action, Hub};
use queue::steps::StepUsage;
use steps::read_burst;

use super::args::Args;
use super::deadline::Deadline;
use super::hosts::{self, BACKLOG, Context, Event, Link};
use super::job::Job;
use super::output::Output;
use super::record::Recorder;
use super::step::{Route, Step};
use crate::Failure;
use crate::slurm::allocation::End;
use crate::slurm::signals::{ENDING, Signals};

/// The failures of tasks that end within this time share a line.
const TICK: Duration = Duration::from_millis(200);
/// A task whose end is unknown counts as killed.
const LOST: End = End::Killed(Signal::SIGKILL as i32);

const AT_TIME_LIMIT: &str = "its time limit is reached";

/// How a step has ended.
pub(super) struct Outcome {
    /// The worst end of a task.
    pub worst: End,
    /// As `sacct` shows it.
    pub state: State,
    /// The user has sent SIGINT.
    pub is_interrupted: bool,
}

fn broadcast(links: &[Link], frame: &Frame) {
    links.iter().for_each(|link| _ = link.send(frame.clone()));
}

/// Signals the tasks, and stops waiting for hosts that have not answered.
fn end_tasks(links: &[Link], gives_up: &AtomicBool, signal: Signal) {
    gives_up.store(true, Ordering::Relaxed);
    broadcast(links, &Frame::Signal(signal as i32));
}

/// Sends the same input to all tasks that take it.
fn pass_input(mut input: File, mut links: Vec<Link>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while !links.is_empty() {
        match read_burst(&mut input, &mut buffer) {
            0 => return broadcast(&links, &Frame::InputEnd),
            length => links.retain(|link| link.send(Frame::Input(buffer[..length].to_vec()))),
        }
    }
}

/// Whether the job's tasks have got the same signal. The shepherd of a Slurm job signals them itself, unless it signals only the
/// job's first process.
fn has_reached_tasks(sender: u32) -> bool {
    let is_first = rustix::process::getsid(None) == Ok(rustix::process::getpid());
    let words = std::fs::read(format!("/proc/{sender}/cmdline")).unwrap_or_default();
    let is_shepherd = words.split(|byte| *byte == 0).nth(1).is_some_and(|word| word == b"shepherd");
    is_shepherd && !is_first && std::env::var_os(queue::variables::SLURM_SPOOL_DIR).is_some()
}

/// Passes each signal on. A second SIGINT within a second kills the tasks.
fn pass_signals(signals: &Signals, links: &[Link], gives_up: &AtomicBool, is_interrupted: &AtomicBool) {
    let mut interrupted: Option<Instant> = None;
    loop {
        let Some((signal, sender)) = signals.next(Duration::from_secs(3_600)) else { continue };
        gives_up.fetch_or(ENDING.contains(&signal), Ordering::Relaxed);
        let frame = match signal {
            Signal::SIGCHLD | Signal::SIGTTIN => continue,
            Signal::SIGWINCH => Frame::Resize(Size::own()),
            // At the time limit and at a requeue, only this host's shepherd sends it. After `scancel` all do, and a task
            // server that has got it in the meantime does not pass it on again.
            Signal::SIGTERM if has_reached_tasks(sender) => {
                std::thread::sleep(POLL);
                let others = Vec::from_iter(links.iter().filter(|link| !link.is_here).cloned());
                broadcast(&others, &Frame::Signal(signal as i32));
                continue;
            }
            _ if has_reached_tasks(sender) => continue,
            Signal::SIGINT if interrupted.replace(Instant::now()).is_some_and(|at| at.elapsed() < POLL) => {
                Frame::Signal(Signal::SIGKILL as i32)
            }
            _ => Frame::Signal(signal as i32),
        };
        is_interrupted.fetch_or(signal == Signal::SIGINT, Ordering::SeqCst);
        broadcast(links, &frame);
    }
}

struct Attendant<'a> {
    args: &'a Args,
    /// `JOB.STEP`.
    name: String,
    hosts: Vec<String>,
    /// The place of each rank's host.
    places: Vec<usize>,
    links: Vec<Link>,
    output: Output,
    gives_up: Arc<AtomicBool>,
    /// The worst end so far.
    worst: End,
    /// The ranks that have failed and are not reported yet, by their host and their words.
    failures: BTreeMap<(usize, String), Ranges>,
    /// The lines that wait until the terminal is no longer raw.
    errors: Vec<String>,
    deadline: Deadline,
    /// The cause of the deadline is among the lines.
    has_reported_deadline: bool,
    /// The output cannot be written, and the tasks are being killed. Their ends are not reported.
    is_broken: bool,
    /// The same for an aborted MPI program or a lack of memory. This is the step's end.
    verdict: Option<End>,
    hub: Hub,
    /// The ranks that have ended.
    ended: Ranges,
    /// The last report of each host.
    usage: Vec<Option<Usage>>,
    limits_memory: bool,
}

impl Attendant<'_> {
    fn signal(&self, signal: Signal) {
        end_tasks(&self.links, &self.gives_up, signal);
    }

    /// Kills the tasks, unless that has happened.
    fn abort(&mut self, end: End, text: String) {
        if self.verdict.is_none() && !self.is_broken {
            self.verdict = Some(end);
            self.errors.push(text);
            self.signal(Signal::SIGKILL);
        }
    }

    fn act(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send { to, message } => {
                    _ = self.links.get(to).map(|link| link.send(Frame::Mpi(message)))
                }
                Action::Abort { code, text } => self.abort(End::Exited(code), text),
            }
        }
    }

    /// Tells the hub of a task's end. The tasks of a step that is being ended keep their grace period.
    fn note_end(&mut self, rank: u32, end: End) {
        if self.ended.insert(rank.into()) && !self.gives_up.load(Ordering::Relaxed) {
            let actions = self.hub.task_ended(rank, end.status().into());
            self.act(actions);
        }
    }

    fn note_usage(&mut self, place: usize, usage: Usage) {
        if usage.is_out_of_memory && self.limits_memory {
            self.abort(End::Exited(1), format!("{}: StepId={}: Out Of Memory", self.hosts[place], self.name));
        }
        self.usage[place] = Some(usage);
    }

    /// The usage of all hosts.
    fn total(&self) -> StepUsage {
        let mut all = StepUsage::default();
        for (host, usage) in self.hosts.iter().zip(&self.usage) {
            let Some(usage) = usage else { continue };
            all.user_ms += usage.user_ms;
            all.system_ms += usage.system_ms;
            all.total_rss_bytes += usage.total_rss_bytes;
            all.read_bytes += usage.read_bytes;
            all.written_bytes += usage.written_bytes;
            if usage.max_rss_bytes > all.max_rss_bytes || all.max_rss_host.is_empty() {
                all.max_rss_bytes = usage.max_rss_bytes;
                all.max_rss_host.clone_from(host);
                all.max_rss_task = usage.max_rss_task;
            }
        }
        all
    }

    fn state(&self, end: End) -> State {
        let lacks_memory = self.usage.iter().flatten().any(|usage| usage.is_out_of_memory);
        match (end, self.deadline.cause()) {
            (_, Some(AT_TIME_LIMIT)) => State::Timeout,
            (End::Exited(0), _) => State::Completed,
            _ if lacks_memory => State::OutOfMemory,
            (End::Exited(_), _) => State::Failed,
            (End::Killed(_), _) => State::Cancelled,
        }
    }

    fn write(&mut self, rank: u32, stream: usize, data: Option<&[u8]>) {
        if let (Err(error), false) = (self.output.write(rank, stream, data), self.is_broken) {
            if error.kind() != ErrorKind::BrokenPipe {
                self.errors.push(format!("can't write the output: {error}"));
            }
            (self.is_broken, self.worst) = (true, self.worst.max(End::Exited(1)));
            self.signal(Signal::SIGKILL);
        }
    }

    fn take(&mut self, rank: u32, frame: Frame) {
        let (end, words) = match frame {
            Frame::Output(data) => return self.write(rank, 0, Some(&data)),
            Frame::Errors(data) => return self.write(rank, 1, Some(&data)),
            Frame::Exit(code) => (End::Exited(code), format!("Exited with exit code {code}")),
            Frame::Killed(number) => (End::Killed(number), signal_words(number)),
            _ => return,
        };
        (0..2).for_each(|stream| self.write(rank, stream, None));
        self.worst = self.worst.max(end);
        let has_failed = end != End::Exited(0);
        if let (true, Some(place)) =
            (has_failed && !self.is_broken && self.verdict.is_none(), self.places.get(rank as usize))
        {
            self.failures.entry((*place, words)).or_default().insert(rank.into());
        }
        self.note_end(rank, end);
        self.deadline
            .set((has_failed && self.args.ends_at_failure).then_some(Duration::ZERO), "a task has failed");
        self.deadline.set(self.args.stragglers, "the time of --wait is up");
    }

    fn lose(&mut self, place: usize, failure: &Failure) {
        self.worst = self.worst.max(LOST);
        if !self.is_broken && self.verdict.is_none() {
            self.errors.push(format!("{}: {}", self.hosts[place], failure.text));
            self.deadline.set(Some(Duration::ZERO), "a host is lost");
        }
        let ranks = (0..).zip(&self.places).filter(|(_, own)| **own == place).map(|(rank, _)| rank);
        Vec::from_iter(ranks).into_iter().for_each(|rank| self.note_end(rank, LOST));
    }

    fn report(&mut self) {
        let all = TaskRange { first: 0, last: self.places.len() as u64, step: 1 };
        for ((place, words), ranks) in std::mem::take(&mut self.failures) {
            let list = queue::rows::task_list(&all, ranks.intervals()).replace(":1", "");
            let plural = if ranks.len() > 1 { "s" } else { "" };
            self.args.voice.error(&format!("{}: task{plural} {list}: {words}", self.hosts[place]));
        }
        if let (Some(cause), false) = (self.deadline.cause(), self.has_reported_deadline) {
            self.has_reported_deadline = true;
            self.errors.push(format!("Terminating StepId={}: {cause}", self.name));
        }
        self.errors.drain(..).for_each(|text| self.args.voice.error(&text));
    }
}

/// The C library's words for a signal.
fn signal_words(number: i32) -> String {
    crate::grid_engine::qacct::signal_text(&(128 + number).to_string())
        .map_or(format!("Signal {number}"), str::to_owned)
}

/// The file whose content goes to the tasks.
fn input(step: &Step) -> Result<File, Failure> {
    match step.tasks.first() {
        Some((_, [Route::Shared(path), ..])) => {
            File::open(path).map_err(|error| Failure::new(format!("Could not open {path}: {error}")))
        }
        _ => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
    }
}

/// Runs the step. `revoked` is set when the job is known to be over.
pub(super) fn run(
    args: &Args,
    job: &Job,
    step: Step,
    signals: Signals,
    revoked: Option<Stop>,
    recorder: &Recorder,
) -> Result<Outcome, Failure> {
    let (input, output) = (input(&step)?, Output::open(args, &step)?);
    let raw = if args.has_terminal { Raw::enter()? } else { None };
    let (hosts, places) = (
        Vec::from_iter(step.hosts().map(str::to_owned)),
        step.tasks.iter().map(|(place, _)| *place).collect(),
    );
    let ((event, events), gives_up) = (mpsc::sync_channel(BACKLOG), Arc::new(AtomicBool::new(false)));
    let context = Arc::new(Context {
        job: job.clone(),
        address: step.address,
        events: event,
        gives_up: gives_up.clone(),
        screen: step.screen,
    });
    let connect = |(place, (host, start))| hosts::connect(&context, place, host, start);
    let links: Vec<Link> = step.parts.into_iter().enumerate().map(connect).collect();
    let readers = links.iter().filter(|link| link.takes_input).cloned().collect();
    std::thread::spawn(move || pass_input(input, readers));
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let (all, ending, interrupted) = (links.clone(), gives_up.clone(), is_interrupted.clone());
    std::thread::spawn(move || pass_signals(&signals, &all, &ending, &interrupted));
    let deadline = Deadline::start({
        let links = links.clone();
        let gives_up = gives_up.clone();
        move |signal| end_tasks(&links, &gives_up, signal)
    });
    let mut open = links.len();
    let mut reported = Instant::now();
    let mut attendant = Attendant {
        args,
        name: format!("{}.{}", job.id, step.number),
        usage: vec![None; hosts.len()],
        hosts,
        places,
        links,
        output,
        gives_up,
        worst: End::Exited(0),
        failures: BTreeMap::new(),
        errors: Vec::new(),
        deadline,
        has_reported_deadline: false,
        is_broken: false,
        verdict: None,
        hub: Hub::new(&step.mpi),
        ended: Ranges::default(),
        limits_memory: step.limits_memory,
    };
    attendant.deadline.set(args.time_limit, AT_TIME_LIMIT);
    while open > 0 {
        if revoked.as_ref().is_some_and(Stop::is_set) {
            attendant.gives_up.store(true, Ordering::Relaxed);
        }
        if raw.is_none() && reported.elapsed() >= TICK {
            reported = Instant::now();
            attendant.report();
        }
        match events.recv_timeout(TICK) {
            Ok(Event::Task(rank, frame)) => attendant.take(rank, frame),
            Ok(Event::Usage(place, usage)) => {
                attendant.note_usage(place, usage);
                recorder.note(attendant.total());
            }
            Ok(Event::Mpi(place, message)) => {
                let actions = attendant.hub.receive(place, message);
                attendant.act(actions);
            }
            Ok(Event::Error(text)) => attendant.errors.push(text),
            Ok(Event::Closed(place, result)) => {
                open -= 1;
                result.err().iter().for_each(|failure| attendant.lose(place, failure));
            }
            Err(_) => {}
        }
    }
    drop(raw);
    attendant.report();
    let worst = attendant.verdict.unwrap_or(attendant.worst);
    Ok(Outcome {
        worst,
        state: attendant.state(worst),
        is_interrupted: is_interrupted.load(Ordering::SeqCst),
    })
}

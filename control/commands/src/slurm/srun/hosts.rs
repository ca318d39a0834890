//! The connection to the tasks on one host. Both kinds carry the same frames.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::Instant;

use files::disk;
use ha::stream::{Frame, Received, Start, Stream, tasks};
use queue::paths::QueuePaths;
use queue::streams;

use super::job::Job;
use crate::Failure;
use crate::qrsh::TASK_WITHIN;

/// The most pieces of input that a host's slowest task may be behind.
const INPUT_WINDOW: usize = 256;
/// The most frames that wait between two threads.
pub(super) const BACKLOG: usize = 32;

#[derive(Debug)]
pub(super) enum Event {
    /// The output or the end of the task of this rank.
    Task(u32, Frame),
    /// The last event of the host at this place. Without a failure, all its tasks have ended.
    Closed(usize, Result<(), Failure>),
}

/// Sends to one host.
#[derive(Debug, Clone)]
pub(super) struct Link {
    orders: mpsc::Sender<Frame>,
    /// Has an entry for each piece of input that is not acknowledged.
    window: SyncSender<()>,
    pub takes_input: bool,
    pub is_here: bool,
}

impl Link {
    /// Only input can wait. Returns false once the host's tasks have ended.
    pub fn send(&self, frame: Frame) -> bool {
        (!matches!(frame, Frame::Input(_)) || self.window.send(()).is_ok()) && self.orders.send(frame).is_ok()
    }
}

/// Receives from one host.
struct Follower {
    events: SyncSender<Event>,
    window: mpsc::Receiver<()>,
    running: usize,
}

impl Follower {
    fn take(&mut self, frame: Frame) -> Result<(), Failure> {
        match frame {
            Frame::InputTaken => _ = self.window.try_recv(),
            Frame::Of(rank, frame) => {
                self.running -= usize::from(matches!(*frame, Frame::Exit(_) | Frame::Killed(_)));
                let _srun_ends = self.events.send(Event::Task(rank, *frame));
            }
            Frame::Started => {}
            _ => return Err(Failure::new("the job has started before the upgrade, and cannot run steps")),
        }
        Ok(())
    }

    fn run_here(&mut self, start: Start, orders: mpsc::Receiver<Frame>) -> Result<(), Failure> {
        let (report, reports) = mpsc::sync_channel(BACKLOG);
        std::thread::spawn(move || tasks::run(&start, orders, &report));
        while self.running > 0 {
            self.take(reports.recv().map_err(|_| Failure::new("the tasks are lost"))?)?;
        }
        Ok(())
    }

    /// `gives_up` ends the wait for the host's first answer.
    fn run_there(
        &mut self,
        job: &Job,
        (host, start): (String, Start),
        orders: mpsc::Receiver<Frame>,
        gives_up: &AtomicBool,
    ) -> Result<(), Failure> {
        let name = streams::prefix_for_tasks(job.key, &host) + &disk::unique();
        let (stream, mut sender) = Stream::create(&job.layout.streams(), &name, start)?;
        let (mut receiver, begun, mut has_answered) = (stream.receiver(), Instant::now(), false);
        let sending = std::thread::spawn(move || orders.iter().try_for_each(|frame| sender.send(&frame)));
        let mut follow = || {
            while self.running > 0 {
                match receiver.receive()? {
                    Received::Frame(frame) => {
                        has_answered = true;
                        self.take(frame)?;
                    }
                    Received::End => return Err(Failure::new("the job has been ended there")),
                    Received::Nothing if sending.is_finished() => {
                        return Err(Failure::new("its stream is broken"));
                    }
                    Received::Nothing if has_answered => {}
                    Received::Nothing if gives_up.load(Ordering::Relaxed) => {
                        return Err(Failure::new("the step was ended before it began there"));
                    }
                    Received::Nothing if begun.elapsed() > TASK_WITHIN => {
                        return Err(Failure::new("it does not answer"));
                    }
                    Received::Nothing => {}
                }
            }
            Ok(())
        };
        let followed = follow();
        stream.remove();
        followed
    }
}

/// Starts the tasks on the host at `place` in the step.
pub(super) fn connect(
    job: &Arc<Job>,
    place: usize,
    part: (String, Start),
    events: &SyncSender<Event>,
    gives_up: &Arc<AtomicBool>,
) -> Link {
    let ((order, orders), (credit, window)) = (mpsc::channel(), mpsc::sync_channel(INPUT_WINDOW));
    let tasks = part.1.step.as_ref().map_or(&[][..], |step| &step.tasks);
    let link = Link {
        orders: order,
        window: credit,
        is_here: job.is_here(&part.0),
        takes_input: tasks.iter().any(|task| task.files[0].is_none()),
    };
    let mut follower = Follower { events: events.clone(), window, running: tasks.len() };
    let (job, gives_up) = (job.clone(), gives_up.clone());
    std::thread::spawn(move || {
        let result = match job.is_here(&part.0) {
            true => follower.run_here(part.1, orders),
            false => follower.run_there(&job, part, orders, &gives_up),
        };
        let _srun_ends = follower.events.send(Event::Closed(place, result));
    });
    link
}

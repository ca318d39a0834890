//! The connection to the tasks on one host. Both kinds carry the same frames.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::Instant;

use files::disk;
use ha::stream::direct::Listener;
use ha::stream::{Frame, Received, Receiver, Sender, Start, Stream, Usage};
use queue::paths::QueuePaths;
use queue::streams;
use steps::tasks::{self, INPUT_WINDOW};
use steps::x11::{Connections, Screen};

use super::job::Job;
use crate::Failure;
use crate::grid_engine::qrsh::TASK_WITHIN;

/// The most pieces of input that wait in memory for their way to a host.
const UNSENT_MAX: usize = 4;
/// The most frames that wait between two threads.
pub(super) const BACKLOG: usize = 32;
const ENDED: &str = "the job has been ended there";

#[derive(Debug)]
pub(super) enum Event {
    /// The output or the end of the task of this rank.
    Task(u32, Frame),
    /// What the tasks of the host at this place have used.
    Usage(usize, Usage),
    /// A message of that host for the hub of MPI programs.
    Mpi(usize, pmi::Message),
    /// A failure that does not end the step.
    Error(String),
    /// The last event of the host at this place. Without a failure, all its tasks have ended.
    Closed(usize, Result<(), Failure>),
}

/// Sends to one host.
#[derive(Debug, Clone)]
pub(super) struct Link {
    orders: mpsc::Sender<Frame>,
    /// Has an entry for each piece of input that is not acknowledged.
    window: SyncSender<()>,
    /// Has one for each that is still in `orders`.
    unsent: SyncSender<()>,
    pub takes_input: bool,
    pub is_here: bool,
}

impl Link {
    /// Only input can wait. Returns false once the host's tasks have ended.
    pub fn send(&self, frame: Frame) -> bool {
        let has_room = || self.window.send(()).is_ok() && self.unsent.send(()).is_ok();
        (!matches!(frame, Frame::Input(_)) || has_room()) && self.orders.send(frame).is_ok()
    }
}

/// The other end of a [`Link`].
struct Orders {
    frames: mpsc::Receiver<Frame>,
    unsent: mpsc::Receiver<()>,
}

impl Orders {
    /// Waits for a frame, and also returns those behind it.
    fn next_batch(&self) -> Option<Vec<Frame>> {
        let first = self.frames.recv().ok()?;
        let batch = Vec::from_iter([first].into_iter().chain(self.frames.try_iter().take(BACKLOG)));
        batch
            .iter()
            .filter(|frame| matches!(frame, Frame::Input(_)))
            .for_each(|_| _ = self.unsent.try_recv());
        Some(batch)
    }
}

/// What the connections to all hosts of a step share.
pub(super) struct Context {
    pub job: Job,
    /// Where the task servers can connect to this process.
    pub address: Option<IpAddr>,
    pub events: SyncSender<Event>,
    /// Ends the wait for a host's first answer.
    pub gives_up: Arc<AtomicBool>,
    pub screen: Option<Screen>,
}

/// How the frames of another host travel.
enum Way {
    Connection,
    Files,
}

/// Receives from one host.
struct Follower {
    context: Arc<Context>,
    place: usize,
    replies: mpsc::Sender<Frame>,
    window: mpsc::Receiver<()>,
    running: usize,
    connections: Connections,
}

impl Follower {
    fn tell(&self, event: Event) {
        let _srun_ends = self.context.events.send(event);
    }

    fn take(&mut self, frame: Frame) -> Result<(), Failure> {
        match (frame, &self.context.screen) {
            (Frame::InputTaken, _) => _ = self.window.try_recv(),
            (Frame::Of(rank, frame), _) => {
                self.running -= usize::from(matches!(*frame, Frame::Exit(_) | Frame::Killed(_)));
                self.tell(Event::Task(rank, *frame));
            }
            (Frame::Usage(usage), _) => self.tell(Event::Usage(self.place, usage)),
            (Frame::Mpi(message), _) => self.tell(Event::Mpi(self.place, message)),
            (Frame::X11Open(number, head), Some(screen)) => {
                let replies = self.replies.clone();
                let send = move |frame| replies.send(frame).is_ok();
                if let Err(error) = screen.open(&self.connections, number, head, send) {
                    self.tell(Event::Error(format!("can't reach the X display: {error}")));
                }
            }
            (Frame::X11(number, data), _) => self.connections.receive(number, data),
            (Frame::Started, _) => {}
            _ => return Err(Failure::new("the job has started before the upgrade, and cannot run steps")),
        }
        Ok(())
    }

    fn run_here(&mut self, mut start: Start, orders: Orders) -> Result<(), Failure> {
        /// Ends the orders, whose senders live as long as this process.
        const OVER: Frame = Frame::Exit(0);
        queue::steps::host::bind(&mut start);
        let (report, reports) = mpsc::sync_channel(BACKLOG);
        let runner = std::thread::spawn(move || {
            let frames = std::iter::from_fn(|| orders.next_batch()).flatten();
            tasks::run(&start, frames.take_while(|frame| *frame != OVER), &report);
        });
        let lost = || Failure::new("the tasks are lost");
        while self.running > 0 {
            self.take(reports.recv().map_err(|_| lost())?)?;
        }
        // The runner removes its files before this process ends.
        drop(reports);
        let _is_over = self.replies.send(OVER);
        runner.join().map_err(|_| lost())
    }

    fn run_there(&mut self, host: &str, mut start: Start, orders: Orders) -> Result<(), Failure> {
        let Context { job, address, .. } = &*self.context;
        let lacks_port =
            |error: &_| self.tell(Event::Error(format!("can't open a port for {host}: {error}")));
        let listener = address.and_then(|address| Listener::open(address).inspect_err(lacks_port).ok());
        if let (Some(step), Some(listener)) = (&mut start.step, &listener) {
            step.offer = Some(Box::new(listener.offer()));
        }
        let name = streams::prefix_for_tasks(job.key, host) + &disk::unique();
        let (stream, mut sender) = Stream::create(&job.layout.streams(), &name, start)?;
        let mut receiver = stream.receiver();
        let answered = self.await_answer(listener, &mut sender, &mut receiver);
        match answered.and_then(|way| self.follow(orders, sender, receiver).map(|()| way)) {
            // The task server removes the stream when the connection ends.
            Ok(Way::Connection) => Ok(()),
            other => {
                stream.remove();
                other.map(drop)
            }
        }
    }

    /// Returns when the task server has connected, or has sent its first frame through the files.
    fn await_answer(
        &mut self,
        mut listener: Option<Listener>,
        sender: &mut Sender,
        receiver: &mut Receiver,
    ) -> Result<Way, Failure> {
        let begun = Instant::now();
        loop {
            if let Some(connection) = listener.as_mut().and_then(Listener::accept) {
                receiver.switch(sender, connection);
                return Ok(Way::Connection);
            }
            match receiver.receive_unless(&listener.as_ref().map(Listener::fds).unwrap_or_default())? {
                Received::Frame(frame) => return self.take(frame).map(|()| Way::Files),
                Received::End => return Err(Failure::new(ENDED)),
                Received::Nothing if self.context.gives_up.load(Ordering::Relaxed) => {
                    return Err(Failure::new("the step was ended before it began there"));
                }
                Received::Nothing if begun.elapsed() > TASK_WITHIN => {
                    return Err(Failure::new("it does not answer"));
                }
                Received::Nothing => {}
            }
        }
    }

    fn follow(&mut self, orders: Orders, mut sender: Sender, mut receiver: Receiver) -> Result<(), Failure> {
        let sending = std::thread::spawn(move || {
            std::iter::from_fn(|| orders.next_batch()).try_for_each(|batch| sender.send_all(&batch))
        });
        while self.running > 0 {
            match receiver.receive()? {
                Received::Frame(frame) => self.take(frame)?,
                Received::End => return Err(Failure::new(ENDED)),
                Received::Nothing if sending.is_finished() => {
                    return Err(Failure::new("its stream is broken"));
                }
                Received::Nothing => {}
            }
        }
        Ok(())
    }
}

/// Starts the tasks on the host at `place` in the step.
pub(super) fn connect(context: &Arc<Context>, place: usize, host: String, start: Start) -> Link {
    let (order, frames) = mpsc::channel();
    let (credit, window) = mpsc::sync_channel(INPUT_WINDOW);
    let (room, unsent) = mpsc::sync_channel(UNSENT_MAX);
    let tasks = start.step.as_ref().map_or(&[][..], |step| &step.tasks);
    let is_here = context.job.is_here(&host);
    let takes_input = tasks.iter().any(|task| task.files[0].is_none());
    let mut follower = Follower {
        context: context.clone(),
        place,
        replies: order.clone(),
        window,
        running: tasks.len(),
        connections: Connections::default(),
    };
    std::thread::spawn(move || {
        let orders = Orders { frames, unsent };
        let result =
            if is_here { follower.run_here(start, orders) } else { follower.run_there(&host, start, orders) };
        follower.tell(Event::Closed(place, result));
    });
    Link { orders: order, window: credit, unsent: room, takes_input, is_here }
}

//! A model link: two tap devices, between which a thread delays and drops frames. Many kernels lack `netem`.
//!
//! The link keeps the order of its frames, and has no limit on its rate.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::seed::Rng;

/// The thread reads at most this many frames from one device before it delivers those that are due.
const FRAMES_AT_ONCE: usize = 32;
/// More than any frame of a tap device has.
const BUFFER_BYTES: usize = 1 << 17;
/// The probability of a loss is rounded to one in this many.
const LOSS_RESOLUTION: u64 = 1_000_000_000;

/// What one link does to the frames of each direction.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Impairment {
    /// The time that a frame takes.
    pub delay: Duration,
    /// The probability that a frame is lost, from 0 to 1.
    pub loss: f64,
}

impl Impairment {
    /// The impairment that gives two hosts this round trip, and this loss each way, if both their links have it.
    pub fn between_hosts(round_trip: Duration, loss_percent: f64) -> Impairment {
        Impairment { delay: round_trip / 4, loss: 1.0 - (1.0 - loss_percent / 100.0).sqrt() }
    }
}

/// The frames that have entered a link, in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkCounts {
    /// All frames.
    pub frames: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The frames that the link has dropped.
    pub lost: u64,
}

/// The link between a host and its switch. Dropping it deletes its devices.
#[derive(Debug)]
pub struct ModelLink {
    state: Arc<Mutex<State>>,
    /// The thread ends when this pipe is closed.
    _running: PipeWriter,
}

#[derive(Debug)]
struct State {
    impairment: Impairment,
    counts: LinkCounts,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ModelLink {
    /// The MTU of both devices. Jumbo frames take a sixth of the system calls, and each is still lost on its own.
    pub const MTU: u32 = 9000;

    /// Joins two tap devices, whose descriptors must not block. The seed decides which frames are lost.
    pub fn join(ends: [File; 2], impairment: Impairment, seed: u64) -> Result<ModelLink> {
        let state = Arc::new(Mutex::new(State { impairment, counts: LinkCounts::default() }));
        let shared = state.clone();
        let (stop, running) = io::pipe()?;
        std::thread::spawn(move || {
            super::raise_priority();
            if let Err(error) = relay(&ends, &shared, &stop, seed) {
                eprintln!("a model link has failed: {error:#}");
            }
        });
        Ok(ModelLink { state, _running: running })
    }

    /// Sets the delay and the loss of all further frames.
    pub fn impair(&self, impairment: Impairment) {
        lock(&self.state).impairment = impairment;
    }

    /// The counts since the link was created.
    pub fn counts(&self) -> LinkCounts {
        lock(&self.state).counts
    }
}

fn relay(ends: &[File; 2], state: &Mutex<State>, stop: &PipeReader, seed: u64) -> Result<()> {
    let [one, other] = ends;
    let mut directions = [Direction::new(one, other, seed), Direction::new(other, one, !seed)];
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let due =
            directions.iter().filter_map(|direction| direction.queue.front()).map(|next| next.due).min();
        let left = due.map(|due| due.saturating_duration_since(Instant::now()));
        let timeout = left.map(Timespec::try_from).transpose()?;
        let mut events = [
            PollFd::new(one, PollFlags::IN),
            PollFd::new(other, PollFlags::IN),
            PollFd::new(stop, PollFlags::IN),
        ];
        match poll(&mut events, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if !events[2].revents().is_empty() {
            return Ok(());
        }
        for (direction, event) in directions.iter_mut().zip(&events) {
            if !event.revents().is_empty() {
                direction.receive(&mut buffer, state)?;
            }
            direction.deliver()?;
        }
    }
}

/// The frames on their way from one device to the other.
struct Direction<'a> {
    from: &'a File,
    to: &'a File,
    rng: Rng,
    queue: VecDeque<Frame>,
}

struct Frame {
    due: Instant,
    bytes: Vec<u8>,
}

impl<'a> Direction<'a> {
    fn new(from: &'a File, to: &'a File, seed: u64) -> Direction<'a> {
        Direction { from, to, rng: Rng::new(seed), queue: VecDeque::new() }
    }

    fn receive(&mut self, buffer: &mut [u8], state: &Mutex<State>) -> io::Result<()> {
        for _ in 0..FRAMES_AT_ONCE {
            let length = match self.from.read(buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            };
            let mut state = lock(state);
            let Impairment { delay, loss } = state.impairment;
            state.counts.frames += 1;
            state.counts.bytes += length as u64;
            if self.rng.below(LOSS_RESOLUTION) < (loss * LOSS_RESOLUTION as f64) as u64 {
                state.counts.lost += 1;
            } else {
                self.queue.push_back(Frame { due: Instant::now() + delay, bytes: buffer[..length].to_vec() });
            }
        }
        Ok(())
    }

    fn deliver(&mut self) -> io::Result<()> {
        let now = Instant::now();
        while let Some(frame) = self.queue.front().filter(|frame| frame.due <= now) {
            match self.to.write_all(&frame.bytes) {
                // A device that is not up yet takes no frames.
                Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
                written => written?,
            }
            self.queue.pop_front();
        }
        Ok(())
    }
}

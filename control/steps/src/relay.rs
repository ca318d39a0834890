//! The server end of a stream: runs what the client asks for, and passes on its input and output.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Instant;

use files::watch::POLL;
use files::{At, Error, Result};
use nix::libc::SIGTERM;
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, Signal};

use super::process::{self, END_OF_INPUT, Process, Setup, signal};
use crate::tasks;
use ha::stream::direct::Offer;
use ha::stream::{Frame, Received, Receiver, Sender, Start, Stream};

/// The exit status for a command that cannot be executed, as in a shell.
const NOT_FOUND: i32 = 127;
/// The exit status for a command whose files are not stored.
pub const NOT_STORED: i32 = 255;
/// The most frames of tasks that wait to be sent.
const BACKLOG: usize = 32;

fn disconnected() -> Error {
    Error::Config("the client has disconnected".into())
}

/// Whether this process has a blocked SIGTERM. Its sender has then signalled the tasks too.
fn is_terminating() -> bool {
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    SignalFd::with_flags(&SigSet::from(nix::sys::signal::SIGTERM), SfdFlags::SFD_CLOEXEC).is_ok_and(
        |pending| rustix::event::poll(&mut [PollFd::new(&pending, PollFlags::IN)], Some(&at_once)) == Ok(1),
    )
}

fn not_stored(reason: &str) -> Frame {
    Frame::Errors(format!("brickyard: the job has failed, because {reason}\n").into_bytes())
}

/// Calls `store` if some of the frames report the success of a task. If it fails, those report a failure instead.
fn store_before_success(frames: Vec<Frame>, store: impl Fn() -> Result<(), String>) -> Vec<Frame> {
    let successful = |frame: &Frame| match frame {
        Frame::Of(rank, end) if **end == Frame::Exit(0) => Some(*rank),
        _ => None,
    };
    let Some(Err(reason)) = frames.iter().find_map(successful).map(|_| store()) else { return frames };
    let fail = |frame: Frame| match successful(&frame) {
        Some(rank) => {
            [not_stored(&reason), Frame::Exit(NOT_STORED)].map(|own| Frame::Of(rank, Box::new(own))).into()
        }
        None => vec![frame],
    };
    frames.into_iter().flat_map(fail).collect()
}

/// A stream whose first frame has been answered. Each way to serve it removes the stream at the end.
#[derive(Debug)]
pub struct Relay {
    /// What the client asks for.
    pub start: Start,
    stream: Stream,
    sender: Sender,
    receiver: Receiver,
}

impl Relay {
    /// Reads the first frame, and connects to the client if that offers it.
    pub fn open(stream: Stream, mut sender: Sender) -> Result<Relay> {
        let mut receiver = stream.receiver();
        let Received::Frame(Frame::Start(start)) = receiver.receive()? else {
            stream.remove();
            return Err(disconnected());
        };
        let connect = |offer: &Offer| {
            offer.take().inspect_err(|error| tracing::debug!(%error, "the frames stay in the files")).ok()
        };
        match start.step.as_ref().and_then(|step| connect(step.offer.as_deref()?)) {
            Some(connection) => receiver.switch(&mut sender, connection),
            None if stream.is_peer_alive()? => {}
            None => {
                stream.remove();
                return Err(disconnected());
            }
        }
        sender.send(&Frame::Started)?;
        Ok(Relay { start, stream, sender, receiver })
    }

    /// Runs one command, and returns its exit status. The command gets `SIGHUP` if the client goes away first. It
    /// succeeds only if `store` does, which writes back its files.
    pub fn run_command(self, command: Command, store: impl Fn() -> Result<(), String>) -> Result<i32> {
        let Relay { start, stream, mut sender, receiver } = self;
        let program = command.get_program().to_string_lossy().into_owned();
        let status = match process::spawn(command, Setup { terminal: start.terminal, ..Setup::default() }) {
            Ok(process) => attend(process, &start, receiver, &stream, &mut sender),
            Err(error) => {
                let text = format!("qrsh: can't execute {program}: {error}\n");
                sender.send(&Frame::Errors(text.into_bytes())).map(|()| NOT_FOUND)
            }
        };
        let finished = status.and_then(|mut status| {
            if let Some(Err(reason)) = (status == 0).then(store) {
                sender.send(&not_stored(&reason))?;
                status = NOT_STORED;
            }
            sender.send(&Frame::Exit(status))?;
            // The stream is removed when its job is over, so the job has to last until the client has read everything.
            stream.await_end().map(|()| status)
        });
        stream.remove();
        finished
    }

    /// Runs the [tasks] of a step, until the client ends the stream. `store` is as for [`Relay::run_command`].
    pub fn run_tasks(self, store: impl Fn() -> Result<(), String>) -> Result<()> {
        let Relay { start, stream, mut sender, mut receiver } = self;
        let ((order, orders), (report, reports)) = (mpsc::channel(), mpsc::sync_channel(BACKLOG));
        let is_broken = &AtomicBool::new(false);
        let sent = std::thread::scope(|scope| {
            scope.spawn(move || tasks::run(&start, orders, &report));
            scope.spawn(move || {
                while !is_broken.load(Ordering::Relaxed) {
                    match receiver.receive() {
                        Ok(Received::Frame(Frame::Signal(SIGTERM))) if is_terminating() => {}
                        Ok(Received::Frame(frame)) => _ = order.send(frame),
                        Ok(Received::Nothing) => {}
                        Ok(Received::End) | Err(_) => return,
                    }
                }
            });
            let sent = reports.iter().try_for_each(|first| {
                let frames = [first].into_iter().chain(reports.try_iter().take(BACKLOG)).collect();
                sender.send_all(&store_before_success(frames, &store))
            });
            is_broken.store(true, Ordering::Relaxed);
            drop(reports);
            sent
        });
        stream.remove();
        sent
    }

    /// Sends the job's variables, and returns the exit status with which the client ends the job.
    pub fn hold(mut self, variables: BTreeMap<String, String>) -> Result<i32> {
        let status = self.sender.send(&Frame::Granted(variables)).and_then(|()| {
            loop {
                match self.receiver.receive() {
                    Ok(Received::Frame(Frame::Exit(status))) => return Ok(status),
                    Ok(Received::End) => return Err(disconnected()),
                    Ok(_) => {}
                    Err(error @ Error::Format { .. }) => return Err(error),
                    // The mount may be away for a moment. That must not end the job.
                    Err(_) => std::thread::sleep(POLL),
                }
            }
        });
        self.stream.remove();
        status
    }
}

fn attend(
    process: Process,
    start: &Start,
    receiver: Receiver,
    stream: &Stream,
    sender: &mut Sender,
) -> Result<i32> {
    let Process { mut child, input, outputs } = process;
    let (group, has_terminal, what) =
        (Pid::from_child(&child), start.terminal.is_some(), Path::new("the command"));
    let feeder = std::thread::Builder::new().name("input".into());
    feeder.spawn(move || feed(receiver, input, has_terminal)).at("start a thread for", what)?;
    let mut checked = Instant::now();
    let passed = process::pass_output(group, outputs, |frame| match frame {
        Some(frame) => sender.send(&frame),
        None if checked.elapsed() < POLL => Ok(()),
        None => {
            checked = Instant::now();
            if stream.is_peer_alive()? { Ok(()) } else { Err(disconnected()) }
        }
    });
    if passed.is_err() {
        signal(group, Signal::HUP);
        std::thread::sleep(POLL);
        signal(group, Signal::KILL);
    }
    let status = child.wait().at("wait for", what)?;
    passed.map(|()| status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

/// Passes the client's frames to the command, until the client is gone.
fn feed(mut receiver: Receiver, mut input: Option<File>, has_terminal: bool) {
    while let Ok(received @ (Received::Frame(_) | Received::Nothing)) = receiver.receive() {
        let Received::Frame(frame) = received else { continue };
        let passed = match (frame, &mut input) {
            (Frame::Input(data), Some(input)) => input.write_all(&data),
            (Frame::Resize(size), Some(input)) if has_terminal => size.set(input),
            (Frame::InputEnd, Some(input)) if has_terminal => input.write_all(&[END_OF_INPUT]),
            (Frame::InputEnd, _) => Err(std::io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        };
        // Further input is dropped, as for any command that has closed its own.
        input.take_if(|_| passed.is_err());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_succeeds_only_if_its_files_are_stored() {
        let of = |rank, frame| Frame::Of(rank, Box::new(frame));
        let others = vec![of(0, Frame::Output(b"x".into())), of(0, Frame::Exit(3))];
        assert_eq!(store_before_success(others.clone(), || unreachable!()), others);
        let all = [others.clone(), vec![of(1, Frame::Exit(0))]].concat();
        assert_eq!(store_before_success(all.clone(), || Ok(())), all);
        let failed = [others, vec![of(1, not_stored("lost")), of(1, Frame::Exit(NOT_STORED))]].concat();
        assert_eq!(store_before_success(all, || Err("lost".into())), failed);
    }
}

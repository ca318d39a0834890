//! The server end of a stream: runs one command, and passes on its input and output.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use files::watch::POLL;
use files::{At, Error, Result};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags, Signal};

use super::{CHUNK_BYTES, Frame, Received, Receiver, Sender, Start, Stream, terminal};

/// The exit status for a command that cannot be executed, as in a shell.
const NOT_FOUND: i32 = 127;
/// What a terminal takes for the end of input.
const END_OF_INPUT: u8 = 4;
/// How long output is passed on after the command's end. Only processes that it has left behind write so long.
const LINGER: Duration = Duration::from_secs(2);

type Output = (File, fn(Vec<u8>) -> Frame);

/// A command that has been started.
struct Running {
    child: Child,
    input: File,
    outputs: Vec<Output>,
}

/// Serves a stream to its end, and returns the command's exit status. `prepare` makes the command.
///
/// The command gets `SIGHUP` if the client goes away first.
pub fn serve(stream: Stream, mut sender: Sender, prepare: impl FnOnce(&Start) -> Command) -> Result<i32> {
    let mut receiver = stream.receiver();
    let start = match receiver.receive()? {
        Received::Frame(Frame::Start(start)) if stream.is_peer_alive()? => start,
        _ => {
            stream.remove();
            return Err(Error::Config("the client has disconnected".into()));
        }
    };
    sender.send(&Frame::Started)?;
    let command = prepare(&start);
    let program = command.get_program().to_string_lossy().into_owned();
    let status = match spawn(command, &start) {
        Ok(running) => attend(running, &start, receiver, &stream, &mut sender),
        Err(error) => {
            let text = format!("qrsh: can't execute {program}: {error}\n");
            sender.send(&Frame::Errors(text.into_bytes())).map(|()| NOT_FOUND)
        }
    };
    let finished = status.and_then(|status| {
        sender.send(&Frame::Exit(status))?;
        // The stream is removed when its job is over, so the job has to last until the client has read everything.
        let mut pause = Duration::from_millis(2);
        while stream.is_peer_alive()? {
            std::thread::sleep(pause);
            pause = POLL.min(pause * 2);
        }
        Ok(status)
    });
    stream.remove();
    finished
}

fn spawn(mut command: Command, start: &Start) -> std::io::Result<Running> {
    if let Some(size) = start.terminal {
        let master = terminal::attach(&mut command, size)?;
        return Ok(Running {
            input: master.try_clone()?,
            outputs: vec![(master, Frame::Output)],
            child: command.spawn()?,
        });
    }
    let ((stdin, input), (output, stdout), (errors, stderr)) =
        (std::io::pipe()?, std::io::pipe()?, std::io::pipe()?);
    let child = command.process_group(0).stdin(Stdio::from(stdin)).stdout(stdout).stderr(stderr).spawn()?;
    let file = |end: OwnedFd| File::from(end);
    let outputs: Vec<Output> =
        vec![(file(output.into()), Frame::Output), (file(errors.into()), Frame::Errors)];
    Ok(Running { child, input: file(input.into()), outputs })
}

fn attend(
    running: Running,
    start: &Start,
    receiver: Receiver,
    stream: &Stream,
    sender: &mut Sender,
) -> Result<i32> {
    let Running { mut child, input, outputs } = running;
    let (group, has_terminal, what) =
        (Pid::from_child(&child), start.terminal.is_some(), Path::new("the command"));
    let feeder = std::thread::Builder::new().name("input".into());
    feeder.spawn(move || feed(receiver, input, has_terminal)).at("start a thread for", what)?;
    let passed = pass_output(&mut child, outputs, stream, sender);
    if passed.is_err() {
        signal(group, Signal::HUP);
        std::thread::sleep(POLL);
        signal(group, Signal::KILL);
    }
    let status = child.wait().at("wait for", what)?;
    passed.map(|()| status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

fn signal(group: Pid, signal: Signal) {
    // It fails only if the command is over.
    let _ = rustix::process::kill_process_group(group, signal);
}

/// Returns when the command has ended and its output is sent.
fn pass_output(
    child: &mut Child,
    mut outputs: Vec<Output>,
    stream: &Stream,
    sender: &mut Sender,
) -> Result<()> {
    let what = Path::new("the command");
    let exit = rustix::process::pidfd_open(Pid::from_child(child), PidfdFlags::empty()).at("watch", what)?;
    let (mut buffer, mut checked, mut ended) = (vec![0; CHUNK_BYTES], Instant::now(), None::<Instant>);
    loop {
        let was_over = ended.is_some();
        let fds = outputs.iter().map(|(file, _)| file.as_fd()).chain((!was_over).then(|| exit.as_fd()));
        let mut fds: Vec<_> = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let timeout = if was_over {
            Timespec { tv_sec: 0, tv_nsec: 50_000_000 }
        } else {
            Timespec { tv_sec: 1, tv_nsec: 0 }
        };
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, Some(&timeout))).at("wait for", what)?;
        let ready: Vec<usize> =
            (0..outputs.len()).filter(|index| !fds[*index].revents().is_empty()).collect();
        for index in ready.iter().rev() {
            let (file, frame) = &mut outputs[*index];
            match read_burst(file, &mut buffer) {
                0 => drop(outputs.remove(*index)),
                length => sender.send(&frame(buffer[..length].to_vec()))?,
            }
        }
        if child.try_wait().at("wait for", what)?.is_some() {
            let since = ended.get_or_insert_with(Instant::now).elapsed();
            if outputs.is_empty() || (was_over && (ready.is_empty() || since > LINGER)) {
                return Ok(());
            }
        }
        if checked.elapsed() >= POLL {
            checked = Instant::now();
            if !stream.is_peer_alive()? {
                return Err(Error::Config("the client has disconnected".into()));
            }
        }
    }
}

/// Reads what is there now, because each frame costs round trips. 0 is the end; a terminal reports that as an error.
pub fn read_burst(file: &mut File, buffer: &mut [u8]) -> usize {
    let mut length = 0;
    while let Ok(more @ 1..) = file.read(&mut buffer[length..]) {
        length += more;
        if length == buffer.len() || !rustix::io::ioctl_fionread(&*file).is_ok_and(|waiting| waiting > 0) {
            break;
        }
    }
    length
}

/// Passes the client's frames to the command, until the client is gone.
fn feed(mut receiver: Receiver, input: File, has_terminal: bool) {
    let mut input = Some(input);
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

//! Serves the streams in a VM's directory: its console, commands in its guest, and snapshots.

use std::path::Path;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Instant;

use files::shell::quote;
use files::user_dir::UserDir;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{Result, Stop, refuse};
use ha::stream::{Frame, Received, Receiver, Sender, Stream};

use super::console::Console;
use super::display::Display;
use super::pause::Pauser;
use crate::client::session::{LOST, STREAMS};
use crate::guest::{Guest, Input, PIECE_BYTES, Pipes};
use crate::snapshot::{Draft, GuestState};
use crate::stream_kind::Kind;

/// What the streams of a run can reach.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server<'a> {
    pub dir: &'a UserDir,
    pub guest: &'a Guest,
    pub console: &'a Console,
    pub display: Option<&'a Display>,
    pub pauser: &'a Pauser,
}

impl Server<'_> {
    /// Runs until the process ends.
    pub fn serve(self) -> ! {
        let (streams, mut watch, mut changes) =
            (self.dir.path().join(STREAMS), Watch::new(Stop::new()), Changes::everything());
        watch.add(&streams, (), Interest::Arrivals);
        std::thread::scope(|scope| {
            loop {
                // The next scan finds what a failure has missed, and a client sees a failure as the end of its stream.
                for name in changes.names_in(&(), &streams).unwrap_or_default() {
                    if let Ok(Some(ends)) = accept(&streams, &name) {
                        scope.spawn(move || self.serve_one(Kind::of(&name), ends));
                    }
                }
                changes = watch.wait(POLL, &[]);
            }
        })
    }

    fn serve_one(self, kind: Kind, (stream, mut sender): (Stream, Sender)) {
        let mut receiver = stream.receiver();
        let status = match receiver.receive() {
            Ok(Received::Frame(Frame::Start(start))) => match kind {
                Kind::Plain if start.words.is_empty() => attach(&stream, receiver, &mut sender, self.console),
                Kind::Plain | Kind::Download => {
                    let pipes = Pipes { input: None, is_paced: kind == Kind::Download };
                    self.execute(&stream, &start.words, pipes, &mut sender)
                }
                Kind::Input | Kind::Upload => {
                    let mut input = input_from(receiver);
                    let pipes = Pipes { input: Some(&mut input), is_paced: kind == Kind::Upload };
                    self.execute(&stream, &start.words, pipes, &mut sender)
                }
                Kind::Display => match self.display {
                    Some(display) => display.serve(receiver, &mut sender),
                    None => refuse("it has no display".into()),
                },
                Kind::Snapshot => self.snapshot(&stream, &start.words.concat(), &mut sender),
            },
            _ => disconnected(),
        };
        let told = status.or_else(|error| {
            sender.send(&Frame::Errors(format!("brickyard: {error}\n").into())).map(|()| LOST.into())
        });
        if told.and_then(|status| sender.send(&Frame::Exit(status))).is_ok() {
            while check_client(&stream).is_ok() {
                std::thread::sleep(POLL / 10);
            }
        }
        stream.remove();
    }

    /// One word is a line for the shell. Several are a program and its arguments.
    fn execute(
        self,
        stream: &Stream,
        words: &[String],
        pipes: Pipes<'_>,
        sender: &mut Sender,
    ) -> Result<i32> {
        let script = match words {
            [line] => line.clone(),
            words => words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" "),
        };
        self.guest.wait(|| check_client(stream))?;
        check_client(stream)?;
        sender.send(&Frame::Started)?;
        self.guest.run_with(&script, pipes, |frame| {
            frame.map_or_else(|| check_client(stream), |frame| sender.send(&frame))
        })
    }

    fn snapshot(self, stream: &Stream, name: &str, sender: &mut Sender) -> Result<i32> {
        sender.send(&Frame::Started)?;
        let mut draft = Draft::new(self.dir, name)?;
        // The client shows which of the two it was.
        let guest = if self.guest.sync().is_ok() { GuestState::Synced } else { GuestState::Running };
        check_client(stream)?;
        let mut reported = Instant::now();
        let mut progress = |done: u64, total: u64| {
            if reported.elapsed() < POLL {
                return true;
            }
            reported = Instant::now();
            let frame = Frame::Output(format!("{done} {total}").into());
            check_client(stream).and_then(|()| sender.send(&frame)).is_ok()
        };
        self.pauser.during_pause(|| draft.fill(&mut progress))?;
        draft.publish(guest).map(|()| 0)
    }
}

/// `None` if this or an earlier run has served the stream.
fn accept(streams: &Path, name: &str) -> Result<Option<(Stream, Sender)>> {
    if Stream::is_accepted(streams, name)? { Ok(None) } else { Stream::accept(streams, name).map(Some) }
}

fn disconnected<T>() -> Result<T> {
    refuse("the client has disconnected".into())
}

fn check_client(stream: &Stream) -> Result<()> {
    if stream.is_peer_alive()? { Ok(()) } else { disconnected() }
}

/// Gathers the client's input frames into pieces.
fn input_from(mut receiver: Receiver) -> impl FnMut() -> Result<Input> {
    let mut has_ended = false;
    move || {
        let mut piece = Vec::new();
        while !has_ended && piece.len() < PIECE_BYTES {
            match receiver.receive()? {
                Received::Frame(Frame::Input(bytes)) => piece.extend(bytes),
                Received::Frame(Frame::InputEnd) => has_ended = true,
                Received::End => return disconnected(),
                Received::Frame(_) | Received::Nothing => break,
            }
        }
        Ok(if has_ended && piece.is_empty() { Input::End } else { Input::Bytes(piece) })
    }
}

fn attach(stream: &Stream, mut receiver: Receiver, sender: &mut Sender, console: &Console) -> Result<i32> {
    let output = console.listen();
    sender.send(&Frame::Started)?;
    std::thread::scope(|scope| {
        let typist = scope.spawn(move || {
            loop {
                match receiver.receive()? {
                    Received::Frame(Frame::Input(input)) => console.type_in(&input)?,
                    Received::Frame(Frame::InputEnd) | Received::End => return Ok(0),
                    Received::Frame(_) | Received::Nothing => {}
                }
            }
        });
        // After the end of the input, the session lasts until the guest has been quiet for a second.
        loop {
            let has_input = !typist.is_finished();
            match output.recv_timeout(POLL) {
                Ok(first) if has_input || check_client(stream).is_ok() => {
                    sender.send(&Frame::Output(
                        [first].into_iter().chain(output.try_iter().take(16)).flatten().collect(),
                    ))?;
                }
                Err(RecvTimeoutError::Timeout) if has_input => {}
                _ => return typist.join().unwrap_or_else(|_| refuse("the console has failed".into())),
            }
        }
    })
}

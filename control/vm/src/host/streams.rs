//! Serves the streams of `vm console` and `vm exec`.

use std::path::Path;
use std::sync::mpsc::RecvTimeoutError;

use files::user_dir::UserDir;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{Result, Stop, refuse};
use ha::stream::{Frame, Received, Receiver, Sender, Stream};

use super::console::Console;
use crate::client::session::{LOST, STREAMS};
use crate::guest::Guest;
use crate::quote;

/// Runs until the process ends.
pub(super) fn serve(dir: &UserDir, guest: &Guest, console: &Console) -> ! {
    let (streams, mut watch, mut changes) =
        (dir.path().join(STREAMS), Watch::new(Stop::new()), Changes::everything());
    watch.add(&streams, (), Interest::Arrivals);
    std::thread::scope(|scope| {
        loop {
            // The next scan finds what a failure has missed, and a client sees a failure as the end of its stream.
            for name in changes.names_in(&(), &streams).unwrap_or_default() {
                if let Ok(Some(ends)) = accept(&streams, &name) {
                    scope.spawn(move || serve_one(ends, guest, console));
                }
            }
            changes = watch.wait(POLL, &[]);
        }
    })
}

/// `None` if this or an earlier run has served the stream.
fn accept(streams: &Path, name: &str) -> Result<Option<(Stream, Sender)>> {
    if Stream::is_accepted(streams, name)? { Ok(None) } else { Stream::accept(streams, name).map(Some) }
}

fn serve_one((stream, mut sender): (Stream, Sender), guest: &Guest, console: &Console) {
    let mut receiver = stream.receiver();
    let status = match receiver.receive() {
        Ok(Received::Frame(Frame::Start(start))) if start.words.is_empty() => {
            attach(&stream, receiver, &mut sender, console)
        }
        Ok(Received::Frame(Frame::Start(start))) => execute(&stream, &start.words, &mut sender, guest),
        _ => refuse("the client has disconnected".into()),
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

fn check_client(stream: &Stream) -> Result<()> {
    if stream.is_peer_alive()? { Ok(()) } else { refuse("the client has disconnected".into()) }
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

/// One word is a line for the shell. Several are a program and its arguments.
fn execute(stream: &Stream, words: &[String], sender: &mut Sender, guest: &Guest) -> Result<i32> {
    let script = match words {
        [line] => line.clone(),
        words => words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" "),
    };
    guest.wait(|| check_client(stream))?;
    check_client(stream)?;
    sender.send(&Frame::Started)?;
    guest.run(&script, |frame| frame.map_or_else(|| check_client(stream), |frame| sender.send(&frame)))
}

//! Reads the frames of a stream's other end, and notices when that end is gone.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::exists;
use files::watch::{Watch, fallback};
use files::{At, Result};

use super::direct::{self, Arrival};
use super::frame::{self, Frame};
use super::{Paths, SEGMENT_BYTES, Sender, wakeup};

/// What a wait for a frame has brought.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// The next frame.
    Frame(Frame),
    /// No frame has arrived yet.
    Nothing,
    /// The peer has ended, and all its frames are read.
    End,
}

/// Where a [`Receiver`] finds the frames.
#[derive(Debug)]
enum Source {
    Segments(Segments),
    /// With the beginning of the next frame.
    Direct(direct::Reader, Vec<u8>),
}

/// Reads the frames of the other end.
#[derive(Debug)]
pub struct Receiver {
    paths: Paths,
    source: Source,
    frames: VecDeque<Frame>,
    /// When the peer's lock was last tested. `None` if its file has changed since.
    checked: Option<Instant>,
    is_over: bool,
}

impl Receiver {
    pub(super) fn new(paths: Paths) -> Receiver {
        let source = Source::Segments(Segments::of(&paths));
        Receiver { paths, source, frames: VecDeque::new(), checked: Some(Instant::now()), is_over: false }
    }

    /// Moves both directions of this end to a connection. Only the client's first frame may have been sent before.
    pub fn switch(&mut self, sender: &mut Sender, connection: direct::Connection) {
        let (writer, reader) = connection.split();
        sender.direct = Some(writer);
        self.source = Source::Direct(reader, Vec::new());
    }

    /// Waits a short time for a frame.
    pub fn receive(&mut self) -> Result<Received> {
        self.receive_unless(&[])
    }

    /// The same, but the wait also ends when one of `others` is readable.
    pub fn receive_unless(&mut self, others: &[BorrowedFd<'_>]) -> Result<Received> {
        if self.frames.is_empty() {
            if self.checked.is_none_or(|checked| checked.elapsed() >= fallback()) {
                self.checked = Some(Instant::now());
                self.is_over |= match self.paths.is_peer_alive()? {
                    Some(is_alive) => !is_alive,
                    // A server that has no entry may be yet to arrive.
                    None => self.paths.peer == "client" || !exists(&self.paths.dir)?,
                };
            }
            self.read()?;
        }
        match self.frames.pop_front() {
            Some(frame) => Ok(Received::Frame(frame)),
            None if self.is_over => Ok(Received::End),
            None => self.wait(others).map(|()| Received::Nothing),
        }
    }

    fn read(&mut self) -> Result<()> {
        match &mut self.source {
            Source::Segments(segments) => segments.read(&self.paths, &mut self.frames),
            Source::Direct(reader, bytes) => {
                let dir = &self.paths.dir;
                while self.frames.is_empty() {
                    match reader.read(bytes).at("read from", dir)? {
                        Arrival::Bytes => _ = bytes.drain(..Frame::decode_all(bytes, dir, &mut self.frames)?),
                        Arrival::Nothing => break,
                        Arrival::End => {
                            self.is_over = true;
                            break;
                        }
                    }
                }
                Ok(())
            }
        }
    }

    fn wait(&mut self, others: &[BorrowedFd<'_>]) -> Result<()> {
        let timeout = fallback() / 5;
        match &mut self.source {
            Source::Segments(segments) => {
                let has_left = segments.wait(&self.paths, timeout, others)?;
                self.checked.take_if(|_| has_left);
                Ok(())
            }
            Source::Direct(reader, _) => reader.wait(timeout, others).at("wait for", &self.paths.dir),
        }
    }
}

/// The peer's segments.
#[derive(Debug)]
struct Segments {
    watch: Watch<()>,
    wakeups: Option<wakeup::Listener>,
    segment: u64,
    offset: u64,
}

impl Segments {
    fn of(paths: &Paths) -> Segments {
        let watch = Watch::of(&paths.dir);
        let wakeups = wakeup::Listener::bind(paths)
            .inspect_err(|error| tracing::debug!(%error, "only the watch reports the peer's frames"))
            .ok();
        Segments { watch, wakeups, segment: 0, offset: 0 }
    }

    fn read(&mut self, paths: &Paths, frames: &mut VecDeque<Frame>) -> Result<()> {
        let path = paths.segment(paths.peer, self.segment);
        let Some(mut file) = disk::optional(File::open(&path).at("open", &path))? else { return Ok(()) };
        file.seek(SeekFrom::Start(self.offset)).at("read", &path)?;
        let mut bytes = Vec::new();
        file.take(SEGMENT_BYTES + frame::FRAME_MAX).read_to_end(&mut bytes).at("read", &path)?;
        self.offset += Frame::decode_all(&bytes, &path, frames)? as u64;
        if self.offset >= SEGMENT_BYTES {
            self.segment += 1;
            self.offset = 0;
            Disk::default().remove(&path)?;
        }
        Ok(())
    }

    /// Returns whether the peer's entry has been removed.
    fn wait(&mut self, paths: &Paths, timeout: Duration, others: &[BorrowedFd<'_>]) -> Result<bool> {
        let wakeups = self.wakeups.as_ref().map(wakeup::Listener::fd);
        let changes = self.watch.wait(timeout, &[wakeups.as_slice(), others].concat());
        self.wakeups.iter().for_each(wakeup::Listener::clear);
        Ok(changes.touches_name(&(), |name| name == paths.peer) && !exists(&paths.dir.join(paths.peer))?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::next;
    use super::super::{Start, Stream};
    use super::*;

    #[test]
    fn a_frame_wakes_the_peer_on_the_same_host() {
        use rustix::event::{PollFd, PollFlags, Timespec};
        let is_woken = |receiver: &Receiver| {
            let Source::Segments(segments) = &receiver.source else { unreachable!() };
            let socket = PollFd::from_borrowed_fd(segments.wakeups.as_ref().unwrap().fd(), PollFlags::IN);
            rustix::event::poll(&mut [socket], Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) == Ok(1)
        };
        let streams = tempfile::tempdir().unwrap();
        let name = disk::unique();
        let (client, _) = Stream::create(streams.path(), &name, Start::default()).unwrap();
        let (_server, mut sender) = Stream::accept(streams.path(), &name).unwrap();
        let mut receiver = client.receiver();
        assert!(!is_woken(&receiver));
        // More frames than the socket holds, and a second receiver, which gets no socket.
        let mut second = client.receiver();
        for number in 0..1000 {
            sender.send(&Frame::Exit(number)).unwrap();
        }
        assert!(is_woken(&receiver));
        for number in 0..1000 {
            assert_eq!(next(&mut receiver), Received::Frame(Frame::Exit(number)));
            assert_eq!(next(&mut second), Received::Frame(Frame::Exit(number)));
        }
        let is_cleared =
            (0..1000).any(|_| receiver.receive().unwrap() == Received::Nothing && !is_woken(&receiver));
        assert!(is_cleared);
    }
}

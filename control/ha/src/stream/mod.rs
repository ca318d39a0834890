//! A byte stream between two processes of one user on different hosts, through files on the mount.
//!
//! ```text
//! streams/NAME/          0700. Its owner is the authentication.
//!   client, server       locked by the two ends while they live
//!   client.N, server.N   what each end sends: append-only segments of frames
//! ```
//!
//! The caller chooses the directory and the name. Jobs have their streams in the control directory, and a VM in its own.
//!
//! 1. Frames arrive whole and in order. A sender closes its segment after each frame, which makes the frame visible on
//!    other hosts. It also syncs the segment unless the peer uses the same mount, which makes the mounts report it at once.
//!    `frames_arrive_in_order_across_segments`
//! 2. A stream takes bounded space: the receiver removes each segment that it has read, and the sender waits for that.
//! 3. Each end notices the death of the other. `the_end_of_the_peer_ends_the_stream`

mod frame;
pub mod terminal;
mod wakeup;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

pub use frame::{Frame, Start, Step, Task, Usage};

use files::disk::{self, Disk};
use files::layout::exists;
use files::watch::{self, Watch, fallback};
use files::{At, Error, Result, shown};

use crate::presence::{self, Presence};

/// A segment ends with the frame that takes it to this size.
const SEGMENT_BYTES: u64 = 1 << 20;
/// Segments that may be unread.
const WINDOW: u64 = 8;
/// The most data in one frame.
pub const CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, Clone)]
struct Paths {
    dir: PathBuf,
    /// That of the mount.
    device: u64,
    own: &'static str,
    peer: &'static str,
}

impl Paths {
    fn segment(&self, end: &str, number: u64) -> PathBuf {
        self.dir.join(format!("{end}.{number}"))
    }

    fn is_peer_alive(&self) -> Result<Option<bool>> {
        presence::is_alive(&self.dir.join(self.peer))
    }
}

/// One end of a stream. The stream ends when this is dropped.
#[derive(Debug)]
pub struct Stream {
    paths: Paths,
    _presence: Presence,
}

impl Stream {
    /// Makes a stream in the directory `streams`, whose first frame is `start`, and returns its client end.
    pub fn create(streams: &Path, name: &str, start: Start) -> Result<(Stream, Sender)> {
        // The temporary name does not show the final one, which another user could take first.
        let (disk, new) = (Disk::default(), streams.join(format!("{}{}", disk::UNFINISHED, disk::unique())));
        if !disk.make_dir(&new, 0o700)? {
            return Err(Error::Format { path: new, reason: "it exists already".into() });
        }
        let presence = Presence::enter(new.join("client"))?;
        let device = new.metadata().at("stat", &new)?.dev();
        let mut sender = Sender::new(Paths { dir: new.clone(), device, own: "client", peer: "server" });
        sender.send(&Frame::Start(start))?;
        sender.paths.dir = streams.join(name);
        disk.rename(&new, &sender.paths.dir)?;
        Ok((Stream { paths: sender.paths.clone(), _presence: presence }, sender))
    }

    /// Becomes the server end of a stream of the calling user.
    pub fn accept(streams: &Path, name: &str) -> Result<(Stream, Sender)> {
        let dir = streams.join(name);
        let found = dir.symlink_metadata().at("find", &dir)?;
        let paths = Paths { dir, device: found.dev(), own: "server", peer: "client" };
        // The parent is sticky or the user's own, so no other user can replace the directory after this check.
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0
        {
            return Err(Error::Format {
                path: shown(&paths.dir),
                reason: "it is not private to this user".into(),
            });
        }
        let presence = Presence::enter(paths.dir.join(paths.own))?;
        Ok((Stream { paths: paths.clone(), _presence: presence }, Sender::new(paths)))
    }

    /// Whether a stream has had a server.
    pub fn is_accepted(streams: &Path, name: &str) -> Result<bool> {
        exists(&streams.join(name).join("server"))
    }

    /// Reads the peer's frames from the first one on.
    pub fn receiver(&self) -> Receiver {
        let watch = Watch::of(&self.paths.dir);
        let wakeups = wakeup::Listener::bind(&self.paths)
            .inspect_err(|error| tracing::debug!(%error, "only the watch reports the peer's frames"))
            .ok();
        let (paths, frames) = (self.paths.clone(), VecDeque::new());
        Receiver {
            paths,
            watch,
            wakeups,
            segment: 0,
            offset: 0,
            frames,
            checked: Some(Instant::now()),
            is_over: false,
        }
    }

    /// Whether the other end has arrived and still lives.
    pub fn is_peer_alive(&self) -> Result<bool> {
        Ok(self.paths.is_peer_alive()? == Some(true))
    }

    /// Returns when the other end has removed the stream, or has died.
    pub fn await_end(&self) -> Result<()> {
        watch::until(&self.paths.dir, || Ok((!self.is_peer_alive()?).then_some(())))
    }

    /// Removes the stream's files, which the other end takes for the end of this one.
    pub fn remove(self) {
        if let Err(error) = Disk::default().remove_tree(&self.paths.dir) {
            tracing::debug!(%error, "the master removes the stream when its job is over");
        }
    }
}

/// Writes the frames of one end.
#[derive(Debug)]
pub struct Sender {
    paths: Paths,
    segment: u64,
    length: u64,
}

impl Sender {
    fn new(paths: Paths) -> Sender {
        Sender { paths, segment: 0, length: 0 }
    }

    /// Waits while the peer is a whole window behind.
    pub fn send(&mut self, frame: &Frame) -> Result<()> {
        self.send_all(std::slice::from_ref(frame))
    }

    /// Sends frames with one write for each segment.
    pub fn send_all(&mut self, frames: &[Frame]) -> Result<()> {
        let mut frames = frames.iter().peekable();
        while frames.peek().is_some() {
            if self.length >= SEGMENT_BYTES {
                (self.segment, self.length) = (self.segment + 1, 0);
                self.wait_for_room()?;
            }
            let (path, mut bytes) = (self.paths.segment(self.paths.own, self.segment), Vec::new());
            while let Some(frame) = frames.next_if(|_| self.length + (bytes.len() as u64) < SEGMENT_BYTES) {
                bytes.extend(frame.encode()?);
            }
            let mut file =
                File::options().append(true).create(true).mode(0o600).open(&path).at("open", &path)?;
            file.write_all(&bytes).at("write", &path)?;
            self.length += bytes.len() as u64;
            if !wakeup::is_listening(&self.paths) {
                file.sync_data().at("sync", &path)?;
            }
            nix::unistd::close(file).at("write", &path)?;
            let _the_watch_reports_it_too = wakeup::send(&self.paths);
        }
        Ok(())
    }

    fn wait_for_room(&self) -> Result<()> {
        let Some(oldest) = self.segment.checked_sub(WINDOW) else { return Ok(()) };
        watch::until(&self.paths.dir, || {
            let is_full = exists(&self.paths.segment(self.paths.own, oldest))?;
            if is_full && self.paths.is_peer_alive()? == Some(false) {
                return Err(std::io::ErrorKind::BrokenPipe).at("write to", &self.paths.dir);
            }
            Ok((!is_full).then_some(()))
        })
    }
}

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

/// Reads the frames of the other end.
#[derive(Debug)]
pub struct Receiver {
    paths: Paths,
    watch: Watch<()>,
    wakeups: Option<wakeup::Listener>,
    segment: u64,
    offset: u64,
    frames: VecDeque<Frame>,
    /// When the peer's lock was last tested. `None` if its file has changed since.
    checked: Option<Instant>,
    is_over: bool,
}

impl Receiver {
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
            None => {
                let wakeups = self.wakeups.as_ref().map(wakeup::Listener::fd);
                let changes = self.watch.wait(fallback() / 5, &[wakeups.as_slice(), others].concat());
                self.wakeups.iter().for_each(wakeup::Listener::clear);
                let peer = self.paths.peer;
                let has_left =
                    changes.touches_name(&(), |name| name == peer) && !exists(&self.paths.dir.join(peer))?;
                self.checked.take_if(|_| has_left);
                Ok(Received::Nothing)
            }
        }
    }

    fn read(&mut self) -> Result<()> {
        let (path, mut bytes) = (self.paths.segment(self.paths.peer, self.segment), Vec::new());
        let Some(mut file) = disk::optional(File::open(&path).at("open", &path))? else { return Ok(()) };
        file.seek(SeekFrom::Start(self.offset)).at("read", &path)?;
        file.take(SEGMENT_BYTES + frame::FRAME_MAX).read_to_end(&mut bytes).at("read", &path)?;
        let mut rest = &bytes[..];
        while let Some((frame, length)) = Frame::decode(rest, &path)? {
            self.frames.push_back(frame);
            (self.offset, rest) = (self.offset + length as u64, &rest[length..]);
        }
        if self.offset >= SEGMENT_BYTES {
            (self.segment, self.offset) = (self.segment + 1, 0);
            Disk::default().remove(&path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn next(receiver: &mut Receiver) -> Received {
        std::iter::repeat_with(|| receiver.receive().unwrap())
            .find(|found| *found != Received::Nothing)
            .unwrap()
    }

    #[test]
    fn frames_arrive_in_order_across_segments() {
        let streams = tempfile::tempdir().unwrap();
        let (client, mut sender) = Stream::create(streams.path(), "1.x", Start::default()).unwrap();
        let (server, _) = Stream::accept(streams.path(), "1.x").unwrap();
        let chunk = |number: u8| Frame::Input(vec![number; CHUNK_BYTES - usize::from(number)]);
        let writer = std::thread::spawn(move || {
            (0..50).try_for_each(|number| sender.send(&chunk(number)))?;
            sender.send_all(&Vec::from_iter((50..100).map(chunk)))
        });
        let mut receiver = server.receiver();
        assert_eq!(next(&mut receiver), Received::Frame(Frame::Start(Start::default())));
        for number in 0..100 {
            assert!(next(&mut receiver) == Received::Frame(chunk(number)), "frame {number}");
            assert!(disk::names(&client.paths.dir).unwrap().len() as u64 <= WINDOW + 3);
        }
        writer.join().unwrap().unwrap();
    }

    #[test]
    fn a_frame_wakes_the_peer_on_the_same_host() {
        use rustix::event::{PollFd, PollFlags, Timespec};
        let is_woken = |receiver: &Receiver| {
            let socket = PollFd::from_borrowed_fd(receiver.wakeups.as_ref().unwrap().fd(), PollFlags::IN);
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

    #[test]
    fn the_end_of_the_peer_ends_the_stream() {
        let streams = tempfile::tempdir().unwrap();
        let (client, _) = Stream::create(streams.path(), "1.x", Start::default()).unwrap();
        let (server, mut sender) = Stream::accept(streams.path(), "1.x").unwrap();
        sender.send(&Frame::Exit(3)).unwrap();
        drop(server);
        let mut receiver = client.receiver();
        assert_eq!(
            [next(&mut receiver), next(&mut receiver)],
            [Received::Frame(Frame::Exit(3)), Received::End]
        );
    }

    #[test]
    fn a_directory_that_others_can_write_to_is_no_stream() {
        let streams = tempfile::tempdir().unwrap();
        let (client, _) = Stream::create(streams.path(), "1.x", Start::default()).unwrap();
        std::os::unix::fs::symlink("1.x", streams.path().join("1.link")).unwrap();
        assert!(Stream::accept(streams.path(), "1.link").is_err());
        std::fs::set_permissions(&client.paths.dir, PermissionsExt::from_mode(0o777)).unwrap();
        assert!(Stream::accept(streams.path(), "1.x").is_err());
    }
}

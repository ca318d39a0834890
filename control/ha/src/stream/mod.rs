//! A byte stream between two processes of one user on different hosts, through files on the mount.
//!
//! ```text
//! streams/NAME/          0700. Its owner is the authentication.
//!   client, server       locked by the two ends while they live
//!   client.N, server.N   what each end sends: append-only segments of frames
//! ```
//!
//! The caller chooses the directory and the name. Jobs have their streams in the control directory, and a VM in its own.
//! The frames after the first can take a [`direct`] connection. The locks then still show that the ends live.
//!
//! 1. Frames arrive whole and in order. A sender closes its segment after each frame, which makes the frame visible on
//!    other hosts. It also syncs the segment unless the peer uses the same mount, which makes the mounts report it at once.
//!    `frames_arrive_in_order_across_segments`
//! 2. A stream takes bounded space: the receiver removes each segment that it has read, and the sender waits for that.
//! 3. Each end notices the death of the other. `the_end_of_the_peer_ends_the_stream`

pub mod direct;
mod frame;
mod receiver;
pub mod terminal;
mod wakeup;

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub use frame::{Frame, Start, Step, Task, Usage};
pub use receiver::{Received, Receiver};

use files::disk::{self, Disk};
use files::layout::exists;
use files::watch;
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
        Receiver::new(self.paths.clone())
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
    direct: Option<direct::Writer>,
    segment: u64,
    length: u64,
}

impl Sender {
    fn new(paths: Paths) -> Sender {
        Sender { paths, direct: None, segment: 0, length: 0 }
    }

    /// Waits while the peer is a whole window behind.
    pub fn send(&mut self, frame: &Frame) -> Result<()> {
        self.send_all(std::slice::from_ref(frame))
    }

    /// Sends frames with one write for each segment.
    pub fn send_all(&mut self, frames: &[Frame]) -> Result<()> {
        if let Some(writer) = &mut self.direct {
            let encoded = frames.iter().map(Frame::encode).collect::<Result<Vec<_>>>()?;
            return writer.write(&encoded.concat()).at("write to", &self.paths.dir);
        }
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    pub fn next(receiver: &mut Receiver) -> Received {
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
    fn a_connection_carries_the_frames_and_the_end() {
        let streams = tempfile::tempdir().unwrap();
        let (client, mut orders) = Stream::create(streams.path(), "1.x", Start::default()).unwrap();
        let (server, mut reports) = Stream::accept(streams.path(), "1.x").unwrap();
        let mut at_client = client.receiver();
        let mut at_server = server.receiver();
        assert_eq!(next(&mut at_server), Received::Frame(Frame::Start(Start::default())));
        let [accepted, made] = direct::tests::pair();
        at_client.switch(&mut orders, accepted);
        at_server.switch(&mut reports, made);
        let chunk = |number: u8| Frame::Input(vec![number; CHUNK_BYTES - usize::from(number)]);
        let writer = std::thread::spawn(move || orders.send_all(&Vec::from_iter((0..50).map(chunk))));
        for number in 0..50 {
            assert!(next(&mut at_server) == Received::Frame(chunk(number)), "frame {number}");
        }
        writer.join().unwrap().unwrap();
        reports.send(&Frame::Exit(3)).unwrap();
        drop(at_server);
        assert_eq!(next(&mut at_client), Received::Frame(Frame::Exit(3)));
        assert_eq!(next(&mut at_client), Received::End);
        assert!(!client.paths.segment("server", 0).exists());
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

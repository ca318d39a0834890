//! The user's end of a stream to a VM's runner.
//!
//! A stream's owner is its authentication, so root acts as the VM's owner in each call on it.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::user_dir::UserDir;
use files::watch::POLL;
use files::{At, Error, Result, refuse};
use ha::stream::{CHUNK_BYTES, Frame, Received, Receiver, Sender, Start, Stream};

use super::Client;
use super::owner::Owner;
use crate::state::{Goal, Run, Vm};
use crate::stream_kind::Kind;

// Names in a VM's directory.
pub(crate) const STREAMS: &str = "streams";
/// The console's log: the older part and the current one.
pub(crate) const LOGS: [&str; 2] = ["console.log.1", "console.log"];
/// The exit code if a command's own is unknown, as with ssh.
pub(crate) const LOST: u8 = 255;
/// A VM's runner takes up a stream at once, also while the guest boots.
const HOST_WITHIN: Duration = Duration::from_secs(20);
/// The bytes that are kept of the errors of a command that the user has not written.
const ERRORS_MAX: usize = 4096;

/// An open stream to one run of a VM. Dropping it ends what the runner does for it.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    client: &'a Client,
    vm: String,
    run: u64,
    owner: Owner,
    /// The stream's name.
    name: String,
    /// `None` only while this is dropped.
    stream: Option<Stream>,
    receiver: Receiver,
    /// When the runner has to have started, with the error for that. `None` once it has.
    deadline: Option<(Instant, String)>,
    opened: Instant,
    /// When the VM's record was last read.
    checked: Instant,
    feeder: Option<JoinHandle<Result<()>>>,
    /// The bytes of input that have been sent.
    fed: Arc<AtomicU64>,
    /// The stream's paths lead through this descriptor.
    dir: Arc<UserDir>,
}

/// Sends what is written to it as input.
struct Feed {
    sender: Sender,
    owner: Owner,
    fed: Arc<AtomicU64>,
    _dir: Arc<UserDir>,
}

impl Feed {
    fn send(&mut self, frame: &Frame) -> Result<()> {
        self.owner.act(|| self.sender.send(frame))
    }
}

impl Write for Feed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.send(&Frame::Input(bytes.to_vec())).map_err(io::Error::other)?;
        self.fed.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Client {
    /// Waits at most `patience` until QEMU runs a VM that is starting, and returns that run.
    ///
    /// # Errors
    /// The VM is another user's, or is not running.
    pub fn wait_for_run(&self, vm: &str, patience: Duration) -> Result<Run> {
        let begun = Instant::now();
        self.directory(vm)?;
        self.wait(|| match self.machines()?.vms.get(vm).map(|vm| (vm.goal, &vm.run)) {
            Some((_, Some(run))) if run.phase.has_guest() => Ok(Some(run.clone())),
            Some((Goal::Running, _)) if begun.elapsed() < patience => Ok(None),
            _ => refuse(format!("the VM {vm} is not running")),
        })
    }

    /// Opens a stream to a VM. The VM has `patience` to start, and its guest to answer.
    pub(crate) fn open_session(
        &self,
        vm: &str,
        kind: Kind,
        words: Vec<String>,
        patience: Duration,
    ) -> Result<(Session<'_>, Sender)> {
        let (dir, begun) = (Arc::new(self.directory(vm)?), Instant::now());
        let run = self.wait_for_run(vm, patience)?;
        let needs = match kind {
            Kind::Plain | Kind::Input | Kind::Download | Kind::Upload if !words.is_empty() => {
                ": its guest has to run qemu-guest-agent"
            }
            _ => "",
        };
        let late = format!("the VM {vm} has not answered within {} s{needs}", patience.as_secs());
        let (owner, name, start) = (Owner::of(&dir)?, kind.new_name(), Start { words, ..Start::default() });
        let (receiver, stream, sender) = owner.act(|| {
            let (stream, sender) = Stream::create(&dir.path().join(STREAMS), &name, start)?;
            Ok((stream.receiver(), stream, sender))
        })?;
        let session = Session {
            client: self,
            vm: vm.to_owned(),
            run: run.number,
            owner,
            name,
            stream: Some(stream),
            receiver,
            deadline: Some((begun + patience, late)),
            opened: Instant::now(),
            checked: Instant::now(),
            feeder: None,
            fed: Arc::default(),
            dir,
        };
        Ok((session, sender))
    }
}

impl Session<'_> {
    /// Waits a short time for the runner's next frame.
    ///
    /// # Errors
    /// The runner does not answer or has ended, or the source of the input has failed.
    pub fn next(&mut self) -> Result<Option<Frame>> {
        match self.owner.act(|| self.receiver.receive())? {
            Received::Frame(frame) => {
                self.deadline.take_if(|_| frame == Frame::Started);
                Ok(Some(frame))
            }
            Received::Nothing => self.check().map(|()| None),
            Received::End => self.lost(),
        }
    }

    fn lost<T>(&self) -> Result<T> {
        refuse(format!("the VM {} has stopped or moved", self.vm))
    }

    fn check(&mut self) -> Result<()> {
        if let Some(feeder) = self.feeder.take_if(|feeder| feeder.is_finished()) {
            feeder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        if let Some((_, late)) = self.deadline.take_if(|(deadline, _)| Instant::now() > *deadline) {
            return refuse(late);
        }
        if self.checked.elapsed() < POLL {
            return Ok(());
        }
        self.checked = Instant::now();
        if self.deadline.is_some()
            && self.opened.elapsed() > HOST_WITHIN
            && !self.owner.act(|| Stream::is_accepted(&self.dir.path().join(STREAMS), &self.name))?
        {
            return refuse(format!("the host of the VM {} does not answer", self.vm));
        }
        let is_same_run = |vm: &Vm| vm.run.as_ref().is_some_and(|run| run.number == self.run);
        if self.client.machines()?.vms.get(&self.vm).is_some_and(is_same_run) { Ok(()) } else { self.lost() }
    }

    /// Calls `source` in a thread, and sends what it writes as input. Only its success ends the input.
    pub fn feed(
        &mut self,
        sender: Sender,
        source: impl FnOnce(&mut dyn Write) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let mut feed = Feed { sender, owner: self.owner, fed: self.fed.clone(), _dir: self.dir.clone() };
        let work = move || {
            source(&mut feed)?;
            feed.send(&Frame::InputEnd)
        };
        let thread = std::thread::Builder::new().name("input".into()).spawn(work);
        self.feeder = Some(thread.at("start a thread for", Path::new("the input"))?);
        Ok(())
    }

    /// The bytes of input that have been sent.
    pub fn fed(&self) -> u64 {
        self.fed.load(Ordering::Relaxed)
    }

    /// Waits a short time for the next output. It gathers the errors in `errors`, and fails with them.
    ///
    /// `None` means that the work has succeeded. The output is empty if nothing has arrived.
    pub fn next_output(&mut self, errors: &mut Vec<u8>) -> Result<Option<Vec<u8>>> {
        match self.next()? {
            Some(Frame::Output(bytes)) => return Ok(Some(bytes)),
            Some(Frame::Errors(bytes)) => {
                errors.extend(bytes.into_iter().take(ERRORS_MAX.saturating_sub(errors.len())))
            }
            Some(Frame::Exit(0)) => return Ok(None),
            Some(Frame::Exit(status)) => {
                let said = String::from_utf8_lossy(errors);
                let lines: Vec<_> = said.lines().map(|line| line.trim_start_matches("brickyard: ")).collect();
                let why = if lines.is_empty() { format!("exit status {status}") } else { lines.join("; ") };
                return Err(Error::Refused(format!("{}: {}", self.vm, why.replace(char::is_control, " "))));
            }
            _ => {}
        }
        Ok(Some(Vec::new()))
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        let stream = self.stream.take();
        let removed = self.owner.act(|| {
            stream.into_iter().for_each(Stream::remove);
            Ok(())
        });
        if let Err(error) = removed {
            tracing::debug!(%error, "the runner removes the stream");
        }
    }
}

//! The user's end of `vm console`, `vm exec` and `vm logs`.

use std::fs::File;
use std::io::{IsTerminal, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use files::watch::POLL;
use files::{At, Result, Stop, disk, refuse, users};
use ha::stream::terminal::Raw;
use ha::stream::{Frame, Received, Sender, Start, Stream};

use super::Client;
use crate::state::{Goal, Vm};

// Names in a VM's directory.
pub(crate) const STREAMS: &str = "streams";
/// The console's log: the older part and the current one.
pub(crate) const LOGS: [&str; 2] = ["console.log.1", "console.log"];
/// The exit code if a command's own is unknown, as with ssh.
pub(crate) const LOST: u8 = 255;
/// A VM's runner takes up a stream at once, also while the guest boots.
const HOST_WITHIN: Duration = Duration::from_secs(20);
/// Ctrl-], which ends a console session.
const ESCAPE: u8 = 0x1d;

fn print(mut to: impl Write, bytes: &[u8]) -> Result<()> {
    to.write_all(bytes).and_then(|()| to.flush()).at("write to", Path::new("the output"))
}

impl Client {
    /// Connects the terminal to a VM's serial console until Ctrl-] or the end of the input.
    ///
    /// # Errors
    /// The VM is not running or is another user's, or the connection is lost.
    pub fn console(&self, name: &str) -> Result<()> {
        self.converse(name, Vec::new(), Duration::from_secs(30)).map(drop)
    }

    /// Runs a command as root in a guest, and returns its exit code. The guest has `patience` to boot.
    ///
    /// # Errors
    /// As for [`Client::console`], or the guest has no agent.
    pub fn exec(&self, name: &str, words: Vec<String>, patience: Duration) -> Result<u8> {
        Ok(u8::try_from(self.converse(name, words, patience)?).unwrap_or(LOST))
    }

    /// Root becomes the VM's owner for good, because a stream's owner is its authentication.
    fn converse(&self, name: &str, words: Vec<String>, patience: Duration) -> Result<i32> {
        let (dir, is_console, begun) = (self.directory(name)?, words.is_empty(), Instant::now());
        let run = self.wait(|| match self.machines()?.vms.get(name).map(|vm| (vm.goal, &vm.run)) {
            Some((_, Some(run))) if run.phase.has_guest() => Ok(Some(run.number)),
            Some((Goal::Running, _)) if begun.elapsed() < patience => Ok(None),
            _ => refuse(format!("the VM {name} is not running")),
        })?;
        let is_same_run = |vm: &Vm| vm.run.as_ref().is_some_and(|now| now.number == run);
        users::become_uid(dir.uid)?;
        let (streams, own, made) = (dir.path().join(STREAMS), disk::unique(), Instant::now());
        let (stream, sender) = Stream::create(&streams, &own, Start { words, ..Start::default() })?;
        let (mut receiver, mut sender, mut checked) = (stream.receiver(), Some(sender), Instant::now());
        let (detached, mut raw) = (Stop::new(), None);
        let mut talk = || loop {
            match receiver.receive()? {
                _ if detached.is_set() => return Ok(0),
                Received::Frame(Frame::Started) => {
                    if let Some(sender) = sender.take().filter(|_| is_console) {
                        raw = start_input(name, sender, detached.clone())?;
                    }
                }
                Received::Frame(Frame::Output(bytes)) => print(std::io::stdout(), &bytes)?,
                Received::Frame(Frame::Errors(bytes)) => print(std::io::stderr(), &bytes)?,
                Received::Frame(Frame::Exit(status)) => return Ok(status),
                Received::Nothing if sender.is_some() && begun.elapsed() > patience => {
                    let needs = if is_console { "" } else { ": its guest has to run qemu-guest-agent" };
                    return refuse(format!(
                        "the VM {name} has not answered within {} s{needs}",
                        patience.as_secs()
                    ));
                }
                Received::Nothing if checked.elapsed() < POLL => {}
                Received::Nothing
                    if sender.is_some()
                        && made.elapsed() > HOST_WITHIN
                        && !Stream::is_accepted(&streams, &own)? =>
                {
                    return refuse(format!("the host of the VM {name} does not answer"));
                }
                Received::Nothing if self.machines()?.vms.get(name).is_some_and(is_same_run) => {
                    checked = Instant::now()
                }
                Received::Frame(_) => {}
                Received::Nothing | Received::End => {
                    return refuse(format!("the VM {name} has stopped or moved"));
                }
            }
        };
        let status = talk();
        stream.remove();
        status
    }

    /// Copies a VM's console log to `to`. With `follow` it goes on until that is set.
    ///
    /// # Errors
    /// The VM does not exist or is another user's.
    pub fn logs(&self, name: &str, mut to: impl Write, follow: Option<&Stop>) -> Result<()> {
        let dir = self.directory(name)?;
        // The inode of the last file that was read, and the position in it.
        let mut place = None;
        loop {
            let logs = LOGS.iter().filter_map(|log| disk::optional(dir.file(log)).transpose());
            let mut logs = logs
                .map(|log| log.and_then(|log| Ok((log.metadata().at("stat", &dir.path())?.ino(), log))))
                .collect::<Result<Vec<_>>>()?;
            let first =
                logs.iter().position(|(inode, _)| place.is_some_and(|(last, _)| last == *inode)).unwrap_or(0);
            for (inode, log) in &mut logs[first..] {
                let (offset, mut bytes) =
                    (place.filter(|(last, _)| last == inode).map_or(0, |(_, offset)| offset), Vec::new());
                log.seek(SeekFrom::Start(offset))
                    .and_then(|_| log.read_to_end(&mut bytes))
                    .at("read the log in", &dir.path())?;
                print(&mut to, &bytes)?;
                place = Some((*inode, offset + bytes.len() as u64));
            }
            if follow.is_none_or(|stop| stop.wait(POLL / 4)) {
                return Ok(());
            }
        }
    }
}

/// Passes standard input to the console, and sets `detached` at the escape key.
fn start_input(name: &str, mut sender: Sender, detached: Stop) -> Result<Option<Raw>> {
    let (what, is_terminal) = (Path::new("standard input"), std::io::stdin().is_terminal());
    if is_terminal {
        eprintln!("Connected to the console of {name}. Ctrl-] disconnects.");
    }
    let (raw, mut input) = (
        Raw::enter().at("set up", what)?,
        File::from(std::io::stdin().as_fd().try_clone_to_owned().at("read", what)?),
    );
    // If sending fails, the stream is broken, and the receiver reports that.
    let pass = move || -> Result<()> {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = input.read(&mut buffer) {
            if is_terminal && buffer[..length].contains(&ESCAPE) {
                detached.set();
                return Ok(());
            }
            sender.send(&Frame::Input(buffer[..length].to_vec()))?;
        }
        sender.send(&Frame::InputEnd)
    };
    std::thread::Builder::new().name("input".into()).spawn(pass).at("start a thread for", what)?;
    Ok(raw)
}

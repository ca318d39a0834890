//! `vm console`, `vm exec` and `vm logs`.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use files::watch::POLL;
use files::{At, Result, Stop, disk};
use ha::stream::terminal::Raw;
use ha::stream::{CHUNK_BYTES, Frame};

use super::Client;
use super::session::{LOGS, LOST, Session};
use crate::stream_kind::Kind;

/// Ctrl-], which ends a console session.
const ESCAPE: u8 = 0x1d;
const CONSOLE_WITHIN: Duration = Duration::from_secs(30);

fn print(mut to: impl Write, bytes: &[u8]) -> Result<()> {
    to.write_all(bytes).and_then(|()| to.flush()).at("write to", Path::new("the output"))
}

/// Copies standard input to `to`. If `detached` is given, the escape key ends the copy and sets it.
fn pass_input(to: &mut dyn Write, detached: Option<&Stop>) -> Result<()> {
    let mut pass = || {
        let (mut input, mut buffer) =
            (File::from(io::stdin().as_fd().try_clone_to_owned()?), vec![0; CHUNK_BYTES]);
        loop {
            let bytes = input.read(&mut buffer).map(|length| &buffer[..length])?;
            match detached.filter(|_| bytes.contains(&ESCAPE)) {
                Some(detached) => detached.set(),
                None if bytes.is_empty() => {}
                None => {
                    to.write_all(bytes)?;
                    continue;
                }
            }
            return io::Result::Ok(());
        }
    };
    pass().at("pass on", Path::new("standard input"))
}

/// Prints the runner's output until it sends an exit status or `detached` is set. `started` is called once.
fn converse(
    session: &mut Session<'_>,
    detached: &Stop,
    started: impl FnOnce(&mut Session<'_>) -> Result<()>,
) -> Result<i32> {
    let mut started = Some(started);
    loop {
        match session.next() {
            _ if detached.is_set() => return Ok(0),
            Ok(Some(Frame::Started)) => started.take().map_or(Ok(()), |started| started(session))?,
            Ok(Some(Frame::Output(bytes))) => print(io::stdout(), &bytes)?,
            Ok(Some(Frame::Errors(bytes))) => print(io::stderr(), &bytes)?,
            Ok(Some(Frame::Exit(status))) => return Ok(status),
            other => other.map(drop)?,
        }
    }
}

impl Client {
    /// Connects the terminal to a VM's serial console until Ctrl-] or the end of the input.
    ///
    /// # Errors
    /// The VM is not running or is another user's, or the connection is lost.
    pub fn console(&self, name: &str) -> Result<()> {
        let (mut session, sender) = self.open_session(name, Kind::Plain, Vec::new(), CONSOLE_WITHIN)?;
        let (detached, mut raw) = (Stop::new(), None);
        let status = converse(&mut session, &detached, |session| {
            let escape = io::stdin().is_terminal().then(|| detached.clone());
            if escape.is_some() {
                eprintln!("Connected to the console of {name}. Ctrl-] disconnects.");
            }
            raw = Raw::enter().at("set up", Path::new("standard input"))?;
            session.feed(sender, move |to| pass_input(to, escape.as_ref()))
        });
        drop(raw);
        status.map(drop)
    }

    /// Runs a command as root in a guest, and returns its exit code. The guest has `patience` to boot. With `has_input`
    /// the command reads this process's standard input.
    ///
    /// # Errors
    /// As for [`Client::console`], or the guest has no agent.
    pub fn exec(&self, name: &str, words: Vec<String>, has_input: bool, patience: Duration) -> Result<u8> {
        let kind = if has_input { Kind::Input } else { Kind::Plain };
        let (mut session, sender) = self.open_session(name, kind, words, patience)?;
        let status = converse(&mut session, &Stop::new(), |session| match has_input {
            true => session.feed(sender, |to| pass_input(to, None)),
            false => Ok(()),
        })?;
        Ok(u8::try_from(status).unwrap_or(LOST))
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

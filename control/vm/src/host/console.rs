//! A guest's serial console: its log, and the users who are attached to it.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use files::disk::Disk;
use files::user_dir::UserDir;
use files::{At, Result};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use crate::client::session::LOGS;
use crate::qemu::Qemu;

/// The log is renamed at this size, which drops the one before it.
const LOG_BYTES: u64 = 4 << 20;
/// A serial port delivers single bytes. Those of this much time are written together.
const GATHER_FOR: Duration = Duration::from_millis(10);
/// A user who is so many pieces behind misses output.
const BACKLOG: usize = 256;

#[derive(Debug)]
pub(super) struct Console {
    socket: UnixStream,
    listeners: Mutex<Vec<SyncSender<Vec<u8>>>>,
}

impl Console {
    pub fn attach(qemu: &mut Qemu) -> Result<Console> {
        let (socket, far) = UnixStream::pair().at("make a socket for", Path::new("the console"))?;
        qemu.console(far)?;
        Ok(Console { socket, listeners: Mutex::default() })
    }

    /// Passes on the guest's output until QEMU ends.
    pub fn record(&self, dir: &UserDir) {
        let (mut buffer, mut log) = (vec![0; 64 << 10], None);
        while let Ok(length @ 1..) = (&self.socket).read(&mut buffer) {
            let output = &buffer[..length];
            let mut listeners = self.listeners.lock();
            listeners
                .retain(|to| !matches!(to.try_send(output.to_vec()), Err(TrySendError::Disconnected(_))));
            drop(listeners);
            // A full disk must not stop the guest. The next piece opens the log again.
            log = append(dir, log, output)
                .inspect_err(|error| tracing::debug!(%error, "no log"))
                .ok()
                .flatten();
            std::thread::sleep(GATHER_FOR);
        }
    }

    /// The output from now on.
    pub fn listen(&self) -> Receiver<Vec<u8>> {
        let (sender, receiver) = sync_channel(BACKLOG);
        self.listeners.lock().push(sender);
        receiver
    }

    pub fn type_in(&self, input: &[u8]) -> Result<()> {
        (&self.socket).write_all(input).at("write to", Path::new("the console"))
    }
}

/// Returns the open log with its size, unless it has become the old one.
fn append(dir: &UserDir, log: Option<(File, u64)>, output: &[u8]) -> Result<Option<(File, u64)>> {
    let [old, current] = LOGS.map(|name| dir.path().join(name));
    let open = || {
        let file = dir.file_with(LOGS[1], OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE)?;
        file.metadata().map(|found| found.len()).at("stat", &current).map(|size| (file, size))
    };
    let (mut file, size) = log.map_or_else(open, Ok)?;
    file.write_all(output).at("write", &current)?;
    match size + output.len() as u64 {
        LOG_BYTES.. => Disk::default().rename(&current, &old).map(|()| None),
        size => Ok(Some((file, size))),
    }
}

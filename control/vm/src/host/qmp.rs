//! A client of the QEMU Machine Protocol.

use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use files::{At, Result};
use serde_json::{Value, json};

use crate::port::Port;

/// QEMU answers late while it starts or flushes a disk.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// The most events that are read in one go.
const EVENTS_MAX: usize = 1000;

/// What QEMU's events have said.
#[derive(Debug, Default)]
pub(super) struct Events {
    pub is_running: bool,
    /// The guest itself has ended QEMU.
    pub has_powered_off: bool,
    /// The status of the last migration.
    pub migration: String,
}

#[derive(Debug)]
pub(super) struct Qmp {
    port: Port,
    last_id: u64,
    pub events: Events,
}

impl Qmp {
    /// A client, and the end that QEMU gets.
    pub fn new() -> Result<(Qmp, UnixStream)> {
        let (port, far) = Port::pair().at("make a socket for", Path::new("QEMU"))?;
        Ok((Qmp { port, last_id: 0, events: Events::default() }, far))
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.port.fd()
    }

    /// The next message, or `None` at the deadline.
    fn message(&mut self, deadline: Instant) -> io::Result<Option<Value>> {
        let Some(line) = self.port.line(deadline)? else { return Ok(None) };
        let message: Value = serde_json::from_slice(&line)?;
        match message["event"].as_str() {
            Some("STOP" | "SUSPEND") => self.events.is_running = false,
            Some("RESUME" | "WAKEUP") => self.events.is_running = true,
            Some("SHUTDOWN") => self.events.has_powered_off = message["data"]["guest"] == true,
            Some("MIGRATION") => {
                self.events.migration = message["data"]["status"].as_str().unwrap_or_default().into()
            }
            _ => {}
        }
        Ok(Some(message))
    }

    /// Reads the events that have arrived. The end of QEMU shows in its exit, and not here.
    pub fn read_events(&mut self) {
        std::iter::from_fn(|| self.message(Instant::now()).ok()?).take(EVENTS_MAX).for_each(drop);
    }

    pub fn call(&mut self, command: &'static str, arguments: Value) -> Result<Value> {
        self.last_id += 1;
        let (id, deadline) = (self.last_id, Instant::now() + ANSWER_WITHIN);
        let request = json!({ "execute": command, "arguments": arguments, "id": id });
        let mut exchange = || {
            self.port.send(format!("{request}\n").as_bytes(), deadline)?;
            while let Some(mut message) = self.message(deadline)?.filter(|_| Instant::now() < deadline) {
                match message["error"]["desc"].as_str() {
                    _ if message["id"] != id => {}
                    Some(error) => return Err(io::Error::other(format!("{error:.300}"))),
                    None => return Ok(message["return"].take()),
                }
            }
            Err(io::ErrorKind::TimedOut.into())
        };
        exchange().at("run QEMU's command", Path::new(command))
    }

    /// Gives QEMU a descriptor under a name.
    pub fn give(&mut self, name: &str, fd: BorrowedFd<'_>) -> Result<()> {
        self.port.send_fd(fd).at("pass a descriptor to", Path::new("QEMU"))?;
        self.call("getfd", json!({ "fdname": name })).map(drop)
    }

    /// A command without arguments.
    pub fn order(&mut self, command: &'static str) -> Result<Value> {
        self.call(command, json!({}))
    }

    /// Lets a guest go on that QEMU has stopped, or that has suspended itself. Returns false if KVM has given up the
    /// guest, which then cannot go on without a reset.
    pub fn resume(&mut self) -> Result<bool> {
        let continued = self.order("cont");
        match self.order("query-status")?["status"].as_str() {
            Some("internal-error") => Ok(false),
            // `cont` does not wake a guest, also not one that was suspended before a pause or a migration.
            Some("suspended") => self.order("system_wakeup").map(|_| true),
            _ => continued.map(|_| true),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_an_internal_error_of_kvm_is_final() {
        for (status, expected) in [("internal-error", Some(false)), ("io-error", None), ("inmigrate", None)] {
            let (mut qmp, mut qemu) = Qmp::new().unwrap();
            let refusal = json!({ "id": 1, "error": { "desc": "refused" } });
            writeln!(qemu, "{refusal}\n{}", json!({ "id": 2, "return": { "status": status } })).unwrap();
            assert_eq!(qmp.resume().ok(), expected, "{status}");
        }
    }
}

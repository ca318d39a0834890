//! The two ends of a live migration.
//!
//! 1. The target starts a paused QEMU, which listens with a new TLS key, and publishes an invitation.
//! 2. The source sends the guest. Its QEMU stops for good when the target has confirmed the last byte.
//! 3. The source proposes [`Handover::Target`]. After a failure, source or master propose `Handover::Source`.
//! 4. The first proposal holds. That side resumes the guest, and the other one ends.

use std::fs::File;
use std::io::Read;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::disk::Disk;
use files::watch::POLL;
use files::{At, Error, Result};
use serde_json::json;

use super::supervisor::Supervisor;
use crate::messages::{End, Handover, Invitation, Order, RunFiles};
use crate::qemu;

/// The pause that QEMU aims at.
const DOWNTIME_MS: u64 = 100;
/// QEMU's default of 128 MiB/s would leave fast links idle.
const BYTES_PER_SECOND_MAX: u64 = 10 << 30;
/// A migration that sends nothing for this long has failed.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The poll of the handover while the guest is paused.
const WHILE_PAUSED: Duration = Duration::from_millis(2);
const WHILE_RUNNING: Duration = Duration::from_millis(50);

/// The directory in which QEMU finds the key. Its parents are closed, so QEMU reaches it only by a descriptor.
#[derive(Debug)]
pub(super) struct KeyDir {
    path: PathBuf,
    fd: RawFd,
    _open: File,
}

impl KeyDir {
    pub fn new(local: &Path) -> Result<KeyDir> {
        let path = local.join("tls");
        Disk::default().make_dir(&path, 0o755)?;
        let open = File::open(&path)
            .and_then(|dir| dir.set_permissions(PermissionsExt::from_mode(0o755)).map(|()| dir));
        let open = open.at("open", &path)?;
        Ok(KeyDir { path, fd: qemu::pass_on(&open)?, _open: open })
    }

    fn put(&self, key: &str) -> Result<()> {
        let path = self.path.join("keys.psk");
        let written = std::fs::write(&path, format!("qemu:{key}\n"));
        written
            .and_then(|()| std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)))
            .at("write", &path)
    }
}

/// The source's connection. QEMU cannot cancel a connect or a handshake, so the supervisor makes and ends it.
struct Transfer {
    socket: TcpStream,
    sent: u64,
    /// When `sent` last grew.
    since: Instant,
}

impl Transfer {
    fn connect(address: SocketAddr) -> Result<Transfer> {
        let socket = TcpStream::connect_timeout(&address, STALL_MAX)
            .and_then(|socket| socket.set_nodelay(true).map(|()| socket));
        let socket = socket.map_err(|error| Error::Refused(format!("{address} does not answer: {error}")))?;
        Ok(Transfer { socket, sent: 0, since: Instant::now() })
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        // It fails only if the connection has ended already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

fn new_key() -> Result<String> {
    let (mut bytes, source) = ([0; 32], Path::new("/dev/urandom"));
    File::open(source).and_then(|mut random| random.read_exact(&mut bytes)).at("read", source)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

impl Supervisor<'_> {
    /// `target` is the receiving run, and `endpoint` this side's role in TLS.
    fn prepare(&mut self, target: u64, endpoint: &str, key: &str) -> Result<()> {
        self.keys.put(key)?;
        let (id, dir) = (format!("tls{target}"), format!("/proc/self/fd/{}", self.keys.fd));
        self.qmp.call(
            "object-add",
            json!({ "qom-type": "tls-creds-psk", "id": id, "endpoint": endpoint, "dir": dir }),
        )?;
        let capabilities = ["events", "return-path", "auto-converge", "late-block-activate"];
        let capabilities = capabilities.map(|name| json!({ "capability": name, "state": true }));
        self.qmp.call("migrate-set-capabilities", json!({ "capabilities": capabilities }))?;
        let parameters = json!({
            "tls-creds": id,
            // QEMU before 7.1 demands a host name, which a shared key does not use.
            "tls-hostname": "target",
            "downtime-limit": DOWNTIME_MS,
            "max-bandwidth": BYTES_PER_SECOND_MAX,
        });
        self.qmp.call("migrate-set-parameters", parameters).map(drop)
    }

    /// Returns when the guest is this run's.
    pub(super) fn receive(&mut self, from: u64) -> Result<(), End> {
        let (files, key) = (self.context.files, new_key()?);
        let address = self
            .assignment
            .address
            .ok_or(End::Failed("its agent knows no address: give it --address".into()))?;
        self.prepare(files.number, "server", &key)?;
        self.qmp
            .call("migrate-incoming", json!({ "uri": format!("tcp:{}", SocketAddr::new(address, 0)) }))?;
        let port = self.qmp.order("query-migrate")?["socket-address"][0]["port"]
            .as_str()
            .and_then(|port| port.parse().ok());
        let port = port.ok_or(End::Failed("QEMU does not say where it listens".into()))?;
        files.invite(&Invitation { address: SocketAddr::new(address, port), key })?;
        loop {
            match (RunFiles { number: from, ..files }).handover(files.number) {
                Ok(Some(Handover::Target)) => return Ok(()),
                Ok(Some(Handover::Source(_))) => return Err(End::Stopped),
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "the handover is read again"),
            }
            self.wait(if self.qmp.events.migration == "completed" { WHILE_PAUSED } else { POLL })?;
        }
    }

    /// Returns if the guest stays here.
    pub(super) fn send(&mut self, to: u64) -> Result<(), End> {
        let proposal = match self.transfer(to)? {
            Ok(()) => Handover::Target,
            Err(reason) => {
                self.try_order("migrate_cancel");
                Handover::Source(reason.to_string())
            }
        };
        loop {
            match self.context.files.decide(to, proposal.clone()) {
                Ok(Handover::Target) => return Err(End::Stopped),
                Ok(Handover::Source(_)) => return Ok(()),
                Err(error) => tracing::debug!(%error, "the handover is proposed again"),
            }
            self.wait(WHILE_RUNNING)?;
        }
    }

    /// The outer error ends the run, and the inner one only the migration.
    fn transfer(&mut self, to: u64) -> Result<Result<()>, End> {
        let (begun, mut transfer) = (Instant::now(), None);
        loop {
            let limit = self.assignment.migration_timeout;
            let step = if self.assignment.order != Order::Send(to) || self.context.stop.is_set() {
                Err(Error::Refused("it was cancelled".into()))
            } else if begun.elapsed() > limit {
                Err(Error::Refused(format!("it was not done within {}", humantime::format_duration(limit))))
            } else {
                self.advance(to, &mut transfer)
            };
            match step {
                Ok(false) => self.wait(WHILE_RUNNING)?,
                done => return Ok(done.map(drop)),
            }
        }
    }

    /// Returns whether the guest has arrived.
    fn advance(&mut self, to: u64, transfer: &mut Option<Transfer>) -> Result<bool> {
        let Some(Transfer { sent, since, .. }) = transfer else {
            if let Some(Invitation { address, key }) =
                (RunFiles { number: to, ..self.context.files }).invitation()?
            {
                let socket = &transfer.insert(Transfer::connect(address)?).socket;
                self.prepare(to, "client", &key)?;
                self.qmp.give("target", socket.as_fd())?;
                self.qmp.call("migrate", json!({ "uri": "fd:target" }))?;
            }
            return Ok(false);
        };
        let state = self.qmp.order("query-migrate")?;
        if let Some(now) = state["ram"]["transferred"].as_u64().filter(|now| now != sent) {
            (*sent, *since) = (now, Instant::now());
        }
        let reason = match state["status"].as_str() {
            Some("completed") => return Ok(true),
            Some("failed" | "cancelled") => {
                state["error-desc"].as_str().unwrap_or("the target has refused the guest")
            }
            _ if since.elapsed() > STALL_MAX => "the target does not answer",
            _ => return Ok(false),
        };
        Err(Error::Refused(reason.replace(char::is_control, " ")))
    }
}

//! The extended attributes through which a command asks for a handover. The value of each is a [`Report`] in JSON.
//!
//! | attribute | reading it |
//! |---|---|
//! | `system.brickyard.process` | describes the mount's process |
//! | `system.brickyard.handover` | replaces the process, and describes the result |
//!
//! The command reads an attribute instead of setting one. That works on a read-only mount, holds no lock on the
//! directory, and can return a reason. The kernel checks no permission for a `system.` attribute, so the mount does.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::error::{Error, MountProblem};
use crate::mount::check;
use crate::mount::convert::answer_xattr;
use crate::mount::kernel::{Interrupts, Reply, SavedReply};

pub(in crate::mount) const PROCESS: &str = "system.brickyard.process";
const HANDOVER: &str = "system.brickyard.handover";
/// The size of the buffer that a reader has to offer.
const REPORT_BYTES: u32 = 8192;
/// The longest reason in a report. It fits even if JSON escapes each character.
const MAX_ERROR_CHARS: usize = 1000;

/// Describes the process that serves a mount.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// Its process ID.
    pub pid: u32,
    /// Its release.
    pub version: String,
    /// Its newest protocol version.
    pub protocol: u16,
    /// Whether it can be replaced.
    pub supported: bool,
    /// After a handover, the time for which programs had to wait.
    pub pause_ms: Option<u64>,
    /// Why the handover has failed. The report then describes the old process.
    pub error: Option<String>,
}

impl Report {
    /// Describes this process.
    fn new(supported: bool, outcome: Option<Result<u64, &str>>) -> Report {
        Report {
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol: wire::version::PROTOCOL_VERSION,
            supported,
            pause_ms: outcome.and_then(Result::ok),
            error: outcome.and_then(Result::err).map(|why| why.chars().take(MAX_ERROR_CHARS).collect()),
        }
    }

    fn send(&self, size: u32, reply: Reply) {
        match serde_json::to_vec(self) {
            Ok(json) => answer_xattr(reply, size, Ok(json.into())),
            Err(_) => reply.error(Errno::IO),
        }
    }
}

/// Describes the process of the mount at `mountpoint`. Blocks.
///
/// # Errors
/// No Brickyard filesystem is mounted there, or the caller is neither root nor its owner.
pub fn inspect(mountpoint: &Path) -> std::io::Result<Report> {
    read(mountpoint, PROCESS)
}

/// As [`inspect`], after a handover or the attempt at one.
///
/// # Errors
/// As [`inspect`].
pub fn request(mountpoint: &Path) -> std::io::Result<Report> {
    read(mountpoint, HANDOVER)
}

fn read(mountpoint: &Path, attribute: &str) -> std::io::Result<Report> {
    let path = check::find(&check::follow_links(mountpoint)?).map_err(|error| match error {
        Error::MountPoint { problem: MountProblem::NotMounted, .. } => {
            std::io::Error::other("it is not the mount point of a Brickyard filesystem")
        }
        error => std::io::Error::other(error),
    })?;
    let mut value = vec![0; REPORT_BYTES as usize];
    let len = rustix::fs::getxattr(path, attribute, &mut value[..])?;
    Ok(serde_json::from_slice(&value[..len])?)
}

/// Whether an attribute is one of this module's.
pub(in crate::mount) fn is_own(attribute: &[u8]) -> bool {
    attribute == PROCESS.as_bytes() || attribute == HANDOVER.as_bytes()
}

#[derive(Debug, Default)]
enum Phase {
    /// The program around the mount starts no successor.
    #[default]
    Unsupported,
    Idle,
    /// A handover is due or running, and this reply is for its result.
    Requested(Reply),
    Ending,
}

/// The requests for a handover. One runs at a time.
#[derive(Debug, Default)]
pub(in crate::mount) struct Requests {
    phase: Mutex<Phase>,
    arrived: Notify,
}

impl Requests {
    pub(in crate::mount) fn accept(&self) {
        let mut phase = self.phase.lock();
        if matches!(*phase, Phase::Unsupported) {
            *phase = Phase::Idle;
        }
    }

    /// Continues the predecessor's request.
    pub(in crate::mount) fn inherit(&self, reply: Option<Reply>) {
        *self.phase.lock() = reply.map_or(Phase::Idle, Phase::Requested);
    }

    pub(in crate::mount) async fn next(&self) {
        self.arrived.notified().await;
    }

    pub(in crate::mount) fn current(&self) -> Option<SavedReply> {
        if let Phase::Requested(reply) = &*self.phase.lock() { Some(reply.save()) } else { None }
    }

    /// Answers the current request with the pause in milliseconds, or with the reason for the failure.
    pub(in crate::mount) fn answer(&self, outcome: Result<u64, &str>) {
        let mut phase = self.phase.lock();
        match std::mem::replace(&mut *phase, Phase::Idle) {
            Phase::Requested(reply) => Report::new(true, Some(outcome)).send(REPORT_BYTES, reply),
            other => *phase = other,
        }
    }

    /// Leaves the current request to the successor.
    pub(in crate::mount) fn pass_on(&self) {
        std::mem::forget(std::mem::replace(&mut *self.phase.lock(), Phase::Ending));
    }

    /// Fails the current request, and all later ones.
    pub(in crate::mount) fn end(&self) {
        if let Phase::Requested(reply) = std::mem::replace(&mut *self.phase.lock(), Phase::Ending) {
            Report::new(true, Some(Err(ENDING))).send(REPORT_BYTES, reply);
        }
    }
}

const ENDING: &str = "the mount is ending";

impl Requests {
    /// Answers a user's read of one of the attributes.
    pub(in crate::mount) fn read_attribute(
        &self,
        interrupts: &Arc<Interrupts>,
        uid: u32,
        attribute: &[u8],
        size: u32,
        reply: Reply,
    ) {
        if uid != 0 && uid != rustix::process::geteuid().as_raw() {
            return reply.error(Errno::PERM);
        }
        let mut phase = self.phase.lock();
        let supported = !matches!(*phase, Phase::Unsupported);
        let refusal = match *phase {
            _ if attribute == PROCESS.as_bytes() => return Report::new(supported, None).send(size, reply),
            // A tool that first asks for the length causes one handover, and not two.
            _ if size == 0 => return reply.count(REPORT_BYTES),
            _ if size < REPORT_BYTES => return reply.error(Errno::RANGE),
            Phase::Unsupported => "this process cannot be replaced",
            Phase::Requested(_) => "another handover is running",
            Phase::Ending => ENDING,
            Phase::Idle => {
                *phase = Phase::Requested(reply.later(interrupts));
                return self.arrived.notify_one();
            }
        };
        Report::new(supported, Some(Err(refusal))).send(size, reply);
    }
}

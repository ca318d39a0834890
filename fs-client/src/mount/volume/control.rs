//! The control file, through which programs make requests about volumes. Every live directory has one, and lists none.
//!
//! A program opens it, makes a [`Call`] with an ioctl, and reads the [`Outcome`]. Unlike `setxattr`, this returns the
//! reason for a rejection, and holds no lock of the kernel while a snapshot waits for the writers.
//!
//! 1. A call is about the directory that has the file, so the kernel has checked the way there (`tests`:
//!    `users_manage_only_their_own_snapshots`).
//! 2. A change needs a handle that is open for writing, which the kernel refuses on a read-only mount (`tests`:
//!    `read_only_mount_takes_and_deletes_no_snapshot`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use wire::id::Ino;
use wire::meta::{Attr, Timestamp};

use super::VolumeError;
use super::access::User;
use super::messages::{Answer, Call, Outcome};
use crate::client::blank_attr;
use crate::locked;
use crate::mount::convert::open_options;
use crate::mount::fs::Adapter;
use crate::mount::kernel::{self, Operation, Reply, Request};
use crate::saved::{Attachments, HandoverError, Span};

/// The node id of a control file is its directory's inode number plus this.
const NODE: u64 = 1 << 61;
/// The attributes never change.
const CACHED_FOR: Duration = Duration::from_secs(3600);

/// The directory, if the node id is that of a control file.
pub(in crate::mount) fn controlled(node: u64) -> Option<Ino> {
    (node / NODE == 1).then_some(Ino(node % NODE))
}

fn attr_of(dir: Ino) -> Attr {
    let (blank, at) = (blank_attr(Ino(NODE + dir.0)), Timestamp::default());
    Attr { mode: 0o666, nlink: 1, atime: at, mtime: at, ctime: at, btime: at, ..blank }
}

/// Replies to the lookup of a directory's control file.
pub(in crate::mount) fn look_up_control(dir: Ino, reply: Reply) {
    let attr = attr_of(dir);
    reply.entry(attr.ino.0, Duration::ZERO, CACHED_FOR, &attr);
}

/// An open control file.
#[derive(Debug)]
pub(in crate::mount) struct ControlHandle {
    may_change: bool,
    /// The encoded outcome of the last call.
    outcome: Mutex<Bytes>,
}

/// An open control file on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct SavedControl {
    may_change: bool,
    outcome: Span,
}

impl ControlHandle {
    pub(in crate::mount) fn save(&self, attachments: &mut Attachments) -> SavedControl {
        let ControlHandle { may_change, outcome } = self;
        SavedControl { may_change: *may_change, outcome: attachments.add(&locked(outcome)) }
    }

    pub(in crate::mount) fn restore(
        saved: &SavedControl,
        attachments: &Attachments,
    ) -> Result<Self, HandoverError> {
        let outcome = Bytes::copy_from_slice(attachments.get(saved.outcome)?);
        Ok(Self { may_change: saved.may_change, outcome: Mutex::new(outcome) })
    }

    fn read(&self, offset: u64, size: u32) -> Bytes {
        let outcome = locked(&self.outcome);
        let within = |at: u64| at.min(outcome.len() as u64) as usize;
        outcome.slice(within(offset)..within(offset.saturating_add(size.into())))
    }
}

async fn run(user: User<'_>, dir: Ino, call: Call) -> Outcome {
    match call {
        Call::Volume(request) => user.request(request).await.map(Answer::Volume),
        Call::Paths { snapshot, ino } => {
            user.require_root()?;
            Ok(Answer::Paths(user.client.paths_in_snapshot((dir, snapshot), ino).await?))
        }
        Call::ChangedRanges { from, to, ino, bytes } => {
            user.require_root()?;
            let ranges = user.client.changed_between((dir, from, to), ino, bytes).await;
            ranges.map(Answer::Ranges).map_err(VolumeError::from)
        }
    }
}

impl Adapter {
    /// A request about the control file of a directory.
    pub(in crate::mount) fn control(&self, dir: Ino, request: &Request<'_>, reply: Reply) {
        use Operation as O;
        match request.operation {
            O::GetAttr { .. } => reply.attr(CACHED_FOR, &attr_of(dir)),
            O::StatX => reply.statx(CACHED_FOR, &attr_of(dir)),
            O::Open { flags } => {
                let control =
                    ControlHandle { may_change: open_options(flags).write, outcome: Mutex::default() };
                let handle = self.controls.insert(Arc::new(control));
                if !reply.opened(handle, kernel::OPEN_DIRECT | kernel::OPEN_NO_FLUSH) {
                    self.controls.remove(handle);
                }
            }
            O::IoCtl { handle, command: kernel::VOLUME_CALL, data, .. } => {
                self.call_control((dir, handle), request.uid, data, reply);
            }
            O::IoCtl { .. } => reply.error(Errno::NOTTY),
            O::Read { handle, offset, size, .. } => match self.controls.get(handle) {
                Some(control) => reply.data(&control.read(offset, size)),
                None => reply.error(Errno::BADF),
            },
            O::Flush { .. } => reply.ok(),
            O::Release { handle } => {
                self.controls.remove(handle);
                reply.ok();
            }
            O::GetXattr { .. } => reply.error(Errno::NODATA),
            _ => reply.error(Errno::OPNOTSUPP),
        }
    }

    fn call_control(&self, (dir, handle): (Ino, u64), uid: u32, argument: &[u8], reply: Reply) {
        let Some(control) = self.controls.get(handle) else { return reply.error(Errno::BADF) };
        let Some(call) = Call::of_argument(argument) else { return reply.error(Errno::NOTTY) };
        // Rule 1.
        if matches!(&call, Call::Volume(request) if request.inode().is_some_and(|ino| ino != dir)) {
            return reply.error(Errno::INVAL);
        }
        // Rule 2.
        if call.is_change() && !control.may_change {
            return reply.error(Errno::BADF);
        }
        self.spawn(reply, |client, reply| async move {
            let outcome = Box::pin(run(User { client: &client, uid }, dir, call)).await;
            match wire::codec::encode(&outcome) {
                Ok(encoded) => {
                    *locked(&control.outcome) = encoded.into();
                    reply.ordered(&[]);
                }
                Err(error) => {
                    tracing::warn!(%error, "could not encode the reply to a request about volumes");
                    reply.error(Errno::IO);
                }
            }
        });
    }
}

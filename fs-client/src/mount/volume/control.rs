//! The control file, through which programs make requests about volumes. Every live directory has one, and lists none.
//!
//! A program opens it, makes a [`Call`] with an ioctl, and reads the [`Outcome`]. Unlike `setxattr`, this returns the
//! reason for a rejection, and holds no lock of the kernel while a snapshot waits for the writers.
//!
//! 1. A call is about the directory that has the file, so the kernel has checked the way there (`tests`:
//!    `users_manage_only_their_own_snapshots`).
//! 2. A change needs a handle that is open for writing, which the kernel refuses on a read-only mount (`tests`:
//!    `read_only_mount_takes_and_deletes_no_snapshot`).

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wire::id::Ino;
use wire::meta::volume::VolumeRequest;
use wire::meta::{Attr, JobFilesRequest, Timestamp};
use wire::version::Added;

use super::VolumeError;
use super::access::User;
use super::messages::{Answer, Call, Outcome};
use crate::client::{Client, blank_attr};
use crate::mount::kernel::Reply;
use crate::mount::lookups::Caller;
use crate::saved::{Attachments, HandoverError, Span};

/// The node id of a control file is its directory's inode number plus this.
const NODE: u64 = 1 << 61;
/// The attributes never change.
pub(in crate::mount) const CACHED_FOR: Duration = Duration::from_secs(3600);

/// The directory, if the node id is that of a control file.
pub(in crate::mount) fn controlled(node: u64) -> Option<Ino> {
    (node / NODE == 1).then_some(Ino(node % NODE))
}

pub(in crate::mount) fn attr_of(dir: Ino) -> Attr {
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
    pub(in crate::mount) may_change: bool,
    /// The encoded outcome of the last call.
    pub(in crate::mount) outcome: Mutex<Bytes>,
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
        SavedControl { may_change: *may_change, outcome: attachments.add(&outcome.lock()) }
    }

    pub(in crate::mount) fn restore(
        saved: &SavedControl,
        attachments: &Attachments,
    ) -> Result<Self, HandoverError> {
        let outcome = Bytes::copy_from_slice(attachments.get(saved.outcome)?);
        Ok(Self { may_change: saved.may_change, outcome: Mutex::new(outcome) })
    }

    pub(in crate::mount) fn read(&self, offset: u64, size: u32) -> Bytes {
        let outcome = self.outcome.lock();
        let within = |at: u64| at.min(outcome.len() as u64) as usize;
        outcome.slice(within(offset)..within(offset.saturating_add(size.into())))
    }
}

pub(in crate::mount) async fn run(client: &Client, caller: Caller, dir: Ino, call: Call) -> Outcome {
    let user = User { client, uid: caller.uid };
    match call {
        // Any directory of a volume lists its snapshots.
        Call::Volume(VolumeRequest::Snapshots { .. }) => {
            let volume = user.client.find_volume(dir).await?.map_or(dir, |volume| volume.root);
            user.request(VolumeRequest::Snapshots { volume }).await.map(Answer::Volume)
        }
        Call::Volume(request) => user.request(request).await.map(Answer::Volume),
        Call::Space { from } => super::space::measure(user, dir, from).await,
        Call::Load => super::load::read(user).await,
        Call::JobFiles(Added((job, after))) => {
            super::job_files::list(client, caller, JobFilesRequest { job, top: dir, after }).await
        }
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

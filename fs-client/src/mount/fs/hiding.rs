//! Lets programs make a stored entry `.snapshots` below a volume's root. It then hides the snapshot directory.
//!
//! 1. A call that creates `.snapshots` itself does not find the snapshot directory. The kernel would fail it with
//!    `EEXIST` (`tests`: `stored_entry_hides_the_snapshots`).
//! 2. A program such as `rsync` looks first, and creates no directory that it has found. If it goes on to fill or change
//!    the snapshot directory, the mount makes the stored one for it (the same test).

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::meta::{Attr, NewInode};
use wire::status::FsError;

use crate::client::{Borrower, Client, SnapshotDir};
use crate::error::Error;
use crate::locked;
use crate::mount::convert::{errno, name};
use crate::mount::kernel::Reply;
use crate::mount::lent::Lent;
use crate::mount::lookups::Caller;
use crate::mount::{process, syscall};

/// The most lookups that rule 2 remembers.
const MAX_PROBES: usize = 1024;
const OWNER_MAY_CREATE: u16 = 0o300;
/// The umask of a thread that `/proc` does not show.
const PRIVATE_UMASK: u16 = 0o077;

/// A thread has found the snapshot directory of a live directory, in a call that creates nothing.
#[derive(Debug, PartialEq, Eq)]
struct Probe {
    thread: u32,
    live: Ino,
}

#[derive(Debug)]
pub(super) struct Hiding {
    lent: Arc<Lent>,
    /// The newest is the first.
    probes: Mutex<VecDeque<Probe>>,
}

impl Hiding {
    pub(super) fn new(lent: Arc<Lent>) -> Self {
        Self { lent, probes: Mutex::default() }
    }

    /// Rule 1, for a directory that has no stored `.snapshots`.
    pub(super) async fn look_up(&self, client: &Client, thread: u32, live: Ino) -> Result<Attr, Error> {
        let attr = client.look_up_snapshot_dir(SnapshotDir::new(live)).await?;
        let created = client.runtime().spawn_blocking(move || syscall::created_path(thread));
        match created.await.ok().flatten() {
            Some(path) if path.file_name().is_some_and(|last| last.as_encoded_bytes() == SNAPSHOTS_NAME) => {
                return Err(FsError::NotFound.into());
            }
            Some(_) => {}
            None => {
                let mut probes = locked(&self.probes);
                probes.push_front(Probe { thread, live });
                probes.truncate(MAX_PROBES);
            }
        }
        Ok(attr)
    }

    /// Rule 2. After `ESTALE`, the kernel looks the path up again and repeats the call.
    pub(super) async fn replace(&self, client: &Client, caller: Caller, dir: SnapshotDir, reply: Reply) {
        or_reply!(reply, self.make_stored(client, caller, dir).await);
        reply.error(Errno::STALE);
    }

    async fn make_stored(&self, client: &Client, caller: Caller, dir: SnapshotDir) -> Result<(), Error> {
        if dir.has_long_name || client.listed_volume(dir).await? == dir.live {
            return Err(FsError::ReadOnly.into());
        }
        // A plain `mkdir` must fail, or its user would believe in a new snapshot.
        if !locked(&self.probes).contains(&Probe { thread: caller.thread, live: dir.live }) {
            return Err(FsError::NotFound.into());
        }
        // The kernel has not checked the right to write to the live directory.
        let live = client.getattr(dir.live).await?;
        if caller.uid != 0 && (caller.uid != live.uid || live.mode & OWNER_MAY_CREATE != OWNER_MAY_CREATE) {
            return Err(FsError::ReadOnly.into());
        }
        let umask = process::umask(caller.thread).unwrap_or(PRIVATE_UMASK);
        let new = NewInode { mode: 0o777, umask, uid: caller.uid, gid: caller.gid };
        let made = client.mkdir(dir.live, name(SNAPSHOTS_NAME)?, new).await;
        // The kernel does not know that the directory has changed.
        self.lent.forget(dir.live);
        match made {
            Ok(_) | Err(Error::Fs(FsError::Exists)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

//! Gives the kernel the permissions that another machine has changed. One of the mount's own threads makes the kernel
//! request them, and reads back what it has applied.
//!
//! 1. A reply with other permissions than the kernel's waits for that (`tests`: `a_new_mode_applies_to_every_later_call`).
//! 2. A call through a descriptor may make no request. The mount therefore refreshes an open file after its recall
//!    (`calls_through_an_open_file_come_to_follow_its_new_owner`).

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, timeout};
use wire::id::Ino;
use wire::meta::{Attr, FileKind};

use super::Lent;
use crate::error::Error;
use crate::mount::root::node_of;
use crate::timing::{LOAN_MARGIN, PERMISSIONS_APPLIED_WITHIN};

const RETRY_PERIOD: Duration = Duration::from_millis(1);
/// The unit of the pauses between two checks of an open file. They double after its open and after each recall.
const TICK: Duration = Duration::from_secs(1);
/// The longest of those pauses, in ticks. The leader goes on recalling a lapsed lease for longer.
const LONGEST_PAUSE: u64 = 32;

/// The open files whose leases were recalled.
#[derive(Debug, Default)]
pub(super) struct Recalled {
    files: Mutex<HashSet<Ino>>,
    added: Notify,
}

impl Recalled {
    pub(super) fn add(&self, ino: Ino) {
        self.files.lock().insert(ino);
        self.added.notify_one();
    }
}

impl Lent {
    /// The attributes that the namespace has now.
    pub(in crate::mount) async fn present(&self, ino: Ino) -> Result<Attr, Error> {
        match self.client.known_inode(ino) {
            Some(attr) => Ok(attr),
            None => Box::pin(self.client.getattr(ino)).await,
        }
    }

    /// Whether a reply may carry these permissions at once.
    pub(in crate::mount) fn has_rights(&self, attr: &Attr) -> bool {
        let lacks_inode = || {
            let has_inode = self.kernel.get().is_some() && self.invalidate_attributes(attr.ino);
            if has_inode {
                self.note_void(attr);
            }
            !has_inode
        };
        self.rights.are_applied(attr).unwrap_or_else(lacks_inode)
    }

    /// Rule 1. Returns when it may.
    pub(in crate::mount) async fn until_rights(self: &Arc<Self>, attr: &Attr) {
        if !self.refresh(attr).await {
            self.rights.assume(attr);
        }
    }

    fn note_void(&self, attr: &Attr) {
        if attr.kind == FileKind::File {
            self.pages.voiding(attr.ino);
        }
    }

    /// Gives the kernel these permissions or newer ones. Returns false if that has failed.
    pub(super) async fn refresh(self: &Arc<Self>, attr: &Attr) -> bool {
        if self.has_rights(attr) {
            return true;
        }
        let (lent, ino, attr) = (self.clone(), attr.ino, attr.clone());
        let work = move |allow: &dyn Fn(u64)| lent.fetch_until_applied(&attr, allow);
        // The task outlives a timeout, because new writes have to wait while a fetch may lower the size.
        let task = match self.pages.get(ino) {
            Some(file) => self.client.runtime().spawn(async move {
                file.between_changes(work).await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into()))
            }),
            None => self.client.runtime().spawn_blocking(move || work(&|_| ())),
        };
        let outcome = match timeout(PERMISSIONS_APPLIED_WITHIN, task).await {
            Ok(joined) => joined.map_err(io::Error::other).and_then(|outcome| outcome),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        outcome.inspect_err(|error| tracing::debug!(%ino, %error, "could not refresh permissions")).is_ok()
    }

    /// `allow` lets the kernel take a size. Blocks.
    fn fetch_until_applied(&self, attr: &Attr, allow: &dyn Fn(u64)) -> io::Result<()> {
        let begun = std::time::Instant::now();
        allow(attr.size);
        while !self.has_rights(attr) {
            self.note_void(attr);
            let open_file = self.pages.get(attr.ino).map(|_| attr.ino);
            match self.calls.fetch_rights(node_of(attr.ino, self.root), open_file)? {
                Some(fetched) => {
                    allow(fetched.size);
                    if fetched.applied.is_some_and(|rights| self.rights.confirm(attr.ino, rights)) {
                        break;
                    }
                }
                // No older reply is on its way to give the kernel the inode.
                None if begun.elapsed() >= LOAN_MARGIN => {
                    self.rights.assume(attr);
                    break;
                }
                None => {}
            }
            if begun.elapsed() >= PERMISSIONS_APPLIED_WITHIN {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(RETRY_PERIOD);
        }
        Ok(())
    }

    /// Rule 2. It also checks each open file from time to time, which keeps or regains its lease. It never returns.
    pub(in crate::mount) async fn follow_open_files(self: Arc<Self>) {
        // The ticks since the open or the last recall of each file.
        let (mut ages, mut ticks) = (HashMap::<Ino, u64>::new(), interval(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let is_due = |age: u64| age.is_power_of_two() || (age > 0 && age.is_multiple_of(LONGEST_PAUSE));
        loop {
            let due: Vec<Ino> = tokio::select! {
                _ = ticks.tick() => {
                    let older = |ino: Ino| (ino, ages.get(&ino).map_or(0, |age| age + 1));
                    ages = self.pages.open_files().into_iter().map(older).collect();
                    ages.iter().filter(|(_, age)| is_due(**age)).map(|(ino, _)| *ino).collect()
                }
                () = self.recalled.added.notified() => {
                    let recalled = std::mem::take(&mut *self.recalled.files.lock());
                    ages.extend(recalled.iter().map(|ino| (*ino, 0)));
                    recalled.into_iter().collect()
                }
            };
            for ino in due {
                if self.is_lending() && self.pages.get(ino).is_some() {
                    match self.present(ino).await {
                        Ok(attr) => _ = self.refresh(&attr).await,
                        Err(error) => {
                            tracing::debug!(%ino, %error, "could not check an open file's permissions")
                        }
                    }
                }
            }
        }
    }
}

//! Notices that no operation waits for: which files are open, and which write leases are released.
//!
//! The client sends them in batches. A file that is opened under a read lease and closed before the next batch costs no
//! request. The namespace leaves a client a second to report such an open before it frees an unlinked file.
//!
//! 1. The namespace learns of an open file no later than of the release of its write lease, or of this client's own
//!    `unlink`. Either could otherwise free the file (`the_namespace_knows_what_is_open`).
//! 2. The release of a lease stays queued while an abandoned write of its file may still take effect
//!    (`lease_is_kept_until_a_failed_write_is_cancelled`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use wire::id::{DataVersion, Ino};
use wire::meta::{Access, FsRequest, LeaseRequest, MAX_LEASE_BATCH};

use super::Namespace;
use crate::client::rpc::is_virtual;
use crate::error::Error;

/// The pause after a batch that failed.
const RETRY_AFTER: Duration = Duration::from_millis(200);

type Key = (Ino, Access);

#[derive(Debug, Default)]
struct Open {
    handles: usize,
    /// The namespace may have the file as open.
    is_reported: bool,
}

#[derive(Debug, Default)]
struct State {
    open: HashMap<Key, Open>,
    /// The entries of `open` that the next batch reports.
    changed: BTreeSet<Key>,
    released: Vec<(Ino, DataVersion)>,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Notices {
    state: Mutex<State>,
    pending: Notify,
    /// Batches go out one at a time, so that they arrive in order.
    sending: tokio::sync::Mutex<()>,
    /// Shared by the calls that have taken releases from the queue.
    releasing: tokio::sync::RwLock<()>,
}

/// The namespace distinguishes only execution from other access.
fn key(ino: Ino, access: Access) -> Key {
    (ino, if access == Access::Write { Access::Read } else { access })
}

impl Notices {
    /// Counts a handle. `is_reported` says that the request which opens it informs the namespace.
    pub(crate) fn opened(&self, ino: Ino, access: Access, is_reported: bool) {
        self.change(key(ino, access), |open| {
            open.handles += 1;
            open.is_reported |= is_reported;
        });
    }

    /// Uncounts a handle.
    pub(crate) fn closed(&self, ino: Ino, access: Access) {
        self.change(key(ino, access), |open| open.handles = open.handles.saturating_sub(1));
    }

    fn change(&self, key: Key, change: impl FnOnce(&mut Open)) {
        // No open file keeps a snapshot.
        if is_virtual(key.0) {
            return;
        }
        let mut state = self.state.lock();
        let open = state.open.entry(key).or_default();
        change(open);
        if open.handles == 0 && !open.is_reported {
            state.open.remove(&key);
            state.changed.remove(&key);
        } else {
            state.changed.insert(key);
            self.pending.notify_one();
        }
    }

    /// Queues the release of a grant that the client has stopped using.
    pub(crate) fn released(&self, ino: Ino, grant: DataVersion) {
        self.state.lock().released.push((ino, grant));
        self.pending.notify_one();
    }

    /// All open files, which the caller reports.
    pub(crate) fn open_files(&self) -> Vec<Key> {
        let mut state = self.state.lock();
        state.open.values_mut().for_each(|open| open.is_reported = true);
        state.open.iter().filter(|(_, open)| open.handles > 0).map(|(key, _)| *key).collect()
    }

    /// Whether one of these files is open.
    pub(super) fn is_any_open(&self, inodes: &[Ino]) -> bool {
        let state = self.state.lock();
        inodes.iter().any(|ino| state.open.contains_key(&key(*ino, Access::Read)))
    }

    /// Whether no notice is queued or in flight.
    pub(super) fn are_sent(&self) -> bool {
        let state = self.state.lock();
        let is_any_in_flight = self.sending.try_lock().is_err() || self.releasing.try_write().is_err();
        state.changed.is_empty() && state.released.is_empty() && !is_any_in_flight
    }

    /// The files that the namespace may have as open, for a successor process.
    pub(super) fn save(&self) -> Vec<Key> {
        let State { open, changed: _, released: _ } = &*self.state.lock();
        open.iter().filter(|(_, open)| open.is_reported).map(|(key, _)| *key).collect()
    }

    /// Reports no file again, and reports those as closed that have no handle here.
    pub(super) fn restore(&self, reported: Vec<Key>) {
        let State { open, changed, .. } = &mut *self.state.lock();
        for key in reported {
            let open = open.entry(key).or_default();
            open.is_reported = true;
            if open.handles > 0 {
                changed.remove(&key);
            } else {
                changed.insert(key);
            }
        }
        self.pending.notify_one();
    }

    /// A new session has to report all open files.
    pub(crate) fn report_all(&self) {
        let mut state = self.state.lock();
        state.changed = state.open.keys().copied().collect();
        self.pending.notify_one();
    }
}

impl State {
    /// The releases that can be sent (rule 2).
    fn take_released(&mut self, is_held: impl Fn(Ino) -> bool) -> Vec<(Ino, DataVersion)> {
        let free = self.released.extract_if(.., |(ino, _)| !is_held(*ino)).collect();
        // The leader repeats its recalls, and each one queues the grant again.
        self.released.sort_unstable();
        self.released.dedup();
        free
    }

    /// The next batch: files that are open, and files that are closed.
    fn take_changes(&mut self) -> (Vec<Key>, Vec<Key>) {
        let (mut opened, mut closed) = (Vec::new(), Vec::new());
        for key in std::iter::from_fn(|| self.changed.pop_first()).take(MAX_LEASE_BATCH) {
            match self.open.get_mut(&key) {
                Some(open) if open.handles > 0 => {
                    open.is_reported = true;
                    opened.push(key);
                }
                _ => {
                    self.open.remove(&key);
                    closed.push(key);
                }
            }
        }
        (opened, closed)
    }
}

/// A batch in flight. Unless it is emptied, it returns to the queue.
struct Batch<'a> {
    notices: &'a Notices,
    changed: Vec<Key>,
    released: Vec<(Ino, DataVersion)>,
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        self.changed.iter().for_each(|key| self.notices.change(*key, |open| open.is_reported = true));
        self.released.iter().for_each(|(ino, grant)| self.notices.released(*ino, *grant));
    }
}

impl Namespace {
    /// Returns when the namespace knows which files were open at the call.
    pub(crate) async fn send_opens(&self) -> Result<(), Error> {
        let notices = &self.notices;
        let _one = notices.sending.lock().await;
        let batches = notices.state.lock().changed.len().div_ceil(MAX_LEASE_BATCH);
        for _ in 0..batches {
            let (opened, closed) = notices.state.lock().take_changes();
            let mut batch = Batch { notices, changed: [&opened[..], &closed].concat(), released: Vec::new() };
            self.ask_fs(FsRequest::Lease(LeaseRequest::Opens { opened, closed }), self.rpc.deadline())
                .await?;
            batch.changed.clear();
        }
        Ok(())
    }

    /// Sends all notices now.
    pub(crate) async fn send_notices(&self) -> Result<(), Error> {
        let _in_flight = self.notices.releasing.read().await;
        let released = self.notices.state.lock().take_released(|ino| self.rpc.abandoned.has(ino));
        let mut batch = Batch { notices: &self.notices, changed: Vec::new(), released };
        self.send_opens().await?;
        while !batch.released.is_empty() {
            let left = batch.released.len().saturating_sub(MAX_LEASE_BATCH);
            let request = FsRequest::Lease(LeaseRequest::Release(batch.released[left..].to_vec()));
            self.ask_fs(request, self.rpc.deadline()).await?;
            batch.released.truncate(left);
        }
        Ok(())
    }

    /// Sends all notices, and also waits for the releases that another call has taken from the queue.
    pub(crate) async fn drain_notices(&self) -> Result<(), Error> {
        drop(self.notices.releasing.write().await);
        self.send_notices().await
    }

    pub(super) async fn keep_sending_notices(self: Arc<Self>) {
        let mut abandoned = self.rpc.abandoned.changes();
        loop {
            tokio::select! {
                () = self.notices.pending.notified() => {}
                Ok(()) = abandoned.changed() => {}
                () = self.rpc.stopped() => return,
            }
            if !self.rpc.sleep_unless_stopping(self.rpc.config.closes_every).await {
                return;
            }
            if let Err(error) = self.send_notices().await {
                tracing::debug!(%error, "could not report opens and closes; trying again");
                self.rpc.sleep_unless_stopping(RETRY_AFTER).await;
            }
        }
    }
}

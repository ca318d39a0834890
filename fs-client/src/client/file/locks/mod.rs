//! File locks. The namespace or a [`delegation`] grants them, and the client records each with its open file.
//!
//! 1. Before a lock is released, the writes under it and the file's size are visible to other clients
//!    (`what_was_written_under_a_lock_is_seen_by_the_next_holder`).
//! 2. Locks end with their open file, even one that is granted after the close (`locks_end_with_their_file`).
//! 3. A partitioned former holder cannot write once the lock is granted. The new holder sends its requests to the
//!    bricks under a map that blocks it (`a_lock_is_used_by_a_map_that_blocks_its_former_holder`).
//! 4. Locks end with their session, and another client may then hold them. A file that held one discards its writes
//!    that have not reached the bricks, and accepts no further change (`who_lost_a_lock_writes_no_more`).
//! 5. Before the namespace may evict an unresponsive session, its lock holders stop writing. They wait until the client
//!    knows whether the locks are held or lost (`who_may_be_about_to_lose_a_lock_waits`).
//! 6. The kernel does not wait for the release of a closed file's locks, so a conflicting request waits instead. That
//!    holds on this mount (`a_lock_of_a_closed_file_is_in_nobodys_way`), and through the namespace on others
//!    (`locks_exclude_between_mounts`).
//! 7. If a request for a lock overlaps a release, the namespace may apply them in either order. The client therefore keeps
//!    the lock's record (`lock_beside_a_release_can_be_released`), and refuses a guard on the lock
//!    (`lock_beside_a_release_takes_no_guard`).

mod broken;
mod delegation;
mod table;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{Ino, LockGeneration, LockHandle, LockOwner, SessionId};
use wire::meta::{FsReply, FsRequest, LockHeld, LockKind, LockRange, LockRequest};

pub(crate) use delegation::LockDelegations;
pub use table::Lock;
pub(crate) use table::{Locks, SavedLock};

use super::{File, Files};
use crate::client::lease::guards::Ending;
use crate::error::Error;

/// The duration of one wait at the namespace, in milliseconds. A cancelled waiter that cannot withdraw stays queued for
/// this long.
const WAIT_MS: u32 = 2_000;
/// Longest time to say so, or that a descriptor is closed.
const LEAVE_WITHIN: Duration = Duration::from_millis(250);
/// The pause before a failed release is retried.
const AGAIN: Duration = Duration::from_secs(1);
/// The pause before an open file retries a request that conflicts with its own broken lock.
const SOON: Duration = Duration::from_millis(100);
/// The longest wait for the release of a closed file's locks, which may itself wait for bricks that are down.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two checks of such a lock.
const CLOSED_PAUSE: Duration = Duration::from_millis(5);

impl Files {
    /// A lock of another owner that conflicts.
    pub(crate) async fn test_lock(&self, file: &File, lock: Lock) -> Result<Option<LockHeld>, Error> {
        match self.ask_past_closed(FsRequest::TestLock, lock.wish(file)).await? {
            FsReply::LockedBy(held) => Ok(held),
            _ => Err(Error::unexpected("the namespace", "a lock")),
        }
    }

    /// The last step before a descriptor is closed. Requests that conflict with its locks then wait briefly (rule 6).
    pub(crate) async fn announce_close(&self, file: &File) {
        if self.locks.are_held_by(file) && !self.has_lock_delegation(file.ino()) {
            self.announce_close_of(file.ino(), file.handle).await;
        }
        self.locks.note_flush(file);
    }

    async fn announce_close_of(&self, ino: Ino, handle: LockHandle) {
        let request = FsRequest::MayDropLocks { handle };
        if !self.rpc.session.is_in_jeopardy()
            && let Err(error) = self.namespace.fs_until(request, Instant::now() + LEAVE_WITHIN).await
        {
            tracing::debug!(inode = %ino, %error, "could not announce a close; other clients may still see the file's locks");
        }
    }

    /// Requests or tests a lock, and retries while the conflicting lock belongs to a file that was closed here (rule
    /// 6), or is a delegation.
    async fn ask_past_closed(
        &self,
        verb: fn(LockRequest) -> FsRequest,
        wish: LockRequest,
    ) -> Result<FsReply, Error> {
        let begun = Instant::now();
        let mut retry = self.rpc.retry();
        loop {
            let reply = self.ask_about_locks(wish.ino, verb(wish)).await?;
            let handle = match &reply {
                FsReply::LockedBy(Some(held)) if held.is_delegation() => {
                    retry.pause("another mount to return the file's locks", "it does not answer").await?;
                    continue;
                }
                FsReply::LockedBy(Some(held)) if held.session == self.rpc.session.id() => held.handle,
                _ => return Ok(reply),
            };
            loop {
                let stays = self.locks.has(wish.ino, |taken| taken.handle == handle && taken.is_open(begun));
                if stays
                    || begun.elapsed() >= CLOSED_WITHIN
                    || !self.rpc.sleep_unless_stopping(CLOSED_PAUSE).await
                {
                    return Ok(reply);
                }
                if !self.locks.has(wish.ino, |taken| taken.handle == handle) {
                    break;
                }
            }
        }
    }

    pub(crate) async fn lock(
        self: &Arc<Self>,
        file: &Arc<File>,
        lock: Lock,
        cancelled: Option<&Notify>,
    ) -> Result<LockGeneration, Error> {
        let wish = lock.wish(file);
        let begun = Instant::now();
        loop {
            if file.is_lost() {
                return Err(Error::LockLost);
            }
            self.rpc.may_ask(&FsRequest::Lock(wish))?;
            // Recorded before the grant, so that a concurrent close releases it.
            let asked = self.locks.note(file, &lock);
            let session = self.rpc.session.id();
            let reply = match cancelled {
                Some(_) => self.ask_about_locks(wish.ino, FsRequest::Lock(wish)).await,
                None => self.ask_past_closed(FsRequest::Lock, wish).await,
            };
            // Rule 7. This also follows an error, because the namespace may have granted the lock anyway.
            self.locks.note(file, &lock);
            if file.closed.load(Ordering::Acquire) {
                self.drop_locks(file).await?;
                return Err(Error::Locked);
            }
            match reply? {
                FsReply::Locked { generation, map } => {
                    self.rpc.reach_map(map).await?;
                    // Granted to a session that is gone is not granted.
                    if self.rpc.session.id() != session {
                        continue;
                    }
                    self.locks.granted(file, &lock, asked);
                    if self.rpc.session.id() != session || file.is_lost() {
                        continue;
                    }
                    return Ok(generation);
                }
                FsReply::LockedBy(Some(held))
                    if (held.session, held.handle, held.owner) == (session, file.handle, lock.owner) =>
                {
                    // The conflict is the file's own broken lock, whose recall is about to arrive. Processes that share
                    // the open file are separate owners (`processes_that_share_an_open_file_exclude_each_other`).
                    if !self.rpc.sleep_unless_stopping(SOON).await {
                        return Err(Error::Stopping);
                    }
                    continue;
                }
                FsReply::LockedBy(_) => {}
                _ => return Err(Error::unexpected("the namespace", "a lock")),
            }
            let Some(cancelled) = cancelled else { return Err(Error::Locked) };
            tokio::select! {
                biased;
                () = cancelled.notified() => {
                    self.leave_line(wish).await;
                    return Err(Error::Locked);
                }
                waited = self.wait_for_lock(wish, begun) => waited?,
            }
        }
    }

    /// Withdraws a waiting request. Otherwise the next waiter for this owner could get a false deadlock error.
    async fn leave_line(&self, wish: LockRequest) {
        let told = self
            .namespace
            .fs_until(FsRequest::AwaitLock { lock: wish, wait_ms: 0 }, Instant::now() + LEAVE_WITHIN)
            .await;
        if let Err(error) = told {
            tracing::debug!(inode = %wish.ino, %error, "could not cancel a wait for a lock; it will time out");
        }
    }

    /// Returns when a lock may be free.
    async fn wait_for_lock(self: &Arc<Self>, wish: LockRequest, since: Instant) -> Result<(), Error> {
        if !self.rpc.session.is_in_jeopardy() && self.wait_under_delegation(&wish, since).await {
            return Ok(());
        }
        loop {
            crate::stuck::waiting_for(|| "another holder to release the lock".to_owned());
            match self.namespace.fs(FsRequest::AwaitLock { lock: wish, wait_ms: WAIT_MS }).await {
                Ok(FsReply::LockedBy(None)) => return Ok(()),
                Ok(FsReply::LockedBy(Some(_))) => {}
                Ok(_) => return Err(Error::unexpected("the namespace", "a lock")),
                // Without a leader, the holder cannot release the lock either.
                Err(error @ (Error::Deadline { .. } | Error::Net(_))) => {
                    if !self.rpc.sleep_unless_stopping(AGAIN).await {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    pub(crate) async fn unlock(
        self: &Arc<Self>,
        file: &Arc<File>,
        kind: LockKind,
        owner: LockOwner,
        range: LockRange,
    ) -> Result<(), Error> {
        let ino = file.ino();
        if !self.locks.has(ino, |taken| (taken.kind, taken.owner) == (kind, owner)) {
            return Ok(());
        }
        self.end_guards(Ending::Released, ino, |lock| (lock.kind, lock.owner) == (kind, owner)).await;
        let shown = self.write_back(&file.inode).await;
        let begun = self.locks.mark();
        self.ask_about_locks(ino, FsRequest::Unlock { ino, kind, owner, range }).await?;
        if range == LockRange::ALL {
            self.locks.forget(ino, begun, |taken| (taken.kind, taken.owner) == (kind, owner));
        }
        shown
    }

    pub(crate) async fn drop_locks(self: &Arc<Self>, file: &Arc<File>) -> Result<(), Error> {
        if !self.locks.are_held_by(file) {
            return Ok(());
        }
        let (ino, handle) = (file.ino(), file.handle);
        self.end_guards(Ending::Released, ino, |lock| lock.handle == handle).await;
        let shown = self.write_back(&file.inode).await;
        let session = self.rpc.session.id();
        if let Err(error) = self.release_handle(ino, handle).await {
            self.rpc.runtime.spawn(self.clone().drop_later(ino, handle, session));
            return Err(error);
        }
        shown
    }

    /// Releases all locks that were taken through one open file.
    async fn release_handle(&self, ino: Ino, handle: LockHandle) -> Result<(), Error> {
        let begun = self.locks.mark();
        self.ask_about_locks(ino, FsRequest::DropLocks { ino, handle }).await?;
        self.locks.forget(ino, begun, |taken| taken.handle == handle);
        Ok(())
    }

    /// Retries a release in the background until the locks are gone, at the latest with their session.
    async fn drop_later(self: Arc<Self>, ino: Ino, handle: LockHandle, session: SessionId) {
        while self.rpc.session.id() == session && self.rpc.sleep_unless_stopping(AGAIN).await {
            let Err(error) = self.release_handle(ino, handle).await else { return };
            tracing::debug!(inode = %ino, %error, "could not release the locks of a closed file yet");
        }
        self.locks.forget(ino, self.locks.mark(), |taken| taken.handle == handle);
    }

    /// Goes on with the releases that a predecessor process was retrying.
    pub(crate) fn drop_locks_of_closed_files(self: &Arc<Self>) {
        for (ino, handle) in self.locks.of_closed_files() {
            self.rpc.runtime.spawn(self.clone().drop_later(ino, handle, self.rpc.session.id()));
        }
    }

    /// Rule 4. Other clients may hold the locks by now.
    pub(super) fn lose_locks(self: &Arc<Self>) {
        for file in self.locks.take_granted().into_iter().filter_map(|taken| taken.file.upgrade()) {
            self.locks.note_lost(&file);
            self.update(&file.inode, |state| self.discard(state, Error::LockLost));
        }
        self.lose_guards();
    }
}

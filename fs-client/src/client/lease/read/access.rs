//! Lookups in the cache, and the requests that keep it valid.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::{
    Attr, FileVersions, FsReply, FsRequest, LeasePayload, MetaCall, MetaReply, MetaRequest, Name,
    ReadLeaseGrant,
};
use wire::status::FsError;
use wire::timing::LEASE;

use super::super::Namespace;
use crate::client::rpc::LongPoll;
use crate::error::Error;

/// The duration of the shortest poll for recalls.
const WAIT: Duration = Duration::from_millis(800);
/// The pause after a poll that failed.
const PAUSE: Duration = Duration::from_millis(50);

/// A poll for recalls. It acknowledges those up to `done`.
fn await_recall(session: SessionId, (reign, done): (u64, u64), wait_ms: u32) -> MetaCall {
    MetaCall {
        session: Some(session),
        seq: CallSeq(0),
        answered_below: CallSeq(0),
        request: MetaRequest::Fs(FsRequest::AwaitRecall { leader_nonce: reign, acknowledged: done, wait_ms }),
    }
}

impl Namespace {
    /// From now on the client asks for read leases.
    pub(crate) fn take_read_leases(self: &Arc<Self>) {
        if !self.leases.wanted.swap(true, Ordering::Relaxed) {
            self.rpc.run_until_stopped(self.clone().keep_leases());
        }
    }

    /// The inode of a directory entry, or the absence of the entry, if that is known.
    pub(crate) fn known_name(self: &Arc<Self>, parent: Ino, name: &Name) -> Option<Option<Attr>> {
        let known = match self.look_up_here(parent, name) {
            Some(Some(ino)) => Some(self.known_inode(ino)?),
            Some(None) => None,
            None => self
                .used(self.leases.look_up(parent, name))?
                .map(|attr| self.attr_here(attr.ino).unwrap_or(attr)),
        };
        // The count only steers the size of pages, so no lookup waits for it.
        if let Some(mut scans) = self.leases.scans.try_lock() {
            scans.hit(parent);
        }
        Some(known)
    }

    /// The attributes of an inode, if a delegation or a read lease covers it, or if it is a cached one of a snapshot.
    pub(crate) fn known_inode(self: &Arc<Self>, ino: Ino) -> Option<Attr> {
        self.known_without_lease(ino).or_else(|| self.used(self.leases.get(ino)))
    }

    fn known_without_lease(&self, ino: Ino) -> Option<Attr> {
        self.attr_here(ino).or_else(|| self.rpc.known_virtual(ino))
    }

    /// Drops what is cached of an inode, after a request that may have changed it and has released no lease.
    pub(crate) fn forget(&self, ino: Ino) {
        self.leases.forget_these(&[ino]);
    }

    /// The state of a regular file, if a read lease covers it. No other client holds its write lease then.
    pub(crate) fn known_file(self: &Arc<Self>, ino: Ino) -> Option<(Attr, FileVersions)> {
        let known =
            self.leases.read().known(ino).and_then(|known| Some((known.attr.clone(), known.versions?)));
        self.used(known)
    }

    /// The value or the absence of an extended attribute, if that is known.
    pub(crate) fn known_xattr(self: &Arc<Self>, ino: Ino, name: &[u8]) -> Option<Option<Bytes>> {
        match self.known_without_lease(ino) {
            Some(attr) => (attr.xattrs == 0).then_some(None),
            None => self.used(self.leases.xattr(ino, name)),
        }
    }

    /// Requests an extended attribute, and caches the reply.
    pub(crate) async fn fetch_xattr(&self, ino: Ino, name: Bytes) -> Result<Option<Bytes>, Error> {
        let asked = self.leases.before_xattr(ino);
        let value = match self.fs(FsRequest::GetXattr { ino, name: name.clone() }).await {
            Ok(FsReply::Value(value)) => Some(value),
            Ok(_) => return Err(Error::unexpected("the namespace", "a value")),
            Err(Error::Fs(FsError::NoAttribute)) => None,
            Err(error) => return Err(error),
        };
        if let Some(asked) = asked {
            self.leases.keep_xattr(asked, name, value.clone());
        }
        Ok(value)
    }

    /// Passes on the result of a lookup in the cache. A hit renews leases that are about to lapse.
    pub(super) fn used<T>(self: &Arc<Self>, found: Option<T>) -> Option<T> {
        if found.is_some() && self.leases.is_to_be_renewed() {
            let namespace = self.clone();
            self.rpc.runtime.spawn(async move {
                namespace.renew_leases().await;
                namespace.leases.is_renewing.store(false, Ordering::Relaxed);
            });
        }
        found
    }

    /// Identifies the leases, if they are valid. No inode under them has changed without a recall.
    pub(crate) fn lease_generation(&self) -> Option<(u64, u64)> {
        let state = self.leases.read();
        state.is_valid().then_some(state.row)
    }

    /// Tries to resume the read leases, and identifies them if they are valid then.
    pub(crate) async fn resume_leases(&self) -> Option<(u64, u64)> {
        if self.lease_generation().is_none() {
            self.renew_leases().await;
        }
        self.lease_generation()
    }

    async fn renew_leases(&self) {
        let asked_at = Instant::now();
        let call = await_recall(self.rpc.session.id(), (0, 0), 0);
        // After a failure the leases lapse, and the next lookup goes to the namespace.
        if let Ok((MetaReply::Fs(FsReply::Recalled { .. }), beside)) =
            self.rpc.meta_with_payload(&call, Bytes::new(), asked_at + LEASE).await
            && let Ok(Some(leased)) = ReadLeaseGrant::of_payload(&beside)
        {
            self.leases.write().extend(leased.generation, asked_at, Instant::now());
        }
    }

    /// Polls for recalls and acknowledges them, until the client stops.
    async fn keep_leases(self: Arc<Self>) {
        // The last recall: its session, the leader's term, and its number.
        let mut last = (self.rpc.session.id(), 0, 0);
        let (mut is_unacknowledged, mut poll) = (false, LongPoll::new(WAIT));
        loop {
            if !is_unacknowledged && !self.leases.is_resumable() {
                self.leases.free_expired();
                tokio::select! {
                    () = self.leases.given.notified() => {}
                    () = self.rpc.stopped() => return,
                }
            }
            let session = self.rpc.session.id();
            let (done, wait) = (if last.0 == session { (last.1, last.2) } else { (0, 0) }, poll.begin());
            let call = await_recall(session, done, wait.as_millis() as u32);
            let limit = wait + self.rpc.config.attempt_timeout;
            let answer = tokio::select! {
                answer = self.rpc.meta_once(&call, Instant::now() + limit) => answer,
                () = self.rpc.stopped() => return,
            };
            if let Ok(MetaReply::Fs(FsReply::Recalled { leader_nonce: reign, number, inodes, entries })) =
                answer
            {
                self.leases.recall(&inodes, &entries.0);
                self.until_taken_back().await;
                // A writer learns from the leader whether it has to refresh mappings here.
                if self.notices.is_any_open(&inodes)
                    && !matches!(timeout(LEASE, self.send_opens()).await, Ok(Ok(())))
                {
                    tracing::debug!("could not report the open files before their recall");
                }
                (last, is_unacknowledged) = ((session, reign, number), !inodes.is_empty());
                if !is_unacknowledged {
                    poll.was_quiet(wait);
                }
                continue;
            }
            // A new leader numbers its recalls from the start.
            self.leases.forget();
            (last, is_unacknowledged) = ((session, 0, 0), false);
            if !self.rpc.sleep_unless_stopping(PAUSE).await {
                return;
            }
        }
    }
}

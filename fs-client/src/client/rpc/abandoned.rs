//! Cancels the writes that have ended without a final reply.
//!
//! An attempt of such a write may still be in transit, or may have reached only some replicas. It must not change a
//! [layer](wire::layer) that a snapshot or a clone has sealed meanwhile, and the namespace seals none that is leased.
//!
//! 1. The client releases no write lease of a file that has an abandoned write
//!    (`lease_is_kept_until_a_failed_write_is_cancelled`).
//! 2. A write stops counting when its head has cancelled it, when its session has ended, or when its chain has a new
//!    epoch. Bricks reject its attempts in each of these cases.
//! 3. A client that reaches only the namespace blocks the file for at most [`WRITE_DELIVERED_WITHIN`]
//!    (`lease_is_released_at_last_if_the_head_stays_unreachable`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::brick::{AbandonedWrite, BrickRequest, ChainRef, Need, WriterId};
use wire::id::Ino;
use wire::net::typed::CallError;
use wire::status::Advice;
use wire::version::Added;

use super::Rpc;
use crate::error::Error;
use crate::timing::WRITE_DELIVERED_WITHIN;

/// The pause after a round in which a head has not answered.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The abandoned writes, each with its file.
#[derive(Debug, Default)]
pub(crate) struct Abandoned(watch::Sender<Vec<(Ino, AbandonedWrite)>>);

impl Abandoned {
    /// Whether a write to this file may still take effect.
    pub(crate) fn has(&self, file: Ino) -> bool {
        self.0.borrow().iter().any(|(of, _)| *of == file)
    }

    /// A receiver that sees each change.
    pub(crate) fn changes(&self) -> watch::Receiver<Vec<(Ino, AbandonedWrite)>> {
        self.0.subscribe()
    }

    /// Returns when no write to this file can take effect any more.
    pub(crate) async fn until_cancelled(&self, file: Ino) {
        // The sender lives in `self`.
        let _ = self.changes().wait_for(|all| all.iter().all(|(of, _)| *of != file)).await;
    }
}

/// The attempts of one write. Dropping it abandons the write, unless its outcome is known.
pub(super) struct Attempts<'a> {
    rpc: &'a Rpc,
    file: Ino,
    last: Option<AbandonedWrite>,
    count: u32,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(rpc: &'a Rpc, file: Ino) -> Self {
        Attempts { rpc, file, last: None, count: 0 }
    }

    /// Notes an attempt that is about to be sent.
    pub(super) fn add(&mut self, attempt: AbandonedWrite) {
        (self.last, self.count) = (Some(attempt), self.count + 1);
    }

    /// Notes the result. A rejection says nothing about earlier attempts.
    pub(super) fn end<T>(mut self, result: &Result<T, Error>) {
        if result.is_ok() || (self.count == 1 && matches!(result, Err(Error::Fs(_)))) {
            self.last = None;
        }
    }
}

impl Drop for Attempts<'_> {
    fn drop(&mut self) {
        if let Some(write) = self.last {
            self.rpc.abandoned.0.send_modify(|all| all.push((self.file, write)));
        }
    }
}

impl Rpc {
    pub(super) async fn keep_cancelling(self: Arc<Self>) {
        let work = async {
            let (mut writes, mut since) = (self.abandoned.changes(), HashMap::new());
            while writes.wait_for(|all| !all.is_empty()).await.is_ok() {
                if !self.cancel_all(&mut since).await {
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = self.stopped() => {}
        }
    }

    /// One round. `since` has the time of the first round for each write. Returns whether every head has answered.
    async fn cancel_all(&self, since: &mut HashMap<WriterId, Instant>) -> bool {
        let (all, mut unanswered) = (self.abandoned.0.borrow().clone(), BTreeSet::new());
        for (file, write) in all {
            let chain = write.chain.id;
            // A head is asked even in a new epoch, because it may not know that epoch yet.
            let is_cancelled = write.writer.session != self.session.id()
                || (!unanswered.contains(&chain) && self.cancel(file, write).await);
            if !is_cancelled {
                unanswered.insert(chain);
            }
            let is_overdue =
                since.entry(write.writer).or_insert_with(Instant::now).elapsed() >= WRITE_DELIVERED_WITHIN;
            if is_overdue {
                tracing::warn!(inode = %file, chunk = %write.key, "stopped trying to cancel a failed write");
            }
            if is_cancelled || is_overdue || self.map().epoch_of(chain) != Some(write.chain.epoch) {
                since.remove(&write.writer);
                self.abandoned.0.send_modify(|all| all.retain(|(_, other)| other.writer != write.writer));
            }
        }
        unanswered.is_empty()
    }

    /// Asks the head once. Returns false if another attempt may do more.
    async fn cancel(&self, file: Ino, write: AbandonedWrite) -> bool {
        let deadline = Instant::now() + self.config.attempt_timeout;
        let needs = || vec![(file, Need::write(write.key, write.writer.session, &Default::default()))];
        let grants = match self.grants_for(needs, &[], deadline).await {
            Ok(grants) => grants,
            // A file that is deleted or no longer leased has nothing to protect.
            Err(error) => return !matches!(error, Error::Deadline { .. } | Error::Net(_)),
        };
        let map = self.map();
        let Some((chain, head)) =
            map.chains.get(&write.chain.id).and_then(|chain| Some((chain, chain.head()?)))
        else {
            return false;
        };
        let chain = ChainRef { id: chain.id, epoch: chain.epoch };
        let request = BrickRequest::Cancel(Added(AbandonedWrite { chain, ..write }));
        let Err(error) = self.granted_once(&map, head, (request, &grants), Bytes::new(), deadline).await
        else {
            return true;
        };
        tracing::debug!(brick = %head, chunk = %write.key, %error, "could not cancel an abandoned write");
        matches!((error.advice(), &error), (Advice::GiveUp, CallError::Status(_)))
    }
}

//! The end of a client.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::Client;
use crate::client::rpc::Service;
use crate::error::Error;

impl Client {
    /// Makes all writes durable, and ends the session and all background work. It times out after twice the configured
    /// deadline without progress. A second call does nothing.
    ///
    /// # Errors
    /// The first write failure. The client ends anyway. An unreachable namespace is no error, because the session
    /// expires.
    pub async fn shutdown(&self) -> Result<(), Error> {
        self.shutdown_within(self.rpc().config.deadline * 2).await
    }

    /// Like [`Client::shutdown`], with a shorter timeout. After `patience` without progress, the client takes a quarter
    /// of that time more to finish the files that it can, and discards the remaining writes. It waits for a slow disk
    /// as long as that makes progress.
    ///
    /// # Errors
    /// The first failure. [`Error::Unwritten`] has the amount that was discarded, and the reason.
    pub async fn shutdown_within(&self, patience: Duration) -> Result<(), Error> {
        let rpc = self.rpc();
        let lost_before = rpc.metrics.lost_bytes.load(Ordering::Relaxed);
        let mut synced = self.sync_while_it_advances(patience).await;
        if matches!(synced, Err(Error::Unwritten { .. })) {
            let mut sent = self.files.table.unclean();
            sent.retain(|inode| inode.state().writeback.window_bytes() == 0);
            if let Ok(Err(error)) = timeout(patience / 4, self.files.sync(sent)).await {
                tracing::warn!(%error, "could not sync a file whose data the bricks have received");
            }
        }
        if !rpc.begin_stopping() {
            return Ok(());
        }
        if synced.is_ok() {
            // Programs may have written during the first pass.
            synced = self.sync_while_it_advances(patience).await;
        }
        let bytes = rpc.metrics.lost_bytes.load(Ordering::Relaxed) - lost_before;
        if synced.is_ok() && bytes > 0 {
            let why = "the data was discarded during the final flush".to_owned();
            synced = Err(Error::Unwritten { bytes, files: 1, changes: 0, why });
        }
        let until = Instant::now() + patience.min(rpc.config.attempt_timeout);
        // A file whose lease ends with its session is trimmed, and gets a new ctime.
        self.files.table.active().iter().for_each(|inode| self.files.release_if_idle(inode));
        if !matches!(timeout_at(until, self.namespace().drain_notices()).await, Ok(Ok(()))) {
            tracing::debug!("could not release the write leases before the session ends");
        }
        if let Err(error) = rpc.close_session(until).await {
            tracing::warn!(%error, "could not end the session; its locks and leases are released when it expires");
        }
        rpc.join_tasks().await;
        synced
    }

    /// Syncs everything, and times out after `patience` without progress.
    async fn sync_while_it_advances(&self, patience: Duration) -> Result<(), Error> {
        let mut sync = std::pin::pin!(self.sync_all());
        let mut left = self.work_left();
        loop {
            if let Ok(result) = timeout(patience, &mut sync).await {
                return result;
            }
            let is_overloaded = |service| self.rpc().overloads.is_recent(service, patience);
            let has_advanced = std::mem::replace(&mut left, self.work_left()) > left;
            if !(has_advanced || is_overloaded(Service::AnyBrick) || is_overloaded(Service::Namespace)) {
                break;
            }
        }
        let (unclean, changes) = (self.files.table.unclean(), self.namespace().untold_steps());
        let bytes = unclean.iter().map(|inode| inode.state().writeback.undurable_bytes()).sum();
        let why = self.stuck().into_iter().map(|stuck| stuck.waiting_for).find(|what| !what.is_empty());
        let who = if bytes == 0 && changes > 0 { "the namespace does" } else { "the bricks do" };
        Err(Error::Unwritten {
            bytes,
            files: unclean.len(),
            changes,
            why: why.unwrap_or_else(|| format!("{who} not answer")),
        })
    }

    /// A number that falls with every step towards durability.
    fn work_left(&self) -> u64 {
        let of_files = self.files.table.unclean().into_iter().map(|inode| {
            let writeback = &inode.state().writeback;
            writeback.window_bytes() + writeback.undurable_bytes() + u64::from(writeback.is_unflushed())
        });
        of_files.sum::<u64>() + self.namespace().untold_steps() as u64
    }
}

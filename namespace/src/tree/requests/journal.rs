//! Watches, and reads of the change journal. The events are in the replicated state. After an election, a client
//! repeats its request with the same index, and so gets each event exactly once.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};
use wire::id::{Ino, JournalIndex};
use wire::meta::{Changes, ClusterReply, FsReply, JournalLimits};
use wire::status::Status;

use crate::command::{Op, Outcome};
use crate::config::{JOURNAL_PAGE, WATCH_ENTRIES, WATCH_POLL_MS, WATCH_WAIT_MS};
use crate::context::Context;
use crate::tree::Tree;
use crate::tree::replicated::journal;

/// A request that waits for changes. Dropping it ends the wait.
struct Waiting<'a> {
    tree: &'a Tree,
    dir: Ino,
    /// The waiter's number and signal. `None` if the table is full, so that the request polls.
    registration: Option<(u64, Arc<Notify>)>,
}

impl<'a> Waiting<'a> {
    fn begin(tree: &'a Tree, dir: Ino) -> Self {
        Self { tree, dir, registration: tree.leader.watches.lock().begin(dir) }
    }

    /// Returns when the journal should be read again, and at `until` at the latest.
    async fn until_next_poll(&self, until: Instant) {
        match &self.registration {
            // After a timeout, the caller replies with what it finds.
            Some((_, changed)) => drop(timeout_at(until, changed.notified()).await),
            None => sleep_until(until.min(Instant::now() + Duration::from_millis(WATCH_POLL_MS))).await,
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some((number, _)) = self.registration {
            self.tree.leader.watches.lock().end(self.dir, number);
        }
    }
}

impl Tree {
    fn changes(&self, dir: Ino, after: Option<JournalIndex>, max: usize) -> Result<Changes, Status> {
        self.ctx.to_status(self.ctx.db.with_snapshot(|moment| journal::changes(moment, dir, after, max)))
    }

    /// Replies with the changes of a directory when there are some, or `wait_ms` has passed.
    pub(crate) async fn watch(
        &self,
        dir: Ino,
        after: Option<JournalIndex>,
        max: u32,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        let max = max.clamp(1, WATCH_ENTRIES) as usize;
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(WATCH_WAIT_MS)));
        // Registers before reading the journal, so that no change after the read is missed.
        let waiting = Waiting::begin(self, dir);
        loop {
            let found = self.changes(dir, after, max)?;
            let is_news = !found.changes.is_empty() || found.lost || found.gone || after.is_none();
            if is_news || Instant::now() >= until {
                self.ctx.metrics.sent_events(found.changes.len() as u64);
                return Ok(FsReply::Changes(found));
            }
            tokio::select! {
                () = waiting.until_next_poll(until) => {}
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }

    /// Changes the limits of the change journal, if any are given. Replies with its range and limits.
    pub(crate) async fn journal(&self, change: JournalLimits) -> Result<ClusterReply, Status> {
        if change == JournalLimits::default() {
            self.ctx.log.read_barrier().await?;
            let stored = journal::read(&*self.ctx.db).map_err(|error| self.ctx.store_failed(&error))?;
            let inodes = self.ctx.counters().map_err(|error| self.ctx.store_failed(&error))?.inodes;
            let journal = journal::with_effective_limit(stored, inodes, self.ctx.map().version());
            return Ok(ClusterReply::Journal(journal));
        }
        match self.ctx.propose(Op::Journal(change)).await? {
            Outcome::Journal(journal) => {
                tracing::info!(?change, "changed the limits of the change journal");
                Ok(ClusterReply::Journal(journal))
            }
            _ => Err(Status::Malformed),
        }
    }

    /// A page of the whole change journal.
    pub(crate) async fn read_journal(&self, after: JournalIndex) -> Result<ClusterReply, Status> {
        self.ctx.log.read_barrier().await?;
        let read =
            move |ctx: &Context| ctx.db.with_snapshot(|moment| journal::page(moment, after, JOURNAL_PAGE));
        self.ctx.read_blocking(read).await.map(ClusterReply::JournalPage)
    }
}

//! Makes writes durable: the bricks commit them, and the namespace then stores the size and mtime. The client replays
//! what a brick may have lost.
//!
//! 1. A sync succeeds only when [`wire::durability`] finds every write durable, and the namespace has stored the size
//!    (`data_lost_by_a_restarted_brick_is_sent_again`, `fsync_waits_for_what_another_round_sends_again`).
//! 2. The flush follows the commit (`no_size_or_mtime_is_stored_before_the_commit`).
//! 3. A file waits only for the bricks that have its data (`a_hung_brick_delays_no_other_file`).
//! 4. The bricks commit a stream between its write-backs too (`bricks_commit_a_stream_before_its_write_back`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use wire::durability::{Holders, Verdict};
use wire::map::{Chain, ClusterMap};
use wire::status::FsError;

use super::Files;
use super::inode::{Inode, State};
use crate::client::rpc::{Retry, Urgency};
use crate::client::writeback::{Barrier, Uncommitted};
use crate::error::Error;

/// Clients commit their writes within some seconds, and clocks differ.
const COMMITTED_WITHIN_SECS: i64 = 60;
/// How long an operation waits for a write-back that it can do without. The bricks may be down or full.
const PATIENCE: Duration = Duration::from_secs(3);
/// A commit of at most so many bytes of a file goes first at the disk, if a program waits for it.
const SMALL_COMMIT_BYTES: u64 = 256 << 10;
/// The least time between two searches for files to write back.
const SEARCH_EVERY: Duration = Duration::from_millis(5);

/// The result of one round of commits.
enum Round {
    Durable,
    /// Some writes are being sent or replayed.
    Again,
    /// A brick did not commit, for this reason.
    InDoubt(String, Option<FsError>),
}

impl Files {
    /// Makes the writes so far durable, and the files' creation. After a failure it goes on with the other files.
    pub(crate) async fn sync(self: &Arc<Self>, inodes: Vec<Arc<Inode>>) -> Result<(), Error> {
        let urgency = if inodes.len() > 1 { Urgency::Soon } else { Urgency::Now };
        let syncs: Vec<_> = inodes.into_iter().map(|inode| self.sync_one(inode, urgency)).collect();
        join_all(syncs).await.into_iter().collect()
    }

    async fn sync_one(self: &Arc<Self>, inode: Arc<Inode>, urgency: Urgency) -> Result<(), Error> {
        self.write_back_with(&inode, urgency).await?;
        self.namespace.until_known(inode.ino).await
    }

    /// Sends the writes so far, has the bricks commit them, and flushes their size and mtime.
    pub(crate) async fn write_back(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        self.write_back_with(inode, Urgency::Now).await
    }

    async fn write_back_with(self: &Arc<Self>, inode: &Arc<Inode>, urgency: Urgency) -> Result<(), Error> {
        let barrier = self.send(inode).await?;
        loop {
            self.commit(inode, &barrier, urgency).await?;
            if self.flush(inode, &barrier).await? {
                return Ok(());
            }
        }
    }

    /// Writes files back, and waits at most [`PATIENCE`] for that. The work goes on afterwards.
    pub(crate) async fn write_back_briefly(self: &Arc<Self>, inodes: Vec<Arc<Inode>>) {
        if inodes.is_empty() {
            return;
        }
        let files = self.clone();
        let work = self.rpc.runtime.spawn(async move {
            // The background work tries again, and reports the error.
            if let Err(error) = files.sync(inodes).await {
                tracing::debug!(%error, "a file is written back later");
            }
        });
        if timeout(PATIENCE, work).await.is_err() {
            tracing::debug!("an operation goes on before a file is written back");
        }
    }

    /// Writes a file back in the background, unless that is under way.
    pub(crate) fn write_back_later(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State) {
        if std::mem::replace(&mut state.upkeep.is_running, true) {
            return;
        }
        (state.upkeep.unflushed_since, state.upkeep.unstable_since) = (None, None);
        // Writers are about to wait for memory.
        let urgency = if self.has_unstable_beyond(1) { Urgency::Soon } else { Urgency::Background };
        let (files, inode) = (self.clone(), inode.clone());
        let writer = state.upkeep.writer;
        self.rpc.runtime.spawn(async move {
            let work = writer.scope(files.write_back_with(&inode, urgency));
            let written = files.rpc.operations.run("write-behind", inode.ino, work).await;
            if let Some(error) = written.err().filter(|_| !files.rpc.is_stopping()) {
                tracing::warn!(inode = %inode.ino, %error, "could not write a file back; trying again");
                files.rpc.sleep_unless_stopping(files.rpc.config.flush_age).await;
            }
            files.update(&inode, |state| {
                state.upkeep.is_running = files.rpc.is_stopping();
                let is_due = state.writers == 0 || files.has_unstable_beyond(1);
                if is_due && state.writeback.is_unflushed() && !files.rpc.is_leaderless() {
                    files.write_back_later(&inode, state);
                }
            });
        });
    }

    /// Has the bricks commit what they have of a file, so that the commit of its next write-back is short. That commit
    /// still decides what is durable.
    pub(super) fn commit_ahead(&self, state: &mut State) {
        let barrier = state.writeback.barrier();
        let holders = state.begin_commit(&barrier).holders;
        let rpc = self.rpc.clone();
        self.rpc.runtime.spawn(async move {
            let commits = rpc.commit(&holders, Urgency::Background, &mut rpc.retry()).await;
            if let Some((brick, error)) = commits.failure() {
                tracing::debug!(%brick, %error, "a brick commits with the next write-back");
            }
        });
    }

    /// Has the bricks commit a file's writes so far. The size may stay unflushed.
    pub(crate) async fn commit_data(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        let barrier = self.send(inode).await?;
        self.commit(inode, &barrier, Urgency::Now).await
    }

    /// Has the bricks commit the writes up to a barrier.
    pub(super) async fn commit(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        barrier: &Barrier,
        urgency: Urgency,
    ) -> Result<(), Error> {
        let _wait = wire::trace::wait("commit");
        let mut retry = self.rpc.retry();
        // The last round may fail for another reason, before a brick says again that it is full.
        let mut is_full = false;
        loop {
            self.until_sent(inode, barrier).await?;
            let epoch = self.rpc.map().epoch;
            match self.commit_round((inode, barrier), urgency, &mut retry).await {
                Round::Durable => return Ok(()),
                Round::Again if Instant::now() < retry.deadline() => is_full = false,
                Round::Again => {
                    return Err(retry.give_up("the bricks to commit", "they keep restarting"));
                }
                Round::InDoubt(why, rule) => {
                    is_full |= rule == Some(FsError::NoSpace);
                    let paused =
                        self.rpc.pause_for_map(&mut retry, epoch, "the bricks to commit", &why).await;
                    paused.map_err(|error| if is_full { FsError::NoSpace.into() } else { error })?;
                }
            }
        }
    }

    /// Has each brick that holds unstable data up to a barrier commit once.
    async fn commit_round(
        self: &Arc<Self>,
        (inode, barrier): (&Arc<Inode>, &Barrier),
        urgency: Urgency,
        retry: &mut Retry<'_>,
    ) -> Round {
        let round = inode.state().begin_commit(barrier);
        let is_small = inode.state().writeback.unstable_bytes() <= SMALL_COMMIT_BYTES;
        let urgency = if urgency == Urgency::Now && is_small { Urgency::First } else { urgency };
        let commits = self.rpc.commit(&round.holders, urgency, retry).await;
        let is_durable = self.update(inode, |state| {
            state.writeback.committed(&round, |holders| commits.judge(holders));
            state.writeback.has_committed(barrier)
        });
        let is_in_doubt = round.holders.iter().any(|holders| commits.judge(holders) == Verdict::Unknown);
        match commits.failure().filter(|_| is_in_doubt) {
            _ if is_durable => Round::Durable,
            Some((brick, Error::Fs(rule))) => Round::InDoubt(format!("brick {brick}: {rule}"), Some(*rule)),
            Some((brick, error)) => Round::InDoubt(format!("brick {brick}: {error}"), None),
            None => Round::Again,
        }
    }

    /// Whether the last writer was another client, which may have died before it committed.
    pub(crate) fn may_have_foreign_unstable(&self, inode: &Inode) -> bool {
        let state = inode.state();
        let mtime = state.stored.attr.mtime;
        let is_recent = self.rpc.clock.now().secs.saturating_sub(mtime.secs) < COMMITTED_WITHIN_SECS;
        state.own_mtime != Some(mtime) && is_recent && state.stored.inline.is_none()
    }

    /// Has every brick of a file commit.
    pub(crate) async fn commit_all_bricks(&self, inode: &Inode) -> Result<(), Error> {
        let mut retry = self.rpc.retry();
        loop {
            let (map, attr) = (self.rpc.map(), inode.state().stored.attr.clone());
            let chains = attr.layout.chains_of(&map, 0..attr.size).filter_map(|id| map.chains.get(&id));
            let replicas: Vec<Holders> = chains.map(|chain| replicas_in_sync(&map, chain)).collect();
            let commits = self.rpc.commit(&replicas, Urgency::Now, &mut retry).await;
            let Some((brick, error)) = commits.failure() else { return Ok(()) };
            self.rpc
                .pause_for_map(
                    &mut retry,
                    map.epoch,
                    "the bricks to commit",
                    &format!("brick {brick}: {error}"),
                )
                .await?;
        }
    }

    /// Writes files back when their unstable data takes too much memory, and when the map casts doubt on it.
    pub(super) async fn keep_committing(self: Arc<Self>) {
        let mut maps = self.rpc.session.map_changes();
        self.follow_stalls(&self.rpc.map());
        loop {
            let changed = tokio::select! {
                () = self.commit_wanted.notified() => None,
                Ok(()) = maps.changed() => Some(self.rpc.map()),
                () = self.rpc.stopped() => return,
            };
            if let Some(map) = &changed {
                self.follow_stalls(map);
            }
            let is_due = |State { writeback, .. }: &State| match &changed {
                Some(map) => writeback
                    .uncommitted(&writeback.barrier())
                    .holders
                    .iter()
                    .any(|holders| have_changed(holders, map)),
                None => writeback.unstable_bytes() > 0 && self.has_unstable_beyond(1),
            };
            for inode in self.table.active() {
                let mut state = inode.state();
                if is_due(&state) {
                    self.write_back_later(&inode, &mut state);
                }
            }
            self.rpc.sleep_unless_stopping(SEARCH_EVERY).await;
        }
    }
}

impl State {
    /// What the bricks are about to commit of the writes up to a barrier.
    fn begin_commit(&mut self, barrier: &Barrier) -> Uncommitted {
        self.upkeep.acknowledged_bytes = 0;
        self.upkeep.streaming_since = None;
        self.writeback.uncommitted(barrier)
    }
}

/// The replicas that can hold unstable writes of a chain, in their present incarnations.
fn replicas_in_sync(map: &ClusterMap, chain: &Chain) -> Holders {
    let bricks = chain.serving().chain(chain.syncing()).chain(chain.leaving());
    let boots: Vec<_> = bricks.filter_map(|brick| Some((brick, map.bricks.get(&brick)?.boot))).collect();
    Holders::of(chain, &boots)
}

/// Whether one of the replicas has restarted, or their chain has changed.
fn have_changed(holders: &Holders, map: &ClusterMap) -> bool {
    let boot = |brick| map.bricks.get(&brick).map(|info| info.boot).filter(|boot| boot.0 != 0);
    let has_restarted =
        holders.replicas.iter().any(|holder| boot(holder.brick).is_some_and(|boot| boot != holder.boot));
    has_restarted || map.epoch_of(holders.chain) != Some(holders.epoch)
}

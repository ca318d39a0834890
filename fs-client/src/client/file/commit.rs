//! Makes writes durable: the bricks commit them, and the client replays what a brick may have lost.
//!
//! 1. A sync succeeds only when [`wire::durability`] finds every write durable, and the namespace has stored the size
//!    (`data_lost_by_a_restarted_brick_is_sent_again`, `fsync_waits_for_what_another_round_sends_again`).
//! 2. The end of a session truncates the data past the stored size. A sync that spans the loss of a lease therefore
//!    starts again.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use wire::durability::{Holders, Verdict};
use wire::map::ClusterMap;
use wire::meta::Timestamp;
use wire::status::FsError;

use super::Files;
use super::inode::Inode;
use crate::client::writeback::Barrier;
use crate::error::Error;

/// Clients commit their writes within some seconds, and clocks differ.
const COMMITTED_WITHIN_SECS: i64 = 60;

type Target = (Arc<Inode>, Barrier);

/// The result of one round of commits.
enum Round {
    Durable,
    /// Some writes are being sent or replayed.
    Again,
    /// A brick did not commit, for this reason.
    InDoubt(String, Option<FsError>),
}

impl Files {
    /// Makes the writes so far durable. After a failure it goes on with the other files.
    pub(crate) async fn sync(self: &Arc<Self>, mut inodes: Vec<Arc<Inode>>) -> Result<(), Error> {
        while !inodes.is_empty() {
            let (mut targets, mut losses, mut result) = (Vec::new(), Vec::new(), Ok(()));
            for inode in inodes {
                let before = self.update(&inode, |state| state.writeback.losses());
                match self.send(&inode).await {
                    Ok(barrier) => {
                        losses.push(before);
                        targets.push((inode, barrier));
                    }
                    Err(error) => result = result.and(Err(error)),
                }
            }
            let flushes = async {
                let mut result = Ok(());
                for (inode, barrier) in &targets {
                    result = result.and(self.flush(inode, barrier).await);
                    result = result.and(self.namespace.until_known(inode.ino).await);
                }
                result
            };
            let (committed, flushed) = tokio::join!(self.commit(&targets), flushes);
            result.and(committed).and(flushed)?;
            let has_lost = |(inode, before): &(Arc<Inode>, u64)| {
                self.update(inode, |state| state.writeback.losses()) != *before
            };
            inodes = targets
                .into_iter()
                .map(|(inode, _)| inode)
                .zip(losses)
                .filter(has_lost)
                .map(|(inode, _)| inode)
                .collect();
        }
        Ok(())
    }

    /// Has the bricks commit a file's writes so far. The size may stay unflushed.
    pub(crate) async fn commit_data(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        let barrier = self.send(inode).await?;
        self.commit(&[(inode.clone(), barrier)]).await
    }

    async fn commit(self: &Arc<Self>, targets: &[Target]) -> Result<(), Error> {
        let _wait = wire::trace::wait("commit");
        let mut retry = self.rpc.retry();
        // The last round may end at the deadline, before a brick says again that it is full.
        let mut is_full = false;
        loop {
            for (inode, barrier) in targets {
                self.until_sent(inode, barrier).await?;
            }
            let epoch = self.rpc.map().epoch;
            match self.commit_round(targets, retry.deadline()).await {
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

    /// Has each brick that holds unstable data of the targets commit once.
    async fn commit_round(self: &Arc<Self>, targets: &[Target], deadline: Instant) -> Round {
        let (mut rounds, mut is_sent) = (Vec::new(), true);
        for (inode, barrier) in targets {
            let mut state = inode.state();
            is_sent &= state.writeback.has_sent(barrier);
            state.upkeep.unstable_since = None;
            rounds.push((inode, state.writeback.uncommitted(barrier)));
        }
        rounds.retain(|(_, round)| !round.holders.is_empty());
        let holders = || rounds.iter().flat_map(|(_, round)| &round.holders);
        let bricks =
            holders().flat_map(|holders| holders.replicas.iter()).map(|holder| holder.brick).collect();
        let commits = self.rpc.commit(bricks, deadline).await;
        for (inode, round) in &rounds {
            self.update(inode, |state| state.writeback.committed(round, |holders| commits.judge(holders)));
        }
        let is_any = |verdict| holders().any(|holders| commits.judge(holders) == verdict);
        match commits.failure() {
            Some((brick, Error::Fs(rule))) if is_any(Verdict::Unknown) => {
                Round::InDoubt(format!("brick {brick}: {rule}"), Some(*rule))
            }
            Some((brick, error)) if is_any(Verdict::Unknown) => {
                Round::InDoubt(format!("brick {brick}: {error}"), None)
            }
            _ if is_sent && !is_any(Verdict::Replay) && !is_any(Verdict::Unknown) => Round::Durable,
            _ => Round::Again,
        }
    }

    /// Whether the last writer was another client, which may have died before it committed.
    pub(crate) fn may_have_foreign_unstable(&self, inode: &Inode) -> bool {
        let state = inode.state();
        let mtime = state.stored.attr.mtime;
        let is_recent = Timestamp::now().secs.saturating_sub(mtime.secs) < COMMITTED_WITHIN_SECS;
        state.own_mtime != Some(mtime) && is_recent && state.stored.inline.is_none()
    }

    /// Has every brick of a file commit.
    pub(crate) async fn commit_all_bricks(&self, inode: &Inode) -> Result<(), Error> {
        let mut retry = self.rpc.retry();
        loop {
            let (map, attr) = (self.rpc.map(), inode.state().stored.attr.clone());
            let chains = attr.layout.chains_of(&map, 0..attr.size).filter_map(|id| map.chains.get(&id));
            let bricks: BTreeSet<_> = chains
                .flat_map(|chain| chain.serving().chain(chain.syncing()).chain(chain.leaving()))
                .collect();
            let commits = self.rpc.commit(bricks, retry.deadline()).await;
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

    /// Commits in the background when asked to, and when the map casts doubt on unstable data.
    pub(super) async fn keep_committing(self: Arc<Self>) {
        let mut maps = self.rpc.session.map_changes();
        let mut doubts = 0;
        loop {
            let changed = tokio::select! {
                () = self.commit_wanted.notified() => None,
                Ok(()) = maps.changed() => Some(self.rpc.map()),
                () = self.rpc.stopped() => return,
            };
            let with_barrier = |inode: Arc<Inode>| {
                let barrier = inode.state().writeback.barrier();
                (inode, barrier)
            };
            let targets: Vec<Target> = self.table.unclean().into_iter().map(with_barrier).collect();
            let is_doubted = |map: &ClusterMap, (inode, barrier): &Target| {
                inode
                    .state()
                    .writeback
                    .uncommitted(barrier)
                    .holders
                    .iter()
                    .any(|holders| have_changed(holders, map))
            };
            if changed.is_some_and(|map| !targets.iter().any(|target| is_doubted(&map, target))) {
                continue;
            }
            if self.has_unstable_beyond(1) {
                // Durable data stays in memory until its size is flushed.
                for (inode, _) in &targets {
                    self.update(inode, |state| self.write_back_later(inode, state));
                }
            }
            let Round::InDoubt(reason, _) = self.commit_round(&targets, self.rpc.deadline()).await else {
                doubts = 0;
                continue;
            };
            doubts += 1;
            // One doubt is normal while a brick restarts.
            if doubts == 2 {
                tracing::warn!(reason, "could not commit in the background; trying again");
            }
        }
    }
}

/// Whether one of the replicas has restarted, or their chain has changed.
fn have_changed(holders: &Holders, map: &ClusterMap) -> bool {
    let boot = |brick| map.bricks.get(&brick).map(|info| info.boot).filter(|boot| boot.0 != 0);
    let has_restarted =
        holders.replicas.iter().any(|holder| boot(holder.brick).is_some_and(|boot| boot != holder.boot));
    has_restarted || map.epoch_of(holders.chain) != Some(holders.epoch)
}

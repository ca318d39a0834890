//! Asks bricks to commit. One commit covers all writes that a brick has acknowledged, so files share it.
//!
//! 1. A caller shares only a commit that is sent after its call (`only_a_commit_that_is_not_sent_yet_is_shared`).
//! 2. Background work asks a brick for at most one commit in [`SPACING`] (`closed_files_share_their_commits`).
//! 3. A commit on a busy disk is rarely repeated, and can outlast the timeout of an operation
//!    (`slow_writes_and_commits_are_sent_once`, `commit_outlasts_the_timeout_of_an_operation`).
//! 4. A caller stops waiting for a brick that its writes no longer need (`a_dead_member_does_not_hold_up_fsync`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use wire::brick::{BrickCall, BrickReply, BrickRequest};
use wire::durability::{Holders, Verdict};
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;
use wire::net::{CallError, NetError};
use wire::version::{COMMITS_FIRST, Since};

use super::retry::Retry;
use super::{Rpc, Service};
use crate::error::Error;

/// How long a shared commit waits for further callers.
const GATHER: Duration = Duration::from_millis(2);
/// See rule 2.
const SPACING: Duration = Duration::from_millis(100);
/// The limit of a commit's first attempt, in attempt timeouts. Each further attempt gets so many times the previous one.
const TIMEOUT_FACTOR: u32 = 3;
/// The most attempts of one commit.
const MAX_ATTEMPTS: u32 = 3;

/// How long a commit may wait for others to share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// It is sent at once, and goes first at the disk. A program waits for it, and has written little.
    First,
    /// It is sent at once.
    Now,
    /// A program waits for several files.
    Soon,
    /// No program waits.
    Background,
}

/// The replies of bricks to a commit.
#[derive(Debug)]
pub(crate) struct Commits {
    boots: BTreeMap<BrickId, Result<BootId, Error>>,
    /// The cluster map after the replies.
    map: Arc<ClusterMap>,
}

impl Commits {
    /// Whether a write that was acknowledged before the commit is durable.
    pub(crate) fn judge(&self, holders: &Holders) -> Verdict {
        let boot = |brick| self.boots.get(&brick).and_then(|boot| boot.as_ref().ok().copied());
        holders.judge(self.map.chains.get(&holders.chain), boot)
    }

    /// The first brick that did not commit.
    pub(crate) fn failure(&self) -> Option<(BrickId, &Error)> {
        self.boots.iter().find_map(|(brick, boot)| Some((*brick, boot.as_ref().err()?)))
    }
}

/// A commit of one brick that several callers wait for.
#[derive(Debug)]
struct Batch {
    /// The request is not sent before this time.
    due: Instant,
    reply: OnceCell<Result<BootId, Error>>,
}

/// The last shared commit of each brick.
#[derive(Debug, Default)]
pub(super) struct Batches(Mutex<HashMap<BrickId, Arc<Batch>>>);

impl Batches {
    fn join(&self, brick: BrickId, urgency: Urgency, now: Instant) -> Arc<Batch> {
        let mut batches = self.0.lock();
        let last = batches.get(&brick);
        let spaced = last.filter(|_| urgency == Urgency::Background).map_or(now, |last| last.due + SPACING);
        let due = spaced.max(now + GATHER);
        if let Some(last) = last.filter(|last| now < last.due && last.due <= due) {
            return last.clone();
        }
        let batch = Arc::new(Batch { due, reply: OnceCell::new() });
        batches.insert(brick, batch.clone());
        batch
    }
}

impl Rpc {
    /// Asks the bricks that hold these writes to commit, all at once. Their overload extends `retry`.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        writes: &[Holders],
        urgency: Urgency,
        retry: &mut Retry<'_>,
    ) -> Commits {
        let bricks: BTreeSet<BrickId> =
            writes.iter().flat_map(|holders| holders.replicas.iter()).map(|holder| holder.brick).collect();
        let mut calls = JoinSet::new();
        for &brick in &bricks {
            let rpc = self.clone();
            calls.spawn(async move { (brick, rpc.commit_in_batch(brick, urgency).await) });
        }
        let mut commits = Commits { boots: BTreeMap::new(), map: self.map() };
        loop {
            let done = timeout(self.config.attempt_timeout, calls.join_next()).await;
            commits.map = self.map();
            match done {
                // A task that panicked counts as a brick that did not answer.
                Ok(Some(done)) => commits.boots.extend(done),
                Err(_) if writes.iter().any(|holders| commits.judge(holders) == Verdict::Unknown) => {}
                Ok(None) | Err(_) => break,
            }
        }
        for &brick in &bricks {
            commits.boots.entry(brick).or_insert_with(|| Err(unanswered(brick)));
        }
        self.overloads.excuse(retry, bricks.into_iter().map(Service::Brick));
        commits
    }

    async fn commit_in_batch(&self, brick: BrickId, urgency: Urgency) -> Result<BootId, Error> {
        if matches!(urgency, Urgency::First | Urgency::Now) {
            return self.commit_brick(brick, urgency).await;
        }
        let batch = self.batches.join(brick, urgency, Instant::now());
        let commit = || async {
            sleep_until(batch.due).await;
            self.commit_brick(brick, urgency).await
        };
        batch.reply.get_or_init(commit).await.clone()
    }

    /// Makes a brick's acknowledged writes durable. Returns the brick's incarnation.
    async fn commit_brick(&self, brick: BrickId, urgency: Urgency) -> Result<BootId, Error> {
        let mut attempt = 1;
        loop {
            let map = self.map();
            let deadline = Instant::now() + self.config.attempt_timeout * TIMEOUT_FACTOR.pow(attempt);
            let goes_first = Since(urgency == Urgency::First && map.version() >= COMMITS_FIRST);
            let call = BrickCall { goes_first, ..BrickCall::new(brick, map.epoch, BrickRequest::Commit) };
            match self.call_once(&map, call, Bytes::new(), deadline).await {
                Ok((BrickReply::Committed { boot }, _)) => return Ok(boot),
                Ok(_) => return Err(Error::unexpected(format!("brick {brick}"), "committed")),
                // A hung disk, a dead brick or a broken connection ends an attempt long before its deadline.
                Err(CallError::Net(NetError::Deadline { .. })) if attempt < MAX_ATTEMPTS => {
                    self.overloads.note(Service::Brick(brick));
                }
                Err(error) => return Err(Error::of_call(format!("brick {brick}"), error)),
            }
            attempt += 1;
        }
    }
}

fn unanswered(brick: BrickId) -> Error {
    Error::Deadline { what: format!("brick {brick}"), waited_ms: 0, last: "it has not committed".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_commit_that_is_not_sent_yet_is_shared() {
        let (batches, start) = (Batches::default(), Instant::now());
        let join = |urgency, after| batches.join(BrickId(1), urgency, start + after);
        let first = join(Urgency::Background, Duration::ZERO);
        assert_eq!(first.due, start + GATHER);
        assert!(Arc::ptr_eq(&first, &join(Urgency::Soon, GATHER / 2)));
        let second = join(Urgency::Background, GATHER);
        assert_eq!(second.due, first.due + SPACING);
        assert!(Arc::ptr_eq(&second, &join(Urgency::Background, SPACING / 2)));
        assert_eq!(join(Urgency::Soon, SPACING / 2).due, start + SPACING / 2 + GATHER);
        assert_eq!(batches.join(BrickId(2), Urgency::Background, start).due, start + GATHER);
    }
}

//! Asks bricks to commit. One commit covers all writes that a brick has acknowledged, so files share it.
//!
//! 1. A caller shares only a commit that is sent after its call (`only_a_commit_that_is_not_sent_yet_is_shared`).
//! 2. Background work asks a brick for at most one commit in [`SPACING`] (`closed_files_share_their_commits`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use wire::brick::{BrickReply, BrickRequest};
use wire::durability::{Holders, Verdict};
use wire::id::{BootId, BrickId};
use wire::map::ClusterMap;

use super::Rpc;
use crate::error::Error;
use crate::locked;

/// How long a shared commit waits for further callers.
const GATHER: Duration = Duration::from_millis(2);
/// See rule 2.
const SPACING: Duration = Duration::from_millis(100);

/// How long a commit may wait for others to share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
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
        let mut batches = locked(&self.0);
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
    /// Asks bricks to commit, all at once and each once.
    pub(crate) async fn commit(self: &Arc<Self>, bricks: BTreeSet<BrickId>, deadline: Instant) -> Commits {
        self.commit_with(Urgency::Now, bricks, deadline).await
    }

    /// The same with commits that may be shared.
    pub(crate) async fn commit_with(
        self: &Arc<Self>,
        urgency: Urgency,
        bricks: BTreeSet<BrickId>,
        deadline: Instant,
    ) -> Commits {
        let mut calls = JoinSet::new();
        for brick in bricks {
            let rpc = self.clone();
            calls.spawn(async move { (brick, rpc.commit_in_batch(brick, urgency, deadline).await) });
        }
        let mut boots = BTreeMap::new();
        while let Some(done) = calls.join_next().await {
            // A task that panicked counts as a brick that did not answer.
            boots.extend(done);
        }
        Commits { boots, map: self.map() }
    }

    async fn commit_in_batch(
        &self,
        brick: BrickId,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<BootId, Error> {
        if urgency == Urgency::Now {
            return self.commit_brick(brick, deadline).await;
        }
        let batch = self.batches.join(brick, urgency, Instant::now());
        let commit = || async {
            sleep_until(batch.due).await;
            self.commit_brick(brick, deadline).await
        };
        batch.reply.get_or_init(commit).await.clone()
    }

    /// Makes a brick's acknowledged writes durable, in one attempt. Returns the brick's incarnation.
    async fn commit_brick(&self, brick: BrickId, deadline: Instant) -> Result<BootId, Error> {
        let map = self.map();
        let attempt = deadline.min(Instant::now() + self.config.attempt_timeout);
        match self.brick_once(&map, brick, BrickRequest::Commit, Bytes::new(), attempt).await {
            Ok((BrickReply::Committed { boot }, _)) => Ok(boot),
            Ok(_) => Err(Error::unexpected(format!("brick {brick}"), "committed")),
            Err(error) => Err(Error::of_call(format!("brick {brick}"), error)),
        }
    }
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

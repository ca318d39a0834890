//! Proposes the [compaction](crate::reclaim::replicated::compaction) of released layers whose grace has passed. The
//! loop runs every `sweep`.
//!
//! A file that is written all the time never lets its top be sealed. The leader therefore recalls its lease, but at
//! most once in [`RECALL_EVERY`] (`deleted_snapshot_is_merged_by_a_worker`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};
use wire::id::Ino;
use wire::version::Added;

use crate::bricks::leader::throttle::Throttle;
use crate::command::Op;
use crate::command::snapshots::LayerOp;
use crate::config::PRUNE_RECORDS;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::leader::grace::Grace;
use crate::reclaim::replicated::compaction::{blocking_file, expired};
use crate::store::layers::{LayerId, Ticket};

/// The least time between two recalls of one file for a merge.
const RECALL_EVERY: Duration = Duration::from_secs(3600);

struct Compactor {
    reclaim: Arc<Reclaim>,
    grace: Grace,
    throttle: Throttle,
    /// The files that were recalled within [`RECALL_EVERY`], and when.
    recalled: HashMap<Ino, Instant>,
}

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let ctx = reclaim.ctx.clone();
    let mut compactor = Compactor {
        reclaim,
        grace: Grace::default(),
        throttle: Throttle::default(),
        recalled: HashMap::new(),
    };
    while ctx.sweep(&mut stop, compactor.pass()).await {}
}

impl Compactor {
    /// Examines all expired entries of the queue once.
    async fn pass(&mut self) -> Result<(), Error> {
        let ctx = self.reclaim.ctx.clone();
        let (expired_below, mut after) = (self.grace.expired_below(&ctx)?, None);
        self.recalled.retain(|_, at| at.elapsed() < RECALL_EVERY);
        loop {
            let entries = expired(&*ctx.db, after, expired_below, PRUNE_RECORDS)?;
            let Some(last) = entries.last() else { return Ok(()) };
            after = Some(*last);
            let (mut ready, mut blocked) = (Vec::new(), Vec::new());
            for entry in entries {
                match blocking_file(&*ctx.db, &ctx.map(), entry.1)? {
                    Some(ino) => blocked.push((ino, entry)),
                    None => ready.push(entry),
                }
            }
            if !ready.is_empty() {
                self.throttle.before_freeing(&self.reclaim.bricks, ready.len()).await?;
                self.propose(ready).await;
            }
            for (ino, entry) in blocked {
                self.recall_and_propose(ino, entry).await;
            }
        }
    }

    async fn recall_and_propose(&mut self, ino: Ino, entry: (Ticket, LayerId)) {
        if self.recalled.contains_key(&ino) {
            return;
        }
        self.recalled.insert(ino, Instant::now());
        match self.reclaim.coherence.without_writers(BTreeSet::from([ino])).await {
            Ok(_turns) => self.propose(vec![entry]).await,
            Err(status) => debug!(%ino, %status, "could not recall a file's write lease for a merge"),
        }
    }

    async fn propose(&self, entries: Vec<(Ticket, LayerId)>) {
        if let Err(status) = self.reclaim.ctx.propose(Op::Layers(Added(LayerOp::Compact(entries)))).await {
            warn!(%status, "could not compact released layers; retrying");
        }
    }
}

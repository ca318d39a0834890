//! Replays the [conversion log](crate::jobs::replicated::log) into a rolled-back state.
//!
//! 1. The replay succeeds only with every segment that the state lacks, unless the administrator accepts the loss
//!    (`restore_waits_for_the_conversion_log`).

use std::collections::HashSet;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use tracing::{debug, error, info};
use wire::brick::{BrickReply, BrickRequest};
use wire::map::ClusterMap;
use wire::status::Status;
use wire::version::Added;

use crate::command::Op;
use crate::command::snapshots::LayerOp;
use crate::jobs::Jobs;
use crate::jobs::loops::log::{SEGMENT_COPIES, holders};
use crate::jobs::replicated::log::last_segment;
use crate::store::jobs::Segment;
use crate::store::records::decode;

impl Jobs {
    /// Applies the conversions that `newest` knows and this state does not. Returns false, and applies none, if the
    /// bricks lack a segment and `lose_data` is not set.
    pub(crate) async fn replay_log(&self, newest: &ClusterMap, lose_data: bool) -> Result<bool, Status> {
        let known = last_segment(&*self.ctx.db).map_err(|error| self.ctx.store_failed(&error))?;
        // The segments can exceed the memory, so the search keeps only their ids.
        let (mut ids, mut seen, mut next) = (Vec::new(), HashSet::new(), newest.pools.last_segment);
        while next != known
            && seen.insert(next)
            && let Some(segment) = self.fetch_segment(newest, next).await
        {
            ids.push(std::mem::replace(&mut next, segment.previous));
        }
        let is_complete = next == known || lose_data;
        let missed_before =
            std::mem::replace(&mut self.attempts.lock().log_missed, (!is_complete).then(Instant::now));
        if !is_complete {
            if missed_before.is_none() {
                error!(
                    segment = next,
                    "no brick has a segment of the conversion log; the namespace stays rolled back"
                );
            }
            return Ok(false);
        }
        if !ids.is_empty() {
            info!(segments = ids.len(), "replaying the conversions that this state has missed");
            self.ctx.propose_anyway(Op::RaiseVersion(Added(newest.version()))).await?;
        }
        for segment in ids.into_iter().rev() {
            let Segment { replacements, .. } =
                self.fetch_segment(newest, segment).await.ok_or(Status::Busy)?;
            self.ctx.propose_anyway(Op::Layers(Added(LayerOp::Replay { segment, replacements }))).await?;
        }
        Ok(true)
    }

    /// When the last replay has missed a segment, if it has.
    pub(crate) fn log_missed(&self) -> Option<Instant> {
        self.attempts.lock().log_missed
    }

    /// Asks the bricks for a segment, its likely holders first.
    pub(in crate::jobs) async fn fetch_segment(&self, map: &ClusterMap, id: u64) -> Option<Segment> {
        for bricks in holders(map, id).chunks(4 * SEGMENT_COPIES) {
            let (deadline, mut replies) =
                (Instant::now() + self.ctx.config.list_timeout, FuturesUnordered::new());
            for brick in bricks {
                replies.push(self.bricks.request_brick(
                    brick,
                    map.epoch,
                    BrickRequest::ReadSegment(Added(id)),
                    deadline,
                ));
            }
            while let Some(reply) = replies.next().await {
                match reply {
                    Ok(BrickReply::Segment(Added(Some(bytes)))) => match decode(b"segment", &bytes) {
                        Ok(segment) => return Some(segment),
                        Err(error) => {
                            debug!(id, %error, "a brick has an invalid segment of the conversion log")
                        }
                    },
                    Ok(_) => {}
                    Err(error) => debug!(id, %error, "a brick did not answer for the conversion log"),
                }
            }
        }
        None
    }
}

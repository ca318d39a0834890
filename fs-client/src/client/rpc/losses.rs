//! Tells lost data from holes, and reports a loss to the namespace.
//!
//! 1. A read fails if the bricks lack a byte that the file is [known to have](wire::meta::Attr::data). Any other absent
//!    byte is a hole (`absent_data_fails_and_holes_do_not`).
//! 2. A read fails if its chain may have [old bytes](wire::map::MissedWrites) of one of its layers
//!    (`outdated_chain_serves_only_unchanged_files`).

use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::brick::Extent;
use wire::id::Ino;
use wire::layer::{Layer, Placement};
use wire::meta::{ClusterRequest, LossReport};
use wire::version::Added;

use super::{Rpc, Stack};
use crate::error::Error;

/// The least time between two reports, and the longest wait for the reply to one.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// When this client last reported a loss.
#[derive(Debug, Default)]
pub(super) struct LastReport(Mutex<Option<Instant>>);

impl Stack {
    /// The known data in these bytes of a chunk.
    pub(super) fn known_in(&self, index: u64, bytes: Extent) -> impl Iterator<Item = Extent> {
        let start = self.start_of(index);
        let at = |offset: u32| start.saturating_add(offset.into());
        // Each part lies within the chunk.
        self.known.parts_of(at(bytes.offset)..at(bytes.end())).map(move |part| Extent {
            offset: (part.start - start) as u32,
            len: (part.end - part.start) as u32,
        })
    }

    /// Rule 1, for bytes of a chunk that the bricks do not have.
    pub(super) fn check_absent(&self, index: u64, absent: Extent) -> Result<(), Error> {
        match self.known_in(index, absent).next() {
            Some(_) => Err(Error::Lost { key: self.key(index) }),
            None => Ok(()),
        }
    }

    /// The offset in a chunk at which the top layer's known data before `offset` ends.
    pub(super) fn known_before(&self, index: u64, offset: u32) -> u32 {
        let inherited = self.top().limit.saturating_sub(self.start_of(index)).min(offset.into()) as u32;
        let own = Extent { offset: inherited, len: offset - inherited };
        self.known_in(index, own).last().map_or(0, |last| last.end())
    }
}

impl Rpc {
    /// Whether these bytes of a chunk are a known hole on a chain that does not serve. Nobody asks that chain for them.
    pub(super) fn is_unserved_hole(&self, stack: &Stack, index: u64, bytes: Range<u64>) -> bool {
        if stack.known_holes.is_empty() || !stack.possible_data(bytes.clone()).is_empty() {
            return false;
        }
        let map = self.map();
        let mut chains = stack.layers_in(index).flat_map(|layer| layer.placement.chains(&map, bytes.clone()));
        chains.any(|chain| !map.is_served(chain))
    }

    /// Rule 2, for a chunk of these layers. The caller has the reply, so the map is at least as new as the chain.
    pub(super) fn check_current<'a>(
        &self,
        stack: &Stack,
        layers: impl IntoIterator<Item = &'a Layer>,
        index: u64,
    ) -> Result<(), Error> {
        let map = self.map();
        if map.missed.gaps.is_empty() || stack.start_of(index) >= stack.stored_size {
            return Ok(());
        }
        let is_outdated = |layer: &Layer| match layer.placement {
            Placement::Replicated(layout) => {
                layout.chain(&map, index).is_some_and(|chain| map.is_outdated(chain, *layer.written))
            }
            Placement::Coded(_) => false,
        };
        if layers.into_iter().any(is_outdated) { Err(Error::Lost { key: stack.key(index) }) } else { Ok(()) }
    }

    /// Reports that a read has found lost data, so that the cluster does not count as healthy.
    pub(crate) async fn report_loss(&self, file: Ino) {
        if self.needs_grants() {
            return;
        }
        let now = Instant::now();
        {
            let mut last = self.last_loss_report.0.lock();
            if last.is_some_and(|last| now < last + REPORT_EVERY) {
                return;
            }
            *last = Some(now);
        }
        let request = ClusterRequest::ReportLoss(Added(LossReport::Read(file)));
        if let Err(error) = self.cluster_once(request, now + REPORT_EVERY).await {
            tracing::debug!(%file, %error, "could not report lost data to the namespace");
        }
    }
}

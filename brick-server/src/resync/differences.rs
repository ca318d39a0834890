//! The RPCs of [`set_reconciliation`], for both sides.

use bytes::Bytes;
use store::{ChunkStore, StoreError};
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Span, SpanDetail, SpanDigest};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChainId, MapEpoch};
use wire::status::Status;

use super::Resync;
use super::set_reconciliation::{self, LAST_KEY, Page, SetReconciliation};
use crate::cluster::ChainView;
use crate::config::LIST_MAX;
use crate::disk::summary;
use crate::error::status_of_call;
use crate::read::list::list;

/// The most chunks that a peer reads for one reply. It may have more in a page than the asker.
const MOST_HELD: usize = 2 * LIST_MAX as usize;
/// The chunks that it lists at a time. Those past the last span are read in vain.
const STEP: usize = 256;

/// The next page of chunks of this brick and a peer.
pub async fn page(
    resync: &Resync,
    view: &ChainView,
    other: BrickId,
    after: Option<ChunkKey>,
) -> Result<Page, Status> {
    let chain = view.chain.id;
    let (ours, end) = resync.disk.run(move |store| store.list(Some(chain), after, LIST_MAX as usize)).await?;
    let ours = ours.iter().map(|(key, header)| summary(*key, header)).collect();
    let mut reconciliation =
        SetReconciliation::new(after, ours, end, |key| resync.dirty_ranges.lock().was_missed(key));
    while let Some((after, spans)) = reconciliation.question() {
        let request = BrickRequest::CompareSpans { chain, after, spans, salt: reconciliation.salt() };
        let further = match resync.cluster.ask(view, other, request, Bytes::new()).await {
            Ok((BrickReply::Spans { digests, chunks }, _)) => reconciliation.answered(&digests, &chunks),
            Ok((BrickReply::Chunks { chunks, .. }, _)) => reconciliation.cut_short(chunks),
            Ok(_) => None,
            Err(error) => return Err(status_of_call(&error)),
        };
        reconciliation = further.ok_or(Status::Busy)?;
    }
    Ok(reconciliation.page())
}

/// Answers a peer's question about these spans.
pub async fn answer(
    resync: &Resync,
    map: MapEpoch,
    chain: ChainId,
    after: Option<ChunkKey>,
    spans: Vec<Span>,
    salt: SpanDigest,
) -> Result<BrickReply, Status> {
    let is_in_order = set_reconciliation::are_in_order(after, spans.iter().map(|span| span.last));
    if !is_in_order || !(1..=MOST_HELD).contains(&spans.len()) {
        return Err(Status::Malformed);
    }
    // An older map must not free a chunk that the peer relies on.
    resync.cluster.need_map(map).await?;
    let answer = resync.disk.run(move |store| {
        Ok(held(store, chain, after, &spans)?.map(|held| set_reconciliation::answer(&held, &spans, salt)))
    });
    match answer.await? {
        Some((digests, chunks)) => Ok(BrickReply::Spans { digests, chunks }),
        None => list(&resync.disk, Some(chain), after, LIST_MAX).await,
    }
}

/// All chunks in the wanted spans, and some beside them. `None` if there are too many.
fn held(
    store: &dyn ChunkStore,
    chain: ChainId,
    mut after: Option<ChunkKey>,
    spans: &[Span],
) -> Result<Option<Vec<ChunkSummary>>, StoreError> {
    let mut held = Vec::new();
    while let Some(span) = spans.get(spans.partition_point(|span| Some(span.last) <= after)) {
        if span.detail == SpanDetail::Nothing {
            after = Some(span.last);
            continue;
        }
        if held.len() >= MOST_HELD {
            return Ok(None);
        }
        let (found, end) = store.list(Some(chain), after, STEP)?;
        held.extend(found.iter().map(|(key, header)| ChunkSummary { writer: None, ..summary(*key, header) }));
        after = Some(found.last().filter(|_| !end).map_or(LAST_KEY, |(key, _)| *key));
    }
    Ok(Some(held))
}

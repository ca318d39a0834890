//! Two members find out which of their chunks differ: the calls for [`crate::chain::spans`], on both sides.

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary, Span, SpanDigest, Wanted};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChainId, MapEpoch};
use wire::status::Status;

use crate::brick::{Brick, Place, lock};
use crate::chain::spans::{self, LAST_KEY, Page, Survey};
use crate::config::LIST_MAX;
use crate::ops::{copy, inspect};
use crate::store::{ChunkStore, StoreError};

/// Who is asked looks at no more chunks for one answer: it may have more in a page than the asker.
const MOST_HELD: usize = 2 * LIST_MAX as usize;
/// It takes so many from its store at a time: what lies behind a span may be read for nothing.
const STEP: usize = 256;

/// The next chunks of this brick and another member.
///
/// # Errors
/// As a status.
pub async fn page(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    after: Option<ChunkKey>,
) -> Result<Page, Status> {
    let chain = place.chain.id;
    let (ours, end) = brick.disk(move |store| store.list(Some(chain), after, LIST_MAX as usize)).await?;
    let ours = ours.iter().map(|(key, header)| inspect::summary(*key, header)).collect();
    let mut survey = Survey::new(after, ours, end, |key| lock(&brick.trails).was_missed(key));
    while let Some((after, spans)) = survey.question() {
        let request = BrickRequest::Survey { chain, after, spans, salt: survey.salt() };
        let further = match brick.ask(place, other, request, Bytes::new()).await {
            Ok((BrickReply::Surveyed { digests, chunks }, _)) => survey.answered(&digests, &chunks),
            Ok((BrickReply::Chunks { chunks, .. }, _)) => survey.cut_short(chunks),
            Ok(_) => None,
            Err(error) => return Err(copy::status_of_call(&error)),
        };
        survey = further.ok_or(Status::Busy)?;
    }
    Ok(survey.page())
}

/// What another member asks about these spans.
///
/// # Errors
/// As a status.
pub async fn answer(
    brick: &Brick,
    map: MapEpoch,
    chain: ChainId,
    after: Option<ChunkKey>,
    spans: Vec<Span>,
    salt: SpanDigest,
) -> Result<BrickReply, Status> {
    let is_in_order = spans::are_in_order(after, spans.iter().map(|span| span.last));
    if !is_in_order || !(1..=MOST_HELD).contains(&spans.len()) {
        return Err(Status::Malformed);
    }
    // What another member counts on must not be freed by an older map.
    brick.need_map(map).await?;
    let answer = brick.disk(move |store| {
        Ok(held(store, chain, after, &spans)?.map(|held| spans::answer(&held, &spans, salt)))
    });
    match answer.await? {
        Some((digests, chunks)) => Ok(BrickReply::Surveyed { digests, chunks }),
        None => inspect::list(brick, Some(chain), after, LIST_MAX).await,
    }
}

/// All chunks in those of the spans of which something is wanted, and some beside them; nothing if they are too many.
fn held(
    store: &dyn ChunkStore,
    chain: ChainId,
    mut after: Option<ChunkKey>,
    spans: &[Span],
) -> Result<Option<Vec<ChunkSummary>>, StoreError> {
    let mut held = Vec::new();
    while let Some(span) = spans.get(spans.partition_point(|span| Some(span.last) <= after)) {
        if span.wanted == Wanted::Nothing {
            after = Some(span.last);
            continue;
        }
        if held.len() >= MOST_HELD {
            return Ok(None);
        }
        let (found, end) = store.list(Some(chain), after, STEP)?;
        held.extend(
            found.iter().map(|(key, header)| ChunkSummary { writer: None, ..inspect::summary(*key, header) }),
        );
        after = Some(found.last().filter(|_| !end).map_or(LAST_KEY, |(key, _)| *key));
    }
    Ok(Some(held))
}

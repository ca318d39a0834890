//! A member takes over a change from its head.

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, Change, Feed, WriterId};
use wire::chunk::ChunkKey;
use wire::id::{ChunkVersion, MapEpoch};
use wire::map::MemberState;
use wire::status::Status;

use crate::brick::{Brick, lock, version_of};
use crate::chain::rules::Wish;
use crate::chain::writers::Answer;
use crate::ops::change::{Shown, check_range, prepare_with_repair, publish, range_of};
use crate::ops::clone;

/// What the head passes on; see [`wire::brick::BrickRequest::Forward`].
#[derive(Debug, Clone, Copy)]
pub struct Call {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// Who.
    pub writer: WriterId,
    /// Version it builds on.
    pub base: ChunkVersion,
    /// Version it makes.
    pub to: ChunkVersion,
    /// What.
    pub change: Change,
    /// Its payload, if that came ahead.
    pub fed: Option<Feed>,
}

/// Applies the change if this copy is at `base`; a repeated one is known again.
///
/// # Errors
/// [`Status::Behind`] with the version held, or another status; nothing has changed then.
pub async fn forward(brick: &Brick, map: MapEpoch, call: Call, payload: Bytes) -> Result<BrickReply, Status> {
    let Call { chain, key, writer, base, to, change, fed } = call;
    let payload = match fed.map(|feed| lock(&brick.feeds).take(feed)) {
        None => payload,
        Some(None) => return Ok(BrickReply::NotFed),
        Some(Some(segments)) => {
            brick.metrics.fed_forwards.add(1);
            if let [whole] = &segments[..] { whole.clone() } else { segments.concat().into() }
        }
    };
    let (payload, source) = match change {
        Change::Clone { from, .. } => (Bytes::new(), Some((from, payload))),
        Change::Write { .. } | Change::Punch { .. } => (payload, None),
    };
    check_range(key, &change, &payload)?;
    if to <= base {
        return Err(Status::Malformed);
    }
    brick.admit(map, chain, Wish::Follow).await?;
    brick.make_room().await?;
    let _locks = clone::lock_chunks(brick, key, change).await?;
    let place = brick.admit_now(chain, Wish::Follow)?;
    brick.check_session(&place, writer.session)?;
    let header = brick.chunk(key).await?;
    let version = version_of(header.as_ref());
    let done = |version, delta_blocks: i32| BrickReply::Changed {
        version,
        allocated_delta_bytes: i64::from(delta_blocks) * i64::from(wire::chunk::BLOCK_BYTES),
        members: vec![(brick.id, brick.boot)],
    };
    // A retried clone may have another source than its first attempt, so the head has to compare the copies.
    if let Some(header) = header.filter(|h| source.is_none() && h.version == to && h.writer == Some(writer)) {
        return Ok(done(header.version, header.delta_blocks));
    }
    let serving = place.chain()?.state_of(brick.id) == Some(MemberState::Serving);
    let is_buried = header.is_none() && lock(&brick.tombstones).over(key, to, Instant::now()).is_some();
    let has_other_source = match source {
        Some((from, stamp)) => clone::source_stamp(brick, chain.id, from).await? != Some(stamp),
        None => false,
    };
    if version != base || is_buried || has_other_source {
        if serving {
            // Others may have more, or less.
            brick.mark(key, chain, to);
        }
        return Err(Status::Behind(version));
    }
    let prepared = prepare_with_repair(brick, &place, key, base, change, &payload).await?;
    // Preparing may have taken long.
    let place = brick.admit_now(chain, Wish::Follow)?;
    brick.check_session(&place, writer.session)?;
    if serving {
        brick.mark(key, chain, to);
    }
    let bytes = range_of(&change, &payload);
    let header = publish(brick, prepared, Shown { chain, key, writer, before: header, to, bytes }).await?;
    brick.metrics.forwards.add(1);
    let answer = Answer {
        epoch: chain.epoch,
        version: header.version,
        allocated_delta_bytes: i64::from(header.delta_blocks) * i64::from(wire::chunk::BLOCK_BYTES),
        members: Vec::new(),
    };
    lock(&brick.writers).record(key, writer, answer);
    Ok(done(header.version, header.delta_blocks))
}

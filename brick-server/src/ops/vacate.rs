//! A hole is about to be made over many chunks: those that are not there are to stay so, though somebody may send again what bricks have
//! lost of them.

use std::ops::Range;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickReply, BrickRequest, ChainRef};
use wire::id::{Ino, MapEpoch, SessionId};
use wire::map::MemberState;
use wire::status::Status;

use crate::brick::{Brick, lock};
use crate::chain::rules::Wish;
use crate::ops::copy;

/// What is asked for.
#[derive(Debug, Clone)]
pub struct Call {
    /// The chain.
    pub chain: ChainRef,
    /// The file.
    pub ino: Ino,
    /// Indexes of chunks.
    pub chunks: Range<u64>,
    /// Who makes the hole.
    pub session: SessionId,
    /// By the head, to a member.
    pub passed_on: bool,
}

/// Notes it at the head, and at all members.
///
/// # Errors
/// As a status; some may have noted it.
pub async fn vacate(brick: &Brick, map: MapEpoch, call: Call) -> Result<BrickReply, Status> {
    let Call { chain, ino, chunks, session, passed_on } = call;
    let wish = if passed_on { Wish::Follow } else { Wish::Change };
    let place = brick.admit(map, chain, wish).await?;
    brick.check_session(&place, session)?;
    lock(&brick.lineages).vacate(ino, chunks.clone(), Instant::now());
    if passed_on {
        return Ok(BrickReply::Done);
    }
    let (from, until) = (chunks.start, chunks.end);
    for to in place.others(brick.id)? {
        let request = BrickRequest::Vacate { chain, ino, from, until, session, passed_on: true };
        if let Err(error) = brick.ask(&place, to, request, Bytes::new()).await
            && place.chain()?.state_of(to) != Some(MemberState::Syncing)
        {
            return Err(copy::status_of_call(&error));
        }
    }
    // Had the chain changed meanwhile, others would speak for it.
    brick.admit_now(chain, wish)?;
    Ok(BrickReply::Done)
}

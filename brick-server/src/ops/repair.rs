//! Putting blocks right that fail their checksum: the same bytes are at another member, and
//! the checksum tells whether they are. What nobody can put right is told once
//! ([`crate::chain::lost`]).
//!
//! 1. A client is not told that a block is lost while a member that may have it does not answer: it waits
//!    (`tests`: `a_damaged_block_waits_for_a_copy_out_of_reach`). Copying and scrubbing go on without it.

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::{BrickId, ChunkVersion};
use wire::map::MemberState;
use wire::net::CallError;
use wire::status::Status;

use crate::brick::{Brick, Place, lock};

/// Most blocks fetched in one call: 1 MiB.
const BLOCKS_A_CALL: u32 = 256;

/// What is said of a block that only a member may have which does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unanswered {
    /// To who can ask again.
    Busy,
    /// To who goes on without it.
    Corrupt,
}

/// What became of a bad block, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Repaired,
    /// Those who answered do not have it, and somebody did not answer.
    Open,
    Lost,
}

/// Puts `blocks` right, which were found bad at `version`.
///
/// # Errors
/// [`Status::Corrupt`] if no other member has one of them, or as `unanswered` says; the others are right then.
pub async fn blocks(
    brick: &Brick,
    place: &Place,
    (key, version): (ChunkKey, ChunkVersion),
    blocks: &[u32],
    unanswered: Unanswered,
) -> Result<(), Status> {
    brick.metrics.corrupt_blocks.add(lock(&brick.lost).unknown(key, version, blocks).len() as u64);
    let mut repair = Repair { brick, place, key, version, silent: Vec::new() };
    let (mut at, mut worst) = (0, Fate::Repaired);
    while at < blocks.len() {
        let first = blocks[at];
        let n = (first..first + BLOCKS_A_CALL).zip(&blocks[at..]).take_while(|(a, b)| a == *b).count();
        match repair.run(first, n as u32).await? {
            // One block may be lost where the next is not.
            Fate::Open | Fate::Lost if n > 1 => {
                for block in first..first + n as u32 {
                    worst = worst.max(repair.run(block, 1).await?);
                }
            }
            fate => worst = worst.max(fate),
        }
        at += n;
    }
    match (worst, unanswered) {
        (Fate::Repaired, _) => Ok(()),
        (Fate::Open, Unanswered::Busy) => Err(Status::Busy),
        (Fate::Open, Unanswered::Corrupt) | (Fate::Lost, _) => Err(Status::Corrupt),
    }
}

/// Of one chunk.
struct Repair<'a> {
    brick: &'a Brick,
    place: &'a Place,
    key: ChunkKey,
    version: ChunkVersion,
    /// Who could not be reached, each time. After twice it is not waited for with each block.
    silent: Vec<BrickId>,
}

impl Repair<'_> {
    /// Of so many blocks in a row.
    async fn run(&mut self, first: u32, count: u32) -> Result<Fate, Status> {
        let Repair { brick, place, key, version, .. } = *self;
        let mut fate = Fate::Lost;
        for (from, serves) in sources(place, brick.id)? {
            if self.silent.iter().filter(|silent| **silent == from).count() >= 2 {
                fate = Fate::Open;
                continue;
            }
            let (offset, len) = (first * BLOCK_BYTES, count * BLOCK_BYTES);
            let request = BrickRequest::ReadCopy { chain: place.chain, key, offset, len };
            let data = match brick.ask(place, from, request, Bytes::new()).await {
                // A member that is behind may not have changed this block since.
                Ok((BrickReply::Read { version: theirs }, data)) if theirs == version || !serves => data,
                Ok(_) | Err(CallError::Status(Status::Corrupt)) => continue,
                Err(error) => {
                    tracing::debug!(brick = %brick.id, chunk = %key, %from, %error, "no copy for a repair");
                    self.silent.extend(matches!(error, CallError::Net(_)).then_some(from));
                    fate = Fate::Open;
                    continue;
                }
            };
            let whole = brick
                .disk(move |store| {
                    let mut whole = true;
                    for (block, bytes) in (first..first + count).zip(parts(&data)) {
                        whole &= store.repair(key, version, block, bytes)?;
                    }
                    Ok(whole)
                })
                .await?;
            if whole {
                lock(&brick.lost).found(key, first..first + count);
                brick.metrics.repaired_blocks.add(u64::from(count));
                tracing::warn!(brick = %brick.id, chunk = %key, first, count, %from, "repaired blocks");
                return Ok(Fate::Repaired);
            }
        }
        if count == 1 && !lock(&brick.lost).unknown(key, version, &[first]).is_empty() {
            tracing::error!(brick = %brick.id, chunk = %key, block = first,
                "a block is corrupt, and no member that answers has a good copy: it can't be read until one does, or it is \
                 written again");
            lock(&brick.lost).note(key, version, [first]);
        }
        Ok(fate)
    }
}

/// Whom to ask, and whether they serve: those who do first. The others are asked too, since the head that
/// is to bring them up to date may be the only one to serve, and its bad block good there: it would wait for
/// them, and they for it, for good. Their bytes are believed if they have the checksum of the block, as
/// anybody's are.
fn sources(place: &Place, me: BrickId) -> Result<Vec<(BrickId, bool)>, Status> {
    let members = &place.chain()?.members;
    let alive = |state: MemberState| !matches!(state, MemberState::Offline | MemberState::LastServing);
    let others = members.iter().filter(|member| member.brick != me && alive(member.state));
    let mut sources: Vec<_> =
        others.map(|member| (member.brick, member.state == MemberState::Serving)).collect();
    sources.sort_by_key(|(_, serves)| !serves);
    Ok(sources)
}

/// The blocks of an answer; beyond its end all is zeros.
fn parts(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    data.chunks(BLOCK_BYTES as usize).chain(std::iter::repeat(&[][..]))
}

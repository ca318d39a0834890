//! The other fragments of a stripe, as the source for the repair of a [fragment](wire::coded)'s corrupt blocks.
//!
//! The map gives the code and the other chains, and the chunk's index gives the stripe. The repair therefore needs
//! neither the namespace nor a worker.
//!
//! 1. A decoded block replaces a corrupt one only if it has that block's checksum (`wrong_decode_repairs_nothing`).
//! 2. The other bricks answer without a lock and without a repair of their own, so two repairs never wait for each other.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef, Extent};
use wire::chunk::ChunkKey;
use wire::coded::{Code, HEADER_BYTES};
use wire::id::ChainId;
use wire::map::ClusterMap;
use wire::net::CallError;
use wire::status::Status;

use super::Repair;
use crate::disk::Cost;

/// The longest wait for another fragment. The chunk is locked meanwhile.
const FRAGMENT_DEADLINE: Duration = Duration::from_secs(5);

/// Why a range cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// Too few fragments have it.
    Lost,
    /// A brick that may have it does not answer.
    Unanswered,
}

/// The stripe of a fragment.
pub struct Siblings<'a> {
    repair: &'a Repair,
    map: &'a ClusterMap,
    code: Code,
    chains: &'a [ChainId],
    key: ChunkKey,
    /// The positions whose brick has not answered. They are not asked again.
    silent: BTreeSet<usize>,
}

impl<'a> Siblings<'a> {
    /// `None` if the chunk is no fragment.
    pub fn of(
        repair: &'a Repair,
        map: &'a ClusterMap,
        chain: ChainId,
        key: ChunkKey,
    ) -> Option<Siblings<'a>> {
        let code = map.pool(chain.pool())?.redundancy.code()?;
        let (group, _) = map.group_of(chain)?;
        Some(Siblings { repair, map, code, chains: &group.chains, key, silent: BTreeSet::new() })
    }

    /// Decodes whole blocks of the fragment. The result is not verified.
    pub async fn decode(&mut self, range: Extent) -> Result<Bytes, Missing> {
        let (code, wanted) = (self.code, self.code.fragment_of(self.key.index).1);
        let sources = self.read_enough(wanted, range).await?;
        // All fragments have the same header.
        let header = HEADER_BYTES.saturating_sub(range.offset) as usize;
        let decode = move || {
            let pieces: Vec<_> =
                sources.iter().map(|(position, bytes)| (*position, &bytes[header..])).collect();
            let piece = if range.len as usize > header {
                erasure::decode(code, &pieces, wanted).ok()?
            } else {
                Vec::new()
            };
            Some(Bytes::from([&sources.first()?.1[..header], &piece[..]].concat()))
        };
        self.repair
            .disk
            .pool
            .run_as(Cost::Bulk, decode)
            .await
            .map_err(|_| Missing::Unanswered)?
            .ok_or(Missing::Lost)
    }

    /// The range of the first k other fragments that have it. One is enough for the header.
    async fn read_enough(&mut self, wanted: usize, range: Extent) -> Result<Vec<(usize, Bytes)>, Missing> {
        let (stripe, mut reads) = (self.code.fragment_of(self.key.index).0, FuturesUnordered::new());
        let mut missing = if self.silent.is_empty() { Missing::Lost } else { Missing::Unanswered };
        for (position, &chain) in self.chains.iter().enumerate() {
            let key = ChunkKey { index: self.code.chunk_of(stripe, position), ..self.key };
            let read = read_copy(self.repair, self.map, (chain, key), range);
            if position != wanted && !self.silent.contains(&position) {
                reads.push(async move { (position, read.await) });
            }
        }
        let mut sources = Vec::new();
        let needed = if range.end() <= HEADER_BYTES { 1 } else { self.code.data.into() };
        while sources.len() < needed {
            match reads.next().await.ok_or(missing)? {
                (position, Ok(bytes)) => sources.push((position, bytes)),
                (_, Err(Missing::Lost)) => {}
                (position, Err(Missing::Unanswered)) => {
                    self.silent.insert(position);
                    missing = Missing::Unanswered;
                }
            }
        }
        Ok(sources)
    }
}

/// Reads a whole range of another chain's chunk.
async fn read_copy(
    repair: &Repair,
    map: &ClusterMap,
    (id, key): (ChainId, ChunkKey),
    Extent { offset, len }: Extent,
) -> Result<Bytes, Missing> {
    match ask_head(repair, map, id, |chain| BrickRequest::ReadCopy { chain, key, offset, len }).await? {
        (BrickReply::Read { .. }, bytes) if bytes.len() == len as usize => Ok(bytes),
        _ => Err(Missing::Lost),
    }
}

/// Sends a request to the head of another chain. It bypasses `Cluster::ask`, because a brick outside a chain must not
/// report its replicas as unreachable.
pub async fn ask_head(
    repair: &Repair,
    map: &ClusterMap,
    id: ChainId,
    request: impl FnOnce(ChainRef) -> BrickRequest,
) -> Result<(BrickReply, Bytes), Missing> {
    let chain = map.chains.get(&id).filter(|chain| !chain.is_lost()).ok_or(Missing::Lost)?;
    let (head, endpoint) =
        chain.head().and_then(|head| Some((head, map.endpoint_of(head)?))).ok_or(Missing::Unanswered)?;
    let call = BrickCall::new(head, map.epoch, request(ChainRef { id, epoch: chain.epoch }));
    let deadline = Instant::now() + FRAGMENT_DEADLINE;
    match repair.cluster.net.request::<BrickProtocol>(endpoint, &call, Bytes::new(), deadline).await {
        Ok(reply) => Ok(reply),
        Err(CallError::Status(Status::Corrupt)) => Err(Missing::Lost),
        Err(error) => {
            tracing::debug!(brick = %repair.cluster.id, chain = %id, from = %head, %error, "another chain of a group does not answer");
            Err(Missing::Unanswered)
        }
    }
}

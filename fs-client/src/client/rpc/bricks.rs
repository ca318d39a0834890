//! Requests to bricks: the choice of the replica, and retries when it does not serve.
//!
//! 1. A write keeps its number through every retry, so that bricks recognise it.
//! 2. A read tries every serving replica before it waits (`reads_survive_a_dead_member`). A chunk is corrupt only if
//!    all of them say so (`a_damaged_copy_is_read_elsewhere`).
//! 3. No request waits for a brick that the map has declared dead (`tests`: `io_goes_on_when_a_brick_is_partitioned`),
//!    or stays queued for one (`writes_in_line_for_a_head_that_hangs_go_to_the_next_one`).
//! 4. A request that is only slow is not sent again (`a_long_line_on_a_slow_link_fails_nobody`): see
//!    [`super::throttle`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{
    AbandonedWrite, BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef, ChunkSummary, Extent,
    LayerQuery, LayerRead, Need, WriteOp, WriterId,
};
use wire::chunk::ChunkKey;
use wire::durability::Holders;
use wire::grant::AccessGrant;
use wire::id::{BootId, BrickId, CallSeq, Ino, MapEpoch, SessionId};
use wire::layer::ChunkLayer;
use wire::layout::{FileLayout, Piece};
use wire::map::{Chain, ClusterMap, ReplicaState};
use wire::net::typed::CallError;
use wire::net::{Delivery, NetError};
use wire::status::{Advice, Status};
use wire::version::{Added, Since};

use super::abandoned::Attempts;
use super::loads::Counted;
use super::retry::Retry;
use super::throttle::{Standing, Turn};
use super::{Rpc, Stack};
use crate::error::Error;
use crate::metrics::add;

/// The number of rounds through all replicas before a chunk counts as corrupt.
const DAMAGED_ROUNDS: u32 = 3;
/// How long a write may be rejected for an unreadable block before the chunk counts as corrupt. The cluster needs less
/// time to notice that a replica which may have the block is down.
const DAMAGED_FOR: Duration = Duration::from_secs(4);

/// An attempt gets one more timeout for each multiple of this size. On a slow link, an abandoned attempt is still in
/// transit, and the next one would queue behind it.
const BYTES_A_TIMEOUT: u64 = 512 << 10;

/// A write to a chunk of a file's top layer.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) index: u64,
    pub(crate) op: WriteOp,
    pub(crate) payload: Bytes,
    /// The file that has the source of a clone.
    pub(crate) source: Option<Ino>,
}

impl Change {
    pub(crate) fn new(index: u64, op: WriteOp, payload: Bytes) -> Change {
        Change { index, op, payload, source: None }
    }
}

/// A write that the replicas have acknowledged.
#[derive(Debug, Clone)]
pub(crate) struct Changed {
    pub(crate) holders: Holders,
    pub(crate) allocated_delta_bytes: i64,
}

/// Whether a replica is down that may return with a block that the others cannot read.
fn may_come_back(chain: &Chain) -> bool {
    chain.members.iter().any(|m| matches!(m.state, ReplicaState::Offline | ReplicaState::LastServing))
}

fn chain_of<'a>(map: &'a ClusterMap, layout: &FileLayout, index: u64) -> Option<&'a Chain> {
    map.chains.get(&layout.chain(map, index)?)
}

fn extents_of((reply, _): (BrickReply, Bytes)) -> Result<Vec<Extent>, Error> {
    match reply {
        BrickReply::Extents { extents, .. } => Ok(extents),
        _ => Err(Error::unexpected("a brick", "extents")),
    }
}

impl Rpc {
    /// One attempt of a call whose turn has come.
    async fn transfer(
        &self,
        (map, chain): (&ClusterMap, &Chain),
        turn: Turn,
        (request, grants, payload): (BrickRequest, &[AccessGrant], Bytes),
        retry: &Retry<'_>,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let (usual, more) = (self.config.attempt_timeout, (turn.bytes / BYTES_A_TIMEOUT) as u32);
        let (sent, deadline) = (payload.len(), retry.attempt(usual * (1 + more)));
        let (reply, data) = tokio::select! {
            biased;
            answer = self.granted_once(map, turn.brick, (request, grants), payload, deadline) => answer?,
            newer = self.outdated(chain, usual), if more > 0 => return Err(Status::OldMap(newer).into()),
        };
        turn.arrived(sent + data.len());
        Ok((reply, data))
    }

    /// Returns the epoch of a map in which this chain has changed, but not before `after`. The request may then need
    /// another replica.
    async fn outdated(&self, chain: &Chain, after: Duration) -> MapEpoch {
        tokio::time::sleep(after).await;
        let differs = |map: &Arc<ClusterMap>| map.epoch_of(chain.id) != Some(chain.epoch);
        // The sender lives in `self`.
        let _ = self.session.map_changes().wait_for(differs).await;
        self.map().epoch
    }

    /// One attempt of one call.
    pub(super) async fn brick_once(
        &self,
        map: &ClusterMap,
        brick: BrickId,
        request: BrickRequest,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(BrickReply, Bytes), CallError> {
        self.granted_once(map, brick, (request, &[]), payload, deadline).await
    }

    /// The same for a request about a file, with the grants for it.
    pub(super) async fn granted_once(
        &self,
        map: &ClusterMap,
        brick: BrickId,
        (request, grants): (BrickRequest, &[AccessGrant]),
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let through = self.detour(map, brick);
        let asked = through.unwrap_or(brick);
        let Some(endpoint) = map.endpoint_of(asked) else {
            // A valid chain names only bricks of its map. A later map corrects this.
            return Err(CallError::Status(Status::WrongMember));
        };
        add(&self.metrics.brick_calls, 1);
        let _counted = Counted::new(self.loads.of(asked));
        let request = if through.is_some() { request.to_relay(brick)? } else { request };
        let call = BrickCall { brick: asked, map: map.epoch, request, grants: Since(grants.to_vec()) };
        let life = |brick: BrickId| map.bricks.get(&brick).map(|info| info.boot);
        let ended = |brick: BrickId, detail: &str| {
            self.loads.shun(brick);
            let (to, delivery, detail) = (*endpoint, Delivery::Sent, detail.to_owned());
            Err(CallError::Net(NetError::Closed { to, delivery, detail }))
        };
        let request = self.net.request::<BrickProtocol>(endpoint, &call, payload, deadline);
        let result = tokio::select! {
            biased;
            result = request => result,
            () = self.given_up(brick, life(brick)) => return ended(brick, "the cluster has marked the brick as down"),
            () = self.given_up(asked, life(asked)), if through.is_some() => return ended(asked, "the cluster has marked the brick as down"),
            () = self.out_of_reach(map, asked) => return ended(asked, "it has become unreachable from this client"),
        };
        match &result {
            Err(CallError::Net(error)) => {
                if self.loads.shun(asked) && !matches!(error, NetError::Deadline { .. }) {
                    // Its process may have ended. The report makes the namespace check at once.
                    self.suspect(asked, life(asked).unwrap_or(BootId(0))).await;
                }
            }
            Ok(_) | Err(CallError::Status(_) | CallError::Malformed { .. }) => {
                self.loads.heard(asked, Instant::now())
            }
        }
        result
    }

    /// Returns when the map says that this incarnation of a brick has ended. That is earlier than a silent connection
    /// times out.
    async fn given_up(&self, brick: BrickId, life: Option<BootId>) {
        let mut maps = self.session.map_changes();
        let over = |map: &Arc<ClusterMap>| {
            map.bricks.get(&brick).is_none_or(|info| !info.alive || Some(info.boot) != life)
        };
        // The sender lives in `self`.
        let _ = maps.wait_for(over).await;
    }

    /// Tries the serving replicas of a chunk's chain until one replies. The reply is expected to have the given amount
    /// of data.
    async fn ask_members(
        &self,
        (stack, key): (&Stack, ChunkKey),
        (bytes, needs): (u32, impl Fn() -> Vec<Need>),
        request: impl Fn(ChainRef) -> BrickRequest,
    ) -> Result<(BrickReply, Bytes), Error> {
        let (mut retry, layout) = (self.retry(), &stack.layout);
        let needs = || needs().into_iter().map(|need| (stack.file, need)).collect();
        let (mut damaged_rounds, mut standing) = (0, Standing::New);
        let mut rejected = Vec::new();
        'round: loop {
            stack.check()?;
            let grants = self.grants_for(&needs, &rejected, retry.deadline()).await?;
            let map = self.map();
            let mut last = format!("the chain of chunk {key} has no serving replica");
            if let Some(chain) = chain_of(&map, layout, key.index) {
                let mut members = self.loads.rank(chain.serving().collect());
                let asked = members.len();
                let mut damaged = 0;
                while let Some(turn) =
                    self.reading.turn(self.loads.best(&members), bytes.into(), standing).await
                {
                    retry.excuse(turn.excused);
                    if self.map().epoch != map.epoch {
                        // Others may serve by now.
                        continue 'round;
                    }
                    let brick = turn.brick;
                    members.retain(|member| *member != brick);
                    let call =
                        (request(ChainRef { id: chain.id, epoch: chain.epoch }), &grants[..], Bytes::new());
                    let error = match self.transfer((&map, chain), turn, call, &retry).await {
                        Ok(answer) => return stack.check().map(|()| answer),
                        Err(error) => error,
                    };
                    standing = Standing::Again;
                    last = format!("brick {brick}: {error}");
                    match (error.advice(), &error) {
                        (Advice::GiveUp, CallError::Status(_)) => {
                            return Err(Error::of_call(format!("brick {brick}"), error));
                        }
                        (Advice::TryOtherCopy, _) => {
                            tracing::warn!(chunk = %key, %brick, %error, "reading from another replica");
                            add(&self.metrics.bad_copies, 1);
                            damaged += 1;
                        }
                        (_, CallError::Status(Status::NeedsGrant(_))) => rejected.clone_from(&grants),
                        // These errors are the same on every replica.
                        (Advice::RefreshMap | Advice::NewSession, _) => break,
                        (Advice::GiveUp | Advice::Retry, _) => {}
                    }
                }
                // The serving replicas have already asked any syncing replica for the block.
                if damaged > 0 && damaged == asked && !may_come_back(chain) {
                    damaged_rounds += 1;
                    if damaged_rounds == DAMAGED_ROUNDS {
                        return Err(Error::Corrupt { key });
                    }
                    // They may be repairing it.
                    retry.take_time();
                }
            }
            if self.is_leaderless()
                && let Some(chain) = chain_of(&map, layout, key.index)
                && let Some(back) = request(ChainRef { id: chain.id, epoch: chain.epoch }).to_stale_read()
            {
                let attempt = retry.attempt(self.config.attempt_timeout);
                if let Some(answer) = self.ask_what_was(&map, chain, (back, &grants), attempt).await {
                    return stack.check().map(|()| answer);
                }
            }
            self.pause_for_chain(&mut retry, &map, (layout, key), &last).await?;
        }
    }

    /// Makes a stale read from a chain without a serving replica. It returns the data as of the loss of the namespace.
    async fn ask_what_was(
        &self,
        map: &ClusterMap,
        chain: &Chain,
        (request, grants): (BrickRequest, &[AccessGrant]),
        deadline: Instant,
    ) -> Option<(BrickReply, Bytes)> {
        for brick in self.loads.rank(chain.serving().collect()) {
            match self.granted_once(map, brick, (request.clone(), grants), Bytes::new(), deadline).await {
                Ok(answer) => return Some(answer),
                Err(error) => tracing::debug!(%brick, %error, "a brick did not serve a stale read"),
            }
        }
        None
    }

    /// Waits before a chunk's chain, which has not served by `map`, is asked again.
    async fn pause_for_chain(
        &self,
        retry: &mut Retry<'_>,
        map: &ClusterMap,
        (layout, key): (&FileLayout, ChunkKey),
        last: &str,
    ) -> Result<(), Error> {
        self.pause_for_map(retry, map.epoch, "the bricks", last).await?;
        let epoch_in = |map: &ClusterMap| chain_of(map, layout, key.index).map(|chain| chain.epoch);
        if epoch_in(&self.map()) != epoch_in(map) {
            // A new head may need a moment, however long the client has waited for the old one.
            retry.hurry();
        }
        Ok(())
    }

    /// The bytes of a piece. Missing bytes at the end are zeros.
    pub(crate) async fn read_piece(&self, stack: &Stack, piece: Piece) -> Result<Bytes, Error> {
        let (key, Piece { index, offset, len, .. }) = (stack.key(piece.index), piece);
        let answer = if stack.inherits_from(index * u64::from(stack.layout.chunk_bytes)) {
            Box::pin(self.ask_layers(stack, index, LayerQuery::Bytes(Extent { offset, len }))).await?
        } else {
            let read = |chain| BrickRequest::Read { chain, key, offset, len };
            self.ask_members((stack, key), (len, || vec![Need::Read(key.ino)]), read).await?
        };
        match answer {
            (BrickReply::Read { .. } | BrickReply::Done, payload) if payload.len() <= len as usize => {
                Ok(payload)
            }
            _ => Err(Error::unexpected("a brick", "the bytes asked for")),
        }
    }

    /// Where a chunk holds data.
    pub(crate) async fn extents(&self, stack: &Stack, index: u64) -> Result<Vec<Extent>, Error> {
        let key = stack.key(index);
        extents_of(if stack.inherits_from(index * u64::from(stack.layout.chunk_bytes)) {
            Box::pin(self.ask_layers(stack, index, LayerQuery::Data)).await?
        } else {
            let request = |chain| BrickRequest::Extents { chain, key };
            self.ask_members((stack, key), (0, || vec![Need::Extents(key.ino)]), request).await?
        })
    }

    /// Where the layers have data in a chunk, or a hole that hides lower layers.
    pub(crate) async fn covered(&self, stack: &Stack, index: u64) -> Result<Vec<Extent>, Error> {
        extents_of(self.ask_layers(stack, index, LayerQuery::Covered).await?)
    }

    async fn ask_layers(
        &self,
        stack: &Stack,
        index: u64,
        query: LayerQuery,
    ) -> Result<(BrickReply, Bytes), Error> {
        let read = LayerRead { index, layers: stack.in_chunk(index), query };
        let bytes = if let LayerQuery::Bytes(range) = query { range.len } else { 0 };
        let request = |chain| BrickRequest::ReadLayers(Added((chain, read.clone())));
        self.ask_members((stack, stack.key(index)), (bytes, || Need::of_layers(&read)), request).await
    }

    /// Chunks of the layer `ino` that exist in the chain of chunk `lane`, in order from an index on, `max` at most; and
    /// whether none comes after.
    pub(crate) async fn file_chunks(
        &self,
        (stack, ino): (&Stack, Ino),
        lane: u64,
        from: u64,
        max: u32,
    ) -> Result<(Vec<ChunkSummary>, bool), Error> {
        let key = ChunkKey { ino, index: lane };
        let list = |chain| BrickRequest::ListFile { chain, ino, from, max };
        match self.ask_members((stack, key), (0, || vec![Need::Extents(ino)]), list).await? {
            (BrickReply::Chunks { chunks, end }, _) => Ok((chunks, end)),
            _ => Err(Error::unexpected("a brick", "chunks")),
        }
    }

    /// Changes a chunk through the head of its chain. The request goes out only in `session`, and only while `is_wanted`.
    /// A change that ends without a final reply is [abandoned](super::abandoned).
    ///
    /// # Errors
    /// Among others [`Error::SessionOver`] if one of these conditions ends.
    pub(crate) async fn change(
        &self,
        (session, is_wanted): (SessionId, impl Fn() -> bool),
        stack: &Stack,
        Change { index, op, payload, source }: Change,
        deadline: Instant,
    ) -> Result<Changed, Error> {
        let (key, number) = (stack.key(index), self.loads.number());
        let writer = WriterId { session, seq: CallSeq(number.seq) };
        let below: Vec<ChunkLayer> =
            if matches!(op, WriteOp::Overlay(_)) { stack.in_chunk(index).split_off(1) } else { Vec::new() };
        let mut attempts = Attempts::new(self, stack.file);
        let request = |chain: ChainRef, current: SessionId| {
            if current != session || !is_wanted() {
                return Err(Error::SessionOver);
            }
            attempts.add(AbandonedWrite { chain, key, writer });
            let (answered_below, below) = (number.answered_below(), Since(below.clone()));
            Ok(BrickRequest::Write { chain, key, writer, answered_below, change: op, below })
        };
        let file_of = |need: Need| source.filter(|_| matches!(need, Need::Read(_))).unwrap_or(stack.file);
        let needs = || {
            Need::of_write(key.ino, session, op, &below)
                .into_iter()
                .map(|need| (file_of(need), need))
                .collect()
        };
        let answer = self.ask_head((&stack.layout, key), needs, request, payload, deadline).await;
        attempts.end(&answer);
        match answer? {
            (chain, BrickReply::Written { allocated_delta_bytes, replicas: members, .. })
                if !members.is_empty() =>
            {
                Ok(Changed { holders: Holders::of(&chain, &members), allocated_delta_bytes })
            }
            _ => Err(Error::unexpected("a brick", "the replicas that have the write")),
        }
    }

    /// Sends a request to the current head of a chunk's chain until it replies. Also returns the chain at that time.
    async fn ask_head(
        &self,
        (layout, key): (&FileLayout, ChunkKey),
        needs: impl Fn() -> Vec<(Ino, Need)>,
        mut request: impl FnMut(ChainRef, SessionId) -> Result<BrickRequest, Error>,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(Chain, BrickReply), Error> {
        let mut retry = Retry::until(&self.metrics, deadline);
        let (mut damaged_since, mut standing) = (None, Standing::New);
        let mut rejected = Vec::new();
        loop {
            let grants = self.grants_for(&needs, &rejected, retry.deadline()).await?;
            let head_in = |map: &ClusterMap| chain_of(map, layout, key.index).and_then(Chain::head);
            let turn =
                self.writing.turn(head_in(&self.map()).as_slice(), payload.len() as u64, standing).await;
            retry.excuse(turn.as_ref().map_or(Duration::ZERO, |turn| turn.excused));
            let (map, session) = (self.map(), self.session.id());
            if head_in(&map) != turn.as_ref().map(|turn| turn.brick) {
                // Another one has become the head meanwhile.
                continue;
            }
            let mut last = format!("the chain of chunk {key} has no serving replica");
            if let Some((chain, turn)) = chain_of(&map, layout, key.index).zip(turn) {
                let head = turn.brick;
                let request = request(ChainRef { id: chain.id, epoch: chain.epoch }, session)?;
                let call = (request, &grants[..], payload.clone());
                let error = match self.transfer((&map, chain), turn, call, &retry).await {
                    Ok((reply, _)) => return Ok((chain.clone(), reply)),
                    Err(error) => error,
                };
                standing = Standing::Again;
                last = format!("brick {head}: {error}");
                match (error.advice(), &error) {
                    (Advice::GiveUp, CallError::Status(_)) => {
                        return Err(Error::of_call(format!("brick {head}"), error));
                    }
                    (Advice::NewSession, _) => self.reopen_session(session, retry.deadline()).await?,
                    (_, CallError::Status(Status::NeedsGrant(_))) => rejected = grants,
                    // A partial write of a block that no live replica can read.
                    (_, CallError::Status(Status::Corrupt)) if may_come_back(chain) => damaged_since = None,
                    (_, CallError::Status(Status::Corrupt))
                        if damaged_since.get_or_insert_with(Instant::now).elapsed() >= DAMAGED_FOR =>
                    {
                        return Err(Error::Corrupt { key });
                    }
                    _ => {}
                }
            }
            self.pause_for_chain(&mut retry, &map, (layout, key), &last).await?;
        }
    }
}

//! Requests to bricks: the choice of the replica, and retries when it does not serve.
//!
//! 1. A write keeps its number through every retry, so that bricks recognise it.
//! 2. A read tries every serving replica before it waits (`reads_survive_a_dead_member`). A chunk is corrupt only if
//!    all of them say so (`a_damaged_copy_is_read_elsewhere`).
//! 3. No request waits for a brick that the map has declared dead (`tests`: `io_goes_on_when_a_brick_is_partitioned`),
//!    or stays queued for one (`writes_in_line_for_a_head_that_hangs_go_to_the_next_one`).
//! 4. A request that is only slow is not sent again (`a_long_line_on_a_slow_link_fails_nobody`): see
//!    [`super::throttle`].
//! 5. A request to a lost chain fails at once (`lost_chain_fails_at_once_and_never_reads_as_zeros`).
//! 6. A small write counts in the throttle as a large one (`small_writes_follow_the_pace_of_the_disk`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{
    AbandonedWrite, Below, BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef, ChunkSummary, Need,
    WriteOp, WriterId,
};
use wire::chunk::ChunkKey;
use wire::durability::Holders;
use wire::grant::AccessGrant;
use wire::id::{BootId, BrickId, CallSeq, ChainId, GroupId, Ino, MapEpoch, SessionId};
use wire::layout::FileLayout;
use wire::map::{Chain, ClusterMap, ReplicaState};
use wire::net::typed::CallError;
use wire::net::{BULK_BYTES, Delivery, NetError};
use wire::status::{Advice, Status};
use wire::version::{Added, Since};

use super::abandoned::Attempts;
use super::loads::Counted;
use super::overloads::is_overloaded;
use super::retry::Retry;
use super::throttle::{Standing, Turn};
use super::{Rpc, Service, Stack};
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
/// A write gets at least so many more timeouts, because it waits in the disk queue of each replica.
const MORE_TIMEOUTS_FOR_WRITES: u32 = 2;

/// A request about a chunk, for a replica of its chain.
pub(super) struct Transfer<'a> {
    pub(super) map: &'a ClusterMap,
    pub(super) chain: &'a Chain,
    pub(super) request: BrickRequest,
    pub(super) grants: &'a [AccessGrant],
    pub(super) payload: Bytes,
}

/// A write to a chunk of a file's top layer.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) index: u64,
    pub(crate) op: WriteOp,
    pub(crate) payload: Bytes,
    /// The file that has the source of a clone.
    pub(crate) source: Option<Ino>,
    /// The chain of a fragment. Any other chunk follows the file's layout.
    pub(crate) chain: Option<ChainId>,
    /// What lies below an overlay.
    pub(crate) below: Below,
}

impl Change {
    pub(crate) fn new(index: u64, op: WriteOp, payload: Bytes) -> Change {
        Change { index, op, payload, source: None, chain: None, below: Below::default() }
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

/// How a request finds the chain of its chunk.
#[derive(Debug, Clone, Copy)]
pub(super) enum Route {
    Layout(FileLayout),
    Chain(ChainId),
    /// Any chain of a group will do. The first served one from this position on is asked.
    Group(GroupId, usize),
}

impl Route {
    fn id(self, map: &ClusterMap, key: ChunkKey) -> Option<ChainId> {
        match self {
            Route::Layout(layout) => layout.chain(map, key.index),
            Route::Chain(id) => Some(id),
            Route::Group(id, position) => {
                let chains = &map.group(id)?.chains;
                let in_turn = || chains.iter().copied().cycle().skip(position).take(chains.len());
                in_turn()
                    .find(|id| map.is_served(*id))
                    .or_else(|| in_turn().min_by_key(|id| map.is_lost(*id)))
            }
        }
    }

    /// The chain that has the data, whether it serves or not.
    pub(super) fn home(self, map: &ClusterMap, key: ChunkKey) -> Option<ChainId> {
        match self {
            Route::Group(id, position) => map.group(id)?.chains.get(position).copied(),
            fixed => fixed.id(map, key),
        }
    }

    /// The route after a round without a reply.
    fn next(self) -> Route {
        match self {
            Route::Group(id, position) => Route::Group(id, position + 1),
            fixed => fixed,
        }
    }

    fn chain(self, map: &ClusterMap, key: ChunkKey) -> Option<&Chain> {
        map.chains.get(&self.id(map, key)?)
    }
}

impl Rpc {
    /// One attempt of a call whose turn has come. The caller ends the turn.
    pub(super) async fn transfer(
        &self,
        call: &Transfer<'_>,
        turn: &Turn,
        retry: &Retry<'_>,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let usual = self.config.attempt_timeout;
        let least =
            if matches!(call.request, BrickRequest::Write { .. }) { MORE_TIMEOUTS_FOR_WRITES } else { 0 };
        let more = least.max((turn.bytes / BYTES_A_TIMEOUT) as u32);
        let deadline = retry.attempt(usual * (1 + more));
        let request = (call.request.clone(), call.grants);
        tokio::select! {
            biased;
            answer = self.granted_once(call.map, turn.brick, request, call.payload.clone(), deadline) => answer,
            newer = self.outdated(call.chain, usual), if more > 0 => Err(Status::OldMap(newer).into()),
        }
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

    /// One attempt of a request about a file, with the grants for it.
    pub(super) async fn granted_once(
        &self,
        map: &ClusterMap,
        brick: BrickId,
        (request, grants): (BrickRequest, &[AccessGrant]),
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let call = BrickCall { grants: Since(grants.to_vec()), ..BrickCall::new(brick, map.epoch, request) };
        self.call_once(map, call, payload, deadline).await
    }

    /// Sends a call to its brick, through another one if there is no direct path.
    pub(super) async fn call_once(
        &self,
        map: &ClusterMap,
        mut call: BrickCall,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let brick = call.brick;
        let through = self.detour(map, brick);
        let asked = through.unwrap_or(brick);
        let Some(endpoint) = map.endpoint_of(asked) else {
            // A valid chain names only bricks of its map. A later map corrects this.
            return Err(CallError::Status(Status::WrongMember));
        };
        add(&self.metrics.brick_calls, 1);
        let _counted = Counted::new(self.loads.of(asked));
        if through.is_some() {
            call.request = call.request.to_relay(brick)?;
            call.brick = asked;
        }
        let life = |brick: BrickId| map.bricks.get(&brick).map(|info| info.boot);
        let ended = |brick: BrickId, detail: &str| {
            self.loads.shun(brick);
            let (to, delivery, detail) = (*endpoint, Delivery::Sent, detail.to_owned());
            Err(CallError::Net(NetError::Closed { to, delivery, detail }))
        };
        let begun = Instant::now();
        let request = self.net.request::<BrickProtocol>(endpoint, &call, payload, deadline);
        let result = tokio::select! {
            biased;
            result = request => result,
            () = self.given_up(brick, life(brick)) => return ended(brick, "the cluster has marked the brick as down"),
            () = self.given_up(asked, life(asked)), if through.is_some() => return ended(asked, "the cluster has marked the brick as down"),
            () = self.out_of_reach(map, asked) => return ended(asked, "it has become unreachable from this client"),
        };
        self.overloads.note_answer(Service::Brick(brick), &result);
        if result.is_ok() {
            self.overloads.note_success(Service::Brick(brick), begun);
        }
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
    pub(super) async fn ask_members(
        &self,
        (stack, mut route, key): (&Stack, Route, ChunkKey),
        (bytes, needs): (u32, impl Fn() -> Vec<Need>),
        request: impl Fn(ChainRef) -> BrickRequest,
    ) -> Result<(BrickReply, Bytes), Error> {
        let (mut retry, first) = (self.retry(), route);
        let checked = |answer: (BrickReply, Bytes)| {
            let is_whole = stack.is_plain && bytes > 0 && answer.1.len() == bytes as usize;
            if is_whole { Ok(answer) } else { self.check_layers(stack).map(|()| answer) }
        };
        let needs = || needs().into_iter().map(|need| (stack.file, need)).collect();
        let (mut damaged_rounds, mut standing) = (0, Standing::New);
        let mut rejected = Vec::new();
        'round: loop {
            let grants = self.grants_for(&needs, &rejected, retry.deadline()).await?;
            let map = self.map();
            let mut last = format!("the chain of chunk {key} has no serving replica");
            if let Some(chain) = route.chain(&map, key) {
                if bytes > 0 && super::warming::is_warming() {
                    let read = request(ChainRef { id: chain.id, epoch: chain.epoch });
                    Box::pin(self.warm(&map, chain, read, &grants)).await;
                }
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
                    self.overloads.excuse(&mut retry, [Service::Brick(brick)]);
                    let request = request(ChainRef { id: chain.id, epoch: chain.epoch });
                    let read = Transfer { map: &map, chain, request, grants: &grants, payload: Bytes::new() };
                    let error = match self.read_hedged(&read, turn, &members, &retry).await {
                        Ok(answer) => return checked(answer),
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
                self.overloads.excuse(&mut retry, chain.serving().map(Service::Brick));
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
                && let Some(chain) = route.chain(&map, key)
                && let Some(back) = request(ChainRef { id: chain.id, epoch: chain.epoch }).to_stale_read()
            {
                let attempt = retry.attempt(self.config.attempt_timeout);
                if let Some(answer) = self.ask_what_was(&map, chain, (back, &grants), attempt).await {
                    return checked(answer);
                }
            }
            self.check_layers(stack)?;
            self.pause_for_chain(&mut retry, &map, (route, key), &last).await?;
            self.check_outage(stack, first.home(&self.map(), key), &retry)?;
            route = route.next();
        }
    }

    /// Makes a stale read from a chain without a serving replica. It returns the data as of the loss of the namespace.
    pub(super) async fn ask_what_was(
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
        (route, key): (Route, ChunkKey),
        last: &str,
    ) -> Result<(), Error> {
        if route.id(map, key).is_some_and(|chain| map.is_lost(chain)) {
            return Err(Error::Lost { key });
        }
        self.pause_for_map(retry, map.epoch, "the bricks", last).await?;
        let epoch_in = |map: &ClusterMap| route.chain(map, key).map(|chain| chain.epoch);
        if epoch_in(&self.map()) != epoch_in(map) {
            // A new head may need a moment, however long the client has waited for the old one.
            retry.hurry();
        }
        Ok(())
    }

    /// Chunks of the layer `ino` that exist in the chain of chunk `lane`, in order from an index on, `max` at most; and
    /// whether none comes after.
    pub(crate) async fn file_chunks(
        &self,
        (stack, ino, layout): (&Stack, Ino, FileLayout),
        lane: u64,
        from: u64,
        max: u32,
    ) -> Result<(Vec<ChunkSummary>, bool), Error> {
        let key = ChunkKey { ino, index: lane };
        let list = |chain| BrickRequest::ListFile { chain, ino, from, max };
        match self
            .ask_members((stack, Route::Layout(layout), key), (0, || vec![Need::Extents(ino)]), list)
            .await?
        {
            (BrickReply::Chunks { chunks, end }, _) => {
                self.check_current(stack, stack.layer(ino), lane)?;
                Ok((chunks, end))
            }
            _ => Err(Error::unexpected("a brick", "chunks")),
        }
    }

    /// The next chunks of all files in a chain, in key order, and whether they are the last ones. No grant allows this.
    pub(crate) async fn chain_chunks(
        &self,
        chain: ChainId,
        after: Option<ChunkKey>,
        max: u32,
    ) -> Result<(Vec<ChunkSummary>, bool), Error> {
        let key = after.unwrap_or(ChunkKey { ino: Ino(0), index: 0 });
        let stack = Stack::plain(key.ino, FileLayout::default());
        let list = |_| BrickRequest::List { chain: Some(chain), after, max };
        match self.ask_members((&stack, Route::Chain(chain), key), (0, Vec::new), list).await? {
            (BrickReply::Chunks { chunks, end }, _) if end || !chunks.is_empty() => Ok((chunks, end)),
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
        Change { index, op, payload, source, chain, below }: Change,
        deadline: Instant,
    ) -> Result<Changed, Error> {
        let (key, number) = (stack.key(index), self.loads.number());
        let writer = WriterId { session, seq: CallSeq(number.seq) };
        let route = chain.map_or(Route::Layout(stack.layout), Route::Chain);
        let follows = Since(match op {
            WriteOp::Write { offset } | WriteOp::Clone { offset, .. } => stack.known_before(index, offset),
            WriteOp::Scatter(Added(scatter)) => {
                stack.known_before(index, scatter.offsets().last().unwrap_or(0))
            }
            WriteOp::Punch { .. } | WriteOp::Overlay(_) | WriteOp::Merge(_) => 0,
        });
        let mut attempts = Attempts::new(self, stack.file);
        let request = |chain: ChainRef, current: SessionId| {
            if current != session || !is_wanted() {
                return Err(Error::SessionOver);
            }
            attempts.add(AbandonedWrite { chain, key, writer });
            let (answered_below, below) = (number.answered_below(), Since(below.clone()));
            Ok(BrickRequest::Write { chain, key, writer, answered_below, change: op, below, follows })
        };
        let file_of = |need: &Need| source.filter(|_| matches!(need, Need::Read(_))).unwrap_or(stack.file);
        let needs = || {
            Need::of_write(key, session, op, &below).into_iter().map(|need| (file_of(&need), need)).collect()
        };
        let answer = self.ask_head((route, key), needs, request, payload, deadline).await;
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
        (route, key): (Route, ChunkKey),
        needs: impl Fn() -> Vec<(Ino, Need)>,
        mut request: impl FnMut(ChainRef, SessionId) -> Result<BrickRequest, Error>,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(Chain, BrickReply), Error> {
        let mut retry = Retry::until(&self.metrics, deadline);
        let (mut damaged_since, mut standing) = (None, Standing::New);
        let mut rejected = Vec::new();
        let throttle = if payload.len() < BULK_BYTES { &self.small_writing } else { &self.writing };
        let counted_bytes = payload.len().max(BULK_BYTES);
        loop {
            let grants = self.grants_for(&needs, &rejected, retry.deadline()).await?;
            let head_in = |map: &ClusterMap| route.chain(map, key).and_then(Chain::head);
            let turn = throttle.turn(head_in(&self.map()).as_slice(), counted_bytes as u64, standing).await;
            retry.excuse(turn.as_ref().map_or(Duration::ZERO, |turn| turn.excused));
            let (map, session) = (self.map(), self.session.id());
            if head_in(&map) != turn.as_ref().map(|turn| turn.brick) {
                // Another one has become the head meanwhile.
                continue;
            }
            let mut last = format!("the chain of chunk {key} has no serving replica");
            if let Some((chain, turn)) = route.chain(&map, key).zip(turn) {
                let head = turn.brick;
                let request = request(ChainRef { id: chain.id, epoch: chain.epoch }, session)?;
                self.overloads.excuse(&mut retry, [Service::Brick(head)]);
                let write = Transfer { map: &map, chain, request, grants: &grants, payload: payload.clone() };
                let answer = self.transfer(&write, &turn, &retry).await;
                let error = match answer {
                    Ok((reply, _)) => {
                        turn.arrived(counted_bytes);
                        return Ok((chain.clone(), reply));
                    }
                    Err(error) => error,
                };
                standing = Standing::Again;
                last = format!("brick {head}: {error}");
                self.overloads.excuse(&mut retry, [Service::Brick(head)]);
                if is_overloaded(&error) {
                    // The write keeps its turn meanwhile, so that the writes behind it send no payload in vain.
                    retry.pause("the bricks", &last).await?;
                    continue;
                }
                drop(turn);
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
            self.pause_for_chain(&mut retry, &map, (route, key), &last).await?;
        }
    }
}

//! Reads an [erasure-coded](wire::coded) layer.
//!
//! A read asks the one brick that has the bytes. If that fragment is unavailable, bad or late, it asks k others for the
//! same range and decodes them. Each further fragment in trouble adds another request. The first complete result counts.
//!
//! 1. Every byte is read right with any m fragments missing (`any_two_bricks_may_be_down`).
//! 2. A short or absent fragment is bad, and never a hole (`missing_fragment_is_never_a_hole`).
//! 3. A brick that is silent for [`HEDGE_AFTER`] delays a read no longer (`silent_brick_is_bypassed_after_a_second`). A
//!    brick that answers other requests is not late, so a slow link does not multiply its own load.
//! 4. A stream reads each range of a degraded stripe once (`degraded_stream_reads_each_range_once`).
//! 5. A read succeeds if each of its blocks has k intact fragments. A range that too few fragments have whole is read in
//!    halves (`each_block_is_read_from_any_k_fragments`).
//! 6. A read waits for an overloaded brick if a decode would need overloaded ones too (`overloaded_group_gets_no_decodes`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use erasure::Fragment;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use wire::brick::{BrickReply, BrickRequest, ChainRef, ChunkSummary, Extent};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::coded::{CodedLayout, HEADER_BYTES, PieceSpan};
use wire::id::{BrickId, ChainId, Ino};
use wire::layout::FileLayout;
use wire::map::{Chain, ClusterMap};
use wire::net::typed::CallError;
use wire::status::{Advice, Status};

use super::bricks::{Route, Transfer};
use super::cells::CELL_BYTES;
use super::hedges::HEDGE_AFTER;
use super::overloads::is_overloaded;
use super::retry::Retry;
use super::throttle::Standing;
use super::{Rpc, Service, Stack};
use crate::error::Error;
use crate::metrics::add;

/// How long after its last overload a brick counts as unfit for a decode.
const OVERLOADED_FOR: Duration = Duration::from_secs(10);
/// A read of this many bytes is likely to be part of a stream.
const STREAM_BYTES: u64 = 512 << 10;

/// A range of one piece.
#[derive(Debug, Clone, Copy)]
struct Wanted<'a> {
    stack: &'a Stack,
    data: Ino,
    layout: &'a CodedLayout,
    span: PieceSpan,
    /// Whether the requests go through the [cells](super::cells). The span then lies within one.
    is_shared: bool,
}

impl Wanted<'_> {
    fn key(&self, position: usize) -> ChunkKey {
        ChunkKey { ino: self.data, index: self.layout.code.chunk_of(self.span.stripe, position) }
    }

    /// The bricks that serve the stripe.
    fn bricks(&self, map: &ClusterMap) -> Vec<Service> {
        let chains =
            map.group(self.layout.group_of(self.span.stripe)).map_or(&[][..], |group| &group.chains[..]);
        chains.iter().filter_map(|id| map.chains.get(id)?.head()).map(Service::Brick).collect()
    }

    /// The same bytes in two narrower reads, unless they lie in one block.
    fn halves(self) -> Option<[Self; 2]> {
        let PieceSpan { offset, len, .. } = self.span;
        let middle = (offset / BLOCK_BYTES + (offset + len).div_ceil(BLOCK_BYTES)) / 2 * BLOCK_BYTES;
        let part = |from: u32, to: u32| Wanted {
            span: PieceSpan { offset: from, len: to - from, ..self.span },
            ..self
        };
        (middle > offset).then(|| [part(offset, middle), part(middle, offset + len)])
    }

    /// The range to ask of each piece.
    fn asked(&self) -> Range<u32> {
        let (PieceSpan { offset, len, .. }, unit) =
            (self.span, if self.is_shared { CELL_BYTES } else { BLOCK_BYTES });
        offset / unit * unit..(offset + len).next_multiple_of(unit).min(self.layout.piece_bytes)
    }
}

/// Why a fragment has not supplied its range.
#[derive(Debug)]
enum Miss {
    /// Its chain is lost, or it ends before the range.
    Absent,
    /// It lacks some blocks of the range, and may have the others.
    Damaged,
    /// It may answer later.
    Unavailable(String),
    /// Its brick has rejected the read for now.
    Overloaded(BrickId),
    /// No retry can help.
    Fatal(Error),
}

impl Miss {
    fn of(brick: BrickId, error: CallError) -> Miss {
        match (error.advice(), &error) {
            _ if is_overloaded(&error) => Miss::Overloaded(brick),
            (_, CallError::Status(Status::Corrupt)) => Miss::Damaged,
            (Advice::GiveUp, CallError::Status(_)) => {
                Miss::Fatal(Error::of_call(format!("brick {brick}"), error))
            }
            _ => Miss::Unavailable(format!("brick {brick}: {error}")),
        }
    }
}

/// One attempt of a read, which asks each fragment at most once.
struct Round<'a> {
    rpc: &'a Rpc,
    wanted: Wanted<'a>,
    map: &'a ClusterMap,
    deadline: Instant,
    standing: Standing,
    /// A bit for each position that has failed or is late.
    troubled: watch::Sender<u32>,
}

impl Round<'_> {
    /// The bytes of [`Wanted::asked`], or the failures.
    async fn run(&self) -> Result<Bytes, Vec<Miss>> {
        let (code, wanted) = (self.wanted.layout.code, self.wanted.span.position);
        let (k, mut troubles) = (usize::from(code.data), self.troubled.subscribe());
        let (mut reads, mut started) = (FuturesUnordered::new(), 0);
        let (mut sources, mut misses) = (Vec::new(), Vec::new());
        reads.push(self.read(wanted));
        loop {
            // No other fragment is asked before the wanted one is in trouble.
            let troubled = troubles.borrow_and_update().count_ones() as usize;
            while troubled > 0 && started < (k + troubled - 1).min(code.width() - 1) {
                reads.push(self.read(started + usize::from(started >= wanted)));
                started += 1;
            }
            let done = tokio::select! {
                biased;
                done = reads.next() => done,
                _ = troubles.changed() => continue,
            };
            match done {
                Some((position, Ok(bytes))) if position == wanted => return Ok(bytes),
                Some((position, Ok(bytes))) => sources.push((position, bytes)),
                Some((position, Err(miss @ Miss::Overloaded(_))))
                    if position == wanted && self.is_group_overloaded() =>
                {
                    return Err(vec![miss]);
                }
                Some((position, Err(miss))) => {
                    self.note_trouble(position);
                    misses.push(miss);
                }
                None => return Err(misses),
            }
            if sources.len() == k {
                drop(reads);
                return self.decode(sources).await.map_err(|error| vec![Miss::Fatal(error)]);
            }
        }
    }

    /// Whether more bricks are overloaded than a decode can do without.
    fn is_group_overloaded(&self) -> bool {
        let mut bricks = self.wanted.bricks(self.map);
        bricks.retain(|brick| self.rpc.overloads.is_recent(*brick, OVERLOADED_FOR));
        bricks.len() > usize::from(self.wanted.layout.code.parity)
    }

    fn note_trouble(&self, position: usize) {
        self.troubled.send_modify(|troubled| *troubled |= 1 << position);
    }

    async fn decode(&self, sources: Vec<(usize, Bytes)>) -> Result<Bytes, Error> {
        let (code, wanted) = (self.wanted.layout.code, self.wanted.span.position);
        add(&self.rpc.metrics.degraded_reads, 1);
        let decode = move || {
            let sources: Vec<_> = sources.iter().map(|(position, bytes)| (*position, &bytes[..])).collect();
            erasure::decode(code, &sources, wanted)
        };
        Ok(self.rpc.compute(decode).await?.map_err(Error::of_codec)?.into())
    }

    async fn read(&self, position: usize) -> (usize, Result<Bytes, Miss>) {
        let group = self.wanted.layout.group_of(self.wanted.span.stripe);
        let id = self.map.group(group).and_then(|group| group.chains.get(position).copied());
        let Some((chain, head)) =
            id.and_then(|id| self.map.chains.get(&id)).and_then(|chain| Some((chain, chain.head()?)))
        else {
            let is_lost = id.is_some_and(|id| self.map.is_lost(id));
            let why = format!("position {position} of group {group} has no serving replica");
            return (position, Err(if is_lost { Miss::Absent } else { Miss::Unavailable(why) }));
        };
        let key = self.wanted.key(position);
        let read = async {
            if !self.wanted.is_shared {
                return self.ask_chain(chain, key).await;
            }
            let cell = self.rpc.cells.get(&self.rpc.runtime, (key, self.wanted.asked().start));
            cell.get_or_try_init(|| self.ask_chain(chain, key)).await.cloned()
        };
        let mut read = std::pin::pin!(read);
        tokio::select! {
            biased;
            done = &mut read => return (position, done),
            () = self.rpc.until_silent(head) => self.note_trouble(position),
        }
        (position, read.await)
    }

    /// Asks the serving replicas. A chain has two of them only while it moves.
    async fn ask_chain(&self, chain: &Chain, key: ChunkKey) -> Result<Bytes, Miss> {
        let (rpc, asked) = (self.rpc, self.wanted.asked());
        let (offset, len) = (HEADER_BYTES + asked.start, asked.end - asked.start);
        let request =
            BrickRequest::Read { chain: ChainRef { id: chain.id, epoch: chain.epoch }, key, offset, len };
        let read = Transfer { map: self.map, chain, request, grants: &[], payload: Bytes::new() };
        let whole = |answer: (BrickReply, Bytes)| match answer {
            (BrickReply::Read { .. }, bytes) if bytes.len() == len as usize => Ok(bytes),
            (BrickReply::Read { .. }, bytes) if !bytes.is_empty() => Err(Miss::Damaged),
            _ => Err(Miss::Absent),
        };
        let (mut retry, mut members) =
            (Retry::until(&rpc.metrics, self.deadline), rpc.loads.rank(chain.serving().collect()));
        let mut miss = Miss::Unavailable(format!("chain {} has no serving replica", chain.id));
        while let Some(turn) = rpc.reading.turn(rpc.loads.best(&members), len.into(), self.standing).await {
            let brick = turn.brick;
            retry.excuse(turn.excused);
            members.retain(|member| *member != brick);
            rpc.overloads.excuse(&mut retry, [Service::Brick(brick)]);
            let answer = rpc.read_once(&read, turn, &retry).await;
            miss = match answer.map_err(|error| Miss::of(brick, error)).and_then(whole) {
                Ok(bytes) => return Ok(bytes),
                Err(miss) => miss,
            };
            if matches!(miss, Miss::Absent | Miss::Damaged) {
                tracing::warn!(chunk = %key, %brick, "a fragment is corrupt, short or absent; decoding from the others");
                add(&rpc.metrics.bad_copies, 1);
            }
        }
        if rpc.is_leaderless()
            && let Some(stale) = read.request.to_stale_read()
            && let Some(answer) = rpc
                .ask_what_was(self.map, chain, (stale, &[]), retry.attempt(rpc.config.attempt_timeout))
                .await
        {
            return whole(answer);
        }
        Err(miss)
    }
}

impl Rpc {
    /// The bytes of a range of a coded layer, up to its size. The range lies within an aligned [`MAX_IO_BYTES`].
    pub(super) async fn read_coded(
        &self,
        stack: &Stack,
        (data, layout): (Ino, &CodedLayout),
        bytes: Range<u64>,
    ) -> Result<Bytes, Error> {
        if !layout.is_valid() {
            return Err(Error::unexpected("the namespace", "a valid layout of a coded layer"));
        }
        let (map, is_stream, mut reads) = (self.map(), bytes.end - bytes.start >= STREAM_BYTES, Vec::new());
        for span in layout.spans(bytes) {
            let chains = map.group(layout.group_of(span.stripe)).map_or(&[][..], |group| &group.chains[..]);
            let is_shared =
                is_stream && chains.iter().take(layout.code.data.into()).any(|id| !map.is_served(*id));
            let end = span.offset + span.len;
            let edge = if is_shared { (span.offset + 1).next_multiple_of(CELL_BYTES).min(end) } else { end };
            for (offset, end) in [(span.offset, edge), (edge, end)].into_iter().filter(|(from, to)| from < to)
            {
                let span = PieceSpan { offset, len: end - offset, ..span };
                reads.push(self.read_span(Wanted { stack, data, layout, span, is_shared }));
            }
        }
        let parts = try_join_all(reads).await?;
        Ok(if let [only] = &parts[..] { only.clone() } else { parts.concat().into() })
    }

    async fn read_span(&self, mut wanted: Wanted<'_>) -> Result<Bytes, Error> {
        let (Wanted { stack, layout, span, .. }, mut retry) = (wanted, self.retry());
        let key = wanted.key(span.position);
        let mut standing = Standing::New;
        loop {
            let deadline = retry.deadline();
            let (map, troubled) = (self.map(), watch::Sender::new(0));
            let round = Round { rpc: self, wanted, map: &map, deadline, standing, troubled };
            let misses = match round.run().await {
                Ok(bytes) => {
                    let from = (span.offset - wanted.asked().start) as usize;
                    return Ok(bytes.slice(from..from + span.len as usize));
                }
                Err(misses) => misses,
            };
            // The fragments of an expired layer may have been freed.
            self.check_layers(stack)?;
            let (mut absent, mut damaged) = (0, 0);
            let mut last = String::new();
            for miss in misses {
                match miss {
                    Miss::Absent => absent += 1,
                    Miss::Damaged => damaged += 1,
                    Miss::Unavailable(why) => last = why,
                    Miss::Overloaded(brick) => last = format!("brick {brick}: overloaded"),
                    Miss::Fatal(error) => return Err(error),
                }
            }
            self.overloads.excuse(&mut retry, wanted.bricks(&map));
            // The trouble may lie in a part of the cell that this read does not need.
            if std::mem::take(&mut wanted.is_shared) {
                continue;
            }
            if let Some(halves) = wanted.halves().filter(|_| damaged > 0 && absent <= layout.code.parity) {
                let parts = try_join_all(halves.map(|half| Box::pin(self.read_span(half)))).await?;
                return Ok(parts.concat().into());
            }
            if absent + damaged > layout.code.parity {
                return Err(Error::Lost { key });
            }
            standing = Standing::Again;
            self.pause_for_map(&mut retry, map.epoch, "enough fragments", &last).await?;
            let route = Route::Group(layout.group_of(span.stripe), span.position);
            self.check_outage(stack, route.home(&self.map(), key), &retry)?;
        }
    }

    /// Returns when a brick has owed a reply for [`HEDGE_AFTER`], and has sent none.
    async fn until_silent(&self, brick: BrickId) {
        loop {
            let (quiet, now) = (self.loads.contact(brick, |contact| contact.quiet_since()), Instant::now());
            let due = quiet.unwrap_or(now) + HEDGE_AFTER;
            if due <= now {
                return;
            }
            sleep_until(due).await;
        }
    }

    /// The first `len` bytes of a fragment, in parts. Missing bytes shorten their part.
    pub(crate) async fn read_fragment(
        &self,
        chain: ChainId,
        key: ChunkKey,
        len: u32,
    ) -> Result<Vec<Bytes>, Error> {
        let (stack, mut reads) = (Stack::plain(key.ino, FileLayout::default()), Vec::new());
        for offset in (0..len).step_by(MAX_IO_BYTES as usize) {
            let len = MAX_IO_BYTES.min(len - offset);
            let read = move |chain| BrickRequest::Read { chain, key, offset, len };
            reads.push(self.ask_members((&stack, Route::Chain(chain), key), (len, Vec::new), read));
        }
        Ok(try_join_all(reads).await?.into_iter().map(|(_, bytes)| bytes).collect())
    }

    /// The blocks of a listed fragment that its brick can read or repair. Only a brick's credential may ask for them.
    pub(crate) async fn read_intact(&self, chain: ChainId, chunk: ChunkSummary) -> Result<Fragment, Error> {
        let key = chunk.key;
        let stack = Stack::plain(key.ino, FileLayout::default());
        let target = (&stack, Route::Chain(chain), key);
        let mut extents = vec![Extent { offset: 0, len: chunk.len }];
        // Holes are only ever filled, so the bytes that are read afterwards have all these extents.
        if chunk.allocated_bytes < chunk.len {
            let request = |chain| BrickRequest::Extents { chain, key };
            match self.ask_members(target, (0, Vec::new), request).await? {
                (BrickReply::Extents { extents: found, .. }, _) => extents = found,
                _ => return Err(Error::unexpected("a brick", "extents")),
            }
        }
        let mut reads = Vec::new();
        for offset in (0..chunk.len).step_by(MAX_IO_BYTES as usize) {
            let len = MAX_IO_BYTES.min(chunk.len - offset);
            let read = move |chain| BrickRequest::ReadDamaged { chain, key, offset, len };
            reads.push(self.ask_members(target, (len, Vec::new), read));
        }
        let mut parts = Vec::new();
        let mut corrupt = BTreeSet::new();
        for (reply, part) in try_join_all(reads).await? {
            let BrickReply::Damaged { lost, .. } = reply else {
                return Err(Error::unexpected("a brick", "the readable blocks"));
            };
            corrupt.extend(lost.iter().map(|lost| lost.block));
            let is_last = part.len() != MAX_IO_BYTES as usize;
            parts.push(part);
            if is_last {
                break;
            }
        }
        let is_intact = move |block: u32| {
            let has = |extent: &Extent| (extent.offset..extent.end()).contains(&(block * BLOCK_BYTES));
            !corrupt.contains(&block) && extents.iter().any(has)
        };
        self.compute(move || Fragment::new(key, parts.concat(), is_intact)).await
    }
}

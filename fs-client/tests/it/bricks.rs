//! Mock bricks, and the cluster map that they share with the mock namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use wire::brick::{
    BrickCall, BrickProtocol, BrickReply, BrickRequest, ChunkSummary, Extent, LayerQuery, LayerRead, Overlay,
    WriteOp, WriterId,
};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, ChunkVersion, Ino, SessionId};
use wire::map::{ClusterMap, ReplicaState};
use wire::net::typed::TypedHandler;
use wire::net::{BoxFuture, Peer};
use wire::status::Status;
use wire::version::Added;

pub const CHUNK_BYTES: u32 = 1 << 20;
pub const OVERLOADED: Status = Status::Overloaded(Added(()));

/// What a brick is made to do with a call.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Answers this instead of doing it.
    Refuse(Status),
    /// Does it after so long.
    Slow(Duration),
    /// Does it, and the answer is lost.
    Mute,
}

type FaultRule = Arc<dyn Fn(BrickId, &BrickRequest) -> Option<Fault> + Send + Sync>;

#[derive(Clone, Default)]
pub struct FakeChunk {
    pub data: Vec<u8>,
    pub blocks: BTreeSet<u32>,
    /// The blocks that fail their checksums.
    pub corrupt: BTreeSet<u32>,
    /// The blocks in which it hides lower layers.
    mask: BTreeSet<u32>,
    chain: Option<ChainId>,
}

impl FakeChunk {
    fn write(&mut self, offset: u32, data: &[u8]) {
        let end = offset as usize + data.len();
        if self.data.len() < end {
            self.data.resize(end, 0);
        }
        self.data[offset as usize..end].copy_from_slice(data);
        self.blocks.extend(offset / BLOCK_BYTES..(end as u32).div_ceil(BLOCK_BYTES));
    }

    fn punch(&mut self, offset: u32, len: u32) {
        let end = ((offset + len) as usize).min(self.data.len());
        if (offset as usize) < end {
            self.data[offset as usize..end].fill(0);
        }
        let last = if end == self.data.len() { u32::MAX } else { (offset + len) / BLOCK_BYTES };
        self.blocks.retain(|b| *b < offset.div_ceil(BLOCK_BYTES) || *b >= last);
    }

    pub fn cut(&mut self, len: usize) {
        self.data.truncate(len);
        self.blocks.retain(|b| (*b * BLOCK_BYTES) < len as u32);
        self.mask.retain(|b| (*b * BLOCK_BYTES) < len as u32);
    }

    fn covers(&self, block: u32) -> bool {
        self.blocks.contains(&block) || self.mask.contains(&block)
    }

    /// The bytes of a block, up to the end of the chunk.
    fn block(&self, block: u32) -> &[u8] {
        let rest = self.data.get((block * BLOCK_BYTES) as usize..).unwrap_or_default();
        &rest[..rest.len().min(BLOCK_BYTES as usize)]
    }

    fn overlay(&mut self, overlay: Overlay, payload: &[u8]) {
        let (parts, blocks) = (overlay.split(payload).unwrap(), overlay.blocks());
        let edges = [(blocks.start * BLOCK_BYTES, parts.before), (overlay.end(), parts.after)];
        let used = edges
            .map(|(at, bytes)| (!bytes.is_empty() && !self.covers(at / BLOCK_BYTES)).then_some((at, bytes)));
        self.punch(overlay.offset, overlay.len);
        self.data.resize(self.data.len().max(overlay.end() as usize), 0);
        let data = (!overlay.is_hole).then_some((overlay.offset, parts.data));
        used.into_iter().chain([data]).flatten().for_each(|(at, bytes)| self.write(at, bytes));
        self.mask.extend(blocks);
    }

    fn merge(&mut self, upper: &FakeChunk, takes_mask: bool) {
        self.data.resize(self.data.len().max(upper.data.len()), 0);
        for block in upper.mask.union(&upper.blocks) {
            self.punch(block * BLOCK_BYTES, BLOCK_BYTES);
            if upper.blocks.contains(block) {
                self.write(block * BLOCK_BYTES, upper.block(*block));
            }
        }
        self.mask.extend(upper.mask.iter().filter(|_| takes_mask));
    }

    fn extents(&self) -> Vec<Extent> {
        let mut out: Vec<Extent> = Vec::new();
        for block in &self.blocks {
            let offset = block * BLOCK_BYTES;
            let len = BLOCK_BYTES.min(self.data.len() as u32 - offset);
            match out.last_mut() {
                Some(last) if last.offset + last.len == offset => last.len += len,
                _ => out.push(Extent { offset, len }),
            }
        }
        out
    }
}

#[derive(Default)]
pub struct FakeBrick {
    pub boot: u64,
    pub memory: BTreeMap<ChunkKey, FakeChunk>,
    pub durable: BTreeMap<ChunkKey, FakeChunk>,
}

/// The offset and length of the bytes that a change covers.
fn range_of(change: &WriteOp, payload: &[u8]) -> (u32, u32) {
    match *change {
        WriteOp::Write { offset } => (offset, payload.len() as u32),
        WriteOp::Punch { offset, len } | WriteOp::Clone { offset, len, .. } => (offset, len),
        WriteOp::Overlay(Added(overlay)) => (overlay.offset, overlay.len),
        WriteOp::Merge(_) => (0, CHUNK_BYTES),
        WriteOp::Scatter(Added(scatter)) => (scatter.span().start, scatter.span().len() as u32),
    }
}

impl FakeBrick {
    fn change(&mut self, (chain, key): (ChainId, ChunkKey), change: &WriteOp, payload: &[u8]) {
        let (offset, len) = range_of(change, payload);
        let source = change
            .source()
            .and_then(|from| self.memory.get(&from))
            .filter(|c| c.chain == Some(chain))
            .cloned();
        let chunk = self.memory.entry(key).or_default();
        chunk.chain = Some(chain);
        match *change {
            WriteOp::Write { .. } => return chunk.write(offset, payload),
            WriteOp::Overlay(Added(overlay)) => return chunk.overlay(overlay, payload),
            WriteOp::Scatter(Added(scatter)) => {
                return scatter.split(payload).unwrap().for_each(|(offset, data)| chunk.write(offset, data));
            }
            WriteOp::Merge(Added(merge)) => {
                return chunk.merge(&source.unwrap_or_default(), merge.takes_mask);
            }
            WriteOp::Punch { .. } | WriteOp::Clone { .. } => chunk.punch(offset, len),
        }
        let Some(source) = source else { return };
        for start in source.blocks.range(offset / BLOCK_BYTES..(offset + len) / BLOCK_BYTES) {
            chunk.write(start * BLOCK_BYTES, source.block(*start));
        }
    }

    /// Builds the chunk that some layers show together, and answers from that.
    fn read_layers(&self, read: &LayerRead) -> (BrickReply, Bytes) {
        let mut shown = FakeChunk::default();
        for layer in read.layers.iter().rev() {
            if let Some(chunk) = self.memory.get(&ChunkKey { ino: layer.data, index: read.index }) {
                shown.merge(chunk, true);
            }
            shown.cut(layer.visible_bytes as usize);
        }
        let at = |offset: u32| shown.data.len().min(offset as usize);
        let bytes = read.query.bytes().map_or(0..0, |range| at(range.offset)..at(range.end()));
        let payload = Bytes::copy_from_slice(&shown.data[bytes]);
        match read.query {
            LayerQuery::Bytes(_) => return (BrickReply::Done, payload),
            LayerQuery::Data | LayerQuery::Unshared(_) => {}
            LayerQuery::Covered | LayerQuery::CoveredBytes(_) => {
                shown.blocks.extend(&shown.mask);
                // A layer covers whole blocks.
                shown.data.resize(shown.data.len().next_multiple_of(BLOCK_BYTES as usize), 0);
            }
        }
        (BrickReply::Extents { len: shown.data.len() as u32, extents: shown.extents() }, payload)
    }

    /// The first chunks of a chain in a range of keys.
    fn list(&self, chain: ChainId, keys: impl RangeBounds<ChunkKey>, max: u32) -> (BrickReply, Bytes) {
        let summary = |(key, chunk): (&ChunkKey, &FakeChunk)| ChunkSummary {
            key: *key,
            chain,
            version: ChunkVersion(1),
            len: chunk.data.len() as u32,
            allocated_bytes: chunk.blocks.len() as u32 * BLOCK_BYTES,
            digest: 0,
            writer: None,
        };
        let mut all = self.memory.range(keys).filter(|(_, chunk)| chunk.chain == Some(chain)).map(summary);
        let chunks = all.by_ref().take(max as usize).collect();
        (BrickReply::Chunks { chunks, end: all.next().is_none() }, Bytes::new())
    }
}

/// Everything the fakes share.
pub struct World {
    pub map: tokio::sync::watch::Sender<ClusterMap>,
    pub bricks: Mutex<BTreeMap<BrickId, FakeBrick>>,
    pub fault: Mutex<Option<FaultRule>>,
    /// Changes being carried out: chunk, start, end, and whose.
    pub changing: Mutex<Vec<(ChunkKey, u32, u32, WriterId)>>,
    /// How often one met another over the same bytes. Also itself, unless a brick was restarted: who hears of that tries again at once.
    pub overlaps: AtomicUsize,
    restarts: AtomicUsize,
    pub changing_bytes: AtomicU64,
    pub most_changing_bytes: AtomicU64,
    pub changes: AtomicU64,
    pub commits: AtomicU64,
    pub reads: AtomicU64,
    pub clones: AtomicU64,
    /// The sessions that have ended. The bricks refuse their changes.
    pub fenced: Mutex<BTreeSet<SessionId>>,
    /// The writes that their clients have cancelled.
    pub cancelled: Mutex<Vec<WriterId>>,
}

impl World {
    pub fn new(map: ClusterMap) -> World {
        let bricks = map.bricks.keys().map(|id| (*id, FakeBrick { boot: 1, ..FakeBrick::default() }));
        World {
            bricks: Mutex::new(bricks.collect()),
            map: tokio::sync::watch::Sender::new(map),
            fault: Mutex::default(),
            changing: Mutex::default(),
            overlaps: AtomicUsize::new(0),
            restarts: AtomicUsize::new(0),
            changing_bytes: AtomicU64::new(0),
            most_changing_bytes: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            commits: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            clones: AtomicU64::new(0),
            fenced: Mutex::default(),
            cancelled: Mutex::default(),
        }
    }

    /// The bricks answer every change of one session with "busy".
    pub fn refuse_changes_of(&self, session: SessionId) {
        self.fault(move |_, request| {
            matches!(request, BrickRequest::Write { writer, .. } if writer.session == session)
                .then_some(Fault::Refuse(Status::Busy))
        });
    }

    pub fn fault(&self, rule: impl Fn(BrickId, &BrickRequest) -> Option<Fault> + Send + Sync + 'static) {
        *self.fault.lock().unwrap() = Some(Arc::new(rule));
    }

    pub fn heal(&self) {
        *self.fault.lock().unwrap() = None;
    }

    /// A brick loses what it had not committed and comes back with a new life.
    pub fn restart(&self, brick: BrickId) {
        self.restart_together(&[brick]);
    }

    pub fn restart_all(&self) {
        self.restart_together(&[0, 1, 2].map(BrickId));
    }

    fn restart_together(&self, these: &[BrickId]) {
        self.restarts.fetch_add(1, Ordering::SeqCst);
        let mut boots = Vec::new();
        for (id, brick) in self.bricks.lock().unwrap().iter_mut().filter(|(id, _)| these.contains(id)) {
            brick.boot += 1;
            brick.memory = brick.durable.clone();
            boots.push((*id, BootId(brick.boot)));
        }
        self.map.send_modify(|map| {
            map.epoch.0 += 1;
            for (brick, boot) in boots {
                map.bricks.get_mut(&brick).unwrap().boot = boot;
                for chain in map.chains.values_mut().filter(|chain| chain.state_of(brick).is_some()) {
                    chain.epoch.0 += 1;
                }
            }
        });
    }

    /// From now on nothing becomes durable, and nobody finds out by a commit what is lost.
    pub fn refuse_commits(&self) {
        self.fault(|_, request| {
            matches!(request, BrickRequest::Commit).then_some(Fault::Refuse(Status::Busy))
        });
    }

    pub fn set_state(&self, brick: BrickId, state: ReplicaState) {
        self.map.send_modify(|map| {
            map.epoch.0 += 1;
            let epoch = map.epoch.0;
            for chain in map.chains.values_mut() {
                if let Some(member) = chain.members.iter_mut().find(|m| m.brick == brick) {
                    member.state = state;
                    chain.epoch = ChainEpoch(epoch);
                    chain.members.sort_by_key(|m| m.state != ReplicaState::Serving);
                }
            }
        });
    }

    /// What is durable of a file on every member of its chains, or a panic if they differ.
    pub fn durable_file(&self, ino: Ino, layout: &wire::layout::FileLayout, size: u64) -> Vec<u8> {
        self.durable_alike(ino, layout, size)
            .unwrap_or_else(|chunk| panic!("members differ in chunk {chunk}"))
    }

    /// The same, or the first chunk in which they differ.
    pub fn durable_alike(
        &self,
        ino: Ino,
        layout: &wire::layout::FileLayout,
        size: u64,
    ) -> Result<Vec<u8>, u64> {
        let map = self.map.borrow().clone();
        let bricks = self.bricks.lock().unwrap();
        let mut out = vec![0; size as usize];
        for piece in layout.pieces(0, size, CHUNK_BYTES) {
            let chain = &map.chains[&layout.chain(&map, piece.index).unwrap()];
            let copies: Vec<Vec<u8>> = chain
                .serving()
                .map(|b| {
                    let mut data = vec![0; CHUNK_BYTES as usize];
                    if let Some(chunk) = bricks[&b].durable.get(&piece.key(ino)) {
                        data[..chunk.data.len()].copy_from_slice(&chunk.data);
                    }
                    data
                })
                .collect();
            if copies.windows(2).any(|w| w[0] != w[1]) {
                return Err(piece.index);
            }
            let at = piece.at as usize;
            out[at..at + piece.len as usize].copy_from_slice(&copies[0][..piece.len as usize]);
        }
        Ok(out)
    }

    pub fn trim(&self, ino: Ino, size: u64) {
        for brick in self.bricks.lock().unwrap().values_mut() {
            for chunks in [&mut brick.memory, &mut brick.durable] {
                chunks.retain(|key, chunk| {
                    if key.ino != ino {
                        return true;
                    }
                    let start = key.index * u64::from(CHUNK_BYTES);
                    if start >= size {
                        return false;
                    }
                    chunk.cut(((size - start).min(u64::from(CHUNK_BYTES)) as usize).min(chunk.data.len()));
                    true
                });
            }
        }
    }

    fn serve(&self, call: &BrickCall, payload: &Bytes) -> Result<(BrickReply, Bytes), Status> {
        let map = self.map.borrow().clone();
        let check = |chain: &wire::brick::ChainRef| {
            let known = &map.chains[&chain.id];
            if known.epoch != chain.epoch {
                return Err(Status::ChainChanged(known.epoch));
            }
            if known.state_of(call.brick) != Some(ReplicaState::Serving) {
                return Err(Status::WrongMember);
            }
            Ok(known.clone())
        };
        let mut bricks = self.bricks.lock().unwrap();
        let mine = bricks.get_mut(&call.brick).unwrap();
        match &call.request {
            BrickRequest::Read { chain, key, offset, len }
            | BrickRequest::ReadDamaged { chain, key, offset, len } => {
                check(chain)?;
                self.reads.fetch_add(1, Ordering::Relaxed);
                let absent = FakeChunk::default();
                let chunk = mine.memory.get(key).unwrap_or(&absent);
                let from = (*offset as usize).min(chunk.data.len());
                let to = ((offset + len) as usize).min(chunk.data.len());
                let blocks =
                    (from as u32 / BLOCK_BYTES..(to as u32).div_ceil(BLOCK_BYTES)).filter(|_| from < to);
                let corrupt = blocks.clone().filter(|block| chunk.corrupt.contains(block));
                let lost = Vec::from_iter(corrupt.map(|block| wire::brick::LostBlock { block, checksum: 0 }));
                let has_hole = map.group_of(chain.id).is_some()
                    && blocks.clone().any(|block| !chunk.blocks.contains(&block));
                let version = ChunkVersion(1);
                let reply = match call.request {
                    BrickRequest::ReadDamaged { .. } => BrickReply::Damaged { version, lost },
                    _ if has_hole || !lost.is_empty() => return Err(Status::Corrupt),
                    _ => BrickReply::Read { version },
                };
                Ok((reply, Bytes::copy_from_slice(&chunk.data[from..to])))
            }
            BrickRequest::Write { chain, key, change, writer, .. } => {
                let chain = check(chain)?;
                if self.fenced.lock().unwrap().contains(&writer.session) {
                    return Err(Status::SessionGone);
                }
                if chain.head() != Some(call.brick) || self.cancelled.lock().unwrap().contains(writer) {
                    return Err(Status::WrongMember);
                }
                let mut members = Vec::new();
                let mut delta = 0;
                for member in chain.serving() {
                    let brick = bricks.get_mut(&member).unwrap();
                    let blocks =
                        |brick: &FakeBrick| brick.memory.get(key).map_or(0, |c| c.blocks.len() as i64);
                    let before = blocks(brick);
                    brick.change((chain.id, *key), change, payload);
                    delta = (blocks(brick) - before) * i64::from(BLOCK_BYTES);
                    members.push((member, BootId(brick.boot)));
                }
                self.changes.fetch_add(1, Ordering::Relaxed);
                self.clones.fetch_add(matches!(change, WriteOp::Clone { .. }).into(), Ordering::Relaxed);
                let changed = BrickReply::Written {
                    version: ChunkVersion(1),
                    allocated_delta_bytes: delta,
                    replicas: members,
                };
                Ok((changed, Bytes::new()))
            }
            BrickRequest::ReadLayers(Added((chain, read))) => check(chain).map(|_| mine.read_layers(read)),
            BrickRequest::Cancel(Added(write)) => {
                check(&write.chain)?;
                self.cancelled.lock().unwrap().push(write.writer);
                Ok((BrickReply::Done, Bytes::new()))
            }
            BrickRequest::Commit => {
                self.commits.fetch_add(1, Ordering::Relaxed);
                mine.durable = mine.memory.clone();
                Ok((BrickReply::Committed { boot: BootId(mine.boot) }, Bytes::new()))
            }
            BrickRequest::Extents { chain, key } => {
                check(chain)?;
                let chunk = mine.memory.get(key).cloned().unwrap_or_default();
                let extents = chunk.extents();
                Ok((BrickReply::Extents { len: chunk.data.len() as u32, extents }, Bytes::new()))
            }
            BrickRequest::ListFile { chain, ino, from, max } => {
                check(chain)?;
                let first = ChunkKey { ino: *ino, index: *from };
                let last = ChunkKey { ino: *ino, index: u64::MAX };
                Ok(mine.list(chain.id, first..=last, *max))
            }
            // Short pages make a caller join several.
            BrickRequest::List { chain: Some(chain), after, max } => {
                let keys = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
                Ok(mine.list(*chain, keys, (*max).min(2 + call.brick.0 % 2)))
            }
            _ => Err(Status::Malformed),
        }
    }
}

pub struct BrickService(pub Arc<World>);

impl TypedHandler<BrickProtocol> for BrickService {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        call: BrickCall,
        payload: Bytes,
    ) -> BoxFuture<'static, (Result<BrickReply, Status>, Bytes)> {
        Box::pin(async move {
            let world = &self.0;
            let rule = world.fault.lock().unwrap().clone();
            let fault = rule.and_then(|rule| rule(call.brick, &call.request));
            let runs = match &call.request {
                BrickRequest::Write { key, change: WriteOp::Scatter(Added(scatter)), writer, .. } => {
                    scatter.offsets().map(|from| (*key, from, from + BLOCK_BYTES, *writer)).collect()
                }
                BrickRequest::Write { key, change, writer, .. } => {
                    let (from, len) = range_of(change, &payload);
                    vec![(*key, from, from + len, *writer)]
                }
                _ => Vec::new(),
            };
            let run_bytes = (payload.len() / runs.len().max(1)) as u64;
            for &run @ (key, from, to, writer) in &runs {
                let mut changing = world.changing.lock().unwrap();
                for met in changing.iter().filter(|(k, f, t, _)| *k == key && *f < to && from < *t) {
                    eprintln!("{run:?} meets {met:?}");
                    let is_excused = met.3 == writer && world.restarts.load(Ordering::SeqCst) > 0;
                    world.overlaps.fetch_add(usize::from(!is_excused), Ordering::Relaxed);
                }
                changing.push((key, from, to, writer));
                drop(changing);
                let now = world.changing_bytes.fetch_add(run_bytes, Ordering::SeqCst) + run_bytes;
                world.most_changing_bytes.fetch_max(now, Ordering::SeqCst);
            }
            if let Some(Fault::Slow(time)) = fault {
                tokio::time::sleep(time).await;
            }
            let answer = match fault {
                Some(Fault::Refuse(status)) => Err(status),
                _ => world.serve(&call, &payload),
            };
            for run in runs {
                let mut changing = world.changing.lock().unwrap();
                let at = changing.iter().position(|r| *r == run).unwrap();
                changing.swap_remove(at);
                world.changing_bytes.fetch_sub(run_bytes, Ordering::SeqCst);
            }
            if let Some(Fault::Mute) = fault {
                tokio::time::sleep(Duration::from_secs(3600)).await;
            }
            match answer {
                Ok((reply, payload)) => (Ok(reply), payload),
                Err(status) => (Err(status), Bytes::new()),
            }
        })
    }
}

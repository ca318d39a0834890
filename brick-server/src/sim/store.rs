//! An in-memory store. A crash loses some or all of its uncommitted writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use store::index::record::digest_of_mask;
use store::{
    ChunkStore, Cover, Header, Lookup, PIECE_BYTES, PathRewrite, PieceDigest, Prepared, Pressure, ReadBytes,
    Staged, StoreCounters, StoreError, TRUNCATION_STEP, Truncated, Usage, checksum,
};
use wire::brick::{Extent, LostBlock, Mask, Overlay, WriteOp, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES};
use wire::id::{ChainId, ChunkVersion, Ino};
use wire::version::Added;

use crate::sim::world::World;

const BLOCK: usize = BLOCK_BYTES as usize;

type Block = Arc<[u8; BLOCK]>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    pub header: Header,
    pub blocks: BTreeMap<u32, Block>,
    pub mask: BTreeSet<u32>,
}

impl Chunk {
    fn empty(header: Header) -> Chunk {
        Chunk { header, blocks: BTreeMap::new(), mask: BTreeSet::new() }
    }

    fn cover(&self, block: u32) -> Cover {
        match (self.blocks.contains_key(&block), self.mask.contains(&block)) {
            (true, _) => Cover::Data,
            (false, true) => Cover::Hole,
            (false, false) => Cover::Clear,
        }
    }

    fn mask(&self) -> Mask {
        self.mask.iter().copied().collect()
    }

    /// Updates the header's count of blocks and its digest.
    fn summed(mut self) -> Chunk {
        self.header.blocks = self.blocks.len() as u32;
        self.header.digest = digest(&self.blocks).wrapping_add(digest_of_mask(&self.mask()));
        self
    }
}

/// The content of a disk.
pub type Disk = BTreeMap<ChunkKey, Chunk>;

#[derive(Debug, Default)]
struct State {
    committed: Disk,
    live: Disk,
    /// The writes published since the last commit, in order.
    log: Vec<(ChunkKey, Option<Chunk>)>,
    failure: Option<String>,
    full: bool,
    stuffed: bool,
}

/// The store of one incarnation of a brick.
#[derive(Debug)]
pub struct SimStore {
    state: Mutex<State>,
}

/// The new content of some blocks. `None` is a hole.
type Changes = Vec<(u32, Option<Block>)>;

struct Edit {
    key: ChunkKey,
    base: ChunkVersion,
    end: u32,
    blocks: Changes,
    /// The blocks that join the mask.
    masked: Vec<u32>,
}

/// The blocks of a chunk after an overlay, and the offset up to which the chunk then reaches.
fn overlaid(old: Option<&Chunk>, overlay: Overlay, payload: &[u8]) -> Option<(Changes, u32)> {
    let (parts, blocks) = (overlay.split(payload)?, overlay.blocks());
    let start = blocks.start * BLOCK_BYTES;
    let mut bytes =
        old.map_or(vec![0; blocks.len() * BLOCK], |old| bytes_of(old, start, blocks.end * BLOCK_BYTES));
    let is_clear = |block| old.is_none_or(|old| old.cover(block) == Cover::Clear);
    let before = if is_clear(blocks.start) { parts.before } else { &[] };
    let after = if is_clear(blocks.end - 1) { parts.after } else { &[] };
    let range = (overlay.offset - start) as usize..(overlay.end() - start) as usize;
    bytes[..before.len()].copy_from_slice(before);
    bytes[range.end..][..after.len()].copy_from_slice(after);
    bytes[range.clone()].fill(0);
    bytes[range.start..][..parts.data.len()].copy_from_slice(parts.data);
    let block = |bytes: &[u8; BLOCK]| (!overlay.is_hole || *bytes != [0; BLOCK]).then(|| Arc::new(*bytes));
    Some((blocks.zip(bytes.as_chunks().0.iter().map(block)).collect(), overlay.end() + after.len() as u32))
}

type Parts = BTreeMap<u32, Block>;

fn digest_of(block: u32, bytes: &[u8; BLOCK]) -> u64 {
    if bytes.iter().all(|b| *b == 0) {
        return 0;
    }
    let mut x = (u64::from(block) << 32 | u64::from(checksum::of(bytes))).wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x ^ (x >> 31)
}

fn digest(blocks: &BTreeMap<u32, Block>) -> u64 {
    blocks.iter().fold(0, |sum: u64, (block, bytes)| sum.wrapping_add(digest_of(*block, bytes)))
}

impl State {
    fn check(&self) -> Result<(), StoreError> {
        self.failure.as_ref().map_or(Ok(()), |why| Err(StoreError::Failed(why.clone())))
    }

    fn put(&mut self, key: ChunkKey, chunk: Option<Chunk>) {
        match &chunk {
            Some(chunk) => self.live.insert(key, chunk.clone()),
            None => self.live.remove(&key),
        };
        self.log.push((key, chunk));
    }
}

impl SimStore {
    /// Opens a disk for a new incarnation.
    pub fn open(disk: Disk) -> SimStore {
        SimStore { state: Mutex::new(State { live: disk.clone(), committed: disk, ..State::default() }) }
    }

    /// Simulates a power failure. Committed writes survive, and so does a random prefix of the others.
    pub fn crash(&self, world: &World) -> Disk {
        let mut state = self.state.lock();
        state.failure = Some("crashed".to_owned());
        let log = std::mem::take(&mut state.log);
        let kept = match world.dice.below(3) {
            0 => world.dice.below(log.len() as u64 + 1) as usize,
            _ => 0,
        };
        let mut disk = std::mem::take(&mut state.committed);
        for (key, chunk) in log.into_iter().take(kept) {
            match chunk {
                Some(chunk) => disk.insert(key, chunk),
                None => disk.remove(&key),
            };
        }
        disk
    }

    pub fn set_full(&self, full: bool) {
        let mut state = self.state.lock();
        (state.full, state.stuffed) = (full, false);
    }

    /// Fills the disk completely, so that commits fail too.
    pub fn stuff(&self) {
        let mut state = self.state.lock();
        (state.full, state.stuffed) = (true, true);
    }

    pub fn contents(&self) -> Disk {
        self.state.lock().live.clone()
    }
}

fn bytes_of(chunk: &Chunk, offset: u32, end: u32) -> Vec<u8> {
    let mut out = vec![0; (end - offset) as usize];
    let first = offset / BLOCK_BYTES;
    for (block, bytes) in chunk.blocks.range(first..=(end - 1) / BLOCK_BYTES) {
        let start = block * BLOCK_BYTES;
        let (from, to) = (offset.max(start), end.min(start + BLOCK_BYTES));
        out[(from - offset) as usize..(to - offset) as usize]
            .copy_from_slice(&bytes[(from - start) as usize..(to - start) as usize]);
    }
    out
}

impl ChunkStore for SimStore {
    fn chunk(&self, key: ChunkKey) -> Result<Option<Header>, StoreError> {
        let state = self.state.lock();
        state.check()?;
        Ok(state.live.get(&key).map(|chunk| chunk.header))
    }

    fn read(&self, key: ChunkKey, offset: u32, len: u32) -> Result<ReadBytes, StoreError> {
        let state = self.state.lock();
        state.check()?;
        let Some(chunk) = state.live.get(&key) else {
            return Ok(ReadBytes { version: ChunkVersion(0), data: Bytes::new() });
        };
        let end = offset.saturating_add(len).min(chunk.header.len);
        let data = if offset < end { bytes_of(chunk, offset, end) } else { Vec::new() };
        Ok(ReadBytes { version: chunk.header.version, data: data.into() })
    }

    fn read_lossy(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<(ReadBytes, Vec<LostBlock>), StoreError> {
        // This disk never corrupts a block.
        self.read(key, offset, len).map(|found| (found, Vec::new()))
    }

    fn prepare(
        &self,
        key: ChunkKey,
        base: ChunkVersion,
        change: WriteOp,
        data: &Bytes,
    ) -> Result<Prepared, StoreError> {
        let state = self.state.lock();
        state.check()?;
        let old = state.live.get(&key);
        let version = old.map_or(ChunkVersion(0), |chunk| chunk.header.version);
        if version != base {
            return Err(StoreError::Version(version));
        }
        let offset = match change {
            WriteOp::Write { offset } => offset,
            // The caller keeps the source locked until it publishes.
            WriteOp::Clone { from, offset, len } => {
                let source = state.live.get(&from);
                let end =
                    source.map(|c| c.header.len.min(offset + len)).filter(|end| *end > offset).unwrap_or(0);
                let share = |block| (block, source.and_then(|c| c.blocks.get(&block).cloned()));
                let blocks = (offset / BLOCK_BYTES..(offset + len) / BLOCK_BYTES).map(share).collect();
                return Ok(Prepared::new(Edit { key, base, end, blocks, masked: Vec::new() }));
            }
            WriteOp::Merge(Added(merge)) => {
                let Some(source) = state.live.get(&merge.from) else {
                    return Ok(Prepared::new(Edit {
                        key,
                        base,
                        end: 0,
                        blocks: Vec::new(),
                        masked: Vec::new(),
                    }));
                };
                let covered = source.mask.iter().chain(source.blocks.keys());
                let blocks = covered.map(|block| (*block, source.blocks.get(block).cloned())).collect();
                let masked = source.mask.iter().copied().filter(|_| merge.takes_mask).collect();
                return Ok(Prepared::new(Edit { key, base, end: source.header.len, blocks, masked }));
            }
            WriteOp::Overlay(_) | WriteOp::Scatter(_) if state.full => return Err(StoreError::NoSpace),
            WriteOp::Scatter(Added(scatter)) => {
                let numbers = scatter.offsets().map(|offset| offset / BLOCK_BYTES);
                let blocks =
                    numbers.zip(data.as_chunks().0.iter().map(|bytes| Some(Arc::new(*bytes)))).collect();
                let end = scatter.span().end;
                return Ok(Prepared::new(Edit { key, base, end, blocks, masked: Vec::new() }));
            }
            WriteOp::Overlay(Added(overlay)) => {
                let (blocks, end) = overlaid(old, overlay, data).ok_or(StoreError::Range)?;
                return Ok(Prepared::new(Edit {
                    key,
                    base,
                    end,
                    blocks,
                    masked: overlay.blocks().collect(),
                }));
            }
            // Only whole blocks are punched.
            WriteOp::Punch { offset, len } => {
                let blocks = (offset / BLOCK_BYTES..(offset + len) / BLOCK_BYTES).map(|block| (block, None));
                return Ok(Prepared::new(Edit {
                    key,
                    base,
                    end: 0,
                    blocks: blocks.collect(),
                    masked: Vec::new(),
                }));
            }
        };
        if state.full {
            return Err(StoreError::NoSpace);
        }
        let end = offset + data.len() as u32;
        let mut blocks = Vec::new();
        for block in offset / BLOCK_BYTES..=(end - 1) / BLOCK_BYTES {
            let start = block * BLOCK_BYTES;
            let mut bytes = old.and_then(|chunk| chunk.blocks.get(&block)).map_or([0; BLOCK], |b| **b);
            let (from, to) = (offset.max(start), end.min(start + BLOCK_BYTES));
            bytes[(from - start) as usize..(to - start) as usize]
                .copy_from_slice(&data[(from - offset) as usize..(to - offset) as usize]);
            blocks.push((block, Some(Arc::new(bytes))));
        }
        Ok(Prepared::new(Edit { key, base, end, blocks, masked: Vec::new() }))
    }

    fn publish(
        &self,
        prepared: Prepared,
        chain: ChainId,
        writer: Option<WriterId>,
        to: ChunkVersion,
    ) -> Result<Header, StoreError> {
        let mut state = self.state.lock();
        state.check()?;
        let Edit { key, base, end, blocks, masked } = prepared.open()?;
        let found = state.live.get(&key).cloned();
        let version = found.as_ref().map_or(ChunkVersion(0), |chunk| chunk.header.version);
        if version != base {
            return Err(StoreError::Version(version));
        }
        if to <= base {
            return Err(StoreError::Range);
        }
        let empty = Header { chain, version, len: 0, blocks: 0, digest: 0, delta_blocks: 0, writer };
        let mut chunk = found.unwrap_or(Chunk::empty(empty));
        chunk.mask.extend(masked);
        for (block, bytes) in blocks {
            match bytes {
                Some(bytes) => chunk.blocks.insert(block, bytes),
                None => chunk.blocks.remove(&block),
            };
        }
        let header = &mut chunk.header;
        header.chain = chain;
        header.version = to;
        header.len = header.len.max(end);
        header.writer = writer;
        header.delta_blocks = chunk.blocks.len() as i32 - header.blocks as i32;
        let chunk = chunk.summed();
        let header = chunk.header;
        state.put(key, Some(chunk));
        Ok(header)
    }

    fn stage(&self, staged: &mut Staged, offset: u32, data: &Bytes) -> Result<(), StoreError> {
        let state = self.state.lock();
        state.check()?;
        if state.full {
            return Err(StoreError::NoSpace);
        }
        if data.is_empty() {
            return Ok(());
        }
        let mut parts: Parts = staged.take()?;
        let next = parts.last_key_value().map_or(0, |(block, _)| (block + 1) * BLOCK_BYTES);
        if !offset.is_multiple_of(BLOCK_BYTES) || offset < next {
            return Err(StoreError::Range);
        }
        for (at, piece) in (offset / BLOCK_BYTES..).zip(data.chunks(BLOCK)) {
            let mut bytes = [0; BLOCK];
            bytes[..piece.len()].copy_from_slice(piece);
            parts.insert(at, Arc::new(bytes));
        }
        staged.put(digest(&parts), parts);
        Ok(())
    }

    fn stage_existing(&self, staged: &mut Staged, part: Extent) -> Result<(), StoreError> {
        let mut bytes = self.read(staged.key(), part.offset, part.len)?.data.to_vec();
        bytes.resize(part.len as usize, 0);
        self.stage(staged, part.offset, &bytes.into())
    }

    fn stage_lost(&self, _: &mut Staged, _: LostBlock) -> Result<(), StoreError> {
        Err(StoreError::Range)
    }

    fn switch(
        &self,
        key: ChunkKey,
        chain: ChainId,
        version: ChunkVersion,
        len: u32,
        mut staged: Staged,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.check()?;
        let blocks: Parts = staged.take()?;
        if len > MAX_CHUNK_BYTES || version.0 == 0 {
            return Err(StoreError::Range);
        }
        let header = Header { chain, version, len, blocks: 0, digest: 0, delta_blocks: 0, writer: None };
        let mask = (0..len.div_ceil(BLOCK_BYTES)).filter(|block| staged.mask().contains(*block)).collect();
        state.put(key, Some(Chunk { header, blocks, mask }.summed()));
        Ok(())
    }

    fn set_version(&self, key: ChunkKey, chain: ChainId, version: ChunkVersion) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.check()?;
        let empty = Header { chain, version, len: 0, blocks: 0, digest: 0, delta_blocks: 0, writer: None };
        let mut chunk = state.live.get(&key).cloned().unwrap_or(Chunk::empty(empty));
        chunk.header.version = version;
        chunk.header.chain = chain;
        state.put(key, Some(chunk));
        Ok(())
    }

    fn remove(&self, key: ChunkKey, up_to: ChunkVersion) -> Result<Option<Truncated>, StoreError> {
        let mut state = self.state.lock();
        state.check()?;
        let Some(before) = state.live.get(&key).map(|c| c.header).filter(|h| h.version <= up_to) else {
            return Ok(None);
        };
        state.put(key, None);
        Ok(Some(Truncated { before, freed_blocks: before.blocks }))
    }

    fn truncate(&self, key: ChunkKey, len: u32) -> Result<Option<Truncated>, StoreError> {
        let mut state = self.state.lock();
        state.check()?;
        let Some(Chunk { header: before, mut blocks, mut mask }) =
            state.live.get(&key).filter(|chunk| chunk.header.len > len).cloned()
        else {
            return Ok(None);
        };
        let freed_blocks = blocks.split_off(&len.div_ceil(BLOCK_BYTES)).len() as u32;
        mask.retain(|block| *block < len.div_ceil(BLOCK_BYTES));
        if let Some(last) = blocks.get_mut(&(len / BLOCK_BYTES)) {
            Arc::make_mut(last)[len as usize % BLOCK..].fill(0);
        }
        let version = ChunkVersion(before.version.0 + TRUNCATION_STEP);
        let header = Header { version, len, delta_blocks: 0, ..before };
        state.put(key, Some(Chunk { header, blocks, mask }.summed()));
        Ok(Some(Truncated { before, freed_blocks }))
    }

    fn truncate_corrupt(
        &self,
        key: ChunkKey,
        len: u32,
        _: Option<&[u8]>,
    ) -> Result<Option<Truncated>, StoreError> {
        self.truncate(key, len)
    }

    fn repair(&self, _: ChunkKey, _: ChunkVersion, _: u32, _: &[u8]) -> Result<bool, StoreError> {
        Ok(false)
    }

    fn list(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<(Vec<(ChunkKey, Header)>, bool), StoreError> {
        use std::ops::Bound::{Excluded, Unbounded};
        let state = self.state.lock();
        state.check()?;
        let from = after.map_or(Unbounded, Excluded);
        let mut found: Vec<_> = state
            .live
            .range((from, Unbounded))
            .filter(|(_, c)| chain.is_none_or(|chain| c.header.chain == chain))
            .map(|(key, c)| (*key, c.header))
            .take(max + 1)
            .collect();
        let end = found.len() <= max;
        found.truncate(max);
        Ok((found, end))
    }

    fn extents(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<Extent>), StoreError> {
        let state = self.state.lock();
        state.check()?;
        let Some(chunk) = state.live.get(&key) else { return Ok((None, Vec::new())) };
        let mut extents: Vec<Extent> = Vec::new();
        for offset in
            chunk.blocks.keys().map(|block| block * BLOCK_BYTES).filter(|offset| *offset < chunk.header.len)
        {
            let len = BLOCK_BYTES.min(chunk.header.len - offset);
            match extents.last_mut() {
                Some(last) if last.end() == offset => last.len += len,
                _ => extents.push(Extent { offset, len }),
            }
        }
        Ok((Some(chunk.header), extents))
    }

    fn mask(&self, key: ChunkKey) -> Result<Mask, StoreError> {
        let state = self.state.lock();
        state.check()?;
        Ok(state.live.get(&key).map(Chunk::mask).unwrap_or_default())
    }

    /// A clone is a copy here.
    fn shared_blocks(&self, _: ChunkKey) -> Result<Vec<u32>, StoreError> {
        self.state.lock().check()?;
        Ok(Vec::new())
    }

    fn cover(
        &self,
        key: ChunkKey,
        blocks: Range<u32>,
        how: Lookup,
    ) -> Result<Option<Vec<Cover>>, StoreError> {
        let state = self.state.lock();
        state.check()?;
        let of = |chunk: &Chunk| blocks.map(|block| chunk.cover(block)).collect();
        // Every lookup takes the disk's time, so that other requests come in between.
        Ok((how == Lookup::Blocking).then(|| state.live.get(&key).map(of).unwrap_or_default()))
    }

    fn pieces(&self, key: ChunkKey) -> Result<(Option<Header>, Vec<PieceDigest>), StoreError> {
        let state = self.state.lock();
        state.check()?;
        let Some(chunk) = state.live.get(&key) else { return Ok((None, Vec::new())) };
        let len = chunk.header.len;
        let digest = |start: u32| {
            let held = chunk.blocks.range(start / BLOCK_BYTES..(start + PIECE_BYTES) / BLOCK_BYTES);
            if held.clone().next().is_none() {
                return PieceDigest::zeros();
            }
            PieceDigest::of(&bytes_of(chunk, start, len.min(start + PIECE_BYTES)))
        };
        let starts = (0..len).step_by(PIECE_BYTES as usize);
        Ok((Some(chunk.header), starts.map(digest).collect()))
    }

    fn record_paths(&self, _: &[(Ino, Bytes)]) -> Result<(), StoreError> {
        Ok(())
    }

    fn new_inodes(&self, _: usize) -> Vec<Ino> {
        Vec::new()
    }

    fn rewrite_paths(&self, _: PathRewrite<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    fn records(&self) -> u64 {
        0
    }

    fn counters(&self) -> StoreCounters {
        StoreCounters::default()
    }

    fn verify(&self, _: ChunkKey) -> Result<([u8; 32], u32), StoreError> {
        Ok(([0; 32], 0))
    }

    fn commit(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.check()?;
        if state.stuffed {
            return Err(StoreError::NoSpace);
        }
        let log = std::mem::take(&mut state.log);
        for (key, chunk) in log {
            match chunk {
                Some(chunk) => state.committed.insert(key, chunk),
                None => state.committed.remove(&key),
            };
        }
        Ok(())
    }

    fn pressure(&self) -> Pressure {
        if self.state.lock().log.is_empty() { Pressure::Clean } else { Pressure::Some }
    }

    fn usage(&self) -> Usage {
        Usage { free_bytes: 1 << 40, chunks: self.state.lock().live.len() as u64, ..Usage::default() }
    }

    fn has_space(&self, _: u64) -> bool {
        !self.state.lock().full
    }

    fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    fn fail(&self, why: String) {
        self.state.lock().failure.get_or_insert(why);
    }
}

//! The real store over a faulty disk, against a plain model.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod behaviour;
mod cache;
mod clones;
mod copies;
mod crash;
mod damage;
mod full;
mod journal;
mod layers;
mod medium;
mod model;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use wire::brick::{Extent, Scatter, WriteOp, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::fuzz::Random;
use wire::id::{CallSeq, ChainId, ChunkVersion, Ino, SessionId};
use wire::version::Added;

use crate::disk::BLOCK;
use crate::disk::faulty::{FaultyDisk, sealed_blocks};
use crate::index::IndexError;
use crate::index::memory::MemIndex;
use crate::index::record::{GROUP_BLOCKS, Group, Slot};
use crate::{
    ChunkStore, Engine, Header, Io, Limits, PIECE_BYTES, PieceDigest, Staged, StoreError, TRUNCATION_STEP,
};
use medium::Machine;

type TestStore = Engine<FaultyDisk, MemIndex>;

const CHAIN: ChainId = ChainId(3);
const SEGMENT: u64 = 1 << 20;
const LIMITS: Limits = Limits {
    min_free_percent: 0,
    grow_bytes: 1 << 20,
    overlay_entries: 1 << 20,
    overlay_bytes: 1 << 40,
    small_bytes: 64 << 10,
    unstable_deferred_bytes: 1 << 40,
    journal_data_bytes: 64 << 10,
    deferred_bytes: 128 << 10,
    write_buffer_bytes: 4 << 10,
    read_cache_bytes: 512 << 10,
    io: Io::Auto,
};

fn try_open(machine: &Machine, limits: Limits) -> Result<TestStore, StoreError> {
    Engine::open(machine.medium(), limits, Arc::new(AtomicU64::new(1)))
}

fn open(machine: &Machine) -> TestStore {
    try_open(machine, LIMITS).unwrap()
}

fn machine() -> Machine {
    Machine::new(1 << 30, SEGMENT)
}

fn key(n: u64) -> ChunkKey {
    ChunkKey { ino: Ino(n / 3), index: n % 3 }
}

fn writer(n: u64) -> WriterId {
    WriterId { session: SessionId(1), seq: CallSeq(n) }
}

fn apply(store: &TestStore, key: ChunkKey, change: WriteOp, data: &[u8]) -> Result<Header, StoreError> {
    let base = store.chunk(key)?.map_or(ChunkVersion(0), |h| h.version);
    let prepared = store.prepare(key, base, change, &Bytes::copy_from_slice(data))?;
    store.publish(prepared, CHAIN, Some(writer(base.0)), ChunkVersion(base.0 + 1))
}

fn write(store: &TestStore, key: ChunkKey, offset: u32, data: &[u8]) -> Result<Header, StoreError> {
    apply(store, key, WriteOp::Write { offset }, data)
}

/// The whole content of a chunk.
fn content(store: &TestStore, key: ChunkKey) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
    let Some(header) = store.chunk(key)? else { return Ok(None) };
    let read = store.read(key, 0, header.len)?;
    assert!(store.read_cached(key, 0, header.len)? == read, "the cache has other bytes of {key}");
    assert_eq!(read.version, header.version);
    assert_eq!(read.data.len(), header.len as usize);
    Ok(Some((header.version.0, read.data.to_vec())))
}

/// The expected version and bytes of each chunk.
type Model = BTreeMap<ChunkKey, (u64, Vec<u8>)>;

/// One random step on both store and model.
fn step(store: &TestStore, model: &mut Model, random: &mut Random, size: u64) -> Result<(), StoreError> {
    let key = key(random.below(6));
    let old = model.get(&key).cloned();
    // The step finds blocks of its chunk in the read cache.
    if let Some((_, bytes)) = &old
        && let Ok(found) = store.read_cached(key, 0, 8 * BLOCK_BYTES)
    {
        assert!(found.data == bytes[..bytes.len().min(8 * BLOCK)], "the cache has old bytes of {key}");
    }
    let version = old.as_ref().map_or(0, |(v, _)| *v);
    let mut bytes = old.map_or_else(Vec::new, |(_, b)| b);
    match random.below(11) {
        5 => {
            let mut scatter = Scatter::default();
            for _ in 0..=random.below(8) {
                let gap = random.below(1 + size / BLOCK as u64 / 8) as u32;
                scatter = scatter.with(scatter.span().end + gap * BLOCK_BYTES, BLOCK_BYTES).unwrap();
            }
            let data = sealed_blocks(random, scatter.offsets().count() * BLOCK);
            apply(store, key, WriteOp::Scatter(Added(scatter)), &data)?;
            bytes.resize(bytes.len().max(scatter.span().end as usize), 0);
            for (offset, block) in scatter.split(&data).unwrap() {
                bytes[offset as usize..][..BLOCK].copy_from_slice(block);
            }
            model.insert(key, (version + 1, bytes));
        }
        0..=4 => {
            let mut offset = random.below(size);
            let mut len = 1 + random.below(size / 2);
            if random.one_in(2) {
                offset = offset / BLOCK as u64 * BLOCK as u64;
            }
            if random.one_in(2) {
                len = len.next_multiple_of(BLOCK as u64);
            }
            let data = sealed_blocks(random, len as usize);
            let end = (offset + len) as usize;
            write(store, key, offset as u32, &data)?;
            bytes.resize(bytes.len().max(end), 0);
            bytes[offset as usize..end].copy_from_slice(&data);
            model.insert(key, (version + 1, bytes));
        }
        6 | 7 => {
            let (offset, len) = (random.below(size) as usize, random.below(size) as usize);
            if version == 0 {
                return Ok(());
            }
            apply(store, key, WriteOp::Punch { offset: offset as u32, len: len as u32 }, &[])?;
            let len_now = bytes.len();
            bytes[offset.min(len_now)..(offset + len).min(len_now)].fill(0);
            model.insert(key, (version + 1, bytes));
        }
        8 => {
            let len = random.below(size) as usize;
            let done = store.truncate(key, len as u32)?;
            assert_eq!(done.is_some(), bytes.len() > len);
            if done.is_some() {
                bytes.truncate(len);
                model.insert(key, (version + TRUNCATION_STEP, bytes));
            }
        }
        9 => {
            let from = self::key(random.below(6));
            if from == key {
                return Ok(());
            }
            let source = model.get(&from).map_or_else(Vec::new, |(_, source)| source.clone());
            let blocks = size / BLOCK as u64 + 1;
            let (first, count) = if random.one_in(2) {
                (0, 2 * blocks)
            } else {
                (random.below(blocks), 1 + random.below(blocks))
            };
            let (offset, len) = (first as usize * BLOCK, count as usize * BLOCK);
            apply(store, key, WriteOp::Clone { from, offset: offset as u32, len: len as u32 }, &[])?;
            if source.len() > offset {
                bytes.resize(bytes.len().max(source.len().min(offset + len)), 0);
            }
            for (at, byte) in bytes.iter_mut().enumerate().skip(offset).take(len) {
                *byte = source.get(at).copied().unwrap_or(0);
            }
            model.insert(key, (version + 1, bytes));
        }
        _ if random.one_in(2) => {
            let done = store.remove(key, ChunkVersion(version))?;
            assert_eq!(done.is_some(), version > 0);
            model.remove(&key);
        }
        _ => {
            let len = 1 + random.below(size);
            bytes.resize(len as usize, 0);
            let (mut staged, part_bytes) =
                (Staged::of(key), (1 + random.below(size) as usize / BLOCK / 2) * BLOCK);
            for (offset, part) in (0..).step_by(part_bytes).zip(bytes.chunks_mut(part_bytes)) {
                match random.below(5) {
                    0 => part.fill(0),
                    1 | 2 => store.stage_existing(&mut staged, Extent { offset, len: part.len() as u32 })?,
                    _ => {
                        part.copy_from_slice(&sealed_blocks(random, part.len()));
                        store.stage(&mut staged, offset, &Bytes::copy_from_slice(part))?;
                    }
                }
            }
            let digest = staged.digest();
            store.switch(key, CHAIN, ChunkVersion(version + 2), len as u32, staged)?;
            model.insert(key, (version + 2, bytes));
            assert_eq!(store.chunk(key)?.map(|header| header.digest), Some(digest));
        }
    }
    Ok(())
}

/// Asserts that the store matches the model.
fn compare(store: &TestStore, model: &Model) {
    for n in 0..6 {
        let key = key(n);
        let found = content(store, key).unwrap();
        assert!(
            found.as_ref() == model.get(&key),
            "chunk {key}: versions {:?} and {:?}",
            found.map(|f| f.0),
            model.get(&key).map(|m| m.0)
        );
    }
    let (listed, end) = store.list(None, None, 100).unwrap();
    assert!(end);
    assert_eq!(
        listed.iter().map(|(k, h)| (*k, h.version.0)).collect::<Vec<_>>(),
        model.iter().map(|(k, (v, _))| (*k, *v)).collect::<Vec<_>>()
    );
    assert_eq!(store.usage().chunks, model.len() as u64);
    for (key, (_, bytes)) in model {
        let (hash, corrupt) = store.verify(*key).unwrap();
        assert_eq!((hash, corrupt), (*blake3::hash(bytes).as_bytes(), 0));
        let (header, pieces) = store.pieces(*key).unwrap();
        assert_eq!(header.map(|h| h.len as usize), Some(bytes.len()));
        let digests: Vec<_> = bytes.chunks(PIECE_BYTES as usize).map(PieceDigest::of).collect();
        assert!(pieces == digests, "digests of the pieces of {key}");
        let (header, extents) = store.extents(*key).unwrap();
        let header = header.unwrap();
        assert_eq!(
            extents.iter().map(|e| e.len.next_multiple_of(BLOCK_BYTES)).sum::<u32>(),
            header.blocks * BLOCK_BYTES
        );
        let mut at = 0;
        for Extent { offset, len } in extents {
            assert!(bytes[at as usize..offset as usize].iter().all(|b| *b == 0), "data in a hole");
            at = offset + len;
        }
        assert!(bytes[at as usize..].iter().all(|b| *b == 0), "data in the last hole");
    }
}

/// Each block of each chunk, as committed.
fn slots(store: &TestStore) -> BTreeMap<(ChunkKey, u32), Slot> {
    let mut out = BTreeMap::new();
    let see = &mut |key, number: u32, group: &Group| {
        let blocks = (number * GROUP_BLOCKS..).zip(group.slots);
        out.extend(blocks.filter_map(|(block, slot)| Some(((key, block), slot?))));
    };
    store.index.each_group(see).unwrap();
    out
}

/// The positions of the committed blocks. A shared block appears once for each owner.
fn positions(store: &TestStore) -> Vec<u64> {
    slots(store).into_values().map(|slot| slot.position).collect()
}

/// The error of an index on a full disk.
fn no_space() -> IndexError {
    IndexError::NoSpace("full".to_owned())
}

/// After a commit every block in use belongs to a chunk, and every chunk's blocks are in use.
fn nothing_leaks(store: &TestStore) {
    let positions = positions(store);
    assert_eq!(
        store.taken_blocks(),
        positions.iter().collect::<std::collections::BTreeSet<_>>().len() as u64,
        "blocks leaked"
    );
    let blocks: u64 = store.list(None, None, 1000).unwrap().0.iter().map(|(_, h)| u64::from(h.blocks)).sum();
    assert_eq!(blocks, positions.len() as u64);
    assert!(store.cache.positions().iter().all(|at| positions.contains(at)), "a free block is cached");
}

/// The seeds to run: the first `normally`. `BRICKYARD_CRASH_RUNS` overrides the count, and
/// `BRICKYARD_SEED` selects one seed.
fn seeds(normally: u64) -> std::ops::Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("BRICKYARD_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("BRICKYARD_CRASH_RUNS").unwrap_or(normally),
    }
}

/// Whether the environment selects the seeds. They need not cover every case then.
fn is_chosen() -> bool {
    std::env::var("BRICKYARD_SEED").is_ok() || std::env::var("BRICKYARD_CRASH_RUNS").is_ok()
}

/// Prints the seed when a test fails.
struct SeedGuard(u64);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with BRICKYARD_SEED={}", self.0);
        }
    }
}

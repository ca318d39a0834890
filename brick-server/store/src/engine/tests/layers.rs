//! Overlays, masks and merges.

use std::collections::BTreeSet;

use wire::brick::{Mask, Merge, Overlay};
use wire::version::Added;

use super::*;
use crate::{Cover, Lookup};

/// Three groups, of which the last one is partial.
const BLOCKS: u32 = 40;

/// The expected state of a chunk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Layer {
    bytes: Vec<u8>,
    mask: BTreeSet<u32>,
}

fn overlay(store: &TestStore, key: ChunkKey, overlay: Overlay, payload: &[u8]) -> Header {
    apply(store, key, WriteOp::Overlay(Added(overlay)), payload).unwrap()
}

fn merge(store: &TestStore, from: ChunkKey, to: ChunkKey, takes_mask: bool) -> Header {
    apply(store, to, WriteOp::Merge(Added(Merge { from, takes_mask })), &[]).unwrap()
}

fn layer(store: &TestStore, key: ChunkKey) -> Layer {
    let mask = store.mask(key).unwrap();
    let bytes = content(store, key).unwrap().unwrap_or_default().1;
    assert!(mask.fits(bytes.len() as u32));
    Layer { bytes, mask: (0..BLOCKS).filter(|block| mask.contains(*block)).collect() }
}

fn random_offset(random: &mut Random) -> u32 {
    let offset = random.below((BLOCKS * BLOCK_BYTES).into()) as u32;
    if random.one_in(3) { offset / BLOCK_BYTES * BLOCK_BYTES } else { offset }
}

fn random_overlay(store: &TestStore, key: ChunkKey, layer: &mut Layer, random: &mut Random) {
    let offset = random_offset(random);
    let end = if random.one_in(2) { offset + 1 + random.below(5000) as u32 } else { random_offset(random) };
    let len = end.clamp(offset + 1, BLOCKS * BLOCK_BYTES) - offset;
    let change = Overlay { offset, len, is_hole: random.one_in(3) };
    let (blocks, range) = (change.blocks(), offset as usize..change.end() as usize);
    let left = (range.end.next_multiple_of(BLOCK) - range.end) as u64;
    let lens =
        [range.start % BLOCK, if change.is_hole { 0 } else { range.len() }, random.below(left + 1) as usize];
    let [before, data, after] =
        lens.map(|len| if random.one_in(4) { vec![0; len] } else { random.bytes(len) });
    overlay(store, key, change, &[&before[..], &data[..], &after[..]].concat());

    let used = |bytes: &[u8], block| if layer.mask.contains(&block) { Vec::new() } else { bytes.to_vec() };
    let (before, after) = (used(&before, blocks.start), used(&after, blocks.end - 1));
    layer.bytes.resize(layer.bytes.len().max(range.end + after.len()), 0);
    layer.bytes[range.start - before.len()..range.start].copy_from_slice(&before);
    layer.bytes[range.clone()].fill(0);
    layer.bytes[range.start..][..data.len()].copy_from_slice(&data);
    layer.bytes[range.end..][..after.len()].copy_from_slice(&after);
    layer.mask.extend(blocks);
}

/// Replaces a chunk with a copy of another, as a resync does. The digests must agree.
fn copy(store: &TestStore, from: ChunkKey, to: ChunkKey) {
    let (Some(header), extents) = store.extents(from).unwrap() else { return };
    let mut staged = Staged::masked(to, store.mask(from).unwrap());
    for Extent { offset, len } in extents {
        store.stage(&mut staged, offset, &store.read(from, offset, len).unwrap().data).unwrap();
    }
    assert_eq!(staged.digest(), header.digest);
    store.switch(to, CHAIN, header.version, header.len, staged).unwrap();
    assert_eq!(store.chunk(to).unwrap().unwrap().digest, header.digest);
}

/// One random step on two chunks that only overlays have written.
fn step(store: &TestStore, model: &mut [Layer; 2], random: &mut Random) {
    let (this, other) = if random.one_in(2) { (0, 1) } else { (1, 0) };
    let (source, ours, theirs) = (model[other].clone(), key(this as u64), key(other as u64));
    let layer = &mut model[this];
    match random.below(10) {
        0 | 1 => {
            let len = random_offset(random);
            store.truncate(ours, len).unwrap();
            layer.bytes.truncate(len as usize);
            layer.mask.retain(|block| block * BLOCK_BYTES < len);
        }
        2 => {
            merge(store, theirs, ours, true);
            layer.bytes.resize(layer.bytes.len().max(source.bytes.len()), 0);
            let masked =
                (0..).zip(&mut layer.bytes).filter(|(at, _)| source.mask.contains(&(at / BLOCK_BYTES)));
            masked.for_each(|(at, byte)| *byte = source.bytes.get(at as usize).copied().unwrap_or(0));
            layer.mask.extend(source.mask);
        }
        3 if store.chunk(theirs).unwrap().is_some() => {
            copy(store, theirs, ours);
            *layer = source;
        }
        _ => random_overlay(store, ours, layer, random),
    }
}

/// After a crash, each chunk has the bytes and the mask of one moment since the last commit.
#[test]
fn layers_match_the_model() {
    for seed in seeds(25) {
        let (_guard, mut random, mut machine) = (SeedGuard(seed), Random(seed), machine());
        let mut model = <[Layer; 2]>::default();
        for _restart in 0..4 {
            let store = open(&machine);
            let mut history = vec![model.clone()];
            for _ in 0..12 {
                step(&store, &mut model, &mut random);
                assert!([0, 1].map(|n| layer(&store, key(n))) == model);
                if random.one_in(4) {
                    store.pieces(key(0)).unwrap();
                    store.commit().unwrap();
                    nothing_leaks(&store);
                    history.clear();
                }
                history.push(model.clone());
            }
            let covers = store.cover(key(0), 3..BLOCKS, Lookup::Blocking).unwrap().unwrap();
            assert!(
                (3..)
                    .zip(covers)
                    .all(|(block, cover)| (cover != Cover::Clear) == model[0].mask.contains(&block))
            );
            for block in 0..BLOCKS {
                let Some(covers) = store.cover(key(0), block..block + 1, Lookup::InMemory).unwrap() else {
                    continue;
                };
                assert_eq!(covers.iter().any(|cover| *cover != Cover::Clear), model[0].mask.contains(&block));
            }
            assert_eq!(store.verify(key(0)).unwrap().1, 0, "a stored hash is outdated");
            drop(store);
            machine = machine.crash(&mut random);
            let store = open(&machine);
            model = [0, 1].map(|n| layer(&store, key(n)));
            assert!((0..2).all(|n| history.iter().any(|earlier| earlier[n] == model[n])));
        }
    }
}

/// Replicas compare their copies by digest.
#[test]
fn hiding_zeros_differ_from_nothing() {
    let store = open(&machine());
    let block = |number, is_hole| Overlay { offset: number * BLOCK_BYTES, len: BLOCK_BYTES, is_hole };
    let digests = [
        write(&store, key(0), 0, &[0; BLOCK]).unwrap().digest,
        overlay(&store, key(1), block(0, false), &[0; BLOCK]).digest,
        overlay(&store, key(2), block(1, true), &[]).digest,
        overlay(&store, key(3), block(16, true), &[]).digest,
    ];
    assert_eq!(BTreeSet::from(digests).len(), digests.len());
    let covers = store.cover(key(2), 0..9, Lookup::Blocking).unwrap();
    assert_eq!(covers, Some(vec![Cover::Clear, Cover::Hole]));
}

/// The merge writes no data, and the lowest layer gets no mask.
#[test]
fn merged_blocks_belong_to_the_lower_layer() {
    let (store, lower, upper) = (open(&machine()), key(0), key(3));
    write(&store, lower, 0, &[1; 3 * BLOCK]).unwrap();
    overlay(&store, upper, Overlay { offset: 0, len: BLOCK_BYTES, is_hole: false }, &[2; BLOCK]);
    overlay(&store, upper, Overlay { offset: BLOCK_BYTES, len: BLOCK_BYTES, is_hole: true }, &[]);
    store.commit().unwrap();
    let (position, written) = (slots(&store)[&(upper, 0)].position, store.counters().payload_bytes);
    assert_eq!(merge(&store, upper, lower, false).delta_blocks, -1);
    store.remove(upper, ChunkVersion(u64::MAX)).unwrap();
    store.commit().unwrap();
    assert_eq!(content(&store, lower).unwrap().unwrap().1, [[2; BLOCK], [0; BLOCK], [1; BLOCK]].concat());
    assert_eq!((store.mask(lower).unwrap(), store.counters().payload_bytes), (Mask::default(), written));
    assert_eq!(store.pending_owners.lock()[&position].key, lower);
    assert_eq!(store.taken_blocks(), 2);
}

/// The deletion of a snapshot must be able to free space.
#[test]
fn full_store_merges_layers() {
    let (store, lower, upper) = (open(&Machine::new(4 << 20, SEGMENT)), key(0), key(3));
    let blocks =
        |first, count, is_hole| Overlay { offset: first * BLOCK_BYTES, len: count * BLOCK_BYTES, is_hole };
    write(&store, lower, 0, &[1; 4 * BLOCK]).unwrap();
    overlay(&store, upper, blocks(0, 2, false), &[2; 2 * BLOCK]);
    let mut index = 0;
    while write(&store, ChunkKey { ino: Ino(99), index }, 0, &[9; BLOCK]).is_ok() {
        index += 1;
    }
    store.commit().unwrap();
    let overwrite = WriteOp::Overlay(Added(blocks(3, 1, false)));
    assert_eq!(apply(&store, upper, overwrite, &[3; BLOCK]), Err(StoreError::NoSpace));
    overlay(&store, upper, blocks(2, 1, true), &[]);
    merge(&store, upper, lower, false);
    merge(&store, lower, upper, false);
    store.remove(lower, ChunkVersion(u64::MAX)).unwrap();
    store.commit().unwrap();
    assert_eq!(layer(&store, upper).bytes, [[2; BLOCK], [2; BLOCK], [0; BLOCK], [1; BLOCK]].concat());
    write(&store, ChunkKey { ino: Ino(99), index }, 0, &[9; 3 * BLOCK]).unwrap();
}

//! A writer with one file in layers, against a model that copies the whole file at each snapshot.
//!
//! It writes, punches and truncates the file, takes and deletes snapshots, and merges layers, each until it is durable.
//! It plays the namespace's part itself, and uses the clients and the truncations of a [`Cutter`].
//!
//! 1. The file and every snapshot equal their copies, also between the steps of a merge and with the list from before it.
//! 2. The covered blocks and the limits of the layers between two versions contain all their differences.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use wire::brick::{BrickReply, Extent, LayerQuery, LayerRead, Merge, Overlay, Scatter, WriteOp};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::Ino;
use wire::layer::{Layer, in_chunk};
use wire::layout::FileLayout;
use wire::version::Added;

use crate::sim::clients::Client;
use crate::sim::cutter::{Cutter, durably};
use crate::sim::world::Dice;

const BLOCK: usize = BLOCK_BYTES as usize;
/// The largest size of the file.
const MAX_BYTES: usize = 5 * BLOCK;
const MAX_SNAPSHOTS: usize = 4;

/// A layer, with the content that it and the lower ones have together.
#[derive(Debug, Clone)]
struct Version {
    layer: Layer,
    content: Vec<u8>,
    /// The file or a snapshot still refers to it.
    is_used: bool,
}

pub struct Layerer {
    cutter: Cutter,
    /// The live file comes first.
    versions: Vec<Version>,
    last_number: u64,
}

fn key(layer: Layer) -> ChunkKey {
    ChunkKey { ino: layer.data, index: 0 }
}

/// An offset up to `most`. Half of them are at a block's start.
fn offset_within(dice: &Dice, most: usize) -> usize {
    let offset = dice.below(most as u64 + 1) as usize;
    if dice.one_in(2) { offset / BLOCK * BLOCK } else { offset }
}

fn range_within(dice: &Dice, most: usize) -> Range<usize> {
    let (a, b) = (offset_within(dice, most), offset_within(dice, most));
    a.min(b)..a.max(b)
}

impl Layerer {
    pub fn new(cutter: Cutter) -> Layerer {
        let last_number = cutter.files[0].0 << 32;
        let live = Version {
            layer: Layer::base(Ino(last_number), FileLayout::default()),
            content: Vec::new(),
            is_used: true,
        };
        Layerer { cutter, versions: vec![live], last_number }
    }

    pub async fn run(mut self) {
        let shared = self.cutter.clients[0].shared.clone();
        let dice = &shared.world.dice;
        while !shared.stop.load(Ordering::Relaxed) {
            let (depth, size) =
                (dice.below(self.versions.len() as u64) as usize, self.versions[0].content.len());
            match dice.below(20) {
                0..=4 => self.write(range_within(dice, MAX_BYTES), Some(dice.below(3) as u8 * 100)).await,
                5 | 6 => self.write(range_within(dice, size), None).await,
                7 => self.truncate(offset_within(dice, MAX_BYTES)).await,
                8..=10 if self.versions.len() <= MAX_SNAPSHOTS => self.take_snapshot(),
                11 | 12 if depth > 0 => self.delete_snapshot(depth).await,
                13 | 14 if depth > 0 => self.check_differences(depth).await,
                15 => self.scatter(dice.below(1 << (MAX_BYTES / BLOCK)), dice.below(3) as u8 * 100).await,
                _ => self.check(&self.layers(depth), &self.versions[depth].content.clone()).await,
            }
        }
        while self.versions.len() > 1 {
            self.delete_snapshot(self.versions.len() - 1).await;
        }
    }

    fn client(&mut self) -> &mut Client {
        let which = self.cutter.clients[0].shared.world.dice.below(2) as usize;
        &mut self.cutter.clients[which]
    }

    /// The list of the version at this depth.
    fn layers(&self, depth: usize) -> Vec<Layer> {
        self.versions[depth..].iter().map(|version| version.layer).collect()
    }

    async fn ask(&mut self, layers: &[Layer], query: LayerQuery) -> (BrickReply, Bytes) {
        let read = LayerRead {
            index: 0,
            layers: in_chunk(layers, &FileLayout::default(), 0),
            remote: Default::default(),
            query,
        };
        self.client().look_through(&read).await
    }

    /// For each byte, whether it lies in the extents of a reply.
    async fn ask_extents(&mut self, layers: &[Layer], query: LayerQuery) -> Vec<bool> {
        let (BrickReply::Extents { extents, .. }, _) = self.ask(layers, query).await else {
            panic!("no extents")
        };
        let mut bytes = vec![false; MAX_BYTES];
        extents.iter().for_each(|extent| bytes[extent.offset as usize..extent.end() as usize].fill(true));
        bytes
    }

    /// Writes one value to a range, or punches it.
    async fn write(&mut self, range: Range<usize>, value: Option<u8>) {
        if range.is_empty() {
            return;
        }
        let Version { layer, mut content, .. } = self.versions[0].clone();
        let data = value.map_or(Vec::new(), |value| vec![value; range.len()]);
        let (offset, first) = (range.start as u32, range.start / BLOCK * BLOCK);
        let (change, payload) = if value.is_some() && first as u64 >= layer.limit {
            (WriteOp::Write { offset }, data)
        } else {
            // These are the bytes of the lower layer, even where the top one has replaced them.
            let below = self.versions.get(1).map_or(&[][..], |below| &below.content[..layer.limit as usize]);
            let mut before = below.get(first..range.start.min(below.len())).unwrap_or_default().to_vec();
            before.resize(range.start - first, 0);
            let after =
                below.get(range.end..range.end.next_multiple_of(BLOCK).min(below.len())).unwrap_or_default();
            let overlay = Overlay { offset, len: range.len() as u32, is_hole: value.is_none() };
            (WriteOp::Overlay(Added(overlay)), [&before[..], &data[..], after].concat())
        };
        if durably(self.client(), key(layer), change, payload.into(), 0).await {
            content.resize(content.len().max(range.end), 0);
            content[range].fill(value.unwrap_or(0));
            self.versions[0].content = content;
        }
    }

    /// Writes one value to the blocks whose bits are set, except those that inherit data.
    async fn scatter(&mut self, blocks: u64, value: u8) {
        let Version { layer, mut content, .. } = self.versions[0].clone();
        let is_chosen = |offset: &usize| blocks >> (offset / BLOCK) & 1 == 1 && *offset as u64 >= layer.limit;
        let mut scatter = Scatter::default();
        for offset in (0..MAX_BYTES).step_by(BLOCK).filter(is_chosen) {
            let Some(larger) = scatter.with(offset as u32, BLOCK_BYTES) else {
                panic!("{offset} does not fit")
            };
            scatter = larger;
            content.resize(content.len().max(offset + BLOCK), 0);
            content[offset..][..BLOCK].fill(value);
        }
        let payload = Bytes::from(vec![value; scatter.offsets().count() * BLOCK]);
        let change = WriteOp::Scatter(Added(scatter));
        if !payload.is_empty() && durably(self.client(), key(layer), change, payload, 0).await {
            self.versions[0].content = content;
        }
    }

    async fn truncate(&mut self, size: usize) {
        let live = &mut self.versions[0];
        live.layer.limit = live.layer.limit.min(size as u64);
        live.content.resize(size, 0);
        let data = live.layer.data;
        self.cutter.cut(data, size as u64).await;
    }

    fn take_snapshot(&mut self) {
        self.last_number += 1;
        let live = self.versions[0].clone();
        let layer = Layer { data: Ino(self.last_number), limit: live.content.len() as u64, ..live.layer };
        self.versions.insert(0, Version { layer, ..live });
    }

    /// Merges the layer above a snapshot's into that one.
    async fn delete_snapshot(&mut self, depth: usize) {
        self.versions[depth].is_used = false;
        let (upper, lower) = (self.versions[depth - 1].layer, self.versions[depth].layer);
        let merged = Layer { limit: upper.limit.min(lower.limit), ..lower };
        self.cutter.cut(lower.data, upper.limit).await;
        self.check_all().await;
        let merge = WriteOp::Merge(Added(Merge { from: key(upper), takes_mask: merged.limit > 0 }));
        while !durably(self.client(), key(lower), merge, Bytes::new(), 0).await {
            self.client().pause().await;
        }
        self.check_all().await;
        self.versions.remove(depth);
        self.versions[depth - 1].layer = merged;
        self.cutter.cut(upper.data, 0).await;
        self.check_all().await;
    }

    async fn check_all(&mut self) {
        for depth in 0..self.versions.len() {
            let Version { content, is_used, .. } = self.versions[depth].clone();
            if is_used {
                self.check(&self.layers(depth), &content).await;
            }
        }
    }

    /// Rule 1. Nothing shows past the size either, so the file can grow.
    async fn check(&mut self, layers: &[Layer], content: &[u8]) {
        let range = range_within(&self.cutter.clients[0].shared.world.dice, MAX_BYTES);
        let mut expected = content.to_vec();
        expected.resize(MAX_BYTES, 0);
        for range in [0..MAX_BYTES, range] {
            let query = LayerQuery::Bytes(Extent { offset: range.start as u32, len: range.len() as u32 });
            let mut found = self.ask(layers, query).await.1.to_vec();
            found.resize(range.len(), 0);
            let wrong = found.iter().zip(&expected[range.clone()]).position(|(a, b)| a != b);
            assert_eq!(wrong, None, "in {range:?} of {layers:?}");
        }
        let is_data = self.ask_extents(layers, LayerQuery::Data).await;
        assert!(expected.iter().zip(is_data).all(|(byte, is_data)| is_data || *byte == 0), "data in a hole");
    }

    /// Rule 2, for the live file.
    async fn check_differences(&mut self, depth: usize) {
        let upper = self.layers(0)[..depth].to_vec();
        let is_covered = self.ask_extents(&upper, LayerQuery::Covered).await;
        let limit = upper.iter().map(|layer| layer.limit).min().unwrap_or(0) as usize;
        let (new, old) = (&self.versions[0].content, &self.versions[depth].content);
        for (at, byte) in new.iter().enumerate().filter(|(at, _)| !is_covered[*at]) {
            assert_eq!(*byte, if at < limit { old[at] } else { 0 }, "at {at} of {upper:?}");
        }
    }
}

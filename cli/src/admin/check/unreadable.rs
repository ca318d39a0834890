//! Names the files whose reads fail, in the live tree and in snapshots. It follows the rules of the client's reads.
//!
//! 1. Damage that a higher layer or a truncation hides, or that lies in a known hole, names no file (`tests`:
//!    `losses_are_errors_and_are_named`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use wire::brick::{BrickReply, BrickRequest, ChainRef, Extent, LayerQuery, LayerRead, Remote};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::data_map::PossibleData;
use wire::id::{BrickId, ChainId, Ino, SnapshotId};
use wire::layer::{self, ChunkLayer, Layer, Placement};
use wire::layout::FileLayout;
use wire::map::ClusterMap;
use wire::meta::{CheckReply, CheckRequest, FileVersion, ReadersQuery};
use wire::ranges::Ranges;
use wire::version::Added;

use super::damage::{Cause, Damage};
use super::fragments;
use crate::connect::connection::Admin;

/// The layers in one request for their files.
const LAYERS_ASKED: usize = 512;
/// How often a request is sent to a chain that keeps changing, and the pause between two attempts.
const CHAIN_ATTEMPTS: u32 = 20;
const CHAIN_PAUSE: Duration = Duration::from_millis(250);

/// A live file, or a file in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileKey {
    pub(crate) ino: Ino,
    /// 0 for a live file.
    pub(crate) snapshot: SnapshotId,
}

/// A file that has unreadable data, or has data on a watched chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Affected {
    pub(crate) path: Option<String>,
    /// `None` if all of it can be read.
    pub(crate) cause: Option<Cause>,
    /// A truncation also removes data. The file has had none between two searches that find the same count.
    pub(crate) truncations: u64,
}

/// The corrupt blocks that the serving bricks know of, with those bricks.
pub(super) async fn bad_blocks(
    admin: &Admin,
    map: &ClusterMap,
) -> Result<Vec<(BrickId, ChunkKey, Vec<u32>)>> {
    let mut all = Vec::new();
    for brick in map.bricks.values().filter(|brick| brick.alive) {
        let mut after = None;
        loop {
            let reply =
                super::bricks::ask(admin, map, brick.id, BrickRequest::ListBadBlocks(Added(after))).await?;
            let BrickReply::BadBlocks(Added(page)) = reply else {
                bail!("unexpected reply from brick {}", brick.id)
            };
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            all.extend(page.into_iter().map(|(key, blocks)| (brick.id, key, blocks)));
        }
    }
    Ok(all)
}

/// The bytes of some blocks of a chunk.
pub(super) fn bytes_of(blocks: &[u32]) -> impl Iterator<Item = Range<u64>> {
    let block_bytes = u64::from(BLOCK_BYTES);
    blocks.iter().map(move |block| u64::from(*block) * block_bytes..(u64::from(*block) + 1) * block_bytes)
}

/// The affected files of all suspect layers.
pub(super) async fn find(
    admin: &Admin,
    map: &ClusterMap,
    mut damage: Damage,
) -> Result<BTreeMap<FileKey, Affected>> {
    for (key, present) in &mut damage.partial {
        let layout = damage.suspects.get(&key.ino).and_then(|suspect| *suspect.summary.coded);
        if let Some(chain) = layout.and_then(|layout| fragments::chain_of(map, &layout, key.index)) {
            *present = extents(admin, map, chain, |chain| BrickRequest::Extents { chain, key: *key }).await?;
        }
    }
    let judge = Judge { admin, map, damage: &damage };
    let numbers: Vec<Ino> = damage.suspects.keys().copied().collect();
    let mut affected = BTreeMap::new();
    for batch in numbers.chunks(LAYERS_ASKED) {
        for file in readers(admin, batch).await? {
            let key = FileKey { ino: file.ino, snapshot: file.snapshot };
            if affected.contains_key(&key) {
                continue;
            }
            let cause = judge.cause(&file).await?;
            if cause.is_some() || shown(&file).any(|(layer, end)| damage.is_watched(map, layer, end)) {
                let path = file.path.as_deref().map(|path| String::from_utf8_lossy(path).into_owned());
                affected.insert(key, Affected { path, cause, truncations: file.truncations });
            }
        }
    }
    Ok(affected)
}

/// The files that read these layers.
pub(crate) async fn readers(admin: &Admin, mut data: &[Ino]) -> Result<Vec<FileVersion>> {
    let mut files = Vec::new();
    let mut after = None;
    while !data.is_empty() {
        let query = ReadersQuery { data: data.to_vec(), after };
        let page = match admin.check(CheckRequest::Readers(Added(query))).await? {
            CheckReply::Readers(Added(page)) if page.finished > 0 || !page.files.is_empty() => page,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        data = data.get(page.finished as usize..).unwrap_or_default();
        after = page.after;
        files.extend(page.files);
    }
    Ok(files)
}

/// The visible layers of a file from the top, each with the offset at which it ends for the file.
pub(crate) fn shown(file: &FileVersion) -> impl Iterator<Item = (&Layer, u64)> {
    file.layers.iter().zip(layer::visible(&file.layers)).map(|(layer, (_, end))| (layer, end.min(file.size)))
}

/// The extents with which a chain answers a request.
async fn extents(
    admin: &Admin,
    map: &ClusterMap,
    id: ChainId,
    request: impl Fn(ChainRef) -> BrickRequest,
) -> Result<Ranges> {
    let ask = async |map: &ClusterMap| {
        let chain = map.chains.get(&id).with_context(|| format!("chain {id} has been removed"))?;
        let head = chain.head().with_context(|| format!("no brick serves chain {id}"))?;
        match super::bricks::ask(admin, map, head, request(ChainRef { id, epoch: chain.epoch })).await? {
            BrickReply::Extents { extents, .. } => {
                Ok(extents.iter().map(|extent: &Extent| extent.offset.into()..extent.end().into()).collect())
            }
            _ => bail!("unexpected reply from brick {head}"),
        }
    };
    let mut answer = ask(map).await;
    for _ in 1..CHAIN_ATTEMPTS {
        if answer.is_ok() {
            break;
        }
        tokio::time::sleep(CHAIN_PAUSE).await;
        answer = ask(&admin.map().await?).await;
    }
    answer
}

struct Judge<'a> {
    admin: &'a Admin,
    map: &'a ClusterMap,
    damage: &'a Damage,
}

impl Judge<'_> {
    /// The most lasting reason for which a read of the file fails.
    async fn cause(&self, file: &FileVersion) -> Result<Option<Cause>> {
        for cause in [Cause::GivenUp, Cause::Outdated, Cause::Absent, Cause::Corrupt, Cause::Unavailable] {
            let applies = match cause {
                Cause::Outdated => shown(file).any(|(layer, end)| self.is_outdated(file, layer, end)),
                Cause::Absent => self.lacks_known_data(file).await?,
                Cause::GivenUp | Cause::Corrupt | Cause::Unavailable => {
                    self.shows_unreadable(file, cause).await?
                }
            };
            if applies {
                return Ok(Some(cause));
            }
        }
        Ok(None)
    }

    /// Whether a read outside the known holes meets a chunk of this layer on a chain that has missed its writes.
    fn is_outdated(&self, file: &FileVersion, layer: &Layer, end: u64) -> bool {
        let Placement::Replicated(layout) = layer.placement else { return false };
        // The client fails all of a chunk in which the layer is visible.
        let end = end.next_multiple_of(layout.chunk_bytes.max(1).into()).min(file.size);
        let data = PossibleData::new(0..end, &file.known_holes);
        data.chains(self.map, &layer.placement).any(|chain| self.map.is_outdated(chain, *layer.written))
    }

    /// Rule 1.
    async fn shows_unreadable(&self, file: &FileVersion, cause: Cause) -> Result<bool> {
        for (depth, (layer, end)) in shown(file).enumerate() {
            let Some(suspect) = self.damage.suspects.get(&layer.data) else { continue };
            for range in self.damage.unreadable(self.map, suspect, end, cause) {
                for part in PossibleData::new(range, &file.known_holes).parts() {
                    if !self.is_covered(file, depth, part).await? {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Whether the highest `count` layers hide all of a range. A layer that cannot be asked may hide it.
    async fn is_covered(&self, file: &FileVersion, count: usize, range: Range<u64>) -> Result<bool> {
        let mut left = Ranges::from(range.clone());
        for layer in &file.layers[..count] {
            let Placement::Replicated(layout) = layer.placement else { continue };
            for piece in layout.pieces(range.start, range.end - range.start, layout.chunk_bytes) {
                let layers = vec![ChunkLayer { data: layer.data, visible_bytes: layout.chunk_bytes }];
                let read = LayerRead {
                    index: piece.index,
                    layers,
                    remote: Remote::default(),
                    query: LayerQuery::Covered,
                };
                let request = |chain| BrickRequest::ReadLayers(Added((chain, read.clone())));
                self.ask(layout, piece.index, request)
                    .await?
                    .into_iter()
                    .for_each(|covered| left.remove(covered));
            }
        }
        Ok(left.is_empty())
    }

    /// Whether no layer has some of the known data that the listings lack.
    async fn lacks_known_data(&self, file: &FileVersion) -> Result<bool> {
        let mut examined = BTreeSet::new();
        for suspect in file.layers.iter().filter_map(|layer| self.damage.suspects.get(&layer.data)) {
            let chunk_bytes = u64::from(suspect.summary.layout.chunk_bytes.max(1));
            for absent in suspect.absent.iter().flat_map(|absent| file.data.parts_of(absent)) {
                for index in absent.start / chunk_bytes..absent.end.div_ceil(chunk_bytes) {
                    let chunk = index * chunk_bytes..(index + 1) * chunk_bytes;
                    if examined.insert(index) && self.lacks_in_chunk(file, index, chunk).await? {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    async fn lacks_in_chunk(&self, file: &FileVersion, index: u64, chunk: Range<u64>) -> Result<bool> {
        let mut left = file.data.within(chunk.clone());
        let visible: Vec<_> = shown(file).filter(|(_, end)| chunk.start < *end).collect();
        for (layer, end) in &visible {
            let present = match layer.placement {
                Placement::Coded(layout) => std::iter::once(0..layout.size).collect(),
                Placement::Replicated(layout) => {
                    let key = ChunkKey { ino: layer.data, index };
                    self.ask(layout, index, |chain| BrickRequest::Extents { chain, key }).await?
                }
            };
            for range in present {
                // A read of a single layer learns only where its chunk ends.
                let start = if visible.len() == 1 { chunk.start } else { range.start };
                left.remove(start..range.end.min(*end));
            }
        }
        Ok(!left.is_empty())
    }

    /// The bytes of a file that a chunk's chain names in its reply. They are the whole chunk if no brick serves it.
    async fn ask(
        &self,
        layout: FileLayout,
        index: u64,
        request: impl Fn(ChainRef) -> BrickRequest,
    ) -> Result<Vec<Range<u64>>> {
        let chunk_bytes = u64::from(layout.chunk_bytes);
        let found = match layout.chain(self.map, index).filter(|chain| self.map.is_served(*chain)) {
            Some(chain) => extents(self.admin, self.map, chain, request).await?,
            None => (0..chunk_bytes).into(),
        };
        let start = index * chunk_bytes;
        Ok(found.iter().map(|range| start + range.start..start + range.end).collect())
    }
}

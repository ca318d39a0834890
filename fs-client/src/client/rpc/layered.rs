//! Reads a chunk through the layers of its file. One brick resolves each [run](Run) of layers with the same layout. The
//! client descends to the next run only for the blocks that are left.
//!
//! 1. A block comes from the highest layer that covers it, wherever that is (`converted_files_match_their_copies`).
//! 2. A coded layer covers everything below its size, and has data there except in its [holes](super::holes).
//! 3. A restricted client has one brick do all that (`tests/whitebox`: `restricted_client_uses_a_coded_file`).
//! 4. A known hole reads as zeros even if its chunk is unreadable (`hole_on_a_lost_chain_reads_as_zeros`). Bricks that serve
//!    are still asked first, because they can have newer data after a rollback of the namespace.
//! 5. All other bytes of a lost chunk count as data, so that a copy reads them and fails
//!    (`a_damaged_file_has_one_map`).

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use wire::brick::{Below, BrickReply, BrickRequest, Extent, LayerQuery, LayerRead, Need, Remote};
use wire::chunk::{BLOCK_BYTES, MAX_CHUNK_BYTES};
use wire::coded::CodedLayout;
use wire::layer::{ChunkLayer, Placement};
use wire::layout::{FileLayout, Piece};
use wire::status::Status;
use wire::version::Added;

use super::bricks::Route;
use super::extents::{extent, union, within, without};
use super::stack::Run;
use super::{Rpc, Stack};
use crate::error::Error;

fn extents_of((reply, _): (BrickReply, Bytes)) -> Result<Vec<Extent>, Error> {
    match reply {
        BrickReply::Extents { extents, .. } => Ok(extents),
        _ => Err(Error::unexpected("a brick", "extents")),
    }
}

/// The payload of the reply to a read of `len` bytes, and the covered blocks if the reply lists them.
fn bytes_of((reply, payload): (BrickReply, Bytes), len: u32) -> Result<(Bytes, Vec<Extent>), Error> {
    match reply {
        BrickReply::Read { .. } | BrickReply::Done if payload.len() <= len as usize => {
            Ok((payload, Vec::new()))
        }
        BrickReply::Extents { extents, .. } if payload.len() <= len as usize => Ok((payload, extents)),
        _ => Err(Error::unexpected("a brick", "the bytes asked for")),
    }
}

/// The bytes from `offset` to the end of the last part. A later part replaces an earlier one, and zeros fill the gaps.
fn assemble(offset: u32, parts: &[(u32, Bytes)]) -> Bytes {
    if let [(at, only)] = parts
        && *at == offset
    {
        return only.clone();
    }
    let end = parts.iter().map(|(at, bytes)| (at - offset) as usize + bytes.len()).max();
    let mut all = BytesMut::zeroed(end.unwrap_or(0));
    for (at, bytes) in parts {
        all[(at - offset) as usize..][..bytes.len()].copy_from_slice(bytes);
    }
    all.freeze()
}

/// The visible bytes of a coded layer in the chunk that begins at `start`.
fn coded_data(layout: &CodedLayout, layer: &ChunkLayer, start: u64) -> Vec<Extent> {
    extent(0..layout.size.saturating_sub(start).min(layer.visible_bytes.into()) as u32).into_iter().collect()
}

impl Rpc {
    /// The bytes of a piece. Missing bytes at the end are zeros.
    ///
    /// # Errors
    /// Among others [`Error::Lost`] if known data is absent. A concurrent truncation or hole punch has that effect too.
    pub(crate) async fn read_piece(&self, stack: &Stack, piece: Piece) -> Result<Bytes, Error> {
        let start = stack.start_of(piece.index).saturating_add(piece.offset.into());
        let bytes = start..start.saturating_add(piece.len.into());
        if self.is_unserved_hole(stack, piece.index, bytes.clone()) {
            return Ok(Bytes::new());
        }
        match self.read_checked(stack, piece).await {
            Err(Error::Lost { .. } | Error::Corrupt { .. }) if stack.known_holes.overlaps(bytes.clone()) => {}
            read => return read,
        }
        // Rule 4. Each part lies within the piece.
        let mut parts = Vec::new();
        for part in stack.possible_data(bytes).parts() {
            let offset = piece.offset + (part.start - start) as u32;
            let part = Piece { offset, len: (part.end - part.start) as u32, ..piece };
            parts.push((offset, Box::pin(self.read_checked(stack, part)).await?));
        }
        Ok(assemble(piece.offset, &parts))
    }

    async fn read_checked(&self, stack: &Stack, piece: Piece) -> Result<Bytes, Error> {
        let bytes = self.read_present(stack, piece).await?;
        self.check_current(stack, stack.layers_in(piece.index), piece.index)?;
        // No reply is longer than its request.
        let present = bytes.len() as u32;
        stack
            .check_absent(piece.index, Extent { offset: piece.offset + present, len: piece.len - present })?;
        Ok(bytes)
    }

    async fn read_present(&self, stack: &Stack, piece: Piece) -> Result<Bytes, Error> {
        let (key, Piece { index, offset, len, .. }) = (stack.key(piece.index), piece);
        if !stack.is_flat_from(stack.start_of(index)) {
            let range = Extent { offset, len };
            // The type is erased, or the compiler exceeds its recursion limit in every program that spawns a write.
            let read: wire::net::BoxFuture<'_, _> = if self.needs_grants() {
                Box::pin(self.read_at_one_brick(stack, index, range))
            } else {
                Box::pin(self.read_runs(stack, index, range))
            };
            return read.await;
        }
        let read = |chain| BrickRequest::Read { chain, key, offset, len };
        let (route, needs) = (Route::Layout(stack.layout), || vec![Need::read(key, offset, len)]);
        Ok(bytes_of(self.ask_members((stack, route, key), (len, needs), read).await?, len)?.0)
    }

    /// Rule 3. A grant allows no request for a fragment, or for a layer without those above it.
    async fn read_at_one_brick(&self, stack: &Stack, index: u64, range: Extent) -> Result<Bytes, Error> {
        let route = match stack.top().placement {
            Placement::Replicated(layout) => Route::Layout(layout),
            Placement::Coded(layout) if layout.is_valid() => {
                let start = stack.start_of(index).saturating_add(range.offset.into());
                let Some(span) = layout.spans(start..u64::MAX).next() else { return Ok(Bytes::new()) };
                Route::Group(layout.group_of(span.stripe), span.position)
            }
            Placement::Coded(_) => {
                return Err(Error::unexpected("the namespace", "a valid layout of a coded layer"));
            }
        };
        let (layers, remote) = stack.local_and_remote(index);
        let read = LayerRead { index, layers, remote, query: LayerQuery::Bytes(range) };
        Ok(bytes_of(self.send_layer_read(stack, route, read).await?, range.len)?.0)
    }

    pub(super) async fn read_runs(&self, stack: &Stack, index: u64, range: Extent) -> Result<Bytes, Error> {
        let (runs, mut gaps, mut parts) = (stack.runs(index), vec![range], Vec::new());
        // A higher layer can have data behind the lost blocks of a lower one, so the length shows no loss.
        let mut unconfirmed: Vec<Extent> = stack.known_in(index, range).collect();
        for (depth, run) in runs.iter().enumerate() {
            let visible_bytes = match run {
                Run::Replicated(_, layers) => layers.first().map_or(0, |top| top.visible_bytes),
                Run::Coded(_, layer) => layer.visible_bytes,
            };
            gaps = within(&gaps, 0..visible_bytes);
            let Some((first, last)) = gaps.first().zip(gaps.last()) else { break };
            let span = Extent { offset: first.offset, len: last.end() - first.offset };
            let (bytes, covered) = match run {
                Run::Replicated(layout, layers) => {
                    let is_last = depth + 1 == runs.len() && unconfirmed.is_empty();
                    let query =
                        if is_last { LayerQuery::Bytes(span) } else { LayerQuery::CoveredBytes(span) };
                    bytes_of(self.ask_layers(stack, *layout, layers, index, query).await?, span.len)?
                }
                Run::Coded(layout, layer) => {
                    let start = stack.start_of(index) + u64::from(span.offset);
                    let bytes = start..start + u64::from(span.len);
                    (self.read_coded(stack, (layer.data, layout), bytes).await?, vec![span])
                }
            };
            for gap in within(&gaps, span.offset..span.offset + bytes.len() as u32) {
                let from = (gap.offset - span.offset) as usize;
                parts.push((gap.offset, bytes.slice(from..from + gap.len as usize)));
            }
            gaps = without(&gaps, &covered);
            unconfirmed = without(&unconfirmed, &covered);
        }
        if !unconfirmed.is_empty() {
            return Err(Error::Lost { key: stack.key(index) });
        }
        Ok(assemble(range.offset, &parts))
    }

    /// Where a chunk holds data. That includes lost data, whose read then fails.
    pub(crate) async fn extents(&self, stack: &Stack, index: u64) -> Result<Vec<Extent>, Error> {
        let start = stack.start_of(index);
        let bytes = start..stack.start_of(index + 1).min(stack.stored_size.max(start));
        if !bytes.is_empty() && self.is_unserved_hole(stack, index, bytes.clone()) {
            return Ok(Vec::new());
        }
        let present = self.present_extents(stack, index).await;
        let checked = present
            .and_then(|found| self.check_current(stack, stack.layers_in(index), index).map(|()| found));
        let in_chunk = |part: Range<u64>| extent((part.start - start) as u32..(part.end - start) as u32);
        let mut extents = match checked {
            Err(Error::Lost { .. }) => stack.possible_data(bytes).parts().filter_map(in_chunk).collect(),
            checked => checked?,
        };
        extents.extend(stack.known_in(index, Extent { offset: 0, len: stack.layout.chunk_bytes }));
        Ok(union(extents))
    }

    async fn present_extents(&self, stack: &Stack, index: u64) -> Result<Vec<Extent>, Error> {
        if !stack.is_flat_from(stack.start_of(index)) {
            return Box::pin(self.data_of(stack, &stack.runs(index), index)).await;
        }
        let key = stack.key(index);
        let request = |chain| BrickRequest::Extents { chain, key };
        let (route, needs) = (Route::Layout(stack.layout), || vec![Need::Extents(key.ino)]);
        extents_of(self.ask_members((stack, route, key), (0, needs), request).await?)
    }

    /// Where these runs together show data.
    async fn data_of(&self, stack: &Stack, runs: &[Run], index: u64) -> Result<Vec<Extent>, Error> {
        let mut data = Vec::new();
        for run in runs.iter().rev() {
            if !data.is_empty() {
                data = without(&data, &self.ask_run(stack, run, index, LayerQuery::Covered).await?);
            }
            data.extend(self.ask_run(stack, run, index, LayerQuery::Data).await?);
            data = union(data);
            if matches!(run, Run::Coded(..)) {
                data = without(&data, &self.coded_holes(stack, index).await?);
            }
        }
        Ok(data)
    }

    /// Where the layers have data in a chunk, or a hole that hides lower layers.
    pub(crate) async fn covered(&self, stack: &Stack, index: u64) -> Result<Vec<Extent>, Error> {
        let (runs, mut covered) = (stack.runs(index), Vec::new());
        for run in &runs {
            covered.extend(self.ask_run(stack, run, index, LayerQuery::Covered).await?);
        }
        Ok(union(covered))
    }

    /// Answers a query for extents about the top layer alone, which has the file's layout.
    pub(crate) async fn ask_top(
        &self,
        stack: &Stack,
        index: u64,
        query: LayerQuery,
    ) -> Result<Vec<Extent>, Error> {
        let top = ChunkLayer { data: stack.top().data, visible_bytes: stack.layout.chunk_bytes };
        extents_of(self.ask_layers(stack, stack.layout, &[top], index, query).await?)
    }

    /// What lies below these blocks of the top layer, which has the file's layout.
    pub(crate) async fn below(&self, stack: &Stack, index: u64, blocks: Range<u32>) -> Result<Below, Error> {
        let runs = stack.runs(index);
        let [Run::Replicated(_, layers), lower @ ..] = &runs[..] else { return Ok(Below::default()) };
        let bytes = blocks.start * BLOCK_BYTES..(blocks.end * BLOCK_BYTES).min(MAX_CHUNK_BYTES);
        let in_file = |offset: u32| stack.start_of(index).saturating_add(offset.into());
        let probing = stack.clone().probing(in_file(bytes.start)..in_file(bytes.end));
        let elsewhere = match self.data_of(&probing, lower, index).await {
            // Bytes that this client cannot read must not keep it from replacing them. The write counts as new data.
            Err(
                Error::Lost { .. } | Error::Corrupt { .. } | Error::Refused { status: Status::Denied, .. },
            ) if !stack.holes.ranges.is_empty() => Vec::new(),
            data => within(&data?, bytes),
        };
        let remote = if self.needs_grants() { stack.local_and_remote(index).1 } else { Remote::default() };
        Ok(Below { layers: layers[1..].to_vec(), elsewhere, remote })
    }

    /// Answers a query for extents.
    async fn ask_run(
        &self,
        stack: &Stack,
        run: &Run,
        index: u64,
        query: LayerQuery,
    ) -> Result<Vec<Extent>, Error> {
        match run {
            Run::Replicated(layout, layers) => {
                extents_of(self.ask_layers(stack, *layout, layers, index, query).await?)
            }
            Run::Coded(layout, layer) => Ok(coded_data(layout, layer, stack.start_of(index))),
        }
    }

    async fn ask_layers(
        &self,
        stack: &Stack,
        layout: FileLayout,
        layers: &[ChunkLayer],
        index: u64,
        query: LayerQuery,
    ) -> Result<(BrickReply, Bytes), Error> {
        let read = LayerRead { index, layers: layers.to_vec(), remote: Remote::default(), query };
        self.send_layer_read(stack, Route::Layout(layout), read).await
    }

    async fn send_layer_read(
        &self,
        stack: &Stack,
        route: Route,
        read: LayerRead,
    ) -> Result<(BrickReply, Bytes), Error> {
        let request = |chain| BrickRequest::ReadLayers(Added((chain, read.clone())));
        let (chunk, bytes) =
            ((stack, route, stack.key(read.index)), read.query.bytes().map_or(0, |range| range.len));
        self.ask_members(chunk, (bytes, || Need::of_layers(&read)), request).await
    }
}

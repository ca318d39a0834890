//! Copies sealed layers into one new layer, replicated or coded.
//!
//! 1. The new layer covers the same blocks with the same bytes. A coded one also covers the holes, with zeros
//!    (`converted_files_match_their_copies`).
//! 2. The worker reports success only after it has committed everything and has read it back. It also decodes each
//!    stripe with all its parity (`wrong_copy_is_never_committed`, `conversion_replays_what_a_brick_has_lost`).
//! 3. Lost data never becomes zeros or a hole. The job fails instead (`lost_data_fails_a_conversion`).

use std::ops::Range;

use bytes::Bytes;
use erasure::{Origin, Stripe};
use futures_util::future::try_join_all;
use wire::brick::{Extent, Overlay, WriteOp};
use wire::chunk::{BLOCK_BYTES, MAX_IO_BYTES};
use wire::job::{ConvertTask, JobOutcome};
use wire::layer::Placement;
use wire::layout::{FileLayout, Piece};
use wire::meta::FsReply;
use wire::ranges::Ranges;
use wire::version::Added;

use super::{Copier, fragment_writes};
use crate::client::rpc::{Change, ChunkListing, Existing, Fill, Stack, Validity, without};
use crate::error::Error;

/// The pieces of a replicated layer that one commit covers, each of at most [`MAX_IO_BYTES`].
const BATCH: usize = 16;

/// A range of one chunk that the new layer covers.
#[derive(Debug, Clone, Copy)]
struct Part {
    piece: Piece,
    is_hole: bool,
}

fn in_blocks(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES.into())
}

impl Copier {
    pub(super) async fn convert(&self, task: &ConvertTask) -> Result<JobOutcome, Error> {
        // The leader ends a job whose space users have taken while it has waited.
        if self.report(JobOutcome::Running { copied_bytes: 0 }).await == Some(FsReply::Superseded) {
            return Ok(JobOutcome::Failed("the job is cancelled".to_owned()));
        }
        let replicated =
            |placement| if let Placement::Replicated(layout) = placement { Some(layout) } else { None };
        let layout = task.layers.iter().chain([&task.to]).find_map(|layer| replicated(layer.placement));
        let source = Stack::new(task.file, layout.unwrap_or_default(), &task.layers, Validity::Lasting)
            .with_data(task.data.0.clone())
            .with_known_holes(task.known_holes.0.clone())
            .with_holes(task.holes.0.clone());
        let has_source = !task.layers.is_empty() && source.layout.is_valid();
        let allocated_bytes = match task.to.placement {
            Placement::Replicated(layout)
                if has_source && layout.chunk_bytes == source.layout.chunk_bytes =>
            {
                self.survey(task, &source).await?;
                self.replicate(task, &source.probing(0..task.size), layout).await?
            }
            Placement::Coded(layout) if has_source && layout.is_valid() && task.to.limit == 0 => {
                let data_bytes = self.survey(task, &source.clone().probing(0..task.size)).await?;
                let replaces = task.layers.iter().map(|layer| layer.data).collect();
                let origin = Origin { data: task.to.data, layout, file: task.file, replaces };
                for stripe in 0..layout.stripes() {
                    let start = stripe * layout.stripe_bytes();
                    let bytes = start..layout.size.min(start + layout.stripe_bytes());
                    self.paced(bytes.end - start, self.code_stripe(&source, (&origin, stripe), bytes))
                        .await?;
                }
                // A layer without any bytes would count as an abandoned copy.
                in_blocks(data_bytes.max(1))
            }
            _ => return Err(Error::unexpected("the namespace", "a valid conversion")),
        };
        Ok(JobOutcome::Done { allocated_bytes })
    }

    /// Returns the bytes of the blocks in which the sources have data. It fails, before anything is copied, if they lack
    /// a block with known data.
    async fn survey(&self, task: &ConvertTask, source: &Stack) -> Result<u64, Error> {
        // With the known data, the extents would include what is lost.
        let source = &source.clone().with_data(Ranges::default());
        let chunk_bytes = u64::from(source.layout.chunk_bytes);
        let mut listing =
            ChunkListing::begin(&self.files.rpc, source.clone(), 0..task.size.div_ceil(chunk_bytes)).await?;
        let mut absent = task.data.0.clone();
        let mut data_bytes = 0;
        while let Some(chunk) = listing.next_batch(1).await?.pop() {
            // The survey moves no data, but stops for a pause.
            self.files.jobs.limit.passed(0).await;
            let start = source.start_of(chunk.index);
            let in_file = |offset: u32| (start + u64::from(offset)).min(task.size);
            let extents = self.data_in(source, chunk).await?;
            let data: Ranges =
                extents.iter().map(|extent| in_file(extent.offset)..in_file(extent.end())).collect();
            let blocks = data.touched_blocks();
            blocks.iter().for_each(|range| absent.remove(range));
            data_bytes += blocks.bytes();
        }
        let first_absent = absent.iter().next();
        first_absent
            .map_or(Ok(data_bytes), |lost| Err(Error::Lost { key: source.key(lost.start / chunk_bytes) }))
    }

    async fn data_in(&self, source: &Stack, chunk: Existing) -> Result<Vec<Extent>, Error> {
        match chunk.fill {
            Fill::Whole => Ok(vec![Extent { offset: 0, len: source.layout.chunk_bytes }]),
            Fill::Part | Fill::Lost => self.files.rpc.extents(source, chunk.index).await,
            Fill::Empty => Ok(Vec::new()),
        }
    }

    /// The bytes of these pieces, each with its whole length.
    async fn read_all(&self, stack: &Stack, pieces: &[Piece]) -> Result<Vec<Bytes>, Error> {
        let reads: Vec<_> = pieces.iter().map(|piece| self.files.rpc.read_piece(stack, *piece)).collect();
        let mut all = try_join_all(reads).await?;
        for (bytes, piece) in
            all.iter_mut().zip(pieces).filter(|(bytes, piece)| bytes.len() < piece.len as usize)
        {
            let mut padded = bytes.to_vec();
            padded.resize(piece.len as usize, 0);
            *bytes = padded.into();
        }
        Ok(all)
    }

    async fn code_stripe(
        &self,
        source: &Stack,
        (origin, number): (&Origin, u64),
        bytes: Range<u64>,
    ) -> Result<(), Error> {
        let (rpc, origin) = (&self.files.rpc, origin.clone());
        let layout = origin.layout;
        // A rebuild that changes the chains of the group makes the namespace reject the job.
        let chains = rpc.map().group(layout.group_of(number)).map(|group| group.chains.clone());
        let chains = chains.filter(|chains| chains.len() == layout.code.width());
        let chains =
            chains.ok_or_else(|| Error::unexpected("the namespace", "a group that fits the code"))?;
        let pieces: Vec<Piece> =
            source.layout.pieces(bytes.start, bytes.end - bytes.start, MAX_IO_BYTES).collect();
        let data = self.read_all(source, &pieces).await?;
        let encode = move || {
            let joined = data.concat();
            drop(data);
            let stripe = Stripe::encode(origin, number, joined)?;
            let fragments: Vec<Vec<u8>> =
                (0..layout.code.width()).map(|position| stripe.fragment(position)).collect();
            Ok((stripe.header, fragments))
        };
        let (header, fragments) = rpc.compute(encode).await?.map_err(Error::of_codec)?;
        let (mut writes, mut reads) = (Vec::new(), Vec::new());
        for (position, (chain, fragment)) in chains.into_iter().zip(fragments).enumerate() {
            writes.extend(fragment_writes(chain, header.key(position), [fragment]));
            reads.push(rpc.read_fragment(chain, header.key(position), layout.fragment_bytes()));
        }
        self.write((header.origin.data, source.layout), writes).await?;
        let stored = try_join_all(reads).await?;
        let verify = move || {
            let fragments: Vec<Vec<u8>> = stored.into_iter().map(|parts| parts.concat()).collect();
            header.verify(&fragments.iter().map(Vec::as_slice).collect::<Vec<_>>())
        };
        rpc.compute(verify).await?.map_err(Error::of_codec)
    }

    /// Returns the bytes that the new layer takes.
    async fn replicate(&self, task: &ConvertTask, source: &Stack, layout: FileLayout) -> Result<u64, Error> {
        let until = task.size.div_ceil(layout.chunk_bytes.into());
        let mut listing = ChunkListing::begin(&self.files.rpc, source.clone(), 0..until).await?;
        let (mut parts, mut allocated_bytes) = (Vec::new(), 0);
        loop {
            let chunk = listing.next_batch(1).await?.pop();
            if let Some(chunk) = chunk {
                parts.extend(self.parts_of(task, source, chunk).await?);
            }
            while parts.len() >= BATCH || (chunk.is_none() && !parts.is_empty()) {
                let batch: Vec<Part> = parts.drain(..parts.len().min(BATCH)).collect();
                let bytes = batch
                    .iter()
                    .filter(|part| !part.is_hole)
                    .map(|part| in_blocks(part.piece.len.into()))
                    .sum();
                self.paced(bytes, self.copy_parts(task, (source, layout), batch)).await?;
                allocated_bytes += bytes;
            }
            if chunk.is_none() {
                return Ok(allocated_bytes);
            }
        }
    }

    /// The data of a chunk, and the holes by which it hides the layers below the sources. Each begins a block.
    async fn parts_of(
        &self,
        task: &ConvertTask,
        source: &Stack,
        chunk: Existing,
    ) -> Result<Vec<Part>, Error> {
        let (rpc, start) = (&self.files.rpc, source.start_of(chunk.index));
        let mut data = self.data_in(source, chunk).await?;
        for extent in &mut data {
            extent.len = extent.len.next_multiple_of(BLOCK_BYTES);
        }
        let has_holes = start < task.to.limit && chunk.fill != Fill::Whole;
        let holes =
            if has_holes { without(&rpc.covered(source, chunk.index).await?, &data) } else { Vec::new() };
        let mut parts = Vec::new();
        for (extents, is_hole) in [(data, false), (holes, true)] {
            for extent in extents {
                let from = start + u64::from(extent.offset);
                let len = task.size.saturating_sub(from).min(extent.len.into());
                parts.extend(
                    source.layout.pieces(from, len, MAX_IO_BYTES).map(|piece| Part { piece, is_hole }),
                );
            }
        }
        Ok(parts)
    }

    async fn copy_parts(
        &self,
        task: &ConvertTask,
        (source, layout): (&Stack, FileLayout),
        parts: Vec<Part>,
    ) -> Result<(), Error> {
        let pieces: Vec<Piece> = parts.iter().filter(|part| !part.is_hole).map(|part| part.piece).collect();
        let data = self.read_all(source, &pieces).await?;
        let (mut payloads, mut changes) = (data.iter(), Vec::new());
        for Part { piece: Piece { index, offset, len, .. }, is_hole } in parts {
            let op = if source.start_of(index) < task.to.limit {
                WriteOp::Overlay(Added(Overlay { offset, len, is_hole }))
            } else {
                WriteOp::Write { offset }
            };
            let payload = if is_hole { None } else { payloads.next() };
            changes.push(Change::new(index, op, payload.cloned().unwrap_or_default()));
        }
        self.write((task.to.data, layout), changes).await?;
        if self.read_all(&Stack::plain(task.to.data, layout), &pieces).await? == data {
            Ok(())
        } else {
            Err(Error::unexpected("a brick", "the bytes that were written"))
        }
    }
}

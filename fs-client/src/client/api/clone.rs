//! Clones: a range of one file gets the blocks of a range of another, inside each brick.
//!
//! A clone is a write under the destination's exclusive lease. It cannot be replayed later, because the source may
//! change. The client therefore commits it and flushes the size before it returns.
//!
//! Only blocks of a top layer can be shared in this way. A large file that is copied from its start shares its
//! [layers](wire::layer) instead, which takes one request to the namespace. So does a whole file of a snapshot.
//!
//! 1. Both files keep their own bytes, whatever happens to the other (`clones_and_sources_keep_their_own_bytes`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use wire::brick::WriteOp;
use wire::chunk::MAX_FILE_BYTES;
use wire::id::SessionId;
use wire::layout::{FileLayout, Piece};
use wire::meta::AttrChanges;
use wire::ranges::Ranges;
use wire::status::Status;

use super::Client;
use crate::client::file::{File, FileChunks, Turn};
use crate::client::rpc::{Change, Fill, Stack, is_virtual};
use crate::error::Error;

/// The most bytes between two flushes. A quota is overrun by at most this much.
pub(super) const STEP_BYTES: u64 = 256 << 20;
/// A shorter copy shares blocks and not layers, because each layer costs reads a lookup.
const MIN_LAYER_BYTES: u64 = 64 << 20;
/// A destination with more data than this is not searched for zeros.
const MAX_ZERO_BYTES: u64 = 64 << 10;

/// A range in two files.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) len: u64,
}

/// The [known data](wire::meta::Attr::data) in the source of a clone, at one count of its truncations.
struct KnownSource {
    data: Ranges,
    truncations: u64,
}

impl KnownSource {
    fn of(from: &File, span: Span) -> KnownSource {
        let stored = &from.inode.state().stored;
        let data = stored.attr.data.within(span.from..span.from + span.len);
        KnownSource { data, truncations: stored.versions.truncations }
    }
}

/// Whether a copy takes all chunks of a file in a snapshot. Their layers are sealed already, and sharing those works on a full
/// disk.
fn is_whole_from_snapshot(from: &File, span: Span) -> bool {
    let source = from.inode.state();
    is_virtual(from.ino()) && span.len == source.size() && !source.stored.attr.kept
}

impl Client {
    /// Copies a range by sharing the source's layers, if the destination then equals the start of the source. Returns
    /// whether it did.
    pub(super) async fn clone_layers(&self, from: &File, to: &File, span: Span) -> Result<bool, Error> {
        let end = span.to + span.len;
        let is_worthwhile = end >= MIN_LAYER_BYTES || is_whole_from_snapshot(from, span);
        if !is_worthwhile || span.len == 0 || span.from != span.to || from.ino() == to.ino() {
            return Ok(false);
        }
        let (size, is_layered) = {
            let state = to.inode.state();
            (state.size(), state.stored.attr.layered.0)
        };
        // The namespace decides whether the destination is empty, or is an earlier part of this copy.
        if size > span.to || (size > 0 && !is_layered) {
            return Ok(false);
        }
        // Programs skip the holes of the source.
        if size < span.to && !self.is_hole(from, size..span.to).await? {
            return Ok(false);
        }
        self.files.share_layers(from, to, end).await
    }

    /// Whether the bricks of a destination with this layout have the source's blocks.
    fn is_colocated(&self, source: &FileLayout, destination: &FileLayout, span: Span) -> bool {
        let (map, chunk) = (self.map(), u64::from(source.chunk_bytes));
        let is_aligned = source.is_valid()
            && source.chunk_bytes == destination.chunk_bytes
            && span.from % chunk == span.to % chunk;
        let is_same = |nth| {
            source.chain(&map, span.from / chunk + nth) == destination.chain(&map, span.to / chunk + nth)
        };
        is_aligned
            && source
                .chains(&map)
                .is_some_and(|chains| destination.chains(&map) == Some(chains) && (0..chains).all(is_same))
    }

    /// Returns whether a range can be cloned. A destination that has only zeros takes the source's layout for that.
    pub(super) async fn prepare_clone(&self, from: &File, to: &Arc<File>, span: Span) -> Result<bool, Error> {
        let source = self.settled(&from.inode).await?;
        if source.kept || !self.files.stack(&from.inode).await?.is_flat_from(span.from) {
            return Ok(false);
        }
        let turn = self.begin_change(to).await?;
        self.use_chunks((to, &turn)).await?;
        let fits = |layout: FileLayout| self.is_colocated(&source.layout, &layout, span);
        let layout = || to.inode.state().stored.attr.layout;
        let is_layered = to.inode.state().stored.attr.layered.0;
        // In another pool, the destination would not have the copies of its class.
        let is_same_pool = source.layout.pool() == layout().pool();
        let map = self.map();
        let is_sound = !source.layout.chains_of(&map, 0..MAX_FILE_BYTES).any(|chain| map.is_lost(chain));
        if !fits(layout()) && fits(source.layout) && !is_layered && is_same_pool && is_sound {
            self.files.sync(vec![to.inode.clone()]).await?;
            match self.has_only_zeros(to).await {
                Ok(true) => self.files.change_layout(to, source.layout).await?,
                // A restricted client may be allowed to write the file, but not to read it.
                Ok(false) | Err(Error::Refused { status: Status::Denied, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(fits(layout()))
    }

    /// `qemu-img` writes a block of zeros to a new image before it copies.
    async fn has_only_zeros(&self, file: &Arc<File>) -> Result<bool, Error> {
        let attr = file.inode.state().stored.attr.clone();
        let (chunk_bytes, mut left) = (u64::from(attr.layout.chunk_bytes), MAX_ZERO_BYTES);
        let mut chunks = FileChunks::new(&self.files, &file.inode, 0..attr.size.div_ceil(chunk_bytes));
        while let Some(chunk) = chunks.next().await? {
            let extents = if chunk.fill == Fill::Empty {
                Vec::new()
            } else {
                self.files.extents(&file.inode, chunk.index).await?
            };
            for extent in extents {
                let (offset, len) =
                    (chunk.index * chunk_bytes + u64::from(extent.offset), u64::from(extent.len));
                if len > left || self.read_stored(file, offset, len).await?.iter().any(|byte| *byte != 0) {
                    return Ok(false);
                }
                left -= len;
            }
        }
        Ok(true)
    }

    /// Clones the start of a range of whole blocks. Returns its length, which is 0 if the files do not allow a clone
    /// any more.
    pub(super) async fn clone_some(&self, from: &File, to: &File, span: Span) -> Result<u64, Error> {
        let (source, inode) = (self.settled(&from.inode).await?, &to.inode);
        let span = Span { len: span.len.min(STEP_BYTES), ..span };
        let turn = self.begin_change(to).await?;
        let mut deltas = BTreeMap::new();
        loop {
            self.use_chunks((to, &turn)).await?;
            // No earlier write may be replayed over the clone.
            self.files.sync(vec![inode.clone()]).await?;
            self.files.forget_data((to, &turn), &(span.to..span.to + span.len)).await?;
            let (losses, attr) =
                self.files.update(inode, |state| (state.writeback.losses(), state.stored.attr.clone()));
            let known = KnownSource::of(from, span);
            let (source_stack, stack) = (self.files.stack(&from.inode).await?, inode.state().stack(inode));
            // The source may have been truncated since the last round.
            let source_size = source.size.min(from.inode.state().size());
            if source.kept
                || !source_stack.is_flat_from(span.from)
                || stack.inherits_from(span.to)
                || source_size < span.from + span.len
                || !self.is_colocated(&source_stack.layout, &attr.layout, span)
            {
                return Ok(0);
            }
            let _budget = self.admit_clone(inode, span.len).await?;
            let Some(changes) = self.plan_clone([from, to], &source_stack, &known, span).await? else {
                // The copy that follows fails if the data is lost.
                return Ok(0);
            };
            let cloned = self.files.share_blocks(|| self.clone_target(to), changes, &mut deltas).await;
            // A source whose layer has been merged and freed would have given holes.
            let cloned = cloned.and_then(|()| self.rpc().check_layers(&source_stack));
            let delta = deltas.values_mut().map(std::mem::take).sum();
            let is_known = cloned.is_ok()
                && !known.data.is_empty()
                && self.files.keeps_known_data(&from.inode, known.truncations).await.is_ok_and(|keeps| keeps);
            self.change_cache((to, &turn), |state, now| {
                state.writeback.modify(span.to + span.len, delta, now);
                state.writeback.holes.touch(span.to..span.to + span.len);
                if is_known && state.writeback.losses() == losses {
                    let moved = |at: u64| at - span.from + span.to;
                    state
                        .writeback
                        .add_committed_data(known.data.iter().map(|part| moved(part.start)..moved(part.end)));
                }
            })
            .await?;
            match cloned {
                Ok(()) | Err(Error::SessionOver) => self.files.write_back(inode).await?,
                Err(Error::LayersChanged) => self.files.renew_layers(&from.inode).await?,
                Err(error) => return self.undo_growth((to, &turn), attr.size).await.and(Err(error)),
            }
            // The end of a session truncates the data past the stored size.
            if cloned.is_ok() && inode.state().writeback.losses() == losses {
                return Ok(span.len);
            }
        }
    }

    /// Removes what a failed clone has left past the file's earlier size.
    async fn undo_growth(&self, (file, turn): (&File, &Turn<'_>), size: u64) -> Result<(), Error> {
        let changes = AttrChanges { size: Some(size), ..AttrChanges::default() };
        self.files.change_attributes((&file.inode, turn), Some(file), &changes).await
    }

    /// One request for each chunk of the range that exists in the source or in the destination. `None` if one of them is
    /// lost.
    async fn plan_clone(
        &self,
        [from, to]: [&File; 2],
        source: &Stack,
        known: &KnownSource,
        span: Span,
    ) -> Result<Option<Vec<Change>>, Error> {
        let chunk_bytes = u64::from(source.layout.chunk_bytes);
        let pieces: Vec<_> = source.layout.pieces(span.from, span.len, source.layout.chunk_bytes).collect();
        let chunks_of = async |file: &File, offset: u64| -> Result<Option<BTreeSet<u64>>, Error> {
            let first = offset / chunk_bytes;
            let mut chunks = FileChunks::new(&self.files, &file.inode, first..first + pieces.len() as u64);
            let chunks = chunks.next_batch(pieces.len()).await?;
            Ok(chunks.iter().map(|chunk| (chunk.fill != Fill::Lost).then_some(chunk.index - first)).collect())
        };
        let Some(mut existing) = chunks_of(from, span.from).await? else { return Ok(None) };
        let has_data = |piece: &Piece| {
            known.data.overlaps(span.from + piece.at..span.from + piece.at + u64::from(piece.len))
        };
        if (0..).zip(&pieces).any(|(nth, piece)| has_data(piece) && !existing.contains(&nth)) {
            return Ok(None);
        }
        let Some(overwritten) = chunks_of(to, span.to).await? else { return Ok(None) };
        existing.extend(overwritten);
        let changes = (0..).zip(pieces).filter(|(nth, _)| existing.contains(nth)).map(|(nth, piece)| {
            let op = WriteOp::Clone { from: source.key(piece.index), offset: piece.offset, len: piece.len };
            Change { source: Some(source.file), ..Change::new(span.to / chunk_bytes + nth, op, Bytes::new()) }
        });
        Ok(Some(changes.collect()))
    }

    /// The session and the layers for a round of clone requests.
    fn clone_target(&self, to: &File) -> Result<(SessionId, Stack), Error> {
        self.files.update(&to.inode, |state| {
            state.admit(Some(to))?;
            state.version += 1;
            let grant = state.writeback.lease.grant().ok_or(Error::SessionOver)?;
            Ok((grant.session, state.stack(&to.inode)))
        })
    }
}

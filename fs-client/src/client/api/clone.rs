//! Clones: a range of one file gets the blocks of a range of another, inside each brick.
//!
//! A clone is a write under the destination's exclusive lease. It cannot be replayed later, because the source may
//! change. The client therefore commits it and flushes the size before it returns.
//!
//! 1. Both files keep their own bytes, whatever happens to the other (`clones_and_sources_keep_their_own_bytes`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use wire::brick::WriteOp;
use wire::chunk::ChunkKey;
use wire::durability::Verdict;
use wire::id::Ino;
use wire::layout::FileLayout;
use wire::meta::AttrChanges;
use wire::status::Status;

use super::Client;
use crate::client::file::{File, Turn};
use crate::client::rpc::{Changed, ChunkListing, Fill};
use crate::error::Error;
use crate::stuck::part_of_operation;

/// The most bytes between two flushes. A quota is overrun by at most this much.
pub(super) const STEP_BYTES: u64 = 256 << 20;
/// A destination with more data than this is not searched for zeros.
const MAX_ZERO_BYTES: u64 = 64 << 10;

/// A range in two files.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) len: u64,
}

/// The requests of one step, by the index of the destination's chunk.
type Changes = BTreeMap<u64, WriteOp>;

impl Client {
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
        if source.kept {
            return Ok(false);
        }
        let turn = self.begin_change(to).await?;
        self.use_chunks((to, &turn)).await?;
        let fits = |layout: FileLayout| self.is_colocated(&source.layout, &layout, span);
        let layout = || to.inode.state().stored.attr.layout;
        if !fits(layout()) && fits(source.layout) {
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
        let mut chunks =
            ChunkListing::begin(self.rpc(), attr.ino, attr.layout, 0, attr.size.div_ceil(chunk_bytes))
                .await?;
        while let Some(chunk) = chunks.next().await? {
            let extents = if chunk.fill == Fill::Empty {
                Vec::new()
            } else {
                self.rpc().extents(attr.ino, &attr.layout, chunk.index).await?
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
            let (losses, attr) =
                self.files.update(inode, |state| (state.writeback.losses(), state.stored.attr.clone()));
            if source.kept
                || source.size < span.from + span.len
                || !self.is_colocated(&source.layout, &attr.layout, span)
            {
                return Ok(0);
            }
            let _budget = self.admit_clone(inode, span.len).await?;
            let changes =
                self.plan_clone([(source.ino, source.layout), (attr.ino, attr.layout)], span).await?;
            let cloned = self.clone_chunks(to, &changes, &mut deltas).await;
            let delta = deltas.values_mut().map(std::mem::take).sum();
            self.change_cache((to, &turn), |state, now| {
                state.writeback.modify(span.to + span.len, delta, now)
            })
            .await?;
            match cloned {
                Ok(()) | Err(Error::SessionOver) => self.files.write_back(inode).await?,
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

    /// One request for each chunk of the range that exists in the source or in the destination.
    async fn plan_clone(&self, files: [(Ino, FileLayout); 2], span: Span) -> Result<Changes, Error> {
        let [(source, layout), _] = files;
        let chunk_bytes = u64::from(layout.chunk_bytes);
        let pieces: Vec<_> = layout.pieces(span.from, span.len, layout.chunk_bytes).collect();
        let mut existing = BTreeSet::new();
        for ((ino, layout), first) in files.into_iter().zip([span.from / chunk_bytes, span.to / chunk_bytes])
        {
            let mut listing =
                ChunkListing::begin(self.rpc(), ino, layout, first, first + pieces.len() as u64).await?;
            existing.extend(listing.next_indexes(pieces.len()).await?.into_iter().map(|index| index - first));
        }
        let changes = (0..).zip(pieces).filter(|(nth, _)| existing.contains(nth)).map(|(nth, piece)| {
            (
                span.to / chunk_bytes + nth,
                WriteOp::Clone { from: piece.key(source), offset: piece.offset, len: piece.len },
            )
        });
        Ok(changes.collect())
    }

    /// Sends the requests until the bricks have committed them. `deltas` gets the space of each chunk, counted once.
    async fn clone_chunks(
        &self,
        to: &File,
        changes: &Changes,
        deltas: &mut BTreeMap<u64, i64>,
    ) -> Result<(), Error> {
        let (mut retry, mut left) = (self.rpc().retry(), changes.clone());
        while !left.is_empty() {
            let mut all = BTreeMap::new();
            for (index, changed) in self.send_clones(to, &left).await? {
                deltas.entry(index).or_insert(changed.allocated_delta_bytes);
                all.insert(index, changed.holders);
            }
            let bricks =
                all.values().flat_map(|holders| holders.replicas.iter()).map(|holder| holder.brick).collect();
            let commits = self.rpc().commit(bricks, retry.deadline()).await;
            left.retain(|index, _| {
                all.get(index).is_none_or(|holders| commits.judge(holders) != Verdict::Durable)
            });
            if !left.is_empty() {
                retry.pause("the bricks to commit", "one of them has restarted or does not answer").await?;
            }
        }
        Ok(())
    }

    /// Returns only when no request is in flight any more.
    async fn send_clones(&self, to: &File, changes: &Changes) -> Result<Vec<(u64, Changed)>, Error> {
        let (grant, layout) = self.files.update(&to.inode, |state| {
            state.admit(Some(to))?;
            state.version += 1;
            Ok::<_, Error>((
                state.writeback.lease.grant().ok_or(Error::SessionOver)?,
                state.stored.attr.layout,
            ))
        })?;
        let mut calls = JoinSet::new();
        for (index, change) in changes.clone() {
            let (files, key) = (self.files.clone(), ChunkKey { ino: to.ino(), index });
            calls.spawn(part_of_operation(async move {
                let _slot = files.flight_slots.permits.acquire().await;
                let changed = files.rpc.change(
                    (grant.session, || true),
                    (&layout, key),
                    (change, Bytes::new()),
                    files.rpc.deadline(),
                );
                Ok((index, changed.await?))
            }));
        }
        calls.join_all().await.into_iter().collect()
    }
}

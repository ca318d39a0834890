//! Uses a file's [layers](wire::layer): renews their list, lists chunks through them, and makes the writes that hide
//! lower layers.
//!
//! 1. Work that meets an outdated list is repeated with a new one (`reads_outlive_merges`).
//! 2. A write never changes the inherited bytes beside it (`layered_files_match_their_copies`).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{Extent, Overlay, WriteOp};
use wire::chunk::BLOCK_BYTES;
use wire::layer::Layer;
use wire::layout::Piece;
use wire::meta::{Attr, CloneFile, FileState, FsReply, FsRequest, LeaseRequest};
use wire::status::{FsError, Status};
use wire::version::Added;

use super::Files;
use super::handle::File;
use super::inode::{Inode, State};
use crate::client::rpc::{Change, ChunkListing, Existing, Fill, RequestTime, Stack, Validity, is_virtual};
use crate::client::writeback::Content;
use crate::error::Error;

impl State {
    /// Where the file's chunks are, by the stored state.
    pub(crate) fn stack(&self, inode: &Inode) -> Stack {
        let Attr { layout, layered, .. } = self.stored.attr;
        if layered.0 && self.stored.layers.is_empty() {
            // The state is made from attributes. This list has expired from the start.
            return Stack::new(inode.ino, layout, &[Layer::base(inode.ino, layout)], Validity::Unconfirmed);
        }
        Stack::of(inode.ino, &self.stored.attr, &self.stored.layers, self.validity())
            .with_holes(self.stored.holes.0.clone())
    }

    /// [`State::stack`] for a reader, which can rely on the known holes.
    pub(crate) fn stack_with_holes(&self, inode: &Inode) -> Stack {
        self.stack(inode).with_known_holes(self.known_holes())
    }

    fn validity(&self) -> Validity {
        match self.layers_confirmed {
            // The namespace converts no file that is leased.
            _ if !self.stored.attr.layered.0 && self.writeback.lease.grant().is_some() => Validity::Lasting,
            Some(asked) => Validity::Confirmed(asked),
            None => Validity::Unconfirmed,
        }
    }

    /// See [`Stack::is_old`].
    fn is_list_old(&self) -> bool {
        self.stored.attr.layered.0 && self.validity().is_old()
    }

    /// Whether a reply has the stored list of layers.
    pub(super) fn has_layers_of(&self, file: &FileState) -> bool {
        let stored = &self.stored.layers;
        file.attr.layered == self.stored.attr.layered
            && file.layers.len() == stored.len()
            && file.layers.iter().zip(stored.iter()).all(|(new, old)| new.is_same(old))
    }

    /// Notes the layers in the reply to a request of this time.
    pub(super) fn confirm_layers(&mut self, file: &FileState, asked: RequestTime) {
        if self.has_layers_of(file) {
            self.layers_confirmed = Some(asked);
        }
    }
}

impl Files {
    /// Runs work that asks the bricks about a file, with the file's present layers (rule 1).
    pub(crate) async fn with_layers<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        mut work: impl FnMut(Stack) -> F,
    ) -> Result<T, Error> {
        let (mut retry, mut is_old) = (self.rpc.retry(), inode.state().is_list_old());
        loop {
            if is_old {
                Box::pin(self.renew_layers(inode)).await?;
            }
            let stack = inode.state().stack_with_holes(inode);
            let begun = Instant::now();
            match work(stack).await {
                Err(Error::LayersChanged) if !is_old => {
                    is_old = true;
                    continue;
                }
                Err(Error::LayersChanged) => {}
                done => return done,
            }
            // The work has its own deadline.
            retry.excuse(begun.elapsed());
            retry.pause("the layers of the file", "they keep changing").await?;
        }
    }

    /// Asks the namespace for a file's layers.
    pub(crate) async fn renew_layers(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        self.fetch(inode, LeaseRequest::Layers(Added(inode.ino))).await.map(drop)
    }

    /// A file's layers, with enough time left for some requests.
    pub(crate) async fn stack(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<Stack, Error> {
        self.with_layers(inode, |stack| std::future::ready(self.rpc.check_layers(&stack).map(|()| stack)))
            .await
    }

    /// Where a chunk of a file holds data.
    pub(crate) async fn extents(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        index: u64,
    ) -> Result<Vec<Extent>, Error> {
        self.with_layers(inode, |stack| async move { self.rpc.extents(&stack, index).await }).await
    }

    /// [`Files::extents`] for the usage. Within `bytes` of the file it has no hole of a coded layer, even if that takes a
    /// read.
    pub(crate) async fn used_extents(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        index: u64,
        bytes: &Range<u64>,
    ) -> Result<Vec<Extent>, Error> {
        self.with_layers(inode, |stack| async move {
            match self.rpc.extents(&stack.clone().probing(bytes.clone()), index).await {
                // Bytes that this client cannot read count as data.
                Err(Error::Corrupt { .. } | Error::Refused { status: Status::Denied, .. }) => {
                    self.rpc.extents(&stack, index).await
                }
                extents => extents,
            }
        })
        .await
    }

    /// Takes the data past `size` off the allocated bytes of a sparse file that is about to be truncated. The bricks report
    /// nothing of the lower layers, which the truncation only hides. The caller has the exclusive lease.
    pub(crate) async fn uncount_from(self: &Arc<Self>, inode: &Arc<Inode>, size: u64) -> Result<(), Error> {
        if size == 0 || !inode.state().stack(inode).inherits_from(0) {
            return Ok(());
        }
        self.send(inode).await?;
        let attr = inode.state().view();
        // The size alone determines the space of a file without holes.
        if size >= attr.size || attr.allocated_bytes >= attr.size {
            return Ok(());
        }
        let (block, chunk_bytes) = (u64::from(BLOCK_BYTES), u64::from(attr.layout.chunk_bytes));
        let removed = size.next_multiple_of(block)..attr.size.next_multiple_of(block);
        let mut chunks = FileChunks::new(self, inode, size / chunk_bytes..attr.size.div_ceil(chunk_bytes));
        let mut bytes: u64 = 0;
        while let Some(Existing { index, fill }) = chunks.next().await? {
            let extents = match fill {
                Fill::Empty => Vec::new(),
                Fill::Part | Fill::Lost => self.used_extents(inode, index, &removed).await?,
                Fill::Whole => vec![Extent { offset: 0, len: attr.layout.chunk_bytes }],
            };
            let in_file =
                |offset: u32| (index * chunk_bytes + u64::from(offset)).clamp(removed.start, removed.end);
            for extent in extents {
                bytes +=
                    in_file(extent.end()).next_multiple_of(block) - in_file(extent.offset) / block * block;
            }
        }
        let now = self.rpc.clock.now();
        self.update(inode, |state| {
            if bytes > 0 && state.is_exclusive() {
                state.writeback.modify(0, -bytes.cast_signed(), now);
            }
        });
        Ok(())
    }

    /// The request for a write or a hole that begins in a block which the top layer inherits (rule 2).
    pub(super) async fn overlay(
        &self,
        stack: &Stack,
        piece: Piece,
        content: &Content,
    ) -> Result<Change, Error> {
        let (data, is_hole) = match content {
            Content::Data(bytes) => (bytes.clone(), false),
            Content::Zeros(_) => (Bytes::new(), true),
        };
        let overlay = Overlay { offset: piece.offset, len: piece.len, is_hole };
        let blocks = overlay.blocks();
        let (before, after, below) = tokio::try_join!(
            self.inherited(stack, piece.index, blocks.start * BLOCK_BYTES..overlay.offset),
            self.inherited(stack, piece.index, overlay.end()..blocks.end * BLOCK_BYTES),
            self.rpc.below(stack, piece.index, blocks.clone()),
        )?;
        let zeros = vec![0; (overlay.offset % BLOCK_BYTES) as usize - before.len()];
        let parts = [&before[..], &zeros[..], &data[..], &after[..]];
        let has_edges = !(before.is_empty() && zeros.is_empty() && after.is_empty());
        let payload = if has_edges { parts.concat().into() } else { data };
        Ok(Change { below, ..Change::new(piece.index, WriteOp::Overlay(Added(overlay)), payload) })
    }

    /// Some bytes of a chunk, as far as the top layer may inherit them. Zeros follow. The read includes the top layer,
    /// so that a corrupt block fails no write once it is hidden.
    async fn inherited(&self, stack: &Stack, index: u64, bytes: Range<u32>) -> Result<Bytes, Error> {
        let limit = stack.in_chunk(index).get(1).map_or(0, |below| below.visible_bytes);
        let len = bytes.end.min(limit).saturating_sub(bytes.start);
        if len == 0 {
            return Ok(Bytes::new());
        }
        match self.rpc.read_piece(stack, Piece { index, offset: bytes.start, len, at: 0 }).await {
            // A restricted client may be allowed to write the file, but not to read it. The head replaces the zeros.
            Err(Error::Refused { status: Status::Denied, .. }) => Ok(Bytes::new()),
            read => read,
        }
    }

    /// Makes the first `len` bytes of one file the content of another, by sharing its layers. Returns false if the
    /// files do not allow that.
    pub(crate) async fn share_layers(
        self: &Arc<Self>,
        from: &File,
        to: &File,
        len: u64,
    ) -> Result<bool, Error> {
        // The leader would recall these leases, which takes longer.
        for inode in [&from.inode, &to.inode] {
            let _alone = inode.order.write().await;
            self.release(inode).await?;
        }
        self.until_trusted(Some(to)).await?;
        let session = self.rpc.session.id();
        to.not_lost()?;
        let (source, snapshot) = match self.rpc.snapshots.origin(from.ino()) {
            Some(origin) => (origin.ino, Some(origin.view.snapshot)),
            None if is_virtual(from.ino()) => return Err(FsError::Stale.into()),
            None => (from.ino(), None),
        };
        let clone = CloneFile { from: source, snapshot, to: to.ino(), len };
        let reply =
            self.namespace.fs_in(session, FsRequest::Lease(LeaseRequest::CloneFile(Added(clone)))).await;
        self.namespace.note_change();
        self.update(&to.inode, |state| match reply {
            Ok(FsReply::File(file)) => {
                state.own_mtime = Some(file.attr.mtime);
                state.learn(*file, None);
                Ok(true)
            }
            Ok(FsReply::Superseded) | Err(Error::SessionOver) => Ok(false),
            Ok(_) => Err(Error::unexpected("the namespace", "a file")),
            Err(error) => {
                // The clone may have been made.
                state.is_known = false;
                Err(error)
            }
        })
    }
}

/// Lists the chunks that a file has in any of its layers, for as long as that takes.
pub(crate) struct FileChunks<'a> {
    files: &'a Arc<Files>,
    inode: &'a Arc<Inode>,
    /// The indexes that are still to be listed.
    indexes: Range<u64>,
    /// It begins again when its layers are outdated.
    listing: Option<ChunkListing>,
}

impl<'a> FileChunks<'a> {
    pub(crate) fn new(files: &'a Arc<Files>, inode: &'a Arc<Inode>, indexes: Range<u64>) -> Self {
        FileChunks { files, inode, indexes, listing: None }
    }

    /// The next chunk that exists.
    pub(crate) async fn next(&mut self) -> Result<Option<Existing>, Error> {
        Ok(self.next_batch(1).await?.pop())
    }

    /// The next chunks that exist. There are fewer than `most` only at the end.
    pub(crate) async fn next_batch(&mut self, most: usize) -> Result<Vec<Existing>, Error> {
        let (rpc, mut earlier) = (&self.files.rpc, self.listing.take());
        let list = |stack| {
            let (earlier, indexes) = (earlier.take(), self.indexes.clone());
            async move {
                let mut listing = match earlier {
                    Some(listing) => listing,
                    None => ChunkListing::begin(rpc, stack, indexes).await?,
                };
                listing.next_batch(most).await.map(|chunks| (listing, chunks))
            }
        };
        let (listing, chunks) = self.files.with_layers(self.inode, list).await?;
        self.indexes.start = chunks.last().map_or(self.indexes.start, |last| last.index + 1);
        self.listing = Some(listing);
        Ok(chunks)
    }
}

//! `SEEK_DATA` and `SEEK_HOLE`.

use std::ops::Range;
use std::sync::Arc;

use wire::brick::Extent;
use wire::chunk::BLOCK_BYTES;
use wire::meta::Attr;

use super::Client;
use crate::client::file::{File, FileChunks, Inode};
use crate::client::rpc::Fill;
use crate::error::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sought {
    Data,
    Hole,
}

/// The first offset at or after `at` that matches `sought`, in the chunk that begins at `start`. `None` means that the
/// search continues in the next chunk. Data ends at a block boundary, as on other filesystems, though bricks know the
/// exact end. Otherwise the rest of the last block would be a hole in a file that was extended first.
fn find(sought: Sought, at: u64, start: u64, chunk_bytes: u64, extents: &[Extent]) -> Option<u64> {
    let ranges = extents.iter().map(|e| {
        let from = start + u64::from(e.offset);
        (from, (from + u64::from(e.len)).next_multiple_of(u64::from(BLOCK_BYTES)))
    });
    match sought {
        Sought::Data => ranges.filter(|(_, to)| *to > at).map(|(from, _)| from.max(at)).next(),
        Sought::Hole => {
            let mut here = at;
            for (from, to) in ranges {
                if here < from {
                    break;
                }
                here = here.max(to);
            }
            (here < start + chunk_bytes).then_some(here)
        }
    }
}

impl Client {
    /// Where data begins, from `offset` on.
    ///
    /// # Errors
    /// [`Error::NoData`] if there is none, or `offset` is at or beyond the end.
    pub async fn seek_data(&self, file: &Arc<File>, offset: u64) -> Result<u64, Error> {
        self.run("seek", file.ino(), self.seek(file, offset, Sought::Data)).await
    }

    /// Where a hole begins, from `offset` on; the end of the file is one.
    ///
    /// # Errors
    /// [`Error::NoData`] if `offset` is at or beyond the end.
    pub async fn seek_hole(&self, file: &Arc<File>, offset: u64) -> Result<u64, Error> {
        self.run("seek", file.ino(), self.seek(file, offset, Sought::Hole)).await
    }

    pub(super) async fn seek(&self, file: &File, offset: u64, sought: Sought) -> Result<u64, Error> {
        let attr = self.settled(&file.inode).await?;
        if offset >= attr.size {
            return Err(Error::NoData);
        }
        if attr.kept || !attr.layout.is_valid() {
            // An inline file has no holes.
            return Ok(if sought == Sought::Data { offset } else { attr.size });
        }
        // Known data needs no request. It is no hole even if it is lost, so that a copy does not skip it.
        let known_from = |at: u64| attr.data.parts_of(at..attr.size).next();
        if sought == Sought::Data {
            let Some(known) = known_from(offset) else {
                return self.seek_chunks(file, &attr, offset, sought).await;
            };
            if known.start == offset {
                return Ok(offset);
            }
            return match self
                .seek_chunks(file, &Attr { size: known.start, ..attr.clone() }, offset, sought)
                .await
            {
                Err(Error::NoData) => Ok(known.start),
                found => found,
            };
        }
        let mut at = offset;
        loop {
            if let Some(known) = known_from(at).filter(|known| known.start == at) {
                at = known.end.next_multiple_of(BLOCK_BYTES.into());
            }
            if at >= attr.size {
                return Ok(attr.size);
            }
            at = self.seek_chunks(file, &attr, at, sought).await?;
            if known_from(at).is_none_or(|known| known.start > at) {
                return Ok(at);
            }
        }
    }

    /// Seeks in the chunks that the bricks have, up to the size in `attr`.
    async fn seek_chunks(&self, file: &File, attr: &Attr, offset: u64, sought: Sought) -> Result<u64, Error> {
        let size = attr.size;
        let chunk_bytes = u64::from(attr.layout.chunk_bytes.max(1));
        let found = |at: u64| match sought {
            Sought::Data if at >= size => Err(Error::NoData),
            Sought::Data | Sought::Hole => Ok(at.min(size)),
        };
        // Most questions are answered by the chunk they begin in.
        let first = offset / chunk_bytes;
        let extents = self.files.extents(&file.inode, first).await?;
        if let Some(at) = find(sought, offset, first * chunk_bytes, chunk_bytes, &extents) {
            return found(at);
        }
        let until = size.div_ceil(chunk_bytes);
        let mut chunks = FileChunks::new(&self.files, &file.inode, first + 1..until);
        // The first chunk that has not been examined.
        let mut next = first + 1;
        while let Some(chunk) = chunks.next().await? {
            let start = chunk.index * chunk_bytes;
            let at = match (sought, chunk.fill) {
                (Sought::Hole, _) if chunk.index > next => Some(next * chunk_bytes),
                (Sought::Hole, Fill::Empty) | (Sought::Data, Fill::Whole) => Some(start),
                (Sought::Hole, Fill::Whole) | (Sought::Data, Fill::Empty) => None,
                (_, Fill::Part | Fill::Lost) => {
                    let extents = self.files.extents(&file.inode, chunk.index).await?;
                    find(sought, start, start, chunk_bytes, &extents)
                }
            };
            if let Some(at) = at {
                return found(at);
            }
            next = chunk.index + 1;
        }
        match sought {
            Sought::Data => Err(Error::NoData),
            Sought::Hole => found(next.saturating_mul(chunk_bytes)),
        }
    }

    /// Whether a file has no data in these bytes.
    pub(super) async fn is_hole(&self, file: &File, bytes: Range<u64>) -> Result<bool, Error> {
        match self.seek(file, bytes.start, Sought::Data).await {
            Ok(data) => Ok(data >= bytes.end),
            Err(Error::NoData) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// The attributes of a file, once the bricks have committed every write to it that has returned.
    pub(super) async fn settled(&self, inode: &Arc<Inode>) -> Result<Attr, Error> {
        self.files.commit_data(inode).await?;
        if !inode.state().writeback.is_clean() {
            // The end of the session would trim the chunks past the stored size while the caller lists or clones them.
            self.files.sync(vec![inode.clone()]).await?;
        }
        self.files.make_current(inode).await?;
        let state = inode.state();
        Ok(Attr { size: state.size(), ..state.stored.attr.clone() })
    }

    /// Whether some of these bytes take no space yet.
    pub(super) async fn has_hole(&self, inode: &Arc<Inode>, bytes: Range<u64>) -> Result<bool, Error> {
        self.files.send(inode).await?;
        let Attr { layout, kept, allocated_bytes, .. } = inode.state().stored.attr;
        if kept || !layout.is_valid() {
            return Ok(bytes.end > allocated_bytes);
        }
        let chunk_bytes = u64::from(layout.chunk_bytes);
        for index in bytes.start / chunk_bytes..bytes.end.div_ceil(chunk_bytes) {
            let (start, extents) =
                (index * chunk_bytes, self.files.used_extents(inode, index, &bytes).await?);
            if let Some(hole) = find(Sought::Hole, bytes.start.max(start), start, chunk_bytes, &extents) {
                return Ok(hole < bytes.end);
            }
        }
        Ok(false)
    }
}

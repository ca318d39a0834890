//! Finds the bytes in which two versions of a file may differ, from their [layers](wire::layer). It reads no data.
//!
//! The newer version consists of the older one's top layer and of some layers above it. It differs where those cover a
//! block, and where the two show the common layer up to different offsets.
//!
//! 1. The ranges turn the older version into the newer one (`layered_files_match_their_copies`).

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::try_join_all;

use super::Client;
use crate::client::file::File;
use crate::client::rpc::{ChunkListing, Existing, Fill, Stack};
use crate::error::Error;

/// The chunks that are examined with one list of layers.
const BATCH: usize = 128;

/// The differences up to some chunk.
struct Found {
    ranges: Vec<Range<u64>>,
    /// The next chunk to examine, unless all are done.
    next: Option<u64>,
}

impl Found {
    fn only(range: Range<u64>) -> Found {
        Found { ranges: vec![range], next: None }
    }
}

impl Client {
    /// The ranges of `new` within `bytes` that may differ from `old`. They are sorted and not adjacent. Everywhere else,
    /// `new` equals `old` after a truncation to the size of `new`. A range can be a hole.
    ///
    /// The ranges are small if `new` descends from `old`: it is the same file in a later snapshot, or a clone. Otherwise
    /// everything counts as changed. Neither file should be written meanwhile.
    ///
    /// # Errors
    /// If a handle is not open for reading, or the namespace or the bricks do not answer.
    pub async fn changed_ranges(
        &self,
        old: &Arc<File>,
        new: &Arc<File>,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>, Error> {
        self.run("compare", new.ino(), self.differences(old, new, bytes)).await
    }

    async fn differences(&self, old: &File, new: &File, bytes: Range<u64>) -> Result<Vec<Range<u64>>, Error> {
        if !(old.options.read && new.options.read) {
            return Err(Error::BadHandle("reading"));
        }
        let (old_attr, new_attr) = (self.settled(&old.inode).await?, self.settled(&new.inode).await?);
        let bytes = bytes.start..bytes.end.min(new_attr.size);
        let has_chunks = [&old_attr, &new_attr].iter().all(|attr| !attr.kept && attr.layout.is_valid());
        if !has_chunks || bytes.is_empty() {
            return Ok(normalized(vec![bytes.clone()], &bytes));
        }
        // A merge renames a layer, so both lists should be of the same moment.
        for (file, attr) in [(old, &old_attr), (new, &new_attr)] {
            if attr.layered.0 {
                self.files.renew_layers(&file.inode).await?;
            }
        }
        let chunk_bytes = u64::from(new_attr.layout.chunk_bytes);
        let (mut next, until) = (Some(bytes.start / chunk_bytes), bytes.end.div_ceil(chunk_bytes));
        let (mut ranges, old_size) = (Vec::new(), old_attr.size);
        while let Some(from) = next {
            let compare = |stack: Stack| async move {
                let older = self.files.stack(&old.inode).await?;
                self.compare((&older, old_size), &stack, from..until).await
            };
            let found = self.files.with_layers(&new.inode, compare).await?;
            ranges.extend(found.ranges);
            next = found.next;
        }
        Ok(normalized(ranges, &bytes))
    }

    /// Examines the first of these chunks.
    async fn compare(
        &self,
        (old, old_size): (&Stack, u64),
        new: &Stack,
        indexes: Range<u64>,
    ) -> Result<Found, Error> {
        let common = new.visible().enumerate().find(|(_, (data, _))| *data == old.top().data);
        let Some((depth, (_, visible_end))) = common else {
            return Ok(Found::only(0..u64::MAX));
        };
        let shown_by_one = visible_end.min(old_size)..visible_end.max(old_size);
        let Some(upper) = new.upper(depth) else { return Ok(Found::only(shown_by_one)) };
        let chunks = ChunkListing::begin(self.rpc(), upper.clone(), indexes).await?.next_batch(BATCH).await?;
        let covered: Vec<_> = chunks.iter().map(|chunk| self.covered(&upper, *chunk)).collect();
        let ranges = try_join_all(covered).await?.into_iter().flatten().chain([shown_by_one]).collect();
        Ok(Found { ranges, next: chunks.get(BATCH - 1).map(|last| last.index + 1) })
    }

    /// The bytes of the file that these layers cover in one chunk.
    async fn covered(
        &self,
        upper: &Stack,
        Existing { index, fill }: Existing,
    ) -> Result<Vec<Range<u64>>, Error> {
        let chunk_bytes = upper.layout.chunk_bytes;
        let in_file = |from: u32, to: u32| {
            let start = index * u64::from(chunk_bytes);
            start + u64::from(from)..start + u64::from(to)
        };
        // A lost chunk may have changed anywhere.
        if matches!(fill, Fill::Whole | Fill::Lost) {
            return Ok(vec![in_file(0, chunk_bytes)]);
        }
        let extents = self.rpc().covered(upper, index).await?;
        Ok(extents.iter().map(|extent| in_file(extent.offset, extent.end())).collect())
    }
}

/// The union of ranges within `bytes`, in order.
fn normalized(mut ranges: Vec<Range<u64>>, bytes: &Range<u64>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut union: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        let range = range.start.max(bytes.start)..range.end.min(bytes.end);
        match union.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => union.push(range),
        }
    }
    union
}

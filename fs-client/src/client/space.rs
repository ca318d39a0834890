//! Space of files: holes made, found and kept when copying.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::brick::Extent;
use wire::chunk::{BLOCK_BYTES, MAX_FILE_BYTES};
use wire::id::Ino;
use wire::layout::FileLayout;
use wire::meta::{Attr, FsReply, FsRequest, Timestamp, WriteReport};
use wire::status::FsError;

use super::guards;
use super::held::Content;
use super::inode::{Flight, OpenInode};
use super::open::File;
use super::read::Reader;
use super::retry::Retry;
use super::survey::{Fill, Survey};
use super::write::Position;
use super::{Client, Shared};
use crate::error::Error;
use crate::locked;
use crate::stuck::part_of_operation;

/// Chunks changed at the same time.
const BATCH: usize = 32;
/// A hole of at most so many chunks is made also in those that do not exist: bricks may have lost one that somebody sends again, beneath the hole.
/// Of longer ones bricks are told once for all that do not, and the namespace, for when they have forgotten that.
const FEW_CHUNKS: u64 = 64;
/// Bytes read at once when copying; with what writing behind keeps, all the memory it takes.
const COPY_BYTES: u64 = 4 << 20;

/// What `fallocate` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallocateMode {
    /// The file is at least that long afterwards (unless `keep_size`). Nothing is set aside on
    /// the bricks: it only fails if there is not room enough now.
    Allocate {
        /// The size stays.
        keep_size: bool,
    },
    /// The range becomes a hole; the size stays.
    PunchHole,
    /// The range reads as zeros.
    ZeroRange {
        /// The size stays.
        keep_size: bool,
    },
}

/// What [`Client::seek_data`] and [`Client::seek_hole`] look for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sought {
    Data,
    Hole,
}

impl Client {
    /// Changes what is allocated for a range.
    ///
    /// # Errors
    /// [`FsError::NoSpace`] if there is not room enough, among others.
    pub async fn fallocate(
        &self,
        file: &Arc<File>,
        mode: FallocateMode,
        offset: u64,
        len: u64,
    ) -> Result<(), Error> {
        let work = self.shared.fallocate(file, mode, offset, len);
        self.shared.operations.run("fallocate", file.ino(), work).await
    }

    /// Where data begins, from `offset` on.
    ///
    /// # Errors
    /// [`Error::NoData`] if there is none, or `offset` is at or beyond the end.
    pub async fn seek_data(&self, file: &Arc<File>, offset: u64) -> Result<u64, Error> {
        self.shared.operations.run("seek", file.ino(), self.shared.seek(file, offset, Sought::Data)).await
    }

    /// Where a hole begins, from `offset` on; the end of the file is one.
    ///
    /// # Errors
    /// [`Error::NoData`] if `offset` is at or beyond the end.
    pub async fn seek_hole(&self, file: &Arc<File>, offset: u64) -> Result<u64, Error> {
        self.shared.operations.run("seek", file.ino(), self.shared.seek(file, offset, Sought::Hole)).await
    }

    /// Copies a range, holes as holes; returns how many bytes, fewer only at the source's end.
    ///
    /// # Errors
    /// [`FsError::Invalid`] if the ranges overlap within one file, among others.
    pub async fn copy_range(
        &self,
        from: &Arc<File>,
        from_offset: u64,
        to: &Arc<File>,
        to_offset: u64,
        len: u64,
    ) -> Result<u64, Error> {
        self.shared.may_change()?;
        let work = self.shared.copy_range(from, from_offset, to, to_offset, len);
        self.shared.operations.run("copy", from.ino(), work).await
    }
}

/// Whether a hole over these bytes touches more than [`FEW_CHUNKS`].
fn is_long(layout: &FileLayout, bytes: Range<u64>) -> bool {
    let chunk_bytes = u64::from(layout.chunk_bytes.max(1));
    bytes.end.div_ceil(chunk_bytes) - bytes.start / chunk_bytes > FEW_CHUNKS
}

/// The first place at or after `at` in a chunk that begins at `start` which is what is sought;
/// `None`: look in the next chunk. Data ends with a block, as on other filesystems, though bricks know where in it the last write ended:
/// the rest of a file's last block would be a hole of its own where the file was made long first.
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

impl Shared {
    async fn fallocate(
        self: &Arc<Self>,
        file: &Arc<File>,
        mode: FallocateMode,
        offset: u64,
        len: u64,
    ) -> Result<(), Error> {
        self.until_known(file.ino()).await?;
        if !file.options.write {
            return Err(Error::BadHandle("writing"));
        }
        if len == 0 {
            return Err(FsError::Invalid.into());
        }
        let end = offset.checked_add(len).filter(|end| *end <= MAX_FILE_BYTES).ok_or(FsError::TooLarge)?;
        self.may_change()?;
        self.until_trusted(file).await?;
        file.not_lost()?;
        self.tell_writer(file)?;
        let grows = match mode {
            FallocateMode::Allocate { keep_size } => {
                self.need_room(file.ino(), len).await?;
                !keep_size
            }
            FallocateMode::PunchHole => {
                self.punch(file, offset, end).await?;
                false
            }
            FallocateMode::ZeroRange { keep_size } => {
                self.punch(file, offset, end).await?;
                !keep_size
            }
        };
        if grows { self.grow(&file.inode, end).await } else { Ok(()) }
    }

    /// Refuses unless so many bytes are free. Bricks that are all away are not full: they are waited for, as by a write
    /// (`fallocate_waits_for_bricks_that_are_away`).
    async fn need_room(&self, ino: Ino, bytes: u64) -> Result<(), Error> {
        let mut retry = Retry::until(&self.outside.metrics, Instant::now() + self.outside.config.deadline);
        loop {
            let map = self.map();
            if self.room(ino).await?.free_bytes >= bytes {
                return Ok(());
            }
            self.refresh_map(map.epoch).await;
            let are_away = !map.bricks.is_empty() && map.bricks.values().all(|brick| !brick.alive);
            if !are_away && self.map().epoch == map.epoch {
                return Err(FsError::NoSpace.into());
            }
            self.pause_for_map(&mut retry, map.epoch, "room for the file", "no brick is alive").await?;
        }
    }

    /// Makes the file at least so long. Where others cut it meanwhile, that takes what was told of the new size, too, and there is no data
    /// behind it that would be written again: then it is told once more (`a_cut_elsewhere_takes_no_length_that_was_asked_for_later`).
    async fn grow(self: &Arc<Self>, inode: &Arc<OpenInode>, end: u64) -> Result<(), Error> {
        let mut retry = Retry::until(&self.outside.metrics, Instant::now() + self.outside.config.deadline);
        // The size elsewhere counts, not what was heard of it last.
        self.get_attr(inode.ino).await?;
        if locked(&inode.state).will_reach(end) {
            return Ok(());
        }
        loop {
            {
                let mut state = locked(&inode.state);
                let now = Timestamp::now();
                state.pending_end = Some(state.pending_end.map_or(end, |known| known.max(end)));
                state.pending_mtime = Some(now);
                state.outdate_late_mtime();
                state.writes += 1;
                let knew = state.known();
                state.add_report(WriteReport { end, mtime: now, allocated_delta_bytes: 0, knew });
                state.listed = true;
            }
            self.note_dirty(inode);
            self.report(inode).await?;
            if locked(&inode.state).attr.size >= end {
                return Ok(());
            }
            retry.pause("the new length of the file", "others cut it at the same time").await?;
        }
    }

    /// Has the bricks of a file keep chunks away that they do not have: see [`Shared::vacate`].
    async fn vacate_all(
        self: &Arc<Self>,
        ino: Ino,
        layout: FileLayout,
        chunks: &Range<u64>,
    ) -> Result<(), Error> {
        let mut chains = layout.chains(&self.map());
        if chains.is_none() {
            // The file is younger than the map: any question about it waits for a newer one.
            self.extents(ino, &layout, chunks.start).await?;
            chains = layout.chains(&self.map());
        }
        let lanes = chains.ok_or_else(|| Error::unexpected("the namespace", "the table of a file"))?;
        let mut calls = JoinSet::new();
        for lane in 0..lanes.min(chunks.end - chunks.start) {
            let (shared, chunks) = (self.clone(), chunks.clone());
            // Any chunk of the lane leads to its chain.
            let lane = chunks.start + lane;
            let vacate = async move { shared.vacate(ino, &layout, lane, &chunks).await };
            calls.spawn(part_of_operation(guards::inherit(vacate)));
        }
        while let Some(done) = calls.join_next().await {
            done.map_err(|_| Error::Stopping)??;
        }
        Ok(())
    }

    /// Makes a hole, as far as the file goes.
    async fn punch(self: &Arc<Self>, file: &Arc<File>, start: u64, end: u64) -> Result<(), Error> {
        let inode = &file.inode;
        let _alone = inode.order.write().await;
        file.not_lost()?;
        self.flush_inode(inode).await;
        let size = self.get_attr(inode.ino).await?.size;
        let end = end.min(size);
        if start >= end {
            return Ok(());
        }
        self.until_on_bricks(inode).await?;
        let Attr { layout, ctime: knew, .. } = locked(&inode.state).attr;
        let (before, mut punched) = (self.map(), BTreeSet::new());
        self.make_hole(file, layout, start..end, &mut punched).await?;
        if !is_long(&layout, start..end) {
            return Ok(());
        }
        // Not before it is made: a hole that fails takes nothing that others have yet to send again.
        match self.fs(FsRequest::NoteHole { ino: inode.ino, bytes: start..end, knew }).await? {
            FsReply::Noted(map) => self.reach_map(map).await?,
            _ => return Err(Error::unexpected("the namespace", "that a hole is noted")),
        }
        let map = self.map();
        if layout.chains_of(&map, start..end).any(|chain| map.epoch_of(chain) != before.epoch_of(chain)) {
            // Bricks may have forgotten it before the namespace knew (`a_hole_is_made_anew_if_bricks_restart_before_it_is_noted`).
            self.make_hole(file, layout, start..end, &mut punched).await?;
        }
        Ok(())
    }

    /// Has bricks make a hole; a long one in the chunks that exist. The caller has the inode's order alone. No chunk is `punched` twice:
    /// others may have seen the hole there, and written into it.
    async fn make_hole(
        self: &Arc<Self>,
        file: &Arc<File>,
        layout: FileLayout,
        Range { start, end }: Range<u64>,
        punched: &mut BTreeSet<u64>,
    ) -> Result<(), Error> {
        let inode = &file.inode;
        let chunk_bytes = u64::from(layout.chunk_bytes.max(1));
        let until = end.div_ceil(chunk_bytes);
        // The first chunk that was not looked at.
        let mut next = start / chunk_bytes;
        // Chunks that become a hole as a whole, and those that it begins and ends in.
        let whole = start.div_ceil(chunk_bytes)..end / chunk_bytes;
        let mut first = (next < whole.start).then_some(next);
        let mut last = (whole.end < until).then_some(whole.end);
        let mut survey = None;
        if is_long(&layout, start..end) {
            // Before it is looked which there are: one that appears later is found.
            self.vacate_all(inode.ino, layout, &whole).await?;
            survey = Some(Survey::begin(self, inode.ino, layout, whole.start, whole.end).await?);
        }
        {
            // A hole where there was none before is a change all the same.
            let mut state = locked(&inode.state);
            let now = Timestamp::now();
            state.pending_mtime = Some(now);
            state.outdate_late_mtime();
            state.writes += 1;
            state.version += 1;
            state.add_report(WriteReport { mtime: now, ..WriteReport::NOTHING });
            state.listed = true;
        }
        self.note_dirty(inode);
        // What restarted bricks have lost is in no chunk that exists, and is not to be sent again. Where one exists, what is held is
        // replaced when the zeros are with the bricks.
        let forget = |from: u64, to: u64| {
            let mut state = locked(&inode.state);
            let kept = state.held.cost();
            state.held.cut(from.max(start), to.min(end));
            self.account_held(kept, state.held.cost());
        };
        loop {
            let mut chunks = Vec::new();
            while chunks.len() < BATCH
                && let Some(index) = match &mut survey {
                    Some(_) if first.is_some() => first.take(),
                    Some(survey) => survey.next().await?.map(|chunk| chunk.index).or_else(|| last.take()),
                    None => Some(next).filter(|index| *index < until),
                }
            {
                forget(next * chunk_bytes, index * chunk_bytes);
                next = index + 1;
                if punched.insert(index) {
                    chunks.push(index);
                }
            }
            if chunks.is_empty() {
                forget(next.saturating_mul(chunk_bytes), end);
                return Ok(());
            }
            let generation = {
                let mut state = locked(&inode.state);
                // Under the lock, as for a write.
                file.not_lost()?;
                state.version += 1;
                let generation = state.generation;
                for index in chunks {
                    let from = start.max(index * chunk_bytes);
                    let to = end.min((index + 1).saturating_mul(chunk_bytes));
                    let content = Content::Zeros(to - from);
                    let flight = Flight { content, generation, window: 0, again: None, on_untold: false };
                    self.launch(inode, &mut state, from, flight);
                }
                state.generation += 1;
                generation
            };
            self.wait_acknowledged(inode, generation).await;
            self.tell_writer(file)?;
        }
    }

    async fn seek(self: &Arc<Self>, file: &Arc<File>, offset: u64, sought: Sought) -> Result<u64, Error> {
        self.until_known(file.ino()).await?;
        loop {
            let resends = locked(&file.inode.state).resends;
            let found = self.seek_once(file, offset, sought).await;
            if !self.send_lost_again(&file.inode, &(offset..u64::MAX), resends).await? {
                return found;
            }
        }
    }

    /// Whether some of these bytes take no room yet.
    pub(super) async fn has_hole(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        bytes: Range<u64>,
    ) -> Result<bool, Error> {
        self.flush_inode(inode).await;
        let Attr { layout, kept, allocated_bytes, .. } = locked(&inode.state).attr;
        if kept || !layout.is_valid() {
            return Ok(bytes.end > allocated_bytes);
        }
        let chunk_bytes = u64::from(layout.chunk_bytes);
        for index in bytes.start / chunk_bytes..bytes.end.div_ceil(chunk_bytes) {
            let (start, extents) = (index * chunk_bytes, self.extents(inode.ino, &layout, index).await?);
            if let Some(hole) = find(Sought::Hole, bytes.start.max(start), start, chunk_bytes, &extents) {
                return Ok(hole < bytes.end);
            }
        }
        Ok(false)
    }

    /// By what memory and the bricks have.
    async fn seek_once(
        self: &Arc<Self>,
        file: &Arc<File>,
        offset: u64,
        sought: Sought,
    ) -> Result<u64, Error> {
        let inode = &file.inode;
        self.flush_inode(inode).await;
        let size = self.get_attr(inode.ino).await?.size;
        if offset >= size {
            return Err(Error::NoData);
        }
        let Attr { layout, kept, .. } = locked(&inode.state).attr;
        if kept {
            // All of it is data.
            return Ok(if sought == Sought::Data { offset } else { size });
        }
        let chunk_bytes = u64::from(layout.chunk_bytes.max(1));
        let found = |at: u64| match sought {
            Sought::Data if at >= size => Err(Error::NoData),
            Sought::Data | Sought::Hole => Ok(at.min(size)),
        };
        // Most questions are answered by the chunk they begin in.
        let first = offset / chunk_bytes;
        let extents = self.extents(inode.ino, &layout, first).await?;
        if let Some(at) = find(sought, offset, first * chunk_bytes, chunk_bytes, &extents) {
            return found(at);
        }
        let until = size.div_ceil(chunk_bytes);
        let mut survey = Survey::begin(self, inode.ino, layout, first + 1, until).await?;
        // The first chunk that was not looked at.
        let mut next = first + 1;
        while let Some(chunk) = survey.next().await? {
            let start = chunk.index * chunk_bytes;
            let at = match (sought, chunk.fill) {
                (Sought::Hole, _) if chunk.index > next => Some(next * chunk_bytes),
                (Sought::Hole, Fill::Empty) | (Sought::Data, Fill::Whole) => Some(start),
                (Sought::Hole, Fill::Whole) | (Sought::Data, Fill::Empty) => None,
                (_, Fill::Part) => {
                    let extents = self.extents(inode.ino, &layout, chunk.index).await?;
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

    async fn copy_range(
        self: &Arc<Self>,
        from: &Arc<File>,
        from_offset: u64,
        to: &Arc<File>,
        to_offset: u64,
        len: u64,
    ) -> Result<u64, Error> {
        self.until_known(from.ino()).await?;
        self.until_known(to.ino()).await?;
        if !from.options.read {
            return Err(Error::BadHandle("reading"));
        }
        if !to.options.write {
            return Err(Error::BadHandle("writing"));
        }
        if to_offset.checked_add(len).is_none_or(|end| end > MAX_FILE_BYTES) {
            return Err(FsError::TooLarge.into());
        }
        let size = self.get_attr(from.ino()).await?.size;
        let end = size.min(from_offset.saturating_add(len));
        if from_offset >= end {
            return Ok(0);
        }
        let len = end - from_offset;
        if from.ino() == to.ino() && from_offset < to_offset + len && to_offset < end {
            return Err(FsError::Invalid.into());
        }
        let there = |at: u64| to_offset + (at - from_offset);
        let mut at = from_offset;
        match self.copy_parts((from, &mut at, end), to, there).await {
            // What was copied is to be told: the kernel forgets what it remembers of that only then.
            Err(_) if at > from_offset => Ok(at - from_offset),
            copied => copied.map(|()| at - from_offset),
        }
    }

    /// Copies from `at` to `end`; `at` says how far it has come.
    async fn copy_parts(
        self: &Arc<Self>,
        (from, at, end): (&Arc<File>, &mut u64, u64),
        to: &Arc<File>,
        there: impl Fn(u64) -> u64,
    ) -> Result<(), Error> {
        while *at < end {
            let data = match self.seek(from, *at, Sought::Data).await {
                Ok(data) => data.min(end),
                Err(Error::NoData) => end,
                Err(error) => return Err(error),
            };
            if data > *at {
                self.punch(to, there(*at), there(data)).await?;
            }
            if data == end {
                break;
            }
            *at = data;
            let hole = match self.seek(from, data, Sought::Hole).await {
                Ok(hole) => hole.min(end),
                // The source became shorter meanwhile.
                Err(Error::NoData) => return Ok(()),
                Err(error) => return Err(error),
            };
            while *at < hole {
                let bytes = self.read(from, *at, COPY_BYTES.min(hole - *at), Reader::Aware).await?;
                if bytes.is_empty() {
                    return Ok(());
                }
                self.write(to, Position::At(there(*at)), &bytes).await?;
                *at += bytes.len() as u64;
            }
        }
        self.grow(&to.inode, there(end)).await?;
        *at = end;
        Ok(())
    }
}

//! `fallocate`: reserving quota, growing a file, and punching holes.

use std::ops::Range;
use std::sync::Arc;

use wire::chunk::MAX_FILE_BYTES;
use wire::meta::{FsRequest, ReservationChange, Timestamp};
use wire::status::FsError;

use super::{Client, Position};
use crate::client::file::{File, FileChunks, State, Turn};
use crate::error::Error;

/// The chunks that are punched at the same time. A hole of fewer chunks is punched without asking which exist.
const BATCH: usize = 32;

/// The mode of `fallocate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallocateMode {
    /// Extends the file to cover the range, unless `keep_size` is set. It reserves the range in the file's quotas. It
    /// reserves nothing on the bricks, and only checks their free space now.
    Allocate {
        /// The size stays.
        keep_size: bool,
    },
    /// The range becomes a hole; the size stays.
    PunchHole,
    /// The range reads as zeros. It is reserved in the file's quotas.
    ZeroRange {
        /// The size stays.
        keep_size: bool,
    },
}

/// A lower bound of the bytes in a range that are written or reserved.
fn bytes_counted(state: &State, range: Range<u64>) -> u64 {
    let attr = &state.stored.attr;
    let holes = attr.size.saturating_sub(attr.allocated_bytes);
    let written = range.end.min(attr.size).saturating_sub(range.start).saturating_sub(holes);
    written.max(state.stored.reserved.bytes_in(range))
}

impl Client {
    /// Changes the allocation of a range.
    ///
    /// # Errors
    /// [`FsError::NoSpace`] if there is not enough free space, among others.
    pub async fn fallocate(
        &self,
        file: &Arc<File>,
        mode: FallocateMode,
        offset: u64,
        len: u64,
    ) -> Result<(), Error> {
        let work = self.allocate(file, mode, offset, len);
        self.run("fallocate", file.ino(), work).await
    }

    async fn allocate(&self, file: &File, mode: FallocateMode, offset: u64, len: u64) -> Result<(), Error> {
        self.check_write(file, Position::At(0), 0)?;
        if len == 0 {
            return Err(FsError::Invalid.into());
        }
        let end = offset.checked_add(len).filter(|end| *end <= MAX_FILE_BYTES).ok_or(FsError::TooLarge)?;
        let change = |reserves| ReservationChange { start: offset, end, reserves };
        match mode {
            FallocateMode::Allocate { .. } => {
                let needed = len - bytes_counted(&file.inode.state(), offset..end);
                self.need_room(file, needed).await?;
                self.change_reservation(file, change(true)).await?;
            }
            FallocateMode::PunchHole => {
                self.punch(file, offset..end).await?;
                self.change_reservation(file, change(false)).await?;
            }
            FallocateMode::ZeroRange { .. } => {
                self.change_reservation(file, change(true)).await?;
                self.punch(file, offset..end).await?;
            }
        }
        match mode {
            FallocateMode::Allocate { keep_size: false } | FallocateMode::ZeroRange { keep_size: false } => {
                self.grow(file, end).await
            }
            _ => Ok(()),
        }
    }

    /// Reserves or releases a range in the file's quotas, unless it is in that state already.
    async fn change_reservation(&self, file: &File, change: ReservationChange) -> Result<(), Error> {
        let (turn, inode) = (self.begin_change(file).await?, &file.inode);
        let wanted = if change.reserves { change.end - change.start } else { 0 };
        while inode.state().stored.reserved.bytes_in(change.start..change.end) != wanted {
            // A quota rejects the whole flush, so that must carry nothing else.
            self.files.write_back(inode).await?;
            self.files.lease_again(inode, &turn).await?;
            if self.files.flush_reservation(file, change).await? {
                break;
            }
        }
        Ok(())
    }

    /// Fails unless `bytes` bytes are free. If all bricks are down, it waits for them as a write does
    /// (`fallocate_waits_for_bricks_that_are_away`).
    async fn need_room(&self, file: &File, bytes: u64) -> Result<(), Error> {
        let mut retry = self.rpc().retry();
        loop {
            let map = self.map();
            // A reservation decides about the quotas itself, and reports them as such.
            let request = if map.has_pools() {
                self.files.until_placed(&file.inode).await?;
                let pool = file.inode.state().stored.attr.layout.pool();
                FsRequest::PoolSpace(wire::version::Added(pool))
            } else {
                FsRequest::StatFs
            };
            if self.room(request).await?.free_bytes >= bytes {
                return Ok(());
            }
            self.rpc().refresh_map(map.epoch).await;
            let are_away = !map.bricks.is_empty() && map.bricks.values().all(|brick| !brick.alive);
            if !are_away && self.map().epoch == map.epoch {
                return Err(FsError::NoSpace.into());
            }
            self.rpc()
                .pause_for_map(&mut retry, map.epoch, "space for the file", "no brick is alive")
                .await?;
        }
    }

    /// Gets the exclusive lease for a change that is not a plain write.
    pub(super) async fn begin_change<'a>(&self, file: &'a File) -> Result<Turn<'a>, Error> {
        self.files.until_trusted(Some(file)).await?;
        self.files.lease_alone(&file.inode).await
    }

    /// Changes the write-back cache once all earlier writes are sent.
    pub(super) async fn change_cache<T>(
        &self,
        (file, turn): (&File, &Turn<'_>),
        change: impl Fn(&mut State, Timestamp) -> T,
    ) -> Result<T, Error> {
        loop {
            self.files.send(&file.inode).await?;
            self.files.lease_again(&file.inode, turn).await?;
            let now = self.now();
            let changed = self.files.update(&file.inode, |state| {
                state.admit(Some(file))?;
                let is_ready = state.is_exclusive() && state.writeback.has_sent(&state.writeback.barrier());
                let changed = is_ready.then(|| change(state, now));
                state.version += u64::from(is_ready);
                Ok::<_, Error>(changed)
            });
            if let Some(changed) = changed? {
                return Ok(changed);
            }
        }
    }

    /// Extends the file to at least `end` bytes.
    pub(super) async fn grow(&self, file: &File, end: u64) -> Result<(), Error> {
        let turn = self.begin_change(file).await?;
        if file.inode.state().size() >= end {
            return Ok(());
        }
        self.change_cache((file, &turn), |state, now| state.writeback.modify(end, 0, now)).await?;
        self.files.write_back(&file.inode).await
    }

    /// Prepares for changes of chunks: the file has a layout, and its data is on the bricks.
    pub(super) async fn use_chunks(&self, (file, turn): (&File, &Turn<'_>)) -> Result<(), Error> {
        let inode = &file.inode;
        loop {
            self.files.send(inode).await?;
            self.files.until_placed(inode).await?;
            self.files.lease_again(inode, turn).await?;
            if inode.state().stored.flags.append_only {
                return Err(FsError::NotPermitted.into());
            }
            if inode.state().stored.inline.is_none() {
                return Ok(());
            }
            self.files.move_to_bricks(inode).await?;
        }
    }

    /// Punches a hole, as far as the file goes.
    pub(super) async fn punch(&self, file: &File, range: Range<u64>) -> Result<(), Error> {
        let (turn, inode) = (self.begin_change(file).await?, &file.inode);
        let range = range.start..range.end.min(inode.state().size());
        if range.is_empty() {
            return Ok(());
        }
        self.use_chunks((file, &turn)).await?;
        let layout = inode.state().stored.attr.layout;
        let chunk_bytes = u64::from(layout.chunk_bytes);
        let mut all = range.start / chunk_bytes..range.end.div_ceil(chunk_bytes);
        let mut existing = None;
        if all.end - all.start > BATCH as u64 {
            // A chunk that a restarted brick has lost would be missing from the listing.
            self.files.commit_data(inode).await?;
            existing = Some(FileChunks::new(&self.files, inode, all.clone()));
        }
        loop {
            let batch: Vec<u64> = match &mut existing {
                Some(listing) => listing.next_batch(BATCH).await?.iter().map(|chunk| chunk.index).collect(),
                None => all.by_ref().collect(),
            };
            let within =
                |index: &u64| range.start.max(index * chunk_bytes)..range.end.min((index + 1) * chunk_bytes);
            // A commit in the background can make earlier writes known at any time.
            let punch_unless_known = |state: &mut State, now| {
                let is_unknown = !state.has_known_data(&range);
                if is_unknown {
                    state.writeback.punch(batch.iter().map(within), now);
                }
                is_unknown
            };
            while !self.change_cache((file, &turn), punch_unless_known).await? {
                self.files.forget_data((file, &turn), &range).await?;
            }
            self.files.send(inode).await?;
            file.report_to_write()?;
            if batch.len() < BATCH || existing.is_none() {
                return Ok(());
            }
        }
    }
}

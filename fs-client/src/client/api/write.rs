//! Writing. A write returns when its data is in the write-back cache, under the file's write lease.

use tokio::time::Instant;
use wire::chunk::MAX_FILE_BYTES;
use wire::id::Ino;
use wire::meta::WriteMode;
use wire::status::FsError;

use super::Client;
use super::quotas::may_be_refused;
use crate::client::file::{File, Room, State, SyncMode};
use crate::client::lease::{Need, Next};
use crate::client::rpc::PIECE_BYTES;
use crate::error::Error;
use crate::metrics::add;

/// Where a write goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    At(u64),
    /// To the end. With `goes_on`, the rest of the append may come with the next write, so the lease is kept for it.
    End {
        goes_on: bool,
    },
    /// A mapped page goes back to its place. The kernel cannot repeat it, so it is cached even if the lease is lost.
    Page(u64),
}

impl Position {
    /// Of a write through a handle.
    fn of(file: &File, offset: u64) -> Position {
        if file.options.append { Position::End { goes_on: false } } else { Position::At(offset) }
    }

    pub(super) fn offset(self, state: &State) -> u64 {
        match self {
            Position::At(offset) | Position::Page(offset) => offset,
            Position::End { .. } => state.size(),
        }
    }

    fn need(self, len: usize) -> Need {
        if matches!(self, Position::At(_)) { Need::Write(len as u64) } else { Need::Exclusive }
    }
}

/// A write that is in the cache.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cached {
    end: u64,
    is_shared: bool,
}

impl Client {
    /// Writes `data` at `offset` (an appending handle: at the end, wherever that is). Returns
    /// when the data is taken, not when it is safe: see [`Client::fsync`]. Through a direct
    /// handle it returns when the bricks have it, through a synchronous one when it is durable.
    ///
    /// # Errors
    /// This write fails, or an earlier one failed and this handle has not reported it yet.
    pub async fn write_at(&self, file: &File, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.write_to(file, Position::of(file, offset), data).await
    }

    /// As [`Client::write_at`], if that needs no waiting; `None` if it does.
    pub fn try_write_at(&self, file: &File, offset: u64, data: &[u8]) -> Option<Result<(), Error>> {
        self.try_write_to(file, Position::of(file, offset), data)
    }

    /// As [`Client::write_at`], to a position whatever the handle was opened for.
    pub(crate) async fn write_to(&self, file: &File, to: Position, data: &[u8]) -> Result<(), Error> {
        self.run("write", file.ino(), self.write(file, to, data)).await
    }

    /// As [`Client::write_to`], if that needs no waiting; `None` if it does.
    pub(crate) fn try_write_to(&self, file: &File, to: Position, data: &[u8]) -> Option<Result<(), Error>> {
        if self.writes_through(file) || file.options.sync != SyncMode::None || data.len() as u64 > PIECE_BYTES
        {
            return None;
        }
        let checked = self.check_write(file, to, data.len());
        if checked.is_err() || data.is_empty() {
            return Some(checked);
        }
        if self.files.is_untrusted(Some(file)) {
            return None;
        }
        let _order = file.inode.order.try_read().ok()?;
        let is_plain = |state: &State| {
            state.is_exclusive()
                && !may_be_refused(state, to, data.len())
                && self.fresh_layout(state).is_none()
        };
        if !is_plain(&file.inode.state()) {
            return None;
        }
        let mut room = Some(self.files.try_reserve(&file.inode, data.len())?);
        self.cache(file, to, data, &mut room).map(|cached| cached.map(drop)).transpose()
    }

    /// Tells the client how to ask for a call of [`Client::end_append`]. The first mount counts.
    pub(crate) fn follow_appends(&self, report_end_of_write: impl Fn(Ino) + Send + Sync + 'static) {
        self.files.report_end_of_write.get_or_init(|| Box::new(report_end_of_write));
    }

    /// The kernel has no `write` of this file in progress, so no append lacks a part.
    pub(crate) fn end_append(&self, ino: Ino) {
        self.files.table.get(ino).inspect(|inode| inode.end_append());
    }

    /// Whether a write through this handle waits for the bricks.
    fn writes_through(&self, file: &File) -> bool {
        file.options.direct && !self.rpc().config.buffers_direct_writes
    }

    pub(super) fn check_write(&self, file: &File, to: Position, len: usize) -> Result<(), Error> {
        if !matches!(to, Position::Page(_)) {
            self.rpc().may_change()?;
        }
        if !file.options.write {
            return Err(Error::BadHandle("writing"));
        }
        file.not_lost()?;
        if matches!(to, Position::At(offset) if offset.saturating_add(len as u64) > MAX_FILE_BYTES) {
            return Err(FsError::TooLarge.into());
        }
        file.report_to_write()?;
        if self.rpc().is_stopping() && len > 0 { Err(Error::Stopping) } else { Ok(()) }
    }

    pub(super) async fn write(&self, file: &File, mut to: Position, data: &[u8]) -> Result<(), Error> {
        let (files, inode) = (&self.files, &file.inode);
        self.check_write(file, to, data.len())?;
        if data.is_empty() {
            return Ok(());
        }
        files.until_trusted(Some(file)).await?;
        self.within_quota(file, to, data.len()).await?;
        let has_lost_chains = self.fresh_layout(&inode.state()).is_some();
        if has_lost_chains && !matches!(to, Position::Page(_)) {
            Box::pin(self.leave_lost_chains(file)).await?;
        }
        // No other append may come between the parts of a long one.
        let is_long_append = matches!(to, Position::End { .. }) && data.len() as u64 > PIECE_BYTES;
        let alone = if is_long_append { Some(Box::pin(files.lease_alone(inode)).await?) } else { None };
        let mut is_shared = false;
        for part in data.chunks(PIECE_BYTES as usize) {
            let mut room = Some(files.reserve(inode, part.len()).await?);
            let cached = loop {
                let _turn = match &alone {
                    Some(turn) => Box::pin(files.lease_again(inode, turn)).await.map(|()| None)?,
                    None => Some(files.lease(inode, to.need(data.len())).await?),
                };
                if let Some(cached) = self.cache(file, to, part, &mut room)? {
                    break cached;
                }
            };
            is_shared |= cached.is_shared;
            to = if is_long_append { to } else { Position::At(cached.end) };
        }
        drop(alone);
        Box::pin(self.complete_write(file, is_shared)).await
    }

    /// Waits for as much durability as the handle and the lease demand.
    pub(super) async fn complete_write(&self, file: &File, is_shared: bool) -> Result<(), Error> {
        if file.options.sync != SyncMode::None {
            self.files.sync(vec![file.inode.clone()]).await?;
        } else if is_shared {
            // Another holder may overwrite the range as soon as this write has returned, so it is never replayed later.
            self.files.commit_data(&file.inode).await?;
        } else if self.writes_through(file) {
            self.files.send(&file.inode).await?;
        } else {
            return Ok(());
        }
        file.report_to_write()
    }

    /// Puts one piece into the cache and spends its reserved space. Returns `None` if the lease does not allow that
    /// now.
    pub(super) fn cache(
        &self,
        file: &File,
        to: Position,
        data: &[u8],
        room: &mut Option<Room<'_>>,
    ) -> Result<Option<Cached>, Error> {
        let (len, now, mtime) = (data.len() as u64, Instant::now(), self.now());
        self.files.update(&file.inode, |state| {
            state.admit(Some(file))?;
            let lease = &state.writeback.lease;
            let is_allowed = matches!(lease.next(to.need(data.len()), now), Next::Proceed(_));
            if !(is_allowed || (matches!(to, Position::Page(_)) && lease.is_lost())) {
                return Ok(None);
            }
            if state.stored.flags.append_only && matches!(to, Position::At(_) | Position::Page(_)) {
                return Err(FsError::NotPermitted.into());
            }
            let offset = to.offset(state);
            if offset.saturating_add(len) > MAX_FILE_BYTES {
                return Err(FsError::TooLarge.into());
            }
            if !matches!(to, Position::Page(_)) {
                self.check_chains(state, offset..offset + len)?;
            }
            state.writeback.write(offset, data, mtime);
            state.writeback.lease.used(to == Position::End { goes_on: true }, now);
            state.version += 1;
            room.take().into_iter().for_each(|room| self.files.spend(state, room));
            add(&self.rpc().metrics.writes, 1);
            add(&self.rpc().metrics.write_bytes, len);
            Ok(Some(Cached { end: offset + len, is_shared: state.writeback.lease.is(WriteMode::Shared) }))
        })
    }
}

//! Writing behind: data is gathered, cut into pieces and sent to the heads of the chains.
//!
//! 1. At most [`ClientConfig::window_bytes`](crate::ClientConfig) are gathered and in flight;
//!    writers wait beyond (`the_window_is_never_exceeded`).
//! 2. Never two changes in flight over the same bytes (`overlapping_writes_keep_their_order`).
//! 3. An error of writing behind is told to every handle of the inode by its next fsync, whatever
//!    else was told of it before; and without an fsync by its next write and by its next close
//!    (`an_error_is_told_to_each_handle`). Neither of these counts for the other or for fsync: the
//!    kernel sends one write in several parts where it begins inside a page, and of an error at a
//!    later part the program learns nothing but that the write was short; and a child that a program
//!    forks closes the handle, too, and hears what nobody asks it for.
//! 4. Whoever waits for data waits for what was written before, not for what other writers
//!    add meanwhile: writes carry generations.
//! 5. While the namespace is silent no brick takes anything. What was written is tried again then, for as long as nobody waits for it
//!    (`what_nobody_waits_for_is_kept_while_the_namespace_is_silent`).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};
use wire::chunk::MAX_FILE_BYTES;
use wire::id::SessionId;
use wire::meta::{Timestamp, WriteReport};
use wire::status::FsError;

use super::end::Landed;
use super::gather::{PIECE_BYTES, Taken};
use super::held::{Content, Held};
use super::inode::{Again, BeenCut, Flight, OpenInode, State};
use super::open::{File, Occasion, SyncMode};
use super::quotas::may_be_refused;
use super::{Client, Shared};
use crate::config::Sharing;
use crate::error::Error;
use crate::locked;
use crate::metrics::{add, subtract};
use crate::stuck::waiting_for;

/// Gathered bytes of one file beyond which they are sent though no piece is whole.
const GATHER_BYTES: u64 = 8 << 20;

/// Where a write goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    At(u64),
    /// Behind what there is. `goes_on`: the rest of what is appended may come with the next write, and nobody else's bytes are to lie in between.
    End {
        goes_on: bool,
    },
    /// The same for a part of what is appended, which the kernel means for this place: see [`State::place_part`].
    Part(u64),
}

impl Position {
    /// Of a write through a handle.
    fn of(file: &File, offset: u64) -> Position {
        if file.options.append { Position::End { goes_on: false } } else { Position::At(offset) }
    }

    fn is_end(self) -> bool {
        matches!(self, Position::End { .. })
    }

    /// By what there is now.
    pub(super) fn offset(self, state: &State) -> u64 {
        match self {
            Position::At(offset) | Position::Part(offset) => offset,
            Position::End { .. } => state.size(),
        }
    }
}

impl Client {
    /// Writes `data` at `offset` (an appending handle: at the end, wherever that is). Returns
    /// when the data is taken, not when it is safe: see [`Client::fsync`]. Through a direct
    /// handle it returns when the bricks have it, through a synchronous one when it is durable.
    ///
    /// # Errors
    /// Besides those of this write: an earlier one's that was not told yet through this handle.
    pub async fn write_at(&self, file: &File, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.may_write()?;
        self.write_to(file, Position::of(file, offset), data).await
    }

    /// As [`Client::write_at`], if that needs no waiting; `None` if it does.
    pub fn try_write_at(&self, file: &File, offset: u64, data: &[u8]) -> Option<Result<(), Error>> {
        match self.may_write() {
            Ok(()) => self.try_write_to(file, Position::of(file, offset), data),
            Err(error) => Some(Err(error)),
        }
    }

    /// Whether something new can be written. What was stored through a mapping is not new: it is taken, and kept until it can go.
    ///
    /// # Errors
    /// [`FsError::ReadOnly`] while nobody leads the namespace.
    pub(crate) fn may_write(&self) -> Result<(), Error> {
        self.shared.may_change()
    }

    /// As [`Client::write_at`], to this place whatever the handle is for: the kernel writes what was stored through a mapping by any handle.
    pub(crate) async fn write_to(&self, file: &File, to: Position, data: &[u8]) -> Result<(), Error> {
        self.shared.operations.run("write", file.ino(), self.shared.write(file, to, data)).await
    }

    /// As [`Client::write_to`], if that needs no waiting; `None` if it does.
    pub(crate) fn try_write_to(&self, file: &File, to: Position, data: &[u8]) -> Option<Result<(), Error>> {
        self.shared.try_write(file, to, data)
    }

    /// Whether a file may end before this place, though the kernel has pages up to there: others may have cut it, which the kernel hears of when it
    /// asks next.
    pub(crate) fn may_be_shorter(&self, file: &File, end: u64) -> bool {
        let known = || self.shared.attr_here(file.ino()).or_else(|| self.shared.leases.get(file.ino()));
        self.sharing() == Sharing::Shared && known().is_none_or(|attr| attr.size < end)
    }

    /// Writes what was stored through a mapping, as far as the file goes: a mapping makes no file longer.
    ///
    /// # Errors
    /// As [`Client::write_at`].
    pub(crate) async fn write_pages(&self, file: &File, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.shared.operations.run("write", file.ino(), self.shared.write_pages(file, offset, data)).await
    }
}

impl State {
    /// What was sent and did not arrive is gathered again, beneath what was written since.
    fn put_back(&mut self, offset: u64, content: Content, generation: u64) {
        let bytes = match content {
            Content::Data(bytes) => bytes,
            Content::Zeros(len) => Bytes::from(vec![0; len as usize]),
        };
        self.gather.insert_beneath(offset, &bytes, generation, Instant::now());
    }
}

impl Shared {
    fn check_write(&self, file: &File, to: Position, len: usize) -> Result<(), Error> {
        if !file.options.write {
            return Err(Error::BadHandle("writing"));
        }
        file.not_lost()?;
        let offset = if let Position::At(offset) = to { offset } else { 0 };
        if offset.checked_add(len as u64).is_none_or(|end| end > MAX_FILE_BYTES) {
            return Err(FsError::TooLarge.into());
        }
        self.tell_writer(file)
    }

    /// Whether an append has to ask first: the end of the file may be another machine's, or others have made the file longer since it was last
    /// heard of. What is written here and not told yet has a place of its own already.
    fn has_to_ask(&self, file: &File, to: Position) -> bool {
        if self.outside.config.sharing == Sharing::Sole || !to.is_end() {
            return false;
        }
        let session = self.session.id();
        let state = locked(&file.inode.state);
        !state.end.is_ours(session) || state.length_in_doubt || (state.is_written() && !state.is_untold())
    }

    /// Asks, so that something can be appended.
    async fn learn_end(self: &Arc<Self>, inode: &Arc<OpenInode>) -> Result<(), Error> {
        let is_ours = locked(&inode.state).end.is_ours(self.session.id());
        if is_ours { self.learn_length(inode).await } else { self.take_end(inode).await }
    }

    /// Asks how long a file is by now. As long as that fails, the next append asks.
    pub(super) async fn learn_length(&self, inode: &OpenInode) -> Result<(), Error> {
        let learned = self.get_attr(inode.ino).await;
        locked(&inode.state).length_in_doubt = learned.is_err();
        learned.map(drop)
    }

    fn try_write(self: &Arc<Self>, file: &File, to: Position, data: &[u8]) -> Option<Result<(), Error>> {
        if file.options.direct || file.options.sync != SyncMode::None || data.len() as u64 > PIECE_BYTES {
            return None;
        }
        if let Err(error) = self.check_write(file, to, data.len()) {
            return Some(Err(error));
        }
        if data.is_empty() {
            return Some(Ok(()));
        }
        if self.is_stopping()
            || self.uncommitted_full()
            || self.is_untrusted(file)
            || self.has_to_ask(file, to)
        {
            return None;
        }
        let _order = file.inode.order.try_read().ok()?;
        {
            let state = locked(&file.inode.state);
            let dirty = state.dirty_bytes() + data.len() as u64;
            if dirty > self.outside.config.file_window_bytes as u64 || may_be_refused(&state, to, data.len())
            {
                return None;
            }
        }
        let room = self.window.try_take(data.len())?;
        self.put(file, to, data, room).map(|end| end.map(drop)).transpose()
    }

    pub(crate) async fn write(
        self: &Arc<Self>,
        file: &File,
        mut to: Position,
        data: &[u8],
    ) -> Result<(), Error> {
        self.until_trusted(file).await?;
        self.check_write(file, to, data.len())?;
        if data.is_empty() {
            return Ok(());
        }
        if self.is_stopping() {
            return Err(Error::Stopping);
        }
        let mut left = data;
        while !left.is_empty() {
            if self.has_to_ask(file, to) {
                self.learn_end(&file.inode).await?;
            }
            self.within_quota(file, to, left.len()).await?;
            let taken = if to.is_end() && left.len() as u64 > PIECE_BYTES {
                // One run, though it is taken in parts: nobody else may append in between.
                let _order = file.inode.order.write().await;
                self.write_parts(file, to, left, false).await?
            } else {
                self.write_parts(file, to, left, true).await?
            };
            left = &left[taken..];
            if let Position::At(offset) = &mut to {
                *offset += taken as u64;
            }
        }
        if file.options.direct || file.options.sync != SyncMode::None {
            self.flush_inode(&file.inode).await;
            if file.options.sync != SyncMode::None {
                self.sync_inode(&file.inode).await?;
            }
            self.tell_writer(file)?;
        }
        Ok(())
    }

    async fn write_pages(self: &Arc<Self>, file: &File, offset: u64, data: &[u8]) -> Result<(), Error> {
        let len = match self.learn_length(&file.inode).await {
            // At most as long as the data.
            Ok(()) => locked(&file.inode.state).size().saturating_sub(offset).min(data.len() as u64) as usize,
            // The kernel forgets the pages, whatever it is answered: what was stored is not lost because nobody can say how long the file is.
            Err(_) => data.len(),
        };
        self.write(file, Position::At(offset), &data[..len]).await
    }

    /// Takes data in; returns how much of it: less where it is to be appended and another machine has got the end of the file.
    async fn write_parts(
        self: &Arc<Self>,
        file: &File,
        mut to: Position,
        data: &[u8],
        ordered: bool,
    ) -> Result<usize, Error> {
        let mut taken = 0;
        for part in data.chunks(PIECE_BYTES as usize) {
            let room = self.reserve(&file.inode, part.len()).await?;
            let _order = if ordered { Some(file.inode.order.read().await) } else { None };
            let Some(end) = self.put(file, to, part, room)? else { break };
            taken += part.len();
            if !to.is_end() {
                to = Position::At(end);
            }
        }
        Ok(taken)
    }

    /// Waits for room in every window, and takes it in the mount's.
    async fn reserve(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        len: usize,
    ) -> Result<SemaphorePermit<'_>, Error> {
        let begun = Instant::now();
        let deadline = begun + self.outside.config.deadline * 2;
        let late = |what: &str| {
            add(&self.outside.metrics.deadlines, 1);
            Error::Deadline {
                what: what.to_owned(),
                waited_ms: begun.elapsed().as_millis() as u64,
                last: "earlier writes are not acknowledged".to_owned(),
            }
        };
        loop {
            let changed = inode.changed.notified();
            {
                let mut state = locked(&inode.state);
                let dirty = state.dirty_bytes();
                if dirty == 0 || dirty + len as u64 <= self.outside.config.file_window_bytes as u64 {
                    break;
                }
                state.gather.all_due();
                self.pump(inode, &mut state);
            }
            timeout_at(deadline, changed).await.map_err(|_| late("room in the file's window"))?;
        }
        while self.uncommitted_full() {
            let committed = self.committed.notified();
            self.commit_wanted.notify_one();
            if !self.uncommitted_full() {
                break;
            }
            timeout_at(deadline, committed).await.map_err(|_| late("the bricks to commit"))?;
        }
        if let Some(room) = self.window.try_take(len) {
            return Ok(room);
        }
        self.send_everything();
        match timeout_at(deadline, self.window.take(len)).await {
            Ok(Ok(room)) => Ok(room),
            Ok(Err(_)) => Err(Error::Stopping),
            Err(_) => Err(late("room in the mount's window")),
        }
    }

    /// Takes data in for which the window has room; returns where it ends. Nothing is done where it is to be appended and the end of the file is
    /// not ours.
    fn put(
        self: &Arc<Self>,
        file: &File,
        to: Position,
        data: &[u8],
        room: SemaphorePermit<'_>,
    ) -> Result<Option<u64>, Error> {
        let inode = &file.inode;
        let len = data.len() as u64;
        let tight = self.window.left() < self.outside.config.window_bytes / 4;
        let (session, now) = (self.session.id(), Instant::now());
        let written_at = self.time_of_write(inode.ino);
        let shares_end = to.is_end() && self.outside.config.sharing == Sharing::Shared;
        let mut state = locked(&inode.state);
        // Under the lock: what is taken in now is not among what was dropped with the lock of the file.
        file.not_lost()?;
        if let Some(failure) = state.failure.as_ref().filter(|_| state.is_lost) {
            return Err(failure.error.clone());
        }
        if shares_end && !state.end.is_ours(session) {
            return Ok(None);
        }
        let offset = match to {
            Position::Part(meant) => state.place_part(meant, len),
            to => to.offset(&state),
        };
        let end = offset.saturating_add(len);
        if end > MAX_FILE_BYTES {
            return Err(FsError::TooLarge.into());
        }
        if shares_end {
            state.end.append(offset, to == Position::End { goes_on: true }, session, now);
        }
        let generation = state.generation;
        let grown = state.gather.insert(offset, data, generation, now);
        // Given back when the bricks have it; what replaced gathered bytes takes no room.
        room.forget();
        self.window.give((len - grown) as usize);
        state.pending_end = Some(state.pending_end.map_or(end, |known| known.max(end)));
        state.pending_mtime = Some(written_at);
        state.outdate_late_mtime();
        state.writes += 1;
        state.version += 1;
        if tight || state.gather.total() > GATHER_BYTES {
            state.gather.all_due();
        } else {
            state.gather.whole_due(offset, len);
        }
        self.pump(inode, &mut state);
        let list = !std::mem::replace(&mut state.listed, true);
        drop(state);
        if list {
            self.note_dirty(inode);
        }
        add(&self.outside.metrics.writes, 1);
        add(&self.outside.metrics.write_bytes, len);
        Ok(Some(end))
    }

    /// Sends what is due and free to go.
    pub(crate) fn pump(self: &Arc<Self>, inode: &Arc<OpenInode>, state: &mut State) {
        if state.end.is_adrift() {
            return self.seek_places(inode, state);
        }
        // Of a file that was made in an estate the namespace says later where the bytes go.
        let has_place = state.attr.layout.is_valid();
        if !state.gather.has_due() || state.kept.offered || state.kept.moves || !has_place {
            return;
        }
        if state.attr.kept {
            self.begin_to_move(inode, state);
            return;
        }
        // What was appended is sent in order: one that has to wait holds up those behind it.
        let (appended_from, waits) = (state.end.appended_from(), Cell::new(false));
        if let Some(from) = appended_from {
            state.gather.due_in_order(from);
        }
        let State { gather, flights, .. } = state;
        let taken = gather.take_due(|start, end| {
            let is_blocked =
                flights.range(..end).next_back().is_some_and(|(at, f)| at + f.content.len() > start);
            let is_appended = appended_from.is_some_and(|from| end > from);
            waits.set(waits.get() || (is_blocked && is_appended));
            is_blocked || (is_appended && waits.get())
        });
        for Taken { offset, bytes, generation } in taken {
            let window = bytes.len();
            self.launch(
                inode,
                state,
                offset,
                Flight { content: Content::Data(bytes), generation, window, again: None, on_untold: false },
            );
        }
    }

    /// Sends one change; nothing in flight may overlap it.
    pub(crate) fn launch(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        state: &mut State,
        offset: u64,
        flight: Flight,
    ) {
        debug_assert!(!state.in_flight(offset, offset + flight.content.len()));
        state.kept.is_new = false;
        let content = flight.content.clone();
        let only_in = state.end.sends(offset, content.len());
        let again = flight.again.clone();
        state.flying_bytes += flight.window as u64;
        state.flights.insert(offset, flight);
        let (shared, inode, layout) = (self.clone(), inode.clone(), state.attr.layout);
        let (begun, knew) = (inode.era(self.session.id()), state.known());
        self.runtime.spawn(async move {
            let work = async {
                let metrics = &shared.outside.metrics;
                let deadline = Instant::now() + shared.outside.config.deadline;
                add(&metrics.flights, 1);
                add(&metrics.flight_bytes, content.len());
                // Without a slot before the deadline the change fails there at once.
                let slot = timeout_at(deadline, shared.flight_slots.acquire()).await;
                add(&metrics.flights_now, 1);
                let (by, what) = ((&*inode, begun, only_in), (&content, again.as_ref()));
                let result = shared.change(by, &layout, offset, what, deadline).await;
                subtract(&metrics.flights_now, 1);
                // Those that it waits for may need it.
                drop(slot);
                if only_in.is_some() {
                    shared.until_next(&inode, offset).await;
                }
                shared.landed(&inode, offset, (begun, knew), result);
            };
            shared.operations.run("write-behind", inode.ino, work).await;
        });
    }

    /// A change came back.
    fn landed(
        self: &Arc<Self>,
        inode: &Arc<OpenInode>,
        offset: u64,
        (begun, knew): (SessionId, Timestamp),
        result: Result<super::bricks::Changed, Error>,
    ) {
        let mut state = locked(&inode.state);
        let Some(flight) = state.flights.remove(&offset) else {
            // Only its own task takes a flight out.
            return;
        };
        let Flight { content, generation, window, again, on_untold } = flight;
        let landed = state.end.landed(offset);
        state.flying_bytes -= window as u64;
        state.version += 1;
        let (kept, gathered) = (state.held.cost(), state.gather.total());
        match result {
            Ok(changed) => {
                let range = offset..offset + content.len();
                // A hole makes no file longer, but what it replaces may have, and may not have been told.
                let is_hole = matches!(content, Content::Zeros(_)) && again.is_none() && !on_untold;
                let replaced = if is_hole { state.held.untold(&range, state.reported) } else { Vec::new() };
                let end = if is_hole { replaced.last().map_or(0, |last| last.end) } else { range.end };
                let report = if again.is_some() {
                    // It was reported when it was acknowledged first. Who has read it since it was lost is to read it anew.
                    WriteReport { mtime: state.attr.mtime, ..WriteReport::NOTHING }
                } else {
                    let mtime = state.written_at();
                    WriteReport { end, mtime, allocated_delta_bytes: changed.allocated_delta_bytes, knew }
                };
                state.add_report(report);
                let stamp = self.stamps.fetch_add(1, Ordering::SeqCst) + 1;
                let since = Instant::now();
                let said = again.as_ref().and_then(|again| again.said.as_ref());
                let before = again.as_ref().map(|again| &again.held);
                let mut at = 0;
                for (len, version) in changed.parts {
                    let held = Held {
                        content: content.part(at, at + len),
                        generation,
                        stamp,
                        first_stamp: before.map_or(stamp, |before| before.first_stamp),
                        version,
                        first: said.map_or(version, |said| said.first),
                        holders: changed.holders.clone(),
                        since,
                        told: before.map_or(is_hole, |before| before.told),
                        told_at: before.and_then(|before| before.told_at),
                        durable: false,
                    };
                    state.held.insert(offset + at, held);
                    at += len;
                }
                replaced.iter().for_each(|range| state.held.untell(range));
                if begun < self.session.id() || state.attr.kept {
                    // The namespace may have had it cut when it gave up that session, or has taken content since.
                    state.been_cut = Some(BeenCut { size: 0, stamp, session_over: true });
                }
            }
            Err(Error::SessionOver) if landed != Landed::Other => {
                match again {
                    // It is no new write: the next commit finds that it is still lost.
                    Some(Again { held, .. }) => state.held.insert(offset, held),
                    None => state.put_back(offset, content, generation),
                }
                if landed == Landed::Appended {
                    // It has lost its place with the session, and gets another one.
                    state.end.lose();
                }
            }
            // The next commit finds that it is still lost, and asks anew what became of it.
            Err(error @ (Error::ChainChanged | Error::Deadline { .. }))
                if again.is_some()
                    && (matches!(error, Error::ChainChanged) || self.is_namespace_silent())
                    && inode.not_forsaken(begun).is_ok() =>
            {
                again.into_iter().for_each(|again| state.held.insert(offset, again.held));
                self.commit_wanted.notify_one();
            }
            // Rule 5. What belongs to a lost lock is not sent any more.
            Err(Error::Deadline { .. })
                if window > 0
                    && generation == state.generation
                    && self.is_namespace_silent()
                    && inode.not_forsaken(begun).is_ok() =>
            {
                state.put_back(offset, content, generation);
            }
            Err(error) => {
                tracing::error!(inode = %inode.ino, offset, bytes = content.len(), %error,
                    "written data is lost; its writers will be told");
                self.outside.metrics.lost(content.len());
                state.fail(error);
            }
        }
        self.account_held(kept, state.held.cost());
        self.account_gathered(gathered + window as u64, state.gather.total());
        self.pump(inode, &mut state);
        let list = !std::mem::replace(&mut state.listed, true);
        drop(state);
        if list {
            self.note_dirty(inode);
        }
        inode.changed.notify_waiters();
    }

    /// Sends all that is gathered, of every file.
    pub(crate) fn send_everything(self: &Arc<Self>) {
        for inode in self.dirty_inodes() {
            let mut state = locked(&inode.state);
            state.gather.all_due();
            self.pump(&inode, &mut state);
        }
    }

    /// Sends what was written before, and waits until the bricks have it or it failed.
    /// Returns the generation that is through.
    pub(crate) async fn flush_inode(self: &Arc<Self>, inode: &Arc<OpenInode>) -> u64 {
        let generation = {
            let mut state = locked(&inode.state);
            state.generation += 1;
            state.generation - 1
        };
        self.write_here(inode);
        if let Err(error) = self.keep(inode, Occasion::Report).await
            && !error.is_gone()
        {
            tracing::debug!(inode = %inode.ino, %error, "the namespace does not keep a small file; it goes to bricks");
        }
        if let Err(error) = self.until_known(inode.ino).await {
            // It stays in memory, and who wanted it written is told.
            locked(&inode.state).fail(error);
            return generation;
        }
        {
            let mut state = locked(&inode.state);
            state.gather.all_due();
            self.pump(inode, &mut state);
        }
        self.wait_acknowledged(inode, generation).await;
        generation
    }

    /// Waits until the bricks have everything up to a generation, or it failed: each flight
    /// has its own deadline.
    pub(crate) async fn wait_acknowledged(&self, inode: &OpenInode, generation: u64) {
        loop {
            let changed = inode.changed.notified();
            if !locked(&inode.state).unacknowledged(generation) {
                return;
            }
            waiting_for(|| {
                "what was written to the file before to reach the bricks; its write-behind says why"
                    .to_owned()
            });
            changed.await;
        }
    }

    /// The error that no write of this handle was told yet, nor fsync or close, if any.
    pub(crate) fn tell_writer(&self, file: &File) -> Result<(), Error> {
        let state = locked(&file.inode.state);
        let known = file.failures_at_write.swap(state.failures, Ordering::Relaxed);
        match &state.failure {
            Some(failure) if known != state.failures => Err(failure.error.clone()),
            _ => Ok(()),
        }
    }

    /// The error that no close of this handle was told yet, nor its fsync, if any.
    pub(crate) fn tell_closer(&self, file: &File) -> Result<(), Error> {
        let mut state = locked(&file.inode.state);
        let known = file.failures_at_close.swap(state.failures, Ordering::Relaxed);
        if known == state.failures { Ok(()) } else { state.told() }
    }

    /// The error that no fsync of this handle was told yet, if any.
    pub(crate) fn take_failure(&self, file: &File) -> Result<(), Error> {
        let mut state = locked(&file.inode.state);
        let known = file.known_failures.swap(state.failures, Ordering::Relaxed);
        file.failures_at_write.store(state.failures, Ordering::Relaxed);
        file.failures_at_close.store(state.failures, Ordering::Relaxed);
        if known == state.failures { Ok(()) } else { state.told() }
    }
}

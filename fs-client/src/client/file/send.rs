//! Sends a file's data to the bricks, within the client's memory limits.
//!
//! 1. At most [`ClientConfig::window_bytes`](crate::ClientConfig) are dirty or in flight, times the window's growth
//!    (`the_window_is_never_exceeded`).
//! 2. A timeout fails the call that waits, and discards nothing. The client keeps the data however long the bricks or the
//!    namespace are down (`closed_file_outlasts_an_outage_of_its_bricks`,
//!    `what_nobody_waits_for_is_kept_while_the_namespace_is_silent`). A write under a shared lease is the exception,
//!    because it could replace a later write of another client.
//! 3. A file whose `close` did not wait also keeps its data while its bricks are full
//!    (`closed_file_waits_for_space`).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use wire::brick::{Scatter, WriteOp};
use wire::chunk::BLOCK_BYTES;
use wire::fair::Requester;
use wire::id::{Ino, SessionId};
use wire::meta::WriteMode;
use wire::net::BULK_BYTES;
use wire::status::FsError;
use wire::version::{Added, SCATTERED_WRITES};

use super::drain::{DRAINED_UNCOMMITTED_BYTES, DRAINED_WINDOW_BYTES};
use super::inode::{Inode, State};
use super::pieces::{self, Pieces};
use super::{Files, Room};
use crate::client::lease::Need;
use crate::client::rpc::{Change, Changed, Retry, Service, Stack};
use crate::client::writeback::{Barrier, Content, Outcome, Piece};
use crate::error::Error;
use crate::metrics::{add, subtract};
use crate::stuck::waiting_for;

/// How often a thread that waits for the bricks checks whether the namespace still answers.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The pause before a write goes to a full brick again.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// A request to send, with the session of its lease and the layers of its file.
type Due = ((SessionId, Stack), Pieces);

/// What keeps the writes up to a barrier from being sent.
enum Obstacle {
    LostLease,
    /// They can be stored inline instead.
    FitInline,
    /// The file's earlier data is inline.
    StoredInline,
    /// The namespace has yet to create the file.
    NoLayout,
    /// Only time.
    InFlight,
}

impl Files {
    /// Changes an inode's state, and does what follows from the change: it sends data that is due, adjusts the memory
    /// accounts, and wakes waiting threads.
    pub(crate) fn update<T>(self: &Arc<Self>, inode: &Arc<Inode>, change: impl FnOnce(&mut State) -> T) -> T {
        let (result, due) = self.apply(inode, change);
        self.spawn_flights(inode, due);
        result
    }

    /// The same for a caller that holds no mutex. It sends a single request itself, which saves waking other threads.
    fn update_and_send<T>(self: &Arc<Self>, inode: &Arc<Inode>, change: impl FnOnce(&mut State) -> T) -> T {
        let (result, due) = self.apply(inode, change);
        match <[Due; 1]>::try_from(due) {
            Ok([only]) => wire::eager::start(&self.rpc.runtime, self.clone().flight(inode.clone(), only)),
            Err(due) => self.spawn_flights(inode, due),
        }
        result
    }

    fn spawn_flights(self: &Arc<Self>, inode: &Arc<Inode>, due: Vec<Due>) {
        for request in due {
            self.rpc.runtime.spawn(self.clone().flight(inode.clone(), request));
        }
    }

    /// [`Files::update`], but the caller must send the pieces.
    fn apply<T>(self: &Arc<Self>, inode: &Arc<Inode>, change: impl FnOnce(&mut State) -> T) -> (T, Vec<Due>) {
        let mut state = inode.state();
        let (version, failures) = (state.version, state.failures.count);
        if state.writeback.lease.grant().is_some_and(|grant| grant.session != self.rpc.session.id()) {
            self.lose_lease(&mut state);
        }
        let result = change(&mut state);
        let due = self.take_due(inode, &mut state);
        self.account(&mut state);
        let is_active = !state.writeback.lease.is_none();
        if std::mem::replace(&mut state.upkeep.is_active, is_active) != is_active {
            self.table.set_active(inode, is_active);
            if !is_active && state.handles > 0 {
                self.namespace.leases.disown(inode.ino);
            }
        }
        if state.failures.count != failures {
            self.table.keep_failed(inode);
            state.failures.last.iter().for_each(|error| self.note_loss(inode.ino, error));
        }
        if !state.guards.is_empty() && state.writeback.is_clean() {
            state.guards.clear();
        }
        if state.version != version {
            inode.changed.notify_waiters();
        }
        (result, due)
    }

    /// Informs the mount that a change of an inode is lost. The changes of a removed file are no loss.
    pub(super) fn note_loss(&self, ino: Ino, error: &Error) {
        if let Some(follow) = self.follow_loss.get().filter(|_| !error.is_gone()) {
            follow(ino, error);
        }
    }

    /// Drops a file's cached writes. Its handles report `error`.
    pub(super) fn discard(&self, state: &mut State, error: Error) {
        if !state.writeback.is_clean() && !error.is_gone() {
            let (inode, bytes) = (state.stored.attr.ino, state.writeback.undurable_bytes());
            tracing::error!(%inode, bytes, %error, "written data is lost; its writers will get an error");
            self.rpc.metrics.lost(bytes);
        }
        state.writeback.discard();
        state.fail(error);
    }

    /// Whether [`State::seems_empty`] holds for any file.
    pub(crate) fn does_any_seem_empty(&self) -> bool {
        self.seeming_empty.load(Ordering::Relaxed) > 0
    }

    fn account(&self, state: &mut State) {
        let seems_empty = state.seems_empty();
        match (std::mem::replace(&mut state.upkeep.seems_empty, seems_empty), seems_empty) {
            (false, true) => add(&self.seeming_empty, 1),
            (true, false) => subtract(&self.seeming_empty, 1),
            _ => {}
        }
        let needed = self.account_stalled(state);
        self.window.settle(&mut state.upkeep.window, needed);
        let unstable = state.writeback.unstable_bytes();
        let (before, total) = (
            std::mem::replace(&mut state.upkeep.unstable_bytes, unstable),
            &self.rpc.metrics.uncommitted_bytes_now,
        );
        if unstable > before {
            add(total, unstable - before);
            if self.has_unstable_beyond(1) {
                self.commit_wanted.notify_one();
            }
        } else if unstable < before {
            subtract(total, before - unstable);
            self.committed.notify_waiters();
        }
    }

    /// Whether the unstable data exceeds `times` times the configured amount.
    pub(super) fn has_unstable_beyond(&self, times: u64) -> bool {
        let all = self.rpc.metrics.uncommitted_bytes_now.load(Ordering::Relaxed);
        let limit = match self.drain.is_on() {
            true => DRAINED_UNCOMMITTED_BYTES,
            false => self.window.common.factor() * self.rpc.config.uncommitted_bytes as u64,
        };
        all.saturating_sub(self.window.stalled.unstable_bytes()) > times * limit
    }

    fn take_due(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State) -> Vec<Due> {
        let Some(grant) = state.writeback.lease.grant().filter(|_| !state.is_restructuring) else {
            return Vec::new();
        };
        if state.stored.inline.is_some() || !state.stored.attr.layout.is_valid() {
            if state.writeback.has_due() {
                self.write_back_later(inode, state);
            }
            return Vec::new();
        }
        let pieces = state.writeback.take_pieces();
        if pieces.is_empty() {
            return Vec::new();
        }
        let stack = state.stack(inode);
        let can_scatter = self.rpc.map().version() >= SCATTERED_WRITES;
        let may_share = |offset| can_scatter && !stack.inherits_from(offset);
        let requests = pieces::group(pieces, stack.layout.chunk_bytes, may_share);
        requests.into_iter().map(|pieces| ((grant.session, stack.clone()), pieces)).collect()
    }

    async fn flight(self: Arc<Self>, inode: Arc<Inode>, (under, pieces): Due) {
        let writer = inode.state().upkeep.writer;
        self.rpc
            .operations
            .run("write-behind", inode.ino, writer.scope(self.fly(&inode, under, pieces)))
            .await;
    }

    async fn fly(self: &Arc<Self>, inode: &Arc<Inode>, (session, stack): (SessionId, Stack), pieces: Pieces) {
        let rpc = &self.rpc;
        add(&rpc.metrics.resends, pieces.all().iter().filter(|piece| piece.is_replay).count() as u64);
        let is_wanted = || {
            let state = inode.state();
            pieces.all().iter().all(|piece| state.writeback.is_wanted(piece.offset))
        };
        let result = match &pieces {
            Pieces::One(Piece { offset, content, .. }) => {
                self.write_piece(inode, (session, &stack), (*offset, content.clone()), is_wanted).await
            }
            Pieces::Scattered(index, scatter, all) => {
                Box::pin(self.write_scattered((session, is_wanted), &stack, (*index, *scatter), all)).await
            }
        };
        let (is_shared, is_backlogged) = {
            let state = inode.state();
            (state.writeback.lease.is(WriteMode::Shared), state.upkeep.is_backlogged)
        };
        let mut outcome = match &result {
            Ok(Changed { holders, allocated_delta_bytes }) => Outcome::Acknowledged {
                holders: holders.clone(),
                allocated_delta_bytes: *allocated_delta_bytes,
            },
            Err(Error::SessionOver) => Outcome::Retry,
            Err(_) if rpc.is_stopping() => Outcome::Failed,
            // Rule 2.
            Err(Error::Deadline { .. }) if !is_shared || rpc.is_namespace_silent() => Outcome::Retry,
            // Rule 3.
            Err(Error::Fs(FsError::NoSpace)) if is_backlogged => {
                rpc.sleep_unless_stopping(FULL_PAUSE).await;
                Outcome::Retry
            }
            Err(_) => Outcome::Failed,
        };
        self.update(inode, |state| {
            state.version += 1;
            let is_delayed = matches!(outcome, Outcome::Retry) && !matches!(result, Err(Error::SessionOver));
            state.upkeep.delay = result.as_ref().err().filter(|_| is_delayed).cloned();
            for Piece { offset, content, .. } in pieces.all() {
                let bytes = content.len();
                state.upkeep.acknowledged_bytes += if result.is_ok() { bytes } else { 0 };
                if let (true, Err(error)) = (state.writeback.landed(*offset, outcome.clone()), &result) {
                    tracing::error!(inode = %inode.ino, offset, bytes, %error, "written data is lost; its writers will get an error");
                    rpc.metrics.lost(bytes);
                    state.fail(error.clone());
                }
                // The first piece has counted the space of all.
                if let Outcome::Acknowledged { allocated_delta_bytes, .. } = &mut outcome {
                    *allocated_delta_bytes = 0;
                }
            }
        });
    }

    /// Sends several pieces of the chunk with this index as one write.
    async fn write_scattered(
        &self,
        condition: (SessionId, impl Fn() -> bool),
        stack: &Stack,
        (index, scatter): (u64, Scatter),
        pieces: &[Piece],
    ) -> Result<Changed, Error> {
        let data = pieces.iter().filter_map(|piece| match &piece.content {
            Content::Data(bytes) => Some(&bytes[..]),
            Content::Zeros(_) => None,
        });
        let payload = Bytes::from(Vec::from_iter(data).concat());
        add(&self.rpc.metrics.flights, 1);
        add(&self.rpc.metrics.flight_bytes, payload.len() as u64);
        self.send_change(condition, stack, Change::new(index, WriteOp::Scatter(Added(scatter)), payload))
            .await
    }

    /// Sends one write or hole that lies within a chunk.
    pub(super) async fn write_piece(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        (session, stack): (SessionId, &Stack),
        (offset, content): (u64, Content),
        is_wanted: impl Fn() -> bool,
    ) -> Result<Changed, Error> {
        let (metrics, layout) = (&self.rpc.metrics, &stack.layout);
        let piece = layout.pieces(offset, content.len(), layout.chunk_bytes).next();
        let piece = piece.ok_or_else(|| Error::unexpected("the cache", "data"))?;
        add(&metrics.flights, 1);
        add(&metrics.flight_bytes, content.len());
        if stack.inherits_from(offset - offset % u64::from(BLOCK_BYTES)) {
            let (content, is_wanted) = (&content, &is_wanted);
            let write = |current: Stack| async move {
                // The top layer changes only with the lease.
                if !current.top().is_same(&stack.top()) {
                    return Err(Error::SessionOver);
                }
                let change = self.overlay(&current, piece, content).await?;
                self.send_change((session, is_wanted), &current, change).await
            };
            return Box::pin(self.with_layers(inode, write)).await;
        }
        let (op, payload) = match content {
            Content::Data(bytes) => (WriteOp::Write { offset: piece.offset }, bytes),
            Content::Zeros(_) => (WriteOp::Punch { offset: piece.offset, len: piece.len }, Bytes::new()),
        };
        self.send_change((session, is_wanted), stack, Change::new(piece.index, op, payload)).await
    }

    async fn send_change(
        &self,
        condition: (SessionId, impl Fn() -> bool),
        stack: &Stack,
        change: Change,
    ) -> Result<Changed, Error> {
        let metrics = &self.rpc.metrics;
        let begun = Instant::now();
        let mut retry = self.rpc.retry();
        let bytes = change.payload.len() as u64;
        let (slots, work) = if bytes < BULK_BYTES as u64 {
            (&self.small_flight_slots, 1)
        } else {
            (&self.flight_slots, bytes)
        };
        // Without a slot by the deadline, the request fails at once.
        let slot = self.rpc.overloads.wait(&mut retry, slots.permits.acquire(1)).await;
        add(&metrics.flights_now, 1);
        let index = change.index;
        let mut sending = pin!(self.rpc.change(condition, stack, change, retry.deadline()));
        let result = tokio::select! {
            biased;
            result = &mut sending => result,
            () = self.until_stalled(&stack.layout, index) => {
                drop(slot);
                sending.await
            }
        };
        subtract(&metrics.flights_now, 1);
        if result.is_ok() {
            self.rpc.overloads.note_success(Service::AnyBrick, begun);
            slots.note_completed(work);
            self.window.common.note_completed(bytes);
        }
        result
    }

    /// Sends the writes so far, and returns when the bricks or the namespace have them. A write that fails is recorded
    /// for the file's handles.
    pub(crate) async fn send(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<Barrier, Error> {
        self.write_delegated(inode);
        let barrier = inode.state().writeback.barrier();
        self.until_sent(inode, &barrier).await.map(|()| barrier)
    }

    /// The same for the writes up to a barrier. A lost lease is resumed or abandoned when this returns.
    pub(super) async fn until_sent(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        barrier: &Barrier,
    ) -> Result<(), Error> {
        let _wait = wire::trace::wait("write-back");
        let (retry, limit) = (self.rpc.retry(), self.rpc.inline_limit());
        loop {
            let changed = inode.changed.notified();
            match self.update_and_send(inode, |state| state.obstacle(barrier, limit)) {
                None => return Ok(()),
                Some(Obstacle::LostLease) => Box::pin(self.resume(inode)).await?,
                Some(Obstacle::FitInline) => Box::pin(self.store_inline(inode)).await?,
                Some(Obstacle::StoredInline) => Box::pin(self.move_to_bricks(inode)).await?,
                Some(Obstacle::NoLayout) => self.until_placed(inode).await?,
                Some(Obstacle::InFlight) => {
                    waiting_for(|| {
                        "earlier writes of the file to reach the bricks; see its write-behind operation"
                            .to_owned()
                    });
                    let _ = timeout(CHECK_EVERY, changed).await;
                    if Instant::now() < retry.deadline() {
                        continue;
                    }
                    // Overload extends the deadline of a flight, so only a flight's own failure counts.
                    if let Some(delay) = inode.state().upkeep.delay.clone() {
                        return Err(delay);
                    }
                    if self.rpc.is_namespace_silent() {
                        return Err(retry.give_up("the bricks", "the namespace does not answer"));
                    }
                }
            }
        }
    }

    /// Returns when the namespace has created a delegated file and chosen its layout.
    pub(crate) async fn until_placed(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        self.namespace.until_known(inode.ino).await?;
        // A new grant brings the layout, or the reason why there is none.
        self.update(inode, |state| {
            if !state.stored.attr.layout.is_valid() {
                self.lose_lease(state);
            }
        });
        Ok(())
    }

    async fn resume(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        let gate = inode.gate.lock().await;
        if inode.state().writeback.lease.is_lost() {
            self.acquire(inode, &gate, Need::Exclusive).await
        } else {
            Ok(())
        }
    }

    /// Makes the dirty data of all files due.
    pub(crate) fn hurry_all(self: &Arc<Self>) {
        self.table.active().iter().for_each(|inode| self.update(inode, |state| state.writeback.hurry()));
    }

    fn has_room_in_file(&self, state: &State, len: usize) -> bool {
        let taken = state.upkeep.window.bytes;
        let limit = match self.drain.is_on() {
            true => DRAINED_WINDOW_BYTES,
            false => self.window.common.factor() * self.rpc.config.file_window_bytes as u64,
        };
        taken == 0 || taken + len as u64 <= limit
    }

    /// Reserves window space for a write, if any is free.
    pub(crate) fn try_reserve(&self, inode: &Inode, len: usize) -> Option<Room<'_>> {
        let state = inode.state();
        if self.is_held_back(&state) {
            return None;
        }
        let is_small = state.upkeep.window.bytes + len as u64 <= BULK_BYTES as u64;
        // Streams keep the unstable data at its limit.
        let reserved = (is_small && !self.has_unstable_beyond(3)).then(|| self.window.try_take_reserved(len));
        let has_room = !self.has_unstable_beyond(2) && self.has_room_in_file(&state, len);
        reserved.flatten().or_else(|| has_room.then(|| self.window.try_take(len))?)
    }

    /// Waits for window space for a write of at most one piece.
    pub(crate) async fn reserve(self: &Arc<Self>, inode: &Arc<Inode>, len: usize) -> Result<Room<'_>, Error> {
        if let Some(room) = self.try_reserve(inode, len) {
            return Ok(room);
        }
        let _wait = wire::trace::wait("write window");
        let mut retry = Retry::until(&self.rpc.metrics, Instant::now() + self.rpc.config.deadline * 2);
        // A window that has shrunk takes one byte for every two that leave it, so that its writer does not stand still.
        let taken = || inode.state().upkeep.window.bytes;
        let enough = taken().saturating_sub(2 * len as u64);
        loop {
            let changed = inode.changed.notified();
            if taken() <= enough || self.has_room_in_file(&inode.state(), len) {
                break;
            }
            self.update(inode, |state| state.writeback.hurry());
            self.wait_for_writes(&mut retry, "space in the file's write window", changed).await?;
        }
        loop {
            let committed = self.committed.notified();
            if !self.has_unstable_beyond(2) && !self.is_held_back(&inode.state()) {
                break;
            }
            self.commit_wanted.notify_one();
            self.wait_for_writes(&mut retry, "the bricks to commit", committed).await?;
        }
        if self.window.available() < len {
            self.hurry_all();
        }
        self.wait_for_writes(&mut retry, "space in the mount's write window", self.window.take(len)).await
    }

    /// Waits for an event that the progress of earlier writes causes.
    async fn wait_for_writes<T>(
        &self,
        retry: &mut Retry<'_>,
        what: &str,
        event: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let done = self.rpc.overloads.wait(retry, event).await;
        done.ok_or_else(|| retry.give_up(what, "earlier writes are not acknowledged"))
    }

    /// Gives reserved space to a file that has just buffered a write. [`Files::update`] returns the excess.
    pub(crate) fn spend(&self, state: &mut State, room: Room<'_>) {
        if !room.is_reserved() && self.window.is_low() {
            state.writeback.hurry();
        }
        state.upkeep.window.add(room);
        state.upkeep.writer = Requester::current();
        state.upkeep.is_backlogged = false;
    }
}

impl State {
    fn obstacle(&mut self, barrier: &Barrier, inline_limit: u64) -> Option<Obstacle> {
        Some(if self.writeback.lease.is_lost() {
            Obstacle::LostLease
        } else if self.writeback.has_sent(barrier) {
            return None;
        } else if self.fits_inline(inline_limit) {
            Obstacle::FitInline
        } else if self.stored.inline.is_some() {
            Obstacle::StoredInline
        } else if !self.stored.attr.layout.is_valid() {
            Obstacle::NoLayout
        } else {
            self.writeback.hurry();
            Obstacle::InFlight
        })
    }
}

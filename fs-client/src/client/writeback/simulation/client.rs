//! One client. It drives the product's cache as the file layer does, one message at a time.

use std::time::Duration;

use tokio::time::Instant;
use wire::durability::Holders;
use wire::id::{BootId, SessionId};
use wire::meta::{Denial, FileState, RecalledFor, Timestamp, WriteMode};

use super::super::{Barrier, Flushing, Outcome, Piece, Uncommitted, Writeback};
use super::cluster::Cluster;
use super::{BYTES, CLIENTS, World};
use crate::client::lease::{Grant, Need, Next, RecallStep};

/// A request, and its reply once it has arrived.
type Exchange<Q, A> = (Q, Option<A>);

#[derive(Clone, Copy)]
struct Flush {
    grant: Grant,
    flushing: Flushing,
    new_size: Option<u64>,
    /// The model's number of the last write that it covers.
    write: u64,
}

/// A write-back in progress, for `fsync` or in the background.
struct Sync {
    barrier: Barrier,
    /// The model's number of the last write.
    write: u64,
}

pub(super) struct Client {
    number: usize,
    pub(super) session: SessionId,
    pub(super) cache: Writeback,
    size: u64,
    now: Instant,
    is_recalled: bool,
    pieces: Vec<Exchange<(SessionId, Piece), Outcome>>,
    commit: Option<Exchange<Uncommitted, BootId>>,
    flush: Option<Exchange<Flush, Option<FileState>>>,
    /// A flush that the client has abandoned. It may still arrive.
    abandoned: Option<Flush>,
    sync: Option<Sync>,
}

impl Client {
    pub(super) fn new(number: usize, cluster: &mut Cluster) -> Self {
        let (session, now) = (cluster.open_session(), Instant::now());
        let (cache, pieces, commit, flush, abandoned, sync) = Default::default();
        Self {
            number,
            session,
            cache,
            size: 0,
            now,
            is_recalled: false,
            pieces,
            commit,
            flush,
            abandoned,
            sync,
        }
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.cache.lease.is_none() && self.pieces.is_empty()
    }

    pub(super) fn may_be_truncating(&self) -> bool {
        self.is_truncating() || self.cache.lease.is_lost()
    }

    fn is_truncating(&self) -> bool {
        self.flush.as_ref().is_some_and(|(flush, _)| flush.new_size.is_some())
    }

    /// The namespace ends the session. The client notices that later.
    pub(super) fn end_session(&mut self, world: &mut World) {
        if world.cluster.end_session(self.session) {
            world.registers.evicted(self.number);
        }
    }

    /// The leader has changed, and the client abandons its flush.
    pub(super) fn lose_contact(&mut self) {
        self.is_recalled = false;
        if let Some((flush, reply)) = &mut self.flush
            && reply.replace(None).is_none()
        {
            self.abandoned = Some(*flush);
        }
    }

    pub(super) fn recall(&mut self, by: RecalledFor, world: &mut World) {
        let Some(grant) = world.cluster.lease.grants.get(&self.session).copied() else { return };
        match self.cache.lease.recall(grant, by, self.now, self.now) {
            RecallStep::Release => self.is_recalled = true,
            RecallStep::Unused => world.cluster.release(self.session, grant),
            RecallStep::KeepUntil(_) | RecallStep::Ignore => {}
        }
    }

    /// Takes one random step. Returns the sessions that the namespace recalls for it.
    pub(super) fn act(&mut self, world: &mut World) -> Vec<SessionId> {
        self.now += Duration::from_millis(5);
        match world.random.index(16) {
            0..4 => return self.operate(world),
            4 => self.read(world),
            _ => self.work(world),
        }
        Vec::new()
    }

    pub(super) fn wind_down(&mut self, world: &mut World) {
        self.is_recalled = true;
        self.begin_sync(world);
        self.work(world);
        if self.cache.lease.is_lost() {
            self.acquire(Need::Exclusive, world);
        }
    }

    fn acquire(&mut self, need: Need, world: &mut World) -> Vec<SessionId> {
        let Next::Acquire(mode, resume) = self.cache.lease.next(need, self.now) else { return Vec::new() };
        if !world.cluster.is_live(self.session) || self.flush.is_some() {
            return Vec::new();
        }
        match world.cluster.lease.grant(self.session, mode, resume) {
            Ok(version) => {
                self.cache.lease.granted(Grant { session: self.session, version, mode }, self.now);
                self.store(&world.cluster.state());
                self.is_recalled = false;
                if resume.is_some() {
                    world.count("resumed");
                    world.registers.resumed(self.number);
                } else if mode == WriteMode::Exclusive {
                    world.registers.settle_size(self.size);
                } else {
                    world.count("shared");
                }
            }
            Err(Denial::Conflict(holders)) => return holders.into_iter().map(|(holder, _)| holder).collect(),
            Err(Denial::Superseded) => {
                world.count("superseded");
                self.discard(world);
            }
        }
        Vec::new()
    }

    fn store(&mut self, file: &FileState) {
        self.cache.stored(file);
        self.size = file.attr.size;
    }

    fn discard(&mut self, world: &mut World) {
        self.cache.discard();
        self.sync = None;
        world.registers.discarded(self.number);
    }

    fn lose_lease(&mut self, world: &mut World) {
        let Some(grant) = self.cache.lease.grant() else { return };
        if self.cache.is_clean() {
            world.registers.synced(self.number, u64::MAX);
        }
        if !self.cache.lose_lease() {
            // The end of the session has the file trimmed.
            self.end_session(world);
            world.registers.doubt_size();
            self.discard(world);
        } else if self.cache.lease.is_none() {
            world.cluster.release(grant.session, grant.version);
        }
    }

    /// A program writes, appends, punches, truncates or syncs.
    fn operate(&mut self, world: &mut World) -> Vec<SessionId> {
        let kind = world.random.index(12);
        let need = if kind < 7 { Need::Write(1 << 20) } else { Need::Exclusive };
        let grant = match self.cache.lease.next(need, self.now) {
            Next::Acquire(..) => return self.acquire(need, world),
            Next::Release => {
                self.is_recalled = true;
                return Vec::new();
            }
            // A write waits while the session is in jeopardy, and while the lease is being released.
            Next::Proceed(_)
                if !world.cluster.is_live(self.session) || self.is_recalled || self.is_truncating() =>
            {
                return Vec::new();
            }
            Next::Proceed(grant) => grant,
        };
        let size = self.size.max(self.cache.end()) as usize;
        // Shared holders keep to their own parts of the file.
        let part = BYTES / CLIENTS;
        let (first, end) = if grant.mode == WriteMode::Shared {
            (self.number * part, (self.number + 1) * part)
        } else {
            (0, BYTES)
        };
        let start = if kind == 7 { size } else { first + world.random.index(end - first) };
        let range = start..end.min(start + 1 + world.random.index(12));
        let is_sent = self.cache.has_sent(&self.cache.barrier());
        match kind {
            0..8 if !range.is_empty() => {
                let byte = (world.registers.writes % 255) as u8 + 1;
                self.cache.write(start as u64, &vec![byte; range.len()], Timestamp::default());
                world.registers.write(self.number, range, byte);
            }
            8 if is_sent && start < size => {
                world.count("hole");
                self.cache
                    .punch(std::iter::once(start as u64..range.end.min(size) as u64), Timestamp::default());
                world.registers.write(self.number, start..range.end.min(size), 0);
            }
            9 if self.cache.may_flush(&self.cache.barrier(), Some(start as u64)) && self.flush.is_none() => {
                let flushing = self.cache.flushing(&self.cache.barrier());
                let (new_size, write) = (Some(start as u64), world.registers.writes);
                self.flush = Some((Flush { grant, flushing, new_size, write }, None));
            }
            10.. => self.begin_sync(world),
            _ => {}
        }
        Vec::new()
    }

    fn read(&self, world: &mut World) {
        if !self.cache.lease.is(WriteMode::Exclusive)
            || !world.cluster.is_live(self.session)
            || self.is_truncating()
        {
            return;
        }
        let mut content = world.cluster.chunk()[..self.size.max(self.cache.end()) as usize].to_vec();
        for (at, bytes) in self.cache.overlay(&(0..content.len() as u64)) {
            content[at as usize..][..bytes.len()].copy_from_slice(&bytes);
        }
        world.count("own read");
        world.registers.check(&content);
    }

    fn begin_sync(&mut self, world: &World) {
        self.sync.get_or_insert(Sync { barrier: self.cache.barrier(), write: world.registers.writes });
    }

    /// One step of the background work.
    fn work(&mut self, world: &mut World) {
        match world.random.index(12) {
            0 => {
                self.cache.hurry();
                if self.is_recalled {
                    self.begin_sync(world);
                }
            }
            1..5 => self.move_piece(world),
            5..7 => self.move_commit(world),
            7..9 => self.move_flush(world),
            9 if !world.cluster.is_live(self.session) => {
                self.session = world.cluster.open_session();
                self.lose_lease(world);
            }
            10 => self.abandoned.take().iter().for_each(|flush| drop(self.apply(flush, world))),
            _ => self.conclude(world),
        }
        if !self.is_truncating() {
            let session = self.cache.lease.grant().map_or(self.session, |grant| grant.session);
            self.pieces.extend(self.cache.take_pieces().into_iter().map(|piece| ((session, piece), None)));
        }
    }

    /// Pieces arrive, and are answered, in any order.
    fn move_piece(&mut self, world: &mut World) {
        if self.pieces.is_empty() {
            return;
        }
        let ((session, piece), reply) = self.pieces.swap_remove(world.random.index(self.pieces.len()));
        if let Some(outcome) = reply {
            return assert!(!self.cache.landed(piece.offset, outcome));
        }
        let mut outcome = Outcome::Retry;
        if world.cluster.is_live(session) {
            world.count(if piece.is_replay { "replay" } else { "write" });
            let holders = world.cluster.write(&piece);
            if !world.random.one_in(20) {
                outcome = Outcome::Acknowledged { holders, allocated_delta_bytes: 0 };
            }
        }
        self.pieces.push(((session, piece), Some(outcome)));
    }

    fn move_commit(&mut self, world: &mut World) {
        match self.commit.take() {
            None => {
                let barrier = self.sync.as_ref().map_or(self.cache.barrier(), |sync| sync.barrier);
                self.commit = Some((self.cache.uncommitted(&barrier), None));
            }
            Some((round, None)) => {
                // A round without holders asks no brick.
                if !round.holders.is_empty() {
                    world.cluster.commit();
                }
                self.commit = Some((round, Some(world.cluster.boot)));
            }
            Some((round, Some(boot))) => {
                self.cache.committed(&round, |holders: &Holders| holders.judge(None, |_| Some(boot)));
            }
        }
    }

    fn apply(&self, flush: &Flush, world: &mut World) -> Option<FileState> {
        if !world.cluster.lease.holds(flush.grant.session, flush.grant.version) {
            return None;
        }
        world.cluster.flush(flush.flushing.written, flush.new_size);
        if let Some(size) = flush.new_size {
            world.count("truncation");
            world.registers.truncate(size);
        }
        world.count("flush");
        world.registers.check_durable((self.number, flush.write), world.cluster.disk());
        Some(world.cluster.state())
    }

    fn move_flush(&mut self, world: &mut World) {
        match self.flush.take() {
            None => {
                let Some(Sync { barrier, write }) = self.sync else { return };
                let is_ready = self.cache.needs_flush(&barrier) && self.cache.may_flush(&barrier, None);
                let flush =
                    |grant| Flush { grant, flushing: self.cache.flushing(&barrier), new_size: None, write };
                self.flush = self.cache.lease.grant().filter(|_| is_ready).map(|grant| (flush(grant), None));
            }
            Some((flush, None)) => {
                let reply = self.apply(&flush, world);
                self.flush = Some((flush, Some(reply)));
            }
            Some((flush, Some(Some(file)))) => {
                self.cache.flushed(&flush.flushing);
                self.store(&file);
            }
            Some((_, Some(None))) => {
                world.count("lost flush");
                self.lose_lease(world);
            }
        }
    }

    /// Completes a sync or a release, if it can be.
    fn conclude(&mut self, world: &mut World) {
        let cache = &self.cache;
        if let Some(sync) =
            self.sync.take_if(|sync| !cache.needs_flush(&sync.barrier) && !cache.lease.is_lost())
        {
            world.count("sync");
            world.registers.synced(self.number, sync.write);
        }
        if let Some(grant) = self
            .cache
            .lease
            .grant()
            .filter(|_| self.is_recalled && self.cache.is_clean() && self.flush.is_none())
        {
            self.cache.lease.end();
            world.registers.synced(self.number, u64::MAX);
            world.cluster.release(grant.session, grant.version);
        }
    }
}

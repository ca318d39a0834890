//! The namespace and one brick, reduced to one file.

use std::collections::BTreeSet;
use std::sync::Arc;

use wire::durability::{Holder, Holders};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, DataVersion, Ino, SessionId};
use wire::meta::{Attr, FileLease, FileState, Written};

use super::super::Piece;
use super::BYTES;
use crate::client::lease::blank_attr;

pub(super) struct Cluster {
    pub(super) lease: FileLease,
    pub(super) size: u64,
    live: BTreeSet<SessionId>,
    sessions: u64,
    /// A holder has ended without releasing, so the brick may have bytes past the size.
    has_dirty_tail: bool,
    pub(super) boot: BootId,
    disk: Vec<u8>,
    /// The writes that the brick has acknowledged and not committed.
    memory: Vec<(usize, Vec<u8>)>,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let (lease, live, memory) = Default::default();
        Self {
            lease,
            size: 0,
            live,
            sessions: 0,
            has_dirty_tail: false,
            boot: BootId(1),
            disk: vec![0; BYTES],
            memory,
        }
    }

    pub(super) fn open_session(&mut self) -> SessionId {
        self.sessions += 1;
        self.live.insert(SessionId(self.sessions));
        SessionId(self.sessions)
    }

    pub(super) fn is_live(&self, session: SessionId) -> bool {
        self.live.contains(&session)
    }

    /// Returns whether the session held the lease.
    pub(super) fn end_session(&mut self, session: SessionId) -> bool {
        self.live.remove(&session);
        let grant = self.lease.grants.get(&session).copied();
        self.has_dirty_tail |= grant.is_some();
        grant.inspect(|grant| self.release(session, *grant)).is_some()
    }

    pub(super) fn release(&mut self, session: SessionId, grant: DataVersion) {
        if self.lease.holds(session, grant) {
            self.lease.grants.remove(&session);
        }
        if self.lease.grants.is_empty() && std::mem::take(&mut self.has_dirty_tail) {
            self.trim();
        }
    }

    pub(super) fn state(&self) -> FileState {
        let attr = Attr { size: self.size, ..blank_attr(Ino(2)) };
        FileState { versions: self.lease.versions, mode: self.lease.mode, ..FileState::of(attr) }
    }

    pub(super) fn flush(&mut self, written: Option<Written>, new_size: Option<u64>) {
        self.size = self.size.max(written.map_or(0, |written| written.end));
        if let Some(size) = new_size {
            self.size = size;
            self.lease.versions.truncations += 1;
            self.trim();
        }
    }

    /// A trim is durable at once, and commits nothing else.
    fn trim(&mut self) {
        let size = self.size as usize;
        self.disk[size..].fill(0);
        self.memory.iter_mut().for_each(|(at, bytes)| bytes.truncate(size.saturating_sub(*at)));
    }

    pub(super) fn write(&mut self, piece: &Piece) -> Holders {
        let (at, bytes) = piece.content.within(piece.offset, &(0..u64::MAX));
        self.memory.push((at as usize, bytes.to_vec()));
        let members = Arc::new([Holder { brick: BrickId(1), boot: self.boot, was_serving: true }]);
        Holders { chain: ChainId(1), epoch: ChainEpoch(1), replicas: members }
    }

    pub(super) fn commit(&mut self) {
        self.disk = self.chunk();
        self.memory.clear();
    }

    /// The first `kept` uncommitted writes have reached the disk by themselves.
    pub(super) fn restart_brick(&mut self, kept: usize) {
        self.memory.truncate(kept);
        self.commit();
        self.boot.0 += 1;
    }

    /// What the brick has after a power failure.
    pub(super) fn disk(&self) -> &[u8] {
        &self.disk
    }

    /// What the brick returns.
    pub(super) fn chunk(&self) -> Vec<u8> {
        let mut chunk = self.disk.clone();
        self.memory.iter().for_each(|(at, bytes)| chunk[*at..][..bytes.len()].copy_from_slice(bytes));
        chunk
    }

    pub(super) fn read(&self) -> Vec<u8> {
        self.chunk()[..self.size as usize].to_vec()
    }
}

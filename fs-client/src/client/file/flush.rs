//! Attribute flushes: the requests by which the holder of a write lease changes the file in the namespace.
//!
//! 1. A flush whose outcome is unknown costs the grant. The client resumes the lease, and the new grant both fences the
//!    old request and shows what it did (`a_file_is_not_cut_again_in_another_session`).

use std::sync::Arc;

use tokio::sync::MutexGuard;
use wire::layout::FileLayout;
use wire::meta::{AttrChanges, DeferredSetAttr, Flush, FsReply, FsRequest, LeaseRequest, Storage, Timestamp};
use wire::ranges::{HoleChanges, Ranges};

use super::Files;
use super::handle::File;
use super::inode::{Inode, State};
use super::leasing::Turn;
use crate::client::lease::Grant;
use crate::client::rpc::Urgency;
use crate::client::writeback::{Barrier, Flushing, joined};
use crate::error::Error;

/// What a flush carries beside the effect of the writes up to a barrier.
#[derive(Debug, Default)]
pub(super) struct Extra {
    pub(super) storage: Option<Storage>,
    pub(super) then: Option<AttrChanges>,
}

/// What a flush takes from the file's state.
struct Prepared {
    grant: Grant,
    flushing: Flushing,
    committed: Ranges,
    holes: HoleChanges,
    extra: Extra,
}

/// A flush in flight. Rule 1 applies unless it is answered.
struct InFlight<'a> {
    files: &'a Arc<Files>,
    inode: &'a Arc<Inode>,
    is_answered: bool,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.files.namespace.note_change();
        self.files.update(self.inode, |state| {
            if !self.is_answered {
                self.files.lose_lease(state);
            }
            state.is_restructuring = false;
        });
    }
}

impl Files {
    /// Flushes the size and mtime of the writes up to a barrier. Returns false if the caller has to commit them (again)
    /// and repeat the call.
    pub(super) async fn flush(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        barrier: &Barrier,
    ) -> Result<bool, Error> {
        let is_done = || !inode.state().writeback.needs_flush(barrier);
        if is_done() {
            return Ok(true);
        }
        let prepare = |state: &mut State| {
            let is_ready = state.writeback.needs_flush(barrier) && state.writeback.may_flush(barrier, None);
            Ok(is_ready.then(|| (*barrier, Extra::default())))
        };
        let gate = inode.gate.lock().await;
        let _slot = self.flush_slots.acquire(1).await;
        Ok(self.flush_once(inode, &gate, prepare).await? || is_done())
    }

    /// Changes attributes after all writes. The caller has the exclusive lease and `order` alone.
    pub(crate) async fn change_attributes(
        self: &Arc<Self>,
        (inode, turn): (&Arc<Inode>, &Turn<'_>),
        through: Option<&File>,
        changes: &AttrChanges,
    ) -> Result<(), Error> {
        loop {
            let barrier = self.send(inode).await?;
            let is_ready = |state: &State| state.writeback.may_flush(&barrier, changes.size);
            if !is_ready(&inode.state()) {
                self.commit(inode, &barrier, Urgency::Now).await?;
            }
            self.lease_again(inode, turn).await?;
            let prepare = |state: &mut State| {
                state.admit(through)?;
                Ok(is_ready(state).then_some((barrier, Extra { storage: None, then: Some(*changes) })))
            };
            if self.flush_once(inode, &inode.gate.lock().await, prepare).await? {
                return Ok(());
            }
        }
    }

    /// Gives a clean file that has only zeros another layout, unless the lease is lost first.
    pub(crate) async fn change_layout(
        self: &Arc<Self>,
        file: &File,
        layout: FileLayout,
    ) -> Result<(), Error> {
        let prepare = |state: &mut State| {
            state.admit(Some(file))?;
            Ok(Some((
                state.writeback.barrier(),
                Extra { storage: Some(Storage::Layout(layout)), then: None },
            )))
        };
        self.flush_once(&file.inode, &file.inode.gate.lock().await, prepare).await.map(drop)
    }

    /// Changes the reservation of a file that has nothing unflushed. Returns false if the lease is lost first.
    pub(crate) async fn flush_reservation(
        self: &Arc<Self>,
        file: &File,
        change: wire::meta::ReservationChange,
    ) -> Result<bool, Error> {
        let prepare = |state: &mut State| {
            state.admit(Some(file))?;
            let storage = Some(Storage::Reserve(wire::version::Added(change)));
            Ok(Some((Barrier::default(), Extra { storage, then: None })))
        };
        self.flush_once(&file.inode, &file.inode.gate.lock().await, prepare).await
    }

    /// Sends one flush, if the lease is held and `prepare` gives one. Returns whether the namespace has stored it.
    pub(super) async fn flush_once(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        _gate: &MutexGuard<'_, ()>,
        prepare: impl FnOnce(&mut State) -> Result<Option<(Barrier, Extra)>, Error>,
    ) -> Result<bool, Error> {
        let prepared = self.update(inode, |state| -> Result<_, Error> {
            let Some(grant) = state.writeback.lease.grant() else { return Ok(None) };
            let Some((barrier, extra)) = prepare(state)? else { return Ok(None) };
            state.is_restructuring =
                extra.storage.is_some() || extra.then.is_some_and(|then| then.size.is_some());
            let flushing = state.writeback.flushing(&barrier);
            let committed = state.writeback.committed_data(&flushing);
            Ok(Some(Prepared { grant, flushing, committed, holes: state.writeback.holes.changes(), extra }))
        });
        let Some(Prepared { grant, flushing, committed, holes, extra: Extra { storage, then } }) = prepared?
        else {
            return Ok(false);
        };
        let is_inline = matches!(storage, Some(Storage::Inline(_)));
        let (written, late) = (flushing.written, changes_after(&flushing, then, self.rpc.clock.now()));
        let flush = Flush {
            ino: inode.ino,
            grant: grant.version,
            storage,
            written,
            data: committed.clone().into(),
            holes: holes.into(),
            then: late,
            release: false,
        };
        let mut in_flight = InFlight { files: self, inode, is_answered: false };
        let reply =
            self.namespace.fs_in(grant.session, FsRequest::Lease(LeaseRequest::Flush(Box::new(flush)))).await;
        in_flight.is_answered =
            matches!(reply, Ok(FsReply::File(_) | FsReply::NotInline(_)) | Err(Error::Fs(_)));
        self.update(inode, |state| match reply {
            Ok(FsReply::File(file)) => {
                if is_inline {
                    state.writeback.stored_inline(&flushing);
                }
                state.writeback.flushed(&flushing);
                state.writeback.drop_committed_data(committed.iter());
                state.writeback.lease.flushed(file.others_write);
                state.own_mtime = Some(file.attr.mtime);
                state.store(*file, false);
                Ok(true)
            }
            Ok(FsReply::NotInline(_)) => {
                state.is_inline_declined = true;
                Ok(false)
            }
            Ok(FsReply::Superseded) | Err(Error::SessionOver) => Ok(false),
            Ok(_) => Err(Error::unexpected("the namespace", "a file")),
            Err(error) if then.is_some() => Err(error),
            Err(Error::InDoubt) => Ok(false),
            Err(error) if error.is_gone() => {
                self.discard(state, error);
                state.writeback.lease.end();
                Ok(false)
            }
            Err(error @ Error::Fs(_)) if flushing.deferred.is_some() => {
                state.writeback.drop_deferred();
                state.fail(error);
                Ok(false)
            }
            Err(error) => Err(error),
        })
    }
}

/// The deferred attribute changes, and then those of the running operation.
fn changes_after(flushing: &Flushing, then: Option<AttrChanges>, now: Timestamp) -> Option<DeferredSetAttr> {
    let Some(then) = then else { return flushing.deferred };
    let older = flushing
        .deferred
        .unwrap_or(DeferredSetAttr { changes: AttrChanges::default(), at: Timestamp::default() });
    Some(DeferredSetAttr { changes: joined(&older.changes, &then), at: now.max(older.at) })
}

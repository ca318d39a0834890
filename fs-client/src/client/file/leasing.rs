//! Acquires and releases write leases, and answers the leader's recalls and glimpses (`docs/internals/leases.md`).
//!
//! 1. An operation holds the inode's `order` from before it has the lease until it has used it. A release takes `order`
//!    alone, so each grant serves at least one operation.
//! 2. A lease is released only when the write-back cache is clean.
//! 3. A recall releases no lease between two parts of an append (`tests`: `a_writev_of_many_buffers_stays_whole`).
//! 4. The release of a lease waits for no request for another one, because the leader holds those back during the pause
//!    for a snapshot (`recall_waits_for_no_other_lease`).
//! 5. The client reports to the leader that overloaded bricks delay a recall, so that the call of the other client does
//!    not time out (`recall_outlasts_overloaded_bricks`).

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::{Instant, sleep_until};
use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::{Attr, FileState, FsReply, FsRequest, LeaseRecalls, LeaseRequest, RecalledFor, WriteMode};
use wire::status::{FsError, Status};
use wire::version::Added;

use super::Files;
use super::handle::File;
use super::inode::{Inode, State};
use crate::client::lease::{Grant, Need, Next, RecallStep, guards};
use crate::client::rpc::{Answer, Service};
use crate::config::Sharing;
use crate::error::Error;
use crate::stuck::waiting_for;

/// An operation's hold on an inode's `order`. The lease is not released before it is dropped.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    _shared: Option<RwLockReadGuard<'a, ()>>,
    _alone: Option<RwLockWriteGuard<'a, ()>>,
}

impl Files {
    /// Gets the lease for a write that may overlap other writes.
    pub(crate) async fn lease<'a>(
        self: &Arc<Self>,
        inode: &'a Arc<Inode>,
        need: Need,
    ) -> Result<Turn<'a>, Error> {
        loop {
            let order = inode.order.read().await;
            if self.try_lease(inode, need).await? {
                return Ok(Turn { _shared: Some(order), _alone: None });
            }
            drop(order);
            let _alone = inode.order.write().await;
            if inode.state().writeback.lease.next(need, Instant::now()) == Next::Release {
                self.release(inode).await?;
            }
        }
    }

    /// Gets the exclusive lease for an operation that no write may overlap.
    pub(crate) async fn lease_alone<'a>(self: &Arc<Self>, inode: &'a Arc<Inode>) -> Result<Turn<'a>, Error> {
        let turn = Turn { _shared: None, _alone: Some(inode.order.write().await) };
        self.lease_again(inode, &turn).await.map(|()| turn)
    }

    /// The same for the write-back of mapped pages, which a lost lease is enough for.
    pub(crate) async fn lease_for_pages<'a>(
        self: &Arc<Self>,
        inode: &'a Arc<Inode>,
    ) -> Result<Turn<'a>, Error> {
        let turn = Turn { _shared: None, _alone: Some(inode.order.write().await) };
        if !self.update(inode, |state| state.writeback.lease.is_lost()) {
            self.lease_again(inode, &turn).await?;
        }
        Ok(turn)
    }

    /// The same for an operation that has `order` alone already. Its lease may have been lost.
    pub(crate) async fn lease_again(self: &Arc<Self>, inode: &Arc<Inode>, _: &Turn<'_>) -> Result<(), Error> {
        while !self.try_lease(inode, Need::Exclusive).await? {
            self.release(inode).await?;
        }
        Ok(())
    }

    /// Returns false if the lease has to be released first.
    async fn try_lease(self: &Arc<Self>, inode: &Arc<Inode>, need: Need) -> Result<bool, Error> {
        loop {
            match self.update(inode, |state| state.writeback.lease.next(need, Instant::now())) {
                Next::Proceed(_) => return Ok(true),
                Next::Release => return Ok(false),
                Next::Acquire(..) => {
                    Box::pin(async { self.acquire(inode, &inode.gate.lock().await, need).await }).await?
                }
            }
        }
    }

    /// Asks for the lease once, unless another thread has got it meanwhile.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        _gate: &MutexGuard<'_, ()>,
        need: Need,
    ) -> Result<(), Error> {
        let next = self.update(inode, |state| state.writeback.lease.next(need, Instant::now()));
        let Next::Acquire(mode, resume) = next else { return Ok(()) };
        waiting_for(|| "the namespace to grant the file's write lease".to_owned());
        let request = FsRequest::Lease(LeaseRequest::Acquire { ino: inode.ino, mode, resume });
        let refusal = match self.namespace.call(request, None, self.rpc.deadline()).await {
            Ok(Answer { reply: FsReply::File(file), session, .. }) if file.attr.layout.is_valid() => {
                if let Some(pages) = &mut *inode.pages.lock() {
                    pages.granted(file.versions.data, file.mode);
                }
                self.rpc.reach_map(file.map).await?;
                self.update(inode, |state| {
                    // The cached writes were made before the flag was set, and may overwrite data that it protects.
                    if resume.is_some() && file.flags.append_only && !state.stored.flags.append_only {
                        self.discard(state, FsError::NotPermitted.into());
                    }
                    state.granted(*file, session, true);
                });
                return Ok(());
            }
            Ok(Answer { reply: FsReply::Superseded, .. }) if resume.is_some() => Error::Overtaken,
            Ok(_) => return Err(Error::unexpected("the namespace", "a file with a valid layout")),
            Err(Error::Fs(rule @ (FsError::Stale | FsError::NotPermitted))) if resume.is_some() => {
                rule.into()
            }
            Err(error) => return Err(error),
        };
        self.update(inode, |state| self.discard(state, refusal));
        Ok(())
    }

    /// Records the lease that came with a new file.
    pub(crate) fn created(self: &Arc<Self>, attr: Attr, session: Option<SessionId>) -> Arc<Inode> {
        let inode = self.table.enter(attr.ino);
        self.update(&inode, |state| {
            state.own_mtime = Some(attr.mtime);
            match session {
                Some(session) if state.writeback.lease.is_none() => {
                    state.granted(FileState::of(attr), session, false)
                }
                _ => state.learn(FileState::of(attr), None),
            }
        });
        inode
    }

    /// Stops relying on a grant. The client resumes it if it has writes left.
    pub(super) fn lose_lease(&self, state: &mut State) {
        let Some(grant) = state.writeback.lease.grant() else { return };
        if !state.writeback.lose_lease() {
            self.discard(state, Error::Overtaken);
        }
        if state.writeback.lease.is_none() {
            self.namespace.notices.released(state.stored.attr.ino, grant.version);
        }
        state.is_known = false;
        state.version += 1;
    }

    /// Writes everything back and releases the lease. The caller has `order` alone.
    pub(crate) async fn release(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        loop {
            Box::pin(self.sync(vec![inode.clone()])).await?;
            let _gate = inode.gate.lock().await;
            if let Some(grant) = self.update(inode, State::end_if_clean) {
                self.namespace.notices.released(inode.ino, grant.version);
                return self.namespace.send_notices().await;
            }
            if inode.state().writeback.lease.is_none() {
                return Ok(());
            }
        }
    }

    /// Releases a lease without waiting, if the file is clean, and is closed or has not been written for a while.
    pub(crate) fn release_if_idle(self: &Arc<Self>, inode: &Arc<Inode>) {
        let is_idle = |state: &State| {
            let is_unused = state.writeback.lease.is_idle_for(self.rpc.config.commit_age, Instant::now());
            state.writeback.is_clean() && (state.writers == 0 || is_unused || self.rpc.is_stopping())
        };
        if inode.state().upkeep.is_active && is_idle(&inode.state()) {
            self.release_if_clean(inode);
        }
    }

    /// Releases a lease without waiting, if the file is clean and no operation uses it.
    pub(crate) fn release_if_clean(self: &Arc<Self>, inode: &Arc<Inode>) {
        let (Ok(_alone), Ok(_gate)) = (inode.order.try_write(), inode.gate.try_lock()) else { return };
        let Some(grant) = self.update(inode, State::end_if_clean) else { return };
        let is_delegated = !self.namespace.is_known(inode.ino) || self.namespace.is_own(inode.ino);
        // Only a notice can wait for an abandoned write.
        if is_delegated && !self.rpc.abandoned.has(inode.ino) && self.namespace.release_here(inode.ino) {
            self.table.keep_closed(inode);
        } else {
            self.namespace.notices.released(inode.ino, grant.version);
        }
    }

    /// Answers the leader's questions in the background.
    pub(super) fn answer(self: Arc<Self>, LeaseRecalls { leases, glimpses, drains, .. }: LeaseRecalls) {
        let mut is_late = !drains.is_empty() && !self.drain(&drains);
        for (ino, grant, by) in leases {
            if !self.recalls.lock().insert((ino, grant)) {
                is_late = true;
                continue;
            }
            let files = self.clone();
            self.rpc.runtime.spawn(async move {
                match files.rpc.operations.run("recall", ino, files.recall(ino, grant, by)).await {
                    // The end of the session releases the lease.
                    Ok(()) | Err(Error::Stopping) => {}
                    Err(error) => {
                        tracing::warn!(inode = %ino, %error, "could not release a write lease; the namespace will ask again");
                    }
                }
                files.recalls.lock().remove(&(ino, grant));
            });
        }
        if is_late && self.rpc.overloads.is_recent(Service::AnyBrick, self.rpc.config.deadline) {
            self.answer_later(FsRequest::ReportOverload(Added(())));
        }
        if glimpses.is_empty() {
            return;
        }
        let written = |ino| self.table.get(ino)?.state().writeback.written();
        let answers = glimpses.into_iter().map(|(number, ino)| (number, written(ino))).collect();
        self.answer_later(FsRequest::Lease(LeaseRequest::Glimpsed(answers)));
    }

    /// Sends the answer to a question that the leader repeats.
    pub(super) fn answer_later(&self, answer: FsRequest) {
        let namespace = self.namespace.clone();
        self.rpc.runtime.spawn(async move {
            let deadline = Instant::now() + namespace.rpc.config.attempt_timeout;
            if let Err(error) = namespace.fs_until(answer, deadline).await {
                tracing::debug!(%error, "could not answer a glimpse or a recall; the namespace will ask again");
            }
        });
    }

    async fn recall(self: &Arc<Self>, ino: Ino, grant: DataVersion, by: RecalledFor) -> Result<(), Error> {
        let (inode, asked) = (self.table.enter(ino), Instant::now());
        let decide =
            || self.update(&inode, |state| state.writeback.lease.recall(grant, by, asked, Instant::now()));
        // A recall can overtake the reply that grants the lease.
        if grant == DataVersion(0) {
            self.until_created(&inode).await;
        }
        drop(inode.gate.lock().await);
        loop {
            let changed = inode.changed.notified();
            if let RecallStep::KeepUntil(until) = decide() {
                self.request_end_of_append(&inode);
                tokio::select! {
                    () = sleep_until(until) => {}
                    () = changed => {}
                }
                continue;
            }
            let _alone = inode.order.write().await;
            match decide() {
                RecallStep::KeepUntil(_) => {}
                RecallStep::Release => return self.release(&inode).await,
                RecallStep::Ignore => return Ok(()),
                RecallStep::Unused => {
                    self.namespace.notices.released(ino, grant);
                    return self.namespace.send_notices().await;
                }
            }
        }
    }

    /// Rule 4. Returns when the client has recorded a lease of the file, or when no reply can bring that of its creation.
    async fn until_created(&self, inode: &Inode) {
        let mut earlier_creations = pin!(self.creations.until_ended());
        loop {
            let changed = inode.changed.notified();
            if !inode.state().writeback.lease.is_none() {
                return;
            }
            tokio::select! {
                () = &mut earlier_creations => return,
                () = changed => {}
            }
        }
    }

    /// Rule 3. No request says whether it is the last part of an append, so the mount has to ask its kernel.
    pub(super) fn request_end_of_append(&self, inode: &Inode) {
        let is_due = inode.state().writeback.lease.request_end_of_append(Instant::now());
        if let Some(report) = self.report_end_of_write.get().filter(|_| is_due) {
            report(inode.ino);
        }
    }

    /// Whether other clients may be about to get the write lease, a lock of the file, or a guard's lock.
    pub(crate) fn is_untrusted(&self, file: Option<&File>) -> bool {
        self.rpc.session.is_in_jeopardy()
            && (self.rpc.config.sharing == Sharing::Shared || self.depends_on_lock(file))
    }

    pub(crate) fn depends_on_lock(&self, file: Option<&File>) -> bool {
        file.is_some_and(|file| self.locks.are_held_by(file)) || guards::is_guarded()
    }

    /// Waits until they are not.
    pub(crate) async fn until_trusted(&self, file: Option<&File>) -> Result<(), Error> {
        let mut retry = self.rpc.retry();
        loop {
            let renewed = self.rpc.session.renewed.notified();
            file.map_or(Ok(()), File::not_lost)?;
            if !self.is_untrusted(file) {
                return Ok(());
            }
            if self.rpc.session.is_revoked() {
                return Err(Error::Refused { who: "the namespace".into(), status: Status::Revoked });
            }
            let what = match self.depends_on_lock(file) {
                true => "the namespace to confirm that a lock is still held",
                false => "the namespace to renew the session",
            };
            waiting_for(|| what.to_owned());
            let done = self.rpc.overloads.wait(&mut retry, renewed).await;
            done.ok_or_else(|| retry.give_up(what, "it does not answer"))?;
        }
    }
}

impl Inode {
    /// No `write` of the file is in progress. The next one waits for a new grant.
    pub(crate) fn end_append(&self) {
        self.state().writeback.lease.end_append();
        self.changed.notify_waiters();
    }
}

impl State {
    /// `is_new_version` is false for the grant that comes with a new file.
    fn granted(&mut self, file: FileState, session: SessionId, is_new_version: bool) {
        let grant = Grant { session, version: file.versions.data, mode: file.mode };
        self.writeback.lease.granted(grant, Instant::now());
        self.is_inline_declined = false;
        self.open_elsewhere_at = file.is_open_elsewhere.then_some(grant.version);
        // Another client, or the end of the session, may have removed that data.
        self.writeback.drop_committed_data(std::iter::once(0..u64::MAX));
        self.writeback.holes.forget_punched();
        self.store(file, is_new_version);
    }

    /// Rule 2. Returns the grant that has ended.
    fn end_if_clean(&mut self) -> Option<Grant> {
        let grant = self.writeback.lease.grant().filter(|_| self.writeback.is_clean())?;
        self.writeback.lease.end();
        Some(grant)
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.writeback.lease.is(WriteMode::Exclusive)
    }
}

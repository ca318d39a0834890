//! Records the files that sessions open and close, and keeps writers away from a file that another session executes.

use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};
use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::{Access, FsReply, MAX_LEASE_BATCH};
use wire::status::{FsError, Status};
use wire::timing::{PAGES_DROPPED_WITHIN, RELEASED_WITHIN};

use crate::coherence::Coherence;
use crate::coherence::requests::write_leases::RECALL_TIMEOUT;
use crate::store::{Read, keys};
use crate::tree::replicated::{files, usage};
use crate::txn::TxnError;

/// An open that may still fail. It ends when this is dropped.
struct PendingOpen<'a> {
    coherence: &'a Coherence,
    session: SessionId,
    ino: Ino,
    access: Access,
}

impl Drop for PendingOpen<'_> {
    fn drop(&mut self) {
        self.coherence.leader.opens.lock().end_pending(self.session, self.ino, self.access);
    }
}

impl Coherence {
    pub(super) async fn open(
        &self,
        session: SessionId,
        seq: CallSeq,
        ino: Ino,
        access: Access,
    ) -> Result<FsReply, Status> {
        if !self.leader.opens.lock().begin_pending(session, ino, access) {
            return Err(FsError::Stale.into());
        }
        let _pending = PendingOpen { coherence: self, session, ino, access };
        match access {
            Access::Read => {}
            Access::Write => self.reject_if_executed(session, ino).await?,
            Access::Execute => {
                // A writer that found no executor before this open has its grant by the time it leaves the queue.
                drop(self.enter_queue(ino, Instant::now() + RECALL_TIMEOUT).await?);
                self.recall_writers(Some(session), ino).await?;
            }
        }
        let mut file = self.describe(session, ino)?;
        if access == Access::Write {
            file.is_full = self
                .ctx
                .to_status(usage::is_full(&*self.ctx.db, ino, file.attr.uid).map_err(TxnError::Store))?;
            let has_quota = usage::has_byte_quota(&*self.ctx.db, ino, file.attr.uid);
            *file.has_quota = has_quota.map_err(|error| self.ctx.store_failed(&error))?;
        }
        self.record_open(session, seq, ino, access)?;
        Ok(FsReply::File(Box::new(file)))
    }

    /// Records an open that has succeeded.
    pub(super) fn record_open(
        &self,
        session: SessionId,
        seq: CallSeq,
        ino: Ino,
        access: Access,
    ) -> Result<(), Status> {
        if !self.leader.opens.lock().open(session, seq, ino, access) {
            return Err(FsError::Stale.into());
        }
        self.confirm_session(session)
    }

    /// Drops what a request has just recorded for a session that has ended meanwhile.
    fn confirm_session(&self, session: SessionId) -> Result<(), Status> {
        self.session(Some(session)).map(drop).inspect_err(|_| self.leader.opens.lock().end_session(session))
    }

    /// Records a batch of opens and closes. A deposed leader must fail it, or the client would not send it to the new one.
    pub(super) async fn record_opens(
        &self,
        session: SessionId,
        seq: CallSeq,
        opened: &[(Ino, Access)],
        closed: &[(Ino, Access)],
    ) -> Result<FsReply, Status> {
        if opened.len() + closed.len() > MAX_LEASE_BATCH {
            return Err(Status::Malformed);
        }
        for (ino, access) in opened {
            if !self.leader.opens.lock().open(session, seq, *ino, *access) {
                tracing::debug!(%session, %ino, "an open file is being freed already");
            }
        }
        for (ino, access) in closed {
            self.leader.opens.lock().close(session, seq, *ino, *access);
            self.reclaim_if_orphan(*ino)?;
        }
        if closed.iter().any(|(_, access)| *access == Access::Execute) {
            self.leader.releases.send_modify(|n| *n += 1);
        }
        self.confirm_session(session)?;
        self.still_leads().await.map(|()| FsReply::Done)
    }

    /// Invariant 3 of [`super::write_leases`]. A client reports the exit of a program a moment later, so the rejection
    /// waits for that.
    pub(super) async fn reject_if_executed(&self, session: SessionId, ino: Ino) -> Result<(), Status> {
        if self.ctx.to_status(files::regular(&*self.ctx.db, ino))?.mode & 0o111 != 0 {
            self.until_opens_are_known().await?;
        }
        let until = Instant::now() + RELEASED_WITHIN;
        let mut changes = self.leader.releases.subscribe();
        loop {
            changes.borrow_and_update();
            let executors = self.leader.opens.lock().executors(ino);
            if executors.into_iter().all(|other| other == session || self.is_unresponsive(other)) {
                return Ok(());
            }
            if !matches!(timeout_at(until, changes.changed()).await, Ok(Ok(()))) {
                return Err(FsError::TextBusy.into());
            }
        }
    }

    /// Has the other sessions that have a file open drop its pages. A slow one does so at its next check of its files.
    pub(super) async fn drop_pages(&self, session: SessionId, ino: Ino) -> Result<FsReply, Status> {
        self.still_leads().await?;
        let readers = self.leader.opens.lock().others(session, ino);
        let until = Instant::now() + PAGES_DROPPED_WITHIN;
        let ask = |reader: SessionId| {
            let answer = self.leader.write_leases.lock().recall_pages(reader, ino);
            self.leader.recall_notifiers.notify(reader);
            answer
        };
        let answers = readers.into_iter().filter(|reader| !self.is_unresponsive(*reader)).map(ask);
        if timeout_at(until, join_all(answers)).await.is_err() {
            tracing::debug!(%ino, "a mount has not dropped its pages of a changed file in time");
        }
        Ok(FsReply::Done)
    }

    /// A new leader learns of open files from the next renewal of each session.
    async fn until_opens_are_known(&self) -> Result<(), Status> {
        let (until, mut changes) = (Instant::now() + RECALL_TIMEOUT, self.leader.releases.subscribe());
        while !self.leader.sessions.lock().have_responsive_reported_opens(Instant::now()) {
            self.until_something_is_released(&mut changes, until).await?;
        }
        Ok(())
    }

    /// Wakes the loop that frees orphans, if the inode is one.
    fn reclaim_if_orphan(&self, ino: Ino) -> Result<(), Status> {
        if self.ctx.db.get(&keys::orphan(ino)).map_err(|error| self.ctx.store_failed(&error))?.is_some() {
            self.tree.notify_orphans();
        }
        Ok(())
    }
}

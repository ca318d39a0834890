//! Requests about write leases: the leader recalls conflicting grants, and then reads or proposes.
//!
//! 1. A reader gets its reply after every grant that existed at its request is released, or its holder is unresponsive
//!    (`reader_waits_for_the_writer`).
//! 2. Only a writer evicts an unresponsive holder (`only_a_writer_evicts_an_unresponsive_holder`). A client that sets
//!    file flags counts as a writer (`setting_flags_evicts_an_unresponsive_holder`).
//! 3. A file that another session executes gets no write lease (`executed_file_is_not_written`).

use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, timeout_at};
use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::{
    Denial, FileLease, FileState, Flush, FsReply, FsRequest, LeaseRequest, RecalledFor, Storage, WriteMode,
};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::coherence::replicated::write_leases;
use crate::command::Caller;
use crate::tree::replicated::files;

/// How long a request waits for other sessions before its client has to repeat it. It is less than a client's timeout.
pub(super) const RECALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A recall or glimpse that is unanswered for this long is sent again, because it may have been lost.
pub(super) const RESEND_AFTER: Duration = Duration::from_secs(1);

type Grants = Vec<(SessionId, DataVersion)>;

impl Coherence {
    /// Answers a request about a file's data.
    pub(super) async fn lease_request(
        &self,
        caller: Caller,
        request: LeaseRequest,
    ) -> Result<FsReply, Status> {
        let session = caller.session;
        match request {
            LeaseRequest::Open { ino, access } => self.open(session, caller.seq, ino, access).await,
            LeaseRequest::Opens { opened, closed } => {
                self.record_opens(session, caller.seq, &opened, &closed).await
            }
            LeaseRequest::Read { ino } => {
                self.recall_writers(Some(session), ino).await?;
                self.ctx.metrics.read();
                Ok(FsReply::File(Box::new(self.describe(session, ino)?)))
            }
            LeaseRequest::Layers(ino) => {
                self.ctx.log.read_lease().await?;
                self.ctx.metrics.read();
                Ok(FsReply::File(Box::new(self.describe(session, ino.0)?)))
            }
            LeaseRequest::CloneFile(clone) => self.clone_file(caller, clone.0).await,
            // The server passes it to `crate::jobs`.
            LeaseRequest::ReportJob(_) => Err(Status::Malformed),
            LeaseRequest::RecallTree(top) => self.recall_tree(session, top.0).await.map(|()| FsReply::Done),
            LeaseRequest::Acquire { ino, mode, resume } => self.acquire(caller, ino, mode, resume).await,
            LeaseRequest::Flush(flush) => self.flush(caller, flush).await,
            LeaseRequest::DropPages(ino) => self.drop_pages(session, ino.0).await,
            LeaseRequest::Release(_) => self.change_lease(caller, request).await,
            LeaseRequest::Glimpsed(answers) => {
                let mut leases = self.leader.write_leases.lock();
                answers.into_iter().for_each(|(number, written)| leases.glimpsed(session, number, written));
                Ok(FsReply::Done)
            }
        }
    }

    /// The write lease of a file, as stored.
    pub(super) fn file_lease(&self, ino: Ino) -> Result<FileLease, Status> {
        write_leases::get(&*self.ctx.db, ino).map_err(|error| self.ctx.store_failed(&error))
    }

    pub(super) fn describe(&self, session: SessionId, ino: Ino) -> Result<FileState, Status> {
        // The map is read last, so it blocks every holder that the state shows as evicted.
        let file = self
            .ctx
            .db
            .with_snapshot(|state| write_leases::describe(state, session, ino, self.ctx.map().epoch));
        Ok(FileState { map: self.ctx.map().epoch, ..self.ctx.to_status(file)? })
    }

    pub(super) fn is_unresponsive(&self, session: SessionId) -> bool {
        self.leader.sessions.lock().is_unresponsive(session, Instant::now())
    }

    /// Waits for the turn of this request among those that need a file without other writers.
    pub(super) async fn enter_queue(&self, ino: Ino, until: Instant) -> Result<OwnedMutexGuard<()>, Status> {
        let queue = self.leader.write_leases.lock().queue(ino);
        timeout_at(until, queue.lock_owned()).await.map_err(|_| Status::Busy)
    }

    /// Recalls the write leases of other sessions for a reader (invariant 1).
    pub(super) async fn recall_writers(&self, session: Option<SessionId>, ino: Ino) -> Result<(), Status> {
        self.ctx.log.read_lease().await?;
        self.recall_files(session, &[ino], Instant::now() + RECALL_TIMEOUT).await
    }

    /// The same for several files, whose holders work at the same time. The leases of `session` stay.
    pub(super) async fn recall_files(
        &self,
        session: Option<SessionId>,
        files: &[Ino],
        until: Instant,
    ) -> Result<(), Status> {
        let mut leased = Vec::new();
        for &ino in files {
            let grants = self.file_lease(ino)?.others(session);
            let Some(newest) = grants.iter().map(|(_, grant)| *grant).max() else { continue };
            // The first file's recalls go out when the wait for it begins.
            if !leased.is_empty() {
                grants.into_iter().for_each(|grant| self.send_recall(ino, grant, RecalledFor::Reader));
            }
            leased.push((ino, newest));
        }
        for (ino, newest) in leased {
            let remaining = |lease: &FileLease| {
                // A holder that resumes its lease in the same session has a newer grant for the same writes.
                let is_earlier = |grant| grant <= newest || lease.first <= newest;
                let mut grants = lease.others(session);
                grants.retain(|(holder, grant)| is_earlier(*grant) && !self.is_unresponsive(*holder));
                grants
            };
            self.recall(ino, RecalledFor::Reader, until, remaining).await?;
        }
        Ok(())
    }

    /// Returns when no other session holds the write lease. Later writers wait until the guard is dropped.
    pub(super) async fn exclude_writers(
        &self,
        session: SessionId,
        ino: Ino,
    ) -> Result<OwnedMutexGuard<()>, Status> {
        let until = Instant::now() + RECALL_TIMEOUT;
        let turn = self.enter_queue(ino, until).await?;
        self.recall(ino, RecalledFor::Writer, until, |lease| lease.others(Some(session))).await?;
        Ok(turn)
    }

    /// Recalls the grants that `conflicting` returns, until it returns none.
    async fn recall(
        &self,
        ino: Ino,
        reason: RecalledFor,
        until: Instant,
        conflicting: impl Fn(&FileLease) -> Grants,
    ) -> Result<(), Status> {
        let mut changes = self.leader.releases.subscribe();
        let (mut recalled, mut recalled_at) = (Grants::new(), Instant::now());
        loop {
            changes.borrow_and_update();
            let (grants, now) = (conflicting(&self.file_lease(ino)?), Instant::now());
            if grants.is_empty() {
                return Ok(());
            }
            if now >= recalled_at + RESEND_AFTER || grants.iter().any(|grant| !recalled.contains(grant)) {
                for (holder, grant) in &grants {
                    self.send_recall(ino, (*holder, *grant), reason);
                }
                (recalled, recalled_at) = (grants, now);
            }
            self.until_something_is_released(&mut changes, until).await?;
        }
    }

    /// Sends one recall. A recall for a writer also marks the holder for eviction if it is unresponsive (invariant 2).
    pub(crate) fn send_recall(
        &self,
        ino: Ino,
        (holder, grant): (SessionId, DataVersion),
        reason: RecalledFor,
    ) {
        if reason == RecalledFor::Writer {
            self.leader.sessions.lock().request_eviction(holder, Instant::now() + RESEND_AFTER * 2);
        }
        self.leader.write_leases.lock().recall(holder, ino, grant, reason);
        self.leader.recall_notifiers.notify(holder);
    }

    /// Returns when a session may have released something, or it is time to repeat the recalls.
    ///
    /// # Errors
    /// [`Status::Busy`] after `until`. The client repeats its request.
    pub(super) async fn until_something_is_released(
        &self,
        changes: &mut watch::Receiver<u64>,
        until: Instant,
    ) -> Result<(), Status> {
        tokio::select! {
            _ = timeout_at(until.min(Instant::now() + RESEND_AFTER), changes.changed()) => {}
            () = self.ctx.stopped() => return Err(Status::Busy),
        }
        if Instant::now() < until { self.ctx.check_leader() } else { Err(Status::Busy) }
    }

    async fn acquire(
        &self,
        caller: Caller,
        ino: Ino,
        mode: WriteMode,
        resume: Option<DataVersion>,
    ) -> Result<FsReply, Status> {
        let (session, until) = (caller.session, Instant::now() + RECALL_TIMEOUT);
        // The requests in the queue wait for a holder, so a holder must not wait for them.
        let is_holder = self.file_lease(ino)?.grants.contains_key(&session);
        let _turn = if is_holder { None } else { Some(self.enter_queue(ino, until).await?) };
        // An execution waits for the holder, which may have to resume its lease before it can release it.
        if !(is_holder && resume.is_some()) {
            self.reject_if_executed(session, ino).await?;
        }
        let granted = write_leases::mode_for(&self.ctx.to_status(files::regular(&*self.ctx.db, ino))?, mode);
        let conflicts = |lease: &FileLease| match lease.clone().grant(session, granted, resume) {
            Err(Denial::Conflict(grants)) => grants,
            Ok(_) | Err(Denial::Superseded) => Grants::new(),
        };
        self.recall(ino, RecalledFor::Writer, until, conflicts).await?;
        let reply = self.change_lease(caller, LeaseRequest::Acquire { ino, mode, resume }).await?;
        // A pending truncation would remove the new holder's writes.
        self.bricks.wait_for_truncations(ino).await?;
        Ok(reply)
    }

    async fn flush(&self, caller: Caller, flush: Box<Flush>) -> Result<FsReply, Status> {
        let ino = flush.ino;
        let has_copies = self.ctx.servers().len() >= usize::from(self.ctx.map().most_copies());
        if matches!(flush.storage, Some(Storage::Inline(_))) && !has_copies {
            return Ok(FsReply::NotInline(self.describe(caller.session, ino)?.attr));
        }
        let truncates = flush.then.is_some_and(|then| then.changes.size.is_some());
        if !truncates && !matches!(flush.storage, Some(Storage::Layout(_))) {
            return self.change_lease(caller, LeaseRequest::Flush(flush)).await;
        }
        if truncates {
            self.bricks.after_quiesce().await;
        }
        // A larger size must not bring back bytes that an earlier truncation has yet to remove.
        self.bricks.wait_for_truncations(ino).await?;
        let mut reply = self.change_lease(caller, LeaseRequest::Flush(flush)).await?;
        self.bricks.wait_for_truncations(ino).await?;
        // The bricks have now reported how much of a sparse file is left.
        if let FsReply::File(file) = &mut reply
            && let Ok(FsReply::Attr(now)) = self.tree.get_attr(ino)
            && now.change_id() == file.attr.change_id()
        {
            file.attr.allocated_bytes = now.allocated_bytes;
        }
        Ok(reply)
    }

    async fn change_lease(&self, caller: Caller, request: LeaseRequest) -> Result<FsReply, Status> {
        self.propose(caller, FsRequest::Lease(request)).await
    }
}

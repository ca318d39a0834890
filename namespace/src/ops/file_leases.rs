//! Requests about write leases: the leader recalls conflicting grants, and then reads or proposes.
//!
//! 1. A reader gets its reply after every grant that existed at its request is released, or its holder is unresponsive
//!    (`a_reader_waits_for_the_writer`).
//! 2. Only a writer evicts an unresponsive holder (`only_a_writer_evicts_an_unresponsive_holder`). A client that sets
//!    file flags counts as a writer (`setting_flags_evicts_an_unresponsive_holder`).
//! 3. A file that another session executes gets no write lease (`an_executed_file_is_not_written`).

use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, timeout_at};
use wire::id::{CallSeq, DataVersion, Ino, SessionId};
use wire::meta::{
    Access, Denial, FileLease, FileState, Flush, FsReply, FsRequest, LeaseRequest, MAX_LEASE_BATCH,
    RecalledFor, Storage, WriteMode,
};
use wire::status::{FsError, Status};
use wire::timing::RELEASED_WITHIN;

use crate::machine::command::Caller;
use crate::machine::txn::Fail;
use crate::machine::{file_leases, usage};
use crate::namespace::{Namespace, lock};

/// How long a request waits for other sessions before its client has to repeat it. It is less than a client's timeout.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);
/// A session that has not answered for so long is asked again, because the question may be lost.
pub(super) const ASK_AGAIN: Duration = Duration::from_secs(1);

type Grants = Vec<(SessionId, DataVersion)>;

/// An open that may still fail. It ends when this is dropped.
struct PendingOpen<'a> {
    namespace: &'a Namespace,
    session: SessionId,
    ino: Ino,
    access: Access,
}

impl Drop for PendingOpen<'_> {
    fn drop(&mut self) {
        lock(&self.namespace.watchers.opens).end_pending(self.session, self.ino, self.access);
    }
}

impl Namespace {
    /// Answers a request about a file's data.
    pub(crate) async fn lease_request(&self, who: Caller, request: LeaseRequest) -> Result<FsReply, Status> {
        let session = who.session;
        match request {
            LeaseRequest::Open { ino, access } => self.open(session, who.seq, ino, access).await,
            LeaseRequest::Opens { opened, closed } => self.note_opens(session, who.seq, &opened, &closed),
            LeaseRequest::Read { ino } => {
                self.recall_writers(Some(session), ino).await?;
                self.metrics.read();
                Ok(FsReply::File(Box::new(self.describe(session, ino)?)))
            }
            LeaseRequest::Acquire { ino, mode, resume } => self.acquire(who, ino, mode, resume).await,
            LeaseRequest::Flush(flush) => self.flush(who, flush).await,
            LeaseRequest::Release(_) => self.change_lease(who, request).await,
            LeaseRequest::Glimpsed(answers) => {
                let mut leases = lock(&self.watchers.file_leases);
                answers.into_iter().for_each(|(number, written)| leases.glimpsed(session, number, written));
                Ok(FsReply::Done)
            }
        }
    }

    /// The write lease of a file, as stored.
    pub(crate) fn file_lease(&self, ino: Ino) -> Result<FileLease, Status> {
        file_leases::get(&*self.db, ino).map_err(|error| self.failed(&error))
    }

    fn describe(&self, session: SessionId, ino: Ino) -> Result<FileState, Status> {
        // The map is read last, so it blocks every holder that the state shows as evicted.
        let file = self.db.at_moment(|state| file_leases::describe(state, session, ino, self.map().epoch));
        Ok(FileState { map: self.map().epoch, ..self.told(file)? })
    }

    pub(super) fn is_unresponsive(&self, session: SessionId) -> bool {
        lock(&self.watchers.sessions).is_silent(session, Instant::now())
    }

    async fn open(
        &self,
        session: SessionId,
        seq: CallSeq,
        ino: Ino,
        access: Access,
    ) -> Result<FsReply, Status> {
        if !lock(&self.watchers.opens).begin_pending(session, ino, access) {
            return Err(FsError::Stale.into());
        }
        let _pending = PendingOpen { namespace: self, session, ino, access };
        match access {
            Access::Read => {}
            Access::Write => self.refuse_if_executed(session, ino).await?,
            Access::Execute => {
                // A writer that found no executor before this open has its grant by the time it leaves the queue.
                drop(self.enter_queue(ino, Instant::now() + PATIENCE).await?);
                self.recall_writers(Some(session), ino).await?;
            }
        }
        let mut file = self.describe(session, ino)?;
        if access == Access::Write {
            file.is_full = self.told(usage::is_full(&*self.db, ino, file.attr.uid).map_err(Fail::Store))?;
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
        if !lock(&self.watchers.opens).open(session, seq, ino, access) {
            return Err(FsError::Stale.into());
        }
        // The session may have ended while the request waited.
        self.session(Some(session)).map(drop).inspect_err(|_| lock(&self.watchers.opens).end(session))
    }

    fn note_opens(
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
            if !lock(&self.watchers.opens).open(session, seq, *ino, *access) {
                tracing::debug!(%session, %ino, "an open file is being freed already");
            }
        }
        for (ino, access) in closed {
            lock(&self.watchers.opens).close(session, seq, *ino, *access);
            self.reclaim_if_orphan(*ino)?;
        }
        if closed.iter().any(|(_, access)| *access == Access::Execute) {
            self.watchers.ended.send_modify(|n| *n += 1);
        }
        Ok(FsReply::Done)
    }

    /// Rule 3. A client reports the exit of a program a moment later, so the refusal waits for that.
    async fn refuse_if_executed(&self, session: SessionId, ino: Ino) -> Result<(), Status> {
        if self.told(file_leases::regular(&*self.db, ino))?.mode & 0o111 != 0 {
            self.until_opens_are_known().await?;
        }
        let until = Instant::now() + RELEASED_WITHIN;
        let mut changes = self.watchers.ended.subscribe();
        loop {
            changes.borrow_and_update();
            let executors = lock(&self.watchers.opens).executors(ino);
            if executors.into_iter().all(|other| other == session || self.is_unresponsive(other)) {
                return Ok(());
            }
            if !matches!(timeout_at(until, changes.changed()).await, Ok(Ok(()))) {
                return Err(FsError::TextBusy.into());
            }
        }
    }

    /// A new leader learns of open files from the next renewal of each session.
    async fn until_opens_are_known(&self) -> Result<(), Status> {
        let (until, mut changes) = (Instant::now() + PATIENCE, self.watchers.ended.subscribe());
        while !lock(&self.watchers.sessions).have_responsive_told(Instant::now()) {
            self.until_something_is_released(&mut changes, until).await?;
        }
        Ok(())
    }

    /// Waits for the turn of this request among those that need a file without other writers.
    pub(super) async fn enter_queue(&self, ino: Ino, until: Instant) -> Result<OwnedMutexGuard<()>, Status> {
        let queue = lock(&self.watchers.file_leases).queue(ino);
        timeout_at(until, queue.lock_owned()).await.map_err(|_| Status::Busy)
    }

    /// Rule 1.
    pub(super) async fn recall_writers(&self, session: Option<SessionId>, ino: Ino) -> Result<(), Status> {
        self.log.read_lease().await?;
        let before = self.file_lease(ino)?.others(session);
        if before.is_empty() {
            return Ok(());
        }
        // A holder that resumes its lease in the same session has a newer grant for the same writes.
        let first = before.iter().map(|(_, grant)| *grant).max();
        let left = |lease: &FileLease| {
            let is_earlier = |grant| Some(grant) <= first || Some(lease.first) <= first;
            let mut grants = lease.others(session);
            grants.retain(|(holder, grant)| is_earlier(*grant) && !self.is_unresponsive(*holder));
            grants
        };
        self.recall(ino, RecalledFor::Reader, Instant::now() + PATIENCE, left).await
    }

    /// Returns when no other session holds the write lease. Later writers wait until the guard is dropped.
    pub(super) async fn exclude_writers(
        &self,
        session: SessionId,
        ino: Ino,
    ) -> Result<OwnedMutexGuard<()>, Status> {
        let until = Instant::now() + PATIENCE;
        let turn = self.enter_queue(ino, until).await?;
        self.recall(ino, RecalledFor::Writer, until, |lease| lease.others(Some(session))).await?;
        Ok(turn)
    }

    /// Recalls the grants that `in_the_way` finds, until it finds none.
    async fn recall(
        &self,
        ino: Ino,
        reason: RecalledFor,
        until: Instant,
        in_the_way: impl Fn(&FileLease) -> Grants,
    ) -> Result<(), Status> {
        let mut changes = self.watchers.ended.subscribe();
        let (mut asked, mut asked_at) = (Grants::new(), Instant::now());
        loop {
            changes.borrow_and_update();
            let (grants, now) = (in_the_way(&self.file_lease(ino)?), Instant::now());
            if grants.is_empty() {
                return Ok(());
            }
            if now >= asked_at + ASK_AGAIN || grants.iter().any(|grant| !asked.contains(grant)) {
                for (holder, grant) in &grants {
                    self.ask_to_release(ino, (*holder, *grant), reason);
                }
                (asked, asked_at) = (grants, now);
            }
            self.until_something_is_released(&mut changes, until).await?;
        }
    }

    /// Sends one recall. Rule 2: the leader evicts an unresponsive session that is marked as needed.
    pub(crate) fn ask_to_release(
        &self,
        ino: Ino,
        (holder, grant): (SessionId, DataVersion),
        reason: RecalledFor,
    ) {
        if reason == RecalledFor::Writer {
            lock(&self.watchers.sessions).need(holder, Instant::now() + ASK_AGAIN * 2);
        }
        lock(&self.watchers.file_leases).recall(holder, ino, grant, reason);
        self.watchers.bells.ring(holder);
    }

    /// Returns when a session may have released something, or it is time to ask again.
    ///
    /// # Errors
    /// [`Status::Busy`] after `until`. The client repeats its request.
    pub(super) async fn until_something_is_released(
        &self,
        changes: &mut watch::Receiver<u64>,
        until: Instant,
    ) -> Result<(), Status> {
        tokio::select! {
            _ = timeout_at(until.min(Instant::now() + ASK_AGAIN), changes.changed()) => {}
            () = self.watchers.stopped() => return Err(Status::Busy),
        }
        if Instant::now() < until { self.leads() } else { Err(Status::Busy) }
    }

    async fn acquire(
        &self,
        who: Caller,
        ino: Ino,
        mode: WriteMode,
        resume: Option<DataVersion>,
    ) -> Result<FsReply, Status> {
        let (session, until) = (who.session, Instant::now() + PATIENCE);
        // The requests in the queue wait for a holder, so a holder must not wait for them.
        let is_holder = self.file_lease(ino)?.grants.contains_key(&session);
        let _turn = if is_holder { None } else { Some(self.enter_queue(ino, until).await?) };
        // An execution waits for the holder, which may have to resume its lease before it can release it.
        if !(is_holder && resume.is_some()) {
            self.refuse_if_executed(session, ino).await?;
        }
        let granted = file_leases::mode_for(&self.told(file_leases::regular(&*self.db, ino))?, mode);
        let conflicts = |lease: &FileLease| match lease.clone().grant(session, granted, resume) {
            Err(Denial::Conflict(grants)) => grants,
            Ok(_) | Err(Denial::Superseded) => Grants::new(),
        };
        self.recall(ino, RecalledFor::Writer, until, conflicts).await?;
        let reply = self.change_lease(who, LeaseRequest::Acquire { ino, mode, resume }).await?;
        // A truncation that is still under way would take the new holder's writes with it.
        self.wait_for_trims(ino).await?;
        Ok(reply)
    }

    async fn flush(&self, who: Caller, flush: Box<Flush>) -> Result<FsReply, Status> {
        let ino = flush.ino;
        let has_copies = self.members().len() >= usize::from(self.map().replicas);
        if matches!(flush.storage, Some(Storage::Inline(_))) && !has_copies {
            return Ok(FsReply::NotKept(self.describe(who.session, ino)?.attr));
        }
        let truncates = flush.then.is_some_and(|then| then.changes.size.is_some());
        if !truncates && !matches!(flush.storage, Some(Storage::Layout(_))) {
            return self.change_lease(who, LeaseRequest::Flush(flush)).await;
        }
        if truncates {
            self.watchers.after_lull().await;
        }
        // A larger size must not bring back bytes that an earlier truncation has yet to remove.
        self.wait_for_trims(ino).await?;
        let mut reply = self.change_lease(who, LeaseRequest::Flush(flush)).await?;
        self.wait_for_trims(ino).await?;
        // The bricks have now said how much of a sparse file is left.
        if let FsReply::File(file) = &mut reply
            && let Ok(FsReply::Attr(now)) = self.get_attr(ino)
            && now.ctime == file.attr.ctime
        {
            file.attr.allocated_bytes = now.allocated_bytes;
        }
        Ok(reply)
    }

    async fn change_lease(&self, who: Caller, request: LeaseRequest) -> Result<FsReply, Status> {
        self.done(who, FsRequest::Lease(request)).await
    }
}

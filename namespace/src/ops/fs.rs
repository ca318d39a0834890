//! Verbs that change something: proposed, and answered when durable; those that cut files
//! also when no living brick has the cut bytes any more, so that nobody reads them again.

use tokio::time::Instant;
use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::{Access, FsReply, FsRequest, LateChanges, MAX_CLOSES, WriteReport};
use wire::status::{FsError, Status};

use crate::machine::command::{Caller, Op, Outcome};
use crate::machine::txn::load;
use crate::namespace::{Namespace, lock};
use crate::soft::opens::Creating;
use crate::store::records::{Content, Cut};
use crate::store::{Read, keys};

/// A create under way, over when dropped.
struct Held<'a>(&'a Namespace, Creating);

impl<'a> Held<'a> {
    fn new(namespace: &'a Namespace) -> Self {
        Self(namespace, lock(&namespace.watchers.opens).creating())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        lock(&self.0.watchers.opens).created(&self.1);
    }
}

impl Namespace {
    /// A verb that changes something.
    pub async fn change(&self, who: Caller, request: FsRequest) -> Result<FsReply, Status> {
        let session = self.session(Some(who.session))?;
        match request {
            FsRequest::Create { access: Access::Read, .. } => {
                let reply = {
                    let _creating = Held::new(self);
                    let reply = self.done(who, request).await;
                    self.opened(session, who.seq, reply)
                };
                self.settled(reply).await
            }
            FsRequest::Create { .. } | FsRequest::CreateUnnamed { .. } | FsRequest::Open { .. } => {
                let reply = self.done(who, request).await;
                self.settled(reply).await
            }
            FsRequest::SetAttr { ino, ref changes }
            | FsRequest::ReportWrite { ino, then: Some(LateChanges { ref changes, .. }), .. }
                if changes.size.is_some() =>
            {
                self.watchers.after_lull().await;
                // What is appended elsewhere comes before it or after it.
                let _cutting = self.begin_cut(session, ino).await;
                // Before: growing must not bring back what an earlier cut is still to take.
                self.wait_for_trims(ino).await?;
                let reply = self.done(who, request).await;
                self.settled(reply).await.map(|reply| self.counted(reply))
            }
            FsRequest::ReportWrite { ino, ref report, .. } if self.may_be_cut(ino, report)? => {
                self.wait_for_trims(ino).await?;
                let reply = self.done(who, request).await;
                self.settled(reply).await
            }
            // There are to be as many copies of it as of what is on bricks.
            FsRequest::KeepContent { ino, .. } if self.members().len() < usize::from(self.map().replicas) => {
                match self.get_attr(ino)? {
                    FsReply::Attr(attr) => Ok(FsReply::NotKept(attr)),
                    _ => Err(Status::Malformed),
                }
            }
            FsRequest::TakeContent { ino } => {
                self.end_silent_taker(session, ino).await?;
                // What a session that ended is yet to have cut there must not go with what is put there now.
                self.wait_for_trims(ino).await?;
                self.done(who, request).await
            }
            FsRequest::Lock(wish) => {
                self.clear_the_way(session, &wish).await?;
                self.done(who, FsRequest::Lock(wish)).await
            }
            FsRequest::DropLocks { handle, .. } => {
                lock(&self.watchers.closings).closed(session, handle, Instant::now());
                let reply = self.done(who, request).await;
                lock(&self.watchers.closings).forget(session, handle);
                reply
            }
            FsRequest::BreakLock { ino, generation } => {
                let reply = self.done(who, request).await?;
                self.until_given_up(ino, generation).await?;
                Ok(reply)
            }
            FsRequest::CloseAll(ref closes) => {
                self.close_all_for_read(session, who.seq, closes)?;
                self.done(who, request).await
            }
            _ => self.done(who, request).await,
        }
    }

    async fn done(&self, who: Caller, request: FsRequest) -> Result<FsReply, Status> {
        match self.propose_for(who, Op::Fs(request)).await? {
            Outcome::Fs(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }

    /// Who was to put the content of a file on bricks may be gone.
    async fn end_silent_taker(&self, session: SessionId, ino: Ino) -> Result<(), Status> {
        let content: Option<Content> =
            load(&*self.db, &keys::content(ino)).map_err(|error| self.failed(&error))?;
        if let Some(other) = content.and_then(|content| content.taken_by).filter(|other| *other != session) {
            self.end_silent(|silent| silent == other).await;
        }
        Ok(())
    }

    /// Whether it was written behind a cut.
    fn may_be_cut(&self, ino: Ino, report: &WriteReport) -> Result<bool, Status> {
        let cut: Option<Cut> = load(&*self.db, &keys::cut(ino)).map_err(|error| self.failed(&error))?;
        Ok(cut.is_some_and(|cut| report.end > cut.size))
    }

    /// What a create found or made is open in the session.
    fn opened(
        &self,
        session: SessionId,
        seq: CallSeq,
        reply: Result<FsReply, Status>,
    ) -> Result<FsReply, Status> {
        if let Ok(FsReply::Created { attr, .. }) = &reply
            && !lock(&self.watchers.opens).open(session, seq, attr.ino)
        {
            // Only a retry can find it gone: it was unlinked after the first answer.
            return Err(FsError::Stale.into());
        }
        reply
    }

    /// The reply, once nobody owes cuts of the inode it speaks of.
    async fn settled(&self, reply: Result<FsReply, Status>) -> Result<FsReply, Status> {
        let reply = reply?;
        if let FsReply::Attr(attr)
        | FsReply::Full(attr)
        | FsReply::Created { attr, .. }
        | FsReply::BeenCut { attr, .. } = &reply
        {
            self.wait_for_trims(attr.ino).await?;
        }
        Ok(reply)
    }

    /// The reply to a cut, with what bricks have left of the file.
    fn counted(&self, mut reply: FsReply) -> FsReply {
        if let FsReply::Attr(attr) | FsReply::Full(attr) = &mut reply
            && let Ok(FsReply::Attr(now)) = self.get_attr(attr.ino)
            && now.ctime == attr.ctime
        {
            attr.allocated_bytes = now.allocated_bytes;
        }
        reply
    }

    /// `Open` for reading: remembered in memory.
    pub fn open_for_read(
        &self,
        session: SessionId,
        seq: CallSeq,
        request: &FsRequest,
    ) -> Result<FsReply, Status> {
        let FsRequest::Open { ino, .. } = *request else { return Err(Status::Malformed) };
        if !lock(&self.watchers.opens).open(session, seq, ino) {
            return Err(FsError::Stale.into());
        }
        // It is held now, so what is read next stays.
        let attr = self.get_attr(ino);
        if attr.is_err() {
            lock(&self.watchers.opens).close(session, seq, ino);
        }
        attr
    }

    /// Those of `CloseAll` that were open for reading.
    pub fn close_all_for_read(
        &self,
        session: SessionId,
        seq: CallSeq,
        closes: &[(Ino, Access)],
    ) -> Result<FsReply, Status> {
        if closes.len() > MAX_CLOSES {
            return Err(Status::Malformed);
        }
        for (ino, _) in closes.iter().filter(|(_, access)| *access == Access::Read) {
            self.close_for_read(session, seq, *ino)?;
        }
        Ok(FsReply::Done)
    }

    /// `Close` of what was open for reading.
    pub fn close_for_read(&self, session: SessionId, seq: CallSeq, ino: Ino) -> Result<FsReply, Status> {
        lock(&self.watchers.opens).close(session, seq, ino);
        let orphan = self.db.get(&keys::orphan(ino)).map_err(|error| self.failed(&error))?;
        if orphan.is_some() {
            self.watchers.orphans.notify_one();
        }
        Ok(FsReply::Done)
    }
}

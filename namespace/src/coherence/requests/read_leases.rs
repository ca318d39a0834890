//! Calls about files, and the leases that go with them: see [`crate::coherence::leader::read_leases`].
//!
//! 1. An answer waits until nobody uses any more what was before the changes that it may show.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{Attr, Beside, FileKind, FileVersions, FsReply, FsRequest, Keeper, LeaseRequest, Leased};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::coherence::requests::delegations;
use crate::coherence::requests::dispatch::Numbered;
use crate::sync::lock;

/// Longest wait for a recall, in milliseconds.
const MOST_WAIT_MS: u32 = 5_000;
/// Most inodes that one change can touch by name.
const MOST_GIVEN_BACK: usize = 4;

/// Inodes that a session changes, until this is dropped.
struct GivenBack<'a> {
    coherence: &'a Coherence,
    session: SessionId,
    inodes: &'a [Ino],
    is_answered: bool,
}

impl<'a> GivenBack<'a> {
    fn new(coherence: &'a Coherence, session: SessionId, keeper: &'a Keeper) -> Self {
        let (asked, inodes) = (keeper.asked, &keeper.given_back);
        lock(&coherence.leader.read_leases).give_back((session, asked), inodes, Instant::now());
        Self { coherence, session, inodes, is_answered: false }
    }

    /// It is done, or refused.
    fn answered(&mut self) {
        if !std::mem::replace(&mut self.is_answered, true) {
            lock(&self.coherence.leader.read_leases).answered(self.session, self.inodes);
        }
    }
}

impl Drop for GivenBack<'_> {
    fn drop(&mut self) {
        self.answered();
        lock(&self.coherence.leader.read_leases).told(self.session, self.inodes);
    }
}

/// The caller's part: nothing if it keeps nothing.
fn keeper(payload: &[u8]) -> Result<Option<Keeper>, Status> {
    let keeper = Keeper::of_payload(payload)?;
    let too_many = keeper.as_ref().is_some_and(|keeper| keeper.given_back.len() > MOST_GIVEN_BACK);
    if too_many { Err(Status::Malformed) } else { Ok(keeper) }
}

impl Coherence {
    /// A call about files, and what goes beside its answer.
    pub(crate) async fn fs_under_lease(
        &self,
        who: Numbered,
        request: FsRequest,
        payload: &[u8],
    ) -> (Result<FsReply, Status>, Bytes) {
        let keeper = match keeper(payload) {
            Ok(keeper) => keeper,
            Err(status) => return (Err(status), Bytes::new()),
        };
        if let FsRequest::AwaitRecall { reign, done, wait_ms } = request {
            let session = match self.session(who.session) {
                Ok(session) => session,
                Err(status) => return (Err(status), Bytes::new()),
            };
            let told = self.await_recall(session, reign, done, wait_ms).await;
            let is_quiet = matches!(&told, Ok(FsReply::Recalled { inodes, .. }) if inodes.is_empty());
            // Who waits for recalls does not need any more leases for that.
            let renewed = if is_quiet && wait_ms == 0 { self.renew_leases(session).await } else { None };
            return (told, renewed.map(|leased| leased.to_payload()).unwrap_or_default());
        }
        if matches!(
            request,
            FsRequest::Lease(LeaseRequest::Glimpsed(_) | LeaseRequest::Opens { .. })
                | FsRequest::GetInline(_)
        ) {
            // These show the client no change that it does not know.
            return (self.fs(who, request).await, Bytes::new());
        }
        let concerned = delegations::concerned(&request);
        if let Err(status) = self.until_everybodys(who.session, &concerned).await {
            return (Err(status), Bytes::new());
        }
        let only_looks = !request.is_change();
        let question = matches!(request, FsRequest::Lookup { .. } | FsRequest::LookupParent { .. })
            .then(|| request.clone());
        let mut about = match &request {
            FsRequest::Lookup { parent: ino, .. } | FsRequest::GetAttr { ino } => vec![*ino],
            FsRequest::Lease(request) => request.inode().into_iter().collect(),
            _ => Vec::new(),
        };
        let (mut reply, mut leased) = match (who.session, keeper) {
            (Some(session), Some(keeper)) => self.fs_for_keeper(who, session, &keeper, request).await,
            _ => (self.fs(who, request).await, None),
        };
        // Whose that is was not known before.
        if let (Some(question), Ok(FsReply::Attr(attr))) = (question, &reply) {
            match self.until_everybodys(who.session, &[attr.ino]).await {
                Ok(false) => {}
                Ok(true) => (reply, leased) = (self.fs(who, question).await, None),
                Err(status) => return (Err(status), Bytes::new()),
            }
        }
        // Who does not lead any more does not know who is to forget what it has seen.
        if only_looks && let Err(status) = self.still_leads().await {
            return (Err(status), Bytes::new());
        }
        match &reply {
            Ok(FsReply::Estate { attr, .. }) => self.recall_estate(attr.ino),
            Ok(FsReply::Attr(attr)) if !about.is_empty() => about.push(attr.ino),
            _ => {}
        }
        self.until_forgotten(&about).await;
        (reply, leased.map(|leased| leased.to_payload()).unwrap_or_default())
    }

    /// Lengthens the leases of a session, if it has any.
    async fn renew_leases(&self, session: SessionId) -> Option<Leased> {
        let row = lock(&self.leader.read_leases).renew(session, Instant::now())?;
        self.still_leads().await.ok()?;
        Some(Leased { row, ..Leased::default() })
    }

    async fn still_leads(&self) -> Result<(), Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.leads()
    }

    async fn fs_for_keeper(
        &self,
        who: Numbered,
        session: SessionId,
        keeper: &Keeper,
        request: FsRequest,
    ) -> (Result<FsReply, Status>, Option<Leased>) {
        if request.is_change() {
            let mut given_back = GivenBack::new(self, session, keeper);
            let reply = self.fs(who, request).await;
            given_back.answered();
            let Ok(made) = reply.as_ref().map(|reply| reply.attr().map(|attr| attr.ino)) else {
                return (reply, None);
            };
            let leased = self.lease_anew(session, keeper, made);
            return (reply, leased);
        }
        let mut inodes = match &request {
            FsRequest::Lookup { parent, .. } => vec![*parent],
            FsRequest::GetAttr { .. } => Vec::new(),
            FsRequest::List(list) => {
                return match self.list_under_lease((session, keeper.asked), list).await {
                    Ok((page, leased)) => (Ok(FsReply::Page(page)), leased),
                    Err(status) => (Err(status), None),
                };
            }
            FsRequest::Lease(LeaseRequest::Open { .. } | LeaseRequest::Read { .. }) => Vec::new(),
            _ => return (self.fs(who, request).await, None),
        };
        let read = lock(&self.leader.read_leases).now();
        let reply = self.fs(who, request).await;
        let leased = reply.as_ref().ok().and_then(FsReply::attr).and_then(|attr| {
            let versions = self.versions_if_leasable(session, attr)?.into_iter().collect();
            inodes.push(attr.ino);
            let row = self.give_lease((session, keeper.asked), &inodes, read)?;
            Some(Leased { row, versions, ..Leased::default() })
        });
        (reply, leased)
    }

    /// The versions of an inode, if it is a regular file. `None` if another session writes to it, so that it gets no
    /// read lease. A grant after this check changes the inode, which also prevents or recalls the lease.
    pub(super) fn versions_if_leasable(
        &self,
        session: SessionId,
        attr: &Attr,
    ) -> Option<Option<(Ino, FileVersions)>> {
        if attr.kind != FileKind::File {
            return Some(None);
        }
        let lease = self.file_lease(attr.ino).ok()?;
        lease.others(Some(session)).is_empty().then_some(Some((attr.ino, lease.versions)))
    }

    /// Gives a session leases on inodes that were read after `read`, unless one of them is another's estate: see [`give`](crate::coherence::leader::read_leases::Leases::give).
    fn give_lease(&self, asker: (SessionId, u64), inodes: &[Ino], read: u64) -> Option<(u64, u64)> {
        // Held while it is given: who gets an estate has those recalled that were given before.
        let estates = lock(&self.leader.delegations);
        if !estates.are_free(asker.0, inodes) {
            return None;
        }
        // Of its own it knows more, and need not hear that it has changed them.
        let others: Vec<Ino> = inodes.iter().copied().filter(|ino| !estates.is_of(asker.0, *ino)).collect();
        lock(&self.leader.read_leases).give(asker, &others, read, Instant::now())
    }

    /// A session has an estate from now on: nobody else knows anything of it without asking.
    fn recall_estate(&self, dir: Ino) {
        let dir = BTreeSet::from([dir]);
        let mut leases = lock(&self.leader.read_leases);
        leases.changing(&dir, Instant::now());
        leases.changed(&dir);
    }

    /// Inodes that a session has changed or made, as they are now.
    fn lease_anew(&self, session: SessionId, keeper: &Keeper, made: Option<Ino>) -> Option<Leased> {
        // Later than what the change gave back.
        let asked = keeper.asked.saturating_add(1);
        let has_room = lock(&self.leader.read_leases).has_room(session);
        let made = made.filter(|made| has_room && !keeper.given_back.contains(made));
        let mut leased: Option<Leased> = None;
        for ino in keeper.given_back.iter().copied().chain(made) {
            let read = lock(&self.leader.read_leases).now();
            // Where it is gone with the change, or somebody else is at work there, it is asked for when it is needed.
            let Ok(FsReply::Attr(attr)) = self.tree.get_attr(ino) else { continue };
            // An inode without a link is about to be freed.
            let Some(versions) = self.versions_if_leasable(session, &attr).filter(|_| attr.nlink > 0) else {
                continue;
            };
            if let Some(row) = self.give_lease((session, asked), &[ino], read) {
                let leased = leased.get_or_insert_default();
                leased.row = row;
                leased.inodes.push(attr);
                leased.versions.extend(versions);
                if lock(&self.leader.read_leases).is_undisturbed(session, ino) {
                    leased.undisturbed.push(ino);
                }
            }
        }
        leased
    }

    /// Waits until nobody uses what was before the changes that an answer about these inodes may show, or one about any if none are given.
    pub(crate) async fn until_forgotten(&self, about: &[Ino]) {
        let made = {
            let mut leases = lock(&self.leader.read_leases);
            let made = leases.shown(about);
            if leases.known_until(made, Instant::now()).is_none() {
                return;
            }
            made
        };
        let _wait = wire::trace::wait("lease recall");
        let mut forgotten = self.leader.recalls_acknowledged.subscribe();
        loop {
            forgotten.borrow_and_update();
            let until = lock(&self.leader.read_leases).known_until(made, Instant::now());
            let Some(until) = until else { return };
            // Late: its leases are over.
            let _ = timeout_at(until, forgotten.changed()).await;
        }
    }

    /// What a session is to forget, once there is something or time is over.
    async fn await_recall(
        &self,
        session: SessionId,
        reign: u64,
        done: u64,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(MOST_WAIT_MS)));
        if lock(&self.leader.read_leases).forgotten(session, reign, done) {
            self.leader.recalls_acknowledged.send_modify(|n| *n += 1);
        }
        let mut reigns = self.ctx.leading.subscribe();
        loop {
            let (reign, number, inodes, more) =
                lock(&self.leader.read_leases).recalled(session, Instant::now());
            // It may have ended while it waited; another one has taken its place then.
            self.session(Some(session))?;
            if !inodes.is_empty() || Instant::now() >= until {
                return Ok(FsReply::Recalled { reign, number, inodes });
            }
            tokio::select! {
                // Late: there is nothing to tell.
                _ = timeout_at(until, more.notified()) => {}
                _ = reigns.wait_for(|reigns| !reigns) => return Err(Status::NotLeader(None)),
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }
}

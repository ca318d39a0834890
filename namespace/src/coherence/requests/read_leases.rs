//! The entry point of requests about files. It grants and recalls read leases around each request, see
//! [`crate::coherence::leader::read_leases`].
//!
//! 1. A reply waits until no session uses a cached copy from before the changes that the reply may show.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{
    Attr, FileKind, FileVersions, FsReply, FsRequest, LeasePayload, LeaseRequest, ReadLeaseGrant,
    ReadLeaseRequest,
};
use wire::status::Status;

use crate::coherence::Coherence;
use crate::coherence::requests::delegations;
use crate::coherence::requests::dispatch::RequestHeader;
use crate::sync::lock;

/// The longest time for which a request waits for recalls.
const MAX_WAIT_MS: u32 = 30_000;
/// The most inodes that one mutation can name, and so release.
const MAX_RELEASED: usize = 4;

/// A session's mutation of the inodes that it has released. It ends when this is dropped.
struct Mutation<'a> {
    coherence: &'a Coherence,
    session: SessionId,
    inodes: &'a [Ino],
    is_applied: bool,
}

impl<'a> Mutation<'a> {
    fn new(coherence: &'a Coherence, session: SessionId, lease_request: &'a ReadLeaseRequest) -> Self {
        let (invalidations, inodes) = (lease_request.invalidations, &lease_request.released);
        lock(&coherence.leader.read_leases).begin_mutation((session, invalidations), inodes, Instant::now());
        Self { coherence, session, inodes, is_applied: false }
    }

    /// Records that the mutation is applied or rejected.
    fn applied(&mut self) {
        if !std::mem::replace(&mut self.is_applied, true) {
            lock(&self.coherence.leader.read_leases).mutation_applied(self.session, self.inodes);
        }
    }
}

impl Drop for Mutation<'_> {
    fn drop(&mut self) {
        self.applied();
        lock(&self.coherence.leader.read_leases).end_mutation(self.session, self.inodes);
    }
}

/// Decodes the lease request in a payload. A client that caches nothing sends none.
fn decode_lease_request(payload: &[u8]) -> Result<Option<ReadLeaseRequest>, Status> {
    let request = ReadLeaseRequest::of_payload(payload)?;
    let too_many = request.as_ref().is_some_and(|request| request.released.len() > MAX_RELEASED);
    if too_many { Err(Status::Malformed) } else { Ok(request) }
}

impl Coherence {
    /// Handles a request about files. Returns the reply, and the payload with its lease grant.
    pub(crate) async fn fs_under_lease(
        &self,
        header: RequestHeader,
        request: FsRequest,
        payload: &[u8],
    ) -> (Result<FsReply, Status>, Bytes) {
        let lease_request = match decode_lease_request(payload) {
            Ok(lease_request) => lease_request,
            Err(status) => return (Err(status), Bytes::new()),
        };
        if let FsRequest::AwaitRecall { leader_nonce, acknowledged, wait_ms } = request {
            let session = match self.session(header.session) {
                Ok(session) => session,
                Err(status) => return (Err(status), Bytes::new()),
            };
            let reply = self.await_recall(session, leader_nonce, acknowledged, wait_ms).await;
            let is_quiet = matches!(&reply, Ok(FsReply::Recalled { inodes, .. }) if inodes.is_empty());
            // Only a request that does not wait asks for a renewal. Waiting for recalls needs no lease.
            let renewed = if is_quiet && wait_ms == 0 { self.renew_leases(session).await } else { None };
            return (reply, renewed.map(|grant| grant.to_payload()).unwrap_or_default());
        }
        if matches!(
            request,
            FsRequest::Lease(LeaseRequest::Glimpsed(_) | LeaseRequest::Opens { .. })
                | FsRequest::GetInline(_)
        ) {
            // These show the client no change that it does not know.
            return (self.fs(header, request).await, Bytes::new());
        }
        let concerned = delegations::affected_inodes(&request);
        if let Err(status) = self.recall_delegations(header.session, &concerned).await {
            return (Err(status), Bytes::new());
        }
        let is_query = !request.is_mutation();
        let lookup = matches!(request, FsRequest::Lookup { .. } | FsRequest::LookupParent { .. })
            .then(|| request.clone());
        let mut about = match &request {
            FsRequest::Lookup { parent: ino, .. } | FsRequest::GetAttr { ino } => vec![*ino],
            FsRequest::Lease(request) => request.inode().into_iter().collect(),
            _ => Vec::new(),
        };
        let (mut reply, mut grant) = match (header.session, lease_request) {
            (Some(session), Some(lease_request)) => {
                self.fs_with_grant(header, session, &lease_request, request).await
            }
            _ => (self.fs(header, request).await, None),
        };
        // The inode that a lookup finds may be a delegated directory too.
        if let (Some(lookup), Ok(FsReply::Attr(attr))) = (lookup, &reply) {
            match self.recall_delegations(header.session, &[attr.ino]).await {
                Ok(false) => {}
                Ok(true) => (reply, grant) = (self.fs(header, lookup).await, None),
                Err(status) => return (Err(status), Bytes::new()),
            }
        }
        // A server that has lost leadership does not know the new leader's leases.
        if is_query && let Err(status) = self.still_leads().await {
            return (Err(status), Bytes::new());
        }
        match &reply {
            Ok(FsReply::Delegation { attr, .. }) => self.recall_read_leases(attr.ino),
            Ok(FsReply::Attr(attr)) if !about.is_empty() => about.push(attr.ino),
            _ => {}
        }
        self.until_recalls_acknowledged(&about).await;
        (reply, grant.map(|grant| grant.to_payload()).unwrap_or_default())
    }

    /// Extends the leases of a session, if it has any.
    async fn renew_leases(&self, session: SessionId) -> Option<ReadLeaseGrant> {
        let generation = lock(&self.leader.read_leases).renew(session, Instant::now())?;
        self.still_leads().await.ok()?;
        Some(ReadLeaseGrant { generation, ..ReadLeaseGrant::default() })
    }

    async fn still_leads(&self) -> Result<(), Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.check_leader()
    }

    async fn fs_with_grant(
        &self,
        header: RequestHeader,
        session: SessionId,
        lease_request: &ReadLeaseRequest,
        request: FsRequest,
    ) -> (Result<FsReply, Status>, Option<ReadLeaseGrant>) {
        if request.is_mutation() {
            let mut mutation = Mutation::new(self, session, lease_request);
            let reply = self.fs(header, request).await;
            mutation.applied();
            let Ok(created) = reply.as_ref().map(|reply| reply.attr().map(|attr| attr.ino)) else {
                return (reply, None);
            };
            let grant = self.lease_changed(session, lease_request, created);
            return (reply, grant);
        }
        let mut inodes = match &request {
            FsRequest::Lookup { parent, .. } => vec![*parent],
            FsRequest::GetAttr { .. } => Vec::new(),
            FsRequest::List(list) => {
                return match self.list_under_lease((session, lease_request.invalidations), list).await {
                    Ok((page, grant)) => (Ok(FsReply::Page(page)), grant),
                    Err(status) => (Err(status), None),
                };
            }
            FsRequest::Lease(LeaseRequest::Open { .. } | LeaseRequest::Read { .. }) => Vec::new(),
            _ => return (self.fs(header, request).await, None),
        };
        let read = lock(&self.leader.read_leases).change_number();
        let reply = self.fs(header, request).await;
        let grant = reply.as_ref().ok().and_then(FsReply::attr).and_then(|attr| {
            let versions = self.versions_if_leasable(session, attr)?.into_iter().collect();
            inodes.push(attr.ino);
            let generation = self.grant_leases((session, lease_request.invalidations), &inodes, read)?;
            Some(ReadLeaseGrant { generation, versions, ..ReadLeaseGrant::default() })
        });
        (reply, grant)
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

    /// Grants leases on inodes that were read after change `read`, unless one is delegated to another session. See
    /// [`grant`](crate::coherence::leader::read_leases::ReadLeases::grant).
    fn grant_leases(&self, requester: (SessionId, u64), inodes: &[Ino], read: u64) -> Option<(u64, u64)> {
        // The lock is held during the grant, so that a later delegation recalls these leases.
        let delegations = lock(&self.leader.delegations);
        if !delegations.none_held_by_others(requester.0, inodes) {
            return None;
        }
        // A session needs no lease on its own delegated directories, and no recall when it changes them.
        let others: Vec<Ino> =
            inodes.iter().copied().filter(|ino| !delegations.is_held_by(requester.0, *ino)).collect();
        lock(&self.leader.read_leases).grant(requester, &others, read, Instant::now())
    }

    /// Recalls all read leases on a directory that has just been delegated.
    fn recall_read_leases(&self, dir: Ino) {
        let dir = BTreeSet::from([dir]);
        let mut leases = lock(&self.leader.read_leases);
        leases.begin_change(&dir, Instant::now());
        leases.end_change(&dir);
    }

    /// Leases the inodes that a session has just changed or created, and returns their current attributes.
    fn lease_changed(
        &self,
        session: SessionId,
        lease_request: &ReadLeaseRequest,
        created: Option<Ino>,
    ) -> Option<ReadLeaseGrant> {
        // These leases are newer than the release, so a duplicate of the request does not release them.
        let invalidations = lease_request.invalidations.saturating_add(1);
        let can_lease_created = lock(&self.leader.read_leases).can_lease_created(session);
        let created =
            created.filter(|created| can_lease_created && !lease_request.released.contains(created));
        let mut grant: Option<ReadLeaseGrant> = None;
        for ino in lease_request.released.iter().copied().chain(created) {
            let read = lock(&self.leader.read_leases).change_number();
            // An inode that is deleted or contended gets no lease. The client looks it up when it needs it.
            let Ok(FsReply::Attr(attr)) = self.tree.get_attr(ino) else { continue };
            // An inode without a link is about to be freed.
            let Some(versions) = self.versions_if_leasable(session, &attr).filter(|_| attr.nlink > 0) else {
                continue;
            };
            if let Some(generation) = self.grant_leases((session, invalidations), &[ino], read) {
                let grant = grant.get_or_insert_default();
                grant.generation = generation;
                grant.inodes.push(attr);
                grant.versions.extend(versions);
                if lock(&self.leader.read_leases).has_only_own_change(session, ino) {
                    grant.unchanged_dirs.push(ino);
                }
            }
        }
        grant
    }

    /// Waits for the recalls of all changes that a reply about these inodes may show. An empty list stands for all
    /// inodes.
    pub(crate) async fn until_recalls_acknowledged(&self, about: &[Ino]) {
        let change = {
            let mut leases = lock(&self.leader.read_leases);
            let change = leases.last_change(about);
            if leases.recall_deadline(change, Instant::now()).is_none() {
                return;
            }
            change
        };
        let _wait = wire::trace::wait("lease recall");
        let mut acknowledged = self.leader.recalls_acknowledged.subscribe();
        loop {
            acknowledged.borrow_and_update();
            let until = lock(&self.leader.read_leases).recall_deadline(change, Instant::now());
            let Some(until) = until else { return };
            // A timeout means that the holder's leases have lapsed.
            let _ = timeout_at(until, acknowledged.changed()).await;
        }
    }

    /// Acknowledges earlier recalls. Replies when the session has new ones, or `wait_ms` has passed.
    async fn await_recall(
        &self,
        session: SessionId,
        leader_nonce: u64,
        acknowledged: u64,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(MAX_WAIT_MS)));
        if lock(&self.leader.read_leases).acknowledge(session, leader_nonce, acknowledged) {
            self.leader.recalls_acknowledged.send_modify(|n| *n += 1);
        }
        let mut leading = self.ctx.leading.subscribe();
        loop {
            let (leader_nonce, number, inodes, more) =
                lock(&self.leader.read_leases).pending_recalls(session, Instant::now());
            // The session may have ended during the wait. The client then has a new one.
            self.session(Some(session))?;
            if !inodes.is_empty() || Instant::now() >= until {
                // This request may have lost its connection, and have taken the wake-up of its successor.
                more.notify_waiters();
                return Ok(FsReply::Recalled { leader_nonce, number, inodes, entries: Default::default() });
            }
            tokio::select! {
                // After a timeout, the next round replies with no inodes.
                _ = timeout_at(until, more.notified()) => {}
                _ = leading.wait_for(|is_leader| !is_leader) => return Err(Status::NotLeader(None)),
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }
}

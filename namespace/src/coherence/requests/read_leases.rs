//! The entry point of requests about files. It grants and recalls read leases around each request, see
//! [`crate::coherence::leader::read_leases`].
//!
//! 1. A reply waits until no session uses a cached copy from before the changes that the reply may show
//!    (`stopped_holder_delays_only_what_shows_its_inodes`).
//! 2. A lookup of a contended inode still leases its entry (`lookup_of_a_contended_inode_leases_its_entry`).
//! 3. While overload delays a recall, a request that has waited too long gets `Overloaded` in place of `Busy`. Its client
//!    then keeps waiting. Queues and pauses make requests depend on recalls of other files, so this applies to all files.

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{
    Attr, FileKind, FileVersions, FsReply, FsRequest, LeasePayload, LeaseRequest, MAX_DROPPED_LEASES,
    ReadLeaseGrant, ReadLeaseRequest,
};
use wire::status::Status;
use wire::version::{PAGE_RECALLS, Since};

use crate::coherence::Coherence;
use crate::coherence::requests::delegations;
use crate::coherence::requests::dispatch::RequestHeader;
use crate::coherence::requests::shown::Shown;

/// The most inodes that one mutation can name, and so release.
const MAX_RELEASED: usize = 4;

/// A reply with the leases that it grants.
pub(super) type Granted = Result<(FsReply, Option<ReadLeaseGrant>), Status>;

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
        coherence.leader.read_leases.lock().begin_mutation((session, invalidations), inodes, Instant::now());
        Self { coherence, session, inodes, is_applied: false }
    }

    /// Records that the mutation is applied or rejected.
    fn applied(&mut self) {
        if !std::mem::replace(&mut self.is_applied, true) {
            self.coherence.leader.read_leases.lock().mutation_applied(self.session, self.inodes);
        }
    }
}

impl Drop for Mutation<'_> {
    fn drop(&mut self) {
        self.applied();
        self.coherence.leader.read_leases.lock().end_mutation(self.session, self.inodes);
    }
}

/// Decodes the lease request in a payload. A client that caches nothing sends none.
fn decode_lease_request(payload: &[u8]) -> Result<Option<ReadLeaseRequest>, Status> {
    let request = ReadLeaseRequest::of_payload(payload)?;
    let too_many = request.as_ref().is_some_and(|request| {
        request.released.len() > MAX_RELEASED || request.dropped.len() > MAX_DROPPED_LEASES
    });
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
        if matches!(request, FsRequest::ReportOverload(_)) {
            let session = self.session(header.session);
            let noted =
                session.map(|holder| self.leader.write_leases.lock().note_overload(holder, Instant::now()));
            return (noted.map(|()| FsReply::Done), Bytes::new());
        }
        let (reply, grant) = self.fs_after_recalls(header, request, payload).await;
        let is_delayed = || self.leader.write_leases.lock().is_delayed_by_overload(Instant::now());
        match reply {
            Err(Status::Busy) if is_delayed() => (Err(Status::OVERLOADED), grant),
            reply => (reply, grant),
        }
    }

    async fn fs_after_recalls(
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
            // Only a request that does not wait asks for a renewal. Waiting for recalls needs no lease.
            let renewed = if reply.is_ok() && wait_ms == 0 { self.renew_leases(session).await } else { None };
            return (reply, renewed.map(|grant| grant.to_payload()).unwrap_or_default());
        }
        if matches!(
            request,
            FsRequest::Lease(
                LeaseRequest::Glimpsed(_)
                    | LeaseRequest::Opens { .. }
                    | LeaseRequest::Layers(_)
                    | LeaseRequest::DropPages(_)
            ) | FsRequest::GetInline(_)
                | FsRequest::AwaitMoves(_)
                | FsRequest::EntryOf(_)
                | FsRequest::JobFiles(_)
                | FsRequest::Deposit(_)
        ) {
            // These show the client's programs no change. A mount follows a move with lookups, which wait.
            return (self.fs(header, request).await, Bytes::new());
        }
        if let Err(status) = self.wait_out_pause(header, &request).await {
            return (Err(status), Bytes::new());
        }
        let concerned = delegations::affected_inodes(&request);
        if let Err(status) = self.recall_delegations(header.session, &concerned).await {
            return (Err(status), Bytes::new());
        }
        let is_query = !request.is_mutation();
        let writer =
            header.session.filter(|_| matches!(request, FsRequest::Lease(LeaseRequest::Acquire { .. })));
        let lookup = matches!(request, FsRequest::Lookup { .. } | FsRequest::LookupParent { .. })
            .then(|| request.clone());
        let mut shown = Shown::by(&request);
        let (mut reply, mut grant) = match (header.session, lease_request) {
            (Some(session), Some(lease_request)) => {
                self.fs_with_grant(header, session, &lease_request, request).await
            }
            // A batch serves only a client that caches.
            _ if matches!(request, FsRequest::ListDirs(_) | FsRequest::TakeDelegations(_)) => {
                (Err(Status::Malformed), None)
            }
            _ => (self.fs(header, request).await, None),
        };
        // The inode that a lookup finds may be a delegated directory too, or have another link in one.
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
        if let (Ok(FsReply::Delegation { attr, .. }), Some(session)) = (&reply, header.session) {
            self.leader.read_leases.lock().recall_for_delegation(attr.ino, session, Instant::now());
        }
        if let (Ok(FsReply::Delegations(delegated)), Some(session)) = (&reply, header.session) {
            match self.cover_files(session, &delegated.0.pages).await {
                Ok(covered) => shown.inodes.extend(covered),
                Err(status) => return (Err(status), Bytes::new()),
            }
        }
        shown.add(&reply, grant.as_ref());
        self.until_recalled(header.session, &shown).await;
        // A client reports its open files before it acknowledges their recall.
        if let (Ok(FsReply::File(file)), Some(writer)) = (&mut reply, writer)
            && self.ctx.map().version() >= PAGE_RECALLS
        {
            *file.is_open_elsewhere = !self.leader.opens.lock().others(writer, file.attr.ino).is_empty();
        }
        (reply, grant.map(|grant| grant.to_payload()).unwrap_or_default())
    }

    pub(super) async fn still_leads(&self) -> Result<(), Status> {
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
        let requester = (session, lease_request.invalidations);
        if !lease_request.dropped.is_empty() {
            self.leader.read_leases.lock().drop_leases(session, &lease_request.dropped);
        }
        let granted = match request {
            FsRequest::List(list) => self.list_under_lease(requester, &list).await,
            FsRequest::ListDirs(dirs) => self.list_dirs(requester, &dirs.0).await,
            FsRequest::TakeDelegations(_) => self.delegate_with_listings(header, requester, request).await,
            _ if request.is_mutation() => {
                self.mutate_under_lease(header, session, lease_request, request).await
            }
            _ => self.query_under_lease(header, requester, request).await,
        };
        match granted {
            Ok((reply, grant)) => (Ok(reply), grant),
            Err(status) => (Err(status), None),
        }
    }

    async fn mutate_under_lease(
        &self,
        header: RequestHeader,
        session: SessionId,
        lease_request: &ReadLeaseRequest,
        request: FsRequest,
    ) -> Granted {
        let mut mutation = Mutation::new(self, session, lease_request);
        let reply = self.fs(header, request).await?;
        mutation.applied();
        let grant = self.lease_changed(session, lease_request, reply.attr().map(|attr| attr.ino));
        Ok((reply, grant))
    }

    async fn query_under_lease(
        &self,
        header: RequestHeader,
        requester: (SessionId, u64),
        request: FsRequest,
    ) -> Granted {
        let parent = match &request {
            FsRequest::Lookup { parent, .. } => Some(*parent),
            FsRequest::GetAttr { .. }
            | FsRequest::Lease(LeaseRequest::Open { .. } | LeaseRequest::Read { .. }) => None,
            _ => return Ok((self.fs(header, request).await?, None)),
        };
        let read = self.leader.read_leases.lock().change_number();
        let reply = self.fs(header, request).await?;
        let Some(attr) = reply.attr() else { return Ok((reply, None)) };
        let inodes: Vec<Ino> = parent.into_iter().chain([attr.ino]).collect();
        self.leader.read_leases.lock().record_read(requester.0, &inodes, Instant::now());
        let grant = self.versions_if_leasable(requester.0, attr).and_then(|versions| {
            let generation = self.grant_leases(requester, &inodes, read)?;
            Some(ReadLeaseGrant {
                generation,
                versions: versions.into_iter().collect(),
                ..ReadLeaseGrant::default()
            })
        });
        let grant = grant.or_else(|| self.lease_entry(requester, parent?, attr.ino, read));
        Ok((reply, grant))
    }

    /// Invariant 2.
    fn lease_entry(
        &self,
        requester: (SessionId, u64),
        parent: Ino,
        ino: Ino,
        read: u64,
    ) -> Option<ReadLeaseGrant> {
        // The lookup of a delegated directory is repeated after its recall, without a grant.
        if !self.leader.delegations.lock().none_held_by_others(requester.0, &[ino]) {
            return None;
        }
        let generation = self.grant_leases(requester, &[parent], read)?;
        Some(ReadLeaseGrant { generation, entry_only: Since(true), ..ReadLeaseGrant::default() })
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
        let delegations = self.leader.delegations.lock();
        if !delegations.none_held_by_others(requester.0, inodes) {
            return None;
        }
        // A session needs no lease on its own delegated directories, and no recall when it changes them.
        let others: Vec<Ino> =
            inodes.iter().copied().filter(|ino| !delegations.is_held_by(requester.0, *ino)).collect();
        self.leader.read_leases.lock().grant(requester, &others, read, Instant::now())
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
        let can_lease_created = self.leader.read_leases.lock().can_lease_created(session);
        let created =
            created.filter(|created| can_lease_created && !lease_request.released.contains(created));
        let mut grant: Option<ReadLeaseGrant> = None;
        for ino in lease_request.released.iter().copied().chain(created) {
            let read = self.leader.read_leases.lock().change_number();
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
                if self.leader.read_leases.lock().has_only_own_change(session, ino) {
                    grant.unchanged_dirs.push(ino);
                }
            }
        }
        grant
    }
}

//! The access check of every request: revocation, then the caller's role, then the restrictions of its credential.

use wire::id::{Ino, NodeId, SessionId};
use wire::meta::load::LoadRequest;
use wire::meta::{
    ChangedEntries, ClusterRequest, CredentialRequest, FsRequest, LeasePayload, LeaseRequest, MetaCall,
    MetaRequest, PoolChange, PoolRequest, ReadLeaseRequest, Sharing, WORKER_MOUNT,
};
use wire::net::{Peer, Role};
use wire::status::Status;
use wire::version::Added;

use crate::auth::Auth;
use crate::auth::restrictions::Guard;
use crate::coherence::requests::delegations;
use crate::store::{Read, keys};
use crate::txn::{TxnResult, load};

/// Whether a role may send a request. The client's kernel checks the owners and modes of files.
fn role_allows(role: Role, request: &MetaRequest) -> bool {
    use ClusterRequest as C;
    let client = matches!(role, Role::Client | Role::Admin);
    // A brick server has a session only as a worker.
    let worker = role == Role::Brick;
    match request {
        MetaRequest::Fs(FsRequest::Lease(LeaseRequest::ReportJob(_))) => client || worker,
        MetaRequest::Fs(_) | MetaRequest::StaleRead(_) => client,
        MetaRequest::Check(_) => role == Role::Admin,
        MetaRequest::Peer => false,
        MetaRequest::Cluster(C::OpenSession { mount, sharing, .. }) if mount == WORKER_MOUNT => {
            worker && *sharing == Sharing::Shared
        }
        MetaRequest::Cluster(C::OpenSession { .. }) => client,
        MetaRequest::Cluster(C::Renew { .. } | C::CloseSession) => client || worker,
        MetaRequest::Cluster(
            C::Register { .. }
            | C::NextMap { .. }
            | C::ReportMap { .. }
            | C::Heartbeat { .. }
            | C::PiggybackedReply { .. }
            | C::SyncDone { .. }
            | C::AddBrick(_)
            | C::BrickStopping { .. }
            | C::Paths(_)
            | C::LayeredFiles(_)
            | C::RefillChain(_)
            | C::Unreachable { .. }
            | C::Holdings { .. }
            | C::GrantStatus(_)
            | C::ReportDevice(_)
            | C::ReplaceBrick { .. },
        ) => {
            matches!(role, Role::Brick | Role::Admin)
        }
        MetaRequest::Cluster(C::Pools(request)) => match request.0 {
            // The handler checks that the bricks are the caller's own.
            PoolRequest::Change(PoolChange::SetDiskClass { .. }) => matches!(role, Role::Brick | Role::Admin),
            PoolRequest::Change(_) => role == Role::Admin,
            PoolRequest::Classes | PoolRequest::ClassOf(_) => client,
        },
        MetaRequest::Cluster(C::Suspect { .. }) => matches!(role, Role::Brick | Role::Client | Role::Admin),
        MetaRequest::Cluster(
            C::AddBricks(_)
            | C::MakeToken { .. }
            | C::DrainBrick { .. }
            | C::RemoveBrick { .. }
            | C::Rebalance { .. }
            | C::Order(_)
            | C::Configure(_)
            | C::Adopt { .. }
            | C::FreeLost
            | C::ScanTree(_)
            | C::ForceAdmit(_)
            | C::EndSession(_)
            | C::RemoveServer { .. }
            | C::TransferLeadership { .. }
            | C::ReadJournal(_)
            | C::Upgrade(_)
            | C::Backup(_)
            | C::Journal(_),
        ) => role == Role::Admin,
        MetaRequest::Cluster(C::ReportLoss(report)) => match report.0 {
            wire::meta::LossReport::Read(_) => client || worker,
            wire::meta::LossReport::Checked { .. } => role == Role::Admin,
        },
        MetaRequest::Cluster(C::Load(request)) => client || matches!(request.0, LoadRequest::Read { .. }),
        MetaRequest::Cluster(C::Credentials(CredentialRequest::Renew(_) | CredentialRequest::SetHost(_))) => {
            true
        }
        MetaRequest::Cluster(C::Credentials(_)) => role == Role::Admin,
        MetaRequest::Cluster(C::AddServer { .. }) => matches!(role, Role::Namespace | Role::Admin),
        MetaRequest::Cluster(C::TakeTurn(_)) => role == wire::host_token::HOST_ROLE,
        MetaRequest::Cluster(C::Servers | C::QuorumStatus { .. } | C::Clock(_)) => true,
        MetaRequest::Cluster(C::Authority) => role == Role::Namespace,
        MetaRequest::Cluster(C::GetMap { .. } | C::Status | C::LockWaiters) => true,
    }
}

impl Auth {
    /// Rejects a request, or adjusts it and its payload to the caller's restrictions.
    pub(crate) async fn admit(
        &self,
        peer: &Peer,
        call: &mut MetaCall,
        payload: &mut &[u8],
    ) -> Result<(), Status> {
        use ClusterRequest as C;
        if self.ctx.map().refuses(&peer.identity) {
            return Err(Status::Revoked);
        }
        if !role_allows(peer.identity.role, &call.request) {
            return Err(Status::Forbidden);
        }
        if peer.identity.role == Role::Brick {
            self.admit_worker(peer, call)?;
        }
        // A false report would replace a file's data. A mount reports only merges, in its own session.
        if matches!(call.request, MetaRequest::Fs(FsRequest::Lease(LeaseRequest::ReportJob(_))))
            && let Some(session) = call.session
            && self.session_owner(session)?.is_some_and(|owner| owner != peer.identity.node)
        {
            return Err(Status::SessionGone);
        }
        if !peer.restrictions.any() {
            return Ok(());
        }
        let session = call.session;
        match &mut call.request {
            // Every server answers these two, and neither uses the session.
            MetaRequest::Cluster(C::Servers | C::QuorumStatus { .. }) => Ok(()),
            MetaRequest::StaleRead(request) => self.guard(peer, None, |guard| guard.admit(request)),
            MetaRequest::Fs(request) => {
                self.check_session_owner(peer, session)?;
                // Another client's delegation may hide a change of mode or name.
                self.coherence.recall_delegations(session, &delegations::affected_inodes(request)).await?;
                self.guard(peer, session, |guard| guard.admit(request))?;
                if !self.may_cache(peer, session, payload)? {
                    *payload = &[];
                }
                Ok(())
            }
            MetaRequest::Cluster(request) => {
                self.check_session_owner(peer, session)?;
                self.restrict_cluster(peer, session, request)
            }
            MetaRequest::Check(_) | MetaRequest::Peer => Err(Status::Denied),
        }
    }

    /// Keeps a brick server to the sessions of its own workers.
    fn admit_worker(&self, peer: &Peer, call: &mut MetaCall) -> Result<(), Status> {
        use ClusterRequest as C;
        match &mut call.request {
            MetaRequest::Cluster(C::OpenSession { client, .. }) => {
                *client = peer.identity.node.for_purpose(&format!("worker {client}"));
                Ok(())
            }
            // Every server answers these two, and neither uses the session.
            MetaRequest::Cluster(C::Servers | C::QuorumStatus { .. }) => Ok(()),
            _ if call.session.is_some() => self.check_session_owner(peer, call.session),
            _ => Ok(()),
        }
    }

    /// Removes from a recall the names in directories that a restricted client may not list.
    pub(crate) fn hide_names(
        &self,
        peer: &Peer,
        session: Option<SessionId>,
        entries: &mut [(Ino, ChangedEntries)],
    ) {
        for (dir, changed) in entries.iter_mut().filter(|_| peer.restrictions.any()) {
            if self.guard(peer, session, |guard| guard.require_listable(*dir)).is_err() {
                *changed = ChangedEntries::All;
            }
        }
    }

    fn restrict_cluster(
        &self,
        peer: &Peer,
        session: Option<SessionId>,
        request: &mut ClusterRequest,
    ) -> Result<(), Status> {
        match request {
            ClusterRequest::OpenSession { sharing: Sharing::Sole, .. } => Err(Status::Denied),
            ClusterRequest::OpenSession { client, .. } => {
                // A new session ends the earlier one of the same client, so the id must not be another client's.
                *client = peer.identity.node.for_purpose(&format!("restricted client {client}"));
                Ok(())
            }
            ClusterRequest::Renew { open: Some(open), .. } => {
                self.guard(peer, session, |guard| guard.admit_opens(open))
            }
            ClusterRequest::Load(Added(LoadRequest::Report(report))) => {
                self.guard(peer, None, |guard| guard.admit_load(report))
            }
            ClusterRequest::Pools(_) | ClusterRequest::ReportLoss(_) => Err(Status::Denied),
            ClusterRequest::LockWaiters if peer.restrictions.dir.is_some() => Err(Status::Denied),
            _ => Ok(()),
        }
    }

    /// Session numbers are easy to guess, so a restricted client may use only the sessions that it has opened.
    fn check_session_owner(&self, peer: &Peer, session: Option<SessionId>) -> Result<(), Status> {
        self.ctx.check_leader()?;
        let Some(session) = session else { return Ok(()) };
        if self.session_owner(session)? == Some(peer.identity.node) {
            Ok(())
        } else {
            Err(Status::SessionGone)
        }
    }

    /// The node whose credential has opened a session, if that is recorded.
    fn session_owner(&self, session: SessionId) -> Result<Option<NodeId>, Status> {
        load(&*self.ctx.db, &keys::owner(session)).map_err(|error| self.ctx.store_failed(&error))
    }

    /// Whether the reply may grant read leases. Under a read lease, a client opens a file without a request. The reply
    /// also shows the attributes of the inodes that the client releases.
    fn may_cache(&self, peer: &Peer, session: Option<SessionId>, payload: &[u8]) -> Result<bool, Status> {
        let released = ReadLeaseRequest::of_payload(payload)?.unwrap_or_default().released;
        let is_visible = |ino: &Ino| self.guard(peer, session, |guard| guard.require_reachable(*ino)).is_ok();
        Ok(!peer.restrictions.no_root && released.iter().all(is_visible))
    }

    fn guard(
        &self,
        peer: &Peer,
        session: Option<SessionId>,
        check: impl FnOnce(&Guard<'_>) -> TxnResult<()>,
    ) -> Result<(), Status> {
        let has_write_lease = |ino| -> TxnResult<bool> {
            let Some(session) = session else { return Ok(false) };
            Ok(self.ctx.db.get(&keys::writer(ino, session))?.is_some())
        };
        let is_open = |ino| -> TxnResult<bool> {
            let is_open = session.is_some_and(|session| self.coherence.opens().has_open(session, ino));
            Ok(is_open || has_write_lease(ino)?)
        };
        self.ctx.to_status(check(&Guard {
            state: &*self.ctx.db,
            restrictions: peer.restrictions,
            is_open: &is_open,
            has_write_lease: &has_write_lease,
        }))
    }
}

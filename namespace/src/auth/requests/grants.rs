//! Signs [access grants](wire::grant) for requests that have passed the access check.
//!
//! A server signs with the key of its own credential and stores nothing. A new leader or a restored namespace thus needs
//! no earlier state.
//!
//! 1. Only the present leader issues a grant for normal reads and writes. It expires by that leader's monotonic clock.
//! 2. A server without a quorum issues grants for stale reads only.
//! 3. A grant names the file's layers, and where the file hides each (`grant_names_the_layers_of_its_file`).
//! 4. A write grant names a top that nothing shares. The leader records it, and revokes it before that changes.

use tokio::time::Instant;
use wire::grant::{GRANT_LIFETIME, GrantClaims, GrantRequest, GrantScope, GrantValidity, Right};
use wire::id::SessionId;
use wire::map::ClusterMap;
use wire::meta::volume::{SnapshotQuery, SnapshotRef};
use wire::meta::{ClusterReply, FsReply, FsRequest};
use wire::net::Peer;
use wire::status::Status;
use wire::version::Added;

use crate::auth::Auth;
use crate::auth::restrictions::require_unshared;
use crate::bricks::replicated::truncations;
use crate::store::layers::stack;
use crate::store::{Read, keys};
use crate::tree::replicated::view::View;
use crate::tree::replicated::{files, layers};
use crate::txn::TxnResult;

/// A request for a grant, for a live file or for one in a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WantedGrant {
    request: GrantRequest,
    snapshot: Option<SnapshotRef>,
}

impl WantedGrant {
    /// The grant that a request asks for, if it asks for one.
    pub(crate) fn of(request: &FsRequest) -> Option<Self> {
        match request {
            FsRequest::Grant(request) => Some(Self { request: request.0, snapshot: None }),
            FsRequest::InSnapshot(Added(read)) if read.query == SnapshotQuery::Grant => Some(Self {
                request: GrantRequest { ino: read.ino, write: false },
                snapshot: Some(read.snapshot),
            }),
            _ => None,
        }
    }

    /// The data that the file shows.
    fn scope(self, state: &dyn Read, map: &ClusterMap, right: Right) -> TxnResult<GrantScope> {
        let ino = self.request.ino;
        if let Some(snapshot) = self.snapshot {
            let view = View::with_inode(state, snapshot, ino)?;
            let inode = files::regular(&view, ino)?;
            return Ok(GrantScope::new(&view.layers(ino, &inode)?, inode.size));
        }
        let (inode, stack) = (files::regular(state, ino)?, stack(state, ino)?);
        // A top has only the file's own bytes, and can grow. A sealed layer can have another file's bytes past the size.
        let is_own = match (right, stack.top) {
            (_, None) => false,
            (Right::Write(_), Some(_)) => true,
            // It may have been sealed until just now.
            (Right::Read, Some(top)) => !(*inode.layered && truncations::is_pending(state, map, top)?),
        };
        // The session may have released its lease since the access check.
        if let Right::Write(session) = right
            && state.get(&keys::writer(ino, session))?.is_none()
        {
            require_unshared(state, ino, &inode)?;
        }
        let layers = layers::list(state, stack, inode.layout, inode.size)?;
        Ok(GrantScope::new(&layers, if is_own { u64::MAX } else { inode.size }))
    }
}

impl Auth {
    /// Issues a grant as the leader.
    pub(crate) async fn grant(
        &self,
        peer: &Peer,
        session: Option<SessionId>,
        wanted: WantedGrant,
    ) -> Result<FsReply, Status> {
        let session = self.coherence.session(session)?;
        // The time is read first, so that a wait for the quorum does not extend the grant.
        let end = self.coherence.access_grants().time(Instant::now() + GRANT_LIFETIME);
        self.ctx.log.read_lease().await?;
        let validity = GrantValidity::Until(end);
        let claims = if wanted.request.write {
            let _unshared = self.coherence.exclude_sharing().await;
            let claims = self.claims(peer, wanted, Right::Write(session), validity)?;
            self.coherence.access_grants().add_writer(wanted.request.ino, session, Instant::now());
            claims
        } else {
            self.claims(peer, wanted, Right::Read, validity)?
        };
        self.sign_grant(claims)
    }

    /// Issues a grant for stale reads. The caller has checked that this server may serve those.
    pub(crate) fn stale_grant(&self, peer: &Peer, wanted: WantedGrant) -> Result<FsReply, Status> {
        let map = self.ctx.map();
        let validity = GrantValidity::Stale { leader_nonce: map.reign, map: map.epoch };
        self.sign_grant(self.claims(peer, wanted, Right::Read, validity)?)
    }

    /// Tells a brick which grants are still valid.
    pub(crate) async fn grant_status(&self) -> Result<ClusterReply, Status> {
        self.ctx.log.read_lease().await?;
        Ok(ClusterReply::GrantStatus(Added(self.coherence.access_grants().status(Instant::now()))))
    }

    fn claims(
        &self,
        peer: &Peer,
        wanted: WantedGrant,
        right: Right,
        validity: GrantValidity,
    ) -> Result<GrantClaims, Status> {
        let map = self.ctx.map();
        // The access check has not looked at the file for a client without restrictions.
        if !peer.restrictions.hides_files() {
            return Err(Status::Malformed);
        }
        let scope =
            self.ctx.to_status(self.ctx.db.with_snapshot(|state| wanted.scope(state, &map, right)))?;
        Ok(GrantClaims { holder: peer.identity.node, scope, right, validity })
    }

    fn sign_grant(&self, claims: GrantClaims) -> Result<FsReply, Status> {
        let grant = claims.sign(&self.ctx.net).map_err(|error| {
            tracing::error!(%error, "could not sign an access grant");
            Status::Busy
        })?;
        Ok(FsReply::Grant(Added(Box::new(grant))))
    }
}

//! Signs [access grants](wire::grant) for requests that have passed the access check.
//!
//! A server signs with the key of its own credential and stores nothing. A new leader or a restored namespace thus needs
//! no earlier state.
//!
//! 1. Only the present leader issues a grant for normal reads and writes. It expires by that leader's monotonic clock.
//! 2. A server without a quorum issues grants for stale reads only.
//! 3. A grant names the data numbers of the file's layers (`grant_names_the_layers_of_its_file`).

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::time::Instant;
use wire::grant::{GRANT_LIFETIME, GrantClaims, GrantRequest, GrantValidity, LeaderTime, Right};
use wire::id::{Ino, SessionId};
use wire::meta::volume::{SnapshotQuery, SnapshotRef};
use wire::meta::{ClusterReply, FsReply, FsRequest};
use wire::net::Peer;
use wire::status::Status;
use wire::version::{ACCESS_GRANTS, Added};

use crate::auth::Auth;
use crate::store::Read;
use crate::store::layers::stack;
use crate::sync::lock;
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

    /// The data number of the file's first layer, and those of the others.
    fn data_numbers(self, state: &dyn Read) -> TxnResult<(Ino, Vec<Ino>)> {
        let ino = self.request.ino;
        let layers = match self.snapshot {
            Some(snapshot) => {
                let view = View::with_inode(state, snapshot, ino)?;
                view.layers(ino, &files::regular(&view, ino)?)?
            }
            None => layers::list(state, stack(state, ino)?, u64::MAX)?,
        };
        let mut numbers = layers.into_iter().map(|layer| layer.data);
        Ok((numbers.next().ok_or(Status::Malformed)?, numbers.collect()))
    }
}

/// The clock by which the grants of one leader term expire.
pub(in crate::auth) struct GrantClock {
    id: u64,
    started: Instant,
}

impl GrantClock {
    pub(in crate::auth) fn start() -> Self {
        Self { id: RandomState::new().hash_one(()), started: Instant::now() }
    }

    /// The time at which `wait` will have passed.
    fn after(&self, wait: Duration) -> LeaderTime {
        let ms = (self.started.elapsed() + wait).as_millis();
        LeaderTime { clock: self.id, ms: u64::try_from(ms).unwrap_or(u64::MAX) }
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
        let validity = GrantValidity::Until(lock(&self.grant_clock).after(GRANT_LIFETIME));
        self.ctx.log.read_lease().await?;
        let right = if wanted.request.write { Right::Write(session) } else { Right::Read };
        self.sign_grant(peer, wanted, right, validity)
    }

    /// Issues a grant for stale reads. The caller has checked that this server may serve those.
    pub(crate) fn stale_grant(&self, peer: &Peer, wanted: WantedGrant) -> Result<FsReply, Status> {
        let map = self.ctx.map();
        self.sign_grant(
            peer,
            wanted,
            Right::Read,
            GrantValidity::Stale { leader_nonce: map.reign, map: map.epoch },
        )
    }

    /// Reads the clock by which grants expire, for a brick.
    pub(crate) async fn leader_time(&self) -> Result<ClusterReply, Status> {
        self.ctx.log.read_lease().await?;
        Ok(ClusterReply::LeaderTime(Added(lock(&self.grant_clock).after(Duration::ZERO))))
    }

    fn sign_grant(
        &self,
        peer: &Peer,
        wanted: WantedGrant,
        right: Right,
        validity: GrantValidity,
    ) -> Result<FsReply, Status> {
        // The access check has not looked at the file for a client without restrictions.
        if self.ctx.map().version() < ACCESS_GRANTS || !peer.restrictions.hides_files() {
            return Err(Status::Malformed);
        }
        let (ino, below) =
            self.ctx.to_status(self.ctx.db.with_snapshot(|state| wanted.data_numbers(state)))?;
        let claims = GrantClaims { holder: peer.identity.node, ino, below, right, validity };
        let grant = claims.sign(&self.ctx.net).map_err(|error| {
            tracing::error!(%error, "could not sign an access grant");
            Status::Busy
        })?;
        Ok(FsReply::Grant(Added(Box::new(grant))))
    }
}

//! Signs [access grants](wire::grant) for requests that have passed the access check.
//!
//! A server signs with the key of its own credential and stores nothing. A new leader or a restored namespace thus needs
//! no earlier state.
//!
//! 1. Only the present leader issues a grant for normal reads and writes. It expires by that leader's monotonic clock.
//! 2. A server without a quorum issues grants for stale reads only.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::time::Instant;
use wire::grant::{GRANT_LIFETIME, GrantClaims, GrantRequest, GrantValidity, LeaderTime, Right};
use wire::id::{Ino, SessionId};
use wire::meta::{ClusterReply, FsReply};
use wire::net::Peer;
use wire::status::Status;
use wire::version::{ACCESS_GRANTS, Added};

use crate::auth::Auth;
use crate::sync::lock;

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
        GrantRequest { ino, write }: GrantRequest,
    ) -> Result<FsReply, Status> {
        let session = self.coherence.session(session)?;
        // The time is read first, so that a wait for the quorum does not extend the grant.
        let validity = GrantValidity::Until(lock(&self.grant_clock).after(GRANT_LIFETIME));
        self.ctx.log.read_lease().await?;
        self.sign_grant(peer, ino, if write { Right::Write(session) } else { Right::Read }, validity)
    }

    /// Issues a grant for stale reads. The caller has checked that this server may serve those.
    pub(crate) fn stale_grant(&self, peer: &Peer, ino: Ino) -> Result<FsReply, Status> {
        let map = self.ctx.map();
        self.sign_grant(
            peer,
            ino,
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
        ino: Ino,
        right: Right,
        validity: GrantValidity,
    ) -> Result<FsReply, Status> {
        // The access check has not looked at the file for a client without restrictions.
        if self.ctx.map().version() < ACCESS_GRANTS || !peer.restrictions.hides_files() {
            return Err(Status::Malformed);
        }
        let claims = GrantClaims { holder: peer.identity.node, ino, below: Vec::new(), right, validity };
        let grant = claims.sign(&self.ctx.net).map_err(|error| {
            tracing::error!(%error, "could not sign an access grant");
            Status::Busy
        })?;
        Ok(FsReply::Grant(Added(Box::new(grant))))
    }
}

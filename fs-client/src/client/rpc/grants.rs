//! Fetches and caches the [access grants](wire::grant) that bricks demand from a restricted client.
//!
//! A grant is fetched when a request to a brick needs it, and not when a file is opened. A file that was open before the
//! finalization, or that is read ahead, therefore needs no case of its own.
//!
//! 1. A client whose credential hides no files fetches and sends nothing.
//! 2. Concurrent requests for one file share one fetch.
//! 3. A grant is replaced before it expires, and when a brick rejects it (`tests/whitebox`:
//!    `restricted_mount_outlives_its_grants`).
//! 4. A grant that does not cover a request is replaced. If the new one does not either, the request's list of layers is
//!    outdated (`tests/whitebox`: `restricted_client_reads_no_byte_past_a_limit`).

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use wire::brick::Need;
use wire::grant::{AccessGrant, GRANT_LIFETIME, GrantRequest, GrantValidity};
use wire::id::Ino;
use wire::meta::{FsReply, FsRequest};
use wire::status::Status;
use wire::version::Added;

use super::Rpc;
use crate::error::Error;

/// The most cached grants. A full cache keeps only those that are being fetched.
const MAX_GRANTS: usize = 1 << 14;

/// A grant, and the time of its request. The lock is held during a fetch.
type Slot = Arc<tokio::sync::Mutex<Option<(AccessGrant, Instant)>>>;

/// The cached grants.
#[derive(Debug, Default)]
pub(super) struct Grants(Mutex<HashMap<GrantRequest, Slot>>);

impl Grants {
    fn slot(&self, request: GrantRequest) -> Slot {
        let mut slots = self.0.lock();
        if slots.len() >= MAX_GRANTS {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots.entry(request).or_default().clone()
    }
}

impl Rpc {
    /// Whether bricks demand grants from this client, once the cluster has them.
    pub(crate) fn needs_grants(&self) -> bool {
        self.net.holder().restrictions.hides_files()
    }

    /// The grants for a request to a brick. Each need comes with the file whose layer it names. It returns none of those that a brick has `rejected`.
    ///
    /// # Errors
    /// The namespace denies the access or is unreachable. [`Error::SessionOver`] if a write's session has ended.
    /// [`Error::LayersChanged`] if the file no longer shows those bytes of those layers.
    pub(super) async fn grants_for(
        &self,
        needs: impl FnOnce() -> Vec<(Ino, Need)>,
        rejected: &[AccessGrant],
        deadline: Instant,
    ) -> Result<Vec<AccessGrant>, Error> {
        let mut grants: Vec<AccessGrant> = Vec::new();
        if self.needs_grants() {
            for (file, need) in needs() {
                if !grants.iter().any(|grant| grant.claims.covers(&need)) {
                    // The box keeps the futures of all other clients small.
                    grants.push(Box::pin(self.grant_for((file, &need), rejected, deadline)).await?);
                }
            }
        }
        Ok(grants)
    }

    async fn grant_for(
        &self,
        (ino, need): (Ino, &Need),
        rejected: &[AccessGrant],
        deadline: Instant,
    ) -> Result<AccessGrant, Error> {
        let get = |write| self.cached_grant(GrantRequest { ino, write }, need, rejected, deadline);
        match need {
            Need::Read(_) => get(false).await,
            Need::Write(..) => get(true).await,
            Need::Extents(_) => match get(false).await {
                Err(Error::Refused { status: Status::Denied, .. }) => get(true).await,
                grant => grant,
            },
        }
    }

    async fn cached_grant(
        &self,
        request: GrantRequest,
        need: &Need,
        rejected: &[AccessGrant],
        deadline: Instant,
    ) -> Result<AccessGrant, Error> {
        let slot = self.grants.slot(request);
        let mut cached = slot.lock().await;
        let wants_stale = !request.write && self.is_leaderless();
        if let Some((grant, asked)) = &*cached
            && asked.elapsed() < GRANT_LIFETIME / 2
            && grant.claims.covers(need)
            && matches!(grant.claims.validity, GrantValidity::Stale { .. }) == wants_stale
            && !rejected.contains(grant)
        {
            return Ok(grant.clone());
        }
        let may_send = |current| match need {
            Need::Write(session, _) if *session != current => Err(Error::SessionOver),
            _ => Ok(()),
        };
        let (asked, request) = (Instant::now(), FsRequest::Grant(Added(request)));
        match self.call((&request, Bytes::new()), deadline, may_send).await?.reply {
            FsReply::Grant(Added(grant)) if !grant.claims.covers(need) => Err(Error::LayersChanged),
            FsReply::Grant(Added(grant)) => Ok(cached.insert((*grant, asked)).0.clone()),
            _ => Err(Error::unexpected("the namespace", "an access grant")),
        }
    }
}

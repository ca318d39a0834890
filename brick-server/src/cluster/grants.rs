//! Demands [access grants](wire::grant) from clients whose credential hides files.
//!
//! 1. Such a client reads or changes only the chunks of files for which it has a grant, directly or through a relay
//!    (`tests/whitebox`: `bricks_serve_only_granted_files`).
//! 2. A grant expires by the leader's monotonic clock, which the brick follows with its own. No wall clock takes part
//!    (`grant_expires_by_the_clock_of_its_leader`).
//! 3. A stale read needs a grant from a server whose state is of the brick's leader term, or newer
//!    (`stale_grant_allows_only_stale_reads_of_its_term`).
//! 4. After [`recheck`] has returned, no write under a revoked grant takes effect (`revoked_grant_allows_no_write`,
//!    `tests/whitebox`: `old_write_grant_changes_no_shared_layer`). A brick that the leader could not ask has restarted,
//!    or needs a newer map before it serves. It asks the leader again in both cases.
//! 5. A truncation or a deletion uncovers the lower layers of a file. An older grant reads nothing there
//!    (`tests/whitebox`: `old_grant_reads_nothing_that_a_truncation_uncovers`).
//! 6. Other callers cost one test of their certificate's restrictions.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickReply, BrickRequest, ChainRef, Need};
use wire::grant::{AccessGrant, GRANT_LIFETIME, GrantStatus, GrantValidity, LeaderTime, Verifier};
use wire::id::{Ino, MapEpoch, SessionId};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest};
use wire::net::Peer;
use wire::status::Status;
use wire::version::Added;

use super::Cluster;

const NEEDS_GRANT: Status = Status::NeedsGrant(Added(()));
/// The age at which the brick reads the leader's clock again. It limits the effect of clocks that run at different rates.
const MAX_SAMPLE_AGE: Duration = GRANT_LIFETIME;
/// The size of [`TruncationTimes`]. It is prime, so that no stride of data numbers keeps to a few slots.
const TRUNCATION_SLOTS: u64 = 4093;

/// The leader's last answer.
#[derive(Debug)]
struct Sample {
    status: GrantStatus,
    /// When the brick asked. The reading is later, so a slow reply shortens grants and never extends them.
    asked: Instant,
    /// The brick's map at that time.
    map: MapEpoch,
}

impl Sample {
    /// Whether a grant that expires at `end` is valid. `writer` is the session of a write.
    fn allows(&self, end: LeaderTime, writer: Option<SessionId>) -> bool {
        let GrantStatus { now, revoked } = &self.status;
        let passed = u64::try_from(self.asked.elapsed().as_millis()).unwrap_or(u64::MAX);
        let is_revoked = writer.and_then(|session| revoked.get(&session)).is_some_and(|last| end.ms <= *last);
        now.clock == end.clock && now.ms.saturating_add(passed) < end.ms && !is_revoked
    }

    /// The earliest moment at which the leader can have issued a grant that expires at `end`.
    fn issued(&self, end: LeaderTime) -> Option<Instant> {
        let expires =
            self.asked.checked_add(Duration::from_millis(end.ms.checked_sub(self.status.now.ms)?))?;
        expires.checked_sub(GRANT_LIFETIME + Duration::from_millis(1))
    }
}

/// When the brick last began to truncate each layer. Layers share slots, which costs a client at most a new grant.
#[derive(Debug)]
struct TruncationTimes(Vec<Instant>);

impl Default for TruncationTimes {
    /// An earlier incarnation may have truncated any layer.
    fn default() -> Self {
        TruncationTimes(vec![Instant::now(); TRUNCATION_SLOTS as usize])
    }
}

impl TruncationTimes {
    fn of(&mut self, data: Ino) -> &mut Instant {
        &mut self.0[(data.0 % TRUNCATION_SLOTS) as usize]
    }
}

/// What a brick knows about grants.
#[derive(Debug, Default)]
pub struct Grants {
    verifier: Verifier,
    sample: Mutex<Option<Arc<Sample>>>,
    /// Held by the one task that asks the leader. It holds the start of the last attempt.
    last_asked: tokio::sync::Mutex<Option<Instant>>,
    /// Shared by the writes that have been admitted under a grant.
    writes: Arc<RwLock<()>>,
    truncated: Mutex<TruncationTimes>,
}

/// The proof that a call has passed [`admit`]. The caller keeps it until the call has ended.
#[derive(Debug, Default)]
pub struct Admission {
    _write: Option<OwnedRwLockReadGuard<()>>,
    /// The layers that hide lower ones from the call, each with the time at which its grant was issued.
    upper: Vec<(Ino, Instant)>,
}

impl Admission {
    /// Rule 5. It must follow the read of the layers.
    ///
    /// # Errors
    /// [`Status::NeedsGrant`] if the grant may be older than a truncation.
    pub fn confirm(&self, cluster: &Cluster) -> Result<(), Status> {
        let is_older = |&(data, issued): &(Ino, Instant)| issued <= *cluster.grants.truncated.lock().of(data);
        if self.upper.iter().any(is_older) { Err(NEEDS_GRANT) } else { Ok(()) }
    }
}

/// Rule 5. It must come before the brick frees anything. The namespace has changed the file's layers by then.
pub fn note_truncation(cluster: &Cluster, data: Ino) {
    *cluster.grants.truncated.lock().of(data) = Instant::now();
}

/// Checks the grants of a call. A relaying brick passes them on, because they can be revoked while its call is in transit.
///
/// # Errors
/// [`Status::NeedsGrant`] if one is missing, has expired or is revoked. [`Status::Denied`] if one is not the caller's or
/// has an invalid signature, or if no grant allows the request.
pub async fn admit(cluster: &Cluster, peer: &Peer, call: &BrickCall) -> Result<Admission, Status> {
    if !peer.restrictions.hides_files() && call.grants.is_empty() {
        return Ok(Admission::default());
    }
    // This comes before the check, so a write either sees a revocation or delays it.
    let write = match call.request {
        BrickRequest::Write { .. } => Some(cluster.grants.writes.clone().read_owned().await),
        _ => None,
    };
    check(cluster, peer, call).await.map(|upper| Admission { _write: write, upper })
}

/// Returns [`Admission::upper`].
async fn check(cluster: &Cluster, peer: &Peer, call: &BrickCall) -> Result<Vec<(Ino, Instant)>, Status> {
    let relayed: BrickRequest;
    let request = match &call.request {
        BrickRequest::Relay { request, .. } => {
            relayed = wire::codec::decode(request).map_err(|_| Status::Malformed)?;
            &relayed
        }
        request => request,
    };
    let (needs, mut upper) = (Need::of(request), Vec::new());
    if needs.as_ref().is_some_and(Vec::is_empty) {
        return Ok(upper);
    }
    let is_stale_read = matches!(request, BrickRequest::StaleRead { .. });
    if !is_stale_read {
        // A fenced brick cannot read the leader's clock.
        if cluster.fence.is_closed() {
            return Err(Status::Busy);
        }
        // The request must not run under a newer map than its check.
        cluster.need_map(call.map).await?;
    }
    let map = cluster.newest_map().ok_or(Status::Busy)?;
    for need in needs.ok_or(Status::Denied)? {
        let grant = call.grants.iter().find(|grant| grant.claims.covers(&need)).ok_or(NEEDS_GRANT)?;
        check_origin(cluster, peer, grant)?;
        if chain_of(request).is_some_and(|chain| !grant.claims.allows_chain(&need, chain.id, &map)) {
            return Err(NEEDS_GRANT);
        }
        // A cancellation needs no protection, because it adds no write.
        let writer = match (request, &need) {
            (BrickRequest::Write { .. }, Need::Write(session, _)) => Some(*session),
            _ => None,
        };
        let is_valid = match grant.claims.validity {
            validity if is_stale_read => allows_stale_read(validity, &map),
            GrantValidity::Until(end) => {
                let sample = current_sample(cluster, end.clock, map.epoch).await?;
                let issued = sample.issued(end).ok_or(NEEDS_GRANT)?;
                upper.extend(need.upper_layers().into_iter().map(|data| (data, issued)));
                sample.allows(end, writer)
            }
            GrantValidity::Stale { .. } => false,
        };
        if !is_valid {
            return Err(NEEDS_GRANT);
        }
    }
    Ok(upper)
}

/// The chain of a request that reads or changes bytes.
fn chain_of(request: &BrickRequest) -> Option<ChainRef> {
    use BrickRequest as R;
    match *request {
        R::Read { chain, .. }
        | R::StaleRead { chain, .. }
        | R::Write { chain, .. }
        | R::ReadLayers(Added((chain, _))) => Some(chain),
        _ => None,
    }
}

/// Rule 4. The leader's map fences the heads that it could not ask.
///
/// # Errors
/// [`Status::MapBehind`] if that map is unavailable.
pub async fn recheck(cluster: &Cluster, map: MapEpoch) -> Result<BrickReply, Status> {
    let Grants { sample, last_asked, writes, .. } = &cluster.grants;
    cluster.need_map(map).await?;
    let _no_write = writes.write().await;
    // An answer that is in transit may be older than the revocation.
    let _no_request = last_asked.lock().await;
    *sample.lock() = None;
    Ok(BrickReply::Done)
}

/// Removes the digests from a listing. They would let a client that may only write a file test guesses of its content.
pub fn redact(peer: &Peer, reply: &mut BrickReply) {
    if peer.restrictions.hides_files()
        && let BrickReply::Chunks { chunks, .. } = reply
    {
        chunks.iter_mut().for_each(|chunk| chunk.digest = 0);
    }
}

/// Checks that a namespace server has issued the grant to this caller. A relaying brick has checked the holder.
fn check_origin(cluster: &Cluster, peer: &Peer, grant: &AccessGrant) -> Result<(), Status> {
    if peer.restrictions.hides_files() && grant.claims.holder != peer.identity.node {
        tracing::info!(brick = %cluster.id, from = peer.address, "rejected the access grant of another client");
        return Err(Status::Denied);
    }
    cluster.grants.verifier.verify(&cluster.net, grant).map_err(|error| {
        tracing::info!(brick = %cluster.id, from = peer.address, %error, "rejected an invalid access grant");
        Status::Denied
    })
}

fn allows_stale_read(validity: GrantValidity, known: &ClusterMap) -> bool {
    matches!(validity, GrantValidity::Stale { leader_nonce, map } if leader_nonce == known.reign || map > known.epoch)
}

/// The leader's answer. The brick asks again if it is old, is not of `clock`, or is from before the map `map`.
async fn current_sample(cluster: &Cluster, clock: u64, map: MapEpoch) -> Result<Arc<Sample>, Status> {
    let Grants { sample, last_asked, .. } = &cluster.grants;
    let usable = || sample.lock().clone().filter(|sample| sample.map >= map);
    let is_current = || {
        usable()
            .is_some_and(|sample| sample.status.now.clock == clock && sample.asked.elapsed() < MAX_SAMPLE_AGE)
    };
    if !is_current() {
        let arrived = Instant::now();
        let mut last_asked = last_asked.lock().await;
        // One request serves all callers that have waited since before it.
        if !is_current() && last_asked.is_none_or(|asked| asked <= arrived) {
            let (asked, map) = (*last_asked.insert(Instant::now()), cluster.map().epoch);
            match cluster.namespace.ask(ClusterRequest::GrantStatus(Added(()))).await {
                Ok(ClusterReply::GrantStatus(Added(status))) => {
                    *sample.lock() = Some(Arc::new(Sample { status, asked, map }));
                }
                reply => tracing::debug!(brick = %cluster.id, ?reply, "could not read the leader's clock"),
            }
        }
    }
    usable().ok_or(Status::Busy)
}

#[cfg(test)]
mod tests {
    use wire::id::ClusterId;

    use super::*;

    const REVOKED: SessionId = SessionId(3);

    fn sample() -> Sample {
        let status =
            GrantStatus { now: LeaderTime { clock: 1, ms: 5_000 }, revoked: [(REVOKED, 9_000)].into() };
        Sample { status, asked: Instant::now(), map: MapEpoch(1) }
    }

    #[tokio::test(start_paused = true)]
    async fn grant_expires_by_the_clock_of_its_leader() {
        let (sample, end) = (sample(), LeaderTime { clock: 1, ms: 6_000 });
        tokio::time::advance(Duration::from_millis(999)).await;
        assert!(sample.allows(end, None));
        assert!(!sample.allows(LeaderTime { clock: 2, ms: u64::MAX }, None), "it is of another term");
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(!sample.allows(end, None));
    }

    #[tokio::test(start_paused = true)]
    async fn revoked_grant_allows_no_write() {
        let allowed =
            [(9_000, Some(REVOKED)), (9_001, Some(REVOKED)), (9_000, Some(SessionId(4))), (9_000, None)]
                .map(|(ms, writer)| sample().allows(LeaderTime { clock: 1, ms }, writer));
        assert_eq!(allowed, [false, true, true, true]);
    }

    #[test]
    fn stale_grant_allows_only_stale_reads_of_its_term() {
        let known = ClusterMap { epoch: MapEpoch(10), reign: 7, ..ClusterMap::new(ClusterId([1; 16]), 1) };
        let allowed = [(7, 9), (8, 11), (6, 9), (6, 10)].map(|(leader_nonce, epoch)| {
            allows_stale_read(GrantValidity::Stale { leader_nonce, map: MapEpoch(epoch) }, &known)
        });
        assert_eq!(allowed, [true, true, false, false]);
        assert!(!allows_stale_read(GrantValidity::Until(LeaderTime { clock: 7, ms: u64::MAX }), &known));
    }
}

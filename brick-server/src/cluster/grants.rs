//! Demands [access grants](wire::grant) from clients whose credential hides files.
//!
//! 1. Such a client reads or changes only the chunks of files for which it has a grant, directly or through a relay
//!    (`tests/whitebox`: `bricks_serve_only_granted_files`).
//! 2. A grant expires by the leader's monotonic clock, which the brick follows with its own. No wall clock takes part
//!    (`grant_expires_by_the_clock_of_its_leader`).
//! 3. A stale read needs a grant from a server whose state is of the brick's leader term, or newer
//!    (`stale_grant_allows_only_stale_reads_of_its_term`).
//! 4. A client reads a lower layer only through all layers above it, so it gets no bytes that have been overwritten
//!    (`lower_layers_are_read_only_through_the_higher_ones`).
//! 5. Other callers cost one test of their certificate's restrictions.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use wire::brick::{BrickCall, BrickReply, BrickRequest, Need, StaleRead};
use wire::grant::{AccessGrant, GRANT_LIFETIME, GrantClaims, GrantValidity, LeaderTime, Verifier};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest};
use wire::net::Peer;
use wire::status::Status;
use wire::version::{ACCESS_GRANTS, Added};

use super::Cluster;
use crate::mutex::lock;

const NEEDS_GRANT: Status = Status::NeedsGrant(Added(()));
/// The age at which the brick reads the leader's clock again. It limits the effect of clocks that run at different rates.
const MAX_SAMPLE_AGE: Duration = GRANT_LIFETIME;

/// A reading of the leader's clock.
#[derive(Debug, Clone, Copy)]
struct Sample {
    time: LeaderTime,
    /// When the brick asked. The reading is later, so a slow reply shortens grants and never extends them.
    asked: Instant,
}

impl Sample {
    fn now(self) -> LeaderTime {
        let passed = u64::try_from(self.asked.elapsed().as_millis()).unwrap_or(u64::MAX);
        LeaderTime { ms: self.time.ms.saturating_add(passed), ..self.time }
    }
}

/// What a brick knows about grants.
#[derive(Debug, Default)]
pub struct Grants {
    verifier: Verifier,
    sample: Mutex<Option<Sample>>,
    /// Held by the one task that reads the leader's clock. It holds the start of the last attempt.
    last_asked: tokio::sync::Mutex<Option<Instant>>,
}

/// Checks the grants of a call.
///
/// # Errors
/// [`Status::NeedsGrant`] if one is missing or has expired. [`Status::Denied`] if one is not the caller's or has an invalid
/// signature, or if no grant allows the request.
pub async fn admit(cluster: &Cluster, peer: &Peer, call: &BrickCall) -> Result<(), Status> {
    if !peer.restrictions.hides_files() {
        return Ok(());
    }
    // The target of a relay trusts this brick.
    let relayed: BrickRequest;
    let request = match &call.request {
        BrickRequest::Relay { request, .. } => {
            relayed = wire::codec::decode(request).map_err(|_| Status::Malformed)?;
            &relayed
        }
        request => request,
    };
    let needs = Need::of(request);
    if needs.as_ref().is_some_and(Vec::is_empty) {
        return Ok(());
    }
    let is_stale_read = matches!(request, BrickRequest::StaleRead { .. });
    // A fenced brick may have missed the finalization, and cannot read the leader's clock.
    if cluster.fence.is_closed() && !is_stale_read {
        return Err(Status::Busy);
    }
    let map = cluster.newest_map().ok_or(Status::Busy)?;
    if map.version() < ACCESS_GRANTS {
        return Ok(());
    }
    for need in needs.ok_or(Status::Denied)? {
        let fits = |claims: &GrantClaims| claims.covers(need) && skips_no_layer(request, need, claims);
        let grant = call.grants.iter().find(|grant| fits(&grant.claims)).ok_or(NEEDS_GRANT)?;
        check_origin(cluster, peer, grant)?;
        let is_valid = match grant.claims.validity {
            validity if is_stale_read => allows_stale_read(validity, &map),
            GrantValidity::Until(end) => is_before(leader_time(cluster, end.clock).await?, end),
            GrantValidity::Stale { .. } => false,
        };
        if !is_valid {
            return Err(NEEDS_GRANT);
        }
    }
    Ok(())
}

/// Rule 4. A write counts too, because the head can complete its blocks from the lower layers.
fn skips_no_layer(request: &BrickRequest, need: Need, claims: &GrantClaims) -> bool {
    let (top, below) = match (request, need) {
        (
            BrickRequest::ReadLayers(Added((_, read)))
            | BrickRequest::StaleRead { read: StaleRead::Layers(Added(read)), .. },
            Need::Read(_),
        ) => match read.layers.split_first() {
            Some((top, below)) => (top.data, below),
            None => return true,
        },
        (BrickRequest::Write { below, .. }, Need::Write(top, _)) => (top, &below[..]),
        (_, Need::Read(top)) => (top, &[][..]),
        _ => return true,
    };
    top == claims.ino && below.iter().map(|layer| &layer.data).eq(claims.below.iter().take(below.len()))
}

/// Removes the digests from a listing. They would let a client that may only write a file test guesses of its content.
pub fn redact(peer: &Peer, reply: &mut BrickReply) {
    if peer.restrictions.hides_files()
        && let BrickReply::Chunks { chunks, .. } = reply
    {
        chunks.iter_mut().for_each(|chunk| chunk.digest = 0);
    }
}

/// Checks that a namespace server has issued the grant to this caller.
fn check_origin(cluster: &Cluster, peer: &Peer, grant: &AccessGrant) -> Result<(), Status> {
    if grant.claims.holder != peer.identity.node {
        tracing::info!(brick = %cluster.id, from = peer.address, "rejected the access grant of another client");
        return Err(Status::Denied);
    }
    cluster.grants.verifier.verify(&cluster.net, grant).map_err(|error| {
        tracing::info!(brick = %cluster.id, from = peer.address, %error, "rejected an invalid access grant");
        Status::Denied
    })
}

fn is_before(now: LeaderTime, end: LeaderTime) -> bool {
    now.clock == end.clock && now.ms < end.ms
}

fn allows_stale_read(validity: GrantValidity, known: &ClusterMap) -> bool {
    matches!(validity, GrantValidity::Stale { leader_nonce, map } if leader_nonce == known.reign || map > known.epoch)
}

/// The time on the leader's clock. The brick asks the leader if its sample is old, or is not of `clock`.
async fn leader_time(cluster: &Cluster, clock: u64) -> Result<LeaderTime, Status> {
    let Grants { sample, last_asked, .. } = &cluster.grants;
    let is_current = || {
        lock(sample)
            .is_some_and(|sample| sample.time.clock == clock && sample.asked.elapsed() < MAX_SAMPLE_AGE)
    };
    if !is_current() {
        let arrived = Instant::now();
        let mut last_asked = last_asked.lock().await;
        // One request serves all callers that have waited since before it.
        if !is_current() && last_asked.is_none_or(|asked| asked <= arrived) {
            let asked = *last_asked.insert(Instant::now());
            match cluster.namespace.ask(ClusterRequest::LeaderTime(Added(()))).await {
                Ok(ClusterReply::LeaderTime(Added(time))) => *lock(sample) = Some(Sample { time, asked }),
                reply => tracing::debug!(brick = %cluster.id, ?reply, "could not read the leader's clock"),
            }
        }
    }
    lock(sample).map(Sample::now).ok_or(Status::Busy)
}

#[cfg(test)]
mod tests {
    use wire::brick::{ChainRef, Extent, LayerQuery, LayerRead, WriteOp, WriterId};
    use wire::chunk::ChunkKey;
    use wire::grant::Right;
    use wire::id::{CallSeq, ChainEpoch, ChainId, ClusterId, Ino, MapEpoch, NodeId, SessionId};
    use wire::layer::ChunkLayer;

    use super::*;

    #[test]
    fn lower_layers_are_read_only_through_the_higher_ones() {
        let (chain, session) = (ChainRef { id: ChainId(1), epoch: ChainEpoch(1) }, SessionId(3));
        let validity = GrantValidity::Until(LeaderTime { clock: 5, ms: 1000 });
        let claims = GrantClaims {
            holder: NodeId([1; 16]),
            ino: Ino(9),
            below: vec![Ino(8), Ino(7)],
            right: Right::Read,
            validity,
        };
        let passes = |request: &BrickRequest| {
            Need::of(request)
                .is_some_and(|needs| needs.into_iter().all(|need| skips_no_layer(request, need, &claims)))
        };
        let key = |ino| ChunkKey { ino: Ino(ino), index: 0 };
        let write = |change, below: Vec<ChunkLayer>| {
            let (writer, below) = (WriterId { session, seq: CallSeq(1) }, below.into());
            BrickRequest::Write { chain, key: key(9), writer, answered_below: CallSeq(0), change, below }
        };
        let lists: [(&[u64], bool); 5] =
            [(&[9, 8, 7], true), (&[9, 8], true), (&[9, 7], false), (&[9, 7, 8], false), (&[8, 7], false)];
        for (list, expected) in lists {
            let layers =
                Vec::from_iter(list.iter().map(|data| ChunkLayer { data: Ino(*data), visible_bytes: 9 }));
            let overlay = write(WriteOp::Write { offset: 0 }, layers[1..].to_vec());
            let query = LayerQuery::Bytes(Extent { offset: 0, len: 1 });
            let read = BrickRequest::ReadLayers(Added((chain, LayerRead { index: 0, layers, query })));
            for request in read.to_stale_read().into_iter().chain([read, overlay]) {
                assert_eq!(passes(&request), expected, "{request:?}");
            }
        }
        for ino in [9, 8] {
            let read = BrickRequest::Read { chain, key: key(ino), offset: 0, len: 1 };
            let clone = write(WriteOp::Clone { from: key(ino), offset: 0, len: 4096 }, Vec::new());
            assert_eq!([passes(&read), passes(&clone)], [ino == 9; 2]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn grant_expires_by_the_clock_of_its_leader() {
        let sample = Sample { time: LeaderTime { clock: 1, ms: 5_000 }, asked: Instant::now() };
        let end = LeaderTime { clock: 1, ms: 6_000 };
        tokio::time::advance(Duration::from_millis(999)).await;
        assert!(is_before(sample.now(), end));
        assert!(!is_before(sample.now(), LeaderTime { clock: 2, ms: u64::MAX }), "it is of another term");
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(!is_before(sample.now(), end));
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

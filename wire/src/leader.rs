//! Leader discovery: each caller of the namespace finds the leader by itself.
//!
//! 1. A caller follows a redirect to the leader. If a server is unreachable or knows no leader, the caller tries the
//!    next one (`callers_find_the_leader`). It also remembers the servers that it learns of while it runs
//!    (`callers_learn_of_servers`).
//! 2. When many requests fail at one server, only the first failure changes the target.
//! 3. A stopped or hung server keeps its connections open and sends nothing. After a second without a reply, the
//!    caller probes the other servers for a leader, and keeps waiting if there is none. One probe serves all waiting
//!    requests. Probes become rarer, because most slow requests wait for something else, such as a lock.
//! 4. Until the election ends, the other servers redirect callers to the unresponsive one. A server at which a
//!    request timed out is therefore suspect until it replies, and probing begins early
//!    (`unresponsive_server_is_suspected_at_once`).
//! 5. A session's long poll is slow by design, so it causes no probe. It ends when another server answers one of the
//!    caller's other requests as the leader (`long_poll_probes_nobody_and_follows_the_leader`).
//! 6. A server of another cluster counts as unreachable. Only if all known servers are such, the caller has the wrong
//!    addresses or the wrong credential, and gives up (`server_of_another_cluster_is_passed_over`).

use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::id::{CallSeq, MapEpoch};
use crate::meta::{ClusterReply, ClusterRequest, FsRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest};
use crate::net::{CallError, Endpoint, Net, NetError};
use crate::status::{Advice, Status};

/// How long a request waits before the caller probes the other servers. An election takes about as long.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// The pause between probes, and the time for which a probe's result is valid. After [`BACK_OFF_AFTER`], the pause
/// doubles up to [`MAX_PROBE_PAUSE`].
const PROBE_PAUSE: Duration = Duration::from_millis(250);
/// An election is normally over by this time.
const BACK_OFF_AFTER: Duration = Duration::from_secs(4);
const MAX_PROBE_PAUSE: Duration = Duration::from_secs(8);
/// The deadline of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct State {
    configured: Vec<Endpoint>,
    /// The configured servers, followed by the learned ones.
    known: Vec<Endpoint>,
    target: Option<Endpoint>,
    turn: usize,
    /// The last server at which a request timed out, unless it has replied since.
    suspect: Option<Endpoint>,
    /// The addresses at which another cluster has answered last.
    foreign: Vec<Endpoint>,
}

impl State {
    fn add(&mut self, servers: impl IntoIterator<Item = Endpoint>) {
        for server in servers {
            if !self.known.contains(&server) {
                self.known.push(server);
            }
        }
    }
}

/// The namespace servers that a caller knows, and the one that it sends requests to.
#[derive(Debug)]
pub struct NamespaceServers {
    state: Mutex<State>,
    /// The time of the last probe for a leader. The lock is held during a probe.
    last_probe: tokio::sync::Mutex<Option<Instant>>,
    /// The last server that has answered a session as the leader.
    leader: watch::Sender<Option<Endpoint>>,
}

impl NamespaceServers {
    /// The first server is the initial target.
    pub fn new(known: Vec<Endpoint>) -> NamespaceServers {
        let state = State {
            configured: known.clone(),
            target: known.first().copied(),
            known,
            turn: 0,
            suspect: None,
            foreign: Vec::new(),
        };
        NamespaceServers {
            state: Mutex::new(state),
            last_probe: tokio::sync::Mutex::default(),
            leader: watch::Sender::new(None),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The server for the next request. `None` if no server was configured.
    pub fn target(&self) -> Option<Endpoint> {
        self.state().target
    }

    /// The number of known servers.
    pub fn count(&self) -> usize {
        self.state().known.len()
    }

    /// All known servers.
    pub fn known(&self) -> Vec<Endpoint> {
        self.state().known.clone()
    }

    /// Replaces the learned servers with the list that a server has reported. The configured servers stay known.
    pub fn learn(&self, servers: impl IntoIterator<Item = Endpoint>) {
        let mut state = self.state();
        state.known = state.configured.clone();
        state.add(servers);
    }

    /// Replaces the configured addresses, for example after their names resolve to new ones.
    pub fn replace_configured(&self, configured: Vec<Endpoint>) {
        let mut state = self.state();
        state.add(configured.iter().copied());
        state.configured = configured;
    }

    /// Sends a request and its payload once to the current target. Returns the reply and its payload.
    ///
    /// # Errors
    /// The server's status or a network error. [`Status::NotLeader`] if a probe finds another leader before the
    /// reply.
    pub async fn request(
        &self,
        net: &Net,
        call: &MetaCall,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(MetaReply, Bytes), CallError> {
        let server = self.target().ok_or(CallError::Status(Status::NotLeader(None)))?;
        let answer = tokio::select! {
            biased;
            answer = net.request::<MetaProtocol>(&server, call, payload, deadline) => {
                match &answer {
                    Err(CallError::Net(_)) if Instant::now() >= deadline => self.state().suspect = Some(server),
                    Err(CallError::Net(_)) => {}
                    _ => _ = self.state().suspect.take_if(|suspect| *suspect == server),
                }
                answer
            }
            leader = self.wait_for_other_leader(net, server, is_long_poll(call)), if self.count() > 1 => {
                Err(CallError::Status(Status::NotLeader(Some(leader))))
            }
        };
        let is_from_leader =
            matches!(answer, Ok((MetaReply::Fs(_) | MetaReply::Cluster(ClusterReply::Renewed { .. }), _)));
        if is_from_leader && *self.leader.borrow() != Some(server) && self.target() == Some(server) {
            self.leader.send_replace(Some(server));
        }
        let answer = answer.inspect_err(|failed| self.record_failure(server, failed));
        let is_foreign = matches!(&answer, Err(CallError::Net(error)) if error.is_other_cluster());
        let are_all_foreign = self.record_cluster(server, is_foreign);
        match answer {
            Err(error) if are_all_foreign => {
                Err(NetError::Tls { to: server, detail: error.to_string() }.into())
            }
            answer => answer,
        }
    }

    /// Notes whether another cluster has answered at an address. Returns whether that holds for all (rule 6).
    fn record_cluster(&self, server: Endpoint, is_foreign: bool) -> bool {
        let mut state = self.state();
        state.foreign.retain(|known| *known != server);
        state.foreign.extend(is_foreign.then_some(server));
        is_foreign && state.known.iter().all(|known| state.foreign.contains(known))
    }

    /// Returns when another server than `of`, which has just been sent a request, should be the target.
    async fn wait_for_other_leader(&self, net: &Net, of: Endpoint, is_long_poll: bool) -> Endpoint {
        if is_long_poll {
            let mut leader = self.leader.subscribe();
            // The sender lives in `self`.
            while leader.changed().await.is_ok() {
                if let Some(other) = leader.borrow().filter(|leader| *leader != of) {
                    return other;
                }
            }
        }
        let (begun, mut pause) = (Instant::now(), PROBE_PAUSE);
        let mut next = begun + if self.state().suspect == Some(of) { PROBE_PAUSE } else { SUSPECT_AFTER };
        loop {
            sleep_until(next).await;
            if let Some(leader) = self.find_other_leader(net, of).await {
                return leader;
            }
            next = Instant::now() + pause;
            if begun.elapsed() > BACK_OFF_AFTER {
                pause = (pause * 2).min(MAX_PROBE_PAUSE);
            }
        }
    }

    /// Finds a leader other than `than`. It asks each server whether it leads, because redirects may be stale.
    async fn find_other_leader(&self, net: &Net, than: Endpoint) -> Option<Endpoint> {
        let mut last = self.last_probe.lock().await;
        // Another request may have changed the target meanwhile.
        let elsewhere = self.target().filter(|now| *now != than);
        if elsewhere.is_some() || last.is_some_and(|last| last.elapsed() < PROBE_PAUSE) {
            return elsewhere;
        }
        let others = self.known().into_iter().filter(|known| *known != than);
        let mut probes: JoinSet<_> = others.map(|other| probe_leader(net.clone(), other)).collect();
        let mut found = None;
        while found.is_none()
            && let Some(result) = probes.join_next().await
        {
            found = result.ok().flatten();
        }
        *last = Some(Instant::now());
        found.inspect(
            |leader| tracing::info!(suspect = %than, %leader, "another namespace server is the leader"),
        )
    }

    /// Records that a request to `server` failed. This may change the target.
    pub fn record_failure(&self, server: Endpoint, error: &CallError) {
        let mut state = self.state();
        if state.target != Some(server) {
            return;
        }
        match error.status() {
            Some(Status::NotLeader(Some(leader))) if leader != server => state.target = Some(leader),
            Some(Status::NotLeader(_) | Status::NoMajority) => try_next(&mut state),
            // Any other status comes from the leader.
            Some(_) => {}
            None if error.advice() == Advice::Retry => try_next(&mut state),
            None => {}
        }
    }

    /// Whether a retry, possibly at another server, may reach a leader.
    pub fn retry_may_find_leader(error: &CallError) -> bool {
        match error.status() {
            Some(status) => matches!(status, Status::NotLeader(_) | Status::NoMajority),
            None => error.advice() == Advice::Retry,
        }
    }
}

/// Whether the call waits for news. The renewals of its session show meanwhile whether the server still leads.
fn is_long_poll(call: &MetaCall) -> bool {
    call.session.is_some()
        && matches!(
            call.request,
            MetaRequest::Cluster(ClusterRequest::GetMap { wait_ms: 1.., .. })
                | MetaRequest::Fs(
                    FsRequest::AwaitMoves(_)
                        | FsRequest::AwaitRecall { wait_ms: 1.., .. }
                        | FsRequest::Watch { wait_ms: 1.., .. }
                )
        )
}

/// Returns `server` if it is the leader. A server confirms its leadership before it answers this request.
async fn probe_leader(net: Net, server: Endpoint) -> Option<Endpoint> {
    let request = MetaRequest::Cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 });
    let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
    let until = Instant::now() + PROBE_TIMEOUT;
    net.request::<MetaProtocol>(&server, &call, Bytes::new(), until).await.ok().map(|_| server)
}

fn try_next(state: &mut State) {
    if state.known.is_empty() {
        return;
    }
    state.turn = (state.turn + 1) % state.known.len();
    if state.target == Some(state.known[state.turn]) {
        state.turn = (state.turn + 1) % state.known.len();
    }
    state.target = Some(state.known[state.turn]);
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Endpoint = Endpoint::Memory(1);
    const B: Endpoint = Endpoint::Memory(2);
    const NEW: Endpoint = Endpoint::Memory(9);

    /// Invariant 1, also for a leader that the caller did not know.
    #[test]
    fn callers_find_the_leader() {
        let servers = NamespaceServers::new(vec![A, B]);
        let not_leader = |leader| CallError::Status(Status::NotLeader(leader));
        servers.record_failure(A, &not_leader(Some(NEW)));
        assert_eq!(servers.target(), Some(NEW));
        // A late failure at a former target changes nothing.
        servers.record_failure(A, &not_leader(Some(B)));
        assert_eq!(servers.target(), Some(NEW));
        servers.record_failure(NEW, &not_leader(None));
        assert_eq!(servers.target(), Some(B));
        servers.record_failure(B, &CallError::Status(Status::NoMajority));
        assert_eq!(servers.target(), Some(A));
        servers.record_failure(A, &CallError::Status(Status::Busy));
        assert_eq!(servers.target(), Some(A), "a busy leader stays the target");
    }

    /// The caller tries learned servers too, and never forgets the configured ones.
    #[test]
    fn callers_learn_of_servers() {
        let one = NamespaceServers::new(vec![A]);
        one.learn([NEW, B]);
        assert_eq!((one.target(), one.count()), (Some(A), 3));
        let mut tried = Vec::new();
        for _ in 0..3 {
            let server = one.target().unwrap_or(A);
            one.record_failure(server, &CallError::Status(Status::NotLeader(None)));
            tried.push(server);
        }
        assert_eq!(tried, [A, NEW, B]);
        one.learn([]);
        assert_eq!(one.count(), 1);
    }

    #[test]
    fn single_server_stays_the_target() {
        let one = NamespaceServers::new(vec![A]);
        let not_leader = |leader| CallError::Status(Status::NotLeader(leader));
        one.record_failure(A, &not_leader(None));
        assert_eq!(one.target(), Some(A));
    }
}

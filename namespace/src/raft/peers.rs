//! The RPCs between namespace servers, over the cluster's ordinary transport.
//!
//! 1. An RPC names its target, and another server at the same address rejects it (`rpc_for_another_server_is_rejected`).
//! 2. A server installs a snapshot only after it has received all of it. See [`super::snapshot`].
//! 3. The commit index travels with entries ([`SentCommit`]) or with the next heartbeat. A message of its own would cost
//!    as much as one with entries, and would delay the next entries (`commit_index_waits_for_the_next_entries`).
//! 4. A server grants no vote for a while after it starts. It may have acknowledged a leader just before the restart,
//!    and that leader's lease relies on it (`restarted_server_delays_its_vote`).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::async_runtime::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    self, AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    VoteResponse,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use wire::codec;
use wire::id::CallSeq;
use wire::meta::{MetaCall, MetaProtocol, MetaReply, MetaRequest};
use wire::net::{CallError, Delivery, Endpoint, Net};
use wire::status::Status;
use wire::version::Added;

use super::disk_health::DiskHealth;
use super::election::{ElectionPause, VOTE_DEADLINE, outlast_timeout};
use super::messages::{AppendEntriesResponse, VoteRequest, last_log_id};
use super::moves::{Moves, Place};
use super::pacing::{BATCH_INTERVAL, Pacer, SentCommit};
use super::quorum_contact::QuorumContact;
use super::retention::{Transfer, Transfers};
use super::snapshot::{Dir, FileInfo, Incoming, SnapshotRoot, list, part};
use super::state_machine::{LogApplier, Snapshot};
use super::types::{ServerNode, SnapshotMeta, Types, Vote};
use crate::config::ServerId;

/// The bytes of a snapshot in one message.
const PART_BYTES: usize = 1 << 20;
/// The timeout for one part of a snapshot. The receiver flushes a whole file after its last part.
const PART_DEADLINE: Duration = Duration::from_secs(60);
/// The timeout for an append with entries. Up to 1 MiB must cross the link and reach the follower's disk.
const APPEND_DEADLINE: Duration = Duration::from_secs(5);
/// The timeout for installing a snapshot, before [`INSTALL_TIME_PER_FILE`] is added.
const INSTALL_DEADLINE: Duration = Duration::from_secs(120);
/// The database opens each file of a snapshot several times.
const INSTALL_TIME_PER_FILE: Duration = Duration::from_secs(1);
/// The timeout of an introduction.
const INTRODUCTION_DEADLINE: Duration = Duration::from_secs(1);
/// The target of an introduction, which any server takes.
const ANY_SERVER: ServerId = 0;

/// Why a server takes no part in a pre-vote during its [`ElectionPause`].
const ELECTION_IN_PROGRESS: &str = "the last election may still complete";

/// An RPC with its target.
#[derive(Debug, Serialize, Deserialize)]
pub struct Message {
    to: ServerId,
    call: Call,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
enum Call {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Transfer(TransferLeaderRequest<Types>),
    SnapshotBegin { files: Vec<FileInfo> },
    SnapshotPart { id: u64, file: u32, offset: u64, bytes: Bytes },
    SnapshotEnd { id: u64, vote: Vote, meta: SnapshotMeta },
    Introduce(Added<6, Place>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum Answer {
    Append(AppendEntriesResponse<Types>),
    Vote(VoteResponse<Types>),
    Transfer(Result<(), TransferLeaderError<Types>>),
    Begun { id: u64 },
    Taken,
    Installed(SnapshotResponse<Types>),
    Failed(String),
    Introduced(Added<6, (Place, Vec<Endpoint>)>),
}

/// Creates a [`Peer`] for each other server, and holds what they share.
#[derive(Clone)]
pub struct Peers {
    pub net: Net,
    pub pacer: Arc<Mutex<Pacer>>,
    pub health: Arc<DiskHealth>,
    pub transfers: Transfers,
    pub election_pause: Arc<ElectionPause>,
    pub moves: Arc<Moves>,
}

impl Peers {
    /// Tells whichever server is at an address where this one is. Returns the same of that server, and the addresses that it
    /// knows.
    pub(super) async fn introduce(&self, own: Place, to: Endpoint) -> Option<(Place, Vec<Endpoint>)> {
        let peer = Peer { shared: self.clone(), target: ANY_SERVER, to, sent_commit: SentCommit::default() };
        match peer.request(Call::Introduce(Added(own)), INTRODUCTION_DEADLINE).await {
            Ok(Answer::Introduced(Added(answer))) => Some(answer),
            _ => None,
        }
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: ServerId, node: &ServerNode) -> Peer {
        Peer { shared: self.clone(), target, to: node.endpoint, sent_commit: SentCommit::default() }
    }
}

/// The RPC client for one other server.
pub struct Peer {
    shared: Peers,
    target: ServerId,
    to: Endpoint,
    sent_commit: SentCommit,
}

type Rpc<T> = Result<T, RPCError<Types>>;

fn unexpected() -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string("a server's reply does not match the request"))
}

impl Peer {
    async fn request(&self, call: Call, timeout: Duration) -> Rpc<Answer> {
        let failed = |text: String| RPCError::Unreachable(Unreachable::from_string(text));
        if self.shared.health.hung_for().is_some() {
            return Err(failed("this server's disk hangs".to_owned()));
        }
        let message = Message { to: self.target, call };
        let payload = codec::encode(&message).map_err(|error| failed(error.to_string()))?;
        let call = MetaCall {
            session: None,
            seq: CallSeq(0),
            answered_below: CallSeq(0),
            request: MetaRequest::Peer,
        };
        let deadline = Instant::now() + timeout;
        let to = self.shared.moves.resolve(self.target, self.to);
        match self.shared.net.request::<MetaProtocol>(&to, &call, payload.into(), deadline).await {
            Ok((MetaReply::Peer, payload)) => match codec::decode(&payload) {
                Ok(Answer::Failed(text)) => Err(failed(text)),
                Ok(answer) => Ok(answer),
                Err(error) => Err(failed(error.to_string())),
            },
            Ok(_) => Err(unexpected()),
            // The reply may only be late, so openraft should retry without a backoff.
            Err(CallError::Net(error)) if error.delivery() == Delivery::Sent => {
                Err(RPCError::Network(NetworkError::from_string(error)))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let failed = |text: String| StreamingError::Network(NetworkError::from_string(text));
        let io = |error: std::io::Error| failed(error.to_string());
        let dir = snapshot.snapshot.clone();
        let files = blocking(move || list(dir.path())).await.map_err(io)?;
        let begin = Call::SnapshotBegin { files: files.clone() };
        let Answer::Begun { id } =
            self.request(begin, PART_DEADLINE).await.map_err(|e| failed(e.to_string()))?
        else {
            return Err(failed("the server did not begin to receive the snapshot".to_owned()));
        };
        let install_deadline =
            INSTALL_DEADLINE + INSTALL_TIME_PER_FILE * u32::try_from(files.len()).unwrap_or(u32::MAX);
        for (number, file) in (0u32..).zip(files) {
            let mut offset = 0;
            while offset < file.bytes {
                let (dir, info) = (snapshot.snapshot.clone(), file.clone());
                let bytes =
                    blocking(move || part(dir.path(), &info, offset, PART_BYTES)).await.map_err(io)?;
                let next = offset + bytes.len() as u64;
                let call = Call::SnapshotPart { id, file: number, offset, bytes: bytes.into() };
                self.request(call, PART_DEADLINE).await.map_err(|e| failed(e.to_string()))?;
                offset = next;
            }
        }
        let end = Call::SnapshotEnd { id, vote, meta: snapshot.meta };
        match self.request(end, install_deadline).await {
            Ok(Answer::Installed(response)) => Ok(response),
            Ok(_) => Err(failed("the server did not install the snapshot".to_owned())),
            Err(error) => Err(failed(error.to_string())),
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}

/// Delays each append by `wait`, and drops those that carry only a commit index (invariant 3). The first one is always
/// sent at once, because it also finds the end of the follower's log.
fn paced<'s, W: Future<Output = ()> + Send + 's>(
    messages: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 's,
    wait: impl Fn() -> W + Send + 's,
) -> BoxStream<'s, AppendEntriesRequest<Types>> {
    let rest = stream::unfold((messages, true), move |(mut messages, is_first)| {
        let wait = wait();
        async move {
            if !is_first {
                // A heartbeat is a stream of one message. It counts only when the stream ends, so do not wait.
                if messages.size_hint().1 == Some(0) {
                    return None;
                }
                wait.await;
            }
            loop {
                let message = messages.next().await?;
                if is_first || !message.entries.is_empty() {
                    return Some((message, (messages, false)));
                }
            }
        }
    });
    rest.boxed()
}

/// Returns when a follower should get new entries: at once if the quorum needs it.
async fn wait_for_turn(pacer: Arc<Mutex<Pacer>>, server: ServerId) {
    let is_needed = pacer.lock().needs(server, Instant::now());
    if !is_needed {
        tokio::time::sleep(BATCH_INTERVAL).await;
    }
}

type AppendReplies<'a> = BoxStream<'a, Rpc<AppendResult<Types>>>;

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Arc<Dir>;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<AppendReplies<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (pacer, server) = (self.shared.pacer.clone(), self.target);
        let messages = paced(input, move || wait_for_turn(pacer.clone(), server));
        stream_append_sequential(self, messages, option)
    }

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let previous = rpc.prev_log_id;
        let last = last_log_id(&rpc);
        let is_measured = !rpc.entries.is_empty();
        if is_measured {
            let now = Instant::now();
            self.shared.pacer.lock().record_send(self.target, now);
            rpc.leader_commit = self.sent_commit.next(rpc.leader_commit, now);
        }
        // openraft's timeout is that of a heartbeat, which is too short for entries.
        let timeout = if is_measured { APPEND_DEADLINE } else { option.hard_ttl() };
        let answer = self.request(Call::Append(rpc), timeout).await;
        if is_measured {
            self.shared.pacer.lock().record_reply(self.target, answer.is_ok(), Instant::now());
        }
        match answer? {
            Answer::Append(answer) => answer.into_result(previous, last).ok_or_else(unexpected),
            _ => Err(unexpected()),
        }
    }

    async fn vote(&mut self, rpc: raft::VoteRequest<Types>, _option: RPCOption) -> Rpc<VoteResponse<Types>> {
        let peer = Peer { shared: self.shared.clone(), sent_commit: SentCommit::default(), ..*self };
        let answer =
            outlast_timeout(
                async move { peer.request(Call::Vote(VoteRequest::of(rpc)), VOTE_DEADLINE).await },
            );
        match answer.map_err(|error| RPCError::Network(NetworkError::from_string(error)))?? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: raft::VoteRequest<Types>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<Types>> {
        if self.shared.election_pause.is_active() {
            return Err(RPCError::Unreachable(Unreachable::from_string(ELECTION_IN_PROGRESS)));
        }
        match self.request(Call::PreVote(VoteRequest::of(rpc)), option.soft_ttl()).await? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        self.shared.transfers.lock().insert(self.target, Transfer { index, reached: None });
        let sent = tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        };
        let mut transfers = self.shared.transfers.lock();
        match sent {
            Ok(_) => transfers.insert(self.target, Transfer { index, reached: Some(Instant::now()) }),
            Err(_) => transfers.remove(&self.target),
        };
        sent
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Rpc<Result<(), TransferLeaderError<Types>>> {
        match self.request(Call::Transfer(rpc), option.soft_ttl()).await? {
            Answer::Transfer(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }
}

/// Decodes a message, and checks that it is addressed to server `id`.
fn decode_for(id: ServerId, payload: &[u8]) -> Result<Call, Status> {
    let message: Message = codec::decode(payload).map_err(|_| Status::Malformed)?;
    if message.to == id || matches!(message.call, Call::Introduce(_)) {
        Ok(message.call)
    } else {
        Err(Status::Forbidden)
    }
}

/// Serves the RPCs of other servers.
pub struct Receiver {
    raft: openraft::Raft<Types, LogApplier>,
    id: ServerId,
    snapshots: Arc<SnapshotRoot>,
    incoming: Mutex<Option<(u64, Arc<Incoming>)>>,
    /// Before this time, the server votes only in a leadership transfer.
    votes_from: Instant,
    quorum_contact: Arc<QuorumContact>,
    peers: Peers,
}

impl Receiver {
    /// The receiver of a server that has just started. It grants no vote until `abstains` has passed.
    pub fn new(
        raft: openraft::Raft<Types, LogApplier>,
        id: ServerId,
        snapshots: Arc<SnapshotRoot>,
        abstains: Duration,
        quorum_contact: Arc<QuorumContact>,
        peers: Peers,
    ) -> Self {
        Self {
            raft,
            id,
            snapshots,
            incoming: Mutex::default(),
            votes_from: Instant::now() + abstains,
            quorum_contact,
            peers,
        }
    }

    fn vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    fn incoming(&self, id: u64) -> Result<Arc<Incoming>, String> {
        let incoming = self.incoming.lock();
        match &*incoming {
            Some((known, incoming)) if *known == id => Ok(incoming.clone()),
            _ => Err("another snapshot has begun".to_owned()),
        }
    }

    /// Serves one RPC.
    ///
    /// # Errors
    /// The message is malformed, or is addressed to another server.
    pub async fn handle(&self, payload: &[u8]) -> Result<Bytes, Status> {
        let call = decode_for(self.id, payload)?;
        let answer = self.dispatch(call).await.unwrap_or_else(Answer::Failed);
        Ok(codec::encode(&answer).map_err(|_| Status::Malformed)?.into())
    }

    async fn dispatch(&self, call: Call) -> Result<Answer, String> {
        fn text(error: impl std::fmt::Display) -> String {
            error.to_string()
        }
        // The reason for a stop is logged once. openraft would log it again for each RPC.
        self.raft.metrics().borrow_watched().running_state.as_ref().map_err(text)?;
        match call {
            Call::Append(rpc) => {
                let last = last_log_id(&rpc);
                let answer =
                    AppendEntriesResponse::of(self.raft.append_entries(rpc).await.map_err(text)?, last);
                // A sender with an outdated vote is a former leader, and proves no quorum.
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    self.quorum_contact.record(Duration::ZERO);
                }
                Ok(Answer::Append(answer))
            }
            Call::Vote(VoteRequest { leadership_transfer: false, .. }) | Call::PreVote(_)
                if Instant::now() < self.votes_from =>
            {
                Err("the server has just started and does not vote yet".to_owned())
            }
            Call::Vote(rpc) => {
                self.raft.vote(rpc.for_voter(self.vote())).await.map(Answer::Vote).map_err(text)
            }
            Call::PreVote(rpc) => {
                let answer = self.raft.pre_vote(rpc.for_voter(self.vote())).await.map_err(text)?;
                // The request may have waited for the flush that begins the pause, so this check comes last.
                if self.peers.election_pause.is_active() {
                    return Err(ELECTION_IN_PROGRESS.to_owned());
                }
                Ok(Answer::Vote(answer))
            }
            Call::Introduce(Added(other)) => {
                let (own, known) = self.peers.moves.meet(&self.raft, other);
                Ok(Answer::Introduced(Added((own, known))))
            }
            Call::Transfer(rpc) => {
                self.raft.handle_transfer_leader(rpc).await.map(Answer::Transfer).map_err(text)
            }
            Call::SnapshotBegin { files } => {
                let snapshots = self.snapshots.clone();
                let begun = blocking(move || Incoming::begin(&snapshots, files)).await.map_err(text)?;
                let mut incoming = self.incoming.lock();
                let id = incoming.as_ref().map_or(1, |(last, _)| last + 1);
                *incoming = Some((id, Arc::new(begun)));
                Ok(Answer::Begun { id })
            }
            Call::SnapshotPart { id, file, offset, bytes } => {
                let incoming = self.incoming(id)?;
                self.quorum_contact.record(Duration::ZERO);
                blocking(move || incoming.part(file, offset, &bytes)).await.map_err(text)?;
                Ok(Answer::Taken)
            }
            Call::SnapshotEnd { id, vote, meta } => {
                let incoming = self.incoming(id)?;
                let snapshot = blocking(move || incoming.finish()).await.map_err(text)?;
                let installed = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
                installed.map(Answer::Installed).map_err(text)
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use openraft::entry::RaftEntry;
    use openraft::testing::log_id;

    use super::super::types::Entry;
    use super::*;

    /// Invariant 1.
    #[test]
    fn rpc_for_another_server_is_rejected() {
        let message =
            postcard::to_vec(&Message { to: 7, call: Call::SnapshotBegin { files: Vec::new() } }).unwrap();
        assert!(matches!(decode_for(7, &message), Ok(Call::SnapshotBegin { .. })));
        assert_eq!(decode_for(8, &message).unwrap_err(), Status::Forbidden);
        assert_eq!(decode_for(7, &message[..message.len() - 1]).unwrap_err(), Status::Malformed);
    }

    /// Invariant 3.
    #[tokio::test]
    async fn commit_index_waits_for_the_next_entries() {
        let message = |committed: u64, entries: &[u64]| {
            let id = |index| log_id::<Types>(1, 7, index);
            let entries = entries.iter().map(|index| Entry::new_blank(id(*index)));
            AppendEntriesRequest::<Types> {
                vote: Vote::new_committed(1, 7),
                prev_log_id: None,
                entries: entries.collect(),
                leader_commit: Some(id(committed)),
            }
        };
        let messages =
            [message(1, &[]), message(1, &[2, 3]), message(3, &[]), message(4, &[]), message(4, &[5])];
        let sent = paced(stream::iter(messages), || std::future::ready(()));
        let committed: Vec<_> = sent.map(|rpc| rpc.leader_commit.map(|id| id.index)).collect().await;
        assert_eq!(committed, [Some(1), Some(1), Some(4)]);
    }
}

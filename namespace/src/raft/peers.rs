//! Calls between members, over the net that everybody uses.
//!
//! 1. A call names the member it is for: another one at the same address does not answer it
//!    (`a_member_answers_only_for_itself`).
//! 2. A snapshot is installed only when all of it has come; see [`super::snapshot`].
//! 3. What is decided by now is told with entries ([`Decided`]) or the next heartbeat: a message for that alone would cost as much as one with
//!    entries, and those that come meanwhile would wait behind it (`what_is_decided_is_told_with_what_comes_next`).
//! 4. Who has just started votes for nobody for a while: it may have answered a leader a moment ago, who counts on that, and does not
//!    know it any more (`who_has_just_started_votes_for_nobody`).

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::async_runtime::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use wire::id::CallSeq;
use wire::meta::{MetaCall, MetaProtocol, MetaReply, MetaRequest};
use wire::net::{CallError, Delivery, Endpoint, Net};
use wire::status::Status;

use super::pacing::{Decided, GATHER, Pace};
use super::quorum_contact::Heard;
use super::snapshot::{Dir, FileInfo, Incoming, Place, list, part};
use super::state_machine::{Replica, Snapshot};
use super::types::{Member, SnapshotMeta, Types, Vote};
use crate::config::MemberId;
use crate::sync::lock;

/// Bytes of a snapshot sent at once.
const PART_BYTES: usize = 1 << 20;
/// Longest time for one part of a snapshot.
const PART_DEADLINE: Duration = Duration::from_secs(10);
/// Longest time for an append with entries. Up to 1 MiB must cross the link and reach the follower's disk.
const APPEND_DEADLINE: Duration = Duration::from_secs(5);
/// Longest time to verify and install a snapshot.
const INSTALL_DEADLINE: Duration = Duration::from_secs(120);

/// What a member sends another.
#[derive(Debug, Serialize, Deserialize)]
pub struct Message {
    to: MemberId,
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
}

/// Makes connections.
pub struct Peers {
    net: Net,
    pace: Arc<Mutex<Pace>>,
}

impl Peers {
    /// Over this net, at this pace.
    pub fn new(net: Net, pace: Arc<Mutex<Pace>>) -> Self {
        Self { net, pace }
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: MemberId, node: &Member) -> Peer {
        Peer {
            net: self.net.clone(),
            target,
            to: node.endpoint,
            pace: self.pace.clone(),
            decided: Decided::default(),
        }
    }
}

/// One other member.
pub struct Peer {
    net: Net,
    target: MemberId,
    to: Endpoint,
    pace: Arc<Mutex<Pace>>,
    decided: Decided,
}

type Rpc<T> = Result<T, RPCError<Types>>;

fn unexpected() -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string("a member answered something else than was asked"))
}

impl Peer {
    async fn ask(&self, call: Call, within: Duration) -> Rpc<Answer> {
        let failed = |text: String| RPCError::Unreachable(Unreachable::from_string(text));
        let message = Message { to: self.target, call };
        let payload = postcard::to_stdvec(&message).map_err(|error| failed(error.to_string()))?;
        let call = MetaCall {
            session: None,
            seq: CallSeq(0),
            answered_below: CallSeq(0),
            request: MetaRequest::Peer,
        };
        let deadline = Instant::now() + within;
        match self.net.request::<MetaProtocol>(&self.to, &call, payload.into(), deadline).await {
            Ok((MetaReply::Peer, payload)) => match postcard::from_bytes(&payload) {
                Ok(Answer::Failed(text)) => Err(failed(text)),
                Ok(answer) => Ok(answer),
                Err(error) => Err(failed(error.to_string())),
            },
            Ok(_) => Err(unexpected()),
            // An answer that did not come may be one that is only late: try again at once.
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
        let Answer::Begun { id } = self.ask(begin, PART_DEADLINE).await.map_err(|e| failed(e.to_string()))?
        else {
            return Err(failed("a member began no snapshot".to_owned()));
        };
        for (number, file) in (0u32..).zip(files) {
            let mut offset = 0;
            while offset < file.bytes {
                let (dir, info) = (snapshot.snapshot.clone(), file.clone());
                let bytes =
                    blocking(move || part(dir.path(), &info, offset, PART_BYTES)).await.map_err(io)?;
                let next = offset + bytes.len() as u64;
                let call = Call::SnapshotPart { id, file: number, offset, bytes: bytes.into() };
                self.ask(call, PART_DEADLINE).await.map_err(|e| failed(e.to_string()))?;
                offset = next;
            }
        }
        let end = Call::SnapshotEnd { id, vote, meta: snapshot.meta };
        match self.ask(end, INSTALL_DEADLINE).await {
            Ok(Answer::Installed(response)) => Ok(response),
            Ok(_) => Err(failed("a member installed no snapshot".to_owned())),
            Err(error) => Err(failed(error.to_string())),
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}

/// The messages to a member, without those that only say what is decided (rule 3), each when it is time for it. The first one also finds out
/// what the member has.
fn in_time<'s, W: Future<Output = ()> + Send + 's>(
    messages: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 's,
    wait: impl Fn() -> W + Send + 's,
) -> BoxStream<'s, AppendEntriesRequest<Types>> {
    let rest = stream::unfold((messages, true), move |(mut messages, is_first)| {
        let wait = wait();
        async move {
            if !is_first {
                // A heartbeat is one message, and counts when that is known.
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

/// Returns when a member should get what is new: at once, if a majority needs it.
async fn turn(pace: Arc<Mutex<Pace>>, member: MemberId) {
    let is_needed = lock(&pace).needs(member, Instant::now());
    if !is_needed {
        tokio::time::sleep(GATHER).await;
    }
}

type Answers<'a> = BoxStream<'a, Rpc<StreamAppendResult<Types>>>;

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Arc<Dir>;

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, Rpc<Answers<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (pace, member) = (self.pace.clone(), self.target);
        let messages = in_time(input, move || turn(pace.clone(), member));
        stream_append_sequential(self, messages, option)
    }

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<Types>> {
        let is_measured = !rpc.entries.is_empty();
        if is_measured {
            let now = Instant::now();
            lock(&self.pace).asked(self.target, now);
            rpc.leader_commit = self.decided.tell(rpc.leader_commit, now);
        }
        // The library allows the time between two heartbeats, which suits only a heartbeat.
        let within = if is_measured { APPEND_DEADLINE } else { option.soft_ttl() };
        let answer = self.ask(Call::Append(rpc), within).await;
        if is_measured {
            lock(&self.pace).answered(self.target, answer.is_ok(), Instant::now());
        }
        match answer? {
            Answer::Append(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        match self.ask(Call::Vote(rpc), option.soft_ttl()).await? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        match self.ask(Call::PreVote(rpc), option.soft_ttl()).await? {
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
        tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Rpc<Result<(), TransferLeaderError<Types>>> {
        match self.ask(Call::Transfer(rpc), option.soft_ttl()).await? {
            Answer::Transfer(answer) => Ok(answer),
            _ => Err(unexpected()),
        }
    }
}

/// What a message asks this member.
fn call_to(id: MemberId, payload: &[u8]) -> Result<Call, Status> {
    let message: Message = postcard::from_bytes(payload).map_err(|_| Status::Malformed)?;
    if message.to == id { Ok(message.call) } else { Err(Status::Forbidden) }
}

/// Answers the calls of other members.
pub struct Receiver {
    raft: openraft::Raft<Types, Replica>,
    id: MemberId,
    place: Arc<Place>,
    incoming: Mutex<Option<(u64, Arc<Incoming>)>>,
    /// Before it, nobody gets a vote whom the leader has not sent.
    votes_from: Instant,
    heard: Arc<Heard>,
}

impl Receiver {
    /// For this member, which has just started and votes only after `abstains`.
    pub fn new(
        raft: openraft::Raft<Types, Replica>,
        id: MemberId,
        place: Arc<Place>,
        abstains: Duration,
        heard: Arc<Heard>,
    ) -> Self {
        Self { raft, id, place, incoming: Mutex::default(), votes_from: Instant::now() + abstains, heard }
    }

    fn incoming(&self, id: u64) -> Result<Arc<Incoming>, String> {
        let incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
        match &*incoming {
            Some((known, incoming)) if *known == id => Ok(incoming.clone()),
            _ => Err("another snapshot has begun".to_owned()),
        }
    }

    /// Answers one call.
    ///
    /// # Errors
    /// If it is no such call, or for another member.
    pub async fn answer(&self, payload: &[u8]) -> Result<Bytes, Status> {
        let call = call_to(self.id, payload)?;
        let answer = self.carry_out(call).await.unwrap_or_else(Answer::Failed);
        Ok(postcard::to_stdvec(&answer).map_err(|_| Status::Malformed)?.into())
    }

    async fn carry_out(&self, call: Call) -> Result<Answer, String> {
        fn text(error: impl std::fmt::Display) -> String {
            error.to_string()
        }
        // Why it has stopped is in its log once; openraft would say it again with each call.
        self.raft.metrics().borrow_watched().running_state.as_ref().map_err(text)?;
        match call {
            Call::Append(rpc) => {
                let answer = self.raft.append_entries(rpc).await.map_err(text)?;
                // Who is refused so has led once.
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    self.heard.note(Duration::ZERO);
                }
                Ok(Answer::Append(answer))
            }
            Call::Vote(VoteRequest { leadership_transfer: false, .. }) | Call::PreVote(_)
                if Instant::now() < self.votes_from =>
            {
                Err("it has just started and votes in a moment".to_owned())
            }
            Call::Vote(rpc) => self.raft.vote(rpc).await.map(Answer::Vote).map_err(text),
            Call::PreVote(rpc) => self.raft.pre_vote(rpc).await.map(Answer::Vote).map_err(text),
            Call::Transfer(rpc) => {
                self.raft.handle_transfer_leader(rpc).await.map(Answer::Transfer).map_err(text)
            }
            Call::SnapshotBegin { files } => {
                let place = self.place.clone();
                let begun = blocking(move || Incoming::begin(&place, files)).await.map_err(text)?;
                let mut incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
                let id = incoming.as_ref().map_or(1, |(last, _)| last + 1);
                *incoming = Some((id, Arc::new(begun)));
                Ok(Answer::Begun { id })
            }
            Call::SnapshotPart { id, file, offset, bytes } => {
                let incoming = self.incoming(id)?;
                self.heard.note(Duration::ZERO);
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

    /// Rule 1.
    #[test]
    fn a_member_answers_only_for_itself() {
        let message =
            postcard::to_stdvec(&Message { to: 7, call: Call::SnapshotBegin { files: Vec::new() } }).unwrap();
        assert!(matches!(call_to(7, &message), Ok(Call::SnapshotBegin { .. })));
        assert_eq!(call_to(8, &message).unwrap_err(), Status::Forbidden);
        assert_eq!(call_to(7, &message[..message.len() - 1]).unwrap_err(), Status::Malformed);
    }
    /// Rule 3.
    #[tokio::test]
    async fn what_is_decided_is_told_with_what_comes_next() {
        let message = |decided: u64, entries: &[u64]| {
            let id = |index| log_id::<Types>(1, 7, index);
            let entries = entries.iter().map(|index| Entry::new_blank(id(*index)));
            AppendEntriesRequest::<Types> {
                vote: Vote::new_committed(1, 7),
                prev_log_id: None,
                entries: entries.collect(),
                leader_commit: Some(id(decided)),
            }
        };
        let messages =
            [message(1, &[]), message(1, &[2, 3]), message(3, &[]), message(4, &[]), message(4, &[5])];
        let sent = in_time(stream::iter(messages), || std::future::ready(()));
        let decided: Vec<_> = sent.map(|rpc| rpc.leader_commit.map(|id| id.index)).collect().await;
        assert_eq!(decided, [Some(1), Some(1), Some(4)]);
    }
}

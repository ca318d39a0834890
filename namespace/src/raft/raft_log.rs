//! A member of a namespace of several: proposals, reads, and who is a member.
//!
//! 1. What was answered is on a majority (`no_acknowledged_command_is_lost`).
//! 2. A read that begins after an answer sees it, whichever member answered: who leads is asked of
//!    a majority for all reads that wait at that moment, or has been answered by one so lately that nobody else
//!    can lead yet ([`Lease`]; `a_leader_that_is_cut_off_answers_nothing_old`).
//! 3. A member has its number for good, and a directory that was lost comes back as another member:
//!    it may have promised what it does not know any more.
//! 4. Nobody but the founder ever holds the first entry of the log: it is cut away before anybody
//!    joins, so that who joins begins with a snapshot (`members_join_while_commands_go_on`).
//! 5. No order about members gives up the majority: who is needed afterwards has just answered
//!    (`no_order_gives_up_the_majority`), and who is to lead answers and has everything
//!    (`who_does_not_answer_is_not_made_the_leader`).
//! 6. A member knows when it heard last that there is a majority. What it has is as of then at the latest, and told only to who asks for that
//!    (`requests/stale_reads.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::error::{ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::raft::ReadPolicy;
use openraft::{ChangeMembers, Instant as _, ServerState, SnapshotPolicy};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use wire::meta::{Away, MemberInfo, MemberRefusal};
use wire::net::{BoxFuture, Endpoint, Net};
use wire::status::Status;

use super::log_store::Store;
use super::pacing::Pace;
use super::peers::{Peers, Receiver};
use super::quorum_contact::Heard;
use super::snapshot::Place;
use super::state_machine::Replica;
use super::types::{Member, Types};
use crate::command::Command;
use crate::config::{MemberConfig, MemberId, Timing};
use crate::error::Error;
use crate::log::{Leadership, Log, Placed};
use crate::sync::lock;

/// Reads that wait for the next barrier before callers wait themselves.
const BARRIER_QUEUE: usize = 4096;
/// A leader that no majority has answered for so long is not told of as one, and a member that has not answered it for so
/// long is away.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// Longest wait for the answers that an order about members needs, and for what a member lacks that is to lead.
const ANSWER_WAIT: Duration = Duration::from_secs(3);
/// Longest wait for a member to be taken out, once it is known that enough others answer.
const REMOVE_WAIT: Duration = Duration::from_secs(30);
/// Longest wait for the log's beginning to be cut away.
const CUT_WAIT: Duration = Duration::from_secs(30);
/// Time between two looks at how large the log is.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Why an order about members was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// This member does not lead, or has no majority.
    #[error("{0}")]
    Status(Status),
    /// It contradicts who the members are.
    #[error("refused: {0:?}")]
    Refused(MemberRefusal),
    /// It may be carried out later.
    #[error("{0}")]
    Failed(String),
}

/// When this member leads for sure without asking anybody.
///
/// A member that has answered the leader helps nobody else to lead for `election_most`, and does not want to lead itself for `election_least`, not even if
/// it is started anew meanwhile ([`super::peers::Receiver`] refuses its vote). The time of an answer is that of what it answers. So nobody else leads
/// within the lesser of the two, of which an eighth is left for clocks that do not go equally fast. What was answered before this member led is applied
/// once it has passed a barrier in its term, and what it answers is applied before.
#[derive(Debug)]
struct Lease {
    lasts: Duration,
    /// The last term in which a barrier was passed.
    passed: AtomicU64,
    /// Another member is to lead, and may within the lease.
    is_given_up: AtomicBool,
}

impl Lease {
    fn new(timing: &Timing) -> Self {
        let lasts = timing.election_least.min(timing.election_most) * 7 / 8;
        Self { lasts, passed: AtomicU64::new(0), is_given_up: AtomicBool::new(false) }
    }

    fn holds(&self, metrics: &Metrics) -> bool {
        metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && metrics.current_term == self.passed.load(Ordering::SeqCst)
            && metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < self.lasts)
            && !self.is_given_up.load(Ordering::SeqCst)
    }
}

type Waiting = oneshot::Sender<Result<(), Status>>;
type Metrics = openraft::RaftMetrics<Types>;

/// See the module.
pub struct RaftLog {
    raft: openraft::Raft<Types, Replica>,
    id: MemberId,
    receiver: Receiver,
    barrier: mpsc::Sender<Waiting>,
    lease: Arc<Lease>,
    leadership: watch::Receiver<Leadership>,
    /// Since when this member leads, if it does.
    since: Arc<Mutex<Instant>>,
    heard: Arc<Heard>,
    /// Told when this member is to stop for good.
    leave: Arc<Notify>,
    tasks: Vec<JoinHandle<()>>,
}

/// How many of so many members are a majority.
fn majority(of: usize) -> usize {
    of / 2 + 1
}

/// The last entry that a member has, as this one knows, which leads.
fn matched(metrics: &Metrics, id: MemberId) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|last| last.index)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn settings(timing: &Timing) -> Result<openraft::Config, Error> {
    let config = openraft::Config {
        cluster_name: "namespace".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_least),
        election_timeout_max: millis(timing.election_most),
        enable_pre_vote: Some(true),
        max_payload_entries: 1024,
        replication_lag_threshold: timing.keep_entries.max(1000),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_every),
        max_in_snapshot_log_to_keep: timing.keep_entries,
        purge_batch_size: 1024,
        install_snapshot_timeout: 10_000,
        // Who led and is back may lack the last entries that others have: they were sent before they were written here. If it led on in the
        // same term, it would give their places to others, and nobody could tell the two apart.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| Error::Log(error.to_string()))
}

impl RaftLog {
    /// Starts a member. A founder with an empty log becomes the first and only one.
    ///
    /// # Errors
    /// If the timing contradicts itself, or the member's disk fails.
    pub async fn start(
        member: &MemberConfig,
        net: Net,
        store: Store,
        replica: Replica,
        place: Arc<Place>,
    ) -> Result<Self, Error> {
        let MemberConfig { id, endpoint, founder, timing, .. } = member;
        let (id, endpoint) = (*id, *endpoint);
        let failed = |error: String| Error::Log(error);
        let config = Arc::new(settings(timing)?);
        let pace = Arc::<Mutex<Pace>>::default();
        let raft = openraft::Raft::new(id, config, Peers::new(net, pace.clone()), store.clone(), replica)
            .await
            .map_err(|error| failed(error.to_string()))?;
        if *founder && !raft.is_initialized().await.map_err(|error| failed(error.to_string()))? {
            let members = BTreeMap::from([(id, Member { endpoint })]);
            raft.initialize(members).await.map_err(|error| failed(error.to_string()))?;
        }
        let voters: Vec<MemberId> =
            raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect();
        if voters == [id] {
            // Nobody else can lead: there is no silence to wait for.
            raft.trigger().elect(false).await.map_err(|error| failed(error.to_string()))?;
        }
        let (barrier, waiting) = mpsc::channel(BARRIER_QUEUE);
        let (tell, leadership) = watch::channel(Leadership::Following { leader: None });
        let since = Arc::new(Mutex::new(Instant::now()));
        let leave = Arc::new(Notify::new());
        let lease = Arc::new(Lease::new(timing));
        let heard = Arc::new(Heard::default());
        let tasks = vec![
            tokio::spawn(barriers(raft.clone(), id, lease.clone(), waiting)),
            tokio::spawn(follow(raft.clone(), id, tell, (since.clone(), heard.clone()), pace)),
            tokio::spawn(keep_small(raft.clone(), store, timing.most_log_bytes)),
            tokio::spawn(leave_when_told(raft.clone(), leave.clone())),
        ];
        let receiver = Receiver::new(raft.clone(), id, place, timing.election_most, heard.clone());
        Ok(Self { raft, id, receiver, barrier, lease, leadership, since, heard, leave, tasks })
    }

    /// Its number.
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// Answers a call of another member.
    ///
    /// # Errors
    /// If it makes no sense.
    pub async fn peer(&self, payload: &[u8]) -> Result<Bytes, Status> {
        self.receiver.answer(payload).await
    }

    /// Who the members are. One that is being taken out is one until that can't be undone.
    pub fn members(&self) -> Vec<MemberInfo> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let members = metrics.membership_config.membership();
        let voters: BTreeSet<MemberId> = members.voter_ids().collect();
        // It may have lost the others since, and not know yet that it leads nobody.
        let heard = metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < HEARD_WITHIN);
        let leads_itself = metrics.state == ServerState::Leader && (heard || voters.len() == 1);
        let leads = |id: MemberId| metrics.current_leader == Some(id) && (id != self.id || leads_itself);
        let state = |(id, endpoint): (MemberId, Endpoint)| MemberInfo {
            id,
            endpoint,
            votes: voters.contains(&id),
            leads: leads(id),
            has: if id == self.id { metrics.last_log_index } else { matched(&metrics, id) },
            away: self.away(&metrics, id, voters.contains(&id)),
        };
        let leaving = metrics.committed_membership_config.membership().nodes();
        let all: BTreeMap<MemberId, Endpoint> =
            leaving.chain(members.nodes()).map(|(id, member)| (*id, member.endpoint)).collect();
        all.into_iter().map(state).collect()
    }

    /// For how long this member has heard neither a majority nor another one that leads, if that is long. One that is alone needs none.
    pub fn cut_off(&self) -> Option<Away> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        if metrics.membership_config.membership().voter_ids().eq([self.id]) {
            return None;
        }
        note_majority(&self.heard, &metrics);
        self.heard.cut_off()
    }

    /// The last entry that this member has carried out, if it has a vote, and so everything before, and can go on.
    pub fn knows_upto(&self) -> Option<u64> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let votes = metrics.membership_config.membership().voter_ids().any(|id| id == self.id);
        metrics.last_applied.filter(|_| votes && metrics.running_state.is_ok()).map(|last| last.index)
    }

    /// For how long a member has not answered this one, which leads, if that is long.
    fn away(&self, metrics: &Metrics, id: MemberId, votes: bool) -> Option<Away> {
        if metrics.state != ServerState::Leader || id == self.id {
            return None;
        }
        let (silence, at_least) = match metrics.heartbeat.as_ref()?.get(&id)? {
            Some(heard) => (heard.elapsed(), false),
            None if votes => (lock(&self.since).elapsed(), true),
            // It was added a moment ago.
            None => return None,
        };
        (silence >= HEARD_WITHIN).then(|| Away { ms: millis(silence), at_least })
    }

    /// Who answers what is sent from now on, as soon as they are enough, or after a while. This member does.
    async fn answering(
        &self,
        enough: impl Fn(&BTreeSet<MemberId>) -> bool,
    ) -> Result<BTreeSet<MemberId>, MemberError> {
        let begun = Instant::now();
        let mut metrics = self.raft.metrics();
        loop {
            let answering = {
                let metrics = metrics.borrow_watched();
                let Some(heard) = &metrics.heartbeat else {
                    return Err(MemberError::Status(self.not_leading()));
                };
                // The time of an answer is that of what it answers.
                let now = heard.iter().filter(|(_, at)| at.is_some_and(|at| at.elapsed() < begun.elapsed()));
                now.map(|(id, _)| *id).chain([self.id]).collect()
            };
            if enough(&answering) {
                return Ok(answering);
            }
            match timeout_at(begun + ANSWER_WAIT, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(MemberError::Status(Status::NotLeader(None))),
                Err(_) => return Ok(answering),
            }
        }
    }

    fn write_error(&self, error: RaftError<Types, ClientWriteError<Types>>) -> MemberError {
        match error {
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to),
            ) => MemberError::Status(elsewhere(self.id, &to)),
            RaftError::APIError(other) => MemberError::Failed(other.to_string()),
            RaftError::Fatal(error) => {
                tracing::debug!(%error, "the log has stopped");
                MemberError::Status(Status::NotLeader(None))
            }
        }
    }

    /// Cuts away the beginning of the log, see the module's invariant 4.
    async fn cut_beginning(&self) -> Result<(), MemberError> {
        let failed = |error: String| MemberError::Failed(error);
        if self.raft.metrics().borrow_watched().purged.is_some() {
            return Ok(());
        }
        self.raft.trigger().snapshot().await.map_err(|error| failed(error.to_string()))?;
        let metrics = self
            .raft
            .wait(Some(CUT_WAIT))
            .metrics(|metrics| metrics.snapshot.is_some(), "a snapshot")
            .await
            .map_err(|error| failed(error.to_string()))?;
        let Some(upto) = metrics.snapshot else { return Ok(()) };
        self.raft.trigger().purge_log(upto.index).await.map_err(|error| failed(error.to_string()))?;
        let purged =
            self.raft.wait(Some(CUT_WAIT)).metrics(|metrics| metrics.purged.is_some(), "a cut").await;
        purged.map(|_| ()).map_err(|error| failed(error.to_string()))
    }

    /// Takes a new member in: it gets everything, and then votes. Returns when it does.
    ///
    /// # Errors
    /// If this member does not lead, or loses its lead or majority meanwhile: it may be asked again.
    pub async fn add(&self, id: MemberId, endpoint: Endpoint) -> Result<(), MemberError> {
        for known in self.members() {
            if (known.id == id) != (known.endpoint == endpoint) {
                return Err(MemberError::Refused(MemberRefusal::Contradicts(known)));
            }
        }
        self.cut_beginning().await?;
        let added = self.raft.add_learner(id, Member { endpoint }, true).await;
        added.map_err(|error| self.write_error(error))?;
        // With it, more are needed than without: it must be one of them.
        if !self.answering(|answering| answering.contains(&id)).await?.contains(&id) {
            return Err(MemberError::Failed(format!("member {id:016x} does not answer any more")));
        }
        // openraft is content with one that lacks thousands of entries.
        self.catch_up(id)
            .await
            .map_err(|_| MemberError::Failed(format!("member {id:016x} is not up to date yet")))?;
        let voters = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.raft.change_membership(voters, true).await.map(|_| ()).map_err(|error| self.write_error(error))
    }

    /// Changes the address of this member, which must be the only one. Others would not find it to agree.
    ///
    /// # Errors
    /// There are other members, or this one does not lead.
    pub async fn move_to(&self, endpoint: Endpoint) -> Result<(), MemberError> {
        if let Some(other) = self.members().into_iter().find(|member| member.id != self.id) {
            return Err(MemberError::Refused(MemberRefusal::Contradicts(other)));
        }
        let change = ChangeMembers::SetNodes(BTreeMap::from([(self.id, Member { endpoint })]));
        self.raft.change_membership(change, true).await.map(drop).map_err(|error| self.write_error(error))
    }

    /// Takes a member out. It counts for nothing any more, and cannot come back.
    ///
    /// # Errors
    /// If it leads, is the last one, or the others that answer would be no majority of the others; or see [`RaftLog::add`].
    pub async fn remove(&self, id: MemberId) -> Result<(), MemberError> {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.id == id) else {
            return Err(MemberError::Refused(MemberRefusal::Unknown));
        };
        if member.leads {
            return Err(MemberError::Refused(MemberRefusal::Leads));
        }
        let change = if member.votes {
            self.can_go_on_without(id, &members).await?;
            ChangeMembers::RemoveVoters(BTreeSet::from([id]))
        } else {
            ChangeMembers::RemoveNodes(BTreeSet::from([id]))
        };
        let removed = async {
            self.raft.change_membership(change, false).await.map_err(|error| self.write_error(error))?;
            // Until then it is told to be one.
            let gone = |metrics: &Metrics| {
                metrics.state != ServerState::Leader
                    || metrics.committed_membership_config.membership().get_node(&id).is_none()
            };
            let told = self.raft.wait(None).metrics(gone, "the removal is known").await;
            told.map(|_| ()).map_err(|error| MemberError::Failed(error.to_string()))
        };
        let late = |_| MemberError::Failed("those that would be left have stopped answering".to_owned());
        timeout(REMOVE_WAIT, removed).await.map_err(late)?
    }

    /// Whether those that answer now are a majority both with and without a member: both have to agree that it goes.
    async fn can_go_on_without(&self, id: MemberId, members: &[MemberInfo]) -> Result<(), MemberError> {
        let voters: BTreeSet<MemberId> = members.iter().filter(|m| m.votes).map(|m| m.id).collect();
        let left: BTreeSet<MemberId> = voters.iter().copied().filter(|voter| *voter != id).collect();
        let most = |answering: &BTreeSet<MemberId>, of: &BTreeSet<MemberId>| {
            of.intersection(answering).count() >= majority(of.len())
        };
        let answering = self.answering(|now| most(now, &voters) && most(now, &left)).await?;
        if !most(&answering, &voters) {
            return Err(MemberError::Status(Status::NoMajority));
        }
        if most(&answering, &left) {
            return Ok(());
        }
        let is_silent = |member: &MemberInfo| left.contains(&member.id) && !answering.contains(&member.id);
        Err(MemberError::Refused(MemberRefusal::LeavesNoMajority {
            silent: self.members().into_iter().filter(is_silent).collect(),
            left: u32::try_from(left.len()).unwrap_or(u32::MAX),
        }))
    }

    /// Has another member lead. Returns when this one knows of it.
    ///
    /// # Errors
    /// If this member does not lead, the other one does not vote, does not answer or lacks something, or most others do not
    /// answer: then nothing was changed. If it does not take over in time, somebody leads all the same.
    pub async fn hand_over(&self, to: MemberId) -> Result<(), MemberError> {
        let voters: Vec<MemberInfo> = self.members().into_iter().filter(|member| member.votes).collect();
        let Some(target) = voters.iter().find(|member| member.id == to) else {
            return Err(MemberError::Refused(MemberRefusal::Unknown));
        };
        if !matches!(*self.leadership.borrow(), Leadership::Leading { .. }) {
            return Err(MemberError::Status(self.not_leading()));
        }
        let most = |answering: &BTreeSet<MemberId>| {
            voters.iter().filter(|voter| answering.contains(&voter.id)).count() >= majority(voters.len())
        };
        let answering = self.answering(|now| now.contains(&to) && most(now)).await?;
        if !most(&answering) {
            return Err(MemberError::Status(Status::NoMajority));
        }
        if !answering.contains(&to) {
            let now = self.members().into_iter().find(|member| member.id == to);
            return Err(MemberError::Refused(MemberRefusal::Away(now.unwrap_or(*target))));
        }
        self.catch_up(to).await?;
        self.lease.is_given_up.store(true, Ordering::SeqCst);
        let asked = self.raft.trigger().transfer_leader(to).await;
        asked.map_err(|error| MemberError::Failed(error.to_string()))?;
        let led = |metrics: &Metrics| metrics.current_leader == Some(to);
        let taken = self.raft.wait(Some(Duration::from_secs(5))).metrics(led, "another leader").await;
        taken.map(|_| ()).map_err(|_| MemberError::Failed(format!("member {to:016x} did not take over")))
    }

    /// Returns when a member has everything that this one has now.
    async fn catch_up(&self, member: MemberId) -> Result<(), MemberError> {
        let upto = self.raft.metrics().borrow_watched().last_log_index;
        let over =
            |metrics: &Metrics| metrics.state != ServerState::Leader || matched(metrics, member) >= upto;
        if self.raft.wait(Some(ANSWER_WAIT)).metrics(over, "a member catches up").await.is_ok() {
            return Ok(());
        }
        let info = self.members().into_iter().find(|known| known.id == member);
        let member = info.ok_or(MemberError::Refused(MemberRefusal::Unknown))?;
        let entries = upto.unwrap_or(0).saturating_sub(member.has.unwrap_or(0));
        Err(MemberError::Refused(MemberRefusal::Lags { member, entries }))
    }

    fn not_leading(&self) -> Status {
        match *self.leadership.borrow() {
            // It leads no more, or not yet.
            Leadership::Leading { .. } => Status::NotLeader(None),
            Leadership::Following { leader } => Status::NotLeader(leader),
        }
    }

    /// The newest term that this member knows of.
    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// What the log has of entries, for tests and people: cut up to, last, applied.
    pub fn progress(&self) -> (Option<u64>, Option<u64>, Option<u64>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        (metrics.purged.map(|id| id.index), metrics.last_log_index, metrics.last_applied.map(|id| id.index))
    }

    /// Makes a snapshot now.
    ///
    /// # Errors
    /// If the member has stopped.
    pub async fn snapshot(&self) -> Result<(), MemberError> {
        self.raft.trigger().snapshot().await.map_err(|error| MemberError::Failed(error.to_string()))
    }

    /// Stops: what is under way is answered as not known to be done.
    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the log of the namespace did not stop well");
        }
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Drop for RaftLog {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// What a caller hears that should ask elsewhere.
fn elsewhere(id: MemberId, to: &ForwardToLeader<Types>) -> Status {
    if to.leader_id == Some(id) {
        // It leads, and has not heard a majority for a while.
        return Status::NoMajority;
    }
    Status::NotLeader(to.leader_node.as_ref().map(|member| member.endpoint))
}

/// Takes note of when a majority has answered this member, if it leads.
fn note_majority(heard: &Heard, metrics: &Metrics) {
    if metrics.state == ServerState::Leader
        && let Some(at) = &metrics.last_quorum_acked
    {
        heard.note(at.elapsed());
    }
}

/// Has the log cut when it is large: openraft only counts entries, and one may hold many small files.
async fn keep_small(raft: openraft::Raft<Types, Replica>, store: Store, most_bytes: u64) {
    loop {
        tokio::time::sleep(MEASURE_EVERY).await;
        let Some(upto) = store.excess(most_bytes) else { continue };
        let Metrics { snapshot, last_applied, .. } = raft.metrics().borrow_watched().clone();
        // As far as a snapshot has it; the rest the next time.
        let mut ordered = raft.trigger().purge_log(upto).await;
        if snapshot < last_applied && snapshot.is_none_or(|last| last.index < upto) {
            ordered = ordered.and(raft.trigger().snapshot().await);
        }
        if ordered.is_err() {
            // It has stopped, and `follow` says why.
            return;
        }
    }
}

/// Stops the member when it is told to.
async fn leave_when_told(raft: openraft::Raft<Types, Replica>, leave: Arc<Notify>) {
    leave.notified().await;
    tracing::error!(
        "this member can't read its state, has stopped, and leaves everything to the others: remove it (`brickyard namespace remove`), and have \
         an empty directory join in its place"
    );
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "the log of the namespace did not stop well");
    }
}

/// One barrier for all reads that wait at that moment.
async fn barriers(
    raft: openraft::Raft<Types, Replica>,
    id: MemberId,
    lease: Arc<Lease>,
    mut waiting: mpsc::Receiver<Waiting>,
) {
    let (mut all, metrics) = (Vec::new(), raft.metrics());
    while waiting.recv_many(&mut all, BARRIER_QUEUE).await > 0 {
        let term = metrics.borrow_watched().current_term;
        let passed = match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => {
                linearizer.await_ready(&raft).await.map(|_| ()).map_err(|_| Status::NotLeader(None))
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Err(elsewhere(id, &to)),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(Status::NoMajority),
            Err(RaftError::Fatal(_)) => Err(Status::NotLeader(None)),
        };
        let is_new = passed.is_ok() && lease.passed.load(Ordering::SeqCst) != term;
        if is_new && metrics.borrow_watched().current_term == term {
            // Whoever was to lead before this term does, or did.
            lease.is_given_up.store(false, Ordering::SeqCst);
            lease.passed.store(term, Ordering::SeqCst);
        }
        for caller in all.drain(..) {
            // Who does not wait any more needs no answer.
            let _ = caller.send(passed);
        }
    }
}

/// Tells who leads, since when this member does, and who the others are that vote.
async fn follow(
    raft: openraft::Raft<Types, Replica>,
    id: MemberId,
    tell: watch::Sender<Leadership>,
    (since, heard): (Arc<Mutex<Instant>>, Arc<Heard>),
    pace: Arc<Mutex<Pace>>,
) {
    let mut metrics = raft.metrics();
    let mut told = false;
    let mut members_since = None;
    loop {
        let now = {
            let metrics = metrics.borrow_watched();
            note_majority(&heard, &metrics);
            let members = &metrics.membership_config;
            if members_since != *members.log_id() {
                members_since = *members.log_id();
                lock(&pace)
                    .set_voters(members.membership().voter_ids().filter(|voter| *voter != id).collect());
            }
            let stopped = metrics.running_state.is_err();
            if let Err(error) = &metrics.running_state
                && !std::mem::replace(&mut told, true)
                && !matches!(error, Fatal::Stopped)
            {
                tracing::error!(%error, "this member has stopped and leaves everything to the others; restart it when its disk is well");
            }
            match metrics.current_leader {
                Some(leader) if leader == id && metrics.state == ServerState::Leader && !stopped => {
                    Leadership::Leading { term: metrics.current_term }
                }
                Some(leader) if leader != id && !stopped => {
                    let members = metrics.membership_config.membership();
                    Leadership::Following { leader: members.get_node(&leader).map(|member| member.endpoint) }
                }
                _ => Leadership::Following { leader: None },
            }
        };
        let is_new = *tell.borrow() != now;
        if is_new && matches!(now, Leadership::Leading { .. }) {
            *lock(&since) = Instant::now();
        }
        tell.send_if_modified(|known| std::mem::replace(known, now) != now);
        if metrics.changed().await.is_err() {
            tell.send_replace(Leadership::Following { leader: None });
            return;
        }
    }
}

impl Log for RaftLog {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Placed, Status>> {
        Box::pin(async move {
            match self.raft.client_write(command).await {
                Ok(written) => {
                    let reply = written.data;
                    let answer = reply.answer.ok_or(Status::Malformed)?;
                    Ok(Placed { index: reply.index, answer })
                }
                Err(error) => match self.write_error(error) {
                    MemberError::Status(status) => Err(status),
                    MemberError::Refused(why) => {
                        tracing::error!(?why, "the log refused a command");
                        Err(Status::Busy)
                    }
                    MemberError::Failed(why) => {
                        tracing::error!(why, "the log refused a command");
                        Err(Status::Busy)
                    }
                },
            }
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let (caller, passed) = oneshot::channel();
            self.barrier.send(caller).await.map_err(|_| Status::NotLeader(None))?;
            passed.await.unwrap_or(Err(Status::NotLeader(None)))
        })
    }

    fn read_lease(&self) -> BoxFuture<'_, Result<(), Status>> {
        if self.lease.holds(&self.raft.metrics().borrow_watched()) {
            return Box::pin(std::future::ready(Ok(())));
        }
        self.read_barrier()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn servers(&self) -> Option<Vec<MemberInfo>> {
        Some(self.members())
    }

    fn leave_to_others(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<MemberId> = metrics.membership_config.membership().voter_ids().collect();
        let answers = |id: &MemberId| {
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(id)).copied().flatten();
            *id != self.id && heard.is_some_and(|at| at.elapsed() < HEARD_WITHIN)
        };
        let is_led = metrics.running_state.is_err() || metrics.current_leader.is_some_and(|id| id != self.id);
        let go_on = is_led || voters.iter().filter(|id| answers(id)).count() >= majority(voters.len());
        if go_on {
            self.leave.notify_one();
        }
        go_on
    }
}

//! One server of a replicated namespace: proposals, linearizable reads and changes of the membership.
//!
//! 1. A quorum has every acknowledged command (`no_acknowledged_command_is_lost`).
//! 2. A read sees every command that any server acknowledged before the read began. The leader confirms its role with
//!    a quorum, once for all waiting reads, unless its [`Lease`] shows that no other server can lead yet
//!    (`partitioned_leader_serves_no_stale_read`).
//! 3. A server's id is permanent. A server that has lost its directory returns under a new id, because it has forgotten
//!    its votes and acknowledgements.
//! 4. Only the founder ever holds the first entry of the log. It purges that entry before another server joins, so a new
//!    server begins with a snapshot (`servers_catch_up_and_join_under_load`).
//! 5. No change of the membership loses the quorum: the servers that are needed afterwards have just replied
//!    (`server_removal_never_loses_the_quorum`). The target of a leadership transfer replies and has every entry
//!    (`leadership_is_not_transferred_to_a_dead_server`).
//! 6. A server knows the time of its last contact with a quorum. Its state is no newer than that, and a partitioned
//!    server shows it only to clients that ask for a stale read (`requests/stale_reads.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::error::{ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::raft::ReadPolicy;
use openraft::{ChangeMembers, Instant as _, ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use wire::meta::{Downtime, ServerInfo, ServerRejection};
use wire::net::{BoxFuture, Endpoint, Net};
use wire::status::Status;

use super::disk_health::DiskHealth;
use super::log_store::Store;
use super::moves::{self, Moves};
use super::pacing::Pacer;
use super::peers::{Peers, Receiver};
use super::quorum_contact::QuorumContact;
use super::retention::{Retention, Transfers};
use super::snapshot::SnapshotRoot;
use super::state_machine::LogApplier;
use super::types::{ServerNode, Types};
use crate::command::Command;
use crate::config::{ServerConfig, ServerId, Timing};
use crate::error::Error;
use crate::log::{Committed, Leadership, Log};

/// The most reads that are queued for the next barrier. Further callers block.
const BARRIER_QUEUE: usize = 4096;
/// A leader without a quorum's acknowledgement for this long is not reported as the leader. A follower that has not
/// replied for this long is reported as down.
const RESPONSIVE_WITHIN: Duration = Duration::from_secs(3);
/// How long a change of the membership waits for the replies that it needs, and for a server to catch up.
const REPLY_WAIT: Duration = Duration::from_secs(3);
/// How long a removal may take once enough of the other servers have replied.
const REMOVE_WAIT: Duration = Duration::from_secs(30);
/// How long the snapshot and the purge of the log's first entries may each take.
const PURGE_WAIT: Duration = Duration::from_secs(30);

/// Why a change of the membership or a leadership transfer was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// This server does not lead, or has no quorum.
    #[error("{0}")]
    Status(Status),
    /// The current membership does not allow the change.
    #[error("rejected: {0:?}")]
    Rejected(Box<ServerRejection>),
    /// The change did not complete. It may still take effect later.
    #[error("{0}")]
    Failed(String),
}

impl From<ServerRejection> for MembershipError {
    fn from(rejection: ServerRejection) -> MembershipError {
        MembershipError::Rejected(Box::new(rejection))
    }
}

/// The time in which this server is certain to lead, without asking a quorum.
///
/// A follower that has replied to the leader grants no other vote for `election_max`, and starts no election for
/// `election_min`. That holds across a restart too, because [`super::peers::Receiver`] then withholds its vote. A reply
/// counts from the time at which its request was sent. No other server can therefore lead within the shorter of the
/// two times, and the lease leaves an eighth of that as a margin for clock drift.
///
/// The lease holds only after a barrier in the current term, which applies all that earlier leaders acknowledged. This
/// leader applies its own commands before it acknowledges them.
#[derive(Debug)]
struct Lease {
    duration: Duration,
    /// The last term in which a barrier was passed.
    passed: AtomicU64,
    /// Whether a leadership transfer has begun. The target may then lead before the lease expires.
    is_surrendered: AtomicBool,
}

impl Lease {
    fn new(timing: &Timing) -> Self {
        let duration = timing.election_min.min(timing.election_max) * 7 / 8;
        Self { duration, passed: AtomicU64::new(0), is_surrendered: AtomicBool::new(false) }
    }

    fn holds(&self, metrics: &Metrics) -> bool {
        metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && metrics.current_term == self.passed.load(Ordering::SeqCst)
            && metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < self.duration)
            && !self.is_surrendered.load(Ordering::SeqCst)
    }
}

type Waiting = oneshot::Sender<Result<(), Status>>;
type Metrics = openraft::RaftMetrics<Types>;

/// The replicated log on one server.
pub struct RaftLog {
    raft: openraft::Raft<Types, LogApplier>,
    id: ServerId,
    receiver: Receiver,
    barrier: mpsc::Sender<Waiting>,
    lease: Arc<Lease>,
    leadership: watch::Receiver<Leadership>,
    /// When this server last became the leader.
    leading_since: Arc<Mutex<Instant>>,
    quorum_contact: Arc<QuorumContact>,
    health: Arc<DiskHealth>,
    moves: Arc<Moves>,
    /// Notified when this server must stop permanently.
    leave: Arc<Notify>,
    tasks: Vec<JoinHandle<()>>,
}

/// The parts of a server that are on its disk.
pub struct Storage {
    /// The namespace directory.
    pub dir: PathBuf,
    /// The log.
    pub store: Store,
    /// The directory of snapshots.
    pub snapshots: Arc<SnapshotRoot>,
    /// Watches the disk of `store`.
    pub health: Arc<DiskHealth>,
}

/// The size of a quorum.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The index of a follower's last entry. Only the leader knows it.
fn matched(metrics: &Metrics, id: ServerId) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|last| last.index)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn raft_config(timing: &Timing) -> Result<openraft::Config, Error> {
    let config = openraft::Config {
        cluster_name: "namespace".to_owned(),
        // openraft also takes this as the timeout of a heartbeat's reply, so `send_heartbeats` sets the real interval.
        heartbeat_interval: millis(timing.election_min).saturating_sub(1),
        enable_heartbeat: false,
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        enable_pre_vote: Some(true),
        max_payload_entries: 1024,
        replication_lag_threshold: timing.keep_entries.max(1000),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_every),
        // `Retention` purges the log.
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1024,
        install_snapshot_timeout: 10_000,
        // A restarted leader may lack its last entries, which it sent before it wrote them. If it resumed the same term,
        // it would reuse their log ids for other entries, and no server could tell the two apart.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| Error::Log(error.to_string()))
}

impl RaftLog {
    /// Starts Raft. A founder with an empty log becomes the only voter.
    ///
    /// # Errors
    /// The timing is invalid, or the disk fails.
    pub async fn start(
        settings: &ServerConfig,
        net: Net,
        storage: Storage,
        replica: LogApplier,
    ) -> Result<Self, Error> {
        let Storage { dir, store, snapshots, health } = storage;
        let ServerConfig { id, endpoint, founder, timing, .. } = settings;
        let (id, endpoint) = (*id, *endpoint);
        let failed = |error: String| Error::Log(error);
        let config = Arc::new(raft_config(timing)?);
        let pacer = Arc::<Mutex<Pacer>>::default();
        let transfers = Transfers::default();
        let moves = Arc::new(Moves::new((id, endpoint)));
        let peers = Peers {
            net,
            pacer: pacer.clone(),
            health: health.clone(),
            transfers: transfers.clone(),
            election_pause: store.election_pause(),
            moves: moves.clone(),
        };
        let replica = replica.with_activity(health.state.clone());
        let raft = openraft::Raft::new(id, config, peers.clone(), store.clone(), replica)
            .await
            .map_err(|error| failed(error.to_string()))?;
        if *founder && !raft.is_initialized().await.map_err(|error| failed(error.to_string()))? {
            let servers = BTreeMap::from([(id, ServerNode { endpoint })]);
            raft.initialize(servers).await.map_err(|error| failed(error.to_string()))?;
        }
        let voters: Vec<ServerId> =
            raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect();
        if voters == [id] {
            // No other server can lead, so the election timeout need not pass.
            raft.trigger().elect(false).await.map_err(|error| failed(error.to_string()))?;
        }
        let (barrier, waiting) = mpsc::channel(BARRIER_QUEUE);
        let (publish, leadership) = watch::channel(Leadership::Following { leader: None });
        let leading_since = Arc::new(Mutex::new(Instant::now()));
        let leave = Arc::new(Notify::new());
        let lease = Arc::new(Lease::new(timing));
        let quorum_contact = Arc::new(QuorumContact::default());
        let retention = Retention { id, timing: *timing, store, health: health.clone(), transfers };
        let tasks = vec![
            tokio::spawn(barriers(raft.clone(), id, lease.clone(), waiting)),
            tokio::spawn(track_leadership(
                raft.clone(),
                id,
                publish,
                (leading_since.clone(), quorum_contact.clone()),
                pacer,
            )),
            tokio::spawn(send_heartbeats(raft.clone(), health.clone(), timing.heartbeat)),
            tokio::spawn(health.clone().keep_measuring(dir)),
            tokio::spawn(moves::follow(
                raft.clone(),
                peers.clone(),
                quorum_contact.clone(),
                settings.hints.clone(),
            )),
            tokio::spawn(retention.run(raft.clone())),
            tokio::spawn(stop_on_notice(raft.clone(), leave.clone())),
        ];
        let receiver =
            Receiver::new(raft.clone(), id, snapshots, timing.election_max, quorum_contact.clone(), peers);
        Ok(Self {
            raft,
            id,
            receiver,
            barrier,
            lease,
            leadership,
            leading_since,
            quorum_contact,
            health,
            moves,
            leave,
            tasks,
        })
    }

    /// This server's id.
    pub fn id(&self) -> ServerId {
        self.id
    }

    /// What this server knows of the servers' disks.
    pub fn disk_health(&self) -> &DiskHealth {
        &self.health
    }

    /// Returns the error with which Raft has stopped, when it has. A restart may help then.
    pub async fn failure(&self) -> String {
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(error) = &metrics.borrow_watched().running_state
                && !matches!(error, Fatal::Stopped)
            {
                return error.to_string();
            }
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Serves an RPC of another server.
    ///
    /// # Errors
    /// The message is malformed, or is addressed to another server.
    pub async fn peer(&self, payload: &[u8]) -> Result<Bytes, Status> {
        self.receiver.handle(payload).await
    }

    /// The servers of the namespace. A server that is being removed is listed until the removal is committed.
    pub fn server_infos(&self) -> Vec<ServerInfo> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let servers = metrics.membership_config.membership();
        let voters: BTreeSet<ServerId> = servers.voter_ids().collect();
        // A leader that has lost its quorum may not have stepped down yet.
        let has_quorum =
            metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < RESPONSIVE_WITHIN);
        let leads_itself = metrics.state == ServerState::Leader && (has_quorum || voters.len() == 1);
        let leads = |id: ServerId| metrics.current_leader == Some(id) && (id != self.id || leads_itself);
        let state = |(id, endpoint): (ServerId, Endpoint)| ServerInfo {
            id,
            endpoint: self.moves.resolve(id, endpoint),
            votes: voters.contains(&id),
            leads: leads(id),
            last_log_index: if id == self.id { metrics.last_log_index } else { matched(&metrics, id) },
            down: self.downtime(&metrics, id, voters.contains(&id)),
            disk: None.into(),
        };
        let leaving = metrics.committed_membership_config.membership().nodes();
        let all: BTreeMap<ServerId, Endpoint> =
            leaving.chain(servers.nodes()).map(|(id, server)| (*id, server.endpoint)).collect();
        all.into_iter().map(state).collect()
    }

    /// How long this server has had no contact with a quorum, if it is partitioned. A single voter never is.
    pub fn partitioned(&self) -> Option<Downtime> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        if metrics.membership_config.membership().voter_ids().eq([self.id]) {
            return None;
        }
        record_quorum(&self.quorum_contact, &metrics);
        self.quorum_contact.partitioned()
    }

    /// The index of the last applied entry, if this server is running and is a voter. A learner may lack earlier entries.
    pub fn applied_as_voter(&self) -> Option<u64> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let votes = metrics.membership_config.membership().voter_ids().any(|id| id == self.id);
        metrics.last_applied.filter(|_| votes && metrics.running_state.is_ok()).map(|last| last.index)
    }

    /// How long a follower has not replied to this leader, if that is long enough to report.
    fn downtime(&self, metrics: &Metrics, id: ServerId, votes: bool) -> Option<Downtime> {
        if metrics.state != ServerState::Leader || id == self.id {
            return None;
        }
        let (silence, at_least) = match metrics.heartbeat.as_ref()?.get(&id)? {
            Some(replied) => (replied.elapsed(), false),
            None if votes => (self.leading_since.lock().elapsed(), true),
            // The learner was added a moment ago.
            None => return None,
        };
        (silence >= RESPONSIVE_WITHIN).then(|| Downtime { ms: millis(silence), at_least })
    }

    /// The servers that reply to a heartbeat sent from now on, with this one. Returns when they are `enough`, or after
    /// [`REPLY_WAIT`].
    async fn responsive(
        &self,
        enough: impl Fn(&BTreeSet<ServerId>) -> bool,
    ) -> Result<BTreeSet<ServerId>, MembershipError> {
        let begun = Instant::now();
        let mut metrics = self.raft.metrics();
        loop {
            let responsive = {
                let metrics = metrics.borrow_watched();
                let Some(replies) = &metrics.heartbeat else {
                    return Err(MembershipError::Status(self.not_leading()));
                };
                // A reply counts from the time at which its request was sent.
                let now =
                    replies.iter().filter(|(_, at)| at.is_some_and(|at| at.elapsed() < begun.elapsed()));
                now.map(|(id, _)| *id).chain([self.id]).collect()
            };
            if enough(&responsive) {
                return Ok(responsive);
            }
            match timeout_at(begun + REPLY_WAIT, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(MembershipError::Status(Status::NotLeader(None))),
                Err(_) => return Ok(responsive),
            }
        }
    }

    fn write_error(&self, error: RaftError<Types, ClientWriteError<Types>>) -> MembershipError {
        match error {
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to),
            ) => MembershipError::Status(redirect(self.id, &to)),
            RaftError::APIError(other) => MembershipError::Failed(other.to_string()),
            RaftError::Fatal(error) => {
                tracing::debug!(%error, "the log has stopped");
                MembershipError::Status(Status::NotLeader(None))
            }
        }
    }

    /// Purges the first entries of the log, for invariant 4.
    async fn purge_first_entries(&self) -> Result<(), MembershipError> {
        let failed = |error: String| MembershipError::Failed(error);
        if self.raft.metrics().borrow_watched().purged.is_some() {
            return Ok(());
        }
        self.raft.trigger().snapshot().await.map_err(|error| failed(error.to_string()))?;
        let metrics = self
            .raft
            .wait(Some(PURGE_WAIT))
            .metrics(|metrics| metrics.snapshot.is_some(), "a snapshot")
            .await
            .map_err(|error| failed(error.to_string()))?;
        let Some(upto) = metrics.snapshot else { return Ok(()) };
        self.raft.trigger().purge_log(upto.index).await.map_err(|error| failed(error.to_string()))?;
        let purged =
            self.raft.wait(Some(PURGE_WAIT)).metrics(|metrics| metrics.purged.is_some(), "a purge").await;
        purged.map(|_| ()).map_err(|error| failed(error.to_string()))
    }

    /// Adds a server as a learner, and makes it a voter once it has caught up. Returns when it is a voter.
    ///
    /// # Errors
    /// This server does not lead, or loses the leadership or its quorum meanwhile. The caller may retry.
    pub async fn add(&self, id: ServerId, endpoint: Endpoint) -> Result<(), MembershipError> {
        for known in self.server_infos() {
            if (known.id == id) != (known.endpoint == endpoint) {
                return Err(MembershipError::from(ServerRejection::Conflicts(known)));
            }
        }
        self.purge_first_entries().await?;
        let added = self.raft.add_learner(id, ServerNode { endpoint }, true).await;
        added.map_err(|error| self.write_error(error))?;
        // The quorum may grow with the new voter, so that voter must be responsive.
        if !self.responsive(|responsive| responsive.contains(&id)).await?.contains(&id) {
            return Err(MembershipError::Failed(format!("server {id:016x} has stopped responding")));
        }
        // For openraft, a learner that lacks thousands of entries has caught up.
        self.catch_up(id)
            .await
            .map_err(|_| MembershipError::Failed(format!("server {id:016x} has not caught up yet")))?;
        let voters = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.raft.change_membership(voters, true).await.map(|_| ()).map_err(|error| self.write_error(error))
    }

    /// Removes a server permanently.
    ///
    /// # Errors
    /// The server leads or is the last one, or the remaining servers that reply are not a quorum. See also
    /// [`RaftLog::add`].
    pub async fn remove(&self, id: ServerId) -> Result<(), MembershipError> {
        let servers = self.server_infos();
        let Some(server) = servers.iter().find(|server| server.id == id) else {
            return Err(MembershipError::from(ServerRejection::Unknown));
        };
        if server.leads {
            return Err(MembershipError::from(ServerRejection::IsLeader));
        }
        let change = if server.votes {
            self.check_quorum_without(id, &servers).await?;
            ChangeMembers::RemoveVoters(BTreeSet::from([id]))
        } else {
            ChangeMembers::RemoveNodes(BTreeSet::from([id]))
        };
        let removed = async {
            self.raft.change_membership(change, false).await.map_err(|error| self.write_error(error))?;
            // The server is listed until the removal is committed.
            let is_removed = |metrics: &Metrics| {
                metrics.state != ServerState::Leader
                    || metrics.committed_membership_config.membership().get_node(&id).is_none()
            };
            let committed = self.raft.wait(None).metrics(is_removed, "the removal is committed").await;
            committed.map(|_| ()).map_err(|error| MembershipError::Failed(error.to_string()))
        };
        let late = |_| MembershipError::Failed("the remaining servers have stopped responding".to_owned());
        timeout(REMOVE_WAIT, removed).await.map_err(late)?
    }

    /// Checks that the responsive servers are a quorum both with and without `id`. Joint consensus needs both.
    async fn check_quorum_without(
        &self,
        id: ServerId,
        servers: &[ServerInfo],
    ) -> Result<(), MembershipError> {
        let voters: BTreeSet<ServerId> = servers.iter().filter(|m| m.votes).map(|m| m.id).collect();
        let remaining: BTreeSet<ServerId> = voters.iter().copied().filter(|voter| *voter != id).collect();
        let is_quorum = |responsive: &BTreeSet<ServerId>, of: &BTreeSet<ServerId>| {
            of.intersection(responsive).count() >= majority(of.len())
        };
        let responsive = self.responsive(|now| is_quorum(now, &voters) && is_quorum(now, &remaining)).await?;
        if !is_quorum(&responsive, &voters) {
            return Err(MembershipError::Status(Status::NoMajority));
        }
        if is_quorum(&responsive, &remaining) {
            return Ok(());
        }
        let is_unresponsive =
            |server: &ServerInfo| remaining.contains(&server.id) && !responsive.contains(&server.id);
        Err(MembershipError::from(ServerRejection::LosesQuorum {
            unresponsive: self.server_infos().into_iter().filter(is_unresponsive).collect(),
            remaining: u32::try_from(remaining.len()).unwrap_or(u32::MAX),
        }))
    }

    /// Transfers the leadership. Returns when this server knows that `to` leads.
    ///
    /// # Errors
    /// Nothing has changed if this server does not lead or has no quorum, or if `to` is not a voter, does not reply or
    /// lags. If `to` does not take over in time, some server still leads afterwards.
    pub async fn transfer_leadership(&self, to: ServerId) -> Result<(), MembershipError> {
        let voters: Vec<ServerInfo> = self.server_infos().into_iter().filter(|server| server.votes).collect();
        let Some(target) = voters.iter().find(|server| server.id == to) else {
            return Err(MembershipError::from(ServerRejection::Unknown));
        };
        if !matches!(*self.leadership.borrow(), Leadership::Leading { .. }) {
            return Err(MembershipError::Status(self.not_leading()));
        }
        let is_quorum = |responsive: &BTreeSet<ServerId>| {
            voters.iter().filter(|voter| responsive.contains(&voter.id)).count() >= majority(voters.len())
        };
        let responsive = self.responsive(|now| now.contains(&to) && is_quorum(now)).await?;
        if !is_quorum(&responsive) {
            return Err(MembershipError::Status(Status::NoMajority));
        }
        if !responsive.contains(&to) {
            let now = self.server_infos().into_iter().find(|server| server.id == to);
            return Err(MembershipError::from(ServerRejection::Down(now.unwrap_or(*target))));
        }
        self.catch_up(to).await?;
        self.lease.is_surrendered.store(true, Ordering::SeqCst);
        let asked = self.raft.trigger().transfer_leader(to).await;
        asked.map_err(|error| MembershipError::Failed(error.to_string()))?;
        let led = |metrics: &Metrics| metrics.current_leader == Some(to);
        let taken = self.raft.wait(Some(Duration::from_secs(5))).metrics(led, "another leader").await;
        taken.map(|_| ()).map_err(|_| MembershipError::Failed(format!("server {to:016x} did not take over")))
    }

    /// Returns when a follower has every entry that this server has now.
    async fn catch_up(&self, server: ServerId) -> Result<(), MembershipError> {
        let upto = self.raft.metrics().borrow_watched().last_log_index;
        let over =
            |metrics: &Metrics| metrics.state != ServerState::Leader || matched(metrics, server) >= upto;
        if self.raft.wait(Some(REPLY_WAIT)).metrics(over, "a follower catches up").await.is_ok() {
            return Ok(());
        }
        let info = self.server_infos().into_iter().find(|known| known.id == server);
        let server = info.ok_or(MembershipError::from(ServerRejection::Unknown))?;
        let entries = upto.unwrap_or(0).saturating_sub(server.last_log_index.unwrap_or(0));
        Err(MembershipError::from(ServerRejection::Lags { server, entries }))
    }

    fn not_leading(&self) -> Status {
        match *self.leadership.borrow() {
            // This server has just lost the leadership, or has only just gained it.
            Leadership::Leading { .. } => Status::NotLeader(None),
            Leadership::Following { leader } => Status::NotLeader(leader),
        }
    }

    /// The newest term that this server knows.
    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// The indexes of the last purged entry, the last entry and the last applied entry, for tests and diagnosis.
    pub fn progress(&self) -> (Option<u64>, Option<u64>, Option<u64>) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        (metrics.purged.map(|id| id.index), metrics.last_log_index, metrics.last_applied.map(|id| id.index))
    }

    /// Starts a snapshot now.
    ///
    /// # Errors
    /// Raft has stopped.
    pub async fn snapshot(&self) -> Result<(), MembershipError> {
        self.raft.trigger().snapshot().await.map_err(|error| MembershipError::Failed(error.to_string()))
    }

    /// Stops Raft. The proposals in flight fail with an unknown outcome.
    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the namespace's log did not stop cleanly");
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

/// The status that redirects a caller to the leader.
fn redirect(id: ServerId, to: &ForwardToLeader<Types>) -> Status {
    if to.leader_id == Some(id) {
        // This server leads, but no quorum has acknowledged it for a while.
        return Status::NoMajority;
    }
    Status::NotLeader(to.leader_node.as_ref().map(|server| server.endpoint))
}

/// Records the last acknowledgement by a quorum, if this server leads.
fn record_quorum(quorum_contact: &QuorumContact, metrics: &Metrics) {
    if metrics.state == ServerState::Leader
        && let Some(at) = &metrics.last_quorum_acked
    {
        quorum_contact.record(at.elapsed());
    }
}

/// Sends the heartbeats while this server leads, and logs when its disk hangs. [`Peers`] then sends nothing.
async fn send_heartbeats(raft: openraft::Raft<Types, LogApplier>, health: Arc<DiskHealth>, every: Duration) {
    let mut was_hung = false;
    loop {
        tokio::time::sleep(every).await;
        let is_hung = health.hung_for().is_some();
        match (std::mem::replace(&mut was_hung, is_hung), is_hung) {
            (false, true) => {
                tracing::error!("this server's disk hangs; it leaves the leadership to the others")
            }
            (true, false) => tracing::info!("this server's disk works again"),
            _ => {}
        }
        let leads = raft.metrics().borrow_watched().state == ServerState::Leader;
        if leads && raft.trigger().heartbeat().await.is_err() {
            // Raft has stopped, and `track_leadership` logs the reason.
            return;
        }
    }
}

/// Stops Raft when `leave` is notified.
async fn stop_on_notice(raft: openraft::Raft<Types, LogApplier>, leave: Arc<Notify>) {
    leave.notified().await;
    tracing::error!(
        "this server has stopped because it cannot read its state, and the other servers continue: remove it \
         (`brickyard namespace remove`), and add a new one with an empty directory"
    );
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "the namespace's log did not stop cleanly");
    }
}

/// Runs one read barrier for all reads that are waiting, and repeats.
async fn barriers(
    raft: openraft::Raft<Types, LogApplier>,
    id: ServerId,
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
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => Err(redirect(id, &to)),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(Status::NoMajority),
            Err(RaftError::Fatal(_)) => Err(Status::NotLeader(None)),
        };
        let is_new = passed.is_ok() && lease.passed.load(Ordering::SeqCst) != term;
        if is_new && metrics.borrow_watched().current_term == term {
            // Any transfer from an earlier term is over.
            lease.is_surrendered.store(false, Ordering::SeqCst);
            lease.passed.store(term, Ordering::SeqCst);
        }
        for caller in all.drain(..) {
            // The caller may have stopped waiting.
            let _ = caller.send(passed);
        }
    }
}

/// Publishes the leader, records when this server became it, and passes the voters to the pacer.
async fn track_leadership(
    raft: openraft::Raft<Types, LogApplier>,
    id: ServerId,
    publish: watch::Sender<Leadership>,
    (leading_since, quorum_contact): (Arc<Mutex<Instant>>, Arc<QuorumContact>),
    pacer: Arc<Mutex<Pacer>>,
) {
    let mut metrics = raft.metrics();
    let mut is_logged = false;
    let mut membership_id = None;
    loop {
        let now = {
            let metrics = metrics.borrow_watched();
            record_quorum(&quorum_contact, &metrics);
            let servers = &metrics.membership_config;
            if membership_id != *servers.log_id() {
                membership_id = *servers.log_id();
                pacer
                    .lock()
                    .set_voters(servers.membership().voter_ids().filter(|voter| *voter != id).collect());
            }
            let stopped = metrics.running_state.is_err();
            if let Err(error) = &metrics.running_state
                && !std::mem::replace(&mut is_logged, true)
                && !matches!(error, Fatal::Stopped)
            {
                tracing::error!(%error, "this server has stopped, and the other servers continue; restart it when its disk works again");
            }
            match metrics.current_leader {
                Some(leader) if leader == id && metrics.state == ServerState::Leader && !stopped => {
                    Leadership::Leading { term: metrics.current_term }
                }
                Some(leader) if leader != id && !stopped => {
                    let servers = metrics.membership_config.membership();
                    Leadership::Following { leader: servers.get_node(&leader).map(|server| server.endpoint) }
                }
                _ => Leadership::Following { leader: None },
            }
        };
        let is_new = *publish.borrow() != now;
        if is_new && matches!(now, Leadership::Leading { .. }) {
            *leading_since.lock() = Instant::now();
        }
        publish.send_if_modified(|known| std::mem::replace(known, now) != now);
        if metrics.changed().await.is_err() {
            publish.send_replace(Leadership::Following { leader: None });
            return;
        }
    }
}

impl Log for RaftLog {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Committed, Status>> {
        Box::pin(async move {
            match self.raft.client_write(command).await {
                Ok(written) => {
                    let reply = written.data;
                    let answer = reply.answer.ok_or(Status::Malformed)?;
                    Ok(Committed { index: reply.index, answer })
                }
                Err(error) => match self.write_error(error) {
                    MembershipError::Status(status) => Err(status),
                    MembershipError::Rejected(reason) => {
                        tracing::error!(?reason, "the log rejected a command");
                        Err(Status::Busy)
                    }
                    MembershipError::Failed(reason) => {
                        tracing::error!(reason, "the log rejected a command");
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

    fn servers(&self) -> Option<Vec<ServerInfo>> {
        let with_disk = |server: ServerInfo| {
            let disk = if server.id == self.id { self.health.own() } else { self.health.of_other(server.id) };
            ServerInfo { disk: disk.into(), ..server }
        };
        Some(self.server_infos().into_iter().map(with_disk).collect())
    }

    fn leave_to_others(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<ServerId> = metrics.membership_config.membership().voter_ids().collect();
        let is_responsive = |id: &ServerId| {
            let replied = metrics.heartbeat.as_ref().and_then(|replies| replies.get(id)).copied().flatten();
            *id != self.id && replied.is_some_and(|at| at.elapsed() < RESPONSIVE_WITHIN)
        };
        let is_led = metrics.running_state.is_err() || metrics.current_leader.is_some_and(|id| id != self.id);
        let can_continue =
            is_led || voters.iter().filter(|id| is_responsive(id)).count() >= majority(voters.len());
        if can_continue {
            self.leave.notify_one();
        }
        can_continue
    }
}

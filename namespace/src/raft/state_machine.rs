//! Applies the entries of the replicated log to the state machine, and builds and installs snapshots.
//!
//! 1. The id of the last applied entry and the membership are written in the same batch as the entry's effects. The
//!    state therefore always knows exactly which entries it contains (`killed_server_recovers_its_state`).
//! 2. Batches may stay in memory until a snapshot flushes them, and the log is compacted only up to a snapshot. The log
//!    therefore has every batch that a crash can lose.
//! 3. Only the founder applies the log from its first entry, because only it has the initial state. Every other server
//!    begins with a snapshot (`joining_server_applies_nothing_before_a_snapshot`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use futures_util::{Stream, StreamExt};
use openraft::storage::{
    EntryResponder, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::{EntryPayload, Snapshot as RaftSnapshot};
use parking_lot::Mutex;
use wire::id::ClusterId;
use wire::meta::Timestamp;

use super::disk_health::Activity;
use super::log_store::Store;
use super::snapshot::{Dir, SnapshotRoot};
use super::types::{LogId, Membership, Reply, SnapshotMeta, Types};
use crate::command::effects::Effects;
use crate::command::{Command, LogIndex};
use crate::config::BATCH_COMMANDS;
use crate::error::Error;
use crate::machine::Machine;
use crate::metrics::Metrics;
use crate::store::db::{Db, peek};
use crate::store::keys;
use crate::store::maps::decode_map;
use crate::store::records::encode;
use crate::tree::replicated::mkfs::MkfsOptions;
use crate::txn::load;

/// A snapshot as `openraft` passes it around.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<Types, Arc<Dir>>;
type Newest = Arc<Mutex<Option<(SnapshotMeta, Arc<Dir>)>>>;

fn other(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

/// One server's copy of the state, as `openraft` drives it.
pub struct LogApplier {
    machine: Machine<Db>,
    cluster: ClusterId,
    founder: bool,
    last: Option<LogId>,
    membership: Membership,
    snapshots: Arc<SnapshotRoot>,
    newest: Newest,
    metrics: Arc<Metrics>,
    activity: Arc<Activity>,
    observe: Box<dyn FnMut(Effects) + Send + Sync>,
}

/// The arguments of [`LogApplier::open`].
pub struct ApplierParts {
    /// The state machine.
    pub machine: Machine<Db>,
    /// The cluster that the state belongs to.
    pub cluster: ClusterId,
    /// Whether the log starts from this state.
    pub founder: bool,
    /// The directory in which snapshots are built.
    pub snapshots: Arc<SnapshotRoot>,
    /// The server's counters.
    pub metrics: Arc<Metrics>,
    /// Receives the effects of each batch before its callers get their replies.
    pub observe: Box<dyn FnMut(Effects) + Send + Sync>,
}

impl LogApplier {
    /// Reads the last applied entry and the membership from the state.
    ///
    /// # Errors
    /// The disk fails.
    pub fn open(from: ApplierParts) -> Result<Self, Error> {
        let position: Option<(Option<LogId>, Membership)> = load(&**from.machine.store(), keys::RAFT)?;
        let (last, membership) = position.unwrap_or_default();
        Ok(Self {
            machine: from.machine,
            cluster: from.cluster,
            founder: from.founder,
            last,
            membership,
            snapshots: from.snapshots,
            newest: Newest::default(),
            metrics: from.metrics,
            activity: Arc::default(),
            observe: from.observe,
        })
    }

    /// The same state machine, which records each command as a step of `activity`.
    #[must_use]
    pub fn with_activity(self, activity: Arc<Activity>) -> Self {
        Self { activity, ..self }
    }

    fn apply_batch(&mut self, entries: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let begun = Instant::now();
        if self.last.is_none() && !self.founder && !entries.is_empty() {
            return Err(other("this server has no state to apply the log to; it needs a snapshot"));
        }
        let mut commands: Vec<(LogIndex, Command)> = Vec::with_capacity(entries.len());
        let mut callers = Vec::with_capacity(entries.len());
        for (entry, caller) in entries {
            let index = LogIndex(entry.log_id.index);
            self.last = Some(entry.log_id);
            let mut is_command = false;
            match entry.payload {
                EntryPayload::Normal(command) => {
                    commands.push((index, command));
                    is_command = true;
                }
                EntryPayload::Membership(servers) => {
                    self.membership = Membership::new(Some(entry.log_id), servers);
                }
                EntryPayload::Blank => {}
            }
            callers.push((index, is_command, caller));
        }
        let position = encode(&(self.last, &self.membership)).map_err(other)?;
        let records = [(keys::RAFT.to_vec(), position)];
        let busy = self.activity.begin();
        let applied =
            self.machine.apply_with_records(&commands, &records, &|| busy.next_step()).map_err(other)?;
        drop(busy);
        self.metrics.batch(commands.len(), begun.elapsed());
        (self.observe)(applied.effects);
        let mut answers = applied.answers.into_iter();
        for (index, is_command, caller) in callers {
            let answer = if is_command { answers.next() } else { None };
            if let Some(caller) = caller {
                caller.send(Reply { index, answer });
            }
        }
        Ok(())
    }

    /// Applies all entries of `log` that the state lacks, and returns their number.
    ///
    /// # Errors
    /// The log begins after the state ends, or the disk fails.
    pub async fn catch_up(&mut self, mut log: Store) -> io::Result<u64> {
        let purged = log.get_log_state().await?.last_purged_log_id;
        if purged.map(|id| id.index) > self.last.map(|id| id.index) {
            return Err(other("the log begins after the state ends: they are from different times"));
        }
        let mut applied = 0;
        loop {
            let next = self.last.map_or(0, |last| last.index + 1);
            let entries = log.limited_get_log_entries(next, u64::MAX).await?;
            if entries.is_empty() {
                return Ok(applied);
            }
            applied += entries.len() as u64;
            self.apply_batch(entries.into_iter().map(|entry| (entry, None)).collect())?;
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.membership.clone() }
    }

    /// Builds a snapshot of the current state.
    fn checkpoint(&self) -> io::Result<(SnapshotMeta, Arc<Dir>)> {
        let dir = self.snapshots.dir();
        let _busy = self.activity.begin();
        self.machine.store().checkpoint(dir.path()).map_err(other)?;
        Ok((self.meta(), dir))
    }

    /// Checks that `dir` holds a state of this cluster that matches `meta`.
    fn check(&self, dir: &Path, meta: &SnapshotMeta) -> Result<(), Error> {
        let invalid = |detail: String| Error::NotNamespace { dir: dir.to_owned(), detail };
        let map = peek(dir, keys::MAP)?.ok_or_else(|| invalid("a snapshot without a map".to_owned()))?;
        let theirs = decode_map(keys::MAP, &map)?.cluster;
        if theirs != self.cluster {
            return Err(Error::OtherCluster { dir: dir.to_owned(), found: theirs, expected: self.cluster });
        }
        let position =
            peek(dir, keys::RAFT)?.ok_or_else(|| invalid("a snapshot without a log position".to_owned()))?;
        let (last, _): (Option<LogId>, Membership) = crate::store::records::decode(keys::RAFT, &position)?;
        if last != meta.last_log_id {
            return Err(invalid("the snapshot's log position differs from the announced one".to_owned()));
        }
        Ok(())
    }

    fn install(&mut self, meta: &SnapshotMeta, dir: &Path) -> Result<(), Error> {
        self.check(dir, meta)?;
        let db = self.machine.store().clone();
        db.replace(dir)?;
        // The snapshot has a state, so the parameters for a new filesystem are never used.
        self.machine = Machine::open(db, self.cluster, MkfsOptions::from(1), Timestamp::now())?;
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        (self.observe)(Effects { map: Some(self.machine.map()), ..Effects::default() });
        Ok(())
    }
}

/// Hands a finished snapshot to `openraft`.
pub struct Builder {
    made: Option<io::Result<(SnapshotMeta, Arc<Dir>)>>,
    newest: Newest,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Arc<Dir>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, snapshot) =
            self.made.take().unwrap_or_else(|| Err(other("the snapshot was already taken")))?;
        let newest = Some((meta.clone(), snapshot.clone()));
        *self.newest.lock() = newest;
        Ok(RaftSnapshot { meta, snapshot })
    }
}

impl RaftStateMachine<Types> for LogApplier {
    type SnapshotData = Arc<Dir>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        loop {
            let mut batch = Vec::new();
            while batch.len() < BATCH_COMMANDS
                && let Some(entry) = entries.next().await
            {
                batch.push(entry?);
            }
            let last = batch.len() < BATCH_COMMANDS;
            if !batch.is_empty() {
                self.apply_batch(batch)?;
            }
            if last {
                return Ok(());
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { made: Some(self.checkpoint()), newest: self.newest.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Arc<Dir>) -> io::Result<()> {
        self.install(meta, snapshot.path()).map_err(other)?;
        drop(snapshot);
        let made = self.checkpoint()?;
        *self.newest.lock() = Some(made);
        tracing::info!(last = %self.last.map_or(0, |id| id.index), "installed a snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let newest = self.newest.lock().clone();
        Ok(newest.map(|(meta, snapshot)| RaftSnapshot { meta, snapshot }))
    }
}

//! The state machine of the namespace. It turns commands into changes of the state and into replies.
//!
//! It is deterministic: it has no clock, no randomness and no I/O other than its store. Two machines that apply the same
//! log to the same store end up equal byte for byte.
//!
//! 1. A command is atomic (`random_operations_match_the_model`).
//! 2. A batch and its log index are written atomically, and an acknowledged command survives a crash
//!    (`random_operations_match_the_model`, which reopens the store between batches).
//! 3. A request is applied once, however often it arrives. The machine stores the reply until the session acknowledges
//!    it, and rejects the sequence number afterwards (`random_operations_match_the_model`, `acknowledged_request_is_not_executed_again`).
//! 4. Entries, listings, link counts and directory sizes always agree: [`crate::fsck::scan`] finds no problem after any
//!    history of the tests.
//! 5. An inode number is issued only once (`inode_numbers_are_never_reused`).
//! 6. A command has the same effect and the same reply in every release. A change to either depends on the cluster
//!    version, and the old behaviour stays for stored logs.
//!
//! Access control, waiting for bricks, and the files that sessions have open for reading are outside the machine.

pub mod adoption;
mod dispatch;
mod pools;
mod replies;

use std::collections::HashMap;
use std::sync::Arc;

use wire::id::{CallSeq, ClusterId, SessionId};
use wire::map::ClusterMap;
use wire::meta::{Journal, Timestamp};
use wire::status::Status;

use crate::bricks::replicated::{map_history, truncations};
use crate::coherence::replicated::delegations;
use crate::command::{Answer, Applied, Command, LogIndex, Op};
use crate::error::Error;
use crate::machine::dispatch::run;
use crate::machine::replies::ReplyWindow;
use crate::store::cached::Cached;
use crate::store::maps::{decode_map, encode_map};
use crate::store::records::{Classes, Counters, DelegationHolders, Trashes, decode, encode};
use crate::store::{Pair, Read, Write, keys};
use crate::tree::replicated::mkfs::{MkfsOptions, create};
use crate::tree::replicated::{classes, history, journal, misplaced, trash, usage, usage_recount};
use crate::txn::{Txn, TxnError, load};

/// The state machine, with the parts of the state that every command needs in memory.
pub struct Machine<S> {
    store: Arc<S>,
    applied: LogIndex,
    counters: Counters,
    journal: Journal,
    map: Arc<ClusterMap>,
    trashes: Arc<Trashes>,
    classes: Arc<Classes>,
    delegations: Arc<DelegationHolders>,
    windows: HashMap<SessionId, ReplyWindow>,
}

impl<S: Write> Machine<S> {
    /// Loads the state from the store. An empty store becomes a new filesystem.
    ///
    /// # Errors
    /// The store fails, has an invalid record, or holds another cluster's map.
    pub fn open(
        store: Arc<S>,
        cluster: ClusterId,
        birth: impl Into<MkfsOptions>,
        at: Timestamp,
    ) -> Result<Self, Error> {
        if store.get(keys::APPLIED)?.is_none() {
            create(&*store, cluster, birth.into(), at)?;
        }
        usage_recount::upgrade(&*store)?;
        let missing =
            |key: &[u8]| Error::Corrupt { key: key.escape_ascii().to_string(), detail: "missing".to_owned() };
        let applied = load(&*store, keys::APPLIED)?.ok_or_else(|| missing(keys::APPLIED))?;
        let counters = load(&*store, keys::COUNTERS)?.ok_or_else(|| missing(keys::COUNTERS))?;
        let journal = journal::read(&*store)?;
        let map = store.get(keys::MAP)?.ok_or_else(|| missing(keys::MAP))?;
        let map = decode_map(keys::MAP, &map)?;
        if map.cluster != cluster {
            return Err(Error::Corrupt {
                key: keys::MAP.escape_ascii().to_string(),
                detail: format!("the map belongs to cluster {}", map.cluster),
            });
        }
        let trashes = Arc::new(trash::read(&*store)?);
        let classes = Arc::new(classes::read(&*store)?);
        let delegations = Arc::new(delegations::read(&*store)?);
        let mut windows: HashMap<SessionId, ReplyWindow> = HashMap::new();
        for (key, value) in store.all(b"A")? {
            let session = keys::first(&key).map(SessionId).ok_or_else(|| missing(&key))?;
            windows.entry(session).or_default().below = decode(&key, &value)?;
        }
        for (key, value) in store.all(b"U")? {
            let (Some(session), Some(seq)) = (keys::first(&key), keys::second(&key)) else {
                return Err(missing(&key));
            };
            let answer = decode(&key, &value)?;
            windows.entry(SessionId(session)).or_default().answers.insert(CallSeq(seq), answer);
        }
        Ok(Self {
            store,
            applied,
            counters,
            journal,
            map: Arc::new(map),
            trashes,
            classes,
            delegations,
            windows,
        })
    }

    /// The log index of the last applied command.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The current map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map.clone()
    }

    /// The underlying store.
    pub fn store(&self) -> &Arc<S> {
        &self.store
    }

    /// Applies commands in order, as one batch that is durable when this returns.
    ///
    /// # Errors
    /// The store fails. The outcome of the batch is then unknown, and the machine must not be used again.
    pub fn apply(&mut self, entries: &[(LogIndex, Command)]) -> Result<Applied, Error> {
        self.apply_with_records(entries, &[], &|| {})
    }

    /// Like [`Machine::apply`], and writes the log's own `records` in the same batch. It calls `progress` after
    /// each command.
    ///
    /// # Errors
    /// See [`Machine::apply`].
    pub fn apply_with_records(
        &mut self,
        entries: &[(LogIndex, Command)],
        records: &[Pair],
        progress: &dyn Fn(),
    ) -> Result<Applied, Error> {
        let store = self.store.clone();
        let (map, settings) =
            (self.map.clone(), (self.trashes.clone(), self.classes.clone(), self.delegations.clone()));
        let base = Cached::new(&*store);
        let mut txn = Txn::new(&base, self.counters.clone(), self.journal, map, settings);
        let mut answers = Vec::with_capacity(entries.len());
        let applied_before = self.applied;
        for (index, command) in entries {
            self.applied = *index;
            answers.push(self.apply_one(&mut txn, command)?);
            progress();
        }
        let journal_before = std::mem::replace(&mut self.journal, txn.journal);
        self.counters = txn.counters.clone();
        self.map = txn.map.clone();
        self.classes = txn.classes.clone();
        let trashes_before = std::mem::replace(&mut self.trashes, txn.trashes.clone());
        let delegations_before = std::mem::replace(&mut self.delegations, txn.delegations.clone());
        let footprints = std::mem::take(&mut txn.footprints);
        let (mut changes, mut effects) = txn.into_changes();
        effects.time = entries.last().map(|(_, command)| command.at);
        effects.applied = Some((applied_before, self.applied));
        changes.insert(keys::COUNTERS.to_vec(), Some(encode(&self.counters)?));
        changes.insert(keys::APPLIED.to_vec(), Some(encode(&self.applied)?));
        if self.journal != journal_before {
            changes.insert(keys::JOURNAL.to_vec(), Some(encode(&self.journal)?));
        }
        if !Arc::ptr_eq(&self.trashes, &trashes_before) {
            changes.insert(keys::TRASHES.to_vec(), Some(encode(&*self.trashes)?));
        }
        if !Arc::ptr_eq(&self.delegations, &delegations_before) {
            effects.delegations = Some(self.delegations.clone());
        }
        if effects.map.is_some() {
            changes.insert(keys::MAP.to_vec(), Some(encode_map(&self.map)?));
        }
        changes.extend(records.iter().map(|(key, value)| (key.clone(), Some(value.clone()))));
        store.write_commands(&changes, &footprints)?;
        Ok(Applied { answers, effects })
    }

    /// Applies one command, unless it is a retry.
    fn apply_one(&mut self, txn: &mut Txn<'_>, command: &Command) -> Result<Answer, Error> {
        if let Some(caller) = command.caller {
            if txn.get(&keys::session(caller.session))?.is_none() {
                return Ok(Err(Status::SessionGone));
            }
            let window = self.windows.entry(caller.session).or_default();
            if caller.answered_below > window.below {
                window.below = caller.answered_below;
                let kept = window.answers.split_off(&caller.answered_below);
                for seq in std::mem::replace(&mut window.answers, kept).into_keys() {
                    txn.delete(keys::answer(caller.session, seq));
                }
                txn.set(keys::answered(caller.session), Some(encode(&window.below)?));
            }
            if let Some(answer) = window.answers.get(&caller.seq) {
                return Ok(answer.clone());
            }
            if caller.seq < window.below {
                // The network delayed a duplicate. Its caller already has the reply.
                return Ok(Err(Status::Malformed));
            }
            if !window.admits(caller.seq, &command.op, txn.map.version()) {
                return Ok(Err(Status::Busy));
            }
        }
        let savepoint = txn.begin(command.at);
        let before = txn.map.clone();
        let (session, delegations) = (command.caller.map(|caller| caller.session), txn.delegations.clone());
        let done = run(txn, command.caller, &command.op)
            .and_then(|outcome| {
                delegations::reject_conflicts(txn, &delegations, session, &command.op).map(|()| outcome)
            })
            .inspect(|_| crate::bricks::replicated::losses::follow(txn, &before))
            .and_then(|outcome| misplaced::follow(txn).map(|()| outcome))
            .and_then(|outcome| history::follow(txn).map(|()| outcome))
            .and_then(|outcome| truncations::pass_to_new_replicas(txn, &before).map(|()| outcome))
            .and_then(|outcome| usage::update(txn, &command.op).map(|()| outcome))
            .and_then(|outcome| usage::mark_if_full(txn, &command.op, outcome));
        let answer = match done {
            Ok(outcome) => {
                txn.commit(savepoint, session);
                if txn.map.epoch != before.epoch {
                    map_history::record(txn)?;
                }
                Ok(outcome)
            }
            Err(TxnError::Status(status)) => {
                txn.revert(savepoint);
                Err(status)
            }
            // An invalid record fails only these commands, and not the machine. `check` reports it.
            Err(TxnError::Store(Error::Corrupt { .. }))
                if matches!(command.op, Op::Snapshots(_) | Op::Layers(_) | Op::Repair(_)) =>
            {
                txn.revert(savepoint);
                Err(Status::Malformed)
            }
            Err(TxnError::Store(error)) => return Err(error),
        };
        // `Busy` means that nothing was applied and that a retry may succeed, so it is not stored.
        if let Some(caller) = command.caller
            && answer != Err(Status::Busy)
        {
            txn.set(keys::answer(caller.session, caller.seq), Some(encode(&answer)?));
            self.windows.entry(caller.session).or_default().answers.insert(caller.seq, answer.clone());
        }
        self.forget_ended(txn);
        Ok(answer)
    }

    /// Deletes the stored replies of sessions that have ended.
    fn forget_ended(&mut self, txn: &mut Txn<'_>) {
        for session in txn.effects.ended.clone() {
            let Some(window) = self.windows.remove(&session) else { continue };
            txn.delete(keys::answered(session));
            for seq in window.answers.into_keys() {
                txn.delete(keys::answer(session, seq));
            }
        }
    }
}

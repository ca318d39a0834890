//! The law of the namespace: commands in, changes of the state and answers out.
//!
//! Deterministic: no clock, no randomness, no I/O but the store it is given. Two machines that
//! apply the same log to the same store are equal byte for byte. Invariants:
//!
//! 1. A command is done wholly or not at all (`random_verbs_match_the_model`).
//! 2. A batch and its place in the log are written as one; what was answered survives a crash
//!    (`random_verbs_match_the_model`, which reopens between batches).
//! 3. A call is carried out once, however often it arrives: until the session says that it
//!    has the answer, the answer is kept, and after that the number is refused
//!    (`random_verbs_match_the_model`, `a_forgotten_call_is_refused`).
//! 4. Names, listings, link counts and sizes of directories agree at all times: after every
//!    history of the tests, [`crate::fsck::scan`] finds nothing.
//! 5. An inode number is given once (`inode_numbers_are_never_reused`).
//!
//! Not here: who may call, waiting for bricks, what sessions have open for reading.

pub mod adoption;
mod dispatch;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use wire::id::{CallSeq, ClusterId, SessionId};
use wire::map::ClusterMap;
use wire::meta::{Journal, Timestamp};
use wire::status::Status;

use crate::bricks::replicated::{map_history, truncations};
use crate::coherence::replicated::delegations;
use crate::command::{Answer, Applied, Command, LogIndex};
use crate::config::ANSWERS_A_SESSION;
use crate::error::Error;
use crate::machine::dispatch::run;
use crate::store::maps::{decode_map, encode_map};
use crate::store::records::{Counters, Estates, Trashes, decode, encode};
use crate::store::{Pair, Read, Write, keys};
use crate::tree::replicated::mkfs::{Birth, create};
use crate::tree::replicated::{journal, trash, usage, usage_recount};
use crate::txn::{Fail, Txn, load};

/// Answers kept for one session.
#[derive(Debug, Default)]
struct Window {
    below: CallSeq,
    answers: BTreeMap<CallSeq, Answer>,
}

/// The state machine, with the parts of the state that every command needs in memory.
pub struct Machine<S> {
    store: Arc<S>,
    applied: LogIndex,
    counters: Counters,
    journal: Journal,
    map: Arc<ClusterMap>,
    trashes: Arc<Trashes>,
    estates: Arc<Estates>,
    windows: HashMap<SessionId, Window>,
}

impl<S: Write> Machine<S> {
    /// Takes up the state where the store has it; an empty store becomes a new filesystem.
    ///
    /// # Errors
    /// If the store fails or holds what is not understood or another cluster's map.
    pub fn open(
        store: Arc<S>,
        cluster: ClusterId,
        birth: impl Into<Birth>,
        at: Timestamp,
    ) -> Result<Self, Error> {
        if store.get(keys::APPLIED)?.is_none() {
            create(&*store, cluster, birth.into(), at)?;
        }
        usage_recount::begin(&*store)?;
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
                detail: format!("the map is of cluster {}", map.cluster),
            });
        }
        let trashes = Arc::new(trash::read(&*store)?);
        let estates = Arc::new(delegations::read(&*store)?);
        let mut windows: HashMap<SessionId, Window> = HashMap::new();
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
        Ok(Self { store, applied, counters, journal, map: Arc::new(map), trashes, estates, windows })
    }

    /// Place in the log of the last command applied.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The map now.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map.clone()
    }

    /// The store beneath.
    pub fn store(&self) -> &Arc<S> {
        &self.store
    }

    /// Applies commands in order, as one batch that is durable when this returns.
    ///
    /// # Errors
    /// If the store fails. Nothing is known of the batch then, and the machine must not be
    /// used any more.
    pub fn apply(&mut self, entries: &[(LogIndex, Command)]) -> Result<Applied, Error> {
        self.apply_noting(entries, &[])
    }

    /// The same, and writes with it records of whoever orders the commands.
    ///
    /// # Errors
    /// See [`Machine::apply`].
    pub fn apply_noting(
        &mut self,
        entries: &[(LogIndex, Command)],
        notes: &[Pair],
    ) -> Result<Applied, Error> {
        let store = self.store.clone();
        let (map, settings) = (self.map.clone(), (self.trashes.clone(), self.estates.clone()));
        let mut txn = Txn::new(&*store, self.counters.clone(), self.journal, map, settings);
        let mut answers = Vec::with_capacity(entries.len());
        for (index, command) in entries {
            self.applied = *index;
            answers.push(self.one(&mut txn, command)?);
        }
        let journal_before = std::mem::replace(&mut self.journal, txn.journal);
        self.counters = txn.counters.clone();
        self.map = txn.map.clone();
        let trashes_before = std::mem::replace(&mut self.trashes, txn.trashes.clone());
        let estates_before = std::mem::replace(&mut self.estates, txn.estates.clone());
        let (mut changes, mut effects) = txn.into_changes();
        changes.insert(keys::COUNTERS.to_vec(), Some(encode(&self.counters)?));
        changes.insert(keys::APPLIED.to_vec(), Some(encode(&self.applied)?));
        if self.journal != journal_before {
            changes.insert(keys::JOURNAL.to_vec(), Some(encode(&self.journal)?));
        }
        if !Arc::ptr_eq(&self.trashes, &trashes_before) {
            changes.insert(keys::TRASHES.to_vec(), Some(encode(&*self.trashes)?));
        }
        if !Arc::ptr_eq(&self.estates, &estates_before) {
            effects.estates = Some(self.estates.clone());
        }
        if effects.map.is_some() {
            changes.insert(keys::MAP.to_vec(), Some(encode_map(&self.map)?));
        }
        changes.extend(notes.iter().map(|(key, value)| (key.clone(), Some(value.clone()))));
        store.write(&changes)?;
        Ok(Applied { answers, effects })
    }

    /// One command, once.
    fn one(&mut self, txn: &mut Txn<'_>, command: &Command) -> Result<Answer, Error> {
        if let Some(who) = command.who {
            if txn.get(&keys::session(who.session))?.is_none() {
                return Ok(Err(Status::SessionGone));
            }
            let window = self.windows.entry(who.session).or_default();
            if who.answered_below > window.below {
                window.below = who.answered_below;
                let kept = window.answers.split_off(&who.answered_below);
                for seq in std::mem::replace(&mut window.answers, kept).into_keys() {
                    txn.delete(keys::answer(who.session, seq));
                }
                txn.set(keys::answered(who.session), Some(encode(&window.below)?));
            }
            if let Some(answer) = window.answers.get(&who.seq) {
                return Ok(answer.clone());
            }
            if who.seq < window.below {
                // A duplicate that the net held back: its caller has the answer and is gone.
                return Ok(Err(Status::Malformed));
            }
            if window.answers.len() >= ANSWERS_A_SESSION {
                return Ok(Err(Status::Busy));
            }
        }
        let mark = txn.begin(command.at);
        let before = txn.map.clone();
        let (session, estates) = (command.who.map(|who| who.session), txn.estates.clone());
        let done = run(txn, command.who, &command.op)
            .and_then(|outcome| delegations::guard(txn, &estates, session, &command.op).map(|()| outcome))
            .and_then(|outcome| truncations::follow(txn, &before).map(|()| outcome))
            .and_then(|outcome| usage::follow(txn, &command.op).map(|()| outcome))
            .and_then(|outcome| usage::tell(txn, &command.op, outcome));
        let answer = match done {
            Ok(outcome) => {
                txn.keep(mark, session);
                if txn.map.epoch != before.epoch {
                    map_history::note(txn)?;
                }
                Ok(outcome)
            }
            Err(Fail::Status(status)) => {
                txn.revert(mark);
                Err(status)
            }
            Err(Fail::Store(error)) => return Err(error),
        };
        // "Busy" says that nothing was done and the same call may succeed later.
        if let Some(who) = command.who
            && answer != Err(Status::Busy)
        {
            txn.set(keys::answer(who.session, who.seq), Some(encode(&answer)?));
            self.windows.entry(who.session).or_default().answers.insert(who.seq, answer.clone());
        }
        self.forget_ended(txn);
        Ok(answer)
    }

    /// Answers of sessions that ended are of no use to anybody.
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

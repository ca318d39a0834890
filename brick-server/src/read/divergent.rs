//! The chunks whose replicas may differ: after a write with an unknown result, or a truncation that raced with a copy.
//! The head confirms no version of them. [`crate::resync::heal`] reconciles them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::chunk::ChunkKey;
use wire::id::{ChainId, ChunkVersion, SessionId};

use crate::cluster::maps::Maps;
use crate::config::DIVERGENT_CHUNKS;

/// A chunk waits this long for its reconciliation. By then a retry or the peer's own truncation has usually resolved
/// it.
const AFTER: Duration = Duration::from_millis(1000);

/// Why a chunk is divergent.
#[derive(Debug, Clone)]
pub struct Note {
    pub chain: ChainId,
    /// The version at which this brick truncated it.
    pub trimmed: Option<ChunkVersion>,
    /// The sessions whose writes may be on some replicas only.
    sessions: BTreeSet<SessionId>,
    since: Instant,
}

/// The table of divergent chunks.
pub struct Divergent {
    notes: Mutex<BTreeMap<ChunkKey, Note>>,
    maps: Arc<Maps>,
}

impl Divergent {
    pub fn new(maps: Arc<Maps>) -> Divergent {
        Divergent { notes: Mutex::default(), maps }
    }

    /// Records that an unacknowledged write of `session` may be on some replicas.
    pub fn add(&self, key: ChunkKey, chain: ChainId, session: SessionId) {
        let note = Note { chain, trimmed: None, sessions: BTreeSet::from([session]), since: Instant::now() };
        self.note(key, note);
    }

    /// Records that equal copies may have different versions.
    pub fn add_uneven(&self, key: ChunkKey, chain: ChainId) {
        let note = Note { chain, trimmed: None, sessions: BTreeSet::new(), since: Instant::now() };
        self.note(key, note);
    }

    /// Whether a chunk is divergent.
    pub fn has(&self, key: ChunkKey) -> bool {
        self.notes.lock().contains_key(&key)
    }

    /// Whether a write of one of these sessions may be on some replicas of a chunk.
    pub fn has_of(&self, key: ChunkKey, blocked: impl Fn(&SessionId) -> bool) -> bool {
        self.notes.lock().get(&key).is_some_and(|note| note.sessions.iter().any(blocked))
    }

    /// Whether a write of one of these sessions may be on some replicas of any chunk in a chain.
    pub fn has_in(&self, chain: ChainId, blocked: impl Fn(&SessionId) -> bool) -> bool {
        let notes = self.notes.lock();
        notes.values().any(|note| note.chain == chain && note.sessions.iter().any(&blocked))
    }

    /// Records a truncation that may have raced with a copy.
    pub fn add_trimmed(&self, key: ChunkKey, chain: ChainId, version: ChunkVersion) {
        self.note(
            key,
            Note { chain, trimmed: Some(version), sessions: BTreeSet::new(), since: Instant::now() },
        );
    }

    fn note(&self, key: ChunkKey, note: Note) {
        let mut notes = self.notes.lock();
        if notes.len() < DIVERGENT_CHUNKS {
            let mut note = note;
            if let Some(before) = notes.remove(&key) {
                note.sessions.extend(before.sessions);
                note.trimmed = note.trimmed.or(before.trimmed);
            }
            notes.insert(key, note);
            return;
        }
        // The table is full, so the whole chain peers again.
        notes.retain(|_, other| other.chain != note.chain);
        drop(notes);
        self.maps.set_unpeered(note.chain);
    }

    /// The chunks that are ready to be reconciled.
    pub fn due(&self) -> Vec<(ChunkKey, Note)> {
        let notes = self.notes.lock();
        notes.iter().filter(|(_, n)| n.since.elapsed() >= AFTER).map(|(k, n)| (*k, n.clone())).collect()
    }

    /// Removes a chunk that was reconciled after [`Divergent::due`] returned `note`.
    pub fn done(&self, key: ChunkKey, note: &Note) {
        let mut notes = self.notes.lock();
        // A chunk that was recorded again meanwhile stays.
        if notes.get(&key).is_some_and(|now| now.since == note.since) {
            notes.remove(&key);
        }
    }
}

//! The file of a stored log, and a state machine that hashes its replies and its state.
//!
//! ```text
//! file    entry*
//! entry   length u16 LE | command | reply hash 4 | state hash 4
//! reply   BLAKE3 of the encoded reply, with empty descriptions of repairs
//! state   the XOR, over all records, of BLAKE3 of: key length u32 LE | key | value
//! ```
//! Each hash is cut to its first four bytes. Commands and replies are encoded by [`wire::codec`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use namespace::Error;
use namespace::command::{Answer, Command, LogIndex, Outcome};
use namespace::machine::Machine;
use namespace::store::{Changes, Read, Visit, Write, keys};
use wire::codec;
use wire::meta::Timestamp;

use crate::harness::CLUSTER;
use crate::store::MemStore;

/// When the filesystem of each log was created.
pub const BIRTH: Timestamp = Timestamp { secs: 1_000_000, nanos: 0 };

/// A command, with the hashes of its reply and of the state after it.
pub struct Entry {
    pub command: Command,
    pub reply: u32,
    pub state: u32,
}

fn hash(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(*blake3::hash(bytes).as_bytes().first_chunk().unwrap())
}

pub fn hash_reply(answer: &Answer) -> u32 {
    let mut answer = answer.clone();
    if let Ok(Outcome::Repaired(actions)) = &mut answer {
        // This text is for the administrator, and nothing stores it.
        actions.iter_mut().for_each(|action| action.description.clear());
    }
    hash(&codec::encode(&answer).unwrap())
}

pub fn encode(entries: &[Entry]) -> Vec<u8> {
    let mut file = Vec::new();
    for Entry { command, reply, state } in entries {
        let command = codec::encode(command).unwrap();
        file.extend(u16::try_from(command.len()).unwrap().to_le_bytes());
        file.extend(command);
        file.extend([reply.to_le_bytes(), state.to_le_bytes()].concat());
    }
    file
}

pub fn decode(mut file: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some((length, rest)) = file.split_first_chunk() {
        let (command, rest) = rest.split_at(u16::from_le_bytes(*length).into());
        let (reply, rest) = rest.split_first_chunk().unwrap();
        let (state, rest) = rest.split_first_chunk().unwrap();
        let command = codec::decode(command).unwrap();
        entries.push(Entry { command, reply: u32::from_le_bytes(*reply), state: u32::from_le_bytes(*state) });
        file = rest;
    }
    entries
}

/// A store that keeps the hash of its records up to date.
#[derive(Default)]
pub struct HashedStore {
    records: MemStore,
    hash: AtomicU32,
    /// Counts the changed records, except the log index and the replies for retries.
    changes: AtomicU64,
}

impl Read for HashedStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.records.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        self.records.scan(from, to, visit)
    }
}

impl Write for HashedStore {
    fn write(&self, changes: &Changes) -> Result<(), Error> {
        for (key, after) in changes {
            let before = self.get(key)?;
            for value in before.iter().chain(after) {
                let record = [&(key.len() as u32).to_le_bytes()[..], key, value].concat();
                self.hash.fetch_xor(hash(&record), Ordering::Relaxed);
            }
            let is_bookkeeping = key == keys::APPLIED || matches!(key[0], b'A' | b'U');
            self.changes.fetch_add(u64::from(before != *after && !is_bookkeeping), Ordering::Relaxed);
        }
        self.records.write(changes)
    }
}

/// A state machine that begins with an empty filesystem of the oldest cluster version.
pub struct Replay {
    pub machine: Machine<HashedStore>,
}

impl Replay {
    pub fn new() -> Self {
        Self::over(Arc::default())
    }

    fn over(store: Arc<HashedStore>) -> Self {
        Self { machine: Machine::open(store, CLUSTER, 2, BIRTH).unwrap() }
    }

    pub fn reopen(&mut self) {
        *self = Self::over(self.machine.store().clone());
    }

    /// Applies commands as one batch.
    pub fn apply<'a>(&mut self, commands: impl IntoIterator<Item = &'a Command>) -> Vec<Answer> {
        let indexes = (self.machine.applied().0 + 1..).map(LogIndex);
        let batch: Vec<_> = indexes.zip(commands.into_iter().cloned()).collect();
        self.machine.apply(&batch).unwrap_or_else(|error| panic!("{batch:?}: {error}")).answers
    }

    pub fn state_hash(&self) -> u32 {
        self.machine.store().hash.load(Ordering::Relaxed)
    }

    /// Grows with each command that changes more than the log index and the replies for retries.
    pub fn changes(&self) -> u64 {
        self.machine.store().changes.load(Ordering::Relaxed)
    }
}

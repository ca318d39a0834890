//! An index in memory for tests. It can be told to reject batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use wire::chunk::ChunkKey;
use wire::id::ChainId;

use super::record::{Group, Header, RecordError};
use super::{Index, IndexChange, IndexError};

#[derive(Debug, Default, Clone)]
struct Records {
    headers: BTreeMap<ChunkKey, Vec<u8>>,
    groups: BTreeMap<(ChunkKey, u32), Vec<u8>>,
    applied: u64,
    batches: u64,
}

#[derive(Debug, Default)]
struct Memory {
    now: Records,
    rejection: Option<Rejection>,
}

#[derive(Debug)]
struct Rejection {
    /// The number of batches to accept first.
    after: u32,
    error: IndexError,
    /// Whether the first rejected batch is applied despite its error.
    is_applied: bool,
}

/// An index in memory. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct MemIndex {
    memory: Arc<Mutex<Memory>>,
}

impl Records {
    fn apply(&mut self, change: IndexChange) {
        match change {
            IndexChange::Wipe(key) => self.groups.retain(|(k, _), _| *k != key),
            IndexChange::Header(key, Some(header)) => {
                self.headers.insert(key, header.encode());
            }
            IndexChange::Header(key, None) => {
                self.headers.remove(&key);
            }
            IndexChange::Group(key, number, group) if group.is_empty() => {
                self.groups.remove(&(key, number));
            }
            IndexChange::Group(key, number, group) => {
                self.groups.insert((key, number), group.encode());
            }
        }
    }
}

impl MemIndex {
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }

    /// Accepts `after` more batches and rejects the rest. With `is_applied`, it still applies the first rejected one.
    pub fn reject_after(&self, after: u32, error: IndexError, is_applied: bool) {
        self.memory().rejection = Some(Rejection { after, error, is_applied });
    }

    /// Accepts all batches again.
    pub fn accept_all(&self) {
        self.memory().rejection = None;
    }

    /// A new index with the state that survives a crash.
    pub fn crash(&self) -> MemIndex {
        MemIndex { memory: Arc::new(Mutex::new(Memory { now: self.memory().now.clone(), rejection: None })) }
    }
}

fn readable<T>(parsed: Result<T, RecordError>) -> Result<T, IndexError> {
    parsed.map_err(|e| IndexError::Failed(e.to_string()))
}

impl Index for MemIndex {
    fn cached(&self, key: ChunkKey, group: Option<u32>) -> Option<IndexChange> {
        Some(match group {
            None => IndexChange::Header(key, self.header(key).ok()?),
            Some(number) => {
                IndexChange::Group(key, number, self.group(key, number).ok()?.unwrap_or_default())
            }
        })
    }

    fn header(&self, key: ChunkKey) -> Result<Option<Header>, IndexError> {
        self.memory().now.headers.get(&key).map(|b| readable(Header::decode(b))).transpose()
    }

    fn group(&self, key: ChunkKey, group: u32) -> Result<Option<Group>, IndexError> {
        self.memory().now.groups.get(&(key, group)).map(|b| readable(Group::decode(b))).transpose()
    }

    fn groups(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, IndexError> {
        let memory = self.memory();
        let range = memory.now.groups.range((key, 0)..=(key, u32::MAX));
        range.map(|((_, n), b)| Ok((*n, readable(Group::decode(b))?))).collect()
    }

    fn headers(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<(ChunkKey, Header)>, IndexError> {
        use std::ops::Bound::{Excluded, Unbounded};
        let memory = self.memory();
        let range = memory.now.headers.range((after.map_or(Unbounded, Excluded), Unbounded));
        let headers = range.map(|(k, b)| Ok((*k, readable(Header::decode(b))?)));
        headers
            .filter(|found| !matches!(found, Ok((_, header)) if !Header::is_of(header, chain)))
            .take(max)
            .collect()
    }

    fn each_group(&self, see: &mut dyn FnMut(ChunkKey, u32, &Group)) -> Result<(), IndexError> {
        for ((key, number), bytes) in &self.memory().now.groups {
            see(*key, *number, &readable(Group::decode(bytes))?);
        }
        Ok(())
    }

    fn write(&self, changes: &[IndexChange], applied: u64) -> Result<(), IndexError> {
        let mut memory = self.memory();
        let mut answer = Ok(());
        match &mut memory.rejection {
            None => {}
            Some(Rejection { after: after @ 1.., .. }) => *after -= 1,
            Some(Rejection { error, is_applied, .. }) => {
                answer = Err(error.clone());
                if !std::mem::take(is_applied) {
                    return answer;
                }
            }
        }
        changes.iter().for_each(|change| memory.now.apply(change.clone()));
        memory.now.applied = applied;
        memory.now.batches += 1;
        answer
    }

    fn applied(&self) -> Result<u64, IndexError> {
        Ok(self.memory().now.applied)
    }

    fn progress(&self) -> Result<u64, IndexError> {
        Ok(self.memory().now.batches)
    }

    fn written_bytes(&self) -> u64 {
        0
    }
}

//! One server's Raft log. Entries, votes and markers are records of one [`Journal`], and the newest entries are cached.
//!
//! 1. Entries, votes and truncations form one stream of records, which become durable in order.
//! 2. A vote is durable before it is granted, and an entry before it is acknowledged
//!    (`acknowledged_log_survives_reopening`).
//! 3. A segment is deleted only after the purge of its entries is durable. Each segment begins with the vote and the
//!    markers, so it needs no earlier segment (`log_opens_without_its_purged_files`).
//! 4. A log with a gap between its entries is rejected (`log_with_a_gap_is_rejected`).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::Instant;
use wire::codec;

use super::election::ElectionPause;
use super::journal::{Journal, LostEnd, Owner, RecordLocation};
use super::types::{Entry, LogId, Types, Vote};
use crate::disk::Disk;
use crate::error::JournalError;
use crate::store::hold::DirGuard;
use crate::store::identity::DirFormat;

/// The size of the entry cache, in bytes of records. Older entries are read from the disk.
const CACHE_BYTES: usize = 32 << 20;
/// The most bytes of entries in one message to another server. A single entry may exceed it.
const SEND_BYTES: usize = 1 << 20;

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const TRUNCATED: u8 = 3;
const COMMITTED: u8 = 4;
const PURGED: u8 = 5;

struct Slot {
    location: RecordLocation,
    id: LogId,
    /// The total size of the earlier entries, counted from any point before the first.
    bytes_before: u64,
    entry: Option<Arc<Entry>>,
}

#[derive(Default)]
struct State {
    slots: BTreeMap<u64, Slot>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The size of the cached entries.
    cached_bytes: usize,
    /// The index of the first cached entry.
    cached_from: u64,
}

/// The log. Its clones share one state.
#[derive(Clone)]
pub struct Store {
    journal: Arc<Journal>,
    state: Arc<Mutex<State>>,
    /// The index up to which entries are durable, and can therefore be read from the disk. It is outside `state`
    /// because the writer thread must not wait for that lock: its holder may be waiting for the writer.
    durable: Arc<AtomicU64>,
    /// The format of the namespace directory, which rises before an entry of a later version is stored.
    format: Option<Arc<DirFormat>>,
    election_pause: Arc<ElectionPause>,
}

fn other(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

fn pack<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    codec::encode(value).map_err(other)
}

fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    codec::decode(bytes).map_err(|error| format!("a record cannot be read: {error}"))
}

impl State {
    fn replay(&mut self, location: RecordLocation, kind: u8, body: &[u8]) -> Result<(), String> {
        match kind {
            ENTRY => {
                let entry: Entry = unpack(body)?;
                let id = entry.log_id;
                // A segment's purge marker may be older than the entries that were deleted with the previous segment.
                // The first entry can therefore be checked only at the end of the log.
                let follows = self.slots.last_key_value().map(|(last, _)| last + 1);
                if self.purged.is_some_and(|purged| id.index <= purged.index) {
                    return Ok(());
                }
                if follows.is_some_and(|follows| id.index != follows) {
                    return Err(format!("entry {} is out of sequence", id.index));
                }
                self.push(location, id, None);
            }
            VOTE => self.vote = unpack(body)?,
            TRUNCATED => self.truncate(unpack(body)?),
            COMMITTED => self.committed = unpack(body)?,
            PURGED => self.purge(unpack(body)?),
            kind => return Err(format!("record kind {kind} is unknown")),
        }
        Ok(())
    }

    fn push(&mut self, location: RecordLocation, id: LogId, entry: Option<Arc<Entry>>) {
        let bytes_before = self.end_bytes();
        self.slots.insert(id.index, Slot { location, id, bytes_before, entry });
    }

    fn end_bytes(&self) -> u64 {
        self.slots.last_key_value().map_or(0, |(_, last)| last.bytes_before + u64::from(last.location.length))
    }

    /// The size of the entries from `index` on.
    fn bytes_from(&self, index: u64) -> u64 {
        self.slots.range(index..).next().map_or(0, |(_, first)| self.end_bytes() - first.bytes_before)
    }

    fn truncate(&mut self, after: Option<u64>) {
        let removed = self.slots.split_off(&after.map_or(0, |last| last + 1));
        self.forget(removed.values());
    }

    fn purge(&mut self, upto: Option<LogId>) {
        let Some(upto) = upto else { return };
        let kept = self.slots.split_off(&(upto.index + 1));
        let removed = std::mem::replace(&mut self.slots, kept);
        self.forget(removed.values());
        if self.purged.is_none_or(|purged| purged.index < upto.index) {
            self.purged = Some(upto);
        }
    }

    fn forget<'a>(&mut self, removed: impl Iterator<Item = &'a Slot>) {
        let cached = removed.filter(|slot| slot.entry.is_some()).map(|slot| slot.location.length as usize);
        self.cached_bytes = self.cached_bytes.saturating_sub(cached.sum());
    }

    /// Evicts durable entries until the cache fits its limit.
    fn evict_cached(&mut self, durable: u64) {
        while self.cached_bytes > CACHE_BYTES && self.cached_from <= durable {
            let first = self.slots.range_mut(self.cached_from..=durable).next();
            let Some((index, slot)) = first else { return };
            let next = index + 1;
            if slot.entry.take().is_some() {
                self.cached_bytes = self.cached_bytes.saturating_sub(slot.location.length as usize);
            }
            self.cached_from = next;
        }
    }
}

impl Store {
    /// Opens or creates the log in `dir`.
    ///
    /// # Errors
    /// The log has another owner or is damaged, or the disk fails.
    pub fn open(
        dir: &Path,
        owner: Owner,
        disk: Arc<dyn Disk>,
        guard: DirGuard,
    ) -> Result<Self, JournalError> {
        Self::open_as(dir, owner, disk, guard, LostEnd::Rejected)
    }

    /// Opens the log even if it has lost its end.
    ///
    /// # Errors
    /// See [`Store::open`].
    pub fn open_accepting_loss(
        dir: &Path,
        owner: Owner,
        disk: Arc<dyn Disk>,
        guard: DirGuard,
    ) -> Result<Self, JournalError> {
        Self::open_as(dir, owner, disk, guard, LostEnd::Accepted)
    }

    fn open_as(
        dir: &Path,
        owner: Owner,
        disk: Arc<dyn Disk>,
        guard: DirGuard,
        lost_end: LostEnd,
    ) -> Result<Self, JournalError> {
        let mut state = State::default();
        let journal = Journal::open(dir, owner, disk, guard, lost_end, |location, kind, body| {
            state.replay(location, kind, body)
        })?;
        // The recovered entries came from the disk, so they need no cache.
        let durable = state.slots.last_key_value().map_or(0, |(last, _)| *last);
        state.cached_from = durable + 1;
        if let (Some((first, _)), Some(purged)) = (state.slots.first_key_value(), state.purged)
            && *first != purged.index + 1
        {
            return Err(JournalError::Rejected {
                path: dir.to_owned(),
                detail: format!("entries {} to {} of the log are missing", purged.index + 1, first - 1),
            });
        }
        if let (Some((first, _)), None) = (state.slots.first_key_value(), state.purged)
            && *first != 0
        {
            return Err(JournalError::Rejected {
                path: dir.to_owned(),
                detail: format!("the log begins with entry {first}"),
            });
        }
        Ok(Self {
            journal: Arc::new(journal),
            state: Arc::new(Mutex::new(state)),
            durable: Arc::new(AtomicU64::new(durable)),
            format: None,
            election_pause: Arc::default(),
        })
    }

    /// The same log, which raises the format of its namespace directory when an entry needs that.
    #[must_use]
    pub fn with_format(self, format: Arc<DirFormat>) -> Self {
        Self { format: Some(format), ..self }
    }

    /// The pause that begins whenever this log has stored a vote.
    pub(super) fn election_pause(&self) -> Arc<ElectionPause> {
        self.election_pause.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Begins a new segment if the current one is full, and writes the vote and the markers at its start.
    fn rotate_if_full(&self, state: &State) -> io::Result<()> {
        if self.journal.is_full() {
            self.journal.rotate()?;
            self.journal.push(PURGED, &pack(&state.purged)?)?;
            self.journal.push(VOTE, &pack(&state.vote)?)?;
            self.journal.push(COMMITTED, &pack(&state.committed)?)?;
        }
        Ok(())
    }

    async fn synced(&self) -> io::Result<()> {
        let (done, synced) = oneshot::channel();
        // The receiver is dropped only if the server was stopped.
        self.journal.sync(Box::new(move |result| drop(done.send(result))));
        synced.await.unwrap_or_else(|_| Err(other("the log is closed")))
    }

    /// Whether the log was never written to. A server that has applied entries has at least a vote.
    pub fn is_new(&self) -> bool {
        let state = self.state();
        state.vote.is_none() && state.slots.is_empty() && state.purged.is_none()
    }

    /// If the entries exceed `max_bytes`, returns the index up to which they must be purged to leave half of that.
    pub fn excess(&self, max_bytes: u64) -> Option<u64> {
        let state = self.state();
        if state.bytes_from(0) <= max_bytes {
            return None;
        }
        let mut low = *state.slots.first_key_value()?.0;
        let mut high = *state.slots.last_key_value()?.0;
        while low < high {
            let middle = low + (high - low) / 2;
            if state.bytes_from(middle + 1) > max_bytes / 2 {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Some(low)
    }

    /// The size of the entries after an index, or of all.
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.state().bytes_from(index.map_or(0, |index| index + 1))
    }

    /// Whether the log has a vote, which is durable or about to be.
    pub fn has_voted(&self) -> bool {
        self.state().vote.is_some()
    }

    fn entries(&self, range: impl RangeBounds<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut from_disk = Vec::new();
        let mut entries: Vec<Option<Entry>> = Vec::new();
        {
            let state = self.state();
            let mut bytes = 0;
            if !is_empty(&range) {
                for slot in state.slots.range(range).map(|(_, slot)| slot) {
                    bytes += slot.location.length as usize;
                    if bytes > max_bytes && !entries.is_empty() {
                        break;
                    }
                    match &slot.entry {
                        Some(entry) => entries.push(Some(entry.as_ref().clone())),
                        None => {
                            from_disk.push((entries.len(), slot.location));
                            entries.push(None);
                        }
                    }
                }
            }
        }
        for (at, location) in from_disk {
            let entry: Entry = unpack(&self.journal.read(location)?).map_err(other)?;
            entries[at] = Some(entry);
        }
        Ok(entries.into_iter().flatten().collect())
    }
}

fn is_empty(range: &impl RangeBounds<u64>) -> bool {
    // `BTreeMap::range` does not take a range whose end is before its start.
    match (range.start_bound(), range.end_bound()) {
        (Bound::Included(from), Bound::Excluded(to)) => from >= to,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Excluded(from), Bound::Excluded(to) | Bound::Included(to)) => from >= to,
        _ => false,
    }
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.entries(range, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start..end, SEND_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.state().vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.state();
        let last = state.slots.last_key_value().map(|(_, slot)| slot.id).or(state.purged);
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let begun = Instant::now();
        {
            let mut state = self.state();
            self.rotate_if_full(&state)?;
            self.journal.push(VOTE, &pack(&Some(*vote))?)?;
            state.vote = Some(*vote);
        }
        self.synced().await?;
        self.election_pause.record_vote(begun.elapsed());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.state();
        self.rotate_if_full(&state)?;
        // No sync is needed: if this marker is lost, the server learns the commit index from the leader.
        self.journal.push(COMMITTED, &pack(&committed)?)?;
        state.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let state = self.state();
        // The marker may have become durable before its entry.
        let last = state.slots.last_key_value().map(|(_, slot)| slot.id).or(state.purged);
        Ok(state.committed.min(last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let last = {
            let mut state = self.state();
            for entry in entries {
                self.rotate_if_full(&state)?;
                let (id, body) = (entry.log_id, pack(&entry)?);
                if let Some(format) = &self.format {
                    format.admit(codec::split(&body).0).map_err(other)?;
                }
                let location = self.journal.push(ENTRY, &body)?;
                state.cached_bytes += location.length as usize;
                state.push(location, id, Some(Arc::new(entry)));
            }
            state.evict_cached(self.durable.load(Ordering::Acquire));
            state.slots.last_key_value().map_or(0, |(last, _)| *last)
        };
        let durable = self.durable.clone();
        self.journal.sync(Box::new(move |result| {
            if result.is_ok() {
                durable.store(last, Ordering::Release);
            }
            callback.io_completed(result);
        }));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        {
            let mut state = self.state();
            self.rotate_if_full(&state)?;
            let after = last.map(|id| id.index);
            self.journal.push(TRUNCATED, &pack(&after)?)?;
            state.truncate(after);
            state.cached_from = state.cached_from.min(after.map_or(0, |last| last + 1));
            self.durable.fetch_min(after.unwrap_or(0), Ordering::AcqRel);
        }
        self.synced().await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let oldest = {
            let mut state = self.state();
            self.rotate_if_full(&state)?;
            self.journal.push(PURGED, &pack(&Some(upto))?)?;
            state.purge(Some(upto));
            state.slots.first_key_value().map_or(self.journal.segment(), |(_, slot)| slot.location.segment)
        };
        self.synced().await?;
        self.journal.delete_before(oldest)
    }
}

//! The transaction that collects the changes of one batch on top of the state. Each command in it is atomic.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use wire::id::{Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::{FileKind, Journal, Name, Timestamp};
use wire::status::{FsError, Status};

use crate::command::effects::Effects;
use crate::error::Error;
use crate::store::overlay::Overlay;
pub use crate::store::records::load;
use crate::store::records::{Classes, Counters, DelegationHolders, Entry, Inode, Trashes, decode, encode};
use crate::store::{Changes, Footprint, Read, Visit, keys};

/// Why a command failed.
#[derive(Debug)]
pub enum TxnError {
    /// A rule rejected the command. The status is its result.
    Status(Status),
    /// The state could not be read. No further command can be applied.
    Store(Error),
}

impl From<FsError> for TxnError {
    fn from(error: FsError) -> Self {
        TxnError::Status(Status::Fs(error))
    }
}

impl From<Status> for TxnError {
    fn from(status: Status) -> Self {
        TxnError::Status(status)
    }
}

impl From<Error> for TxnError {
    fn from(error: Error) -> Self {
        TxnError::Store(error)
    }
}

/// The result of one step of a command.
pub type TxnResult<T> = Result<T, TxnError>;

/// The earlier change of a key in the batch: `None` if there was none, otherwise a deletion or a value.
type PriorChange = Option<Option<Vec<u8>>>;

/// The encoded records of an inode before a command.
pub struct PriorRecords {
    /// The inode.
    pub inode: Option<Vec<u8>>,
    /// The back link of its newest name.
    pub back_link: Option<Vec<u8>>,
}

/// The uncommitted changes of a batch, on top of `base`.
pub struct Txn<'a> {
    base: &'a dyn Read,
    changes: Changes,
    /// The undo log of the current command: each key that it wrote, with the key's earlier entry in `changes`.
    undo: Vec<(Vec<u8>, PriorChange)>,
    /// The directories that the current command has read.
    read_dirs: RefCell<Vec<Ino>>,
    /// The inodes that the current command creates. `base` has no record of them, so it is not read for any.
    new_inodes: BTreeSet<Ino>,
    /// The committed commands that have changed an inode.
    pub footprints: Vec<Footprint>,
    /// The time of the current command.
    pub at: Timestamp,
    /// The next ids, and the object counts.
    pub counters: Counters,
    /// The bounds and limits of the change journal.
    pub journal: Journal,
    /// The cluster map, with the changes of this batch.
    pub map: Arc<ClusterMap>,
    /// The trash rules.
    pub trashes: Arc<Trashes>,
    /// The storage classes and their directories.
    pub classes: Arc<Classes>,
    /// The directory delegations.
    pub delegations: Arc<DelegationHolders>,
    /// The delegations to recall. A rejected command adds to it too.
    pub needed_delegations: Vec<Ino>,
    /// A reserved number that the next inode gets, in place of the counter's.
    pub reserved_ino: Option<Ino>,
    /// Whether the current command has changed the map.
    map_changed: bool,
    /// The effects on the leader state.
    pub effects: Effects,
}

/// The in-memory state before a command, for [`Txn::revert`].
pub struct Savepoint {
    counters: Counters,
    journal: Journal,
    map: Arc<ClusterMap>,
    trashes: Arc<Trashes>,
    classes: Arc<Classes>,
    delegations: Arc<DelegationHolders>,
    effects: Effects,
}

impl<'a> Txn<'a> {
    /// An empty batch.
    pub fn new(
        base: &'a dyn Read,
        counters: Counters,
        journal: Journal,
        map: Arc<ClusterMap>,
        (trashes, classes, estates): (Arc<Trashes>, Arc<Classes>, Arc<DelegationHolders>),
    ) -> Self {
        Self {
            base,
            changes: Changes::new(),
            undo: Vec::new(),
            read_dirs: RefCell::default(),
            new_inodes: BTreeSet::new(),
            footprints: Vec::new(),
            at: Timestamp::default(),
            counters,
            journal,
            map,
            trashes,
            classes,
            delegations: estates,
            needed_delegations: Vec::new(),
            reserved_ino: None,
            map_changed: false,
            effects: Effects::default(),
        }
    }

    /// Begins a command.
    pub fn begin(&mut self, at: Timestamp) -> Savepoint {
        self.at = at;
        self.undo.clear();
        self.read_dirs.get_mut().clear();
        self.new_inodes.clear();
        self.map_changed = false;
        Savepoint {
            counters: self.counters.clone(),
            journal: self.journal,
            map: self.map.clone(),
            trashes: self.trashes.clone(),
            classes: self.classes.clone(),
            delegations: self.delegations.clone(),
            effects: std::mem::take(&mut self.effects),
        }
    }

    /// Runs one step of a command. If a rule rejects the step, only the step is undone and the command continues.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn step<T>(&mut self, work: impl FnOnce(&mut Self) -> TxnResult<T>) -> TxnResult<Result<T, Status>> {
        let done = self.undo.len();
        let (counters, journal, trashes) = (self.counters.clone(), self.journal, self.trashes.clone());
        let map = self.map.clone();
        let map_changed = self.map_changed;
        let classes = self.classes.clone();
        let result = work(self);
        self.reserved_ino = None;
        match result {
            Ok(result) => Ok(Ok(result)),
            Err(TxnError::Status(status)) => {
                self.undo_step(done)?;
                // The effects are only hints, so they need not be undone.
                (self.counters, self.journal, self.trashes) = (counters, journal, trashes);
                self.map = map;
                self.map_changed = map_changed;
                self.classes = classes;
                Ok(Err(status))
            }
            Err(fail) => Err(fail),
        }
    }

    /// Undoes the writes of a step from position `first` of the undo log on, and its changes of the delegations. A
    /// savepoint would copy all delegations for each directory that a flush removes.
    fn undo_step(&mut self, first: usize) -> TxnResult<()> {
        let written = self.undo[first..].iter().filter(|(key, _)| key.starts_with(keys::DELEGATIONS));
        let dirs: Vec<Ino> = written.filter_map(|(key, _)| keys::first(key).map(Ino)).collect();
        self.undo_from(first);
        for dir in dirs {
            match self.load(&keys::delegation(dir))? {
                Some(holder) => Arc::make_mut(&mut self.delegations).insert(dir, holder),
                None => Arc::make_mut(&mut self.delegations).remove(&dir),
            };
        }
        Ok(())
    }

    /// Commits the current command to the batch. `session` is the session that sent it.
    pub fn commit(&mut self, savepoint: Savepoint, session: Option<SessionId>) {
        let (mut written, mut read) = (self.changed().collect::<Vec<_>>(), self.read_dirs.take());
        if !written.is_empty() {
            for inodes in [&mut written, &mut read] {
                inodes.sort_unstable();
                inodes.dedup();
            }
            self.footprints.push(Footprint { author: session, written, read });
        }
        self.undo.clear();
        let new = std::mem::replace(&mut self.effects, savepoint.effects);
        self.effects.truncations.extend(new.truncations);
        self.effects.truncation_progress |= new.truncation_progress;
        self.effects.orphans |= new.orphans;
        self.effects.released |= new.released;
        if self.map_changed {
            self.effects.map = Some(self.map.clone());
        }
        self.effects.begun.extend(new.begun);
        self.effects.ended.extend(new.ended);
        self.effects.unlocked.extend(new.unlocked);
        self.effects.recalled.extend(new.recalled);
        self.effects.changed.extend(new.changed);
        self.effects.moves.extend(new.moves);
        self.effects.removed.extend(new.removed);
        self.effects.lost_chains.extend(new.lost_chains);
    }

    /// Undoes the current command.
    pub fn revert(&mut self, savepoint: Savepoint) {
        self.undo_from(0);
        self.counters = savepoint.counters;
        self.journal = savepoint.journal;
        self.map = savepoint.map;
        self.trashes = savepoint.trashes;
        self.classes = savepoint.classes;
        self.delegations = savepoint.delegations;
        self.effects = savepoint.effects;
    }

    /// Undoes the writes from position `first` of the undo log on.
    fn undo_from(&mut self, first: usize) {
        for (key, before) in self.undo.split_off(first).into_iter().rev() {
            match before {
                Some(before) => self.changes.insert(key, before),
                None => self.changes.remove(&key),
            };
        }
    }

    /// The changes and effects of all committed commands.
    pub fn into_changes(mut self) -> (Changes, Effects) {
        self.effects.needed_delegations = self.needed_delegations;
        (self.changes, self.effects)
    }

    /// Sets or deletes a key.
    pub fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let before = self.changes.insert(key.clone(), value);
        self.undo.push((key, before));
    }

    /// The inodes whose record or entries the current command has changed. An inode may appear more than once.
    pub fn changed(&self) -> impl Iterator<Item = Ino> {
        let is_inode_or_entry = |key: &[u8]| matches!(key.first(), Some(b'D' | b'I'));
        let changed = self.undo.iter().filter(move |(key, _)| is_inode_or_entry(key));
        changed.filter_map(|(key, _)| keys::first(key).map(Ino))
    }

    /// The inodes whose record or newest back link the current command has changed, with both records as they were.
    ///
    /// # Errors
    /// The disk fails.
    pub fn touched(&self) -> Result<BTreeMap<Ino, PriorRecords>, Error> {
        // Only the first undo entry of a key has its value from before the command.
        let mut found: BTreeMap<Ino, [Option<&PriorChange>; 2]> = BTreeMap::new();
        for (key, before) in &self.undo {
            let record = match key.first() {
                Some(b'I') => 0,
                Some(b'P') => 1,
                _ => continue,
            };
            let ino = Ino(keys::first(key).unwrap_or_default());
            found.entry(ino).or_default()[record].get_or_insert(before);
        }
        let value_before = |key: &[u8], before: Option<&PriorChange>| match before {
            Some(Some(value)) => Ok(value.clone()),
            Some(None) => self.base_of(key).get(key),
            None => self.get(key),
        };
        let former = found.into_iter().map(|(ino, [inode, place])| {
            let inode = value_before(&keys::inode(ino), inode)?;
            let place = value_before(&keys::back_link(ino), place)?;
            Ok((ino, PriorRecords { inode, back_link: place }))
        });
        former.collect()
    }

    /// The keys that the current command has written. A key may appear more than once.
    pub fn written_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.undo.iter().map(|(key, _)| key.as_slice())
    }

    /// The changes that would undo the current command's writes to the `wanted` keys.
    ///
    /// # Errors
    /// The disk fails.
    pub fn prior_values(&self, wanted: impl Fn(&[u8]) -> bool) -> Result<Changes, Error> {
        let mut prior = Changes::new();
        for (key, before) in self.undo.iter().filter(|(key, _)| wanted(key)) {
            // Only the first undo entry of a key has its value from before the command.
            if !prior.contains_key(key) {
                prior.insert(key.clone(), before.clone().map_or_else(|| self.base.get(key), Ok)?);
            }
        }
        Ok(prior)
    }

    /// Records that the command creates an inode with a number that has never been used.
    pub fn note_new_inode(&mut self, ino: Ino) {
        self.new_inodes.insert(ino);
    }

    /// The state below the changes, as far as it can have this key.
    fn base_of(&self, key: &[u8]) -> &dyn Read {
        if keys::inode_of(key).is_some_and(|ino| self.new_inodes.contains(&ino)) { &Empty } else { self.base }
    }

    /// Writes a record.
    pub fn put<T: Serialize>(&mut self, key: Vec<u8>, record: &T) -> TxnResult<()> {
        let value = encode(record)?;
        self.set(key, Some(value));
        Ok(())
    }

    /// Deletes a record.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.set(key, None);
    }

    /// Deletes the oldest record under `prefix` if there are at least `max` records. `at` returns a record's time.
    pub fn evict_oldest<T: DeserializeOwned>(
        &mut self,
        prefix: &[u8],
        max: usize,
        at: impl Fn(T) -> Timestamp,
    ) -> TxnResult<()> {
        let records = self.all(prefix)?;
        if records.len() < max {
            return Ok(());
        }
        let dated = records.into_iter().map(|(key, value)| Ok((at(decode(&key, &value)?), key)));
        if let Some((_, oldest)) = dated.collect::<Result<Vec<_>, Error>>()?.into_iter().min() {
            self.delete(oldest);
        }
        Ok(())
    }

    /// Reads a record, if it exists.
    pub fn load<T: DeserializeOwned>(&self, key: &[u8]) -> TxnResult<Option<T>> {
        Ok(load(self, key)?)
    }

    /// Reads an inode. A number without an inode is stale.
    pub fn inode(&self, ino: Ino) -> TxnResult<Inode> {
        self.load(&keys::inode(ino))?.ok_or_else(|| FsError::Stale.into())
    }

    /// Reads a directory, which may have been removed.
    pub fn dir(&self, ino: Ino) -> TxnResult<Inode> {
        self.read_dirs.borrow_mut().push(ino);
        let inode = self.inode(ino)?;
        match inode.kind {
            FileKind::Directory => Ok(inode),
            _ => Err(FsError::NotDirectory.into()),
        }
    }

    /// Reads a directory that can get new entries. A removed directory that is still open cannot.
    pub fn live_dir(&self, ino: Ino) -> TxnResult<Inode> {
        let inode = self.dir(ino)?;
        if inode.nlink == 0 { Err(FsError::NotFound.into()) } else { Ok(inode) }
    }

    /// Writes an inode.
    pub fn put_inode(&mut self, ino: Ino, inode: &Inode) -> TxnResult<()> {
        self.put(keys::inode(ino), inode)
    }

    /// Reads a directory entry, if it exists.
    pub fn entry(&self, parent: Ino, name: &Name) -> TxnResult<Option<Entry>> {
        self.load(&keys::entry(parent, name))
    }

    /// The map, for changing it. The first call in a command increments its epoch.
    pub fn change_map(&mut self) -> &mut ClusterMap {
        let map = Arc::make_mut(&mut self.map);
        if !self.map_changed {
            self.map_changed = true;
            map.epoch.0 += 1;
        }
        map
    }
}

impl Read for Txn<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Overlay { base: self.base_of(key), changes: &self.changes }.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        let is_of_one_inode =
            from.get(..keys::NUMBERED_BYTES).is_some_and(|prefix| *to <= *keys::after(prefix));
        let base = if is_of_one_inode { self.base_of(from) } else { self.base };
        Overlay { base, changes: &self.changes }.scan(from, to, visit)
    }
}

/// A state without records.
struct Empty;

impl Read for Empty {
    fn get(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(None)
    }

    fn scan(&self, _from: &[u8], _to: &[u8], _visit: &mut Visit<'_>) -> Result<(), Error> {
        Ok(())
    }
}

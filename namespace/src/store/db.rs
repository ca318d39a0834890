//! RocksDB, tuned for a small and busy store.
//!
//! 1. The database is in the directory that the file `CURRENT-DB` names, or else in `db`. One rename of that file
//!    replaces the database, so a crash leaves either the old one or the new one (`installed_snapshot_replaces_the_state`).

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, Options, ReadOptions, WriteBatch, WriteOptions,
};
use wire::high_water::HighWaterMark;
use wire::publish::publish;

use crate::config::{BLOCK_CACHE_BYTES, WRITE_BUFFER_BYTES};
use crate::error::Error;
use crate::store::hold::DirGuard;
use crate::store::identity::DirFormat;
use crate::store::maps::decode_map;
use crate::store::recent::Recent;
use crate::store::resident::{PAGE_RECORDS, Resident};
use crate::store::{Batch, Changes, Footprint, Read, Visit, Write, WriteObserver, identity, keys};

/// The file that names the database's directory, if that is not [`identity::DB`].
pub const POINTER: &str = "CURRENT-DB";

/// What makes a batch durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The database's own write-ahead log, which is flushed after each batch.
    Flush,
    /// The Raft log. Batches stay in memory, and the log must retain them until a later [`Db::flush`] has returned.
    Log,
}

/// The database of a namespace directory.
pub struct Db {
    dir: PathBuf,
    format: Arc<DirFormat>,
    durability: Durability,
    cache: Cache,
    db: RwLock<Arc<DB>>,
    /// Lock this before `db`.
    recent: Mutex<Recent>,
    /// The high-water mark of the write-ahead log. It exists only with [`Durability::Flush`].
    high_water: Option<HighWaterMark>,
    observer: OnceLock<Arc<dyn WriteObserver>>,
    _guard: DirGuard,
}

/// RocksDB's table format. It is explicit so that a newer RocksDB keeps writing files that the last release can read.
const TABLE_FORMAT: i32 = 7;
/// The file with the high-water mark of the write-ahead log.
const HIGH_WATER_FILE: &str = "db.reached";

/// The directory of the current database in a namespace directory.
///
/// # Errors
/// The pointer file is unreadable or invalid.
pub fn current_dir(dir: &Path) -> Result<PathBuf, Error> {
    let pointer = dir.join(POINTER);
    match fs::read_to_string(&pointer) {
        Ok(name) if is_db_name(name.trim()) => Ok(dir.join(name.trim())),
        Ok(name) => Err(Error::NotNamespace {
            dir: dir.to_owned(),
            detail: format!("{POINTER} contains {:?}, which is not the name of a database", name.trim()),
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(dir.join(identity::DB)),
        Err(source) => Err(Error::Io { path: pointer, source }),
    }
}

fn is_db_name(name: &str) -> bool {
    name == identity::DB || name.strip_prefix("db-").is_some_and(|n| n.parse::<u64>().is_ok())
}

fn options(cache: &Cache, create: bool, durability: Durability) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_format_version(TABLE_FORMAT);
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_bloom_filter(10.0, false);
    // The whole filter and index of a large file fit no shard of the cache, and would be read again for each key.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    let mut options = Options::default();
    options.create_if_missing(create);
    options.set_block_based_table_factory(&table);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(3);
    // Most commands look up several records that do not exist.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_max_background_jobs(2);
    options.set_max_open_files(512);
    options.set_max_total_wal_size(4 * WRITE_BUFFER_BYTES as u64);
    if durability == Durability::Flush {
        // A recycled log file keeps its size, so a flush need not write the file's inode too.
        options.set_recycle_log_file_num(2);
    }
    options.set_keep_log_file_num(3);
    options.set_max_log_file_size(4 << 20);
    options.set_bytes_per_sync(1 << 20);
    options.set_paranoid_checks(true);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}

fn open(dir: &Path, path: &Path, cache: &Cache, create: bool, durability: Durability) -> Result<DB, Error> {
    DB::open(&options(cache, create, durability), path).map_err(|error| {
        let text = error.to_string();
        if text.contains("lock") && text.contains("LOCK") {
            Error::InUse { dir: dir.to_owned() }
        } else {
            Error::Db(error)
        }
    })
}

/// The in-memory part of a database that was just opened.
fn recent_of(db: &DB, durability: Durability) -> Result<Recent, Error> {
    let load = || Resident::load(|from, to, visit| walk(db, ReadOptions::default(), from, to, visit));
    Ok(Recent::new((durability == Durability::Log).then(load).transpose()?))
}

/// Checks that the database, whose last change is `last`, reaches its high-water mark ([`wire::high_water`]). RocksDB
/// itself takes a write-ahead log that has lost its end for the result of a crash.
fn open_high_water(dir: &Path, last: u64) -> Result<HighWaterMark, Error> {
    let note = dir.join(HIGH_WATER_FILE);
    let io = |source| Error::Io { path: note.clone(), source };
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&note);
    let file = file.map_err(io)?;
    match HighWaterMark::read(&file, 0).map_err(io)? {
        Some(had) if had > last => Err(Error::LostEnd { mark: note, last, durable: had }),
        _ => HighWaterMark::create(file, 0, last).map_err(io),
    }
}

impl Db {
    /// Opens the database in a directory that [`identity::claim`] has accepted.
    ///
    /// # Errors
    /// Another process has it open, it has lost durable changes, or the disk fails.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Self::open_with(dir, Durability::Flush, DirGuard::default())
    }

    /// Like [`Db::open`], with a choice of what makes batches durable.
    ///
    /// # Errors
    /// See [`Db::open`].
    pub fn open_with(dir: &Path, durability: Durability, guard: DirGuard) -> Result<Self, Error> {
        let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        let path = current_dir(dir)?;
        // Only the default database may be created. One that the pointer file names must exist.
        let db = open(dir, &path, &cache, path == dir.join(identity::DB), durability)?;
        let high_water = match durability {
            Durability::Flush => Some(open_high_water(dir, db.latest_sequence_number())?),
            Durability::Log => None,
        };
        let (recent, observer) = (Mutex::new(recent_of(&db, durability)?), OnceLock::new());
        let db = RwLock::new(Arc::new(db));
        let this = Self {
            dir: dir.to_owned(),
            format: Arc::new(DirFormat::of(dir)),
            durability,
            cache,
            db,
            recent,
            high_water,
            observer,
            _guard: guard,
        };
        this.remove_others(&path);
        Ok(this)
    }

    /// Sets the size of the block cache.
    #[must_use]
    pub fn with_cache(mut self, bytes: usize) -> Self {
        self.cache.set_capacity(bytes);
        self
    }

    /// Sets the observer of all later writes. Only the first call has an effect.
    pub fn set_observer(&self, observer: Arc<dyn WriteObserver>) {
        let _ = self.observer.set(observer);
    }

    /// The format of the namespace directory.
    pub fn format(&self) -> Arc<DirFormat> {
        self.format.clone()
    }

    /// Raises the directory's format to the cluster version of a map that is about to be stored.
    fn admit(&self, map: Option<&[u8]>) -> Result<(), Error> {
        map.map_or(Ok(()), |map| self.format.admit(decode_map(keys::MAP, map)?.version()))
    }

    fn current(&self) -> Arc<DB> {
        self.db.read().clone()
    }

    /// Writes the buffered changes to RocksDB.
    fn drain(&self, recent: &mut Recent) -> Result<(), rocksdb::Error> {
        recent.drain(|changes| {
            let mut options = WriteOptions::default();
            options.disable_wal(true);
            self.current().write_opt(batch_of(changes), &options)
        })
    }

    /// Buffers a batch that the Raft log has made durable.
    fn write_logged(&self, changes: &Changes) -> Result<(), Error> {
        let mut recent = self.recent.lock();
        if recent.add(changes) {
            self.drain(&mut recent)?;
        }
        Ok(())
    }

    /// Writes a batch and makes it durable.
    fn write_flushed(&self, changes: &Changes, high_water: &HighWaterMark) -> Result<(), Error> {
        let (db, mut options) = (self.current(), WriteOptions::default());
        options.set_sync(true);
        db.write_opt(batch_of(changes), &options)?;
        let recorded = high_water.record(db.latest_sequence_number());
        recorded.map_err(|source| Error::Io { path: self.dir.join(HIGH_WATER_FILE), source })
    }

    /// Runs `read` on a snapshot, so that all its reads see one state.
    pub fn with_snapshot<T>(&self, read: impl FnOnce(&DbSnapshot<'_>) -> T) -> T {
        self.read_snapshot(true, read)
    }

    /// Like [`Db::with_snapshot`], but the reads add no block to the cache. That would evict those that requests use.
    pub fn with_uncached_snapshot<T>(&self, read: impl FnOnce(&DbSnapshot<'_>) -> T) -> T {
        self.read_snapshot(false, read)
    }

    fn read_snapshot<T>(&self, fills_cache: bool, read: impl FnOnce(&DbSnapshot<'_>) -> T) -> T {
        let drained = self.drain(&mut self.recent.lock());
        let db = self.current();
        read(&DbSnapshot { db: &db, snapshot: drained.map(|()| db.snapshot()), fills_cache })
    }

    /// Writes all changes to table files, so that the next start has no log to replay.
    ///
    /// # Errors
    /// The disk fails.
    pub fn flush(&self) -> Result<(), Error> {
        self.drain(&mut self.recent.lock())?;
        Ok(self.current().flush()?)
    }

    /// Creates a directory with the current state. It shares files with this database.
    ///
    /// # Errors
    /// The directory exists, or the disk fails.
    pub fn checkpoint(&self, to: &Path) -> Result<(), Error> {
        self.flush()?;
        let db = self.current();
        Ok(Checkpoint::new(&db)?.create_checkpoint(to)?)
    }

    /// Replaces this database with the one in `from`, which must be on the same filesystem. Reads in progress finish on
    /// the old one.
    ///
    /// # Errors
    /// The new database cannot be opened or moved. The old one then stays in use.
    pub fn replace(&self, from: &Path) -> Result<(), Error> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| Error::Io { path, source }
        };
        // Opening it in place proves that it is complete before anything depends on it.
        let map = open(&self.dir, from, &self.cache, false, self.durability)?.get(keys::MAP)?;
        self.admit(map.as_deref())?;
        let mut number = 1u64;
        let name = loop {
            let name = format!("db-{number}");
            if !self.dir.join(&name).exists() {
                break name;
            }
            number += 1;
        };
        let path = self.dir.join(&name);
        fs::rename(from, &path).map_err(io(from))?;
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io(&self.dir))?;
        let db = open(&self.dir, &path, &self.cache, false, self.durability)?;
        let loaded = recent_of(&db, self.durability)?;
        let pointer = self.dir.join(POINTER);
        publish(&pointer, &self.dir.join("CURRENT-DB.new"), name.as_bytes(), 0o666).map_err(io(&pointer))?;
        {
            let mut recent = self.recent.lock();
            *recent = loaded;
            *self.db.write() = Arc::new(db);
        }
        self.remove_others(&path);
        Ok(())
    }

    /// Removes the databases that are not in use. A reader of one of them keeps its open files.
    fn remove_others(&self, current: &Path) {
        let Ok(entries) = fs::read_dir(&self.dir) else { return };
        for entry in entries.flatten() {
            let path = entry.path();
            if path != current
                && entry.file_name().to_str().is_some_and(is_db_name)
                && let Err(error) = fs::remove_dir_all(&path)
            {
                tracing::warn!(path = %path.display(), %error, "could not remove an old state of the namespace");
            }
        }
    }
}

/// Reads one record of a database that is not open.
///
/// # Errors
/// There is no database, or the disk fails.
pub fn peek(dir: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
    let cache = Cache::new_lru_cache(1 << 20);
    Ok(DB::open_for_read_only(&options(&cache, false, Durability::Log), dir, false)?.get(key)?)
}

fn walk(
    db: &DB,
    mut options: ReadOptions,
    from: &[u8],
    to: &[u8],
    visit: &mut Visit<'_>,
) -> Result<(), Error> {
    options.set_iterate_upper_bound(to.to_vec());
    let mut records = db.raw_iterator_opt(options);
    records.seek(from);
    while let Some((key, value)) = records.item() {
        if visit(key, value)?.is_break() {
            break;
        }
        records.next();
    }
    Ok(records.status()?)
}

impl Read for Db {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let recent = self.recent.lock().get(key);
        recent.map_or_else(|| Ok(self.current().get(key)?), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        let mut from = from.to_vec();
        loop {
            let mut recent = self.recent.lock();
            let Some(page) = recent.resident.as_ref().and_then(|resident| resident.page(&from, to)) else {
                if recent.has_any(&from, to) {
                    self.drain(&mut recent)?;
                }
                drop(recent);
                return walk(&self.current(), ReadOptions::default(), &from, to, visit);
            };
            // The visitor may read the database.
            drop(recent);
            for (key, value) in &page {
                if visit(key, value)?.is_break() {
                    return Ok(());
                }
            }
            let Some((last, _)) = page.get(PAGE_RECORDS - 1) else { return Ok(()) };
            from = [last.as_slice(), &[0]].concat();
        }
    }
}

fn batch_of(changes: &Changes) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for (key, value) in changes {
        match value {
            Some(value) => batch.put(key, value),
            None => batch.delete(key),
        }
    }
    batch
}

impl Write for Db {
    fn write(&self, changes: &Changes) -> Result<(), Error> {
        self.write_commands(changes, &[])
    }

    fn write_commands(&self, changes: &Changes, commands: &[Footprint]) -> Result<(), Error> {
        self.admit(changes.get(keys::MAP).and_then(Option::as_deref))?;
        let observed = self.observer.get().map(|observer| (observer, Batch::new(changes, commands)));
        if let Some((observer, batch)) = &observed {
            observer.changing(batch);
        }
        let written = match &self.high_water {
            Some(high_water) => self.write_flushed(changes, high_water),
            None => self.write_logged(changes),
        };
        if let Some((observer, batch)) = &observed {
            observer.changed(batch);
        }
        written
    }
}

/// A snapshot of a [`Db`].
pub struct DbSnapshot<'a> {
    db: &'a DB,
    /// The snapshot, or the error from writing the buffered changes before it.
    snapshot: Result<rocksdb::Snapshot<'a>, rocksdb::Error>,
    fills_cache: bool,
}

impl DbSnapshot<'_> {
    fn options(&self) -> Result<ReadOptions, Error> {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.snapshot.as_ref().map_err(Clone::clone)?);
        options.fill_cache(self.fills_cache);
        Ok(options)
    }

    /// Visits all records. It adds no block to the cache, which would evict those that requests use.
    ///
    /// # Errors
    /// The disk fails, or `visit` returns an error.
    pub fn scan_uncached(&self, visit: &mut Visit<'_>) -> Result<(), Error> {
        let mut options = self.options()?;
        options.fill_cache(false);
        // Every key begins with a letter.
        walk(self.db, options, &[], &[u8::MAX], visit)
    }
}

impl Read for DbSnapshot<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.db.get_opt(key, &self.options()?)?)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        walk(self.db, self.options()?, from, to, visit)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::Ino;

    use super::*;

    #[test]
    fn uncached_snapshot_adds_no_records_to_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path()).unwrap();
        let records: Changes = (0..1000).map(|ino| (keys::inode(Ino(ino)), Some(vec![7; 1000]))).collect();
        db.write(&records).unwrap();
        db.flush().unwrap();
        let read_all = |state: &DbSnapshot<'_>| {
            assert!(records.keys().all(|key| state.get(key).unwrap().is_some() && state.any(key).unwrap()));
        };
        db.with_uncached_snapshot(read_all);
        let uncached_bytes = db.cache.get_usage();
        db.with_snapshot(read_all);
        assert!(uncached_bytes < db.cache.get_usage() / 10, "{uncached_bytes} bytes");
    }
}

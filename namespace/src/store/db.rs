//! RocksDB, set up for a small and busy store.
//!
//! 1. The directory of the database is `db`, or what the file `CURRENT-DB` says: another database
//!    takes its place by one rename, whatever crash comes (`another_state_takes_the_place`).

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, Direction, IteratorMode, Options, ReadOptions,
    WriteBatch, WriteOptions,
};
use wire::id::Ino;
use wire::reached::Reached;

use crate::config::{BLOCK_CACHE_BYTES, WRITE_BUFFER_BYTES};
use crate::error::Error;
use crate::store::hold::Hold;
use crate::store::recent::Recent;
use crate::store::resident::{PAGE_RECORDS, Resident};
use crate::store::{Changes, Read, Visit, Witness, Write, identity, keys};
use crate::sync::lock;

/// File that names the directory of the database, where it is not [`identity::DB`].
pub const POINTER: &str = "CURRENT-DB";

/// What makes a batch durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The database itself: each batch is flushed.
    Flush,
    /// A log that has every batch until [`Db::flush`] returned after it: batches are in memory only.
    Log,
}

/// The database of a namespace directory.
pub struct Db {
    dir: PathBuf,
    durability: Durability,
    cache: Cache,
    db: RwLock<Arc<DB>>,
    /// Locked before `db`.
    recent: Mutex<Recent>,
    /// Where it is noted how far the database's own log has come, if that is what makes batches durable.
    reached: Option<Reached>,
    witness: OnceLock<Arc<dyn Witness>>,
    _hold: Hold,
}

/// RocksDB's table format. It is explicit so that a newer RocksDB keeps writing files that 0.1.0 can read.
const TABLE_FORMAT: i32 = 7;
/// Where it is noted how far the log of the database has come.
const REACHED: &str = "db.reached";

/// The directory of the database in use in a namespace directory.
///
/// # Errors
/// If that cannot be read.
pub fn current_dir(dir: &Path) -> Result<PathBuf, Error> {
    let pointer = dir.join(POINTER);
    match fs::read_to_string(&pointer) {
        Ok(name) if is_db_name(name.trim()) => Ok(dir.join(name.trim())),
        Ok(name) => Err(Error::NotNamespace {
            dir: dir.to_owned(),
            detail: format!("{POINTER} says {:?}, which is no name of a database", name.trim()),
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
    // In parts: filter and index of a large file fit into no shard of the cache, and would be read anew for each key.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    let mut options = Options::default();
    options.create_if_missing(create);
    options.set_block_based_table_factory(&table);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(3);
    // Most commands ask for several records that are not there.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_max_background_jobs(2);
    options.set_max_open_files(512);
    options.set_max_total_wal_size(4 * WRITE_BUFFER_BYTES as u64);
    if durability == Durability::Flush {
        // Writing into a file that was written before keeps its size, so that a flush of the
        // log does not have to write the inode of the file too.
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

/// What is kept in memory of a database that was just opened.
fn recent_of(db: &DB, durability: Durability) -> Result<Recent, Error> {
    let load = || Resident::load(|from, to, visit| walk(db, ReadOptions::default(), from, to, visit));
    Ok(Recent::new((durability == Durability::Log).then(load).transpose()?))
}

/// The note of how far the database has come, which ends with the change of this number: its log may have lost its end
/// ([`wire::reached`]), which that itself takes for a crash.
fn reached(dir: &Path, last: u64) -> Result<Reached, Error> {
    let note = dir.join(REACHED);
    let io = |source| Error::Io { path: note.clone(), source };
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&note);
    let file = file.map_err(io)?;
    match Reached::read(&file, 0).map_err(io)? {
        Some(had) if had > last => Err(Error::LostEnd { note, last, had }),
        _ => Reached::begin(file, 0, last).map_err(io),
    }
}

impl Db {
    /// Opens the database in a directory that was claimed.
    ///
    /// # Errors
    /// If another process has it, it lacks what it had, or the disk fails.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Self::open_with(dir, Durability::Flush, Hold::default())
    }

    /// The same, where something else may make batches durable.
    ///
    /// # Errors
    /// See [`Db::open`].
    pub fn open_with(dir: &Path, durability: Durability, hold: Hold) -> Result<Self, Error> {
        let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        let path = current_dir(dir)?;
        // Behind a pointer there must be something.
        let db = open(dir, &path, &cache, path == dir.join(identity::DB), durability)?;
        let reached = match durability {
            Durability::Flush => Some(reached(dir, db.latest_sequence_number())?),
            Durability::Log => None,
        };
        let (recent, witness) = (Mutex::new(recent_of(&db, durability)?), OnceLock::new());
        let db = RwLock::new(Arc::new(db));
        let this = Self { dir: dir.to_owned(), durability, cache, db, recent, reached, witness, _hold: hold };
        this.remove_others(&path);
        Ok(this)
    }

    /// Sets the size of the block cache.
    #[must_use]
    pub fn with_cache(mut self, bytes: usize) -> Self {
        self.cache.set_capacity(bytes);
        self
    }

    /// From now on somebody is told what batches change. The first one who asks for it.
    pub fn tell(&self, witness: Arc<dyn Witness>) {
        let _ = self.witness.set(witness);
    }

    fn now(&self) -> Arc<DB> {
        self.db.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Gives RocksDB what it does not have yet.
    fn pass_on(&self, recent: &mut Recent) -> Result<(), rocksdb::Error> {
        recent.pass_on(|changes| {
            let mut options = WriteOptions::default();
            options.disable_wal(true);
            self.now().write_opt(batch_of(changes), &options)
        })
    }

    /// Writes a batch that a log has.
    fn write_logged(&self, changes: &Changes) -> Result<(), Error> {
        let mut recent = lock(&self.recent);
        if recent.add(changes) {
            self.pass_on(&mut recent)?;
        }
        Ok(())
    }

    /// Writes a batch that is nowhere else.
    fn write_flushed(&self, changes: &Changes, reached: &Reached) -> Result<(), Error> {
        let (db, mut options) = (self.now(), WriteOptions::default());
        options.set_sync(true);
        db.write_opt(batch_of(changes), &options)?;
        let noted = reached.note(db.latest_sequence_number());
        noted.map_err(|source| Error::Io { path: self.dir.join(REACHED), source })
    }

    /// Shows a moment of the database, for reads that belong together.
    pub fn at_moment<T>(&self, read: impl FnOnce(&Moment<'_>) -> T) -> T {
        let passed_on = self.pass_on(&mut lock(&self.recent));
        let db = self.now();
        read(&Moment { db: &db, snapshot: passed_on.map(|()| db.snapshot()) })
    }

    /// Writes everything out of memory, so that the next start has no log to read.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn flush(&self) -> Result<(), Error> {
        self.pass_on(&mut lock(&self.recent))?;
        Ok(self.now().flush()?)
    }

    /// Makes a directory that holds the state of now and shares files with this database.
    ///
    /// # Errors
    /// If it exists, or the disk fails.
    pub fn checkpoint(&self, to: &Path) -> Result<(), Error> {
        self.flush()?;
        let db = self.now();
        Ok(Checkpoint::new(&db)?.create_checkpoint(to)?)
    }

    /// Takes the database in a directory beside this one in its place. Who is reading reads the
    /// old one to the end.
    ///
    /// # Errors
    /// If it cannot be opened or put in place; then nothing has changed.
    pub fn replace(&self, from: &Path) -> Result<(), Error> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| Error::Io { path, source }
        };
        // Opened where it is, it is seen to be whole before anything depends on it.
        drop(open(&self.dir, from, &self.cache, false, self.durability)?);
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
        let sync_dir = || File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io(&self.dir));
        sync_dir()?;
        let db = open(&self.dir, &path, &self.cache, false, self.durability)?;
        let loaded = recent_of(&db, self.durability)?;
        let draft = self.dir.join("CURRENT-DB.new");
        let mut out = File::create(&draft).map_err(io(&draft))?;
        out.write_all(name.as_bytes()).and_then(|()| out.sync_all()).map_err(io(&draft))?;
        fs::rename(&draft, self.dir.join(POINTER)).map_err(io(&draft))?;
        sync_dir()?;
        {
            let mut recent = lock(&self.recent);
            *recent = loaded;
            *self.db.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(db);
        }
        self.remove_others(&path);
        Ok(())
    }

    /// Removes databases that are not in use. One that somebody still reads keeps its open files.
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

/// A record of a database that nobody has open.
///
/// # Errors
/// If there is none, or the disk fails.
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
    for pair in db.iterator_opt(IteratorMode::From(from, Direction::Forward), options) {
        let (key, value) = pair?;
        if visit(&key, &value)?.is_break() {
            break;
        }
    }
    Ok(())
}

impl Read for Db {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let recent = lock(&self.recent).get(key);
        recent.map_or_else(|| Ok(self.now().get(key)?), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        let mut from = from.to_vec();
        loop {
            let mut recent = lock(&self.recent);
            let Some(page) = recent.resident.as_ref().and_then(|resident| resident.page(&from, to)) else {
                if recent.has_any(&from, to) {
                    self.pass_on(&mut recent)?;
                }
                drop(recent);
                return walk(&self.now(), ReadOptions::default(), &from, to, visit);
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

/// Inodes of which the attributes change, or a name in them.
fn touched(changes: &Changes) -> BTreeSet<Ino> {
    let of = |tag: &[u8]| changes.range(tag.to_vec()..keys::after(tag));
    of(b"D").chain(of(b"I")).filter_map(|(key, _)| keys::first(key).map(Ino)).collect()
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
        let touched = self.witness.get().map(|witness| (witness, touched(changes)));
        if let Some((witness, inodes)) = &touched {
            witness.changing(inodes);
        }
        let written = match &self.reached {
            Some(reached) => self.write_flushed(changes, reached),
            None => self.write_logged(changes),
        };
        if let Some((witness, inodes)) = &touched {
            witness.changed(inodes);
        }
        written
    }
}

/// A moment of a [`Db`].
pub struct Moment<'a> {
    db: &'a DB,
    /// Or why there is none.
    snapshot: Result<rocksdb::Snapshot<'a>, rocksdb::Error>,
}

impl Read for Moment<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.snapshot.as_ref().map_err(Clone::clone)?.get(key)?)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.snapshot.as_ref().map_err(Clone::clone)?);
        walk(self.db, options, from, to, visit)
    }
}

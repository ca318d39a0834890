//! The index in RocksDB, without a write-ahead log: the store's journal is that. A batch goes into
//! one memtable whole, and memtables are flushed in order, so that what a crash leaves is always
//! a prefix of the batches; the mark in it says which.
//!
//! RocksDB does not get over a write that found no room. So it writes only when it is told to or closed, and on a disk that somebody else has filled,
//! in room that is lent for that ([`super::reserve`]):
//!
//! | room | |
//! |---|---|
//! | ample | flushes run beside the store, and tables are merged |
//! | little or none | each flush is one loan; no merging, which takes room before it gives some back |
//! | and nothing left to lend | flushes are refused, and changes stay in memory |
//!
//! 1. A full disk stops nothing while there is something to lend, and with room everything goes on at once
//!    (`an_index_goes_on_when_there_is_room_again`).
//! 2. Where flushes are refused it can still be opened (the same).
//! 3. If somebody takes the room from under a flush the index has failed, and is to be opened anew (`room_taken_away_is_a_failure`).

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::statistics::{StatsLevel, Ticker};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, Direction, FlushOptions,
    IteratorMode, LogLevel, Options, ReadOptions, WriteBatch, WriteOptions,
};
use wire::chunk::ChunkKey;

use super::index::{Index, IndexChange, IndexError};
use super::record::{
    Group, Header, MARK_KEY, RecordError, group_key, header_key, parse_group_key, parse_header_key,
};
use super::reserve::{Reserve, Space};
use super::silence::Silence;

/// Cache of index blocks shared by all bricks of a process, in bytes.
const CACHE_BYTES: usize = 32 << 20;
/// A memtable is flushed at so many bytes, and whenever the store trims its journal; there are at most two a brick.
const FLUSH_BYTES: u64 = 8 << 20;
/// While that is refused it grows to so many; then changes are refused, too.
const MOST_BYTES: u64 = 64 << 20;
/// Bytes a flush may take beyond what is flushed: a new table's index, and the files that name it.
const SLACK_BYTES: u64 = 2 << 20;
/// Bytes an opening may take: the lists of tables and of options are written anew.
const OPENING_BYTES: u64 = 1 << 20;
/// Merging takes at most about so many bytes at a time.
const MERGING_BYTES: u64 = 128 << 20;
/// More tables than are ever flushed without a merge.
const MOST_TABLES: i32 = 1 << 20;
/// Open table files a brick.
const OPEN_FILES: i32 = 128;
/// Its option that says whether tables are merged.
const NO_COMPACTIONS: &str = "disable_auto_compactions";
/// Bytes in memory that a flush would write.
const MEMORY_PROPERTY: &str = "rocksdb.cur-size-all-mem-tables";
/// Those of them that no flush has begun with.
const ACTIVE_PROPERTY: &str = "rocksdb.cur-size-active-mem-table";
/// Bytes of its tables.
const TABLES_PROPERTY: &str = "rocksdb.live-sst-files-size";

/// See the module's head.
pub struct RocksIndex {
    db: DB,
    options: Options,
    no_log: WriteOptions,
    reserve: Reserve,
    /// Whether tables are merged now.
    merges: AtomicBool,
    /// Whether the last flush was made in room that was lent.
    borrows: AtomicBool,
    /// Whether the reserve may be less than whole.
    owes: AtomicBool,
    silence: Silence,
}

impl std::fmt::Debug for RocksIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksIndex").field("path", &self.db.path()).finish_non_exhaustive()
    }
}

fn failed(error: &rocksdb::Error) -> IndexError {
    IndexError::Failed(error.to_string())
}

fn not_opened(error: &rocksdb::Error) -> IndexError {
    let text = error.to_string();
    // The binding hands on neither subcode nor errno, only the message.
    if text.contains("No space left") || text.contains("NoSpace") {
        IndexError::NoSpace(text)
    } else {
        IndexError::Failed(text)
    }
}

/// That of the brick whose index this is.
fn reserve_beside(index: &Path) -> Reserve {
    Reserve::in_dir(index.parent().unwrap_or(index))
}

fn no_room(error: &std::io::Error) -> IndexError {
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            IndexError::NoSpace(error.to_string())
        }
        _ => IndexError::Failed(format!("its room: {error}")),
    }
}

fn unreadable(error: RecordError) -> IndexError {
    IndexError::Failed(error.to_string())
}

fn options() -> Options {
    static CACHE: OnceLock<Cache> = OnceLock::new();
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(CACHE.get_or_init(|| Cache::new_lru_cache(CACHE_BYTES)));
    table.set_cache_index_and_filter_blocks(true);
    table.set_bloom_filter(10.0, false);
    // In parts: filter and index of a large file fit into no shard of the cache, and would be read anew for each key.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    // Never reached: it does not flush by itself.
    options.set_write_buffer_size(4 * MOST_BYTES as usize);
    // Tables pile up while there is no room to merge them, and nobody is to wait for that when there is again.
    options.set_level_zero_slowdown_writes_trigger(MOST_TABLES);
    options.set_level_zero_stop_writes_trigger(MOST_TABLES);
    // It would take a whole loan.
    options.set_manifest_preallocation_size(0);
    options.set_max_write_buffer_number(2);
    options.enable_statistics();
    options.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
    options.set_max_open_files(OPEN_FILES);
    options.set_max_background_jobs(2);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_stats_dump_period_sec(0);
    options
}

impl RocksIndex {
    /// Makes an empty index.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn create(path: &Path) -> Result<RocksIndex, IndexError> {
        let mut options = options();
        options.create_if_missing(true);
        RocksIndex::with(options, path)
    }

    /// Opens one that exists.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn open(path: &Path, silence: Silence) -> Result<RocksIndex, IndexError> {
        Ok(RocksIndex { silence, ..RocksIndex::with(options(), path)? })
    }

    /// Opens one for reading, changing nothing in it; what RocksDB has to tell goes to `log_dir`.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn open_read_only(path: &Path, log_dir: &Path) -> Result<RocksIndex, IndexError> {
        let mut options = options();
        options.set_db_log_dir(log_dir);
        let db = DB::open_for_read_only(&options, path, false).map_err(|e| failed(&e))?;
        Ok(RocksIndex::around(db, options, reserve_beside(path), false))
    }

    fn with(mut options: Options, path: &Path) -> Result<RocksIndex, IndexError> {
        let reserve = reserve_beside(path);
        let merges = reserve.space().map_err(|e| no_room(&e))?.is_ample_for(MERGING_BYTES);
        options.set_disable_auto_compactions(!merges);
        let opened = reserve.lend_to_start(OPENING_BYTES, || DB::open(&options, path));
        let db = opened.map_err(|e| no_room(&e))?.map_err(|e| not_opened(&e))?;
        Ok(RocksIndex::around(db, options, reserve, merges))
    }

    fn around(db: DB, options: Options, reserve: Reserve, merges: bool) -> RocksIndex {
        let mut no_log = WriteOptions::default();
        no_log.disable_wal(true);
        let (borrows, owes, silence) = Default::default();
        RocksIndex { db, options, no_log, reserve, merges: merges.into(), borrows, owes, silence }
    }

    /// Sets room aside for the time when the disk is full, if there is plenty now.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn set_room_aside(&self) -> Result<(), IndexError> {
        let is_whole = self.reserve.set_aside().map_err(|e| no_room(&e))?;
        self.owes.store(!is_whole, Ordering::Relaxed);
        Ok(())
    }

    fn bytes(&self, property: &str) -> Result<u64, IndexError> {
        let told = self.db.property_int_value(property).map_err(|e| failed(&e))?;
        told.ok_or_else(|| IndexError::Failed(format!("it does not tell {property}")))
    }

    /// Writes what is in memory to a table; unless it is to `wait` or has to borrow, it only begins that.
    fn flush_memory(&self, wait: bool) -> Result<(), IndexError> {
        let needed = self.bytes(MEMORY_PROPERTY)? + SLACK_BYTES;
        let space = self.reserve.space().map_err(|e| no_room(&e))?;
        let borrows = space.free < needed;
        if !self.borrows.swap(borrows, Ordering::Relaxed) && borrows {
            tracing::warn!(dir = %self.db.path().display(), "the disk is full: the index is written in the room set aside for that; make room");
        }
        let mut how = FlushOptions::default();
        how.set_wait(wait || !space.is_ample_for(needed));
        let flush = || {
            self.merge_if_room(space, needed)?;
            self.db.flush_opt(&how).map_err(|e| failed(&e))
        };
        self.owes.store(true, Ordering::Relaxed);
        self.reserve.lend(needed, flush).map_err(|e| no_room(&e))?
    }

    /// Merges tables from now on, or not: by what is left when a flush has taken `needed` bytes.
    fn merge_if_room(&self, space: Space, needed: u64) -> Result<(), IndexError> {
        let wanted = space.free >= needed + self.bytes(TABLES_PROPERTY)?.min(MERGING_BYTES);
        if self.merges.swap(wanted, Ordering::Relaxed) == wanted {
            return Ok(());
        }
        tracing::info!(wanted, "merging tables of the index, by the room there is");
        let value = if wanted { "false" } else { "true" };
        self.db.set_options(&[(NO_COMPACTIONS, value)]).map_err(|e| failed(&e))
    }

    fn groups_from(
        &self,
        from: &[u8],
        beyond: &[u8],
        fill_cache: bool,
        see: &mut dyn FnMut(ChunkKey, u32, &Group) -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        let mut read = ReadOptions::default();
        read.set_iterate_upper_bound(beyond);
        read.fill_cache(fill_cache);
        for entry in self.db.iterator_opt(IteratorMode::From(from, Direction::Forward), read) {
            let (key, value) = entry.map_err(|e| failed(&e))?;
            let malformed = || unreadable(RecordError::Malformed { what: "key of a group" });
            let (key, group) = parse_group_key(&key).ok_or_else(malformed)?;
            see(key, group, &Group::decode(&value).map_err(unreadable)?)?;
        }
        Ok(())
    }
}

/// The first key after all groups of a chunk.
fn beyond_groups(key: ChunkKey) -> Vec<u8> {
    let mut beyond = group_key(key, u32::MAX).to_vec();
    beyond.push(0);
    beyond
}

impl Index for RocksIndex {
    fn header(&self, key: ChunkKey) -> Result<Option<Header>, IndexError> {
        let _asked = self.silence.read();
        let found = self.db.get_pinned(header_key(key)).map_err(|e| failed(&e))?;
        found.map(|bytes| Header::decode(&bytes).map_err(unreadable)).transpose()
    }

    fn group(&self, key: ChunkKey, group: u32) -> Result<Option<Group>, IndexError> {
        let _asked = self.silence.read();
        let found = self.db.get_pinned(group_key(key, group)).map_err(|e| failed(&e))?;
        found.map(|bytes| Group::decode(&bytes).map_err(unreadable)).transpose()
    }

    fn groups(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, IndexError> {
        let _asked = self.silence.read();
        let mut out = Vec::new();
        self.groups_from(&group_key(key, 0), &beyond_groups(key), true, &mut |_, number, group| {
            out.push((number, *group));
            Ok(())
        })?;
        Ok(out)
    }

    fn headers(&self, after: Option<ChunkKey>, max: usize) -> Result<Vec<(ChunkKey, Header)>, IndexError> {
        let _asked = self.silence.read();
        let mut from = after.map_or_else(|| vec![b'h'], |key| header_key(key).to_vec());
        if after.is_some() {
            from.push(0);
        }
        let mut read = ReadOptions::default();
        read.set_iterate_upper_bound(vec![b'h' + 1]);
        let mut out = Vec::with_capacity(max.min(4096));
        for entry in self.db.iterator_opt(IteratorMode::From(&from, Direction::Forward), read).take(max) {
            let (key, value) = entry.map_err(|e| failed(&e))?;
            let malformed = || unreadable(RecordError::Malformed { what: "key of a header" });
            let key = parse_header_key(&key).ok_or_else(malformed)?;
            out.push((key, Header::decode(&value).map_err(unreadable)?));
        }
        Ok(out)
    }

    fn each_group(&self, see: &mut dyn FnMut(ChunkKey, u32, &Group)) -> Result<(), IndexError> {
        self.groups_from(b"g", b"h", false, &mut |key, number, group| {
            see(key, number, group);
            Ok(())
        })
    }

    fn write(&self, changes: &mut dyn Iterator<Item = IndexChange>, applied: u64) -> Result<(), IndexError> {
        let mut batch = WriteBatch::default();
        for change in changes {
            match change {
                // One by one: tombstones of ranges slow down every later read near them.
                IndexChange::Wipe(key) => {
                    let (from, beyond) = (group_key(key, 0), beyond_groups(key));
                    self.groups_from(&from, &beyond, false, &mut |key, number, _| {
                        batch.delete(group_key(key, number));
                        Ok(())
                    })?;
                }
                IndexChange::Header(key, Some(header)) => batch.put(header_key(key), header.encode()),
                IndexChange::Header(key, None) => batch.delete(header_key(key)),
                IndexChange::Group(key, number, group) if group.is_empty() => {
                    batch.delete(group_key(key, number));
                }
                IndexChange::Group(key, number, group) => {
                    batch.put(group_key(key, number), group.encode());
                }
            }
        }
        batch.put(MARK_KEY, applied.to_le_bytes());
        let _asked = self.silence.write();
        let in_memory = self.bytes(ACTIVE_PROPERTY)?;
        if in_memory >= FLUSH_BYTES {
            match self.flush_memory(false) {
                Err(IndexError::NoSpace(_)) if in_memory < MOST_BYTES => {}
                flushed => flushed?,
            }
        }
        if self.owes.load(Ordering::Relaxed)
            && let Err(error) = self.set_room_aside()
        {
            // Tried again after the next flush.
            self.owes.store(false, Ordering::Relaxed);
            tracing::warn!(dir = %self.db.path().display(), %error, "no room is set aside for a full disk");
        }
        self.db.write_opt(batch, &self.no_log).map_err(|e| failed(&e))
    }

    fn applied(&self) -> Result<u64, IndexError> {
        let Some(bytes) = self.db.get_pinned(MARK_KEY).map_err(|e| failed(&e))? else { return Ok(0) };
        let bytes: [u8; 8] =
            bytes.as_ref().try_into().map_err(|_| unreadable(RecordError::Malformed { what: "mark" }))?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn flush(&self) -> Result<(), IndexError> {
        let _asked = self.silence.write();
        self.flush_memory(true)
    }

    fn written_bytes(&self) -> u64 {
        self.options.get_ticker_count(Ticker::FlushWriteBytes)
            + self.options.get_ticker_count(Ticker::CompactWriteBytes)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::{ChainId, ChunkVersion, Ino};

    use super::super::reserve::RESERVE_FILE;
    use super::super::tests::small::Small;
    use super::*;

    fn header() -> Header {
        Header {
            chain: ChainId(1),
            version: ChunkVersion(1),
            len: 1,
            blocks: 1,
            digest: 1,
            delta_blocks: 0,
            writer: None,
        }
    }

    /// Writes a batch of so many headers that do not compress well.
    fn write(index: &RocksIndex, count: u64) -> Result<(), IndexError> {
        let number = index.applied().unwrap() + 1;
        let change = |index: u64| {
            let digest = (number << 32 | index).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            IndexChange::Header(ChunkKey { ino: Ino(number), index }, Some(Header { digest, ..header() }))
        };
        index.write(&mut (0..count).map(change), number)
    }

    /// Rules 1 and 2, beside somebody who takes whatever is free between two calls.
    #[test]
    fn an_index_goes_on_when_there_is_room_again() {
        let Some(disk) = Small::new(400) else { return };
        let path = disk.path().join("index");
        let mut index = RocksIndex::create(&path).unwrap();
        index.set_room_aside().unwrap();
        for round in 0..2 {
            let mut flushes = 0;
            let refused = loop {
                disk.fill();
                write(&index, 5_000).unwrap();
                match index.flush() {
                    Ok(()) => flushes += 1,
                    Err(error) => break error,
                }
            };
            assert!(
                matches!(refused, IndexError::NoSpace(_)) && flushes >= 50,
                "round {round}: {refused} after {flushes}"
            );
            let flushed = index.applied().unwrap() - 1;
            drop(index);
            disk.fill();
            index = RocksIndex::open(&path, Silence::default()).unwrap();
            assert_eq!(index.applied().unwrap(), flushed);
            while write(&index, 20_000).is_ok() {}
            assert!(matches!(write(&index, 1), Err(IndexError::NoSpace(_))));
            assert!((MOST_BYTES..MOST_BYTES + FLUSH_BYTES).contains(&index.bytes(MEMORY_PROPERTY).unwrap()));
            disk.empty();
            write(&index, 1).unwrap();
            assert_eq!(disk.path().join(RESERVE_FILE).metadata().unwrap().len(), 16 << 20);
            index.flush().unwrap();
            assert!(index.merges.load(Ordering::Relaxed), "round {round}");
            // No merging is under way when the disk is filled again.
            index.db.compact_range(None::<&[u8]>, None::<&[u8]>);
        }
    }

    /// Rule 3.
    #[test]
    fn room_taken_away_is_a_failure() {
        let Some(disk) = Small::new(64) else { return };
        let path = disk.path().join("index");
        let index = RocksIndex::create(&path).unwrap();
        write(&index, 100).unwrap();
        index.flush().unwrap();
        write(&index, 100).unwrap();
        disk.fill();
        assert!(index.db.flush().is_err());
        disk.empty();
        assert!(matches!(index.flush(), Err(IndexError::Failed(_))));
        drop(index);
        let index = RocksIndex::open(&path, Silence::default()).unwrap();
        assert!(index.applied().unwrap() >= 1);
        write(&index, 100).unwrap();
        index.flush().unwrap();
    }
}

//! The index in RocksDB. It has no write-ahead log, because the store's journal serves as one. Each batch is flushed to
//! a table at once, together with the mark.
//!
//! RocksDB does not recover from `ENOSPC`, and it writes even when it opens, unless it opens read-only. The index
//! therefore adapts to the free space:
//!
//! | free space | behaviour |
//! |---|---|
//! | ample | It writes batches and compacts tables. |
//! | little | It does not compact, because a compaction needs space before it frees any. |
//! | none | It rejects batches. At startup, or after `ENOSPC`, it opens RocksDB read-only. |
//!
//! 1. The index opens and serves reads on a full disk, and resumes writing as soon as there is space
//!    (`index_resumes_when_space_returns`).
//! 2. The same holds if another program fills the disk during a write (`disk_filled_during_write_is_no_failure`).

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use rocksdb::statistics::{StatsLevel, Ticker};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, Direction, IteratorMode, LogLevel,
    Options, ReadOptions, ReadTier, WriteBatch, WriteOptions,
};
use wire::chunk::ChunkKey;
use wire::id::{ChainId, Ino};

use super::record::{
    Group, Header, MARK_KEY, RecordError, chain_key, group_key, header_key, parse_group_key, parse_header_key,
};
use super::{Index, IndexChange, IndexError};
use crate::disk::file::space_at;
use crate::disk::watchdog::Watchdog;

/// RocksDB's table format. It is explicit so that a newer RocksDB keeps writing files that the last release can read.
const TABLE_FORMAT: i32 = 7;
/// Cache of index blocks shared by all bricks of a process, in bytes.
const CACHE_BYTES: usize = 32 << 20;
/// Larger than any batch, so that RocksDB never flushes by itself.
const MEMTABLE_BYTES: usize = 256 << 20;
/// The free bytes needed beyond a batch: for the new table's index, the manifest and the options file.
const SLACK_BYTES: u64 = 2 << 20;
/// Roughly the most space that one compaction needs, in bytes.
const COMPACTION_BYTES: u64 = 128 << 20;
/// More tables than ever accumulate without a compaction.
const MOST_TABLES: i32 = 1 << 20;
/// The most open table files for each brick.
const OPEN_FILES: i32 = 128;
/// The RocksDB option that turns compaction off.
const NO_COMPACTIONS: &str = "disable_auto_compactions";
/// The RocksDB property with the total size of the tables.
const TABLES_PROPERTY: &str = "rocksdb.live-sst-files-size";

/// An [`Index`] in RocksDB.
pub struct RocksIndex {
    path: PathBuf,
    options: Options,
    /// `None` only after a failed reopening.
    open: RwLock<Option<Open>>,
    watchdog: Watchdog,
}

struct Open {
    db: DB,
    is_writable: bool,
    /// Whether compaction is on.
    compacts: AtomicBool,
}

/// A way to open the database.
type Opening = fn(&Options, &Path) -> Result<Open, IndexError>;

impl std::fmt::Debug for RocksIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksIndex").field("path", &self.path).finish_non_exhaustive()
    }
}

fn failed(error: &rocksdb::Error) -> IndexError {
    IndexError::Failed(error.to_string())
}

fn not_written(error: &rocksdb::Error) -> IndexError {
    let text = error.to_string();
    // The binding hands on neither subcode nor errno, only the message.
    if ["No space left", "NoSpace", "quota exceeded"].iter().any(|words| text.contains(words)) {
        IndexError::NoSpace(text)
    } else {
        IndexError::Failed(text)
    }
}

/// The free bytes that remain after writing `bytes` to the index, or [`IndexError::NoSpace`].
fn free_after(path: &Path, bytes: u64) -> Result<u64, IndexError> {
    let disk = path.parent().unwrap_or(path);
    let free = space_at(disk)
        .map_err(|e| IndexError::Failed(format!("querying its free space: {e}")))?
        .available_bytes;
    free.checked_sub(bytes + SLACK_BYTES)
        .ok_or_else(|| IndexError::NoSpace(format!("{} KiB are free in {}", free >> 10, disk.display())))
}

fn unreadable(error: RecordError) -> IndexError {
    IndexError::Failed(error.to_string())
}

fn options() -> Options {
    static CACHE: OnceLock<Cache> = OnceLock::new();
    let mut table = BlockBasedOptions::default();
    table.set_format_version(TABLE_FORMAT);
    table.set_block_cache(CACHE.get_or_init(|| Cache::new_lru_cache(CACHE_BYTES)));
    table.set_cache_index_and_filter_blocks(true);
    table.set_bloom_filter(10.0, false);
    // Partitioned: the filter and index of a large table fit no shard of the cache, and would be read again for each
    // key.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    // Tables accumulate while there is no space to compact them. Writes must not stall for that when space returns.
    options.set_level_zero_slowdown_writes_trigger(MOST_TABLES);
    options.set_level_zero_stop_writes_trigger(MOST_TABLES);
    // Preallocation would exceed `SLACK_BYTES`.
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

impl Open {
    fn for_reading(options: &Options, path: &Path) -> Result<Open, IndexError> {
        let db = DB::open_for_read_only(options, path, false).map_err(|e| failed(&e))?;
        Ok(Open { db, is_writable: false, compacts: false.into() })
    }

    /// Opens read-only for a running store. It first syncs the manifest, whose writer may have been killed before doing
    /// so.
    fn for_full_disk(options: &Options, path: &Path) -> Result<Open, IndexError> {
        let sync = || {
            let list = std::fs::read_to_string(path.join("CURRENT"))?;
            std::fs::File::open(path.join(list.trim_end()))?.sync_all()?;
            std::fs::File::open(path)?.sync_all()
        };
        sync().map_err(|e| IndexError::Failed(format!("syncing its manifest: {e}")))?;
        Open::for_reading(options, path)
    }

    fn for_writing(options: &Options, path: &Path) -> Result<Open, IndexError> {
        let compacts = free_after(path, 0)? >= COMPACTION_BYTES;
        let mut options = options.clone();
        options.set_disable_auto_compactions(!compacts);
        let db = DB::open(&options, path).map_err(|e| not_written(&e))?;
        Ok(Open { db, is_writable: true, compacts: compacts.into() })
    }

    fn as_space_allows(options: &Options, path: &Path) -> Result<Open, IndexError> {
        match Open::for_writing(options, path) {
            Err(IndexError::NoSpace(_)) => Open::for_full_disk(options, path),
            opened => opened,
        }
    }
}

impl RocksIndex {
    /// Makes an empty index.
    ///
    /// # Errors
    /// See [`IndexError`].
    pub fn create(path: &Path) -> Result<RocksIndex, IndexError> {
        let mut options = options();
        options.create_if_missing(true);
        RocksIndex::with(options, path, Open::for_writing)
    }

    /// Opens one that exists.
    ///
    /// # Errors
    /// [`IndexError::Failed`].
    pub fn open(path: &Path, watchdog: Watchdog) -> Result<RocksIndex, IndexError> {
        Ok(RocksIndex { watchdog, ..RocksIndex::with(options(), path, Open::as_space_allows)? })
    }

    /// Opens an index without changing it. RocksDB writes its log to `log_dir`.
    ///
    /// # Errors
    /// [`IndexError::Failed`].
    pub fn open_read_only(path: &Path, log_dir: &Path) -> Result<RocksIndex, IndexError> {
        let mut options = options();
        options.set_db_log_dir(log_dir);
        RocksIndex::with(options, path, Open::for_reading)
    }

    fn with(options: Options, path: &Path, how: Opening) -> Result<RocksIndex, IndexError> {
        let open = RwLock::new(Some(how(&options, path)?));
        Ok(RocksIndex { path: path.to_owned(), options, open, watchdog: Watchdog::default() })
    }

    /// Closes and reopens the database. Readers wait meanwhile.
    fn reopen(&self, how: Opening) -> Result<(), IndexError> {
        let mut open = self.open.write();
        *open = None;
        *open = Some(how(&self.options, &self.path)?);
        Ok(())
    }

    fn with_open<T>(&self, work: impl FnOnce(&Open) -> Result<T, IndexError>) -> Result<T, IndexError> {
        let open = self.open.read();
        work(open.as_ref().ok_or_else(|| IndexError::Failed("it could not be reopened".to_owned()))?)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, IndexError> {
        let _pending = self.watchdog.read();
        self.with_open(|open| open.db.get(key).map_err(|e| failed(&e)))
    }

    /// Calls `see` for the entries of a key range, in order, until it breaks.
    fn scan(
        &self,
        keys: Range<&[u8]>,
        fill_cache: bool,
        mut see: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, RecordError>,
    ) -> Result<(), IndexError> {
        let mut read = ReadOptions::default();
        read.set_iterate_upper_bound(keys.end);
        read.fill_cache(fill_cache);
        self.with_open(|open| {
            for entry in open.db.iterator_opt(IteratorMode::From(keys.start, Direction::Forward), read) {
                let (key, value) = entry.map_err(|e| failed(&e))?;
                if see(&key, &value).map_err(unreadable)?.is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn scan_groups(
        &self,
        keys: Range<&[u8]>,
        fill_cache: bool,
        see: &mut dyn FnMut(ChunkKey, u32, &Group),
    ) -> Result<(), IndexError> {
        self.scan(keys, fill_cache, |key, value| {
            let (key, number) =
                parse_group_key(key).ok_or(RecordError::Malformed { what: "key of a group" })?;
            see(key, number, &Group::decode(value)?);
            Ok(ControlFlow::Continue(()))
        })
    }

    fn batch(&self, changes: &[IndexChange], applied: u64) -> Result<WriteBatch, IndexError> {
        let mut batch = WriteBatch::default();
        for change in changes {
            match *change {
                // Delete one by one: range tombstones slow down every later read near them.
                IndexChange::Wipe(key) => {
                    let forget = &mut |key, number, _: &Group| batch.delete(group_key(key, number));
                    self.scan_groups(&group_key(key, 0)[..]..&beyond_groups(key), false, forget)?;
                }
                IndexChange::Header(key, header) => {
                    if let Some(before) =
                        self.header(key)?.filter(|before| header.is_none_or(|h| h.chain != before.chain))
                    {
                        batch.delete(chain_key(before.chain, key));
                    }
                    match header {
                        Some(header) => {
                            batch.put(header_key(key), header.encode());
                            batch.put(chain_key(header.chain, key), header.encode());
                        }
                        None => batch.delete(header_key(key)),
                    }
                }
                IndexChange::Group(key, number, group) if group.is_empty() => {
                    batch.delete(group_key(key, number));
                }
                IndexChange::Group(key, number, group) => {
                    batch.put(group_key(key, number), group.encode());
                }
            }
        }
        batch.put(MARK_KEY, applied.to_le_bytes());
        Ok(batch)
    }

    /// Flushes a batch to a table. It turns compaction on if `left_bytes` suffice, and off otherwise.
    fn write_table(&self, batch: WriteBatch, left_bytes: u64) -> Result<(), IndexError> {
        let mut no_log = WriteOptions::default();
        no_log.disable_wal(true);
        let written = self.with_open(|Open { db, compacts, .. }| {
            let write = || {
                let tables = db.property_int_value(TABLES_PROPERTY)?.unwrap_or(COMPACTION_BYTES);
                let wanted = left_bytes >= tables.min(COMPACTION_BYTES);
                if compacts.swap(wanted, Ordering::Relaxed) != wanted {
                    db.set_options(&[(NO_COMPACTIONS, if wanted { "false" } else { "true" })])?;
                }
                db.write_opt(batch, &no_log)?;
                db.flush()
            };
            write().map_err(|e| not_written(&e))
        });
        if matches!(written, Err(IndexError::NoSpace(_))) {
            self.reopen(Open::for_full_disk)?;
        }
        written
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
        self.get(&header_key(key))?.map(|bytes| Header::decode(&bytes).map_err(unreadable)).transpose()
    }

    fn group(&self, key: ChunkKey, group: u32) -> Result<Option<Group>, IndexError> {
        self.get(&group_key(key, group))?.map(|bytes| Group::decode(&bytes).map_err(unreadable)).transpose()
    }

    fn cached(&self, key: ChunkKey, group: Option<u32>) -> Option<IndexChange> {
        let open = self.open.try_read()?;
        let mut read = ReadOptions::default();
        read.set_read_tier(ReadTier::BlockCache);
        let get = |key: &[u8]| {
            let found = open.as_ref()?.db.get_opt(key, &read).ok();
            // RocksDB reports a miss as an error, or as an empty value. No record is empty.
            found.filter(|value| value.as_ref().is_none_or(|value| !value.is_empty()))
        };
        Some(match group {
            None => {
                let header = get(&header_key(key))?.map(|bytes| Header::decode(&bytes));
                IndexChange::Header(key, header.transpose().ok()?)
            }
            Some(number) => {
                let group = get(&group_key(key, number))?.map(|bytes| Group::decode(&bytes));
                IndexChange::Group(key, number, group.transpose().ok()?.unwrap_or_default())
            }
        })
    }

    fn groups(&self, key: ChunkKey) -> Result<Vec<(u32, Group)>, IndexError> {
        let _pending = self.watchdog.read();
        let mut out = Vec::new();
        let keep = &mut |_, number, group: &Group| out.push((number, *group));
        self.scan_groups(&group_key(key, 0)[..]..&beyond_groups(key), true, keep)?;
        Ok(out)
    }

    fn headers(
        &self,
        chain: Option<ChainId>,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<(ChunkKey, Header)>, IndexError> {
        let _pending = self.watchdog.read();
        let key_of =
            |key| chain.map_or_else(|| header_key(key).to_vec(), |chain| chain_key(chain, key).to_vec());
        let behind = |key| [key_of(key), vec![0]].concat();
        let from = after.map_or_else(|| key_of(ChunkKey { ino: Ino(0), index: 0 }), behind);
        let to = behind(ChunkKey { ino: Ino(u64::MAX), index: u64::MAX });
        let mut out = Vec::with_capacity(max.min(4096));
        self.scan(&from[..]..&to[..], true, |key, value| {
            let key = parse_header_key(key).ok_or(RecordError::Malformed { what: "key of a header" })?;
            out.push((key, Header::decode(value)?));
            Ok(if out.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        out.truncate(max);
        Ok(out)
    }

    fn each_group(&self, see: &mut dyn FnMut(ChunkKey, u32, &Group)) -> Result<(), IndexError> {
        self.scan_groups(&b"g"[..]..b"h", false, see)
    }

    fn write(&self, changes: &[IndexChange], applied: u64) -> Result<(), IndexError> {
        free_after(&self.path, 0)?;
        let batch = self.batch(changes, applied)?;
        let left_bytes = free_after(&self.path, batch.size_in_bytes() as u64)?;
        let _pending = self.watchdog.write();
        if !self.with_open(|open| Ok(open.is_writable))? {
            self.reopen(Open::as_space_allows)?;
        }
        if !self.with_open(|open| Ok(open.is_writable))? {
            return Err(IndexError::NoSpace("it could not be opened for writing".to_owned()));
        }
        self.write_table(batch, left_bytes)
    }

    fn applied(&self) -> Result<u64, IndexError> {
        let Some(bytes) = self.get(MARK_KEY)? else { return Ok(0) };
        let bytes = bytes.try_into().map_err(|_| unreadable(RecordError::Malformed { what: "mark" }))?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn progress(&self) -> Result<u64, IndexError> {
        self.with_open(|open| Ok(open.db.latest_sequence_number()))
    }

    fn written_bytes(&self) -> u64 {
        self.options.get_ticker_count(Ticker::FlushWriteBytes)
            + self.options.get_ticker_count(Ticker::CompactWriteBytes)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::ChunkVersion;

    use super::*;
    use crate::disk::small_fs::SmallFs;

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

    /// The next batch, with `count` headers that compress badly.
    fn next(index: &RocksIndex, count: u64) -> (Vec<IndexChange>, u64) {
        let number = index.applied().unwrap() + 1;
        let change = |index: u64| {
            let digest = (number << 32 | index).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            IndexChange::Header(ChunkKey { ino: Ino(number), index }, Some(Header { digest, ..header() }))
        };
        ((0..count).map(change).collect(), number)
    }

    fn write(index: &RocksIndex, count: u64) -> Result<(), IndexError> {
        let (changes, number) = next(index, count);
        index.write(&changes, number)
    }

    /// Asserts that the index has `batches` batches of a thousand headers.
    fn has(index: &RocksIndex, batches: u64) {
        assert_eq!((index.applied().unwrap(), index.progress().unwrap()), (batches, batches * 2001));
        assert_eq!(index.headers(None, None, usize::MAX).unwrap().len() as u64, batches * 1000);
    }

    /// This includes chunks that were removed or moved to another chain.
    #[test]
    fn a_chain_is_listed_by_itself() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::create(&dir.path().join("index")).unwrap();
        let key = |n| ChunkKey { ino: Ino(n), index: n };
        let put = |n, chain: Option<u32>| {
            IndexChange::Header(key(n), chain.map(|chain| Header { chain: ChainId(chain), ..header() }))
        };
        index.write(&[0, 1, 2, 3, 4, u64::MAX].map(|n| put(n, Some(1))), 1).unwrap();
        index.write(&[put(1, Some(2)), put(2, None), put(3, Some(1)), put(5, Some(0))], 2).unwrap();
        let listed = |chain: Option<u32>, after: Option<u64>, max| -> Vec<u64> {
            let found = index.headers(chain.map(ChainId), after.map(key), max).unwrap();
            found.into_iter().map(|(key, _)| key.index).collect()
        };
        assert_eq!(listed(Some(1), None, 9), [0, 3, 4, u64::MAX]);
        assert_eq!(listed(Some(1), Some(0), 2), [3, 4]);
        assert_eq!([0, 2, 3].map(|chain| listed(Some(chain), None, 9)), [vec![5], vec![1], vec![]]);
        assert_eq!(listed(None, None, 9), [0, 1, 3, 4, 5, u64::MAX]);
        assert!(listed(None, Some(u64::MAX), 9).is_empty());
    }

    /// Rule 1.
    #[test]
    fn index_resumes_when_space_returns() {
        let Some(disk) = SmallFs::new(64) else { return };
        let path = disk.path().join("index");
        let mut index = RocksIndex::create(&path).unwrap();
        for round in 1..=3 {
            write(&index, 1000).unwrap();
            disk.fill();
            for _restart in 0..2 {
                assert!(matches!(write(&index, 1000), Err(IndexError::NoSpace(_))));
                has(&index, round);
                drop(index);
                disk.fill();
                index = RocksIndex::open(&path, Watchdog::default()).unwrap();
            }
            disk.empty();
        }
        write(&index, 1000).unwrap();
        assert!(index.with_open(|open| Ok(open.compacts.load(Ordering::Relaxed))).unwrap());
    }

    /// Rule 2.
    #[test]
    fn disk_filled_during_write_is_no_failure() {
        let Some(disk) = SmallFs::new(64) else { return };
        let index = RocksIndex::create(&disk.path().join("index")).unwrap();
        for round in 1..=3 {
            write(&index, 1000).unwrap();
            let (changes, number) = next(&index, 1000);
            let batch = index.batch(&changes, number).unwrap();
            disk.fill();
            assert!(matches!(index.write_table(batch, u64::MAX), Err(IndexError::NoSpace(_))));
            has(&index, round);
            disk.empty();
        }
        write(&index, 1000).unwrap();
        has(&index, 4);
    }
}

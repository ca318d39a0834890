//! A brick directory: its identity, its formatting and its lock.
//!
//! 1. A directory of another cluster, brick or format, or with missing parts, is rejected with a one-line error and
//!    left unchanged (`other_directories_are_refused`).
//! 2. Two processes never serve one directory (`a_second_holder_is_refused_by_name`).
//! 3. Formatting never touches data that is there (`formatting_spares_what_is_there`).
//! 4. The identity is stored twice, so that the brick survives damage to one file
//!    (`a_damaged_identity_is_mended_from_its_copy`).

mod error;
mod index_dir;
mod sharing;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wire::id::{BootId, BrickId, ClusterId, StoreId};
use wire::map::ClusterMap;
use wire::publish::publish;

use crate::ChunkStore;
use crate::blocks::free_list::FreeListFile;
use crate::disk::Io;
use crate::disk::file::{FileDisk, IoBackend, file_name, space_at};
use crate::engine::open::Medium;
use crate::engine::{Engine, Limits};
use crate::index::rocks::RocksIndex;
use crate::journal::log;
use crate::state::incarnations::{self, INCARNATIONS_FILE, Incarnations};
use crate::state::path_hints::{HINTS_FILE, PathHints};
use crate::state::saved_map::{self, MAP_FILE};
pub use error::DirError;
pub use index_dir::{find_index, move_index};
use sharing::Sharing;

/// Version of the directory's format.
///
/// | version | since | why |
/// |---|---|---|
/// | 1 | 0.1.0 | the first: the index has its own log; never in use, so it is rejected and not converted |
/// | 2 | 0.2.0 | one journal with the index as its cache, an owner table and paths; in no release, and rejected |
/// | 3 | 0.2.0 | data has [another checksum](crate::checksum) than CRC32C; the index also lists headers by chain |
pub const FORMAT_VERSION: u32 = 3;
/// The file with the directory's identity.
pub const IDENTITY_FILE: &str = "brick.json";
/// The second copy of the identity.
const IDENTITY_COPY: &str = "brick.json.copy";
/// The subdirectory in which the brick server keeps its own files. The store ignores it.
pub const NODE_DIR: &str = "node";
const LOCK_FILE: &str = "lock";
/// The directory of the index, or a symbolic link to it.
pub const INDEX_DIR: &str = "index";
/// The two segments of the journal.
pub const JOURNAL_FILES: [&str; 2] = ["journal.0", "journal.1"];
/// The two spill files.
pub const SPILL_FILES: [&str; 2] = ["summary.0", "summary.1"];
/// First part of the names of the data files.
pub const DATA_NAME: &str = "data";
/// First part of the names of the owner table's files.
pub const OWNERS_NAME: &str = "owners";
/// First part of the name of a subdirectory with the files of a removed brick. A new brick may lie beside it.
pub const REMOVED_PREFIX: &str = "removed-brick-";
const OWNERS_FILE: &str = "owners.0";
/// Bytes of a segment of the journal.
const SEGMENT_BYTES: u64 = 16 << 20;
/// The environment variable that overrides [`Limits::io`].
const IO_VARIABLE: &str = "BRICKYARD_DISK_IO";
const MAGIC: &str = "brickyard brick";
/// The free space that a new brick needs: its journal, an empty index and a margin.
const NEW_BYTES: u64 = 2 * SEGMENT_BYTES + (8 << 20);

fn at(path: &Path) -> impl FnOnce(io::Error) -> DirError + '_ {
    move |why| DirError::Io { path: path.to_owned(), why }
}

/// The content of `brick.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct IdentityFile {
    magic: String,
    format: u32,
    cluster: String,
    brick: u32,
    store: String,
}

/// The identity of a brick directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The brick.
    pub brick: BrickId,
    /// The random id from its formatting.
    pub store: StoreId,
}

/// Random bytes from the operating system.
///
/// # Errors
/// If `/dev/urandom` is unreadable.
pub fn random<const N: usize>() -> Result<[u8; N], DirError> {
    let path = Path::new("/dev/urandom");
    let mut bytes = [0; N];
    File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).map_err(at(path))?;
    Ok(bytes)
}

/// The first entry of an unformatted directory that an interrupted formatting cannot have left.
///
/// # Errors
/// If it can't be read.
pub fn foreign_entry(dir: &Path) -> Result<Option<String>, DirError> {
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        let entry = entry.map_err(at(dir))?;
        let name = entry.file_name();
        let metadata = entry.metadata().map_err(at(&entry.path()))?;
        let ours = match name.to_str() {
            Some(LOCK_FILE | INDEX_DIR | NODE_DIR | "lost+found" | "brick.json.new") => true,
            Some(name) if name.starts_with(REMOVED_PREFIX) => metadata.is_dir(),
            // A directory without an identity has never stored data.
            Some(name) if JOURNAL_FILES.contains(&name) => is_ours_or_blank(&entry.path(), log::is_segment)?,
            Some(INCARNATIONS_FILE) => is_ours_or_blank(&entry.path(), incarnations::is_slot)?,
            Some(name) => (name == file_name(0) || name == OWNERS_FILE) && metadata.len() == 0,
            None => false,
        };
        if !ours {
            return Ok(Some(name.display().to_string()));
        }
    }
    Ok(None)
}

/// Checks that the disk has space for a new brick. The directory need not exist. Space that an interrupted formatting
/// has taken counts as free.
///
/// # Errors
/// [`DirError::NoSpace`], or [`DirError::Io`] if the free space is unknown.
pub fn ensure_space(dir: &Path) -> Result<(), DirError> {
    let there = std::path::absolute(dir).map_err(at(dir))?;
    let there = there.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let free = space_at(there).map_err(at(there))?.available_bytes;
    let taken = |name| fs::metadata(dir.join(name)).map_or(0, |found| found.blocks() * 512);
    let taken: u64 = JOURNAL_FILES.into_iter().map(taken).sum();
    if free + taken < NEW_BYTES { Err(DirError::NoSpace { dir: dir.to_owned(), free }) } else { Ok(()) }
}

/// Formats a brick directory. It starts over after an interrupted formatting.
///
/// # Errors
/// [`DirError::NotEmpty`] if the directory has a foreign entry, [`DirError::NoSpace`].
pub fn format(dir: &Path, cluster: ClusterId, brick: BrickId) -> Result<StoreId, DirError> {
    let store = StoreId(random()?);
    format_as(dir, cluster, brick, store)?;
    Ok(store)
}

/// Like [`format()`], with a given store id.
///
/// # Errors
/// See [`format()`].
pub fn format_as(dir: &Path, cluster: ClusterId, brick: BrickId, store: StoreId) -> Result<(), DirError> {
    ensure_space(dir)?;
    fs::create_dir_all(dir).map_err(at(dir))?;
    close_to_others(dir).map_err(at(dir))?;
    let _lock = lock_dir(dir)?;
    if let Some(what) = foreign_entry(dir)? {
        return Err(DirError::NotEmpty { dir: dir.to_owned(), what });
    }
    let index = dir.join(INDEX_DIR);
    if index.exists() {
        fs::remove_dir_all(&index).map_err(at(&index))?;
    }
    drop(RocksIndex::create(&index).map_err(|why| DirError::Index { dir: dir.to_owned(), why })?);
    index_dir::claim(&index, store)?;
    for name in [file_name(0).as_str(), OWNERS_FILE, JOURNAL_FILES[0], JOURNAL_FILES[1]] {
        let path = dir.join(name);
        File::create(&path).and_then(|file| file.sync_all()).map_err(at(&path))?;
    }
    let segments = open_both(dir, JOURNAL_FILES, &IoBackend::buffered())?;
    log::format(&segments, store_number(store), SEGMENT_BYTES).map_err(at(&dir.join(JOURNAL_FILES[0])))?;
    Incarnations::create(dir).map_err(at(&dir.join(INCARNATIONS_FILE)))?;
    let identity = IdentityFile {
        magic: MAGIC.to_owned(),
        format: FORMAT_VERSION,
        cluster: cluster.to_string(),
        brick: brick.0,
        store: store.to_string(),
    };
    let file = dir.join(IDENTITY_FILE);
    let mut text = serde_json::to_string_pretty(&identity)
        .map_err(|e| DirError::Damaged { file: file.clone(), detail: e.to_string() })?;
    text.push('\n');
    write_identity(dir, IDENTITY_COPY, &text)?;
    write_identity(dir, IDENTITY_FILE, &text)?;
    // Make the directory's own entry durable.
    match dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        Some(parent) => File::open(parent).and_then(|parent| parent.sync_all()).map_err(at(parent)),
        None => Ok(()),
    }
}

/// Atomically writes one of the two identity files.
fn write_identity(dir: &Path, name: &str, text: &str) -> Result<(), DirError> {
    let file = dir.join(name);
    publish(&file, &dir.join("brick.json.new"), text.as_bytes(), 0o666).map_err(at(&file))
}

/// Rewrites the file or its copy from the other, where one is missing or damaged.
fn repair_identity(dir: &Path) -> Result<(), DirError> {
    let is_bad =
        |name| matches!(read_identity(dir, name), Err(DirError::NoBrick { .. } | DirError::Damaged { .. }));
    for (name, other) in [(IDENTITY_FILE, IDENTITY_COPY), (IDENTITY_COPY, IDENTITY_FILE)] {
        if is_bad(name) {
            let text = fs::read_to_string(dir.join(other)).map_err(at(&dir.join(other)))?;
            write_identity(dir, name, &text)?;
            if name == IDENTITY_FILE {
                tracing::warn!(file = %dir.join(name).display(), "the identity file was missing or damaged, and was restored from its copy");
            }
        }
    }
    Ok(())
}

/// Whether a file with one of the store's names has the right magic, or is still blank.
fn is_ours_or_blank(path: &Path, is_ours: fn(&[u8]) -> bool) -> Result<bool, DirError> {
    let mut head = [0; 4];
    let read = File::open(path).and_then(|mut file| file.read(&mut head)).map_err(at(path))?;
    Ok(read == 0 || head == [0; 4] || is_ours(&head))
}

fn open_both(dir: &Path, names: [&str; 2], backend: &IoBackend) -> Result<[FileDisk; 2], DirError> {
    let open = |name| FileDisk::open_single(dir, name, backend).map_err(at(&dir.join(name)));
    Ok([open(names[0])?, open(names[1])?])
}

/// Creates missing spill files, empty. If a needed one was lost, opening fails because the journal does not match the
/// index.
fn create_spill_files(dir: &Path) -> Result<(), DirError> {
    for path in SPILL_FILES.map(|name| dir.join(name)).iter().filter(|path| !path.exists()) {
        File::create(path).and_then(|_| File::open(dir)?.sync_all()).map_err(at(path))?;
    }
    Ok(())
}

/// The store id as journal records carry it.
pub fn store_number(store: StoreId) -> u64 {
    store.0.iter().take(8).rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Reads the identity of a directory.
///
/// # Errors
/// [`DirError::NoBrick`], [`DirError::Damaged`], [`DirError::NewerFormat`],
/// [`DirError::OlderFormat`], [`DirError::Io`].
pub fn identify(dir: &Path) -> Result<Identity, DirError> {
    match read_identity(dir, IDENTITY_FILE) {
        Err(error @ (DirError::NoBrick { .. } | DirError::Damaged { .. })) => {
            read_identity(dir, IDENTITY_COPY).map_err(|_| error)
        }
        found => found,
    }
}

/// Reads the identity of a directory that must belong to `cluster`, and be `brick` if that is given.
///
/// # Errors
/// Those of [`identify`], [`DirError::OtherCluster`], [`DirError::OtherBrick`].
pub fn identify_as(dir: &Path, cluster: ClusterId, brick: Option<BrickId>) -> Result<Identity, DirError> {
    let identity = identify(dir)?;
    if identity.cluster != cluster {
        return Err(DirError::OtherCluster { dir: dir.to_owned(), found: identity.cluster, ours: cluster });
    }
    if let Some(wanted) = brick.filter(|wanted| *wanted != identity.brick) {
        return Err(DirError::OtherBrick { dir: dir.to_owned(), found: identity.brick, wanted });
    }
    Ok(identity)
}

fn read_identity(dir: &Path, name: &str) -> Result<Identity, DirError> {
    let file = dir.join(name);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            return Err(DirError::NoBrick { dir: dir.to_owned() });
        }
        Err(e) if e.kind() == io::ErrorKind::InvalidData => {
            return Err(DirError::Damaged { file, detail: e.to_string() });
        }
        Err(e) => return Err(at(&file)(e)),
    };
    let damaged = |detail: String| DirError::Damaged { file: file.clone(), detail };
    // Check the format first: a newer one may change every other field.
    let any: serde_json::Value = serde_json::from_str(&text).map_err(|e| damaged(e.to_string()))?;
    if any.get("magic").and_then(|m| m.as_str()) != Some(MAGIC) {
        return Err(damaged("it is not a brick's identity file".to_owned()));
    }
    match any.get("format").and_then(serde_json::Value::as_u64) {
        Some(found) if found > u64::from(FORMAT_VERSION) => {
            return Err(DirError::NewerFormat {
                dir: dir.to_owned(),
                found: found.try_into().unwrap_or(u32::MAX),
            });
        }
        Some(found @ (1 | 2)) => {
            return Err(DirError::OlderFormat { dir: dir.to_owned(), found: found as u32 });
        }
        Some(found) if found == u64::from(FORMAT_VERSION) => {}
        _ => return Err(damaged("its format is unknown".to_owned())),
    }
    let parsed: IdentityFile = serde_json::from_value(any).map_err(|e| damaged(e.to_string()))?;
    Ok(Identity {
        cluster: parsed.cluster.parse().map_err(|e| damaged(format!("{e}")))?,
        brick: BrickId(parsed.brick),
        store: parsed.store.parse().map_err(|e| damaged(format!("{e}")))?,
    })
}

/// Locks a directory for this process.
fn lock_dir(dir: &Path) -> Result<File, DirError> {
    let path = dir.join(LOCK_FILE);
    let open = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut file = open.map_err(at(&path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(fs::TryLockError::WouldBlock) => {
            let mut holder = String::new();
            // The process id only improves the message.
            let _ = file.read_to_string(&mut holder);
            let holder = Some(holder.trim().to_owned()).filter(|h| !h.is_empty());
            return Err(DirError::InUse {
                dir: dir.to_owned(),
                holder: holder.unwrap_or_else(|| "unknown".to_owned()),
            });
        }
        Err(fs::TryLockError::Error(why)) => return Err(at(&path)(why)),
    }
    // The text has a fixed length and the file is never truncated, so this works on a full disk.
    writeln!(file, "{:<10}", std::process::id()).map_err(at(&path))?;
    Ok(file)
}

/// A brick directory that this process has locked. Dropping it releases the lock.
#[derive(Debug)]
pub struct LockedDir {
    /// The directory's identity.
    pub identity: Identity,
    dir: PathBuf,
    _lock: File,
    sharing: Sharing,
}

/// The engine over real files.
pub type FileStore = Engine<FileDisk, RocksIndex>;

/// Restricts the directory to its owner, because it holds the data of all users.
fn close_to_others(dir: &Path) -> io::Result<()> {
    let mode = fs::metadata(dir)?.permissions().mode();
    if mode & 0o077 != 0 {
        fs::set_permissions(dir, fs::Permissions::from_mode(mode & 0o7700))?;
    }
    Ok(())
}

impl LockedDir {
    /// Locks a directory, if it has the expected identity and is complete.
    ///
    /// # Errors
    /// See [`DirError`]; nothing was changed.
    pub fn acquire(dir: &Path, cluster: ClusterId, brick: Option<BrickId>) -> Result<LockedDir, DirError> {
        let identity = identify_as(dir, cluster, brick)?;
        let device = fs::metadata(dir).map_err(at(dir))?.dev();
        let data = file_name(0);
        for part in [&data, JOURNAL_FILES[0], JOURNAL_FILES[1], OWNERS_FILE] {
            let part = part.to_owned();
            if !dir.join(&part).exists() {
                return Err(DirError::Missing { dir: dir.to_owned(), part });
            }
        }
        find_index(dir, identity.store)?;
        let lock = lock_dir(dir)?;
        close_to_others(dir).map_err(at(dir))?;
        repair_identity(dir)?;
        Ok(LockedDir { identity, dir: dir.to_owned(), _lock: lock, sharing: Sharing::join(device) })
    }

    /// Records a new incarnation, and makes the store maintain its journal's high-water mark.
    ///
    /// # Errors
    /// [`DirError::Io`].
    pub fn begin_incarnation(&self, boot: BootId, store: &FileStore) -> Result<Incarnations, DirError> {
        let begun = Incarnations::begin(&self.dir, boot, store.records());
        let (incarnations, reached) = begun.map_err(at(&self.dir.join(INCARNATIONS_FILE)))?;
        store.record_high_water_mark(reached);
        Ok(incarnations)
    }

    /// The saved cluster map, if it is of this cluster.
    ///
    /// # Errors
    /// [`DirError::Io`].
    pub fn saved_map(&self) -> Result<Option<ClusterMap>, DirError> {
        let seen = saved_map::read(&self.dir).map_err(at(&self.dir.join(MAP_FILE)))?;
        Ok(seen.filter(|map| map.cluster == self.identity.cluster))
    }

    /// Replaces the saved cluster map.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn save_map(&self, map: &ClusterMap) -> io::Result<()> {
        saved_map::write(&self.dir, map)
    }

    /// The directory's path, for files that correctness does not depend on.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the path no longer leads to this brick.
    pub fn path(&self) -> io::Result<&Path> {
        if self.is_present() { Ok(&self.dir) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Opens the store in it.
    ///
    /// # Errors
    /// [`DirError::Io`], [`DirError::Index`], [`DirError::Store`].
    pub fn open(&self, limits: Limits) -> Result<FileStore, DirError> {
        let dir = self.dir.clone();
        let mode = match std::env::var(IO_VARIABLE).as_deref() {
            Ok("threads") => Io::Threads,
            Ok("buffered") => Io::Buffered,
            _ => limits.io,
        };
        let backend = IoBackend::choose(mode);
        let watchdog = backend.watchdog();
        let is_elsewhere = dir.join(INDEX_DIR).is_symlink();
        let watchdog = if is_elsewhere { watchdog.second_disk() } else { watchdog };
        let index_path = index_dir::writable_index(&dir, self.identity.store)?;
        let index = RocksIndex::open(&index_path, watchdog.clone())
            .map_err(|why| DirError::Index { dir: dir.clone(), why })?;
        create_spill_files(&dir)?;
        let data = FileDisk::open(&dir, DATA_NAME, &backend).map_err(at(&dir.join(file_name(0))))?;
        let medium = Medium {
            data: data.with_index_in(is_elsewhere.then_some(index_path)),
            journal: open_both(&dir, JOURNAL_FILES, &backend)?,
            spills: open_both(&dir, SPILL_FILES, &backend)?,
            // The owner table gets small, scattered updates, which suit the page cache.
            owners: FileDisk::open(&dir, OWNERS_NAME, &backend.through_cache())
                .map_err(at(&dir.join(OWNERS_FILE)))?,
            index,
            hints: PathHints::open(&dir, backend.watchdog().clone()).map_err(at(&dir.join(HINTS_FILE)))?,
            free_list: FreeListFile::in_dir(dir.clone(), store_number(self.identity.store)),
            store: store_number(self.identity.store),
        };
        Engine::open(medium, limits, self.sharing.count.clone()).map_err(|why| DirError::Store { dir, why })
    }

    /// Identifies the directory's filesystem among those of all machines. 0 if it is unknown.
    pub fn filesystem(&self) -> u64 {
        self.sharing.filesystem
    }

    /// Whether the path still leads to this brick.
    pub fn is_present(&self) -> bool {
        identify(&self.dir).is_ok_and(|found| found == self.identity)
    }
}

//! Salvage extracts plain files from one brick directory, without a cluster or another brick.
//!
//! It finds the chunks through the index and the journal. If the index is unreadable, it uses the owner table and the
//! journal. It changes nothing in the brick directory, which may be on a read-only mount.
//!
//! 1. Salvage verifies every block that it writes (`corrupt_blocks_are_reported_and_skipped`).
//! 2. It never writes to the source (`files_are_extracted_from_a_pulled_disk`).
//! 3. It reports content that may be stale because a part of the journal is lost
//!    (`damaged_journal_never_hides_stale_data`).
//! 4. The output does not depend on the order of the bricks. It has the newest copy of each chunk, or all copies that
//!    cannot be ordered (`order_of_bricks_does_not_matter`, `stale_brick_changes_nothing`).
//! 5. Without the index the files are the same, except for clones, holes and deletions
//!    (`owner_table_replaces_a_lost_index`).
//! 6. A file with layers has the content of all of them (`layers_are_composed`).
//! 7. Any k disks of a placement group give its erasure-coded files (`any_k_disks_give_a_coded_file`).

mod catalog;
mod copies;
mod extract;
mod finish;
mod fragments;
mod journal_scan;
mod layers;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use wire::chunk::ChunkKey;
use wire::id::Ino;

use crate::dir::{
    self, DATA_NAME, DirError, IDENTITY_FILE, INDEX_DIR, JOURNAL_FILES, OWNERS_NAME, SPILL_FILES,
};
use crate::disk::file::{FileDisk, file_name};
use crate::index::IndexError;
use crate::index::rocks::RocksIndex;
use crate::journal::spill::{self, Spill};
use crate::journal::write_buffer::WriteBuffer;
use crate::owners::{self, Owner};
use crate::state::path_hints::{self, HINTS_FILE};
use crate::state::saved_map;
use catalog::{Chunk, Journal, OwnerTable};
use extract::Output;
use state::{STATE_DIR, State};

/// The directory for RocksDB's log, inside the state directory. It is removed at the end.
const LOG_DIR: &str = "index-log";

/// Why nothing can be salvaged.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// An I/O error.
    #[error("{path}: {why}", path = path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        why: io::Error,
    },
    /// The directory is not a brick.
    #[error(
        "{dir} is not a brick directory (no {IDENTITY_FILE}, no {}): give the --dir of `brickyard brick`, or bricks/N \
         in the directory of `brickyard up`; check that its disk is mounted",
        file_name(0), dir = dir.display()
    )]
    NoBrick {
        /// The directory.
        dir: PathBuf,
    },
    /// The brick has another format, so all its blocks would appear corrupt.
    #[error(transparent)]
    Format(DirError),
    /// A chunk is longer than the given chunk size.
    #[error(
        "file {ino} has a chunk of {len} bytes, more than the chunk size of {chunk_bytes}: give the chunk size that \
         the file was created with"
    )]
    ChunkSize {
        /// The file.
        ino: Ino,
        /// Length of its chunk.
        len: u32,
        /// The given chunk size.
        chunk_bytes: u32,
    },
    /// The output has files that salvage did not write.
    #[error(
        "{out} is not empty, and is not the output of an earlier salvage ({STATE_DIR} is missing): give an empty \
         directory, and salvage every brick into it", out = .0.display()
    )]
    ForeignOutput(PathBuf),
    /// The output belongs to another user, or its filesystem has no private modes.
    #[error(
        "another user could read all salvaged files in {out}: give a directory that belongs to you, on a filesystem \
         with private modes", out = .0.display()
    )]
    NotPrivate(PathBuf),
    /// An earlier run into this output was interrupted.
    #[error(
        "an earlier salvage into {out} was interrupted, so its files are unreliable; give an empty directory, and \
         salvage every brick into it", out = .0.display()
    )]
    Interrupted(PathBuf),
    /// The state file in the output is unusable.
    #[error("{file}: {why}; give an empty directory, and salvage every brick into it", file = file.display())]
    State {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// Earlier runs into this output used another chunk size.
    #[error(
        "earlier bricks were salvaged into {out} with chunks of {found} MiB, not {given} MiB: give the same size \
         (--chunk-mib), or an empty directory", out = out.display()
    )]
    OtherChunks {
        /// The output.
        out: PathBuf,
        /// The earlier chunk size, in MiB.
        found: u32,
        /// The given chunk size, in MiB.
        given: u32,
    },
    /// The output is of another cluster.
    #[error("{out} holds files of cluster {found}, and this brick is of cluster {ours}: give another directory", out = out.display())]
    OtherCluster {
        /// The output.
        out: PathBuf,
        /// Its cluster.
        found: String,
        /// The brick's.
        ours: String,
    },
    /// The output is inside of the source.
    #[error("{path} is in the directory that is salvaged", path = .0.display())]
    Inside(PathBuf),
}

/// The progress of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Chunks written.
    pub chunks: u64,
    /// Bytes of them.
    pub bytes: u64,
}

/// The defects of a salvaged file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Partial {
    /// The byte offsets of lost 4 KiB blocks. The file has zeros there.
    pub bad_blocks: Vec<u64>,
    /// Chunks that are not on this brick: they are on others, or are holes.
    pub absent_chunks: u64,
    /// The bytes of an erasure-coded file that the bricks so far cannot supply. The file has zeros there, or ends early.
    pub undecoded_bytes: u64,
    /// Whether a lost part of the journal may have held newer content.
    pub older: bool,
    /// Files beside this one with other bricks' copies, which may be newer. The paths are relative to the output.
    pub kept: Vec<PathBuf>,
    /// The bricks that have removed a chunk of the file. The file was deleted or truncated, and perhaps rewritten
    /// later.
    pub removed_on: BTreeSet<String>,
}

impl Partial {
    /// Adds the defects of one of the file's layers.
    fn add(&mut self, layer: &Partial) {
        self.bad_blocks.extend(&layer.bad_blocks);
        self.absent_chunks += layer.absent_chunks;
        self.undecoded_bytes += layer.undecoded_bytes;
        self.older |= layer.older;
        self.kept.extend_from_slice(&layer.kept);
        self.removed_on.extend(layer.removed_on.iter().cloned());
    }
}

/// What was salvaged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// Bricks in the output, with this one.
    pub bricks: u64,
    /// Files of this brick.
    pub files: u64,
    /// Those of them without a defect.
    pub whole: u64,
    /// Chunks and bytes of them.
    pub done: Progress,
    /// Whether the index was intact.
    pub by_index: bool,
    /// The files with defects, including those of earlier runs, by path relative to the output.
    pub partial: BTreeMap<PathBuf, Partial>,
    /// Messages about other damage.
    pub notes: Vec<String>,
}

impl Report {
    /// Blocks that are lost.
    pub fn bad_blocks(&self) -> u64 {
        self.partial.values().map(|partial| partial.bad_blocks.len() as u64).sum()
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> SalvageError + '_ {
    move |why| SalvageError::Io { path: path.to_owned(), why }
}

/// Writes the files of the brick in `dir` to `out`. `chunk_bytes` is the files' chunk size. Several bricks can be
/// salvaged into one output, one after another and in any order. `out` must be empty before the first.
///
/// # Errors
/// See [`SalvageError`]. Damage to the brick is not an error: the report lists it.
pub fn salvage(
    dir: &Path,
    out: &Path,
    chunk_bytes: u32,
    progress: &mut dyn FnMut(Progress),
) -> Result<Report, SalvageError> {
    let dir = &dir.canonicalize().map_err(at(dir))?;
    // Check the output's location before creating anything.
    let absolute = std::path::absolute(out).map_err(at(out))?;
    let above = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    if above.is_some_and(|above| above.starts_with(dir)) {
        return Err(SalvageError::Inside(out.to_owned()));
    }
    let data_file = dir.join(file_name(0));
    let (source, cluster) = match dir::identify(dir) {
        Ok(found) => ((found.brick.0, dir::store_number(found.store)), Some(found.cluster.to_string())),
        Err(other @ (DirError::OlderFormat { .. } | DirError::NewerFormat { .. })) => {
            return Err(SalvageError::Format(other));
        }
        // Salvage can do without the identity, but not without the data.
        Err(DirError::NoBrick { .. }) if !data_file.exists() => {
            return Err(SalvageError::NoBrick { dir: dir.to_owned() });
        }
        Err(_) => ((u32::MAX, crc32c::crc32c(dir.as_os_str().as_encoded_bytes()).into()), None),
    };
    let data = FileDisk::open_read_only(dir, DATA_NAME, false).map_err(at(&data_file))?;
    let mut state = State::open(out, cluster, chunk_bytes)?;
    state.busy = true;
    state.sources.insert(source);
    state.save(out)?;
    let mut report = Report::default();
    let names = path_hints::read(&dir.join(HINTS_FILE)).unwrap_or_else(|error| {
        report.notes.push(format!("the file paths cannot be read: {error}"));
        BTreeMap::new()
    });
    layers::read_conversions(dir, &mut state, &mut report.notes);
    // Without the map, salvage knows a fragment by its header.
    let (journal, map) = (read_journal(dir), saved_map::read(dir).unwrap_or_default());
    let mut files = Output::new(out.to_owned(), state, source, data, map);
    let log_dir = out.join(STATE_DIR).join(LOG_DIR);
    std::fs::create_dir_all(&log_dir).map_err(at(&log_dir))?;
    let index = own_index(dir)
        .and_then(|index| RocksIndex::open_read_only(&index, &log_dir))
        .and_then(|index| WriteBuffer::open(index, &read_spills(dir)));
    report.by_index = match index {
        Ok(index) => write_by_index(&index, &journal, &mut files, &mut report, progress)?,
        Err(error) => {
            report.notes.push(format!("the index cannot be read: {error}"));
            false
        }
    };
    let table = FileDisk::open_read_only(dir, OWNERS_NAME, false)
        .inspect_err(|error| report.notes.push(format!("the owner table cannot be read: {error}")));
    if report.by_index {
        note_removed(&mut files, &journal, table.ok().as_ref(), &mut report);
    } else {
        let mut owned = OwnerTable::default();
        if let Ok(table) = table {
            owned.read(&table, &mut report.notes);
        }
        owned.add(journal.pending_owners(journal.before()));
        let staleness = Staleness::of(&journal, journal.before(), &mut report);
        for (key, mut chunk) in owned.chunks(&journal) {
            // Keep the chunks that the index gave before its damage showed.
            if [&files.seen, &files.fragments].iter().all(|keys| !keys.contains(&(key.ino.0, key.index))) {
                chunk.older |= staleness.may_be_older(key);
                write_one(&mut files, key, &chunk, &journal, &mut report, progress)?;
            }
        }
    }
    files.decode_stripes(&mut report)?;
    for ino in files.seen.iter().map(|(ino, _)| *ino).collect::<BTreeSet<u64>>() {
        if let Some(name) = names.get(&Ino(ino)) {
            files.state.names.entry(ino).or_default().insert(source, name.clone());
        }
    }
    std::fs::remove_dir_all(&log_dir).map_err(at(&log_dir))?;
    files.finish(&mut report)?;
    Ok(report)
}

/// Records the chunks that this brick has removed, because a stale brick may still have them. It skips a damaged brick,
/// where a missing chunk proves nothing.
fn note_removed(files: &mut Output, journal: &Journal, table: Option<&FileDisk>, report: &mut Report) {
    for key in &files.seen {
        if let Some(gone) = files.state.gone.get_mut(key) {
            gone.remove(&files.source);
        }
    }
    let Some(table) = table.filter(|_| report.notes.is_empty()) else { return };
    let mut had: BTreeMap<(u64, u64), u64> = BTreeMap::new();
    let mut see = |owner: Owner| {
        let key = (owner.key.ino.0, owner.key.index);
        if !files.seen.contains(&key) && !files.state.coded.contains_key(&key.0) {
            let version = had.entry(key).or_default();
            *version = (*version).max(owner.version);
        }
    };
    journal.pending_owners(0).into_values().for_each(&mut see);
    if let Err(error) = owners::each(table, &mut |_, owner| see(owner)) {
        report.notes.push(format!("the owner table: {error}"));
    }
    for (key, version) in had {
        files.state.gone.entry(key).or_default().insert(files.source, version);
    }
}

/// The path of the index, unless that belongs to another brick.
fn own_index(dir: &Path) -> Result<PathBuf, IndexError> {
    match dir::identify(dir).and_then(|identity| dir::find_index(dir, identity.store)) {
        Err(DirError::OtherIndex { .. }) => Err(IndexError::Failed("it belongs to another brick".to_owned())),
        Err(DirError::IndexMissing { index, .. }) => {
            Err(IndexError::Failed(format!("it is missing from {}: is its disk mounted?", index.display())))
        }
        _ => Ok(dir.join(INDEX_DIR)),
    }
}

fn read_journal(dir: &Path) -> Journal {
    let store = dir::identify(dir).map(|identity| dir::store_number(identity.store));
    let open = |name| FileDisk::open_read_only(dir, name, true);
    let segments = open(JOURNAL_FILES[0]).and_then(|a| Ok([a, open(JOURNAL_FILES[1])?]));
    match (store, segments) {
        (Ok(store), Ok(segments)) => Journal::read(&segments, store),
        (Err(error), _) => Journal::none(error.to_string()),
        (_, Err(error)) => Journal::none(format!("it cannot be read: {error}")),
    }
}

/// An unreadable spill counts as absent. If it was needed, its journal records are reported as lost.
fn read_spills(dir: &Path) -> [Option<Spill>; 2] {
    SPILL_FILES.map(|name| {
        let store = dir::store_number(dir::identify(dir).ok()?.store);
        spill::read(&FileDisk::open_read_only(dir, name, true).ok()?, store).ok()?
    })
}

/// Which chunks may be older than what was acknowledged.
struct Staleness {
    upto: u64,
    touched: BTreeMap<ChunkKey, u64>,
}

impl Staleness {
    /// `known` is the last record that the index or the owner table covers.
    fn of(journal: &Journal, known: u64, report: &mut Report) -> Staleness {
        let Some(lost) = journal.lost(known) else { return Staleness { upto: 0, touched: BTreeMap::new() } };
        let note = format!(
            "a part of the journal is lost: {}; this brick's last writes may be missing: affected files are listed as \
             possibly older, and new files may be absent",
            lost.what
        );
        if !report.notes.contains(&note) {
            report.notes.push(note);
        }
        Staleness { upto: lost.upto, touched: journal.touched(known) }
    }

    fn may_be_older(&self, key: ChunkKey) -> bool {
        self.upto > self.touched.get(&key).copied().unwrap_or(0)
    }
}

/// Writes every chunk that the index and the journal know. Returns `false` if the index is damaged.
fn write_by_index(
    index: &WriteBuffer<RocksIndex>,
    journal: &Journal,
    files: &mut Output,
    report: &mut Report,
    progress: &mut dyn FnMut(Progress),
) -> Result<bool, SalvageError> {
    let applied = index.applied();
    let newer = journal.after(applied);
    let staleness = Staleness::of(journal, applied, report);
    let mut after = None;
    loop {
        let page = match index.headers(None, after, 1024) {
            Ok(page) => page,
            Err(error) => {
                report.notes.push(format!("the index is damaged: {error}"));
                return Ok(false);
            }
        };
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (key, header) in page {
            let groups = match index.groups(key) {
                Ok(groups) => groups,
                Err(error) => {
                    report.notes.push(format!("the index is damaged: {error}"));
                    return Ok(false);
                }
            };
            if let Some(mut chunk) = catalog::over(newer.get(key), Some((header, groups))) {
                chunk.older |= staleness.may_be_older(key);
                write_one(files, key, &chunk, journal, report, progress)?;
            }
        }
    }
    for (key, _) in newer.after(None) {
        let known = index.header(key);
        if matches!(known, Ok(None))
            && let Some(mut chunk) = catalog::over(newer.get(key), None)
        {
            chunk.older |= staleness.may_be_older(key);
            write_one(files, key, &chunk, journal, report, progress)?;
        }
    }
    Ok(true)
}

fn write_one(
    files: &mut Output,
    key: ChunkKey,
    chunk: &Chunk,
    journal: &Journal,
    report: &mut Report,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), SalvageError> {
    files.write(key, chunk, journal)?;
    report.done.chunks += 1;
    report.done.bytes += u64::from(chunk.len);
    progress(report.done);
    Ok(())
}

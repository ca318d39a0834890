//! An append-only journal of opaque records in segment files. One flush covers all records that arrived since the last.
//!
//! ```text
//! DIR/<segment, 20 digits>.log   header, records, then zeros (preallocated, so that a flush need
//!                                not write the file's size too)
//! header: magic "BRYDRLOG" | format u32 | cluster [16] | server u64 | segment u64 | crc32c u32
//! record: length u32 | crc32c u32 | number u64 | durable u64 | kind u8 | body
//! ```
//! All numbers are little-endian. A record's checksum covers everything after it. `number` grows by one from record to
//! record, across segments. `durable` is the number of the last record that was durable when this one was appended.
//!
//! | format | since | change |
//! |---|---|---|
//! | 1 | 0.1.0 | the first format |
//!
//! 1. Opening either recovers every record that was reported durable, or fails. An invalid record ends the journal only
//!    if neither a later record nor the high-water mark (`DIR.reached`, [`wire::high_water`]) shows that it was durable
//!    (`torn_last_record_is_truncated`, `damaged_durable_record_is_rejected`, `journal_that_lost_its_end_is_rejected`).
//! 2. A journal of another cluster, server or format is rejected and left unchanged (`foreign_journals_are_rejected`).
//! 3. The journal writes nothing after a disk error, because the disk's content is then unknown
//!    (`nothing_is_durable_after_a_failed_flush`).

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use wire::high_water::HighWaterMark;
use wire::id::ClusterId;

use crate::disk::Disk;
use crate::error::{JOURNAL_ADVICE, JournalError};
use crate::store::hold::DirGuard;

const MAGIC: &[u8; 8] = b"BRYDRLOG";
pub(super) const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 48;
const RECORD_HEADER_BYTES: usize = 25;
/// A segment of this size is full.
pub const SEGMENT_BYTES: u64 = 16 << 20;
/// How far the writer fills the file with zeros beyond the last record.
const PREALLOCATE_BYTES: u64 = 1 << 20;
/// The longest body of a record.
pub const RECORD_BYTES: usize = 64 << 20;
/// This many buffered bytes go to the writer thread even without a sync.
const PIECE_BYTES: usize = 1 << 20;
/// The most jobs that are queued for the writer thread. Further callers block.
const QUEUE: usize = 4096;

/// The server that a journal belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The cluster.
    pub cluster: ClusterId,
    /// The server's id.
    pub server: u64,
}

/// The location of a record's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLocation {
    /// The segment's number.
    pub segment: u64,
    /// The offset in the segment, in bytes.
    pub offset: u64,
    /// The length, in bytes.
    pub length: u32,
}

/// How to open a journal that has lost its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostEnd {
    /// Opening fails.
    Rejected,
    /// The administrator has chosen to continue with the remaining records.
    Accepted,
}

/// The file with the high-water mark of the journal in `dir`. It is outside `dir`, so that it survives the loss of that.
pub fn high_water_path(dir: &Path) -> PathBuf {
    dir.with_extension("reached")
}

/// A callback that is called when all earlier records are durable, or with the error.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Consecutive records of one segment.
#[derive(Debug, Default)]
struct Piece {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
    /// The number of the last record.
    last: u64,
}

enum Work {
    Write(Piece),
    Sync(Done),
}

#[derive(Debug, Default)]
struct Tail {
    segment: u64,
    offset: u64,
    number: u64,
    /// The records that the writer thread has not received yet. It gets them at a sync, or when they are many.
    piece: Piece,
}

/// An open journal. Dropping it waits for the queued writes.
pub struct Journal {
    dir: PathBuf,
    tail: Mutex<Tail>,
    queue: Option<mpsc::SyncSender<Work>>,
    durable: Arc<AtomicU64>,
    readers: Mutex<HashMap<u64, Arc<File>>>,
    thread: Option<JoinHandle<()>>,
    _guard: DirGuard,
}

fn file_name(segment: u64) -> String {
    format!("{segment:020}.log")
}

fn header(owner: Owner, segment: u64) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    bytes[12..28].copy_from_slice(&owner.cluster.0);
    bytes[28..36].copy_from_slice(&owner.server.to_le_bytes());
    bytes[36..44].copy_from_slice(&segment.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[..44]);
    bytes[44..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).map_or(0, u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// A parsed record whose checksum is valid.
struct Raw {
    number: u64,
    durable: u64,
    kind: u8,
    body: std::ops::Range<usize>,
}

fn record_at(bytes: &[u8], at: usize) -> Option<Raw> {
    let length = u32_at(bytes, at) as usize;
    let end = at.checked_add(RECORD_HEADER_BYTES)?.checked_add(length)?;
    if length > RECORD_BYTES || at + RECORD_HEADER_BYTES > bytes.len() || end > bytes.len() {
        return None;
    }
    let number = u64_at(bytes, at + 8);
    // Numbers begin at 1, so preallocated zeros are not a record.
    if number == 0 || crc32c::crc32c(&bytes[at + 8..end]) != u32_at(bytes, at + 4) {
        return None;
    }
    Some(Raw {
        number,
        durable: u64_at(bytes, at + 16),
        kind: bytes[at + 24],
        body: at + RECORD_HEADER_BYTES..end,
    })
}

/// Whether a later record of this segment shows that record `number` was durable.
fn known_durable(bytes: &[u8], from: usize, number: u64) -> bool {
    (from..bytes.len().saturating_sub(RECORD_HEADER_BYTES)).any(|at| {
        let later = u64_at(bytes, at + 8);
        later > number
            && later - number < 1 << 20
            && record_at(bytes, at).is_some_and(|raw| raw.durable >= number)
    })
}

impl Journal {
    /// Opens or creates the journal in `dir`, and passes all its records to `visit` in order.
    ///
    /// # Errors
    /// The journal has another owner, is damaged, or has lost durable records and `lost_end` does not accept that.
    /// Opening also fails if the disk fails or `visit` rejects a record.
    pub fn open(
        dir: &Path,
        owner: Owner,
        disk: Arc<dyn Disk>,
        guard: DirGuard,
        lost_end: LostEnd,
        mut visit: impl FnMut(RecordLocation, u8, &[u8]) -> Result<(), String>,
    ) -> Result<Self, JournalError> {
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| JournalError::Io { path, source }
        };
        fs::create_dir_all(dir).map_err(failed(dir))?;
        let mark_path = high_water_path(dir);
        let mark_file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&mark_path);
        let mark_file = mark_file.map_err(failed(&mark_path))?;
        let marked = HighWaterMark::read(&mark_file, 0).map_err(failed(&mark_path))?.unwrap_or(0);
        let is_lost = |number: u64| number <= marked && lost_end == LostEnd::Rejected;
        let mut segments = Vec::new();
        for entry in fs::read_dir(dir).map_err(failed(dir))? {
            let name = entry.map_err(failed(dir))?.file_name();
            let number =
                name.to_str().and_then(|n| n.strip_suffix(".log")).and_then(|n| n.parse::<u64>().ok());
            segments.extend(number);
        }
        segments.sort_unstable();
        let mut tail = Tail { number: 1, ..Tail::default() };
        let mut next = None;
        let count = segments.len();
        for (at, segment) in segments.into_iter().enumerate() {
            let path = dir.join(file_name(segment));
            let rejected = |detail: String| JournalError::Rejected { path: path.clone(), detail };
            let bytes = fs::read(&path).map_err(failed(&path))?;
            let last = at + 1 == count;
            if at > 0 && segment != tail.segment + 1 {
                return Err(rejected(format!("file {} of the log is missing before it", segment - 1)));
            }
            if last && bytes.iter().all(|b| *b == 0) {
                // The file was created but never written, so the previous one is the last.
                fs::remove_file(&path).map_err(failed(&path))?;
                break;
            }
            check_header(&bytes, owner, segment).map_err(rejected)?;
            let mut offset = HEADER_BYTES;
            while let Some(raw) = record_at(&bytes, offset) {
                if next.is_some_and(|next| raw.number != next) {
                    return Err(rejected(format!("record {} is out of sequence", raw.number)));
                }
                let location =
                    RecordLocation { segment, offset: raw.body.start as u64, length: raw.body.len() as u32 };
                visit(location, raw.kind, &bytes[raw.body.clone()]).map_err(rejected)?;
                next = Some(raw.number + 1);
                offset = raw.body.end;
            }
            let number = next.unwrap_or(1);
            if bytes[offset..].iter().any(|b| *b != 0) {
                if !last || is_lost(number) || known_durable(&bytes, offset + 1, number) {
                    return Err(rejected(format!(
                        "it is damaged at byte {offset}: a record that was durable cannot be read; {JOURNAL_ADVICE}"
                    )));
                }
                tracing::warn!(path = %path.display(), offset, "truncated the torn end that a crash left in the log");
                let file = OpenOptions::new().write(true).open(&path).map_err(failed(&path))?;
                file.set_len(offset as u64).and_then(|()| file.sync_all()).map_err(failed(&path))?;
            }
            if last {
                // The writes of a killed process may not be durable yet, and from here on they count as durable.
                File::open(&path).and_then(|file| file.sync_all()).map_err(failed(&path))?;
            }
            tail = Tail { segment, offset: offset as u64, number, ..Tail::default() };
        }
        if marked >= tail.number {
            let detail = format!("it ends with record {}, and record {marked} was durable", tail.number - 1);
            if is_lost(tail.number) {
                let detail = format!("{detail}: it has lost its end; {JOURNAL_ADVICE}");
                return Err(JournalError::Rejected { path: dir.to_owned(), detail });
            }
            tracing::warn!(path = %dir.display(), "{detail}: continuing with the remaining records");
        }
        let high_water = HighWaterMark::create(mark_file, 0, tail.number - 1).map_err(failed(&mark_path))?;
        let durable = Arc::new(AtomicU64::new(tail.number - 1));
        let (queue, work) = mpsc::sync_channel(QUEUE);
        let writer = Writer {
            dir: dir.to_owned(),
            owner,
            disk,
            durable: durable.clone(),
            high_water,
            written: tail.number - 1,
            open: None,
            zeroed: 0,
            failed: None,
        };
        let thread = std::thread::Builder::new()
            .name("namespace-log".to_owned())
            .spawn(move || writer.run(&work))
            .map_err(failed(dir))?;
        if tail.offset == 0 {
            (tail.segment, tail.offset) = (tail.segment + 1, HEADER_BYTES as u64);
        }
        Ok(Self {
            dir: dir.to_owned(),
            tail: Mutex::new(tail),
            queue: Some(queue),
            durable,
            readers: Mutex::default(),
            thread: Some(thread),
            _guard: guard,
        })
    }

    /// Whether the next record should begin a new segment.
    pub fn is_full(&self) -> bool {
        self.tail.lock().offset >= SEGMENT_BYTES
    }

    /// Begins a new segment with the next record.
    ///
    /// # Errors
    /// The writer thread has exited.
    pub fn rotate(&self) -> io::Result<()> {
        let mut tail = self.tail.lock();
        self.submit(&mut tail)?;
        tail.segment += 1;
        tail.offset = HEADER_BYTES as u64;
        Ok(())
    }

    /// The number of the current segment.
    pub fn segment(&self) -> u64 {
        self.tail.lock().segment
    }

    /// Appends a record. The next [`Journal::sync`] writes it and makes it durable.
    ///
    /// # Errors
    /// The record is too long, or the writer thread has exited.
    pub fn push(&self, kind: u8, body: &[u8]) -> io::Result<RecordLocation> {
        let length = u32::try_from(body.len()).ok().filter(|_| body.len() <= RECORD_BYTES);
        let length = length.ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "a record is too long"))?;
        let mut tail = self.tail.lock();
        let Tail { segment, offset, number, .. } = *tail;
        if tail.piece.bytes.is_empty() {
            (tail.piece.segment, tail.piece.offset) = (segment, offset);
        }
        let durable = self.durable.load(Ordering::Acquire);
        let bytes = &mut tail.piece.bytes;
        let at = bytes.len();
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&number.to_le_bytes());
        bytes.extend_from_slice(&durable.to_le_bytes());
        bytes.push(kind);
        bytes.extend_from_slice(body);
        let sum = crc32c::crc32c(&bytes[at + 8..]);
        bytes[at + 4..at + 8].copy_from_slice(&sum.to_le_bytes());
        let is_large = bytes.len() >= PIECE_BYTES;
        tail.piece.last = number;
        tail.offset += (RECORD_HEADER_BYTES + body.len()) as u64;
        tail.number += 1;
        if is_large {
            self.submit(&mut tail)?;
        }
        Ok(RecordLocation { segment, offset: offset + RECORD_HEADER_BYTES as u64, length })
    }

    /// Sends the buffered records to the writer thread. The caller holds the lock, which keeps them in order.
    fn submit(&self, tail: &mut Tail) -> io::Result<()> {
        let piece = std::mem::take(&mut tail.piece);
        if piece.bytes.is_empty() { Ok(()) } else { self.send(Work::Write(piece)) }
    }

    /// Calls `done` when everything pushed before is durable.
    pub fn sync(&self, done: Done) {
        let mut tail = self.tail.lock();
        if let Err(error) = self.submit(&mut tail) {
            return done(Err(error));
        }
        if let Some(queue) = &self.queue
            && let Err(mpsc::SendError(Work::Sync(done))) = queue.send(Work::Sync(done))
        {
            done(Err(closed()));
        }
    }

    fn send(&self, work: Work) -> io::Result<()> {
        match &self.queue {
            Some(queue) => queue.send(work).map_err(|_| closed()),
            None => Err(closed()),
        }
    }

    /// Reads a record's body. The record must have been written: see [`Journal::sync`].
    ///
    /// # Errors
    /// The disk fails.
    pub fn read(&self, location: RecordLocation) -> io::Result<Vec<u8>> {
        let file = {
            let mut readers = self.readers.lock();
            match readers.get(&location.segment) {
                Some(file) => file.clone(),
                None => {
                    let file = Arc::new(File::open(self.dir.join(file_name(location.segment)))?);
                    readers.insert(location.segment, file.clone());
                    file
                }
            }
        };
        let mut body = vec![0; location.length as usize];
        file.read_exact_at(&mut body, location.offset)?;
        Ok(body)
    }

    /// Deletes the segments before `segment`.
    ///
    /// # Errors
    /// The disk fails.
    pub fn delete_before(&self, segment: u64) -> io::Result<()> {
        self.readers.lock().retain(|known, _| *known >= segment);
        let mut old = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let number =
                name.to_str().and_then(|n| n.strip_suffix(".log")).and_then(|n| n.parse::<u64>().ok());
            old.extend(number.filter(|n| *n < segment));
        }
        // The oldest goes first, so that a crash in between leaves no gap.
        old.sort_unstable();
        for number in old {
            fs::remove_file(self.dir.join(file_name(number)))?;
        }
        File::open(&self.dir)?.sync_all()
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        let mut tail = std::mem::take(&mut *self.tail.lock());
        if self.submit(&mut tail).is_err() {
            tracing::error!("the log's writer thread exited early");
        }
        drop(self.queue.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the log's writer thread panicked");
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the log is closed")
}

fn check_header(bytes: &[u8], owner: Owner, segment: u64) -> Result<(), String> {
    if bytes.len() < HEADER_BYTES || &bytes[..8] != MAGIC {
        return Err("it is not a file of a namespace's log".to_owned());
    }
    let format = u32_at(bytes, 8);
    if format != FORMAT {
        return Err(format!("it has format {format}, and this program reads format {FORMAT}"));
    }
    if crc32c::crc32c(&bytes[..44]) != u32_at(bytes, 44) {
        return Err("its header is damaged".to_owned());
    }
    if bytes[12..28] != owner.cluster.0 {
        return Err("it is the log of another cluster".to_owned());
    }
    let server = u64_at(bytes, 28);
    if server != owner.server {
        return Err(format!("it is the log of server {server:016x}, not of {:016x}", owner.server));
    }
    if u64_at(bytes, 36) != segment {
        return Err("its name does not match the number in its header".to_owned());
    }
    Ok(())
}

/// The state of the writer thread.
struct Writer {
    dir: PathBuf,
    owner: Owner,
    disk: Arc<dyn Disk>,
    durable: Arc<AtomicU64>,
    high_water: HighWaterMark,
    /// The number of the last record that was written, in this round or an earlier one.
    written: u64,
    open: Option<(u64, File)>,
    /// The length of the open file, with its preallocated zeros.
    zeroed: u64,
    failed: Option<(ErrorKind, String)>,
}

impl Writer {
    fn run(mut self, work: &mpsc::Receiver<Work>) {
        while let Ok(first) = work.recv() {
            let mut waiting = Vec::new();
            let mut next = Some(first);
            let (mut buffer, mut at) = (Vec::new(), (0, 0));
            while let Some(item) = next {
                match item {
                    Work::Write(Piece { segment, offset, bytes, last }) => {
                        let follows = at == (segment, offset);
                        if !follows {
                            self.flush_buffer(&mut buffer, at);
                        }
                        buffer.extend_from_slice(&bytes);
                        at = (segment, offset + bytes.len() as u64);
                        self.written = last;
                    }
                    Work::Sync(done) => waiting.push(done),
                }
                next = if buffer.len() < 8 << 20 { work.try_recv().ok() } else { None };
            }
            self.flush_buffer(&mut buffer, at);
            if waiting.is_empty() {
                continue;
            }
            if self.failed.is_none()
                && let Some((_, file)) = &self.open
                && let Err(error) = self.disk.sync(file)
            {
                self.fail(&error);
            }
            if self.failed.is_none() && self.written > self.durable.load(Ordering::Acquire) {
                self.durable.store(self.written, Ordering::Release);
                if let Err(error) = self.high_water.record(self.written) {
                    self.fail(&error);
                }
            }
            for done in waiting {
                done(match &self.failed {
                    None => Ok(()),
                    Some((kind, text)) => Err(io::Error::new(*kind, text.clone())),
                });
            }
        }
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::error!(%error, dir = %self.dir.display(), "the disk of the namespace's log failed");
        self.failed = Some((error.kind(), error.to_string()));
    }

    /// Writes the buffer. `end` is the segment and the offset at which it ends.
    fn flush_buffer(&mut self, buffer: &mut Vec<u8>, end: (u64, u64)) {
        if buffer.is_empty() {
            return;
        }
        if self.failed.is_none() {
            let offset = end.1 - buffer.len() as u64;
            if let Err(error) = self.write(end.0, offset, buffer) {
                self.fail(&error);
            }
        }
        buffer.clear();
    }

    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.open.as_ref().is_none_or(|(number, _)| *number != segment) {
            if let Some((_, file)) = self.open.take() {
                self.disk.sync(&file)?;
            }
            let path = self.dir.join(file_name(segment));
            let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
            self.zeroed = file.metadata()?.len();
            if offset == HEADER_BYTES as u64 {
                self.disk.write(&file, &header(self.owner, segment), 0)?;
                self.disk.sync(&file)?;
                File::open(&self.dir)?.sync_all()?;
            }
            self.open = Some((segment, file));
        }
        let Some((_, file)) = &self.open else { return Err(closed()) };
        let end = offset + bytes.len() as u64;
        if end > self.zeroed {
            let from = self.zeroed.max(offset);
            let zeros = vec![0; (end + PREALLOCATE_BYTES - from) as usize];
            self.disk.write(file, &zeros, from)?;
            self.zeroed = end + PREALLOCATE_BYTES;
        }
        self.disk.write(file, bytes, offset)
    }
}

#[cfg(test)]
#[path = "journal_tests.rs"]
mod tests;

//! A disk made of files in the brick directory: a series such as `data.0`, `data.1`, or a single file.
//!
//! The files use O_DIRECT where the filesystem supports it, so the kernel keeps no second copy. `fallocate` reserves
//! space, and the new length is flushed at once. Writes into reserved space still need a flush to survive a crash.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustix::fs::{AtFlags, FallocateFlags, OFlags, StatxFlags, fallocate, statvfs, statx};

use super::aligned::{Aligned, is_aligned};
use super::uring::{Part, Rings};
use super::watchdog::{PendingIo, Watchdog};
use super::{BLOCK, Disk, Io, ReadPart, ReadRing, ServiceTime, Space, Transfer, WritePart};

/// Most bytes of one file: far below the limit of ext4 (16 TiB), and small enough that one
/// file's extent tree stays shallow.
const FILE_BYTES: u64 = 1 << 40;
/// The number of threads that run a batch without io_uring.
const THREADS: usize = 4;

/// The I/O mechanism and the watchdog that a brick's files share.
#[derive(Debug, Clone)]
pub struct IoBackend {
    rings: Option<Arc<Rings>>,
    direct: bool,
    watchdog: Watchdog,
}

impl IoBackend {
    /// The backend for a mode. It falls back to threads if io_uring is unavailable.
    pub fn choose(mode: Io) -> IoBackend {
        let rings = match mode {
            Io::Buffered | Io::Threads => None,
            Io::Auto => Rings::new()
                .inspect_err(|error| tracing::info!(%error, "io_uring is unavailable; using threads"))
                .ok(),
        };
        IoBackend { rings: rings.map(Arc::new), direct: mode != Io::Buffered, watchdog: Watchdog::default() }
    }

    /// Sequential calls through the page cache.
    pub fn buffered() -> IoBackend {
        IoBackend { rings: None, direct: false, watchdog: Watchdog::default() }
    }

    /// A buffered backend that shares this one's watchdog.
    pub fn through_cache(&self) -> IoBackend {
        IoBackend { rings: None, direct: false, watchdog: self.watchdog.clone() }
    }

    /// The watchdog of the disk.
    pub fn watchdog(&self) -> &Watchdog {
        &self.watchdog
    }
}

/// A [`Disk`] made of files.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    name: String,
    single: bool,
    file_bytes: u64,
    backend: IoBackend,
    access: Access,
    files: RwLock<Vec<OpenFile>>,
    /// Held during a flush, so that a second one does not return while the first is still flushing its writes.
    syncing: Mutex<()>,
    /// The index of these files, if it is on another disk.
    index: Option<PathBuf>,
}

/// With less space on its disk, an index cannot take more entries.
const INDEX_FULL_BELOW_BYTES: u64 = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    ReadOnly,
    ReadWrite,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<File>,
    len: u64,
    /// 0: not opened with O_DIRECT.
    align: usize,
    /// Whether it was written since its last flush began. An earlier process may have written a file that was just opened.
    is_dirty: AtomicBool,
}

/// Marks files as dirty when their writes have ended. A flush that runs during a write does not cover it.
struct WrittenFiles<'a>(Vec<&'a OpenFile>);

impl Drop for WrittenFiles<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|target| target.is_dirty.store(true, Ordering::Release));
    }
}

/// Name of the data file with this number.
pub fn file_name(number: usize) -> String {
    format!("data.{number}")
}

/// The space of the filesystem that holds `path`, as an unprivileged process can use it.
///
/// # Errors
/// Any I/O error.
pub fn space_at(path: &Path) -> io::Result<Space> {
    let found = statvfs(path)?;
    Ok(Space {
        total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        available_bytes: found.f_bavail.saturating_mul(found.f_frsize),
    })
}

/// The alignment that O_DIRECT needs for a file, or `None` if O_DIRECT is unusable.
fn direct_align(file: &File) -> Option<usize> {
    match statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) {
        Ok(found) if found.stx_mask & StatxFlags::DIOALIGN.bits() != 0 => {
            match found.stx_dio_offset_align.max(found.stx_dio_mem_align) {
                0 => None,
                1..=512 => Some(512),
                513..=4096 => Some(BLOCK),
                _ => None,
            }
        }
        // An older kernel does not report it, but the filesystem has accepted the flag.
        _ => Some(BLOCK),
    }
}

fn open(path: &Path, access: Access, direct: bool) -> io::Result<OpenFile> {
    let mut options = OpenOptions::new();
    options.read(true).write(access == Access::ReadWrite);
    if direct {
        match options.clone().custom_flags(OFlags::DIRECT.bits() as i32).open(path) {
            Ok(file) => {
                if let Some(align) = direct_align(&file) {
                    let len = file.metadata()?.len();
                    return Ok(OpenFile { file: file.into(), len, align, is_dirty: true.into() });
                }
            }
            // tmpfs and some network filesystems have no O_DIRECT.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            Err(error) => return Err(error),
        }
        tracing::info!(file = %path.display(), "O_DIRECT is unavailable; using the page cache");
    }
    let file = options.open(path)?;
    let len = file.metadata()?.len();
    Ok(OpenFile { file: file.into(), len, align: 0, is_dirty: true.into() })
}

impl FileDisk {
    /// The files have no space to grow while the disk of this index is full.
    #[must_use]
    pub fn with_index_in(mut self, index: Option<PathBuf>) -> FileDisk {
        self.index = index;
        self
    }

    /// Opens the files `NAME.0`, `NAME.1`, ... of a brick. The first must exist.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(dir: &Path, name: &str, backend: &IoBackend) -> io::Result<FileDisk> {
        FileDisk::open_all(dir, name, false, FILE_BYTES, backend, Access::ReadWrite)
    }

    /// Opens the one file of this name, which must exist.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open_single(dir: &Path, name: &str, backend: &IoBackend) -> io::Result<FileDisk> {
        FileDisk::open_all(dir, name, true, FILE_BYTES, backend, Access::ReadWrite)
    }

    /// Opens a series of files, or a single one, for reading only.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open_read_only(dir: &Path, name: &str, single: bool) -> io::Result<FileDisk> {
        FileDisk::open_all(dir, name, single, FILE_BYTES, &IoBackend::buffered(), Access::ReadOnly)
    }

    fn open_all(
        dir: &Path,
        name: &str,
        single: bool,
        file_bytes: u64,
        backend: &IoBackend,
        access: Access,
    ) -> io::Result<FileDisk> {
        let disk = FileDisk {
            dir: dir.to_owned(),
            name: name.to_owned(),
            single,
            file_bytes,
            backend: backend.clone(),
            access,
            index: None,
            files: RwLock::default(),
            syncing: Mutex::default(),
        };
        let mut files: Vec<OpenFile> = Vec::new();
        loop {
            let target = match open(&disk.path(files.len()), access, backend.direct) {
                Ok(target) => target,
                Err(error) if error.kind() == io::ErrorKind::NotFound && !files.is_empty() => break,
                Err(error) => return Err(error),
            };
            let more = target.len >= file_bytes && !single;
            files.push(target);
            if !more {
                break;
            }
        }
        *disk.files.write() = files;
        Ok(disk)
    }

    fn path(&self, number: usize) -> PathBuf {
        self.dir.join(if self.single { self.name.clone() } else { format!("{}.{number}", self.name) })
    }

    /// Splits a range at file boundaries. Each part is a file, an offset in it and a range of the caller's buffer.
    fn split<'f>(
        &self,
        files: &'f [OpenFile],
        offset: u64,
        len: usize,
    ) -> io::Result<Vec<(&'f OpenFile, u64, Range<usize>)>> {
        let mut out = Vec::with_capacity(1);
        let mut at = 0;
        while at < len {
            let position = offset + at as u64;
            let number = (position / self.file_bytes) as usize;
            let inside = position % self.file_bytes;
            let target = files.get(number).ok_or(io::ErrorKind::UnexpectedEof)?;
            let take = (self.file_bytes - inside).min((len - at) as u64) as usize;
            out.push((target, inside, at..at + take));
            at += take;
        }
        Ok(out)
    }

    fn run(
        &self,
        pending: &PendingIo,
        targets: Vec<(&OpenFile, u64)>,
        mut parts: Vec<Part<'_>>,
    ) -> io::Result<()> {
        if let Some(rings) = self.backend.rings.as_ref().filter(|_| parts.len() > 1)
            && let Some(done) = rings.run(&mut parts, &|| pending.mark_progress())
        {
            // Repeat short transfers in full. They are rare: only the end of a file or a signal causes one.
            return done?
                .into_iter()
                .try_for_each(|(part, _)| one(pending, targets[part].0, &mut parts[part]));
        }
        match parts.len() {
            many if self.backend.direct && many > THREADS => {
                let share = parts.len().div_ceil(THREADS);
                std::thread::scope(|scope| {
                    let threads: Vec<_> = targets
                        .chunks(share)
                        .zip(parts.chunks_mut(share))
                        .map(|(targets, parts)| {
                            scope.spawn(move || {
                                targets
                                    .iter()
                                    .zip(parts)
                                    .try_for_each(|((target, _), part)| one(pending, target, part))
                            })
                        })
                        .collect();
                    threads.into_iter().try_for_each(|thread| {
                        thread.join().unwrap_or_else(|_| Err(io::Error::other("an I/O thread panicked")))
                    })
                })
            }
            _ => {
                targets.iter().zip(&mut parts).try_for_each(|((target, _), part)| one(pending, target, part))
            }
        }
    }
}

fn one(pending: &PendingIo, target: &OpenFile, part: &mut Part<'_>) -> io::Result<()> {
    match part {
        Part::Read(_, at, bytes) => target.file.read_exact_at(bytes, *at)?,
        Part::Write(_, at, bytes) => target.file.write_all_at(bytes, *at)?,
    }
    pending.mark_progress();
    Ok(())
}

impl Disk for FileDisk {
    fn read(&self, wanted: &mut [ReadPart<'_>]) -> io::Result<()> {
        let pending = self.backend.watchdog.read().measured(wanted.len());
        let files = self.files.read();
        let (mut targets, mut parts) = (Vec::new(), Vec::new());
        for (offset, bytes) in wanted {
            let mut rest = &mut bytes[..];
            for (target, at, range) in self.split(&files, *offset, rest.len())? {
                let (here, more) = std::mem::take(&mut rest).split_at_mut(range.len());
                rest = more;
                if target.align > 0 && !is_aligned(here, target.align) {
                    let mut bounce = Aligned::zeros(here.len().next_multiple_of(target.align));
                    target.file.read_exact_at(&mut bounce, at)?;
                    here.copy_from_slice(&bounce[..here.len()]);
                    continue;
                }
                targets.push((target, at));
                parts.push(Part::Read(target.file.as_raw_fd(), at, here));
            }
        }
        self.run(&pending, targets, parts)
    }

    fn start_ring(&self) -> Option<ReadRing> {
        self.backend.rings.as_ref()?;
        ReadRing::start(self.backend.watchdog.clone())
            .inspect_err(|error| tracing::info!(%error, "no ring for small reads; using threads"))
            .ok()
    }

    fn locate(&self, parts: &[(u64, Range<usize>)]) -> Option<Vec<Transfer>> {
        // The disk grows under this lock.
        let files = self.files.try_read()?;
        let mut transfers = Vec::with_capacity(parts.len());
        for (position, whole) in parts {
            for (target, offset, part) in self.split(&files, *position, whole.len()).ok()? {
                let into = whole.start + part.start..whole.start + part.end;
                transfers.push(Transfer { file: target.file.clone(), offset, into });
            }
        }
        Some(transfers)
    }

    fn write(&self, given: &[WritePart<'_>]) -> io::Result<()> {
        // The page cache takes a buffered write at once.
        let pending =
            self.backend.watchdog.write().measured(if self.backend.direct { given.len() } else { 0 });
        let files = self.files.read();
        let (mut targets, mut parts) = (Vec::new(), Vec::new());
        let mut written = WrittenFiles(Vec::new());
        for (offset, bytes) in given {
            for (target, at, range) in self.split(&files, *offset, bytes.len())? {
                written.0.push(target);
                let here = &bytes[range];
                if target.align > 0 && !is_aligned(here, target.align) {
                    target.file.write_all_at(&Aligned::of(here), at)?;
                    continue;
                }
                targets.push((target, at));
                parts.push(Part::Write(target.file.as_raw_fd(), at, here));
            }
        }
        self.run(&pending, targets, parts)
    }

    fn sync(&self) -> io::Result<()> {
        let _alone = self.syncing.lock();
        let files = self.files.read();
        // Each call sends the disk a cache flush, even for a clean file.
        for target in files.iter().filter(|target| target.is_dirty.swap(false, Ordering::AcqRel)) {
            let _pending = self.backend.watchdog.write().measured(1);
            target.file.sync_data().inspect_err(|_| target.is_dirty.store(true, Ordering::Release))?;
        }
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let _pending = self.backend.watchdog.write();
        let mut files = self.files.write();
        loop {
            let have: u64 = files.iter().map(|target| target.len).sum();
            if have >= len {
                return Ok(());
            }
            let full = files.last().is_none_or(|target| target.len == self.file_bytes);
            if full {
                let path = self.path(files.len());
                OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
                File::open(&self.dir)?.sync_all()?;
                files.push(open(&path, self.access, self.backend.direct)?);
                continue;
            }
            let Some(last) = files.last_mut() else { continue };
            let grow = (len - have).min(self.file_bytes - last.len);
            match fallocate(&last.file, FallocateFlags::empty(), last.len, grow) {
                Ok(()) => {}
                // Without preallocation, the write itself reports a full disk.
                Err(rustix::io::Errno::OPNOTSUPP) => last.file.set_len(last.len + grow)?,
                Err(error) => {
                    // A failed attempt may have grown the file in part. The space beyond the known length is never
                    // used.
                    return Err(error.into());
                }
            }
            // Journal records that point into the new space may become durable before this file's next flush.
            last.file.sync_all()?;
            last.len += grow;
        }
    }

    fn len(&self) -> u64 {
        self.files.read().iter().map(|target| target.len).sum()
    }

    fn align(&self) -> usize {
        // Most disks with 512-byte sectors use 4 KiB internally, and turn a smaller write into a read-modify-write.
        BLOCK
    }

    fn stalled_for(&self) -> Duration {
        self.backend.watchdog.stalled_for()
    }

    fn service_time(&self) -> ServiceTime {
        self.backend.watchdog.service_time()
    }

    fn space(&self) -> io::Result<Space> {
        let space = space_at(&self.dir)?;
        match &self.index {
            Some(index) if space_at(index)?.available_bytes < INDEX_FULL_BELOW_BYTES => {
                Ok(Space { available_bytes: 0, ..space })
            }
            _ => Ok(space),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Ranges across a file boundary and large batches survive reopening, in every I/O mode and from unaligned memory.
    #[test]
    fn ranges_cross_files() {
        for mode in [Io::Auto, Io::Threads, Io::Buffered] {
            let backend = IoBackend::choose(mode);
            let dir = tempfile::tempdir().unwrap();
            File::create(dir.path().join(file_name(0))).unwrap();
            let open = || {
                FileDisk::open_all(dir.path(), "data", false, 1 << 20, &backend, Access::ReadWrite).unwrap()
            };
            let disk = open();
            assert!(disk.is_empty());
            disk.allocate(5 << 19).unwrap();
            assert_eq!(disk.len(), 5 << 19);
            let data: Vec<u8> = (0..1 << 20).map(|i: u32| (i / 7) as u8).collect();
            disk.write(&[(1 << 19, &data)]).unwrap();
            let aligned = Aligned::of(&data);
            // Every other block, backwards, more than a ring takes.
            let blocks = (0..100u64).rev().map(|i| (i as usize * BLOCK, (2 << 20) + i % 50 * 8192));
            let parts: Vec<_> = blocks.clone().map(|(at, to)| (to, &aligned[at..at + BLOCK])).collect();
            disk.write(&parts[50..]).unwrap();
            disk.sync().unwrap();
            drop(disk);
            let disk = open();
            assert_eq!(disk.len(), 5 << 19);
            let mut read = vec![0; data.len()];
            disk.read(&mut [(1 << 19, &mut read)]).unwrap();
            assert_eq!(read, data);
            let mut memory = Aligned::zeros(50 * BLOCK);
            let places = (2u64 << 20..).step_by(8192);
            let mut parts: Vec<_> = places.zip(memory.chunks_mut(BLOCK)).collect();
            disk.read(&mut parts).unwrap();
            assert_eq!(*memory, data[..50 * BLOCK]);
            assert!(disk.read(&mut [(5 << 19, &mut [0; 512])]).is_err());
            assert!(disk.space().unwrap().available_bytes > 0);
        }
    }

    #[test]
    fn only_written_files_are_flushed() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join(file_name(0))).unwrap();
        let backend = IoBackend::buffered();
        let disk =
            FileDisk::open_all(dir.path(), "data", false, 1 << 20, &backend, Access::ReadWrite).unwrap();
        disk.allocate(8 << 20).unwrap();
        let flushes = || {
            let before = disk.service_time().requests;
            disk.sync().unwrap();
            disk.service_time().requests - before
        };
        assert_eq!([flushes(), flushes()], [8, 0]);
        disk.write(&[(5 << 20, &[1; BLOCK])]).unwrap();
        assert_eq!(flushes(), 1);
        disk.write(&[((2 << 20) - BLOCK as u64, &[1; 2 * BLOCK])]).unwrap();
        assert_eq!([flushes(), flushes()], [2, 0]);
    }
}

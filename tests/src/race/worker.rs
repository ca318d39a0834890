//! One process of a race.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, IoSlice, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use rustix::fs::{AtFlags, CWD, MemfdFlags, RenameFlags, linkat, memfd_create, renameat_with};
use rustix::io::Errno;

use super::history::{Action, Extent, NEVER, Operation, PAGE, WORD, content, now};
use crate::kernel::Mapping;
use crate::seed::Rng;

/// The names that all workers use.
///
/// - A dense file never has a hole, so every zero that is read from it is wrong.
/// - The sparse file takes writes and truncations anywhere.
/// - The mapped file keeps its size. Each worker stores into a page of its own, because stores into one page conflict.
pub const NAMES: [&str; 4] = ["dense-0", "dense-1", "sparse", "mapped"];
/// Stands for the name `kept.ID` in [`Action::Publish`].
pub const KEPT: u64 = NAMES.len() as u64;
const SPARSE: usize = 2;
const MAPPED: usize = 3;
/// The length of the mapped file, in words. It limits the number of workers.
const MAPPED_WORDS: u64 = 16 * PAGE;
/// The length of a read of a whole file, in words.
const WHOLE: u64 = 128 * PAGE;
/// The most buffers of one `writev`.
const MAX_BUFFERS: u64 = 1024;

/// How a file is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Mode {
    Read,
    Update,
    Append,
    ReadAndAppend,
    Direct,
}

/// An open file with its inode number.
#[derive(Debug)]
struct Open {
    file: File,
    ino: u64,
}

impl Open {
    fn of(file: File) -> Result<Open> {
        Ok(Open { ino: file.metadata()?.ino(), file })
    }
}

/// Runs operations in one directory, and logs them.
#[derive(Debug)]
pub struct Worker {
    number: u64,
    dir: PathBuf,
    log: File,
    rng: Rng,
    last_id: u64,
    /// Descriptors stay open across several steps, also after another file has taken their name.
    open: HashMap<(usize, Mode), Rc<Open>>,
    /// A further link to a shared file, which a later step renames.
    linked: Option<(PathBuf, Rc<Open>)>,
}

/// The part of a buffer that begins at a page boundary, as `O_DIRECT` needs it.
fn aligned(buffer: &mut Vec<u8>, words: u64) -> &mut [u8] {
    let (page, len) = ((PAGE * WORD) as usize, (words * WORD) as usize);
    *buffer = vec![0; len + page];
    let start = buffer.as_ptr().align_offset(page);
    &mut buffer[start..start + len]
}

/// One `pread`. It is repeated after `EINTR`, which a read that overlaps a truncation may return.
fn read_once(file: &File, bytes: &mut [u8], at: u64) -> std::io::Result<usize> {
    loop {
        match file.read_at(bytes, at * WORD) {
            Err(error) if error.kind() == ErrorKind::Interrupted => eprintln!("a read returned EINTR"),
            read => return read,
        }
    }
}

impl Worker {
    /// A worker that logs to a new file in `logs`.
    pub fn new(number: u64, dir: &Path, logs: &Path, seed: u64) -> Result<Worker> {
        let (log, last_id) =
            (File::create_new(logs.join(number.to_string()))?, number * Operation::IDS_PER_WORKER);
        Ok(Worker {
            number,
            dir: dir.to_owned(),
            log,
            rng: Rng::new(seed),
            last_id,
            open: HashMap::new(),
            linked: None,
        })
    }

    /// Gives each of [`NAMES`] its first file, durably.
    pub fn create_files(&mut self) -> Result<()> {
        for name in 0..NAMES.len() {
            let open = self.replace(name, if name == MAPPED { MAPPED_WORDS } else { 100 })?;
            self.sync(&open)?;
        }
        Ok(File::open(&self.dir)?.sync_all()?)
    }

    /// Reads every file that any worker has created.
    pub fn read_files(&mut self) -> Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(b"file.") {
                self.read(&Open::of(File::open(entry.path())?)?, 0, WHOLE)?;
            }
        }
        Ok(())
    }

    /// Runs one random step.
    pub fn step(&mut self) -> Result<()> {
        let name = [0, 0, 0, 1, SPARSE, SPARSE, SPARSE, MAPPED][self.rng.below(8) as usize];
        match self.rng.below(21) {
            0..7 => self.read_some(name, Mode::Read),
            7 => self.read_some(name, Mode::Update),
            8 => self.read_some(name, Mode::Direct),
            9 => self.load(name),
            10 => self.keep(name),
            11 => self.chmod(name),
            _ if name == MAPPED => self.store(),
            _ => self.change(name),
        }
        .with_context(|| format!("operation {} on {}", self.last_id, NAMES[name]))
    }

    /// The reply gives the kernel a size, which it does not check against its readers.
    fn chmod(&mut self, name: usize) -> Result<()> {
        let mode = if self.rng.chance(50) { 0o644 } else { 0o664 };
        Ok(self.open(name, Mode::Read)?.file.set_permissions(Permissions::from_mode(mode))?)
    }

    fn change(&mut self, name: usize) -> Result<()> {
        // The lengths are those of inline data, of a few pages, and of a write under a shared lease.
        let longest = [8, 8, 100, 100, 100, 3 * PAGE, 3 * PAGE, 24 * PAGE][self.rng.below(8) as usize];
        let len = self.rng.between(1, longest);
        let at = if name == SPARSE { self.rng.below(6 * PAGE) } else { 0 };
        match self.rng.below(24) {
            0..5 => self.open(name, Mode::Append).and_then(|open| self.append(&open, len)),
            5..9 => self.open(name, Mode::ReadAndAppend).and_then(|open| self.append(&open, len)),
            9..14 => self.open(name, Mode::Update).and_then(|open| self.write(&open, at, len)),
            14 => {
                let open = self.open(name, Mode::Direct)?;
                self.write(&open, at.next_multiple_of(PAGE), len.next_multiple_of(PAGE))
            }
            15..18 => {
                let open = self.open(name, Mode::Update)?;
                self.logged(&open, Action::Truncate(at), |_| {
                    Ok(open.file.set_len(at * WORD).map(|()| vec![])?)
                })
            }
            18..21 => self.rewrite(name, len),
            21 => self.open(name, Mode::Update).and_then(|open| self.sync(&open)),
            22 if name != SPARSE => {
                let [first, second] = [0, 1].map(|name| self.dir.join(NAMES[name]));
                Ok(renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE)?)
            }
            _ => self.replace(name, len).map(drop),
        }
    }

    fn open(&mut self, name: usize, mode: Mode) -> Result<Rc<Open>> {
        if let Some(open) = self.open.remove(&(name, mode)).filter(|_| self.rng.chance(70)) {
            self.open.insert((name, mode), open.clone());
            return Ok(open);
        }
        let mut options = File::options();
        match mode {
            Mode::Read => options.read(true),
            Mode::Update => options.read(true).write(true),
            Mode::Append => options.append(true),
            Mode::ReadAndAppend => options.read(true).append(true),
            Mode::Direct => options.read(true).write(true).custom_flags(libc::O_DIRECT),
        };
        let open = Rc::new(Open::of(options.open(self.dir.join(NAMES[name])).context("open")?)?);
        self.open.insert((name, mode), open.clone());
        Ok(open)
    }

    /// Runs an operation, which gets its id and returns what it has read.
    fn logged(
        &mut self,
        open: &Open,
        action: Action,
        run: impl FnOnce(u64) -> Result<Vec<Extent>>,
    ) -> Result<()> {
        self.last_id += 1;
        let mut operation = Operation {
            id: self.last_id,
            file: open.ino,
            action,
            begun: now(),
            ended: NEVER,
            seen: Vec::new(),
        };
        operation.log_start(&mut self.log)?;
        operation.seen = run(operation.id).with_context(|| format!("{action:?}"))?;
        operation.ended = now();
        operation.log_end(&mut self.log)
    }

    fn write(&mut self, open: &Open, at: u64, len: u64) -> Result<()> {
        self.logged(open, Action::Write(at, len), |id| {
            let mut buffer = Vec::new();
            let bytes = aligned(&mut buffer, len);
            bytes.copy_from_slice(&content(id, len));
            ensure!(open.file.write_at(bytes, at * WORD)? == bytes.len(), "a short write");
            Ok(Vec::new())
        })
    }

    fn append(&mut self, open: &Open, len: u64) -> Result<()> {
        let words_in_buffer = len.div_ceil(if self.rng.chance(50) { 1 } else { MAX_BUFFERS });
        self.logged(open, Action::Append(len), |id| {
            let bytes = content(id, len);
            let buffers: Vec<_> = bytes.chunks((words_in_buffer * WORD) as usize).map(IoSlice::new).collect();
            ensure!((&open.file).write_vectored(&buffers)? == bytes.len(), "a short write");
            Ok(Vec::new())
        })
    }

    fn sync(&mut self, open: &Open) -> Result<()> {
        self.logged(open, Action::Sync, |_| Ok(open.file.sync_all().map(|()| Vec::new())?))
    }

    /// Saves a file as the shell's `>` does.
    fn rewrite(&mut self, name: usize, len: u64) -> Result<()> {
        let open = self.open(name, Mode::Read)?;
        let mut emptied = None;
        self.logged(&open, Action::Truncate(0), |_| {
            emptied = Some(File::create(format!("/proc/self/fd/{}", open.file.as_raw_fd()))?);
            Ok(Vec::new())
        })?;
        self.write(&Open { file: emptied.context("no file")?, ino: open.ino }, 0, len)
    }

    /// Writes a new file, and renames a link of it over a shared name.
    fn replace(&mut self, name: usize, len: u64) -> Result<Open> {
        let id = self.last_id + 1;
        let (path, link) = (self.dir.join(format!("file.{id}")), self.dir.join(format!("link.{id}")));
        let open = Open::of(File::options().write(true).create_new(true).open(&path)?)?;
        self.logged(&open, Action::Create, |_| Ok(Vec::new()))?;
        self.write(&open, 0, len)?;
        fs::hard_link(&path, &link)?;
        let target = self.dir.join(NAMES[name]);
        self.logged(&open, Action::Publish(name as u64), |_| {
            Ok(fs::rename(link, target).map(|()| Vec::new())?)
        })?;
        Ok(open)
    }

    /// Links a shared file, or renames the link of an earlier step to `kept.ID`. Others have written to it meanwhile.
    fn keep(&mut self, name: usize) -> Result<()> {
        let id = self.last_id + 1;
        let Some((link, open)) = self.linked.take() else {
            let (open, link) = (self.open(name, Mode::Read)?, self.dir.join(format!("to-keep.{id}")));
            let source = format!("/proc/self/fd/{}", open.file.as_raw_fd());
            // Linux counts a removed link twice if a `stat` has crossed its removal. The next `stat` corrects that.
            while let Err(error) = linkat(CWD, &source, CWD, &link, AtFlags::SYMLINK_FOLLOW) {
                ensure!(error == Errno::NOENT && open.file.metadata()?.nlink() > 0, "link: {error}");
            }
            self.linked = Some((link, open));
            return Ok(());
        };
        let kept = self.dir.join(format!("kept.{id}"));
        self.logged(&open, Action::Publish(KEPT), |_| Ok(fs::rename(link, kept).map(|()| Vec::new())?))
    }

    fn store(&mut self) -> Result<()> {
        let (open, start) = (self.open(MAPPED, Mode::Update)?, self.rng.below(PAGE));
        let (at, len) = (self.number * PAGE + start, self.rng.between(1, PAGE - start + 1));
        ensure!(at + len <= MAPPED_WORDS, "too many workers");
        self.logged(&open, Action::Write(at, len), |id| {
            let mut mapping = Mapping::shared(&open.file, (MAPPED_WORDS * WORD) as usize)?;
            mapping.write_words((at * WORD) as usize, &content(id, len));
            Ok(mapping.sync().map(|()| Vec::new())?)
        })
    }

    fn read_some(&mut self, name: usize, mode: Mode) -> Result<()> {
        let open = self.open(name, mode)?;
        match self.rng.chance(70) || mode == Mode::Direct {
            true => self.read(&open, 0, WHOLE),
            false => {
                let (at, len) = (self.rng.below(4 * PAGE), self.rng.between(1, 2 * PAGE));
                self.read(&open, at, len)
            }
        }
    }

    fn read(&mut self, open: &Open, at: u64, len: u64) -> Result<()> {
        let mut buffer = Vec::new();
        let bytes = aligned(&mut buffer, len);
        self.logged(open, Action::Read(at, len), |_| {
            let read = read_once(&open.file, bytes, at)?;
            Extent::all_of(&bytes[..read])
        })
    }

    /// Reads through a mapping, which a `read` has made current.
    fn load(&mut self, name: usize) -> Result<()> {
        let (open, len) = (self.open(name, Mode::Read)?, MAPPED_WORDS);
        let mut bytes = vec![0; (len * WORD) as usize];
        let mapping = Mapping::read_only(&open.file, bytes.len())?;
        let copy = File::from(memfd_create("copy", MemfdFlags::CLOEXEC)?);
        self.logged(&open, Action::Load(0, len), |_| {
            read_once(&open.file, &mut bytes[..WORD as usize], 0)?;
            let copied = mapping.copy_to(&copy)?;
            copy.read_exact_at(&mut bytes[..copied], 0)?;
            Extent::all_of(&bytes[..copied])
        })
    }
}

//! One process of a race under locks.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::kernel::{LockKind, RangeLock};
use crate::mapped::{MappedFile, Way};
use crate::race::history::{Action, Extent, NEVER, Operation, PAGE, WORD, content, now};
use crate::seed::Rng;

/// One of the files that all workers use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    lock: LockKind,
    /// Whether its lock is on another file.
    has_lock_file: bool,
    /// Its first length. Writes and stores stay below that, so a worker never asks for the size.
    pub(super) words: u64,
}

/// An index in this list is the file's number in the history. The shortest files begin as inline data.
pub(super) const LAYOUTS: [Layout; 6] = [
    Layout { lock: LockKind::Flock, has_lock_file: false, words: 100 },
    Layout { lock: LockKind::Flock, has_lock_file: true, words: 3 * PAGE - 100 },
    Layout { lock: LockKind::Range, has_lock_file: false, words: 2 * PAGE },
    Layout { lock: LockKind::Range, has_lock_file: true, words: 100 },
    Layout { lock: LockKind::OpenFile, has_lock_file: false, words: 3 * PAGE - 100 },
    Layout { lock: LockKind::OpenFile, has_lock_file: true, words: 2 * PAGE },
];

fn data_path(dir: &Path, file: usize) -> PathBuf {
    dir.join(format!("data-{file}"))
}

fn open_lock(dir: &Path, file: usize) -> Result<File> {
    let path = match LAYOUTS[file].has_lock_file {
        true => dir.join(format!("lock-{file}")),
        false => data_path(dir, file),
    };
    Ok(File::options().read(true).write(true).create(true).truncate(false).open(path)?)
}

/// Creates the files, and fills them with zeros.
pub(super) fn create_files(dir: &Path) -> Result<()> {
    for (file, layout) in LAYOUTS.iter().enumerate() {
        fs::write(data_path(dir, file), vec![0_u8; (layout.words * WORD) as usize])?;
        open_lock(dir, file)?;
    }
    Ok(())
}

/// The descriptors of one file. They are opened before the first lock.
#[derive(Debug)]
struct Descriptors {
    data: MappedFile,
    appender: File,
    lock: File,
}

/// Takes turns in one directory, and logs them.
#[derive(Debug)]
pub struct Worker {
    dir: PathBuf,
    log: File,
    rng: Rng,
    last_id: u64,
    files: Vec<Descriptors>,
}

impl Worker {
    /// A worker that logs to a new file in `logs`.
    pub fn new(number: u64, dir: &Path, logs: &Path, seed: u64) -> Result<Worker> {
        let mut files = Vec::new();
        for file in 0..LAYOUTS.len() {
            let path = data_path(dir, file);
            files.push(Descriptors {
                data: MappedFile::open(&path, &dir.join(format!("copy-{file}-{number}")))?,
                appender: File::options().append(true).open(&path)?,
                lock: open_lock(dir, file)?,
            });
        }
        Ok(Worker {
            dir: dir.to_owned(),
            log: File::create_new(logs.join(number.to_string()))?,
            rng: Rng::new(seed),
            last_id: number * Operation::IDS_PER_WORKER,
            files,
        })
    }

    /// Takes so many random turns. No write-back may fail, because every store is under a lock.
    pub fn run(mut self, turns: u64) -> Result<()> {
        for _ in 0..turns {
            let file = self.rng.below(LAYOUTS.len() as u64) as usize;
            self.turn(file).with_context(|| format!("operation {} on {:?}", self.last_id, LAYOUTS[file]))?;
        }
        self.files.iter().try_for_each(|open| open.data.mapping.sync().context("the last msync"))
    }

    /// Reads every file under its lock.
    pub(super) fn read_files(mut self) -> Result<()> {
        for file in 0..LAYOUTS.len() {
            self.lock(file, RangeLock::Read)?;
            self.read(file)?;
            self.unlock(file)?;
        }
        Ok(())
    }

    fn turn(&mut self, file: usize) -> Result<()> {
        if self.rng.chance(25) {
            self.lock(file, RangeLock::Read)?;
            self.read(file)?;
            return self.unlock(file);
        }
        self.lock(file, RangeLock::Write)?;
        // A store without a read before it finds the page as the lock has left it.
        if self.rng.chance(70) {
            self.read(file)?;
        }
        for _ in 0..self.rng.between(1, 4) {
            self.change(file)?;
        }
        if self.rng.chance(15) {
            self.logged(file, Action::Sync, |open, _| Ok(open.data.mapping.sync().map(|()| Vec::new())?))?;
        }
        if self.rng.chance(25) {
            // The conversion ends the exclusive lock. `flock` may let another writer in before it returns.
            self.logged(file, Action::Unlock, |_, _| Ok(Vec::new()))?;
            self.lock(file, RangeLock::Read)?;
            self.read(file)?;
        }
        self.unlock(file)
    }

    /// Runs an operation, which gets its id and returns what it has read.
    fn logged(
        &mut self,
        file: usize,
        action: Action,
        run: impl FnOnce(&mut Descriptors, u64) -> Result<Vec<Extent>>,
    ) -> Result<()> {
        self.last_id += 1;
        let mut operation = Operation {
            id: self.last_id,
            file: file as u64,
            action,
            begun: now(),
            ended: NEVER,
            seen: Vec::new(),
        };
        operation.log_start(&mut self.log)?;
        operation.seen = run(&mut self.files[file], operation.id).with_context(|| format!("{action:?}"))?;
        operation.ended = now();
        operation.log_end(&mut self.log)
    }

    fn lock(&mut self, file: usize, mode: RangeLock) -> Result<()> {
        let action = if mode == RangeLock::Write { Action::LockExclusive } else { Action::LockShared };
        self.logged(file, action, |open, _| {
            LAYOUTS[file].lock.set(&open.lock, mode)?;
            Ok(Vec::new())
        })
    }

    /// Unlocks the file, or closes the descriptor that holds the lock.
    fn unlock(&mut self, file: usize) -> Result<()> {
        let next = if self.rng.chance(25) { Some(open_lock(&self.dir, file)?) } else { None };
        self.logged(file, Action::Unlock, |open, _| {
            match next {
                Some(next) => open.lock = next,
                None => LAYOUTS[file].lock.set(&open.lock, RangeLock::Unlock)?,
            }
            Ok(Vec::new())
        })
    }

    fn read(&mut self, file: usize) -> Result<()> {
        let way = self.rng.below(Way::ALL.len() as u64);
        self.logged(file, Action::ReadAll(way), |open, _| {
            Extent::all_of(&open.data.read(Way::ALL[way as usize])?)
        })
    }

    fn change(&mut self, file: usize) -> Result<()> {
        let words = LAYOUTS[file].words;
        let at = self.rng.below(words);
        let len = self.rng.between(1, (words - at).min(PAGE) + 1);
        match self.rng.below(5) {
            0 => self.logged(file, Action::Append(len), |open, id| {
                open.appender.write_all(&content(id, len))?;
                Ok(Vec::new())
            }),
            1 => self.logged(file, Action::Write(at, len), |open, id| {
                open.data.file.write_all_at(&content(id, len), at * WORD)?;
                Ok(Vec::new())
            }),
            _ => self.logged(file, Action::Store(at, len), |open, id| {
                open.data.mapping.write_words((at * WORD) as usize, &content(id, len));
                Ok(Vec::new())
            }),
        }
    }
}

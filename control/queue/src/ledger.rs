//! The accounting file: exactly one line for each finished run.
//!
//! The master journals a run's end together with its line and the line's expected offset, and then appends the line.
//! After a crash it writes those lines of the journal's tail that no file has. Earlier lines need no replay, because the
//! file is synced before each snapshot.
//!
//! The administrator may rotate the file by renaming it, or by copying and truncating it. The rotated files are those
//! beside it whose names begin with `accounting.` or `accounting-`. The master takes a snapshot after each rotation, so
//! that no replay depends on a file that may be compressed by then.
//!
//! 1. A replay never duplicates a line (`a_line_is_there_once_wherever_the_first_try_stopped`,
//!    `a_rotated_file_is_followed_by_a_new_one_and_no_line_is_doubled`).
//! 2. A truncation leaves no gap in the file, and the lines between the copy and the truncation are written again
//!    (`lines_between_copy_and_truncation_are_kept`).

use std::collections::{BTreeSet, VecDeque};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::{At, Result};
use plan::Ledger;
use rustix::fs::OFlags;

use crate::paths::QueuePaths;

/// The last lines that are kept in memory for a truncation.
const RECENT_MAX: usize = 10_000;
/// A copy is recognised by this many bytes at its start.
const HEAD_MAX: u64 = 1024;
/// A rotated file that is older is not the copy for a truncation.
const COPY_AGE_MAX: Duration = Duration::from_secs(600);
/// logrotate fails if another program creates the new file first, so it gets this time after its rename.
const CREATE_WITHIN: Duration = Duration::from_millis(300);
/// How far before the expected place the lines of the journal's tail are searched for.
const SEARCH_MARGIN: u64 = 1 << 20;

/// The accounting file, open for its only writer.
#[derive(Debug)]
pub struct LedgerFile {
    disk: Disk,
    layout: Layout,
    file: File,
    ino: u64,
    /// The file's length, unless another program has changed it.
    end: u64,
    /// The length of the lines that have a place and are not written yet.
    placed: u64,
    dirty: bool,
    /// The file's first bytes.
    head: Vec<u8>,
    /// The last lines that this master has written. They end at `end`.
    recent: VecDeque<String>,
    is_rotated: bool,
}

fn open_file(path: &Path, append: bool) -> Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).append(append).create(true).truncate(false).mode(0o644);
    options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(path).at("open", path)
}

/// At most `most` bytes from an offset on. A missing file has none.
fn read_part(path: &Path, offset: u64, most: u64) -> Result<Vec<u8>> {
    let (Some(mut file), mut bytes) = (disk::optional(File::open(path).at("open", path))?, Vec::new()) else {
        return Ok(Vec::new());
    };
    file.seek(SeekFrom::Start(offset))
        .and_then(|_| file.take(most).read_to_end(&mut bytes))
        .at("read", path)?;
    Ok(bytes)
}

/// The rotated files, the newest first. Compressed ones are among them.
pub fn rotated(layout: &Layout) -> Result<Vec<(PathBuf, Metadata)>> {
    let mut found = Vec::new();
    for name in disk::names(layout.root())? {
        if name.strip_prefix("accounting").is_some_and(|rest| rest.starts_with(['.', '-'])) {
            let path = layout.root().join(name);
            let meta = disk::optional(path.symlink_metadata().at("stat", &path))?;
            found.extend(meta.filter(Metadata::is_file).map(|meta| (path, meta)));
        }
    }
    found.sort_by_key(|(path, meta)| (std::cmp::Reverse(meta.modified().ok()), path.clone()));
    Ok(found)
}

impl LedgerFile {
    /// Opens it, making it if need be.
    pub fn open(disk: &Disk, layout: &Layout) -> Result<LedgerFile> {
        let path = layout.accounting();
        let file = open_file(&path, true)?;
        let meta = file.metadata().at("stat", &path)?;
        Ok(LedgerFile {
            disk: disk.clone(),
            layout: layout.clone(),
            file,
            ino: meta.ino(),
            end: meta.len(),
            placed: 0,
            dirty: false,
            head: read_part(&path, 0, HEAD_MAX)?,
            recent: VecDeque::new(),
            is_rotated: false,
        })
    }

    /// Gives the next line its place.
    pub fn place(&mut self, line: String) -> Ledger {
        let ledger = Ledger { ino: self.ino, offset: self.end + self.placed, line };
        self.placed += ledger.line.len() as u64;
        ledger
    }

    /// Appends lines that were journaled.
    pub fn write<'a>(&mut self, ledgers: impl Iterator<Item = &'a Ledger>) -> Result<()> {
        let lines: Vec<String> = ledgers.map(|ledger| ledger.line.clone()).collect();
        self.placed = 0;
        if lines.is_empty() {
            return Ok(());
        }
        self.follow()?;
        self.append(lines)
    }

    fn append(&mut self, lines: Vec<String>) -> Result<()> {
        let text = lines.concat();
        self.dirty = true;
        // The file is open for appending, so the kernel ignores the offset. A truncation meanwhile leaves no gap.
        self.disk.write_at(&self.file, &self.layout.accounting(), self.end, text.as_bytes())?;
        self.head.extend(text.bytes().take(HEAD_MAX.saturating_sub(self.end) as usize));
        self.end += text.len() as u64;
        self.recent.extend(lines);
        self.recent.drain(..self.recent.len().saturating_sub(RECENT_MAX));
        Ok(())
    }

    /// Whether the file was rotated since the last call. The caller then takes a snapshot.
    pub fn notice_rotation(&mut self) -> Result<bool> {
        self.follow()?;
        Ok(std::mem::take(&mut self.is_rotated))
    }

    /// Opens the file again if another program has renamed, truncated or extended it.
    fn follow(&mut self) -> Result<()> {
        let (path, begun) = (self.layout.accounting(), Instant::now());
        let now = loop {
            match disk::optional(path.symlink_metadata().at("stat", &path))? {
                None if begun.elapsed() < CREATE_WITHIN => std::thread::sleep(CREATE_WITHIN / 30),
                now => break now.filter(|meta| meta.ino() == self.ino).map(|meta| meta.len()),
            }
        };
        if now == Some(self.end) {
            return Ok(());
        }
        self.sync()?;
        let lost = match now {
            Some(length) if length < self.end => self.not_copied(length)?,
            _ => Vec::new(),
        };
        *self = LedgerFile {
            placed: self.placed,
            is_rotated: true,
            ..LedgerFile::open(&self.disk, &self.layout)?
        };
        if lost.is_empty() { Ok(()) } else { self.append(lost) }
    }

    /// After a truncation to `length`: the lines that came too late for the copy, and too early for the truncated file.
    fn not_copied(&mut self, length: u64) -> Result<Vec<String>> {
        let is_new =
            |meta: &Metadata| meta.modified().is_ok_and(|at| at.elapsed().unwrap_or_default() < COPY_AGE_MAX);
        let newest = rotated(&self.layout)?.into_iter().next().filter(|(_, meta)| is_new(meta));
        let Some((copy, meta)) = newest else { return Ok(Vec::new()) };
        if !self.head.starts_with(&read_part(&copy, 0, HEAD_MAX)?) {
            return Ok(Vec::new());
        }
        // Those of the recent lines that the file still has are at its end.
        let recent_bytes: u64 = self.recent.iter().map(|line| line.len() as u64).sum();
        let kept = read_part(&self.layout.accounting(), length.saturating_sub(recent_bytes), recent_bytes)?;
        let mut end = self.end;
        let kept: BTreeSet<&[u8]> = kept.split_inclusive(|byte| *byte == b'\n').collect();
        let mut lost = Vec::new();
        while let Some(line) = self.recent.pop_back().filter(|_| end > meta.len()) {
            end -= line.len() as u64;
            lost.extend((!kept.contains(line.as_bytes())).then_some(line));
        }
        lost.reverse();
        Ok(lost)
    }

    /// Puts what was written on stable storage.
    pub fn sync(&mut self) -> Result<()> {
        if self.dirty {
            self.disk.sync_data(&self.file, &self.layout.accounting())?;
            self.dirty = false;
        }
        Ok(())
    }

    /// Makes sure that the lines of journaled ends are there, after a crash.
    pub fn redo<'a>(&mut self, layout: &Layout, ledgers: impl Iterator<Item = &'a Ledger>) -> Result<()> {
        let (path, ledgers) = (layout.accounting(), Vec::from_iter(ledgers));
        if ledgers.is_empty() {
            return Ok(());
        }
        let (file, mut end) = (open_file(&path, false)?, self.end);
        for Ledger { ino, offset, line } in unwritten(layout, ledgers)? {
            let mut found = vec![0; end.saturating_sub(*offset).min(line.len() as u64) as usize];
            file.read_exact_at(&mut found, *offset).at("read", &path)?;
            // A beginning of the line, or zeros where a crash has lost the data but not the length.
            let is_torn = found.iter().zip(line.bytes()).all(|(found, own)| *found == own || *found == 0);
            let (at, text) = if *ino == self.ino && !found.is_empty() && is_torn {
                (*offset, line.clone())
            } else if end > 0 && read_part(&path, end - 1, 1)? != b"\n" {
                (end, format!("\n{line}"))
            } else {
                (end, line.clone())
            };
            self.disk.write_at(&file, &path, at, text.as_bytes())?;
            end = end.max(at + text.len() as u64);
        }
        // The lines of the master before this one may be in memory only.
        self.disk.sync_data(&file, &path)?;
        *self = LedgerFile::open(&self.disk, layout)?;
        Ok(())
    }
}

/// Whether the file has reached the end of a journaled line, or was moved away. It reads no line.
pub fn is_written(layout: &Layout, ledger: &Ledger) -> Result<bool> {
    let (path, end) = (layout.accounting(), ledger.offset + ledger.line.len() as u64);
    let meta = disk::optional(path.symlink_metadata().at("stat", &path))?;
    Ok(meta.is_none_or(|meta| meta.ino() != ledger.ino || meta.len() >= end))
}

/// Those lines of the journal's tail that neither the accounting file nor a rotated file has.
pub fn unwritten<'a>(layout: &Layout, mut ledgers: Vec<&'a Ledger>) -> Result<Vec<&'a Ledger>> {
    let Some(first) = ledgers.iter().map(|ledger| ledger.offset).min() else { return Ok(ledgers) };
    let span = ledgers.iter().map(|ledger| ledger.line.len() as u64).sum::<u64>() + 2 * SEARCH_MARGIN;
    let search = |path: &Path, ledgers: &mut Vec<&Ledger>| -> Result<()> {
        // The lines are where they were expected, or else a rotation has put them at the start of a file.
        for offset in BTreeSet::from([first.saturating_sub(SEARCH_MARGIN), 0]).into_iter().rev() {
            let bytes = if ledgers.is_empty() { Vec::new() } else { read_part(path, offset, span)? };
            let lines: BTreeSet<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
            ledgers.retain(|ledger| !lines.contains(ledger.line.as_bytes()));
        }
        Ok(())
    };
    search(&layout.accounting(), &mut ledgers)?;
    if !ledgers.is_empty() {
        for (path, _) in rotated(layout)? {
            match search(&path, &mut ledgers) {
                Err(error) if error.is_denied() => {}
                other => other?,
            }
        }
    }
    Ok(ledgers)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    #[test]
    fn a_line_is_there_once_wherever_the_first_try_stopped() {
        let lines = ["first line\n", "second, longer line\n", "third\n"];
        let whole = lines.concat();
        for cut in 0..=whole.len() {
            let (_dir, layout) = cluster();
            let mut file = LedgerFile::open(&Disk::default(), &layout).unwrap();
            let ledgers: Vec<Ledger> = lines.iter().map(|l| file.place((*l).to_owned())).collect();
            std::fs::write(layout.accounting(), &whole.as_bytes()[..cut]).unwrap();
            for _ in 0..2 {
                let mut file = LedgerFile::open(&Disk::default(), &layout).unwrap();
                file.redo(&layout, ledgers.iter()).unwrap();
            }
            assert_eq!(std::fs::read_to_string(layout.accounting()).unwrap(), whole, "cut at {cut}");
        }
    }

    fn write(file: &mut LedgerFile, line: &str) -> Ledger {
        let ledger = file.place(line.into());
        file.write([&ledger].into_iter()).unwrap();
        ledger
    }

    fn texts(layout: &Layout) -> [String; 2] {
        ["accounting.1", "accounting"].map(|name| std::fs::read_to_string(layout.root().join(name)).unwrap())
    }

    #[test]
    fn a_line_counts_as_written_when_readers_find_it() {
        let (_dir, layout) = cluster();
        let mut file = LedgerFile::open(&Disk::default(), &layout).unwrap();
        let (one, two) = (write(&mut file, "one\n"), file.place("two\n".into()));
        assert_eq!(unwritten(&layout, vec![&one, &two]).unwrap(), [&two]);
        std::fs::rename(layout.accounting(), layout.root().join("accounting-20270101")).unwrap();
        assert_eq!(unwritten(&layout, vec![&one, &two]).unwrap(), [&two]);
    }

    #[test]
    fn a_rotated_file_is_followed_by_a_new_one_and_no_line_is_doubled() {
        for copies in [false, true] {
            let (_dir, layout) = cluster();
            let mut file = LedgerFile::open(&Disk::default(), &layout).unwrap();
            let (one, two) = (write(&mut file, "one\n"), file.place("two\n".into()));
            assert!(!file.notice_rotation().unwrap());
            if copies {
                std::fs::copy(layout.accounting(), layout.root().join("accounting.1")).unwrap();
                File::create(layout.accounting()).unwrap();
            } else {
                std::fs::rename(layout.accounting(), layout.root().join("accounting.1")).unwrap();
            }
            file.write([&two].into_iter()).unwrap();
            assert!(file.notice_rotation().unwrap());
            let mut file = LedgerFile::open(&Disk::default(), &layout).unwrap();
            file.redo(&layout, [&one, &two].into_iter()).unwrap();
            assert_eq!(texts(&layout), ["one\n", "two\n"]);
        }
    }

    #[test]
    fn lines_between_copy_and_truncation_are_kept() {
        let (_dir, layout) = cluster();
        let mut file = LedgerFile::open(&Disk::default(), &layout).unwrap();
        write(&mut file, "one\n");
        std::fs::copy(layout.accounting(), layout.root().join("accounting.1")).unwrap();
        write(&mut file, "two\n");
        File::create(layout.accounting()).unwrap();
        // The truncation comes between the check and the write.
        file.append(vec!["three\n".into()]).unwrap();
        write(&mut file, "four\n");
        assert_eq!(texts(&layout), ["one\n", "three\ntwo\nfour\n"]);
        // The copy is not that of this file, so the administrator has meant to empty it.
        File::create(layout.accounting()).unwrap();
        write(&mut file, "five\n");
        assert_eq!(texts(&layout), ["one\n", "five\n"]);
    }
}

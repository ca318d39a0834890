//! The files of a series: short tasks of one array that one shepherd runs one after the other, in the directory of the first.
//!
//! ```text
//! runs/RUN/next   the agent appends the runs that are to follow; the shepherd removes it when no further run will begin
//! runs/RUN/ends   the shepherd appends one line between two runs, with the end of one and the start of the other
//! runs/RUN/last   the agent's order to begin no further run
//! ```
//!
//! A series is *open* while `next` exists. A single run has none of these files, and is a closed series of one.
//!
//! 1. The shepherd alone decides which runs begin. Once the series is closed, `ends` says which have, and the agent may give
//!    the others away (`every_job_ends_once_whatever_crashes_where`).
//! 2. A reader takes no line after one that is unfinished or damaged (`a_reader_stops_at_a_damaged_line`).

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::marker::PhantomData;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use files::disk::{self, Disk};
use files::layout::exists;
use files::{At, Error, Result};
use plan::{Exit, RunKey};
use queue::grant::Grant;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const NEXT: &str = "next";
const ENDS: &str = "ends";
const LAST: &str = "last";

/// All in which a run differs from the others of its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Next {
    pub key: RunKey,
    task_number: Option<u64>,
    returns: u32,
}

impl Next {
    pub fn of(key: RunKey, grant: &Grant) -> Next {
        Next { key, task_number: grant.task_number, returns: grant.returns }
    }

    /// Turns the description of another run of the series into that of this one.
    pub fn apply(self, key: &mut RunKey, grant: &mut Grant) {
        *key = self.key;
        grant.task_number = self.task_number;
        grant.returns = self.returns;
    }
}

/// A line of `ends`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Succession {
    pub exit: Exit,
    /// The run that begins at the end of the other.
    pub next: Next,
}

/// Reads the lines that a file has gained.
#[derive(Debug)]
pub(crate) struct Reader<T> {
    path: PathBuf,
    offset: u64,
    line: PhantomData<T>,
}

impl<T: DeserializeOwned> Reader<T> {
    /// A missing file has no lines.
    pub fn read(&mut self) -> Result<Vec<T>> {
        let Some(mut file) = disk::optional(File::open(&self.path).at("open", &self.path))? else {
            return Ok(Vec::new());
        };
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.offset))
            .and_then(|_| file.read_to_end(&mut bytes))
            .at("read", &self.path)?;
        let parse = |line: &[u8]| {
            let value = serde_json::from_slice(line.strip_suffix(b"\n")?).ok()?;
            self.offset += line.len() as u64;
            Some(value)
        };
        Ok(bytes.split_inclusive(|byte| *byte == b'\n').map_while(parse).collect())
    }
}

/// The runs that the agent has given to the series in `dir`.
pub(crate) fn queued(dir: &Path) -> Reader<Next> {
    Reader { path: dir.join(NEXT), offset: 0, line: PhantomData }
}

/// The runs of that series that have ended, except the last.
pub(crate) fn successions(dir: &Path) -> Reader<Succession> {
    Reader { path: dir.join(ENDS), offset: 0, line: PhantomData }
}

/// The run that has begun last, unless that is the first.
pub(crate) fn latest(dir: &Path) -> Result<Option<Next>> {
    Ok(successions(dir).read()?.pop().map(|succession| succession.next))
}

fn append<T: Serialize>(disk: &Disk, path: &Path, values: &[T]) -> Result<()> {
    let mut bytes = Vec::new();
    for value in values {
        serde_json::to_writer(&mut bytes, value).map_err(|error| Error::Config(error.to_string()))?;
        bytes.push(b'\n');
    }
    let file = File::options().append(true).open(path).at("open", path)?;
    // The file is open for appending, so the kernel ignores the offset.
    disk.write_at(&file, path, 0, &bytes)
}

fn create(path: &Path) -> Result<()> {
    File::options().append(true).create(true).mode(0o600).open(path).map(drop).at("create", path)
}

/// Lets runs follow the one in `dir`. Its shepherd must not have started yet.
pub(crate) fn open(dir: &Path) -> Result<()> {
    [ENDS, NEXT].iter().try_for_each(|name| create(&dir.join(name)))
}

pub(crate) fn is_open(dir: &Path) -> Result<bool> {
    exists(&dir.join(NEXT))
}

/// Only the shepherd may do this while it lives.
pub(crate) fn close(dir: &Path) -> Result<()> {
    Disk::default().remove(&dir.join(NEXT))
}

/// Gives runs to a series. One that is closed ignores them.
pub(crate) fn add(disk: &Disk, dir: &Path, runs: &[Next]) -> Result<()> {
    disk::optional(append(disk, &dir.join(NEXT), runs)).map(drop)
}

/// Notes that a run has ended, and that the next one is about to begin.
pub(crate) fn note(dir: &Path, succession: &Succession) -> Result<()> {
    append(&Disk::default(), &dir.join(ENDS), std::slice::from_ref(succession))
}

pub(crate) fn ask_to_close(dir: &Path) -> Result<()> {
    create(&dir.join(LAST))
}

pub(crate) fn is_asked_to_close(dir: &Path) -> bool {
    dir.join(LAST).exists()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_stops_at_a_damaged_line() {
        let next = |task: u32| Next::of(format!("1.{task}.1").parse().unwrap(), &Grant::default());
        for damage in [&b"{\"key\""[..], b"\0\0\0\n"] {
            let dir = tempfile::tempdir().unwrap();
            let mut reader = queued(dir.path());
            open(dir.path()).unwrap();
            for task in [2, 3] {
                add(&Disk::default(), dir.path(), &[next(task)]).unwrap();
                assert_eq!(reader.read().unwrap(), [next(task)]);
            }
            let mut file = File::options().append(true).open(dir.path().join(NEXT)).unwrap();
            std::io::Write::write_all(&mut file, damage).unwrap();
            add(&Disk::default(), dir.path(), &[next(4)]).unwrap();
            assert_eq!(reader.read().unwrap(), []);
        }
    }
}

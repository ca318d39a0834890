//! Reading, replacing and locking small files.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The format version of the files that have no [`Format`].
const VERSION: u32 = 1;
/// The prefix of a directory that is not complete yet.
pub const UNFINISHED: &str = ".tmp";

/// Turns "not found" into `None`.
pub fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) })
}

/// The bytes of a file, if it exists.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    optional(std::fs::read(path)).with_context(|| format!("cannot read {}", path.display()))
}

/// The text of a file. A missing file is empty.
pub fn text(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&read(path)?.unwrap_or_default()).into_owned())
}

/// Removes a file, if it exists.
pub fn remove(path: &Path) -> Result<()> {
    files::saved::forget(path);
    optional(std::fs::remove_file(path))
        .map(drop)
        .with_context(|| format!("cannot remove {}", path.display()))
}

/// The sorted names in a directory, without the hidden ones.
pub fn names(dir: &Path) -> Result<Vec<String>> {
    let entries = std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.with_context(|| format!("cannot list {}", dir.display()))?;
    let mut names: Vec<_> =
        entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.retain(|name| !name.starts_with('.'));
    names.sort_unstable();
    Ok(names)
}

/// The sorted names of the `.toml` files in a directory, without that ending. Those that an editor may be replacing
/// are among them, so a file can turn out to be missing.
pub fn toml_names(dir: &Path) -> Result<Vec<String>> {
    let all: BTreeSet<String> = names(dir)?.into_iter().chain(files::saved::names_read_in(dir)).collect();
    Ok(all.iter().filter_map(|name| Some(name.strip_suffix(".toml")?.to_owned())).collect())
}

/// The key `version` of a stored file. A hand-written file may omit it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Version;

impl TryFrom<u32> for Version {
    type Error = anyhow::Error;

    fn try_from(found: u32) -> Result<Version> {
        ensure!(found == VERSION, "it has format {found}, and this release knows format {VERSION}");
        Ok(Version)
    }
}

impl From<Version> for u32 {
    fn from(_: Version) -> u32 {
        VERSION
    }
}

/// The key `version` of a node, a group or an account. It is the lowest that can hold the settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub enum Format {
    #[default]
    First = 1,
    Second = 2,
}

impl Format {
    pub fn lowest(needs_second: bool) -> Format {
        if needs_second { Format::Second } else { Format::First }
    }
}

impl TryFrom<u32> for Format {
    type Error = anyhow::Error;

    fn try_from(found: u32) -> Result<Format> {
        ensure!(matches!(found, 1 | 2), "it has format {found}, and this release knows formats 1 and 2");
        Ok(Format::lowest(found == 2))
    }
}

impl From<Format> for u32 {
    fn from(format: Format) -> u32 {
        format as u32
    }
}

/// A TOML file, if it exists.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    parse(files::text_file::read(path), path)
}

/// The same for a file that an administrator may edit: a node, a group or an account.
pub fn load_saved<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    parse(files::saved::read(path), path)
}

fn parse<T: DeserializeOwned>(text: files::Result<String>, path: &Path) -> Result<Option<T>> {
    Ok(files::disk::optional(text)?.map(|text| files::text_file::parse(&text, path)).transpose()?)
}

/// Replaces a TOML file.
pub fn store(path: &Path, value: &impl Serialize) -> Result<()> {
    Ok(files::publish(path, toml::to_string(value)?.as_bytes(), 0o600)?)
}

/// Replaces a file that [`load_saved`] reads.
pub fn store_saved(path: &Path, value: &impl Serialize) -> Result<()> {
    let text = toml::to_string(value)?;
    files::publish(path, text.as_bytes(), 0o600)?;
    files::saved::mark(path, text.as_bytes());
    Ok(())
}

/// Removes a daemon's record if a rollback of the namespace has left it without its data.
pub fn remove_if_lost(path: &Path) -> Result<()> {
    if files::rollback::has_lost_data(path)? { remove(path) } else { Ok(()) }
}

fn open_lock(path: &Path) -> Result<File> {
    ha::contender::break_rolled_back(path)?;
    let opened = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    opened.with_context(|| format!("cannot open {}", path.display()))
}

/// Waits for a lock, which lasts until the file is closed.
pub fn lock(path: &Path) -> Result<File> {
    let file = open_lock(path)?;
    file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
    Ok(file)
}

fn was_granted(outcome: Result<(), TryLockError>, path: &Path) -> Result<bool> {
    match outcome {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}

/// Takes a lock. `None` if it is held already.
pub fn try_lock(path: &Path) -> Result<Option<File>> {
    let file = open_lock(path)?;
    Ok(was_granted(file.try_lock(), path)?.then_some(file))
}

/// Whether the lock is held. Two callers of this do not disturb each other.
pub fn is_locked(path: &Path) -> Result<bool> {
    ha::contender::break_rolled_back(path)?;
    match optional(File::open(path)).with_context(|| format!("cannot open {}", path.display()))? {
        Some(file) => Ok(!was_granted(file.try_lock_shared(), path)?),
        None => Ok(false),
    }
}

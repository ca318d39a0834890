//! `state.json`: what the backup is a copy of, and where the next run continues.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use trees::{Bytes, Node};

use super::{Overflow, Version};

pub(super) const FILE: &str = "state.json";
pub(super) const TEMPORARY: &str = "state.json.new";
const FIRST_FORMAT: u32 = 1;
/// This format adds [`State::overflow`] and [`State::snapshots`]. A state without both is stored in the first format.
const FORMAT: u32 = 2;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct State {
    /// The absolute path of the source directory.
    pub source: Bytes,
    /// Unknown until a run has had a journal.
    pub cluster: Option<String>,
    /// The version in `current/`. `None` until the first run has finished.
    pub newest: Option<Version>,
    /// `None` if the next run must scan.
    pub position: Option<Position>,
    /// The paths that the last run could not copy, and the mount points that it has met.
    pub retry: Vec<Bytes>,
    /// The attributes that the copies in `current/` cannot hold.
    #[serde(default, skip_serializing_if = "Overflow::is_empty")]
    pub overflow: Overflow,
    /// Set from the first run that has tried to take a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<Series>,
}

/// The snapshots that a backup takes of its source's volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Series {
    /// The tag of their holds.
    pub tag: String,
    /// The name of the snapshot that `current/` was copied from. `None` if the next run must scan.
    pub newest: Option<String>,
    /// The inode number of the source directory in that snapshot.
    pub source_inode: u64,
}

/// The last event of the journal that `current/` reflects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub index: u64,
    /// The time of that event. Index 0 has no event.
    pub time_ns: Option<i128>,
    /// The inode number of the source directory.
    pub source_inode: u64,
}

/// The one field that every format has.
#[derive(Deserialize)]
struct Header {
    format: u32,
}

#[derive(Serialize)]
struct Stored<'a> {
    format: u32,
    #[serde(flatten)]
    state: &'a State,
}

impl State {
    pub fn new(source: &Path) -> State {
        let (source, overflow) = (source.into(), Overflow::default());
        State {
            source,
            cluster: None,
            newest: None,
            position: None,
            retry: Vec::new(),
            overflow,
            snapshots: None,
        }
    }

    pub fn load(directory: &Node) -> Result<Option<State>> {
        let Some(text) = directory.read(FILE).context("cannot read state.json")? else { return Ok(None) };
        let damaged = "state.json is damaged, or does not belong to a backup";
        let Header { format } = serde_json::from_slice(&text).context(damaged)?;
        ensure!(
            (FIRST_FORMAT..=FORMAT).contains(&format),
            "the backup has format {format}, and this program reads formats {FIRST_FORMAT} to {FORMAT}"
        );
        serde_json::from_slice(&text).context(damaged).map(Some)
    }

    /// Stores the state atomically and durably.
    pub(super) fn store(&self, directory: &Node) -> Result<()> {
        let format = if self.overflow.is_empty() && self.snapshots.is_none() { FIRST_FORMAT } else { FORMAT };
        let text = serde_json::to_string_pretty(&Stored { format, state: self })?;
        let store = || {
            directory.remove(TEMPORARY)?;
            let mut file = directory.create(TEMPORARY)?;
            writeln!(file, "{text}")?;
            file.sync_all()?;
            directory.rename(TEMPORARY, directory, FILE)?;
            directory.open_for_reading()?.sync_all()
        };
        store().context("cannot write state.json")
    }
}

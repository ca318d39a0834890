//! The log of a run's steps: one line of JSON for each start, report and end. Its writer holds the table's lock.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::Read;
use std::os::unix::fs::{FileExt, PermissionsExt};

use files::disk::Disk;
use files::user_dir::UserDir;
use files::{At, Error, Result};
use nix::libc::SIGKILL;
use plan::RunKey;
use plan::slurm::State;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{StepEnd, StepInfo, StepUsage};

/// A compacted log has this suffix until it is complete.
pub(super) const NEW_SUFFIX: &str = ".new";
/// Compaction drops the oldest ended steps beyond this size.
pub(super) const KEPT_BYTES: u64 = 4 << 20;
/// The most that is read. A log is compacted when it has doubled.
const READ_MAX: u64 = 3 * KEPT_BYTES;
/// The most steps of a run that live at once. A file can have 4,096 locks.
pub(super) const LIVE_MAX: usize = 4_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Line {
    Step(Known),
    Report {
        number: u32,
        at_ms: i64,
        usage: StepUsage,
        end: Option<StepEnd>,
    },
    /// The `srun` of this step is gone.
    Lost(u32),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Known {
    pub info: StepInfo,
    /// The time of its last line.
    pub at_ms: i64,
}

/// The steps that the lines describe, by their numbers.
#[derive(Debug, Default)]
pub(super) struct History(pub BTreeMap<u32, Known>);

impl History {
    pub fn apply(&mut self, line: Line) {
        match line {
            Line::Step(known) => _ = self.0.insert(known.info.number, known),
            Line::Report { number, at_ms, usage, end } => {
                if let Some(known) = self.0.get_mut(&number) {
                    known.at_ms = at_ms;
                    known.info.usage = usage;
                    known.info.end = end;
                }
            }
            Line::Lost(number) => {
                if let Some(Known { info, at_ms }) = self.0.get_mut(&number) {
                    let killed = StepEnd { at_ms: *at_ms, state: State::Cancelled, code: 0, signal: SIGKILL };
                    info.end.get_or_insert(killed);
                }
            }
        }
    }

    /// The numbers of the steps without an end.
    pub fn running(&self) -> Vec<u32> {
        let running = self.0.values().filter(|known| known.info.end.is_none());
        running.map(|known| known.info.number).take(LIVE_MAX).collect()
    }

    /// The file's name says which run it is, whatever the lines say.
    pub fn into_steps(self, run: RunKey) -> Vec<StepInfo> {
        self.0.into_values().map(|known| StepInfo { run, ..known.info }).collect()
    }
}

pub(super) fn read(dir: &UserDir, run: RunKey) -> Result<History> {
    let name = run.to_string();
    let mut bytes = Vec::new();
    dir.file(&name)?.take(READ_MAX).read_to_end(&mut bytes).at("read", &dir.path().join(&name))?;
    let mut history = History::default();
    // The last line may be unfinished, and a writer that was killed leaves a part of one.
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.filter_map(|line| serde_json::from_slice(line).ok()).for_each(|line| history.apply(line));
    Ok(history)
}

fn encode(line: &Line) -> Result<Vec<u8>> {
    // The line end comes first, so that the rest of an unfinished line spoils no other.
    let json = serde_json::to_vec(line).map_err(|error| Error::Config(error.to_string()))?;
    Ok([b"\n", &json[..]].concat())
}

/// Appends to a file that all users may read, and returns its new size.
fn append_to(dir: &UserDir, name: &str, flags: OFlags, bytes: &[u8]) -> Result<u64> {
    let file = dir.file_with(name, OFlags::WRONLY | OFlags::CREATE | flags)?;
    let append = || -> std::io::Result<u64> {
        let size = file.metadata()?.len();
        if size == 0 {
            file.set_permissions(Permissions::from_mode(0o644))?;
        }
        file.write_all_at(bytes, size)?;
        nix::unistd::close(file)?;
        Ok(size + bytes.len() as u64)
    };
    append().at("write", &dir.path().join(name))
}

/// Returns the log's new size.
pub(super) fn append(dir: &UserDir, run: RunKey, lines: &[Line]) -> Result<u64> {
    let lines = lines.iter().map(encode).collect::<Result<Vec<_>>>()?;
    append_to(dir, &run.to_string(), OFlags::empty(), &lines.concat())
}

/// Rewrites the log with one line for each step, and returns its new size. The oldest ended steps beyond `kept_bytes` go.
pub(super) fn compact(dir: &UserDir, run: RunKey, kept_bytes: u64) -> Result<u64> {
    let mut lines = Vec::new();
    let mut size = 0;
    for known in read(dir, run)?.0.into_values().rev() {
        let is_running = known.info.end.is_none();
        let line = encode(&Line::Step(known))?;
        size += line.len() as u64;
        lines.extend((is_running || size <= kept_bytes).then_some(line));
    }
    lines.reverse();
    let new = format!("{run}{NEW_SUFFIX}");
    let size = append_to(dir, &new, OFlags::TRUNC, &lines.concat())?;
    Disk::default().rename(&dir.path().join(new), &dir.path().join(run.to_string()))?;
    Ok(size)
}

//! `changes.jsonl`: the steps that turn one version into the next, one JSON object a line.

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use trees::{Attributes, Bytes, Node, sync_unless_local};

pub(super) const FILE: &str = "changes.jsonl";
const STAGED_PER_DIRECTORY: u64 = 4096;

/// A change to `current/`. An entry is replaced by a `Remove` and then an `Add` or a `MakeDirectory`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case")]
pub(crate) enum Step {
    /// Moves an entry, with everything below it, to the previous version.
    Remove {
        path: Bytes,
    },
    /// Moves the staged file with that number into `current/`.
    Add {
        path: Bytes,
        staged: u64,
    },
    MakeDirectory {
        path: Bytes,
    },
    /// Records the attributes that a directory, or an entry of the overflow table, has in the previous version.
    OldAttributes {
        path: Bytes,
        attributes: Attributes,
    },
    /// Sets the attributes of a directory. It follows all steps below that directory.
    SetAttributes {
        path: Bytes,
        attributes: Attributes,
    },
}

impl Step {
    pub fn path(&self) -> &Path {
        match self {
            Step::Remove { path }
            | Step::Add { path, .. }
            | Step::MakeDirectory { path }
            | Step::OldAttributes { path, .. }
            | Step::SetAttributes { path, .. } => path.as_path(),
        }
    }
}

/// The directory and the name of a staged file.
pub(crate) fn staged_place(number: u64) -> (String, String) {
    ((number / STAGED_PER_DIRECTORY).to_string(), number.to_string())
}

pub(crate) struct PlanWriter {
    file: BufWriter<File>,
    steps: u64,
}

impl PlanWriter {
    pub fn create(incoming: &Node) -> Result<PlanWriter> {
        Ok(PlanWriter { file: BufWriter::new(incoming.create(FILE)?), steps: 0 })
    }

    pub fn push(&mut self, step: &Step) -> Result<()> {
        self.steps += 1;
        writeln!(self.file, "{}", serde_json::to_string(step)?).context("cannot write changes.jsonl")
    }

    /// The number of steps so far.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    pub fn finish(mut self) -> Result<()> {
        self.file
            .flush()
            .and_then(|()| sync_unless_local(self.file.get_ref()))
            .context("cannot write changes.jsonl")
    }
}

/// Streams the plan in a directory.
pub(crate) fn read_plan(directory: &Node) -> Result<impl Iterator<Item = Result<Step>> + use<>> {
    let steps =
        serde_json::Deserializer::from_reader(BufReader::new(directory.get(FILE)?.open_for_reading()?));
    Ok(steps.into_iter().map(|step| step.context("cannot read changes.jsonl")))
}

//! The variables of `qalter -v`: `jobs/variables/ID`, a sealed map that only the job's owner can read.
//!
//! A command's file is private, but the journal, the snapshot and the mailboxes are not. So the master moves the variables
//! from the command into this file, and journals only that the job has one.
//!
//! 1. No file that another user can read has their values (`no_public_file_has_a_value_of_a_variable` in the crate `control`).

use std::collections::BTreeMap;
use std::fs::File;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{Error, Result, shown};
use plan::request::Overrides;
use plan::{JobId, NewJob};

use crate::paths::QueuePaths;

const KIND: Kind = Kind { name: "variables", version: 1 };

/// Moves a job's changed variables into its file, durably.
pub fn store(disk: &Disk, layout: &Layout, new: &mut NewJob) -> Result<()> {
    let Some(overrides) = new.overrides.as_mut().filter(|overrides| !overrides.environment.is_empty()) else {
        return Ok(());
    };
    let bytes = sealed::seal_json(KIND, &std::mem::take(&mut overrides.environment))?;
    overrides.has_stored_environment = true;
    // A master that is not root runs only its own user's jobs.
    let owner = rustix::process::geteuid().is_root().then_some(new.uid);
    let finish = |file: &File| std::os::unix::fs::fchown(file, owner, None).and_then(|()| file.sync_all());
    disk.publish_with(&layout.variables(), &new.id.to_string(), &bytes, 0o600, finish)?;
    disk.sync_dir(&layout.variables())
}

/// Reads a job's stored variables into its `overrides`, if it has any.
///
/// # Errors
/// [`Error::Format`] if the file is missing or damaged, and [`Error::Io`] if it cannot be read.
pub fn load(layout: &Layout, job: JobId, overrides: &mut Overrides) -> Result<()> {
    if !std::mem::take(&mut overrides.has_stored_environment) {
        return Ok(());
    }
    let path = layout.variables().join(job.to_string());
    let refuse = |reason: String| Error::Format { path: shown(&path), reason };
    let file = disk::optional(disk::read_bounded(&path, sealed::MESSAGE_MAX))?;
    let file = file.ok_or_else(|| refuse("it is missing: submit the job again".into()))?;
    overrides.environment = sealed::open_json::<BTreeMap<String, String>>(KIND, &file.bytes, &path)?;
    // The job's owner can write the file.
    overrides.fault().map_or(Ok(()), |fault| Err(refuse(fault)))
}

//! The backup directory: its layout, its lock and its versions.

mod apply;
mod index;
mod overflow;
mod plan;
mod special_links;
mod state;
mod version;

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{self, FlockOperation, Mode};
use rustix::io::Errno;
use trees::{Node, Syncer, sync_unless_local};

pub(crate) use index::Index;
pub(crate) use overflow::Overflow;
pub(crate) use plan::{PlanWriter, Step, read_plan, staged_place};
pub(crate) use special_links::SpecialLinks;
pub(crate) use state::{Position, Series, State};
pub use version::Version;

use crate::Monitor;
use crate::settings::Settings;

/// The newest version, as a plain tree.
pub(crate) const CURRENT: &str = "current";
/// One directory for each older version.
pub(crate) const VERSIONS: &str = "versions";
/// In a version, the entries that the next run replaced or removed. In [`INCOMING`], the staged files.
pub(crate) const FILES: &str = "files";
/// In [`INCOMING`], the pass's copies of entries with several links, named by the inode numbers of their sources.
pub(crate) const LINKS: &str = "links";
/// The [`Settings`] of each version that has them.
const SETTINGS: &str = "settings";
/// The work of a run that has not finished.
const INCOMING: &str = "incoming";
/// Marks a version that a later pass of the same run has completed. It serves only to reconstruct older versions.
const PARTIAL: &str = "partial";
/// Names the last version whose run has listed its mount points in [`State::retry`], and has kept the [`SpecialLinks`].
/// A stored backup may lack this file.
const MOUNTS_LISTED: &str = "mounts-listed";

/// A backup directory that this process has locked.
pub(crate) struct Repository {
    pub root: Node,
    pub state: State,
    /// The top directory, which holds the lock.
    lock: Syncer,
}

impl Repository {
    /// Locks a backup. With `initial`, an empty directory becomes a backup with that state.
    pub fn open(root: Node, initial: Option<State>) -> Result<Repository> {
        let lock = root.open_for_reading()?;
        match fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => bail!("another backup or restore is using it"),
            locked => locked.context("cannot lock it")?,
        }
        let owner = root.meta.uid();
        ensure!(owner == rustix::process::geteuid().as_raw(), "it belongs to user {owner}; run as that user");
        let state = match (State::load(&root)?, initial) {
            (Some(state), _) => state,
            (None, None) => bail!("it is not a backup"),
            (None, Some(state)) => {
                // A new ext4 filesystem has `lost+found`.
                let is_empty =
                    root.names()?.iter().all(|name| name == state::TEMPORARY || name == "lost+found");
                ensure!(is_empty, "it is not empty and not a backup; give a new or empty directory");
                state.store(&root)?;
                state
            }
        };
        if root.meta.mode() & 0o077 != 0 {
            fs::fchmod(&lock, Mode::RWXU).context("cannot set its mode to 0700")?;
        }
        Ok(Repository { root, state, lock: Syncer::new(lock)? })
    }

    /// Stores a change of the state that concerns no version.
    pub fn store_state(&self) -> Result<()> {
        self.state.store(&self.root)
    }

    /// Stores the settings of a version, before its commit.
    pub fn store_settings(&self, version: Version, settings: Option<&Settings>) -> Result<()> {
        if settings.is_none() && self.root.child(SETTINGS)?.is_none() {
            return Ok(());
        }
        Settings::store(settings, &self.root.ensure_directory(SETTINGS)?, &settings_file(version))
    }

    /// The settings of a version, if its run has stored them.
    pub fn settings(&self, version: Version) -> Result<Option<Settings>> {
        let Some(directory) = self.root.child(SETTINGS)? else { return Ok(None) };
        Settings::load(&directory, &settings_file(version))
    }

    /// Removes the settings of expired versions, and those of runs that did not commit.
    fn prune_settings(&self) -> Result<()> {
        let Some(directory) = self.root.child(SETTINGS)? else { return Ok(()) };
        let versions = list_versions(&self.root, &self.state)?;
        let needed: HashSet<OsString> =
            versions.into_iter().map(|version| settings_file(version).into()).collect();
        for name in directory.names()?.iter().filter(|name| !needed.contains(*name)) {
            directory.remove(name)?;
        }
        Ok(())
    }

    /// Whether the run of the newest version has not listed its mount points: see [`MOUNTS_LISTED`].
    pub fn is_of_older_release(&self) -> Result<bool> {
        let listed = self.root.read(MOUNTS_LISTED).with_context(|| format!("cannot read {MOUNTS_LISTED}"))?;
        Ok(listed != self.state.newest.map(|version| version.to_string().into_bytes()))
    }

    /// Discards the work of an uncommitted run, and returns an empty directory for the next one.
    pub fn begin(&mut self, monitor: &mut dyn Monitor) -> Result<Node> {
        self.finish_committed(monitor)?;
        self.root.remove(INCOMING).context("cannot remove the files of an interrupted run")?;
        if self.state.newest.is_none() {
            self.root.ensure_directory(CURRENT)?;
        }
        self.root.ensure_directory(INCOMING)
    }

    /// Like [`Repository::begin`], for a pass whose version takes the place of the newest one.
    pub fn begin_next_pass(&mut self, monitor: &mut dyn Monitor) -> Result<Node> {
        let incoming = self.begin(monitor)?;
        incoming.create(PARTIAL)?;
        Ok(incoming)
    }

    /// Commits the plan in `incoming` and applies it. Once `next` is stored, a crash only delays the plan.
    pub fn commit(&mut self, incoming: &Node, next: &State, monitor: &mut dyn Monitor) -> Result<()> {
        let version = next.newest.context("the plan has no version")?;
        let mark = |mut file: File| write!(file, "{version}").and_then(|()| sync_unless_local(&file));
        let marked = incoming.create(MOUNTS_LISTED).and_then(mark);
        marked.with_context(|| format!("cannot write {MOUNTS_LISTED}"))?;
        self.sync()?;
        monitor.checkpoint()?;
        next.store(incoming)?;
        self.finish_committed(monitor)
    }

    /// Applies a committed plan, if there is one.
    pub fn finish_committed(&mut self, monitor: &mut dyn Monitor) -> Result<()> {
        let Some(incoming) = self.root.child(INCOMING)? else { return Ok(()) };
        let Some(next) = State::load(&incoming)? else { return Ok(()) };
        apply::plan(&self.root, &incoming, self.state.newest, &next.overflow, monitor)?;
        index::install(&self.root, &incoming, monitor)?;
        SpecialLinks::open(&self.root)?.install(&incoming)?;
        if incoming.child(MOUNTS_LISTED)?.is_some() {
            incoming.rename(MOUNTS_LISTED, &self.root, MOUNTS_LISTED)?;
        }
        self.sync()?;
        monitor.checkpoint()?;
        incoming.rename(state::FILE, &self.root, state::FILE)?;
        self.root.open_for_reading()?.sync_all()?;
        self.state = next;
        monitor.checkpoint()?;
        Ok(self.root.remove(INCOMING)?)
    }

    /// Removes the versions that no restore of the last `keep` needs. Returns their number.
    pub fn expire(&self, now: jiff::Timestamp, keep: Duration, monitor: &mut dyn Monitor) -> Result<u64> {
        let cutoff = now.as_second().saturating_sub_unsigned(keep.as_secs());
        let versions = list_versions(&self.root, &self.state)?;
        let mut removed = 0;
        // A version depends only on newer ones, so the oldest goes first.
        for (version, successor) in versions.iter().zip(versions.iter().skip(1)) {
            let is_partial = is_partial(&self.root, *version)?;
            if successor.time().as_second() > cutoff && !is_partial {
                break;
            }
            let name = version.to_string();
            // The rename keeps a partly removed version out of the list.
            self.root.get(VERSIONS)?.rename(&name, &self.root.ensure_directory(INCOMING)?, &name)?;
            self.sync()?;
            monitor.checkpoint()?;
            self.root.remove(INCOMING)?;
            removed += u64::from(!is_partial);
        }
        if removed > 0 {
            SpecialLinks::open(&self.root)?.prune()?;
            self.prune_settings()?;
        }
        Ok(removed)
    }

    fn sync(&self) -> Result<()> {
        self.lock.sync().context("cannot write the backup to disk")
    }
}

fn settings_file(version: Version) -> String {
    format!("{version}.json")
}

fn is_partial(root: &Node, version: Version) -> Result<bool> {
    Ok(root.find(&Path::new(VERSIONS).join(version.to_string()).join(PARTIAL))?.is_some())
}

/// Those of [`list_versions`] that a user can restore.
pub(crate) fn restorable(root: &Node, versions: &[Version]) -> Result<Vec<Version>> {
    let Some((newest, older)) = versions.split_last() else { return Ok(Vec::new()) };
    let mut whole = Vec::new();
    for version in older {
        if !is_partial(root, *version)? {
            whole.push(*version);
        }
    }
    whole.push(*newest);
    Ok(whole)
}

/// The committed versions, oldest first.
pub(crate) fn list_versions(root: &Node, state: &State) -> Result<Vec<Version>> {
    let Some(newest) = state.newest else { return Ok(Vec::new()) };
    let mut versions = vec![newest];
    if let Some(directory) = root.child(VERSIONS)? {
        for name in directory.names()? {
            let version = Version::try_from(name.to_string_lossy().into_owned());
            versions.push(
                version.with_context(|| format!("{:?} is not a version", Path::new(VERSIONS).join(name)))?,
            );
        }
    }
    // A run that is being applied has already created the directory of the newest version.
    versions.retain(|version| *version <= newest);
    versions.sort();
    versions.dedup();
    Ok(versions)
}

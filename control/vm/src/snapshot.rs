//! The snapshots in a VM's directory. All of this runs with the rights of the VM's owner.
//!
//! ```text
//! snapshots/NAME/     0700: a clone of each disk, and `snapshot.toml`
//! rollback/           the files of a rollback that is committed, until they are in place
//! lock                held while disks are listed or replaced, and while `vm.toml` is changed
//! ```
//!
//! 1. A snapshot appears by one rename, with all its disks (`an_abandoned_snapshot_leaves_nothing`).
//! 2. A guest never boots from a part of a rollback (`the_next_user_of_the_disks_finishes_a_rollback`).

use std::fs::File;
use std::io;
use std::path::Path;

use files::clock::now_ms;
use files::disk::{self, Disk, UNFINISHED};
use files::layout::exists;
use files::names::check_label;
use files::staging::{self, Staging};
use files::user_dir::UserDir;
use files::{At, Result, refuse, text_file};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::disks::{self, DataDisk};
use crate::image::{DISK, Progress};
use crate::spec::Spec;

const SNAPSHOTS: &str = "snapshots";
const ROLLBACK: &str = "rollback";
const LOCK: &str = "lock";
const DESCRIPTION: &str = "snapshot.toml";
/// The format version of `snapshot.toml`.
const VERSION: u32 = 1;
/// The most snapshots of a VM.
const SNAPSHOTS_MAX: usize = 64;

/// What the guest was doing at a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestState {
    /// It did not run.
    Stopped,
    /// It ran, and had just written its caches to its disks.
    Synced,
    /// It ran, and its agent did not answer. The disks are as after a power failure.
    Running,
}

#[derive(Debug, Serialize, Deserialize)]
struct Description {
    version: u32,
    created_ms: i64,
    guest: GuestState,
}

/// A snapshot of a VM's disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Snapshot {
    /// Its name among the VM's snapshots.
    pub name: String,
    /// When it was taken, in milliseconds since 1970.
    pub created_ms: i64,
    /// What the guest was doing.
    pub guest: GuestState,
}

/// Locks a VM's directory, and completes or removes what an interrupted command has left in it.
pub(crate) fn lock(dir: &UserDir) -> Result<File> {
    let (disk, lock) = (Disk::default(), dir.file_with(LOCK, OFlags::RDWR | OFlags::CREATE)?);
    lock.lock().at("lock", &dir.path())?;
    finish_rollback(dir)?;
    for parent in [dir.path(), dir.path().join(SNAPSHOTS)] {
        for path in disk::optional(disk::paths(&parent))?.unwrap_or_default() {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            if name.starts_with(UNFINISHED.as_bytes()) && path.is_dir() && !staging::is_in_use(&path)? {
                disk.remove_tree(&path)?;
            }
        }
    }
    Ok(lock)
}

fn finish_rollback(dir: &UserDir) -> Result<()> {
    let (disk, committed) = (Disk::default(), dir.path().join(ROLLBACK));
    let Some(names) = disk::optional(disk::names(&committed))? else { return Ok(()) };
    for name in names.iter().filter(|name| disks::is_disk(name)) {
        disk.rename(&committed.join(name), &dir.path().join(name))?;
    }
    disk.sync_dir(&dir.path())?;
    disk.remove_tree(&committed)
}

/// Clones of a set of disks, in a directory that has no name yet.
#[derive(Debug)]
struct Clones {
    /// The name of each disk, its file and its clone.
    files: Vec<(String, File, File)>,
    staging: Staging,
}

impl Clones {
    /// The caller holds the VM's lock. The clones are empty at first.
    fn new(of: &UserDir, parent: &Path) -> Result<Clones> {
        let (sources, staging) = (disks::open_all(of)?, Staging::new(parent)?);
        if !sources.iter().any(|(name, _)| name == DISK) {
            return refuse(format!("{} has no disk", files::shown(&of.path()).display()));
        }
        let add = |(name, from): (String, File)| staging.create(&name, 0o600).map(|to| (name, from, to));
        let files = sources.into_iter().map(add).collect::<Result<_>>()?;
        Ok(Clones { files, staging })
    }

    fn fill(&self, progress: &mut Progress<'_>) -> Result<()> {
        let size = |(_, from, _): &(String, File, File)| from.metadata().map(|found| found.len());
        let sizes = self.files.iter().map(size).collect::<io::Result<Vec<_>>>();
        let sizes = sizes.at("stat a disk for", self.staging.path())?;
        let (total, mut before) = (sizes.iter().fold(0, |sum: u64, size| sum.saturating_add(*size)), 0u64);
        for ((name, from, to), size) in self.files.iter().zip(sizes) {
            let step = |done: u64| match progress(before.saturating_add(done), total) {
                true => Ok(()),
                false => Err(io::Error::other("interrupted")),
            };
            disks::clone_file(from, to, step).at("clone", Path::new(name))?;
            before = before.saturating_add(size);
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.files.iter().try_for_each(|(name, _, to)| to.sync_all().at("sync the clone of", Path::new(name)))
    }
}

/// A snapshot that is being taken. Dropping it leaves nothing.
#[derive(Debug)]
pub(crate) struct Draft {
    name: String,
    clones: Clones,
    created_ms: i64,
}

impl Draft {
    pub fn new(dir: &UserDir, name: &str) -> Result<Draft> {
        check_label("snapshot", name)?;
        let (_lock, parent) = (lock(dir)?, dir.path().join(SNAPSHOTS));
        Disk::default().make_dir(&parent, 0o700)?;
        if exists(&parent.join(name))? {
            return Err(staging::taken("snapshot", name));
        }
        if disk::names(&parent)?.len() >= SNAPSHOTS_MAX {
            return refuse(format!("a VM may have {SNAPSHOTS_MAX} snapshots: delete one first"));
        }
        Ok(Draft { name: name.to_owned(), clones: Clones::new(dir, &parent)?, created_ms: now_ms() })
    }

    /// Clones the disks. Nothing may write to them meanwhile.
    pub fn fill(&mut self, progress: &mut Progress<'_>) -> Result<()> {
        self.created_ms = now_ms();
        self.clones.fill(progress)
    }

    pub fn publish(self, guest: GuestState) -> Result<()> {
        self.clones.sync()?;
        let description = Description { version: VERSION, created_ms: self.created_ms, guest };
        self.clones.staging.write(DESCRIPTION, text_file::to_toml(&description)?.as_bytes(), 0o600)?;
        self.clones.staging.publish("snapshot", &self.name, 0o700)
    }
}

/// The directory of a snapshot.
pub(crate) fn open(dir: &UserDir, name: &str) -> Result<UserDir> {
    check_label("snapshot", name)?;
    match disk::optional(UserDir::open(&dir.path().join(SNAPSHOTS).join(name)))? {
        Some(found) => Ok(found),
        None => {
            refuse(format!("there is no snapshot {name}; `brickyard vm snapshots` shows a VM's snapshots"))
        }
    }
}

pub(crate) fn describe(dir: &UserDir, name: &str) -> Result<Snapshot> {
    let Description { created_ms, guest, .. } = open(dir, name)?.toml(DESCRIPTION, VERSION)?;
    Ok(Snapshot { name: name.to_owned(), created_ms, guest })
}

/// A VM's snapshots, oldest first.
pub(crate) fn list(dir: &UserDir) -> Result<Vec<Snapshot>> {
    let names = disk::optional(disk::names(&dir.path().join(SNAPSHOTS)))?.unwrap_or_default();
    let mut all = names.iter().map(|name| describe(dir, name)).collect::<Result<Vec<_>>>()?;
    all.sort_by_key(|snapshot| snapshot.created_ms);
    Ok(all)
}

/// Deletes a snapshot. That needs no space, so it works while a quota is full.
pub(crate) fn delete(dir: &UserDir, name: &str) -> Result<()> {
    open(dir, name)?;
    let (disk, parent) = (Disk::default(), dir.path().join(SNAPSHOTS));
    let aside = parent.join(format!("{UNFINISHED}{}", disk::unique()));
    disk.rename(&parent.join(name), &aside)?;
    disk.sync_dir(&parent)?;
    disk.remove_tree(&aside)
}

/// Clones of a snapshot's disks that are ready to replace the VM's. Dropping them changes nothing.
#[derive(Debug)]
pub(crate) struct Rollback(Clones);

impl Rollback {
    /// The guest may still run.
    pub fn prepare(dir: &UserDir, name: &str, progress: &mut Progress<'_>) -> Result<Rollback> {
        describe(dir, name)?;
        let clones = lock(dir).and_then(|_lock| Clones::new(&open(dir, name)?, &dir.path()))?;
        clones.fill(progress)?;
        clones.sync()?;
        Ok(Rollback(clones))
    }

    /// The VM's `vm.toml` with the data disks that were removed since the snapshot, if there are any.
    pub fn changed_spec(&self, dir: &UserDir) -> Result<Option<Spec>> {
        let mut spec = Spec::read(dir)?;
        let before = spec.data_disks.len();
        for (name, _, clone) in &self.0.files {
            let disk = DataDisk::of_file(name, clone.metadata().at("stat", Path::new(name))?.len());
            let removed = disk.filter(|disk| spec.data_disks.iter().all(|known| known.name != disk.name));
            spec.data_disks.extend(removed);
        }
        spec.check()?;
        Ok((spec.data_disks.len() > before).then_some(spec))
    }

    /// Replaces the disks. The caller holds the VM's lock, and no QEMU may have the disks open.
    pub fn commit(self, dir: &UserDir) -> Result<()> {
        self.0.staging.publish("rollback", ROLLBACK, 0o700)?;
        finish_rollback(dir)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec;

    fn write(dir: &UserDir, name: &str, text: &str) {
        Disk::default().publish(&dir.path(), name, text.as_bytes(), 0o600).unwrap();
    }

    /// A VM with two disks, and the snapshot `first`.
    fn vm() -> (tempfile::TempDir, UserDir) {
        let temporary = tempfile::tempdir().unwrap();
        let dir = UserDir::open(temporary.path()).unwrap();
        write(&dir, spec::FILE, &spec::tests::spec().to_toml().unwrap());
        ["disk", "disk-a"].into_iter().for_each(|name| write(&dir, name, "old"));
        let mut draft = Draft::new(&dir, "first").unwrap();
        draft.fill(&mut |_, _| true).unwrap();
        draft.publish(GuestState::Stopped).unwrap();
        ["disk", "disk-a", "disk-later"].into_iter().for_each(|name| write(&dir, name, "new"));
        (temporary, dir)
    }

    fn contents(dir: &UserDir) -> [String; 3] {
        ["disk", "disk-a", "disk-later"].map(|name| dir.text(name).unwrap())
    }

    #[test]
    fn a_rollback_brings_back_its_disks_and_keeps_later_ones() {
        let (_temporary, dir) = vm();
        let prepare = || Rollback::prepare(&dir, "first", &mut |_, _| true).unwrap();
        let changed = prepare().changed_spec(&dir).unwrap().unwrap();
        assert_eq!(changed.data_disks, ["a=1M".parse::<DataDisk>().unwrap()]);
        assert_eq!(contents(&dir), ["new"; 3]);
        prepare().commit(&dir).unwrap();
        assert_eq!(contents(&dir), ["old", "old", "new"]);
        delete(&dir, "first").unwrap();
        assert!(list(&dir).unwrap().is_empty() && contents(&dir)[0] == "old");
    }

    #[test]
    fn the_next_user_of_the_disks_finishes_a_rollback() {
        let (_temporary, dir) = vm();
        let Rollback(clones) = Rollback::prepare(&dir, "first", &mut |_, _| true).unwrap();
        clones.staging.publish("rollback", ROLLBACK, 0o700).unwrap();
        std::fs::rename(dir.path().join("rollback/disk"), dir.path().join("disk")).unwrap();
        lock(&dir).unwrap();
        assert_eq!(contents(&dir), ["old", "old", "new"]);
        assert!(!dir.path().join(ROLLBACK).exists());
    }

    #[test]
    fn an_abandoned_snapshot_leaves_nothing() {
        let (_temporary, dir) = vm();
        let parent = dir.path().join(SNAPSHOTS);
        std::fs::create_dir_all(parent.join(".tmp.of-a-killed-command/disk")).unwrap();
        let mut draft = Draft::new(&dir, "second").unwrap();
        assert!(draft.fill(&mut |_, _| false).is_err());
        drop(draft);
        assert_eq!(disk::paths(&parent).unwrap(), [parent.join("first")]);
        for name in ["first", "../x", ".tmp.x", ""] {
            assert!(Draft::new(&dir, name).is_err(), "{name}");
        }
    }
}

//! A directory that stands for a filesystem, with its journal and a backup of its subdirectory `source`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use brickyard_backup::{
    Action, BackupOptions, BackupReport, Event, EventKind, Journal, Monitor, RestoreOptions, Version, backup,
    restore, versions,
};
use tempfile::TempDir;

use crate::snapshot::{self, Snapshot};

pub const DAY: i64 = 86_400;
const PAGE: usize = 5;

pub struct Fixture {
    pub temporary: TempDir,
    pub journal: FakeJournal,
    pub options: BackupOptions,
    /// The source at each finished backup.
    pub history: Vec<(Version, Snapshot)>,
}

pub struct FakeJournal {
    pub top: PathBuf,
    pub cluster: &'static str,
    pub events: Vec<Event>,
    /// The number of events that are no longer kept.
    pub dropped: u64,
    /// Open inodes keep their numbers from being reused, as on Brickyard.
    pinned: Vec<File>,
}

impl FakeJournal {
    /// The journal as it is now.
    pub fn copy(&self) -> FakeJournal {
        FakeJournal { top: self.top.clone(), events: self.events.clone(), pinned: Vec::new(), ..*self }
    }

    /// Records an event for an existing entry.
    pub fn record(&mut self, path: &Path, action: Action) -> Result<()> {
        let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::NOFOLLOW;
        let node = File::from(rustix::fs::open(path, flags, rustix::fs::Mode::empty())?);
        let meta = node.metadata()?;
        self.pinned.push(node);
        let kind = match (meta.is_dir(), action) {
            (false, _) => EventKind::File,
            (true, Action::Modify) => EventKind::DirectoryAttributes,
            (true, _) => EventKind::DirectoryEntry,
        };
        let directory = path.parent().context("no parent")?.metadata()?.ino();
        let name = path.file_name().context("no name")?.into();
        self.events.push(Event {
            directory,
            name,
            inode: meta.ino(),
            kind,
            action,
            time_ns: self.pinned.len() as i128,
        });
        Ok(())
    }
}

impl Journal for FakeJournal {
    fn cluster(&self) -> String {
        self.cluster.to_owned()
    }

    fn newest(&self) -> Result<u64> {
        Ok(self.events.len() as u64)
    }

    fn wait_until_visible(&self) {}

    fn read(&self, after: u64) -> Result<Option<Vec<Event>>> {
        let rest = self.events.get(after as usize..).filter(|_| after >= self.dropped);
        Ok(rest.map(|rest| rest.iter().take(PAGE).cloned().collect()))
    }

    fn paths(&self, directories: &[u64]) -> Result<Vec<Option<PathBuf>>> {
        let mut known = HashMap::new();
        for path in snapshot::paths(&self.top)? {
            known.insert(path.symlink_metadata()?.ino(), Path::new("/").join(path.strip_prefix(&self.top)?));
        }
        Ok(directories.iter().map(|inode| known.get(inode).cloned()).collect())
    }
}

/// The journal of a fixture that changes during a backup. An operation and its events appear together.
pub struct LiveJournal<'a>(pub &'a Mutex<Fixture>);

pub fn lock(fixture: &Mutex<Fixture>) -> MutexGuard<'_, Fixture> {
    fixture.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Journal for LiveJournal<'_> {
    fn cluster(&self) -> String {
        lock(self.0).journal.cluster()
    }

    fn newest(&self) -> Result<u64> {
        lock(self.0).journal.newest()
    }

    fn wait_until_visible(&self) {}

    fn read(&self, after: u64) -> Result<Option<Vec<Event>>> {
        lock(self.0).journal.read(after)
    }

    fn paths(&self, directories: &[u64]) -> Result<Vec<Option<PathBuf>>> {
        lock(self.0).journal.paths(directories)
    }
}

/// Collects failures, and calls a function at each checkpoint.
pub struct Hook<F> {
    pub failures: Vec<String>,
    pub hidden: Vec<PathBuf>,
    at_checkpoint: F,
}

pub fn hook<F: FnMut() -> Result<()>>(at_checkpoint: F) -> Hook<F> {
    Hook { failures: Vec::new(), hidden: Vec::new(), at_checkpoint }
}

impl<F: FnMut() -> Result<()>> Monitor for Hook<F> {
    fn failed(&mut self, path: &Path, error: &anyhow::Error) {
        self.failures.push(format!("{}: {error:#}", path.display()));
    }

    fn hidden(&mut self, path: &Path) {
        self.hidden.push(path.to_owned());
    }

    fn changed_during_copy(&mut self, _: &Path) {}

    fn checkpoint(&mut self) -> Result<()> {
        (self.at_checkpoint)()
    }
}

impl Fixture {
    pub fn new() -> Result<Fixture> {
        // In memory, `syncfs` does not wait for what other programs have written.
        let temporary =
            tempfile::tempdir_in("/dev/shm").ok().filter(stores_xattrs).map_or_else(tempfile::tempdir, Ok)?;
        let base = temporary.path().canonicalize()?;
        let top = base.join("filesystem");
        fs::create_dir_all(top.join("source"))?;
        fs::create_dir(top.join("outside"))?;
        let options = BackupOptions {
            source: top.join("source"),
            destination: base.join("backup"),
            full: false,
            keep: None,
            now: jiff::Timestamp::UNIX_EPOCH,
        };
        let journal = FakeJournal { top, cluster: "one", events: Vec::new(), dropped: 0, pinned: Vec::new() };
        Ok(Fixture { temporary, journal, options, history: Vec::new() })
    }

    /// A path relative to the source.
    pub fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.options.source.join(relative)
    }

    /// Runs a backup, one day after the previous one.
    pub fn run(&mut self, monitor: &mut dyn Monitor) -> Result<BackupReport> {
        self.options.now = jiff::Timestamp::from_second(self.options.now.as_second() + DAY)?;
        backup(&self.options, Some(&self.journal), monitor)
    }

    /// Runs a backup that must copy everything, and remembers the source.
    pub fn backup(&mut self) -> Result<BackupReport> {
        let mut monitor = hook(|| Ok(()));
        let report = self.run(&mut monitor)?;
        ensure!(monitor.failures.is_empty(), "{:?}", monitor.failures);
        self.history.push((report.version, snapshot::take(&self.options.source)?));
        Ok(report)
    }

    pub fn restore_options(&self, target: &str) -> RestoreOptions {
        let backup = self.options.destination.clone();
        RestoreOptions {
            target: self.journal.top.with_file_name(target),
            backup,
            at: None,
            path: PathBuf::new(),
            settings: false,
        }
    }

    /// Restores every version and compares it with the source of that time.
    pub fn verify(&self) -> Result<()> {
        self.verify_except(None)
    }

    pub fn verify_except(&self, skipped: Option<Version>) -> Result<()> {
        // This finishes an interrupted run, which can add a version.
        self.restored(None)?;
        for version in
            versions(&self.options.destination)?.into_iter().filter(|version| Some(*version) != skipped)
        {
            let expected = self.history.iter().find(|known| known.0 == version).context("unknown version")?;
            snapshot::ensure_equal(&expected.1, &self.restored(Some(version))?).context(version)?;
        }
        Ok(())
    }

    pub fn restored(&self, version: Option<Version>) -> Result<Snapshot> {
        let options = RestoreOptions { at: version.map(Version::time), ..self.restore_options("verified") };
        let mut monitor = hook(|| Ok(()));
        restore(&options, &mut monitor)?;
        ensure!(monitor.failures.is_empty(), "{:?}", monitor.failures);
        let found = snapshot::take(&options.target)?;
        fs::rename(&options.target, tempfile::tempdir_in(self.temporary.path())?.keep())?;
        Ok(found)
    }
}

impl Drop for Fixture {
    /// Lets an ordinary user remove the read-only directories.
    fn drop(&mut self) {
        if let Err(error) = make_writable(self.temporary.path()) {
            eprintln!("cannot clean up {}: {error}", self.temporary.path().display());
        }
    }
}

fn make_writable(top: &Path) -> Result<()> {
    for path in snapshot::paths(top)? {
        if path.symlink_metadata()?.is_dir() {
            rustix::fs::chmod(path, rustix::fs::Mode::RWXU)?;
        }
    }
    Ok(())
}

fn stores_xattrs(directory: &TempDir) -> bool {
    rustix::fs::setxattr(directory.path(), "user.probe", b"", rustix::fs::XattrFlags::empty()).is_ok()
}

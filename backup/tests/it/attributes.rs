//! Attributes that a copy cannot simply have: flags, and extended attributes that are too large for its filesystem.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use brickyard_backup::{Action, RestoreOptions, restore};
use rustix::fs::{IFlags, XattrFlags, ioctl_getflags, ioctl_setflags};
use rustix::process::geteuid;

use crate::fixture::{Fixture, hook};
use crate::snapshot;

const LARGE: [u8; 5000] = [b'x'; 5000];

/// A directory on a filesystem that rejects [`LARGE`], as ext4 does. `None` if the machine has no such directory, or
/// none for the source that accepts it.
fn small_disk(fixture: &Fixture) -> Result<Option<tempfile::TempDir>> {
    let accepts = |path: &Path| rustix::fs::setxattr(path, "user.large", &LARGE, XattrFlags::empty()).is_ok();
    let disk = tempfile::tempdir_in("/var/tmp")?;
    let is_suitable = accepts(fixture.temporary.path()) && !accepts(disk.path());
    if !is_suitable {
        eprintln!("skipped: it needs a tmpfs with user attributes at /dev/shm, and ext4 at /var/tmp");
    }
    Ok(is_suitable.then_some(disk))
}

fn fill(fixture: &mut Fixture) -> Result<()> {
    for directory in ["ann", "ann/thesis", "ann-2"] {
        fixture.journal.mkdir(&fixture.path(directory))?;
        fixture.journal.write(&fixture.path(directory).join("file"), directory)?;
    }
    fixture.journal.link(&fixture.path("ann/file"), &fixture.path("link"))?;
    for path in ["", "ann", "ann/file", "ann/thesis/file", "ann-2"] {
        let path: PathBuf = fixture.path(path).components().collect();
        fixture.journal.set_xattr(&path, "user.large", &LARGE)?;
        fixture.journal.set_xattr(&path, "user.small", b"x")?;
    }
    Ok(())
}

#[test]
fn attributes_that_the_backup_disk_rejects_are_restored() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let Some(disk) = small_disk(&fixture)? else { return Ok(()) };
    fixture.options.destination = disk.path().canonicalize()?.join("backup");
    let format = |fixture: &Fixture| -> Result<serde_json::Value> {
        let state = fs::read(fixture.options.destination.join("state.json"))?;
        Ok(serde_json::from_slice::<serde_json::Value>(&state)?["format"].take())
    };
    fixture.backup()?;
    assert_eq!(format(&fixture)?, 1);
    fill(&mut fixture)?;
    fixture.backup()?;
    assert_eq!(format(&fixture)?, 2);
    fixture.journal.rename(&fixture.path("ann"), &fixture.path("bob"))?;
    assert_eq!(fixture.backup()?.copied, 0);
    fixture.journal.set_xattr(&fixture.path("bob"), "user.large", b"no longer")?;
    fixture.journal.set_xattr(&fixture.path("link"), "user.large", b"no longer")?;
    fixture.journal.write(&fixture.path("ann-2/file"), "new")?;
    fixture.backup()?;
    fixture.journal.set_xattr(&fixture.path("ann-2/file"), "user.large", &LARGE)?;
    fixture.journal.remove(&fixture.path("bob"))?;
    fixture.backup()?;
    fixture.options.full = true;
    assert_eq!(fixture.backup()?.copied, 0);
    fixture.verify()
}

#[test]
fn a_restore_reports_only_the_attribute_that_it_cannot_set() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let Some(disk) = small_disk(&fixture)? else { return Ok(()) };
    fill(&mut fixture)?;
    fixture.backup()?;
    let options =
        RestoreOptions { target: disk.path().canonicalize()?.join("target"), ..fixture.restore_options("") };
    let mut monitor = hook(|| Ok(()));
    assert_eq!(restore(&options, &mut monitor)?.failed, 5);
    let is_expected = |failure: &String| failure.contains("cannot set the attribute user.large");
    assert!(monitor.failures.iter().all(is_expected), "{:?}", monitor.failures);
    for path in ["", "ann", "ann/file", "ann/thesis/file", "ann-2"] {
        rustix::fs::removexattr(fixture.path(path), "user.large")?;
    }
    snapshot::ensure_equal(&snapshot::take(&fixture.options.source)?, &snapshot::take(&options.target)?)
}

const PROTECTING: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

fn flags(path: &Path) -> Result<IFlags> {
    Ok(ioctl_getflags(File::open(path)?)? & PROTECTING)
}

fn set_flags(fixture: &mut Fixture, path: &str, flags: IFlags) -> Result<()> {
    let file = File::open(fixture.path(path))?;
    ioctl_setflags(&file, (ioctl_getflags(&file)? - PROTECTING) | flags)?;
    fixture.journal.record(&fixture.path(path), Action::Modify)
}

#[test]
fn flags_are_restored() -> Result<()> {
    if !geteuid().is_root() {
        eprintln!("skipped: only root can set flags");
        return Ok(());
    }
    let mut fixture = Fixture::new()?;
    let result = back_up_flags(&mut fixture);
    // Its status is 1 for special files, which have no flags.
    Command::new("chattr").args(["-Rf", "-ia"]).arg(fixture.temporary.path()).status()?;
    result
}

fn back_up_flags(fixture: &mut Fixture) -> Result<()> {
    let expected = [("dir/fixed", IFlags::IMMUTABLE), ("log", IFlags::APPEND), ("dir", IFlags::IMMUTABLE)];
    fixture.journal.mkdir(&fixture.path("dir"))?;
    for name in ["dir/fixed", "log", "forged"] {
        fixture.journal.write(&fixture.path(name), name)?;
    }
    fixture.journal.link(&fixture.path("dir/fixed"), &fixture.path("link"))?;
    fixture.journal.set_xattr(&fixture.path("forged"), "user.brickyard.backup-flags", b"i")?;
    expected.iter().try_for_each(|(path, flags)| set_flags(fixture, path, *flags))?;
    fixture.backup()?;
    // This makes it a copy as 0.2.0 wrote it.
    rustix::fs::removexattr(fixture.options.destination.join("current/log"), "user.brickyard.backup-flags")?;
    fixture.options.full = true;
    let flagged = fixture.backup()?;
    ensure!(flagged.copied == 1, "{flagged:?}");
    fixture.options.full = false;
    expected.iter().try_for_each(|(path, _)| set_flags(fixture, path, IFlags::empty()))?;
    fixture.backup()?;

    let old = RestoreOptions { at: Some(flagged.version.time()), ..fixture.restore_options("old") };
    let new = fixture.restore_options("new");
    for options in [&old, &new] {
        ensure!(restore(options, &mut hook(|| Ok(())))?.failed == 0);
    }
    for (path, expected) in
        expected.into_iter().chain([("link", IFlags::IMMUTABLE), ("forged", IFlags::empty())])
    {
        let found = [flags(&old.target.join(path))?, flags(&new.target.join(path))?];
        ensure!(found == [expected, IFlags::empty()], "{path} has {found:?}");
    }
    Ok(())
}

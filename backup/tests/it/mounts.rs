//! Backups of a tree in which mounts come and go. The journal has no event for either.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use brickyard_backup::ScanReason;
use rustix::mount::{self, MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use crate::fixture::{Fixture, hook};
use crate::snapshot;

/// Runs a test in a thread that has a mount namespace of its own.
#[allow(unsafe_code)]
pub fn with_own_mounts(test: fn() -> Result<()>) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        eprintln!("skipped: it needs root");
        return Ok(());
    }
    let thread = std::thread::spawn(move || {
        // SAFETY: the thread goes on sharing its descriptors.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
        mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        test()
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A mount that ends when it is dropped.
pub struct Mount(PathBuf);

impl Mount {
    pub fn tmpfs(at: &Path) -> Result<Mount> {
        mount::mount("none", at, "tmpfs", MountFlags::empty(), None)?;
        Ok(Mount(at.to_owned()))
    }

    pub fn bind(from: &Path, at: &Path) -> Result<Mount> {
        mount::mount_bind(from, at)?;
        Ok(Mount(at.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = mount::unmount(&self.0, UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

/// A fixture with the file `project/notes`, and no backup.
fn project() -> Result<Fixture> {
    let mut fixture = Fixture::new()?;
    fixture.journal.mkdir(&fixture.path("project"))?;
    fixture.journal.write(&fixture.path("project/notes"), "old")?;
    Ok(fixture)
}

/// Runs a backup without failures, and returns the entries that it names as hidden.
fn hidden_in_run(fixture: &mut Fixture) -> Result<Vec<PathBuf>> {
    let mut monitor = hook(|| Ok(()));
    assert_eq!(fixture.run(&mut monitor)?.failed, 0);
    Ok(monitor.hidden)
}

fn ensure_catches_up(fixture: &mut Fixture, scan: Option<ScanReason>) -> Result<()> {
    assert_eq!(fixture.backup()?.scan, scan);
    snapshot::ensure_equal(&snapshot::take(&fixture.options.source)?, &fixture.restored(None)?)?;
    assert_eq!(fixture.backup()?.examined, 0);
    Ok(())
}

#[test]
fn an_entry_is_copied_once_its_mount_has_ended() -> Result<()> {
    with_own_mounts(|| {
        let other = tempfile::tempdir()?;
        let _other = Mount::tmpfs(other.path())?;
        fs::write(other.path().join("notes"), "foreign")?;
        for (from, at) in [("", "project"), ("notes", "project/notes")] {
            let mut fixture = project()?;
            let mount = Mount::bind(&other.path().join(from), &fixture.path(at))?;
            for _ in 0..2 {
                assert_eq!(hidden_in_run(&mut fixture)?, [Path::new(at)]);
                assert!(snapshot::contents(&fixture.restored(None)?).is_empty());
            }
            drop(mount);
            ensure_catches_up(&mut fixture, None)?;
        }
        Ok(())
    })
}

#[test]
fn a_hidden_directory_keeps_its_copy_and_gets_its_changes_later() -> Result<()> {
    with_own_mounts(|| {
        for is_full in [false, true] {
            let mut fixture = project()?;
            fixture.journal.link(&fixture.path("project/notes"), &fixture.path("link"))?;
            fixture.backup()?;
            fixture.journal.write(&fixture.path("project/notes"), "new")?;
            fixture.journal.write(&fixture.path("project/more"), "more")?;
            let mount = Mount::tmpfs(&fixture.path("project"))?;
            fixture.options.full = is_full;
            assert_eq!(hidden_in_run(&mut fixture)?, [Path::new("project")]);
            assert_eq!(fs::read(fixture.options.destination.join("current/project/notes"))?, b"old");
            drop(mount);
            fixture.options.full = false;
            ensure_catches_up(&mut fixture, None)?;
        }
        Ok(())
    })
}

#[test]
fn a_bind_mount_within_the_filesystem_is_compared_in_every_run() -> Result<()> {
    with_own_mounts(|| {
        for (from, at) in [("outside", "project"), ("outside/file", "project/notes")] {
            let mut fixture = project()?;
            let file = fixture.journal.top.join("outside/file");
            fixture.journal.write(&file, "first")?;
            let mount = Mount::bind(&fixture.journal.top.join(from), &fixture.path(at))?;
            fixture.backup()?;
            fixture.journal.write(&file, "second")?;
            fixture.backup()?;
            drop(mount);
            ensure_catches_up(&mut fixture, None)?;
            fixture.verify()?;
        }
        Ok(())
    })
}

#[test]
fn a_version_of_an_older_release_is_followed_by_one_scan() -> Result<()> {
    let mut fixture = project()?;
    let marker = fixture.options.destination.join("mounts-listed");
    let first = fixture.backup()?.version;
    // An older release has made all versions, or only the newest one.
    for listed in [None, Some(first.to_string())] {
        fs::remove_dir_all(fixture.options.destination.join("current/project"))?;
        match listed {
            Some(version) => fs::write(&marker, version)?,
            None => fs::remove_file(&marker)?,
        }
        ensure_catches_up(&mut fixture, Some(ScanReason::OlderRelease))?;
    }
    Ok(())
}

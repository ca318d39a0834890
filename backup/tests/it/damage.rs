//! Copies that decay on the disk of the backup.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use brickyard_backup::{RestoreOptions, RestoreReport, Version, restore};
use rustix::fs::XattrFlags;

use crate::fixture::{Fixture, hook};
use crate::snapshot;

const LABEL: &str = "user.brickyard-backup.source";

/// Changes the data of a file in the backup, and nothing else.
fn decay(copy: &Path, change: impl FnOnce(&File) -> std::io::Result<()>) -> Result<()> {
    let before = copy.metadata()?;
    fs::set_permissions(copy, PermissionsExt::from_mode(0o600))?;
    let file = File::options().write(true).open(copy)?;
    change(&file)?;
    file.set_permissions(before.permissions())?;
    Ok(file.set_modified(before.modified()?)?)
}

fn flip(file: &File) -> std::io::Result<()> {
    file.write_all_at(b"#", 1)
}

fn current(fixture: &Fixture, path: &str) -> PathBuf {
    fixture.options.destination.join("current").join(path)
}

/// Restores a version to a new target. Also returns the paths that have failed.
fn try_restore(fixture: &Fixture, target: &str, at: Option<Version>) -> Result<(RestoreReport, Vec<String>)> {
    let options = RestoreOptions { at: at.map(Version::time), ..fixture.restore_options(target) };
    let mut monitor = hook(|| Ok(()));
    let report = restore(&options, &mut monitor)?;
    let mut failed = Vec::new();
    for failure in &monitor.failures {
        let (path, why) = failure.split_once(": ").context("no path")?;
        assert!(why.contains("is damaged"), "{failure}");
        assert!(!options.target.join(path).exists(), "{path} was restored");
        failed.push(path.to_owned());
    }
    assert_eq!(report.failed, failed.len() as u64);
    Ok((report, failed))
}

#[test]
fn a_restore_names_every_damaged_file() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.journal.mkdir(&fixture.path("dir"))?;
    for name in ["cut", "dir/flipped", "grown", "sound", "sparse", "zeroed"] {
        fixture.journal.write(&fixture.path(name), name)?;
    }
    fixture.journal.link(&fixture.path("dir/flipped"), &fixture.path("link"))?;
    File::options().write(true).open(fixture.path("sparse"))?.set_len(1 << 20)?;
    fixture.backup()?;
    decay(&current(&fixture, "cut"), |file| file.set_len(2))?;
    decay(&current(&fixture, "dir/flipped"), flip)?;
    decay(&current(&fixture, "grown"), |file| file.set_len(100))?;
    decay(&current(&fixture, "sparse"), |file| file.write_all_at(b"x", 500_000))?;
    decay(&current(&fixture, "zeroed"), |file| file.write_all_at(&[0; 6], 0))?;

    let (report, failed) = try_restore(&fixture, "whole", None)?;
    assert_eq!(failed, ["cut", "dir/flipped", "grown", "link", "sparse", "zeroed"]);
    assert_eq!((report.restored, report.unchecked), (3, 0));
    assert_eq!(snapshot::contents(&snapshot::take(&fixture.restore_options("whole").target)?), ["sound"]);

    let single = RestoreOptions { path: "cut".into(), ..fixture.restore_options("single") };
    let error = restore(&single, &mut hook(|| Ok(()))).err().context("a damaged file was restored")?;
    assert!(format!("{error:#}").contains("current/cut\" is damaged"), "{error:#}");
    assert!(!single.target.exists());
    Ok(())
}

#[test]
fn damage_in_an_older_version_stays_there() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.journal.write(&fixture.path("file"), "first")?;
    let first = fixture.backup()?.version;
    fixture.journal.write(&fixture.path("file"), "second")?;
    fixture.backup()?;
    decay(&fixture.options.destination.join(format!("versions/{first}/files/file")), flip)?;
    assert_eq!(try_restore(&fixture, "old", Some(first))?.1, ["file"]);
    fixture.verify_except(Some(first))
}

#[test]
fn a_full_run_repairs_every_version_that_shares_a_copy() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.journal.mkdir(&fixture.path("dir"))?;
    for name in ["dir/moved", "linked", "read-only", "sound"] {
        fixture.journal.write(&fixture.path(name), name)?;
    }
    fixture.journal.link(&fixture.path("linked"), &fixture.path("link"))?;
    fixture.journal.set_xattr(&fixture.path("read-only"), "user.note", b"kept")?;
    fs::set_permissions(fixture.path("read-only"), PermissionsExt::from_mode(0o4555))?;
    fixture.backup()?;
    for name in ["dir/moved", "link", "read-only"] {
        decay(&current(&fixture, name), flip)?;
    }
    let incremental = fixture.backup()?;
    assert_eq!((incremental.damaged, incremental.read_bytes), (0, 0));

    fixture.journal.rename(&fixture.path("dir"), &fixture.path("other"))?;
    fixture.options.full = true;
    let report = fixture.backup()?;
    assert_eq!((report.damaged, report.copied), (3, 0));
    assert_eq!(fixture.backup()?.damaged, 0);
    fixture.verify()
}

#[test]
fn copies_of_earlier_releases_gain_checksums() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let names = ["changed", "decayed", "sound"];
    names.iter().try_for_each(|name| fixture.journal.write(&fixture.path(name), name))?;
    let first = fixture.backup()?.version;
    for copy in names.map(|name| current(&fixture, name)) {
        let mut label = [0; 256];
        let length = rustix::fs::getxattr(&copy, LABEL, &mut label[..])?;
        let stamp = label[..length].split(|byte| *byte == b'#').next().context("no stamp")?;
        rustix::fs::setxattr(&copy, LABEL, stamp, XattrFlags::empty())?;
    }
    fixture.verify()?;
    assert_eq!(try_restore(&fixture, "released", None)?.0.unchecked, 3);

    fixture.journal.write(&fixture.path("changed"), "new")?;
    assert_eq!(fixture.backup()?.copied, 1);
    let report = try_restore(&fixture, "incremental", None)?.0;
    assert_eq!((report.unchecked, report.first_unchecked.len()), (2, 2));

    decay(&current(&fixture, "decayed"), flip)?;
    fixture.options.full = true;
    let report = fixture.backup()?;
    assert_eq!((report.damaged, report.copied), (1, 1));
    assert_eq!(try_restore(&fixture, "full", None)?.0.unchecked, 0);
    snapshot::ensure_equal(&snapshot::take(&fixture.options.source)?, &fixture.restored(None)?)?;
    assert_eq!(try_restore(&fixture, "first", Some(first))?.1, ["decayed"]);
    Ok(())
}

#[test]
fn a_destination_that_exists_already_becomes_private() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fs::create_dir(&fixture.options.destination)?;
    for _ in 0..2 {
        fs::set_permissions(&fixture.options.destination, PermissionsExt::from_mode(0o755))?;
        let destination = fixture.options.destination.clone();
        fixture.run(&mut hook(|| {
            assert_eq!(destination.metadata()?.mode() & 0o777, 0o700);
            Ok(())
        }))?;
    }
    Ok(())
}

//! Destinations and targets that are refused, and symbolic links that are not followed.

use std::fmt::Debug;
use std::fs;
use std::os::unix::fs::symlink;

use anyhow::Result;
use brickyard_backup::{BackupOptions, RestoreOptions, backup, restore};

use crate::fixture::{Fixture, hook};
use crate::snapshot;

#[track_caller]
fn assert_refused(result: Result<impl Debug>, words: &str) {
    let message = format!("{:?}", result.map_err(|error| format!("{error:#}")));
    assert!(message.starts_with("Err") && message.contains(words), "{words:?} is not in {message}");
}

#[test]
fn unsuitable_destinations_are_refused() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.backup()?;
    let (top, base) = (&fixture.journal.top, &fixture.options);
    fs::write(top.join("outside/file"), "")?;
    symlink(&base.destination, top.join("link"))?;
    let before = snapshot::take(top)?;
    for (destination, words) in [
        ("source/backup", "inside the directory"),
        ("outside/../source", "inside the directory"),
        ("", "contains the directory"),
        ("outside", "not empty and not a backup"),
        ("link", "symbolic link"),
        ("link/below", "symbolic link"),
        ("missing/backup", "cannot open"),
    ] {
        let options = BackupOptions { destination: top.join(destination), ..base.clone() };
        assert_refused(backup(&options, None, &mut hook(|| Ok(()))), words);
    }
    snapshot::ensure_equal(&before, &snapshot::take(top)?)?;

    let options = BackupOptions { source: top.join("outside"), ..base.clone() };
    assert_refused(backup(&options, None, &mut hook(|| Ok(()))), "another directory");
    fixture.journal.cluster = "two";
    assert_refused(fixture.backup(), "backup of cluster one");
    for (state, words) in [("{\"format\":3}", "has format 3"), ("{", "damaged")] {
        fs::write(fixture.options.destination.join("state.json"), state)?;
        assert_refused(fixture.backup(), words);
    }
    Ok(())
}

#[test]
fn one_run_at_a_time_uses_a_backup() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let options = fixture.options.clone();
    fixture.run(&mut hook(|| {
        assert_refused(backup(&options, None, &mut hook(|| Ok(()))), "another backup or restore");
        Ok(())
    }))?;
    Ok(())
}

#[test]
fn a_restore_overwrites_nothing() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.journal.write(&fixture.path("file"), "backed up")?;
    fixture.backup()?;
    let top = &fixture.journal.top;
    symlink("outside", top.join("link"))?;
    let before = snapshot::take(top)?;
    for (target, path, words) in [
        ("filesystem/source", "", "overwrites nothing"),
        ("filesystem/source/file", "file", "overwrites nothing"),
        ("filesystem/link", "file", "overwrites nothing"),
        ("filesystem/link", "", "not a directory"),
        ("filesystem/link/new", "", "symbolic link"),
        ("backup/current/new", "", "inside the backup"),
        ("new", "../state.json", "without `..`"),
        ("new", "missing", "has no"),
    ] {
        let options = RestoreOptions { path: path.into(), ..fixture.restore_options(target) };
        assert_refused(restore(&options, &mut hook(|| Ok(()))), words);
    }
    let options = RestoreOptions { at: Some(jiff::Timestamp::UNIX_EPOCH), ..fixture.restore_options("new") };
    assert_refused(restore(&options, &mut hook(|| Ok(()))), "the oldest is 1970-01-02T00:00:00Z");
    snapshot::ensure_equal(&before, &snapshot::take(top)?)
}

#[test]
fn a_link_in_place_of_a_directory_is_not_followed() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let (outside, path) = (fixture.journal.top.join("outside"), fixture.path("entry"));
    fixture.journal.write(&outside.join("file"), "private")?;
    let before = snapshot::take(&outside)?;
    for _ in 0..2 {
        fixture.journal.mkdir(&path)?;
        fixture.journal.write(&path.join("file"), "public")?;
        fixture.backup()?;
        fixture.journal.remove(&path)?;
        fixture.journal.symlink(&outside, &path)?;
        fixture.backup()?;
        fixture.journal.remove(&path)?;
    }
    let options = RestoreOptions { path: "entry/file".into(), ..fixture.restore_options("new") };
    assert_refused(restore(&options, &mut hook(|| Ok(()))), "has no");
    fixture.verify()?;
    snapshot::ensure_equal(&before, &snapshot::take(&outside)?)
}

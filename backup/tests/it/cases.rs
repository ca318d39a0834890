//! Ordinary backups and restores.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use brickyard_backup::{RestoreOptions, ScanReason, backup, restore, versions};
use rustix::process::{Uid, geteuid};

use crate::fixture::{DAY, Fixture, hook};
use crate::snapshot;

/// A fixture with the files `0/0` to `9/9`, and one backup.
fn hundred_files() -> Result<Fixture> {
    let mut fixture = Fixture::new()?;
    for directory in 0..10 {
        fixture.journal.mkdir(&fixture.path(directory.to_string()))?;
        for file in 0..10 {
            fixture.journal.write(&fixture.path(format!("{directory}/{file}")), "old")?;
        }
    }
    assert_eq!(fixture.backup()?.scan, Some(ScanReason::FirstBackup));
    Ok(fixture)
}

#[test]
fn an_incremental_run_examines_only_what_changed() -> Result<()> {
    let mut fixture = hundred_files()?;
    fixture.journal.write(&fixture.path("3/4"), "new")?;
    let report = fixture.backup()?;
    assert_eq!((report.scan, report.examined, report.copied, report.bytes), (None, 2, 1, 3));
    let backup = &fixture.options.destination;
    assert_eq!(fs::read(backup.join("current/3/4"))?, b"new");
    assert_eq!(fs::read(backup.join("versions/1970-01-02T00:00:00Z/files/3/4"))?, b"old");
    assert_eq!(backup.metadata()?.mode() & 0o777, 0o700);
    assert_eq!(fixture.backup()?.examined, 0);
    fixture.verify()
}

#[test]
fn renamed_and_exchanged_directories_are_not_copied_again() -> Result<()> {
    let mut fixture = hundred_files()?;
    fixture.journal.rename(&fixture.path("1"), &fixture.path("2/moved"))?;
    fixture.journal.exchange(&fixture.path("3"), &fixture.path("4"))?;
    assert_eq!(fixture.backup()?.copied, 0);
    fixture.verify()
}

#[test]
fn a_write_through_a_link_outside_the_source_is_found() -> Result<()> {
    let mut fixture = hundred_files()?;
    let outside = fixture.journal.top.join("outside/link");
    fixture.journal.link(&fixture.path("5/5"), &outside)?;
    fixture.journal.write(&outside, "new")?;
    fixture.journal.remove(&outside)?;
    let report = fixture.backup()?;
    assert_eq!((report.scan, report.copied), (None, 1));
    fixture.verify()
}

#[test]
fn links_stay_together_after_a_rename_replaced_one_of_them() -> Result<()> {
    let mut fixture = hundred_files()?;
    for link in ["1/link", "2/link"] {
        fixture.journal.link(&fixture.path("0/0"), &fixture.path(link))?;
    }
    fixture.backup()?;
    fixture.journal.rename(&fixture.path("2/0"), &fixture.path("2/link"))?;
    fixture.journal.rename(&fixture.path("1"), &fixture.path("moved"))?;
    fixture.backup()?;
    fixture.verify()
}

#[test]
fn equal_special_files_keep_their_own_links() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let time = rustix::fs::Timespec { tv_sec: 7, tv_nsec: 0 };
    let times = rustix::fs::Timestamps { last_access: time, last_modification: time };
    for name in ["a", "other"] {
        fixture.journal.fifo(&fixture.path(name))?;
        rustix::fs::utimensat(rustix::fs::CWD, fixture.path(name), &times, rustix::fs::AtFlags::empty())?;
    }
    fixture.journal.link(&fixture.path("a"), &fixture.path("b"))?;
    fixture.backup()?;
    // The index goes on listing `a` for the inode of `b`.
    fixture.journal.rename(&fixture.path("other"), &fixture.path("a"))?;
    fixture.backup()?;
    fixture.journal.link(&fixture.path("b"), &fixture.path("c"))?;
    fixture.backup()?;
    fixture.verify()
}

#[test]
fn equal_special_files_that_are_renamed_stay_apart() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let time = rustix::fs::Timespec { tv_sec: 7, tv_nsec: 0 };
    let times = rustix::fs::Timestamps { last_access: time, last_modification: time };
    for name in ["a", "other"] {
        fixture.journal.fifo(&fixture.path(name))?;
        rustix::fs::utimensat(rustix::fs::CWD, fixture.path(name), &times, rustix::fs::AtFlags::empty())?;
    }
    for (existing, link) in [("a", "b"), ("a", "c"), ("other", "other-link")] {
        fixture.journal.link(&fixture.path(existing), &fixture.path(link))?;
    }
    assert_eq!(fixture.backup()?.copied, 2);
    // The index then lists `a` for both inodes, and its copy is that of the wrong one.
    for name in ["other", "b"] {
        fixture.journal.rename(&fixture.path(name), &fixture.path("a"))?;
        fixture.backup()?;
    }
    fixture.verify()?;

    fixture.journal.remove(&fixture.path("other-link"))?;
    fixture.options.keep = Some(Duration::ZERO);
    fixture.backup()?;
    assert_eq!(fs::read_dir(fixture.options.destination.join("special-links"))?.count(), 1);
    fixture.verify()
}

#[test]
fn a_run_scans_when_the_journal_cannot_serve() -> Result<()> {
    let mut fixture = hundred_files()?;
    fixture.journal.write(&fixture.path("0/0"), "new")?;
    fixture.journal.write(&fixture.path("0/1"), "new")?;
    fixture.journal.dropped = fixture.journal.events.len() as u64 - 1;
    let report = fixture.backup()?;
    assert_eq!((report.scan, report.copied), (Some(ScanReason::JournalIncomplete), 2));

    // After a rollback, another event gets the index at which the backup stopped.
    fixture.journal.events.pop();
    fixture.journal.write(&fixture.path("0/2"), "new")?;
    assert_eq!(fixture.backup()?.scan, Some(ScanReason::JournalIncomplete));

    let other = fixture.journal.top.join("outside");
    fixture.journal.exchange(&fixture.options.source, &other)?;
    assert_eq!(fixture.backup()?.scan, Some(ScanReason::SourceReplaced));

    let report = backup(&fixture.options, None, &mut hook(|| Ok(())))?;
    assert_eq!(report.scan, Some(ScanReason::NoJournal));
    assert_eq!(fixture.backup()?.scan, Some(ScanReason::NoPosition));
    fixture.verify_except(Some(report.version))
}

#[test]
fn holes_stay_holes() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let file = File::create(fixture.path("sparse"))?;
    file.write_all_at(b"data", 4 << 20)?;
    file.set_len(9 << 20)?;
    fixture.backup()?;
    let options = fixture.restore_options("target");
    restore(&options, &mut hook(|| Ok(())))?;
    assert!(options.target.join("sparse").metadata()?.blocks() * 512 < 4 << 20);
    fixture.verify()
}

#[test]
fn settings_of_the_mount_and_its_trash_are_left_out() -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.journal.mkdir(&fixture.path(".trash"))?;
    fixture.journal.set_xattr(&fixture.options.source, "user.brickyard.quota", b"1G")?;
    fixture.backup()?;
    let mirror = fixture.options.destination.join("current");
    assert_eq!(mirror.join(".trash").exists(), !geteuid().is_root());
    assert!(rustix::fs::getxattr(&mirror, "user.brickyard.quota", &mut [0; 8][..]).is_err());
    Ok(())
}

#[test]
fn keep_removes_only_versions_that_the_period_does_not_need() -> Result<()> {
    let mut fixture = hundred_files()?;
    fixture.options.keep = Some(Duration::from_secs(DAY as u64 * 3 / 2));
    for (content, expired) in [("a", 0), ("b", 0), ("c", 1), ("d", 1)] {
        fixture.journal.write(&fixture.path("0/0"), content)?;
        assert_eq!(fixture.backup()?.expired, expired);
    }
    assert_eq!(versions(&fixture.options.destination)?.len(), 3);
    fixture.verify()
}

#[test]
fn a_part_of_an_old_version_is_restored() -> Result<()> {
    let mut fixture = hundred_files()?;
    let expected = snapshot::take(&fixture.path("7"))?;
    fixture.journal.remove(&fixture.path("7"))?;
    fixture.backup()?;
    let at = Some(jiff::Timestamp::from_second(DAY + 5)?);
    for (path, target) in [("./7/", "directory"), ("7/1", "file")] {
        let options = RestoreOptions { at, path: path.into(), ..fixture.restore_options(target) };
        restore(&options, &mut hook(|| Ok(())))?;
    }
    assert_eq!(fs::read(fixture.restore_options("file").target)?, b"old");
    snapshot::ensure_equal(&expected, &snapshot::take(&fixture.restore_options("directory").target)?)
}

/// Runs a test without the rights of root. Linux keeps the user ID for each thread.
fn as_ordinary_user(test: fn() -> Result<()>) -> Result<()> {
    let thread = std::thread::spawn(move || {
        if geteuid().is_root() {
            rustix::thread::set_thread_uid(Uid::from_raw(65534))?;
        }
        test()
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[test]
fn a_clock_that_is_ahead_removes_no_recent_version() -> Result<()> {
    as_ordinary_user(|| {
        // The run can create no file in the second source.
        for mode in [0o755, 0o555] {
            let mut fixture = Fixture::new()?;
            fixture.journal.chmod(&fixture.options.source, mode)?;
            let today_s = jiff::Timestamp::now().as_second();
            let mut expired_at = |days: i64, keep: Option<Duration>| -> Result<u64> {
                fixture.options.now = jiff::Timestamp::from_second(today_s + days * DAY)?;
                fixture.options.keep = keep;
                Ok(backup(&fixture.options, None, &mut hook(|| Ok(())))?.expired)
            };
            for days in [-200, -100, -2, -1] {
                expired_at(days, None)?;
            }
            assert_eq!(expired_at(400, Some(Duration::from_secs(90 * DAY as u64)))?, 1, "{mode:o}");
        }
        Ok(())
    })
}

#[test]
fn an_unreadable_file_is_reported_and_tried_again() -> Result<()> {
    as_ordinary_user(|| {
        let mut fixture = hundred_files()?;
        fixture.journal.write(&fixture.path("0/0"), "new")?;
        fixture.journal.chmod(&fixture.path("0/0"), 0)?;
        for _ in 0..2 {
            let mut monitor = hook(|| Ok(()));
            assert_eq!(fixture.run(&mut monitor)?.failed, 1);
            assert!(monitor.failures[0].starts_with("0/0: cannot open the file"), "{:?}", monitor.failures);
        }
        let copy = fixture.options.destination.join("current/0/0");
        assert_eq!(fs::read(&copy)?, b"old");
        // This change has no event.
        rustix::fs::chmod(fixture.path("0/0"), rustix::fs::Mode::RUSR)?;
        assert_eq!(fixture.backup()?.scan, None);
        assert_eq!(fs::read(&copy)?, b"new");
        Ok(())
    })
}

#[test]
fn an_ordinary_user_backs_up_read_only_directories() -> Result<()> {
    as_ordinary_user(|| {
        let mut fixture = hundred_files()?;
        fixture.journal.set_xattr(&fixture.path("1"), "user.note", b"x")?;
        for directory in ["1", "2"] {
            fixture.journal.chmod(&fixture.path(directory), 0o555)?;
        }
        fixture.backup()?;
        fixture.journal.write(&fixture.path("1/1"), "new")?;
        fixture.journal.rename(&fixture.path("2"), &fixture.path("renamed"))?;
        fixture.backup()?;
        fixture.verify()
    })
}

#[test]
fn a_path_that_is_too_deep_is_reported() -> Result<()> {
    crate::with_stack_for_walks(|| {
        let mut fixture = Fixture::new()?;
        fs::create_dir_all(fixture.path(Path::new(&"d/".repeat(1001))))?;
        let mut monitor = hook(|| Ok(()));
        assert_eq!(fixture.run(&mut monitor)?.failed, 1);
        assert!(monitor.failures[0].ends_with("more than 1000 components"));
        assert_eq!(restore(&fixture.restore_options("target"), &mut monitor)?.restored, 1001);
        Ok(())
    })
}

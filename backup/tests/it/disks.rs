//! The disks of virtual machines, which a backup must not store torn.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Result;
use brickyard_backup::{Monitor, backup};

use crate::fixture::Fixture;

const DISKS: [&str; 2] = ["disk", "disk-data"];

/// A running guest. It appends to all its disks between any two steps of the backup.
struct Guest {
    directory: PathBuf,
    takes_snapshots: bool,
    snapshots: u32,
    failed: Vec<PathBuf>,
}

impl Monitor for Guest {
    fn failed(&mut self, path: &Path, _: &anyhow::Error) {
        self.failed.push(path.to_owned());
    }

    fn changed_during_copy(&mut self, _: &Path) {}

    fn checkpoint(&mut self) -> Result<()> {
        for name in DISKS {
            File::options().append(true).open(self.directory.join(name))?.write_all(b"x")?;
        }
        // A changed directory is listed again by a run without a journal.
        fs::write(self.directory.join("stream"), "")?;
        Ok(fs::remove_file(self.directory.join("stream"))?)
    }

    fn is_disk(&self, _: &Path, name: &OsStr) -> bool {
        DISKS.iter().any(|disk| name == *disk)
    }

    fn snapshot_disks(&mut self, _: &Path) -> BTreeMap<OsString, File> {
        let clone = |name: &str| {
            let mut clone = tempfile::tempfile().ok()?;
            clone.write_all(&fs::read(self.directory.join(name)).ok()?).ok()?;
            Some((name.into(), clone))
        };
        let snapshot = DISKS.into_iter().filter(|_| self.takes_snapshots).filter_map(clone).collect();
        self.snapshots += 1;
        snapshot
    }
}

fn backed_up_vm(takes_snapshots: bool) -> Result<(Fixture, Guest)> {
    let mut fixture = Fixture::new()?;
    for name in DISKS {
        fixture.journal.write(&fixture.path(name), "old")?;
    }
    fixture.backup()?;
    fixture.journal.write(&fixture.path("disk"), "old")?;
    let directory = fixture.options.source.clone();
    Ok((fixture, Guest { directory, takes_snapshots, snapshots: 0, failed: Vec::new() }))
}

fn copies(fixture: &Fixture) -> Result<Vec<String>> {
    let current = fixture.options.destination.join("current");
    DISKS.iter().map(|name| Ok(fs::read_to_string(current.join(name))?)).collect()
}

#[test]
fn a_disk_that_changes_fails_and_keeps_its_previous_copy() -> Result<()> {
    let (mut fixture, mut guest) = backed_up_vm(false)?;
    assert_eq!(fixture.run(&mut guest)?.failed, 2);
    assert_eq!(guest.failed, DISKS.map(PathBuf::from));
    assert_eq!(copies(&fixture)?, ["old", "old"]);
    fixture.backup()?;
    assert_eq!(copies(&fixture)?[0], fs::read_to_string(fixture.path("disk"))?);
    Ok(())
}

#[test]
fn all_disks_come_from_one_snapshot() -> Result<()> {
    for has_journal in [true, false] {
        let (mut fixture, mut guest) = backed_up_vm(true)?;
        let report =
            if has_journal { fixture.run(&mut guest)? } else { backup(&fixture.options, None, &mut guest)? };
        let found = copies(&fixture)?;
        assert_eq!((report.failed, report.copied, guest.snapshots), (0, 2, 1));
        assert_eq!(found[0], found[1]);
        fixture.options.full = true;
        assert_eq!(fixture.backup()?.copied, 2, "a snapshot's copy has passed for the present disk");
    }
    Ok(())
}

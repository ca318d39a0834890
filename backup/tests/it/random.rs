//! Random operations between backups. Every version must restore to the source of its time.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::Result;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::fixture::Fixture;
use crate::snapshot;

/// Few names, so that entries often replace each other.
const NAMES: [&[u8]; 4] = [b"a", b"b", b"c", b"odd %41\n\xff"];

/// The kind of operation, and three numbers that choose its operands.
pub type Operation = [u8; 4];

/// Performs an operation, unless it does not fit the operands that it chose.
pub fn perform(fixture: &mut Fixture, [kind, first, second, third]: Operation) -> Result<()> {
    let journal = &mut fixture.journal;
    let all = snapshot::paths(&journal.top)?.split_off(1);
    let is_directory = |path: &PathBuf| path.is_dir() && !path.is_symlink();
    let directories: Vec<_> = all.iter().filter(|path| is_directory(path)).collect();
    let entry = &all[usize::from(first) % all.len()];
    let name = OsStr::from_bytes(NAMES[usize::from(third) % NAMES.len()]);
    let place = &directories[usize::from(second) % directories.len()].join(name);

    let is_free = place.symlink_metadata().is_err();
    let is_plain = !entry.is_symlink() && (entry.is_file() || entry.is_dir());
    let is_movable = entry.parent() != Some(&journal.top);
    let are_apart = is_movable && !place.starts_with(entry) && !entry.starts_with(place);
    match kind % 16 {
        0 | 1 if is_free => journal.write(place, &format!("{first:3}")),
        2 | 3 if is_free => journal.mkdir(place),
        4 if is_free && first % 2 == 0 => journal.symlink(entry, place),
        4 if is_free => journal.fifo(place),
        5 | 6 if is_free && !is_directory(entry) => journal.link(entry, place),
        7 if is_plain && entry.is_file() => journal.write(entry, &format!("{second:3}")),
        8 if is_movable => journal.remove(entry),
        9 | 10 if are_apart && (is_free || !(is_directory(entry) || is_directory(place))) => {
            journal.rename(entry, place)
        }
        11 if are_apart && !is_free => journal.exchange(entry, place),
        12 if is_plain => journal.chmod(entry, 0o700 | u32::from(second & 0o77) | u32::from(third & 7) << 9),
        13 if is_plain => journal.set_xattr(entry, &format!("user.{}", third % 2), &[second, 0xff]),
        14 if is_plain => {
            journal.set_acl(entry, if entry.is_dir() { "default" } else { "access" }, second.into())
        }
        15 if rustix::process::geteuid().is_root() => journal.chown(entry, second.into()),
        _ => Ok(()),
    }
}

fn check(rounds: Vec<(Vec<Operation>, u8)>) -> Result<()> {
    let mut fixture = Fixture::new()?;
    for (operations, choice) in rounds {
        operations.into_iter().try_for_each(|operation| perform(&mut fixture, operation))?;
        fixture.options.full = choice % 8 == 0;
        let report = fixture.backup()?;
        assert_eq!(report.scan.is_some(), fixture.options.full || fixture.history.len() == 1);
    }
    fixture.verify()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_version_equals_its_source(rounds in vec((vec(any::<Operation>(), 0..50), any::<u8>()), 2..8)) {
        check(rounds).map_err(|error| TestCaseError::fail(format!("{error:#}")))?;
    }
}

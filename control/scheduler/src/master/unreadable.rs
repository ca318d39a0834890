//! Tests of the master's rule 4: files that are unreadable for a while, as during an outage of the mount.
#![allow(clippy::unwrap_used)]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use files::disk::Disk;
use files::layout::Layout;
use files::{Error, Result};
use queue::paths::QueuePaths;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::Master;
use crate::testing::{cluster, submit};

fn one_round(layout: &Layout) -> Result<bool> {
    Master::for_test(layout, Disk::default())?.scan()
}

/// Runs a round in which not even root can read `path`.
fn round_while_unreadable(layout: &Layout, path: &Path) -> Result<bool> {
    fs::set_permissions(path, Permissions::from_mode(0o000)).unwrap();
    let without_privileges = || {
        let mut of_thread = capabilities(None).unwrap();
        of_thread.effective = CapabilitySet::empty();
        set_capabilities(None, of_thread).unwrap();
        one_round(layout)
    };
    let round = std::thread::scope(|scope| scope.spawn(without_privileges).join().unwrap());
    fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
    round
}

/// The round fails, and the file stays.
fn assert_stays_while_unreadable(layout: &Layout, path: &Path) {
    let round = round_while_unreadable(layout, path);
    assert!(matches!(&round, Err(Error::Io { path: of, .. }) if of == path), "{round:?}");
}

#[test]
fn a_new_submission_that_cannot_be_read_stays_and_holds_up_no_other() {
    let (_dir, layout) = cluster();
    let jobs = [submit(&layout), submit(&layout)];
    let accepted = || jobs.map(|id| queue::recover::view(&layout).unwrap().queue.jobs.contains_key(&id));
    round_while_unreadable(&layout, &layout.claim(jobs[0])).unwrap();
    assert_eq!(accepted(), [false, true]);
    one_round(&layout).unwrap();
    assert_eq!(accepted(), [true, true]);
}

#[test]
fn a_report_that_cannot_be_read_stays() {
    let (_dir, layout) = cluster();
    let report = layout.reports().join("1.1.1@node1.ended");
    fs::write(&report, "damaged").unwrap();
    assert_stays_while_unreadable(&layout, &report);
    one_round(&layout).unwrap();
    assert!(!report.exists(), "now it is known to be damaged");
}

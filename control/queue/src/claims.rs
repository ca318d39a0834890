//! Allocates job numbers without a master.
//!
//! `jobs/ids/` has mode 1777. A submitter claims a number by creating the file of that name exclusively, so exactly one
//! submitter succeeds, and it owns the file. The claim stays until the number is durably used, so no crash lets a number
//! be allocated twice.
//!
//! Only the master writes `jobs/first-id`. All numbers below it are used: the journal records them as accepted, or as
//! abandoned because the claim was older than an hour. The master removes only claims below it, which keeps the directory
//! small. A submitter that has read an old `first-id` may recreate a claim that was just removed. So it reads `first-id`
//! again after creating its claim, and retries if its number is lower.
//!
//! A hostile user can fill the disk, and can claim numbers. Other submitters skip those in logarithmic time, and the
//! claims expire. That user cannot take another user's number, move the counter back, make it jump (a number must be
//! within a million of `first-id`), or hold a lock that others need.
//!
//! 1. Concurrent claimers get different numbers. `claimers_at_the_same_time_get_different_numbers`
//! 2. A number below `first-id` is never claimed. `a_used_up_number_is_never_claimed_again`

use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use files::disk::{self, Disk};
use files::layout::{Layout, exists};
use files::{At, Error, Result, shown};
use plan::JobId;
use plan::ids::plain_number;

use crate::limits::ID_WINDOW;
use crate::paths::QueuePaths;

/// Name of the file with the first number that may be free.
const FIRST_ID: &str = "first-id";
/// How often a claim is tried before giving up.
const ATTEMPTS_MAX: u32 = 10_000;

/// The number below which all are used up.
pub fn first_id(layout: &Layout) -> Result<u64> {
    let path = layout.jobs().join(FIRST_ID);
    let found = match disk::read_bounded(&path, 64) {
        Err(e) if e.is_not_found() => return Ok(1),
        other => other?,
    };
    let text = String::from_utf8_lossy(&found.bytes);
    plain_number(text.trim())
        .ok_or_else(|| Error::Format { path: shown(&path), reason: "it isn't a number".into() })
}

/// Publishes that all numbers below `first` are used up, durably. For the master.
pub fn set_first_id(disk: &Disk, layout: &Layout, first: u64) -> Result<()> {
    disk.publish(&layout.jobs(), FIRST_ID, format!("{first}\n").as_bytes(), 0o644)?;
    disk.sync_dir(&layout.jobs())
}

/// Claims an unused number. The claim is durable once `jobs/ids` is synced.
///
/// # Errors
/// When the directory can't be written, or all numbers of the window are claimed.
pub fn claim(layout: &Layout) -> Result<JobId> {
    let ids = layout.ids();
    let mut from = first_id(layout)?;
    for _ in 0..ATTEMPTS_MAX {
        let id = first_unclaimed(layout, from)?;
        let path = ids.join(id.to_string());
        let made = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o644).open(&path);
        match made {
            Ok(_) => {
                from = first_id(layout)?;
                if id >= from {
                    return Ok(JobId(id));
                }
                std::fs::remove_file(&path).at("remove", &path)?;
            }
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => from = id + 1,
            Err(e) => return Err(e).at("create", &path),
        }
    }
    Err(Error::Config("no job number could be claimed: too many submissions at once, try again".into()))
}

/// A number from `from` on that isn't claimed, found by doubling the step and halving it again.
fn first_unclaimed(layout: &Layout, from: u64) -> Result<u64> {
    let ids = layout.ids();
    let claimed = |n: u64| exists(&ids.join(n.to_string()));
    if !claimed(from)? {
        return Ok(from);
    }
    let (mut taken, mut step) = (from, 1u64);
    let mut free = loop {
        let probe = taken + step;
        if probe >= from + ID_WINDOW {
            return Err(Error::Config(format!(
                "all job numbers from {from} on are claimed; ask an administrator to check {}",
                ids.display()
            )));
        }
        if !claimed(probe)? {
            break probe;
        }
        taken = probe;
        step *= 2;
    };
    while free - taken > 1 {
        let middle = taken + (free - taken) / 2;
        if claimed(middle)? {
            taken = middle;
        } else {
            free = middle;
        }
    }
    Ok(free)
}

/// The uid that has claimed a number, if it is claimed.
pub fn claimer(layout: &Layout, id: JobId) -> Result<Option<u32>> {
    let path = layout.ids().join(id.to_string());
    match std::fs::symlink_metadata(&path) {
        Ok(meta) => Ok(Some(meta.uid())),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).at("stat", &path),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::testing::cluster;

    #[test]
    fn claimers_at_the_same_time_get_different_numbers() {
        let (_dir, layout) = cluster();
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let layout = layout.clone();
                std::thread::spawn(move || (0..50).map(|_| claim(&layout).unwrap().0).collect::<Vec<_>>())
            })
            .collect();
        let all: Vec<u64> = threads.into_iter().flat_map(|t| t.join().unwrap()).collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 200);
    }

    #[test]
    fn numbers_begin_with_one_and_follow_each_other() {
        let (_dir, layout) = cluster();
        assert_eq!([1, 2, 3].map(|_| claim(&layout).unwrap().0), [1, 2, 3]);
    }

    #[test]
    fn a_used_up_number_is_never_claimed_again() {
        let (_dir, layout) = cluster();
        for _ in 0..5 {
            claim(&layout).unwrap();
        }
        set_first_id(&Disk::default(), &layout, 6).unwrap();
        for n in 1..6 {
            std::fs::remove_file(layout.ids().join(n.to_string())).unwrap();
        }
        assert_eq!(claim(&layout).unwrap(), JobId(6));
    }

    #[test]
    fn scattered_hostile_claims_are_stepped_over() {
        let (_dir, layout) = cluster();
        for n in (1..100).chain([107, 115, 131]) {
            std::fs::write(layout.ids().join(n.to_string()), b"").unwrap();
        }
        std::fs::create_dir(layout.ids().join("100")).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", layout.ids().join("101")).unwrap();
        let id = claim(&layout).unwrap().0;
        assert!(id >= 102 && ![107, 115, 131].contains(&id), "{id}");
    }

    #[test]
    fn a_damaged_first_id_is_refused() {
        let (_dir, layout) = cluster();
        std::fs::write(layout.jobs().join(FIRST_ID), b"-3\n").unwrap();
        assert!(claim(&layout).is_err());
    }
}

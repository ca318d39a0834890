//! Allocates job numbers without a master.
//!
//! `jobs/ids/` has mode 1777. A submitter claims a number by creating the file of that name exclusively, so exactly one
//! submitter succeeds, and it owns the file. The claim stays until the number is durably used, so no crash lets a number
//! be allocated twice.
//!
//! Only the holder of the master's lock writes `jobs/first-id`. All numbers below it are used: the journal records them as accepted, or as
//! abandoned because the claim was older than an hour. The master removes only claims below it, which keeps the directory
//! small. A submitter that has read an old `first-id` may recreate a claim that was just removed. So it reads `first-id`
//! again after creating its claim, and retries if its number is lower.
//!
//! A user can remove their own claim. So the master closes a number in `jobs/closed/` before it uses it, and only then
//! looks at the claim. A submitter looks there after creating its claim, so at least one of the two sees the other.
//!
//! A hostile user can fill the disk, and can claim numbers. Other submitters skip those in logarithmic time, and the
//! claims expire. That user cannot take another user's number, move the counter back, make it jump (a number must be
//! within a million of `first-id`), or hold a lock that others need.
//!
//! 1. Concurrent claimers get different numbers. `claimers_at_the_same_time_get_different_numbers`
//! 2. A number that is closed or below `first-id` is never claimed. `a_used_up_number_is_never_claimed_again`,
//!    `closed_numbers_and_taken_names_are_stepped_over`
//! 3. A few claims cannot use up the window. `claims_on_every_probe_do_not_end_the_search`

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use files::disk::{self, Disk};
use files::drop_box::{self, Request};
use files::layout::{Layout, exists};
use files::{At, Error, Result, shown, version};
use plan::JobId;
use plan::ids::plain_number;

use crate::limits::ID_WINDOW;
use crate::paths::QueuePaths;

/// Name of the file with the first number that may be free.
const FIRST_ID: &str = "first-id";
/// Follows the number in that file once requests need proofs. The `qsub` of release 0.2.0 then fails, where it would
/// otherwise report a job that the master rejects. A master of that release, which checks no proofs, fails too.
const FORMAT_2: &str = "format 2\n";
/// How often a claim is tried before giving up.
const ATTEMPTS_MAX: u32 = 10_000;
/// How many searches may reach the end of the window.
const SEARCHES_MAX: u32 = 200;

/// The number below which all are used up.
pub fn first_id(layout: &Layout) -> Result<u64> {
    let path = layout.jobs().join(FIRST_ID);
    let found = match disk::read_bounded(&path, 64) {
        Err(e) if e.is_not_found() => return Ok(1),
        other => other?,
    };
    let text = String::from_utf8_lossy(&found.bytes);
    plain_number(text.strip_suffix(FORMAT_2).unwrap_or(&text).trim())
        .ok_or_else(|| Error::Format { path: shown(&path), reason: "it isn't a number".into() })
}

/// Whether `first-id` has format 2.
pub fn is_format_raised(layout: &Layout) -> Result<bool> {
    let found = disk::optional(disk::read_bounded(&layout.jobs().join(FIRST_ID), 64))?;
    Ok(found.is_some_and(|found| found.bytes.ends_with(FORMAT_2.as_bytes())))
}

/// Rewrites `first-id` in format 2, unless it has that. For the holder of the master's lock, once the cluster version
/// allows it.
pub fn raise_format(disk: &Disk, layout: &Layout) -> Result<()> {
    if is_format_raised(layout)? { Ok(()) } else { set_first_id(disk, layout, first_id(layout)?) }
}

/// Publishes that all numbers below `first` are used up, durably. For the master.
pub fn set_first_id(disk: &Disk, layout: &Layout, first: u64) -> Result<()> {
    let format = if version::allows(layout.root(), version::PROOFS)? { FORMAT_2 } else { "" };
    disk.publish(&layout.jobs(), FIRST_ID, format!("{first}\n{format}").as_bytes(), 0o644)?;
    disk.sync_dir(&layout.jobs())
}

/// Claims an unused number. The claim is durable once `jobs/ids` is synced.
///
/// # Errors
/// When the directory can't be written, or all numbers of the window are claimed.
pub fn claim(layout: &Layout) -> Result<JobId> {
    let claim_of = |id: u64| layout.ids().join(id.to_string());
    let is_unusable = |id: u64| -> Result<bool> {
        Ok(is_there(&layout.closed_ids().join(id.to_string()))? || is_there(&layout.submitted(JobId(id)))?)
    };
    let mut first = first_id(layout)?;
    let (mut from, mut searches, mut has_met_unusable) = (first, 0, false);
    for _ in 0..ATTEMPTS_MAX {
        let is_taken = |id| Ok(is_there(&claim_of(id))? || (has_met_unusable && is_unusable(id)?));
        let Some(id) = find_free(from..first.saturating_add(ID_WINDOW), is_taken)? else {
            searches += 1;
            if searches == SEARCHES_MAX {
                return Err(Error::Config(format!(
                    "all job numbers from {first} on are claimed; ask an administrator to check {}",
                    layout.ids().display()
                )));
            }
            // A user may have claimed just the numbers that a search probes.
            from =
                first + RandomState::new().hash_one(searches) % ID_WINDOW.min(2u64.saturating_pow(searches));
            continue;
        };
        let path = claim_of(id);
        match std::fs::OpenOptions::new().write(true).create_new(true).mode(0o644).open(&path) {
            Ok(_) => {
                // In this order, because the master forgets a closed number once `first-id` has passed it.
                let is_usable = !is_unusable(id)?;
                first = first_id(layout)?;
                if is_usable && id >= first {
                    return Ok(JobId(id));
                }
                has_met_unusable |= !is_usable;
                Disk::default().remove(&path)?;
            }
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e).at("create", &path),
        }
        from = first.max(id + 1);
    }
    Err(Error::Config("no job number could be claimed: too many submissions at once, try again".into()))
}

/// An entry that a user has mounted over denies access, and its name is taken all the same.
fn is_there(path: &Path) -> Result<bool> {
    exists(path).or_else(|error| if error.is_denied() { Ok(true) } else { Err(error) })
}

/// A number that is not taken, found by doubling the step and halving it again. `None` if the steps leave `numbers`.
fn find_free(numbers: Range<u64>, is_taken: impl Fn(u64) -> Result<bool>) -> Result<Option<u64>> {
    let (mut taken, mut free, mut step) = (numbers.start, numbers.start, 1u64);
    loop {
        if !numbers.contains(&free) {
            return Ok(None);
        }
        if !is_taken(free)? {
            break;
        }
        (taken, free, step) = (free, free.saturating_add(step), step * 2);
    }
    while free - taken > 1 {
        let middle = taken + (free - taken) / 2;
        if is_taken(middle)? {
            taken = middle;
        } else {
            free = middle;
        }
    }
    Ok(Some(free))
}

/// Keeps later claims off a number. A claim that exists already stays valid. For the master.
pub fn close(disk: &Disk, layout: &Layout, id: JobId) -> Result<()> {
    disk.make_dir(&layout.closed_ids().join(id.to_string()), 0o755).map(drop)
}

/// Whether the sender of a submission has claimed its number.
pub fn is_claimed_by(layout: &Layout, id: JobId, submission: &Request) -> Result<bool> {
    let path = layout.ids().join(id.to_string());
    let Some(claim) = disk::optional(path.symlink_metadata().at("stat", &path))? else { return Ok(false) };
    let is_untouched = claim.is_file()
        && claim.size() == 0
        && claim.nlink() == 1
        && drop_box::only_owner_writes(claim.mode());
    // Without a proof, the claim is a second sign that no other user has put the two files there.
    Ok(claim.uid() == submission.file.uid && (submission.proof.is_some() || is_untouched))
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
    fn closed_numbers_and_taken_names_are_stepped_over() {
        let (_dir, layout) = cluster();
        close(&Disk::default(), &layout, JobId(1)).unwrap();
        (2..=300).for_each(|id| std::fs::write(layout.submitted(JobId(id)), "").unwrap());
        assert_eq!(claim(&layout).unwrap(), JobId(301));
        assert_eq!(disk::names(&layout.ids()).unwrap(), ["301"]);
    }

    #[test]
    fn claims_on_every_probe_do_not_end_the_search() {
        let (_dir, layout) = cluster();
        (0..21).for_each(|power| std::fs::write(layout.ids().join((1 << power).to_string()), "").unwrap());
        let id = claim(&layout).unwrap().0;
        assert!(!id.is_power_of_two() && id <= ID_WINDOW, "{id}");
    }

    #[test]
    fn a_damaged_first_id_is_refused() {
        let (_dir, layout) = cluster();
        std::fs::write(layout.jobs().join(FIRST_ID), b"-3\n").unwrap();
        assert!(claim(&layout).is_err());
    }
}

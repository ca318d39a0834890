//! Allocates job numbers without a master.
//!
//! `jobs/ids/` has mode 1777. A submitter claims a number by creating the file of that name exclusively, so exactly one
//! submitter succeeds, and it owns the file. The claim stays until the number is durably used, so no crash lets a number
//! be allocated twice. The submitter then writes the submission into that file.
//!
//! Only the holder of the master's lock writes `jobs/first-id`. All numbers below it are used: the journal records them as accepted, or as
//! abandoned because the claim was older than an hour. The master removes only claims below it, which keeps the directory
//! small. A submitter that has read an old `first-id` may recreate a claim that was just removed. So it reads `first-id`
//! again after creating its claim, and retries if its number is lower.
//!
//! A user can remove their own claim. So the master closes a number in `jobs/closed/` before it uses it, and only then
//! reads the claim. A submitter looks there after creating its claim, so at least one of the two sees the other. The
//! message `closed/ranges` closes all numbers of a round at once, and repeats `first-id`. A number that does not fit into it
//! is closed by an empty directory.
//!
//! A hostile user can fill the disk, and can claim numbers. Other submitters skip those in logarithmic time, and the
//! claims expire. That user cannot take another user's number, move the counter back, make it jump (a number must be
//! within a million of `first-id`), or hold a lock that others need.
//!
//! 1. Concurrent claimers get different numbers. `claimers_at_the_same_time_get_different_numbers`
//! 2. A number that is closed or below `first-id` is never claimed. `a_used_up_number_is_never_claimed_again`,
//!    `closed_numbers_are_stepped_over`
//! 3. A few claims cannot use up the window. `claims_on_every_probe_do_not_end_the_search`
//! 4. Scattered numbers close no number between them. `scattered_numbers_are_closed_exactly`

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use files::disk::{self, Disk};
use files::layout::{Layout, exists};
use files::sealed::{self, Kind};
use files::{At, Error, Result, message, shown};
use plan::ids::plain_number;
use plan::{JobId, Ranges};

use crate::limits::ID_WINDOW;
use crate::paths::QueuePaths;

/// Name of the file with the first number that may be free.
const FIRST_ID: &str = "first-id";
/// Follows the number in that file. A program that knows only format 1 makes and checks no proofs, and fails at this line.
const FORMAT_2: &str = "format 2\n";
/// The name in `closed` of the message with the closed numbers.
pub const RANGES: &str = "ranges";
const RANGES_KIND: Kind = Kind { name: "closed", version: 1 };
/// The most intervals in that message. Every submitter reads it twice.
const INTERVALS_MAX: usize = 100;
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

/// Rewrites `first-id` in format 2, unless it has that. For the master.
pub fn raise_format(disk: &Disk, layout: &Layout) -> Result<()> {
    let found = disk::optional(disk::read_bounded(&layout.jobs().join(FIRST_ID), 64))?;
    if found.is_some_and(|found| found.bytes.ends_with(FORMAT_2.as_bytes())) {
        return Ok(());
    }
    set_first_id(disk, layout, first_id(layout)?)
}

/// Publishes that all numbers below `first` are used up, durably. For the master.
pub fn set_first_id(disk: &Disk, layout: &Layout, first: u64) -> Result<()> {
    disk.publish(&layout.jobs(), FIRST_ID, format!("{first}\n{FORMAT_2}").as_bytes(), 0o644)?;
    disk.sync_dir(&layout.jobs())
}

/// The numbers in `closed/ranges`, or those below `first-id` without it.
pub fn closed_ranges(layout: &Layout) -> Result<Ranges> {
    let bytes = message::read_latest(&layout.closed_ids(), RANGES)?;
    match bytes.map(|bytes| sealed::open_json(RANGES_KIND, &bytes, &layout.closed_ids().join(RANGES))) {
        // A power failure can damage it. The claims from `first-id` on are still there.
        None | Some(Err(Error::Format { .. })) => {
            Ok(Ranges::from(vec![(1, first_id(layout)?.saturating_sub(1))]))
        }
        Some(read) => read,
    }
}

/// A claimed number, whose file takes the submission.
#[derive(Debug)]
pub struct Claim {
    /// The number.
    pub id: JobId,
    file: File,
}

impl Claim {
    /// Claims an unused number.
    ///
    /// # Errors
    /// When the directory can't be written, or all numbers of the window are claimed.
    pub fn new(layout: &Layout) -> Result<Claim> {
        search(layout)
    }

    /// Writes the signed submission, durably. After an error the file is empty again, as far as it can be changed.
    pub fn fill(&self, disk: &Disk, layout: &Layout, bytes: &[u8]) -> Result<()> {
        let path = layout.claim(self.id);
        // On a mount, as on ext4 and XFS, this also makes the name of a new file durable.
        let sync = |()| self.file.sync_all().at("sync", &path);
        let written = disk.write_at(&self.file, &path, 0, bytes).and_then(sync);
        if matches!(written, Err(Error::Io { .. })) {
            let _the_first_error_counts = self.file.set_len(0);
        }
        written
    }
}

fn search(layout: &Layout) -> Result<Claim> {
    let is_unusable = |id: u64| is_there(&layout.closed_ids().join(id.to_string()));
    let claim_of = |id: u64| layout.claim(JobId(id));
    let mut closed = closed_ranges(layout)?;
    let mut first = closed.first_gap(1);
    let (mut from, mut searches, mut has_met_unusable) = (first, 0, false);
    for _ in 0..ATTEMPTS_MAX {
        let is_taken = |id| {
            Ok(closed.contains(id) || is_there(&claim_of(id))? || (has_met_unusable && is_unusable(id)?))
        };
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
        match File::options().write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => {
                // In this order, because the master removes a number's directory once `first-id` has passed it.
                let is_usable = !is_unusable(id)?;
                closed = closed_ranges(layout)?;
                first = closed.first_gap(1);
                if is_usable && !closed.contains(id) {
                    return Ok(Claim { id: JobId(id), file });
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

/// The master's copy of `closed/ranges`.
#[derive(Debug, Default)]
pub struct Closed {
    /// `None` until it is first needed.
    ranges: Option<Ranges>,
}

impl Closed {
    /// The numbers in the message, as far as this master has read it.
    pub fn ranges(&self) -> Ranges {
        self.ranges.clone().unwrap_or_default()
    }

    /// Publishes the message if `change` changes it.
    fn update(&mut self, disk: &Disk, layout: &Layout, change: impl FnOnce(&mut Ranges)) -> Result<()> {
        let before = self.ranges.take().map_or_else(|| closed_ranges(layout), Ok)?;
        let mut ranges = before.clone();
        change(&mut ranges);
        if ranges != before {
            message::replace(disk, &layout.closed_ids(), RANGES, &sealed::seal_json(RANGES_KIND, &ranges)?)?;
        }
        self.ranges = Some(ranges);
        Ok(())
    }

    /// Closes as many of the numbers as fit into the message.
    pub fn close_many(&mut self, disk: &Disk, layout: &Layout, ids: &[JobId]) -> Result<()> {
        self.update(disk, layout, |ranges| {
            for id in ids {
                if ranges.insert(id.0) && ranges.intervals().nth(INTERVALS_MAX).is_some() {
                    ranges.remove(id.0);
                }
            }
        })
    }

    /// Closes one number, as [`close`] does.
    pub fn close(&mut self, disk: &Disk, layout: &Layout, id: JobId) -> Result<()> {
        self.close_many(disk, layout, &[id])?;
        if self.ranges.as_ref().is_some_and(|ranges| ranges.contains(id.0)) {
            Ok(())
        } else {
            close(disk, layout, id)
        }
    }

    /// Closes all numbers below `first`, durably. This precedes [`set_first_id`].
    pub fn close_below(&mut self, disk: &Disk, layout: &Layout, first: u64) -> Result<()> {
        self.update(disk, layout, |ranges| ranges.insert_range(1, first - 1))?;
        disk.sync_dir(&layout.closed_ids())
    }
}

/// Whether a submission with this number lies where the master takes it from.
pub fn is_handed_in(layout: &Layout, id: JobId) -> Result<bool> {
    let path = layout.claim(id);
    let claim = disk::optional(path.symlink_metadata().at("stat", &path))?;
    Ok(claim.is_some_and(|claim| claim.size() > 0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::testing::cluster;

    fn claim(layout: &Layout) -> Result<JobId> {
        Claim::new(layout).map(|claim| claim.id)
    }

    #[test]
    fn claimers_at_the_same_time_get_different_numbers() {
        let (_dir, layout) = cluster();
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let layout = layout.clone();
                std::thread::spawn(move || {
                    (0..50).map(|_| Claim::new(&layout).unwrap().id.0).collect::<Vec<_>>()
                })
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
    fn closed_numbers_are_stepped_over() {
        let (_dir, layout) = cluster();
        (1..=300).for_each(|id| close(&Disk::default(), &layout, JobId(id)).unwrap());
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
    fn scattered_numbers_are_closed_exactly() {
        let (_dir, layout) = cluster();
        let (disk, mut closed, count) = (Disk::default(), Closed::default(), 2 * INTERVALS_MAX as u64);
        (1..=count).for_each(|half| closed.close(&disk, &layout, JobId(2 * half)).unwrap());
        assert_eq!(disk::names(&layout.closed_ids()).unwrap().len(), INTERVALS_MAX + 1);
        let claimed: BTreeSet<u64> = (0..count).map(|_| Claim::new(&layout).unwrap().id.0).collect();
        assert!(
            claimed.iter().all(|id| id % 2 == 1 || *id > 2 * count) && claimed.contains(&1),
            "{claimed:?}"
        );
        closed.close_below(&disk, &layout, 1000).unwrap();
        assert!(Claim::new(&layout).unwrap().id.0 >= 1000);
    }

    #[test]
    fn a_damaged_first_id_is_refused() {
        let (_dir, layout) = cluster();
        std::fs::write(layout.jobs().join(FIRST_ID), b"-3\n").unwrap();
        assert!(claim(&layout).is_err());
    }
}

//! Cross-checks all records of one snapshot: entries, inodes, listings, back links, link counts, directory sizes,
//! orphans, extended attributes, writers, layers, snapshots, counters and the map.
//!
//! 1. The scan describes each problem in words. It adds an [`Inconsistency`] if [`crate::fsck::replicated`] may repair the
//!    problem, and never adds one without a problem (`each_inconsistency_is_repaired`).
//! 2. An unreadable record is a problem of its own. Nothing that depends on it is reported or repaired
//!    (`unreadable_record_is_left_alone`).
//! 3. Two servers with the same state report the same problems in the same order.
//! 4. The scan's memory grows with the damage and with the numbers of users and snapshots, but not with the number of files. `entries`
//!    and `inodes` read their records in pages (`page_size_does_not_change_the_scan`,
//!    `memory_of_a_repair_does_not_grow_with_the_files`).

mod entries;
mod inodes;
mod layers;
mod names;
mod numbers;
mod prefetch;
mod sessions;
mod snapshots;
mod sums;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use wire::id::Ino;
use wire::version::Added;

use crate::command::inconsistency::Inconsistency;
use crate::config::{CHECK_INCONSISTENCIES, CHECK_PAGE, CHECK_PROBLEMS};
use crate::error::Error;
use crate::store::records::{Inode, decode};
use crate::store::{Read, keys};

/// What a check found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of inodes that were scanned.
    pub inodes: u64,
    /// The number of directory entries that were scanned.
    pub entries: u64,
    /// The descriptions of at most [`CHECK_PROBLEMS`] problems.
    pub problems: Vec<String>,
    /// The repairable inconsistencies by [`Inconsistency::phase`], at most [`CHECK_INCONSISTENCIES`] in each phase.
    pub inconsistencies: BTreeMap<u8, BTreeSet<Inconsistency>>,
}

impl Report {
    /// Reports a problem.
    fn add_problem(&mut self, problem: String) {
        if self.problems.len() < CHECK_PROBLEMS {
            self.problems.push(problem);
        }
    }

    /// Adds an inconsistency for the repair.
    fn add_inconsistency(&mut self, inconsistency: Inconsistency) {
        let flaws = self.inconsistencies.entry(inconsistency.phase()).or_default();
        if flaws.len() < CHECK_INCONSISTENCIES {
            flaws.insert(inconsistency);
        }
    }

    /// Reports a problem unless `holds`, and adds nothing for the repair.
    fn check(&mut self, holds: bool, problem: impl FnOnce() -> String) {
        if !holds {
            self.add_problem(problem());
        }
    }

    /// Reports a problem and its repairable inconsistency unless `holds`.
    fn check_repairable(&mut self, holds: bool, problem: impl FnOnce() -> (String, Inconsistency)) {
        if !holds {
            let (problem, inconsistency) = problem();
            self.add_problem(problem);
            self.add_inconsistency(inconsistency);
        }
    }

    /// Reports a problem of the record with this key unless `holds`. The repair adds what derives from that record.
    fn check_index(&mut self, holds: bool, key: &[u8], problem: impl FnOnce() -> String) {
        self.check_repairable(holds, || {
            (problem(), Inconsistency::MissingIndex(Added(Bytes::copy_from_slice(key))))
        });
    }

    /// Reports the record with this key as a leftover unless `holds`.
    fn check_needed(&mut self, holds: bool, key: &[u8], problem: impl FnOnce() -> String) {
        self.check_repairable(holds, || {
            (problem(), Inconsistency::Leftover(Added(Bytes::copy_from_slice(key))))
        });
    }

    /// Adds a report of leftovers. Any other problem may be the loss of the record that needs them, so they stay then.
    fn add_leftovers(&mut self, leftovers: Report) {
        if self.problems.is_empty() {
            self.inconsistencies.extend(leftovers.inconsistencies);
        }
        leftovers.problems.into_iter().for_each(|problem| self.add_problem(problem));
    }

    /// The number of repairable inconsistencies.
    pub fn repairable(&self) -> u64 {
        self.inconsistencies.values().map(|flaws| flaws.len() as u64).sum()
    }
}

fn each(
    from: &dyn Read,
    tag: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    from.scan(tag, &keys::after(tag), &mut |key, value| {
        visit(key, value)?;
        Ok(ControlFlow::Continue(()))
    })
}

/// Checks the whole state.
///
/// # Errors
/// The disk fails. An unreadable record is a problem in the report, and not an error.
pub fn verify(state: &dyn Read) -> Result<Report, Error> {
    verify_in_pages(state, CHECK_PAGE)
}

/// [`verify`] with this many entries or inodes in a page.
///
/// # Errors
/// As [`verify`].
pub fn verify_in_pages(state: &dyn Read, page: usize) -> Result<Report, Error> {
    let (mut report, mut sums) = (Report::default(), sums::Sums::default());
    let prefetched = prefetch::Prefetched::new(state);
    let names = entries::check(&prefetched, page, &mut report, &mut sums)?;
    let totals = inodes::check(&names, page, &mut report, &mut sums)?;
    sessions::sessions(state, &mut report)?;
    sessions::locks(state, &mut report)?;
    let next_ino = numbers::counters(state, &mut report, &totals, names.highest)?;
    numbers::map(state, &mut report, next_ino)?;
    numbers::changes(state, &mut report)?;
    if report.problems.is_empty() {
        // The usage derives from the other records, so it can be checked only if those are consistent.
        sums.report(state, &mut report)?;
    }
    // These come last, because some of their problems have no repair, and must not keep the usage from being checked.
    let mut leftovers = Report::default();
    layers::check(state, &mut report, &mut leftovers)?;
    snapshots::check(state, &mut report, &mut leftovers)?;
    report.add_leftovers(leftovers);
    Ok(report)
}

/// A record that was looked up. The scan of its own kind reports it if it is unreadable.
enum Found<T> {
    Missing,
    Unreadable,
    Record(T),
}

impl<T> Found<T> {
    fn exists(&self) -> bool {
        !matches!(self, Found::Missing)
    }

    fn readable(self) -> Option<T> {
        if let Found::Record(record) = self { Some(record) } else { None }
    }
}

fn find<T: DeserializeOwned>(state: &dyn Read, key: &[u8]) -> Result<Found<T>, Error> {
    Ok(match state.get(key)? {
        None => Found::Missing,
        Some(value) => decode(key, &value).map_or(Found::Unreadable, Found::Record),
    })
}

fn inode(state: &dyn Read, ino: Ino) -> Result<Found<Inode>, Error> {
    find(state, &keys::inode(ino))
}

/// The inode number after a key's tag.
fn ino_of(key: &[u8]) -> Ino {
    Ino(keys::first(key).unwrap_or_default())
}

fn record<T: DeserializeOwned>(report: &mut Report, key: &[u8], value: &[u8]) -> Option<T> {
    match decode(key, value) {
        Ok(record) => Some(record),
        Err(error) => {
            report.add_problem(error.to_string());
            None
        }
    }
}

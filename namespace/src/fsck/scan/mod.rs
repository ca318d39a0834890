//! Everything against everything: names and inodes, listings, places, link counts, sizes of directories,
//! orphans, attributes, writers, counters, the map. Reads one moment of the state.
//!
//! 1. What is wrong is told in words, and as a [`Flaw`] where [`crate::fsck::replicated`] may mend it. There is no flaw without a problem
//!    (`each_flaw_is_mended`).
//! 2. A record that can't be read is a problem of its own. What depends on it is neither told nor mended
//!    (`what_cannot_be_read_is_left_alone`).
//! 3. Two members of the same state report the same, in the same order.
//! 4. Its memory grows with the damage and with the number of users, but not with the number of files. `entries`
//!    reads the entries one by one, and `inodes` reads the inodes in pages (`the_size_of_a_page_changes_no_result`).

mod entries;
mod inodes;
mod names;
mod numbers;
mod sessions;
mod sums;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use serde::de::DeserializeOwned;
use wire::id::Ino;

use crate::command::inconsistency::Flaw;
use crate::config::{CHECK_FLAWS, CHECK_PAGE, CHECK_PROBLEMS};
use crate::error::Error;
use crate::store::records::{Inode, decode};
use crate::store::{Read, keys};

/// What a check found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Inodes looked at.
    pub inodes: u64,
    /// Entries looked at.
    pub entries: u64,
    /// What is wrong, at most [`CHECK_PROBLEMS`].
    pub problems: Vec<String>,
    /// What of it may be mended, by phase (see [`Flaw::phase`]), at most [`CHECK_FLAWS`] of each.
    pub flaws: BTreeMap<u8, BTreeSet<Flaw>>,
}

impl Report {
    /// Something is wrong.
    fn wrong(&mut self, problem: String) {
        if self.problems.len() < CHECK_PROBLEMS {
            self.problems.push(problem);
        }
    }

    /// Something may be mended.
    fn flaw(&mut self, flaw: Flaw) {
        let flaws = self.flaws.entry(flaw.phase()).or_default();
        if flaws.len() < CHECK_FLAWS {
            flaws.insert(flaw);
        }
    }

    /// Something is wrong that can't be mended, unless it holds.
    fn must(&mut self, holds: bool, problem: impl FnOnce() -> String) {
        if !holds {
            self.wrong(problem());
        }
    }

    /// Something is wrong and may be mended, unless it holds.
    fn should(&mut self, holds: bool, problem: impl FnOnce() -> (String, Flaw)) {
        if !holds {
            let (problem, flaw) = problem();
            self.wrong(problem);
            self.flaw(flaw);
        }
    }

    /// How much may be mended.
    pub fn mendable(&self) -> u64 {
        self.flaws.values().map(|flaws| flaws.len() as u64).sum()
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

/// Checks it all.
///
/// # Errors
/// If the disk fails; a record that cannot be read is a problem, not an error.
pub fn verify(state: &dyn Read) -> Result<Report, Error> {
    verify_in_pages(state, CHECK_PAGE)
}

/// [`verify`] with this many inodes in a page.
///
/// # Errors
/// As [`verify`].
pub fn verify_in_pages(state: &dyn Read, page: usize) -> Result<Report, Error> {
    let (mut report, mut sums) = (Report::default(), sums::Sums::default());
    let names = entries::check(state, &mut report, &mut sums)?;
    let totals = inodes::check(&names, page, &mut report, &mut sums)?;
    sessions::sessions(state, &mut report)?;
    sessions::locks(state, &mut report)?;
    let next_ino = numbers::counters(state, &mut report, &totals, names.highest)?;
    numbers::map(state, &mut report, next_ino)?;
    numbers::changes(state, &mut report)?;
    if report.problems.is_empty() {
        // They follow from the rest, and are judged where that is right.
        sums.report(state, &mut report)?;
    }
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
            report.wrong(error.to_string());
            None
        }
    }
}

//! Lists a directory whose files a program looks up in random order, as the training of a model does. The pages of
//! [`scans`](super::scans) do not help such a program.
//!
//! 1. A lookup that went to the namespace pays for at most [`ENTRIES_PER_LOOKUP`] entries of a listing.
//! 2. The client lists a directory once while it has its names cached, so files that keep changing cause no further
//!    listing (`a_directory_is_listed_once_after_enough_lookups`).

use std::sync::Arc;

use wire::id::{DirCookie, Ino};
use wire::meta::{List, MAX_READ_LEASES, PageStart};

use super::super::Namespace;
use super::State;
use crate::error::Error;

/// A directory is listed after one lookup for so many of its entries.
const ENTRIES_PER_LOOKUP: u64 = 32;
/// No directory is listed after fewer lookups.
const MIN_LOOKUPS: u64 = 4;
/// The entries of one request.
const PAGE_ENTRIES: u32 = 512;

/// The files of a directory that the client has looked up at the namespace.
#[derive(Debug, Default)]
pub(super) struct LookupCount {
    lookups: u64,
    has_listed: bool,
}

impl LookupCount {
    /// Counts a lookup. Returns whether to list the directory, which has so many entries.
    fn add(&mut self, entries: u64) -> bool {
        self.lookups += 1;
        let is_due = !self.has_listed
            && entries <= MAX_READ_LEASES as u64
            && self.lookups >= MIN_LOOKUPS.max(entries / ENTRIES_PER_LOOKUP);
        self.has_listed |= is_due;
        is_due
    }
}

impl State {
    fn count_lookup(&mut self, dir: Ino) -> bool {
        let Some(known) = self.inodes.get(&dir) else { return false };
        self.names.get_mut(&dir).is_some_and(|names| names.lookups.add(known.attr.size))
    }
}

impl Namespace {
    /// Counts a lookup at the namespace that has found a regular file. It may start a listing in the background.
    pub(crate) fn note_file_lookup(self: &Arc<Self>, dir: Ino) {
        if !self.leases.write().count_lookup(dir) {
            return;
        }
        let namespace = self.clone();
        self.rpc.runtime.spawn(async move {
            if let Err(error) = namespace.lease_entries(dir).await {
                tracing::debug!(%dir, %error, "could not list a directory ahead");
            }
        });
    }

    /// Fetches the entries of a directory with their attributes, until they end or the directory changes.
    async fn lease_entries(&self, dir: Ino) -> Result<(), Error> {
        let mut after = DirCookie(0);
        let mut first_ctime = None;
        loop {
            let list = List { dir, start: PageStart::After(after), max: PAGE_ENTRIES, with_attrs: true };
            let page = self.fetch_page(list).await?;
            let is_unchanged = *first_ctime.get_or_insert(page.dir.ctime) == page.dir.ctime;
            let Some(last) = page.entries.last().filter(|_| is_unchanged && !page.end) else { return Ok(()) };
            after = last.cookie;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_listed_once_after_enough_lookups() {
        for (entries, expected) in [(20, vec![4]), (20_000, vec![625]), (2_000_000, vec![])] {
            let mut count = LookupCount::default();
            let listed_at: Vec<u32> = (1..100_000).filter(|_| count.add(entries)).collect();
            assert_eq!(listed_at, expected, "{entries} entries");
        }
    }
}

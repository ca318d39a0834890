//! The open files whose pages or size may lack another client's writes. A lock refreshes only those.
//!
//! 1. A file is in doubt from each open, and from the end of the lease that covered it, until it is checked under a lease
//!    (`a_file_is_in_doubt_until_a_lease_covers_its_check`).

use std::collections::{HashMap, HashSet};

use futures_util::{StreamExt, TryStreamExt};
use wire::id::Ino;

use super::PageCache;
use crate::error::Error;

/// The most files that are refreshed at a time.
const MAX_PARALLEL: usize = 16;

/// Identifies the client's read leases. `None` if they have lapsed.
type Generation = Option<(u64, u64)>;

#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// Each with the number of its last doubt.
    doubted: HashMap<Ino, u64>,
    count: u64,
    /// The files that were current under a read lease of `generation`.
    leased: HashSet<Ino>,
    generation: Generation,
    /// The other open files. This client has their write lease or their delegation, or does not read them.
    own: HashSet<Ino>,
}

impl Doubts {
    pub(super) fn opened(&mut self, ino: Ino) {
        self.closed(ino);
        self.count += 1;
        self.doubted.insert(ino, self.count);
    }

    /// Returns whether the file was open.
    pub(super) fn closed(&mut self, ino: Ino) -> bool {
        self.doubted.remove(&ino).is_some() || self.leased.remove(&ino) || self.own.remove(&ino)
    }

    fn doubt(&mut self, ino: Ino) {
        if self.closed(ino) {
            self.opened(ino);
        }
    }

    fn follow(&mut self, generation: Generation) {
        if std::mem::replace(&mut self.generation, generation) != generation || generation.is_none() {
            std::mem::take(&mut self.leased).into_iter().for_each(|ino| self.opened(ino));
        }
    }

    /// Ends a doubt, unless another has followed it.
    fn settle(&mut self, (ino, number): (Ino, u64), lease: Option<Generation>) {
        if self.doubted.get(&ino) == Some(&number) {
            self.doubted.remove(&ino);
            lease.into_iter().for_each(|generation| self.follow(generation));
            if lease.is_some() { &mut self.leased } else { &mut self.own }.insert(ino);
        }
    }
}

impl PageCache {
    /// Another client may change a file unnoticed.
    pub(crate) fn doubt(&self, ino: Ino) {
        self.doubts.lock().doubt(ino);
    }

    pub(crate) fn doubt_all(&self) {
        let mut doubts = self.doubts.lock();
        let all: Vec<Ino> = doubts.doubted.keys().chain(&doubts.leased).chain(&doubts.own).copied().collect();
        all.into_iter().for_each(|ino| doubts.opened(ino));
    }

    /// Gives the kernel the pages and sizes after all writes that have returned on other clients.
    pub(crate) async fn catch_up(&self) -> Result<(), Error> {
        if !self.doubts.lock().leased.is_empty() {
            let generation = self.client.resume_leases().await;
            self.doubts.lock().follow(generation);
        }
        let doubted: Vec<(Ino, u64)> =
            self.doubts.lock().doubted.iter().map(|(ino, number)| (*ino, *number)).collect();
        let doubted = futures_util::stream::iter(doubted).map(Ok);
        doubted.try_for_each_concurrent(MAX_PARALLEL, |doubt| self.check(doubt)).await
    }

    async fn check(&self, (ino, number): (Ino, u64)) -> Result<(), Error> {
        let Some(file) = self.get(ino) else { return Ok(()) };
        if file.may_be_behind() {
            match file.catch_up().await {
                // Every call on that file fails, and the lock may have nothing to do with it.
                Err(error) if error.is_gone() => return Ok(()),
                caught_up => caught_up?,
            }
        }
        let lease =
            (file.is_read() && !self.client.is_sole_writer(ino)).then(|| self.client.lease_generation());
        if !file.may_be_behind() {
            self.doubts.lock().settle((ino, number), lease);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_in_doubt_until_a_lease_covers_its_check() {
        let mut doubts = Doubts::default();
        let read = Ino(5);
        let written = Ino(6);
        let closed = Ino(7);
        let lease = Some((1, 1));
        [read, written].into_iter().for_each(|ino| doubts.opened(ino));
        let overtaken = (read, doubts.doubted[&read]);
        [read, closed].into_iter().for_each(|ino| doubts.doubt(ino));
        doubts.settle(overtaken, Some(lease));
        assert_eq!(doubts.doubted.len(), 2);

        doubts.settle((read, doubts.doubted[&read]), Some(lease));
        doubts.settle((written, doubts.doubted[&written]), None);
        doubts.follow(lease);
        assert!(doubts.doubted.is_empty());
        doubts.follow(None);
        assert_eq!(Vec::from_iter(doubts.doubted.keys()), [&read]);
        doubts.doubt(written);
        assert_eq!(doubts.doubted.len(), 2);
    }
}

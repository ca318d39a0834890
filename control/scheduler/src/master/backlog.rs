//! The requests that wait in one drop box, and the order in which the master takes them.
//!
//! 1. A round lists, examines and takes a bounded number of entries, however many there are.
//! 2. Requests are taken in the order of their arrival. Once a round has left some, their owners take turns
//!    (`a_flood_delays_another_user_by_one_round`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::ReadDir;
use std::ops::Bound::{Excluded, Unbounded};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use files::disk::UNFINISHED;
use files::watch::Changes;
use files::{At, Result};
use plan::ids::plain_number;

use super::Dir;
use crate::config::INTAKE_MAX;

/// The entries that one round lists, and the entries whose owners it looks up.
const EXAMINED_MAX: usize = 5 * INTAKE_MAX;
/// A round takes no further request after this time. A user decides how large a request is.
const TAKE_FOR: Duration = Duration::from_secs(2);
/// After a listing of several rounds, the next one waits for this multiple of its duration.
const LISTING_PAUSE: u32 = 3;

#[derive(Debug)]
pub(super) struct Backlog {
    dir: PathBuf,
    /// An empty file is no request yet.
    skips_empty: bool,
    listing: Option<Listing>,
    is_listing_due: bool,
    next_listing: Instant,
    /// The names that wait. The queues may also hold names that were taken since.
    waiting: BTreeSet<String>,
    /// The names whose owners are not known yet.
    unexamined: VecDeque<String>,
    /// Each name with its number in the order of arrival. No queue is empty.
    by_owner: BTreeMap<u32, VecDeque<(u64, String)>>,
    arrivals: u64,
    /// Whether the owners take turns.
    is_crowded: bool,
    last_owner: u32,
    /// The requests that this round has taken.
    taken: usize,
    round_begun: Instant,
}

/// A listing that is under way.
#[derive(Debug)]
struct Listing {
    entries: ReadDir,
    names: Vec<String>,
    begun: Instant,
}

impl Backlog {
    pub fn new(dir: PathBuf) -> Backlog {
        Backlog {
            dir,
            skips_empty: false,
            listing: None,
            is_listing_due: false,
            next_listing: Instant::now(),
            waiting: BTreeSet::new(),
            unexamined: VecDeque::new(),
            by_owner: BTreeMap::new(),
            arrivals: 0,
            is_crowded: false,
            last_owner: 0,
            taken: 0,
            round_begun: Instant::now(),
        }
    }

    /// The same for the claims, which are requests once they have content.
    pub fn of_claims(dir: PathBuf) -> Backlog {
        Backlog { skips_empty: true, ..Backlog::new(dir) }
    }

    /// Whether the next round should begin at once.
    pub fn has_more(&self) -> bool {
        self.listing.is_some() || !self.unexamined.is_empty() || !self.by_owner.is_empty()
    }

    /// Finds the new requests. `tag` is that of this drop box in `changes`.
    pub fn begin_round(&mut self, changes: &Changes<Dir>, tag: Dir) -> Result<()> {
        self.begin_round_among(changes, tag, |_| true)
    }

    /// The same for the names that `matters` accepts.
    pub fn begin_round_among(
        &mut self,
        changes: &Changes<Dir>,
        tag: Dir,
        matters: impl Fn(&str) -> bool,
    ) -> Result<()> {
        self.is_crowded = !self.by_owner.is_empty();
        self.is_listing_due |= changes.scan;
        let mut names = self.list()?;
        names.retain(|name| !self.waiting.contains(name));
        // A reported name may have another owner by now, so it is examined even if it waits already.
        names.extend(changes.names.get(&tag).into_iter().flatten().cloned());
        names.retain(|name| matters(name));
        names.sort_by_cached_key(|name| (plain_number(name).unwrap_or(u64::MAX), name.clone()));
        names.into_iter().for_each(|name| self.add(name));
        self.examine()?;
        (self.taken, self.round_begun) = (0, Instant::now());
        Ok(())
    }

    /// Begins a new listing. [`Backlog::has_more`] is then true until every request that exists now has been taken.
    pub fn begin_listing(&mut self) -> Result<()> {
        let entries = std::fs::read_dir(&self.dir).at("list", &self.dir)?;
        self.listing = Some(Listing { entries, names: Vec::new(), begun: Instant::now() });
        self.is_listing_due = false;
        Ok(())
    }

    /// Queues a name for a later round.
    pub fn add(&mut self, name: String) {
        self.waiting.insert(name.clone());
        self.unexamined.push_back(name);
    }

    /// About as many examined names as one round takes.
    pub fn upcoming(&self) -> impl Iterator<Item = &str> {
        self.by_owner.values().flatten().take(INTAKE_MAX).map(|(_, name)| name.as_str())
    }

    fn forget(&mut self, name: &str) {
        self.waiting.remove(name);
    }

    /// Goes on with the listing, and returns its names once it is complete.
    fn list(&mut self) -> Result<Vec<String>> {
        if self.listing.is_none() && self.is_listing_due && Instant::now() >= self.next_listing {
            self.begin_listing()?;
        }
        let now = Instant::now();
        let Some(mut listing) = self.listing.take() else { return Ok(Vec::new()) };
        for _ in 0..EXAMINED_MAX {
            let Some(entry) = listing.entries.next() else {
                self.next_listing = now + (now - listing.begun) * LISTING_PAUSE;
                return Ok(listing.names);
            };
            let name = entry.at("list", &self.dir)?.file_name().into_string().ok();
            listing.names.extend(name.filter(|name| !name.starts_with(UNFINISHED)));
        }
        self.listing = Some(listing);
        Ok(Vec::new())
    }

    fn examine(&mut self) -> Result<()> {
        for _ in 0..EXAMINED_MAX {
            let Some(name) = self.unexamined.pop_front() else { break };
            let path = self.dir.join(&name);
            match path.symlink_metadata().at("stat", &path) {
                Ok(entry) if self.skips_empty && !(entry.is_file() && entry.size() > 0) => self.forget(&name),
                Ok(entry) => {
                    self.arrivals += 1;
                    self.by_owner.entry(entry.uid()).or_default().push_back((self.arrivals, name));
                }
                // It is gone, or the next listing finds it again.
                Err(error) if error.may_be_users_fault() => self.forget(&name),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub fn is_out_of_time(&self) -> bool {
        self.round_begun.elapsed() >= TAKE_FOR
    }

    /// The next request of this round. A round gets no name twice.
    pub fn take(&mut self) -> Option<String> {
        while self.taken < INTAKE_MAX && (self.taken == 0 || !self.is_out_of_time()) {
            let (&owner, _) = match self.is_crowded {
                true => self
                    .by_owner
                    .range((Excluded(self.last_owner), Unbounded))
                    .chain(&self.by_owner)
                    .next()?,
                false => self.by_owner.iter().min_by_key(|&(_, names)| names.front())?,
            };
            let mut names = self.by_owner.remove(&owner)?;
            let (_, name) = names.pop_front()?;
            if !names.is_empty() {
                self.by_owner.insert(owner, names);
            }
            if self.waiting.remove(&name) {
                (self.last_owner, self.taken) = (owner, self.taken + 1);
                return Some(name);
            }
        }
        None
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn round(backlog: &mut Backlog, changes: &Changes<Dir>) -> Vec<String> {
        backlog.begin_round(changes, Dir::Incoming).unwrap();
        std::iter::from_fn(|| backlog.take()).collect()
    }

    fn add(dir: &tempfile::TempDir, name: &str, uid: u32) {
        std::fs::write(dir.path().join(name), "").unwrap();
        std::os::unix::fs::chown(dir.path().join(name), Some(uid), None).unwrap();
    }

    /// Runs rounds until nothing waits.
    fn drain(backlog: &mut Backlog, first: &Changes<Dir>) -> Vec<Vec<String>> {
        let mut rounds = vec![round(backlog, first)];
        while backlog.has_more() {
            rounds.push(round(backlog, &Changes::default()));
        }
        rounds
    }

    #[test]
    fn submissions_come_by_number_and_then_commands_and_each_once() {
        let (dir, mut changes) = (tempfile::tempdir().unwrap(), Changes::everything());
        for (name, uid) in [("cmd.b", 1), ("cmd.a", 2), ("10", 1), ("9", 2), (".tmp.1", 1)] {
            add(&dir, name, uid);
            changes.note(Dir::Incoming, name);
        }
        changes.note(Dir::Incoming, "gone");
        let taken = drain(&mut Backlog::new(dir.path().into()), &changes).concat();
        assert_eq!(taken, ["9", "10", "cmd.a", "cmd.b"]);
    }

    #[test]
    fn a_flood_delays_another_user_by_one_round() {
        let dir = tempfile::tempdir().unwrap();
        add(&dir, "0", 1);
        // Links are the cheapest entries.
        let flood = (1..=EXAMINED_MAX / 2).map(|number| number.to_string());
        for name in flood.chain((0..EXAMINED_MAX).map(|number| format!(".tmp.{number}"))) {
            std::fs::hard_link(dir.path().join("0"), dir.path().join(name)).unwrap();
        }
        add(&dir, "cmd.late", 2);
        let mut rounds = drain(&mut Backlog::new(dir.path().into()), &Changes::everything());
        assert!(rounds.remove(0).is_empty(), "the listing takes two rounds");
        assert!(rounds[1].iter().take(2).any(|name| name == "cmd.late"));
        assert!(rounds.iter().all(|round| round.len() <= INTAKE_MAX));
        assert_eq!(rounds.concat().len(), EXAMINED_MAX / 2 + 2);
    }
}

//! The names and groups of job owners.
//!
//! The uid is the authority, and the name is only shown. A job is therefore accepted under its bare uid while the user
//! database is down or does not know the user, and gets its name later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use files::Result;
use files::users::{self, Person};
use plan::planner::Groups;
use plan::{Queue, Record};

use super::Master;

/// How long an answer of the user database is used. A lookup can take seconds while that is down.
const ANSWER_KEPT: Duration = Duration::from_secs(5);

/// The same for the groups of a user, which take more lookups.
const GROUPS_KEPT: Duration = Duration::from_secs(60);

/// A cache of the user database.
#[derive(Debug)]
pub(super) struct Owners {
    answers: BTreeMap<u32, (Instant, Option<Person>)>,
    /// Users who may have jobs under their bare uid.
    nameless: BTreeSet<u32>,
    pub groups: Groups,
    /// When the groups of each uid are due for a lookup.
    groups_due: BTreeMap<u32, Instant>,
}

impl Owners {
    pub fn new(queue: &Queue) -> Owners {
        let nameless =
            queue.jobs.values().filter(|job| job.new.is_nameless()).map(|job| job.new.uid).collect();
        Owners { answers: BTreeMap::new(), nameless, groups: Groups::new(), groups_due: BTreeMap::new() }
    }

    /// Looks up the groups of some users. The last answer stays while the database gives none.
    pub fn refresh_groups(&mut self, uids: impl IntoIterator<Item = u32>) {
        let now = Instant::now();
        for uid in uids {
            if self.groups_due.get(&uid).is_some_and(|due| now < *due) {
                continue;
            }
            let groups = self.look_up(uid).and_then(|person| {
                users::groups_of(&person)
                    .inspect_err(|error| tracing::debug!(%error, "the user database failed"))
                    .ok()
            });
            self.groups_due.insert(uid, now + if groups.is_some() { GROUPS_KEPT } else { ANSWER_KEPT });
            self.groups.extend(groups.map(|groups| (uid, groups)));
        }
    }

    fn look_up(&mut self, uid: u32) -> Option<Person> {
        self.answers.retain(|_, (since, _)| since.elapsed() < ANSWER_KEPT);
        let ask = || {
            let answer =
                users::by_uid(uid).inspect_err(|error| tracing::debug!(%error, "the user database failed"));
            (Instant::now(), answer.ok().flatten())
        };
        self.answers.entry(uid).or_insert_with(ask).1.clone()
    }

    /// A user's name and primary group. Without an answer they are the uid and nothing.
    pub fn names(&mut self, uid: u32) -> (String, String) {
        let Some(person) = self.look_up(uid) else {
            if self.nameless.insert(uid) {
                tracing::warn!(
                    uid,
                    "the user database does not know this uid: its jobs are shown under the number"
                );
            }
            return (uid.to_string(), String::new());
        };
        (person.name, person.group)
    }
}

impl Master {
    /// Names the jobs of users whom the database knows by now.
    pub(super) fn name_owners(&mut self) -> Result<()> {
        for uid in self.owners.nameless.clone() {
            let Some(Person { name, group, .. }) = self.owners.look_up(uid) else { continue };
            self.owners.nameless.remove(&uid);
            let jobs = self.queue.jobs.values().filter(|job| job.new.uid == uid && job.new.is_nameless());
            for job in jobs.map(|job| job.new.id).collect::<Vec<_>>() {
                self.decide(Record::OwnerNamed { job, owner: name.clone(), group: group.clone() })?;
            }
        }
        Ok(())
    }
}

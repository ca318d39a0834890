//! A host's mailbox, `hosts/HOST/assign/runs`: the master's message with all runs that the host is to have.
//!
//! The master replaces it at most once a round, so it carries a round's offers, orders and withdrawals together. A run
//! that is missing from it is withdrawn.
//!
//! 1. Offers share the equal parts of their assignments, so that a mailbox of short tasks fits into a link
//!    (`the_offers_of_a_small_host_fit_into_a_link`).

use std::collections::BTreeMap;
use std::path::Path;

use files::disk::Disk;
use files::sealed::{self, Kind};
use files::{Error, Result, message, shown};
use plan::request::is_default;
use plan::slurm::Amendments;
use plan::{JobId, Lane, Order, RunKey, TaskId};
use serde::{Deserialize, Serialize};

use crate::message::Assignment;

/// Its name among the host's assignments.
pub const NAME: &str = "runs";
const KIND: Kind = Kind { name: "mailbox", version: 4 };

/// The runs of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mailbox {
    /// By their names.
    pub runs: BTreeMap<RunKey, Entry>,
    /// When it was written. A master before release 0.4.0 gives none.
    pub stamp: Option<Stamp>,
}

/// Orders the mailboxes of a host. Only a rollback of the namespace makes a lower one follow a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// The count of rollbacks at the start of the master's term.
    pub rollbacks: u64,
    /// That term.
    pub term: u64,
    /// The master's last journal record.
    pub seq: u64,
}

/// One run in a mailbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// What the master knows of it.
    pub state: State<Box<Offer>>,
    /// The orders in force.
    pub orders: Vec<Order>,
    /// Its signals, and a new time limit.
    pub amendments: Amendments,
}

/// How far a run has come on its way to its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State<O> {
    /// The host may take it.
    Offered(O),
    /// The host must not begin it, and returns it unless it has begun.
    Recalled,
    /// The journal says that the host has taken it.
    Taken,
}

/// A run that a host may take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// What to run.
    pub assignment: Assignment,
    /// The [`lane_name`] of a run on one host.
    pub lane: Option<String>,
    /// Set if it is offered ahead: its place in the order in which the host takes such runs.
    pub turn: Option<u32>,
}

/// A short text that is equal for equal lanes.
pub fn lane_name(lane: &Lane) -> Option<String> {
    Some(format!("{:.24}", blake3::hash(&serde_json::to_vec(lane).ok()?).to_hex().as_str()))
}

/// The content of the message.
#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// Assignments without their run, digest, job name and task number, each with its lane.
    shared: Vec<(Assignment, Option<String>)>,
    /// The digests and names of the jobs.
    jobs: Vec<(String, Option<String>)>,
    runs: Vec<(String, State<StoredOffer>, Vec<Order>)>,
    /// For the runs that have some.
    #[serde(default, skip_serializing_if = "is_default")]
    amendments: BTreeMap<String, Amendments>,
    #[serde(default, skip_serializing_if = "is_default")]
    stamp: Option<Stamp>,
}

#[derive(Serialize, Deserialize)]
struct StoredOffer {
    shared: usize,
    job: usize,
    #[serde(default, skip_serializing_if = "is_default")]
    turn: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    number: Option<u64>,
}

/// The place of a value in a table, to which it is added if need be.
fn place_in<T: PartialEq>(table: &mut Vec<T>, value: T) -> usize {
    table.iter().rposition(|known| *known == value).unwrap_or_else(|| {
        table.push(value);
        table.len() - 1
    })
}

impl Stored {
    fn add(&mut self, Offer { mut assignment, lane, turn }: Offer) -> StoredOffer {
        assignment.key = RunKey { job: JobId(0), task: TaskId(0), run: 0 };
        let job =
            place_in(&mut self.jobs, (std::mem::take(&mut assignment.digest), assignment.grant.name.take()));
        let number = assignment.grant.task_number.take();
        StoredOffer { shared: place_in(&mut self.shared, (assignment, lane)), job, turn, number }
    }

    fn offer(&self, key: RunKey, stored: &StoredOffer) -> Option<Offer> {
        let (mut assignment, lane) = self.shared.get(stored.shared)?.clone();
        (assignment.digest, assignment.grant.name) = self.jobs.get(stored.job)?.clone();
        assignment.grant.task_number = stored.number;
        Some(Offer { assignment: Assignment { key, ..assignment }, lane, turn: stored.turn })
    }

    fn into_mailbox(self) -> Option<Mailbox> {
        let entry = |(name, state, orders): &(String, State<StoredOffer>, Vec<Order>)| {
            let key = name.parse().ok()?;
            let state = match state {
                State::Offered(stored) => State::Offered(Box::new(self.offer(key, stored)?)),
                State::Recalled => State::Recalled,
                State::Taken => State::Taken,
            };
            let amendments = self.amendments.get(name).cloned().unwrap_or_default();
            Some((key, Entry { state, orders: orders.clone(), amendments }))
        };
        Some(Mailbox { runs: self.runs.iter().map(entry).collect::<Option<_>>()?, stamp: self.stamp })
    }
}

impl Mailbox {
    /// Reads the mailbox in a host's directory of assignments. A missing one is empty.
    pub fn read(dir: &Path) -> Result<Mailbox> {
        let Some(bytes) = message::read_latest(dir, NAME)? else { return Ok(Mailbox::default()) };
        let path = dir.join(NAME);
        let wrong = || Error::Format { path: shown(&path), reason: "one of its runs is incomplete".into() };
        sealed::open_json::<Stored>(KIND, &bytes, &path)?.into_mailbox().ok_or_else(wrong)
    }

    /// Replaces the mailbox in `dir`. That is durable after the next [`Disk::sync_dir`].
    pub fn publish(self, disk: &Disk, dir: &Path) -> Result<()> {
        let mut stored = Stored { stamp: self.stamp, ..Stored::default() };
        for (key, Entry { state, orders, amendments }) in self.runs {
            stored.amendments.extend((!is_default(&amendments)).then(|| (key.to_string(), amendments)));
            let state = match state {
                State::Offered(offer) => State::Offered(stored.add(*offer)),
                State::Recalled => State::Recalled,
                State::Taken => State::Taken,
            };
            stored.runs.push((key.to_string(), state, orders));
        }
        message::replace(disk, dir, NAME, &sealed::seal_json(KIND, &stored)?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::config::queues::QueueConfig;

    use super::*;
    use crate::grant::Grant;
    use crate::message::QueueView;

    #[test]
    fn the_offers_of_a_small_host_fit_into_a_link() {
        let (dir, mut mailbox) = (tempfile::tempdir().unwrap(), Mailbox::default());
        assert_eq!(Mailbox::read(dir.path()).unwrap(), mailbox);
        for number in 0..22 {
            let key = RunKey { job: JobId(1_000_000 + u64::from(number)), task: TaskId(1), run: 1 };
            let assignment = Assignment {
                key,
                uid: 1000,
                digest: format!("{number:064}"),
                queue: QueueView::from(&QueueConfig::default()),
                rerun: false,
                grant: Grant {
                    name: Some(format!("sample{number}")),
                    task_number: Some((1 << 30) + u64::from(number)),
                    ..Grant::default()
                },
            };
            let (state, orders) = match number {
                0 => (State::Recalled, Vec::new()),
                1..4 => (State::Taken, vec![Order::Suspend]),
                _ => {
                    let offer = Offer { assignment, lane: Some("0".repeat(24)), turn: Some(number) };
                    (State::Offered(Box::new(offer)), Vec::new())
                }
            };
            let mut amendments = Amendments::default();
            if number == 1 {
                amendments.signals.push(plan::slurm::Signal { number: 10, reach: plan::slurm::Reach::Steps });
            }
            mailbox.runs.insert(key, Entry { state, orders, amendments });
        }
        mailbox.clone().publish(&Disk::default(), dir.path()).unwrap();
        assert!(dir.path().join(NAME).is_symlink());
        assert_eq!(Mailbox::read(dir.path()).unwrap(), mailbox);
    }
}

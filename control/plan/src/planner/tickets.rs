//! A job's priority, and the tickets in it.
//!
//! Each user and each project with jobs gets a part of the functional tickets, and each leaf of the
//! [share tree](super::fair_share) a part of the fair-share tickets. A job gets the parts of its accounts, each divided by
//! `2 * billing in use + 1`. This is the Sainte-Laguë method, which rounds each part to the nearest slot. Every start
//! lowers the priority of the same user's next job, so the pass has to work out the order as it goes.

use std::collections::{BTreeMap, BTreeSet};

use super::World;
use super::fair_share::{Node, Tree, parts};
use crate::allocation::MEMORY;
use crate::limits::Amounts;
use crate::{Job, NewJob, RunKey};

/// A job's priority and what it is made of. Each factor is from 0 to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Rank {
    /// The value by which waiting jobs are ordered, highest first: the sum of the weighted factors.
    pub priority: f64,
    /// The factor of its tickets. It is a half for a user who holds just what is due.
    pub normalized: f64,
    /// The factor of its `-p` or `--nice`.
    pub own: f64,
    /// The factor of its QOS.
    pub qos: f64,
    /// The factor of its time of waiting.
    pub age: f64,
    /// Its tickets from the functional policy.
    pub functional: f64,
    /// Its tickets from the fair-share policy.
    pub fair_share: f64,
}

/// A holder of tickets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Account<'a> {
    User(u32),
    Project(&'a str),
    Leaf(Node<'a>),
}

/// An account that has jobs.
#[derive(Debug, Clone, Copy, Default)]
struct Balance {
    tickets: f64,
    /// The billing of its runs.
    in_use: f64,
}

/// The tickets of all accounts.
pub(super) struct Tickets<'a> {
    pub world: World<'a>,
    balances: BTreeMap<Account<'a>, Balance>,
    /// The tickets of a job whose accounts hold just what is due to them.
    par: f64,
    /// The highest priority of a QOS.
    highest_qos: u32,
}

impl<'a> Tickets<'a> {
    /// The tickets if some runs had `ended`.
    pub fn new(world: World<'a>, ended: &BTreeSet<RunKey>) -> Tickets<'a> {
        let policy = &world.settings.policy;
        let highest_qos = world.settings.qos.values().map(|qos| qos.priority).max().unwrap_or(0);
        let mut tickets = Tickets { world, balances: BTreeMap::new(), par: 0.0, highest_qos };
        if !policy.has_tickets() {
            return tickets;
        }
        let firsts =
            world.queue.pending().values().filter_map(|turns| world.queue.jobs.get(&turns.first()?.1));
        let active: Vec<&NewJob> =
            firsts.chain(world.queue.reserved()).chain(world.queue.running()).map(|job| &job.new).collect();
        if policy.functional_tickets > 0 {
            tickets.divide_functional(&active);
        }
        if policy.fair_share_tickets > 0 {
            tickets.divide_fair_share(&active);
        }
        let mut in_use = 0.0;
        for job in world.queue.running() {
            let runs = job.runs_among(None).filter(|(key, _)| !ended.contains(key));
            let billing = runs.map(|(_, run)| run.allocation.billing()).sum();
            tickets.charge(&job.new, billing);
            in_use += billing;
        }
        let all = f64::from(policy.functional_tickets) + f64::from(policy.fair_share_tickets);
        tickets.par = all / (2.0 * in_use + tickets.balances.len().max(1) as f64);
        tickets
    }

    /// Users get one half and projects the other. Without a project that has an `fshare`, users get all.
    fn divide_functional(&mut self, active: &[&'a NewJob]) {
        let settings = self.world.settings;
        let of_user = |new: &&NewJob| {
            let own = settings.users.get(&new.owner).and_then(|own| own.fshare);
            (Account::User(new.uid), own.unwrap_or(settings.policy.user_fshare))
        };
        let users: BTreeMap<Account<'a>, u32> = active.iter().map(of_user).collect();
        let projects = active.iter().filter_map(|new| settings.projects.get(new.request.project.as_ref()?));
        let projects: BTreeMap<Account<'a>, u32> = projects
            .filter(|project| project.fshare > 0)
            .map(|project| (Account::Project(&project.name), project.fshare))
            .collect();
        let pool =
            f64::from(settings.policy.functional_tickets) / if projects.is_empty() { 1.0 } else { 2.0 };
        for peers in [users, projects] {
            for (account, part) in peers.keys().zip(parts(peers.values().map(|fshare| f64::from(*fshare)))) {
                self.balances.insert(*account, Balance { tickets: pool * part, in_use: 0.0 });
            }
        }
    }

    fn divide_fair_share(&mut self, active: &[&'a NewJob]) {
        let settings = self.world.settings;
        let leaves: BTreeMap<Node<'a>, &str> =
            active.iter().map(|new| (Node::of_job(settings, new), new.owner.as_str())).collect();
        let tree = Tree::new(self.world, leaves.clone());
        for leaf in leaves.into_keys() {
            let tickets = f64::from(settings.policy.fair_share_tickets) * tree.part(leaf);
            self.balances.insert(Account::Leaf(leaf), Balance { tickets, in_use: 0.0 });
        }
    }

    fn accounts(&self, new: &'a NewJob) -> [Option<Account<'a>>; 3] {
        let project = new.request.project.as_deref().map(Account::Project);
        [Some(Account::User(new.uid)), project, Some(Account::Leaf(Node::of_job(self.world.settings, new)))]
    }

    /// Counts a start.
    pub fn charge(&mut self, new: &'a NewJob, billing: f64) {
        for account in self.accounts(new).into_iter().flatten() {
            self.balances.entry(account).and_modify(|balance| balance.in_use += billing);
        }
    }

    /// Counts a start with the least that the job takes.
    pub fn charge_least(&mut self, new: &'a NewJob) {
        let least = Amounts::least(&new.request);
        let weights =
            self.world.settings.policy.billing_in(new.request.queues.first().map_or("", String::as_str));
        self.charge(new, weights.of(least.cpus, least.of(MEMORY), least.gpus(), &BTreeMap::new()));
    }

    /// When a run of the job's user has last ended. It is 0 without tickets.
    pub fn last_served_ms(&self, new: &NewJob) -> i64 {
        let spent = self.world.queue.history.users.get(&new.uid);
        spent.filter(|_| !self.balances.is_empty()).map_or(0, |spent| spent.at_ms)
    }

    pub fn rank(&self, job: &'a Job) -> Rank {
        let settings = self.world.settings;
        let policy = &settings.policy;
        let new = &job.new;
        let [of_user, of_project, fair_share] = self.accounts(new).map(|account| {
            let balance = account.and_then(|account| self.balances.get(&account));
            balance.map_or(0.0, |balance| balance.tickets / (2.0 * balance.in_use + 1.0))
        });
        let functional = of_user + of_project;
        let normalized = match functional + fair_share {
            _ if self.balances.is_empty() => 0.0,
            _ if job.reserved => 1.0,
            tickets => tickets / (tickets + self.par),
        };
        let own = f64::from(new.priority + 1024) / 2048.0;
        let qos = match self.highest_qos {
            0 => 0.0,
            highest => f64::from(settings.qos_of(new).priority) / f64::from(highest),
        };
        let since_ms = new.submitted_ms.max(new.waits.until_ms.unwrap_or(0));
        let age = (self.world.now_ms.saturating_sub(since_ms) as f64 / policy.max_age.as_millis() as f64)
            .clamp(0.0, 1.0);
        let priority = policy.weight_priority * own
            + policy.weight_ticket * normalized
            + policy.weight_qos * qos
            + policy.weight_age * age;
        Rank { priority, normalized, own, qos, age, functional, fair_share }
    }
}

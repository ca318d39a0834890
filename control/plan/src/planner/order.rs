//! The order in which waiting jobs get their turn.
//!
//! `priority = weight_priority * (p + 1024) / 2048 + weight_ticket * tickets / most tickets + weight_qos * q / highest q`
//!
//! Each user and each project with jobs gets a part of the functional and of the fair-share tickets. A job gets its
//! user's and its project's parts, each divided by `2 * slots in use + 1`. This is the Sainte-Laguë method, which rounds
//! each part to the nearest slot. Every start lowers the priority of the same user's next job, so the pass has to work
//! out the order as it goes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter::Peekable;

use super::World;
use crate::allocation::Spent;
use crate::{Job, JobId, NewJob};

/// Fair share gives an account at most this many times its long-term part, however little it has used.
const COMPENSATION_MAX: f64 = 5.0;

/// A job's priority and what it is made of.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Rank {
    /// The value by which waiting jobs are ordered, highest first.
    pub priority: f64,
    /// Its tickets as a part of the most that a job has.
    pub normalized: f64,
    /// Its tickets from the functional policy.
    pub functional: f64,
    /// Its tickets from the fair-share policy.
    pub fair_share: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Account<'a> {
    User(u32),
    Project(&'a str),
}

fn accounts(new: &NewJob) -> impl Iterator<Item = Account<'_>> {
    [Account::User(new.uid)].into_iter().chain(new.request.project.as_deref().map(Account::Project))
}

/// An account that has jobs.
#[derive(Debug, Clone, Copy, Default)]
struct Standing {
    fshare: f64,
    shares: f64,
    /// Past and present usage in slot-milliseconds.
    usage: f64,
    last_served_ms: i64,
    slots: u32,
    functional: f64,
    fair_share: f64,
}

/// The tickets of all accounts.
struct Tickets<'a> {
    world: World<'a>,
    standings: BTreeMap<Account<'a>, Standing>,
    most: f64,
    /// The highest priority of a QOS.
    highest_qos: u32,
}

impl<'a> Tickets<'a> {
    fn new(world: World<'a>) -> Tickets<'a> {
        let highest_qos = world.settings.qos.values().map(|qos| qos.priority).max().unwrap_or(0);
        let mut tickets = Tickets { world, standings: BTreeMap::new(), most: 0.0, highest_qos };
        if !world.settings.policy.has_tickets() {
            return tickets;
        }
        let firsts =
            world.queue.pending().values().filter_map(|turns| world.queue.jobs.get(&turns.first()?.1));
        let active: Vec<&Job> = firsts.chain(world.queue.reserved()).chain(world.queue.running()).collect();
        for job in &active {
            for account in accounts(&job.new) {
                tickets.standings.entry(account).or_insert_with(|| standing(world, account, &job.new.owner));
            }
        }
        for job in world.queue.running() {
            for run in job.runs.values() {
                tickets.charge(&job.new, run.allocation.slots(), world.now_ms.saturating_sub(run.since_ms));
            }
        }
        tickets.divide();
        let sums =
            active.iter().map(|job| tickets.of(&job.new)).map(|(functional, share)| functional + share);
        tickets.most = sums.fold(0.0, f64::max);
        tickets
    }

    fn charge(&mut self, new: &'a NewJob, slots: u32, elapsed_ms: i64) {
        for account in accounts(new) {
            if let Some(standing) = self.standings.get_mut(&account) {
                standing.slots += slots;
                standing.usage += f64::from(slots) * elapsed_ms.max(0) as f64;
            }
        }
    }

    /// Users get one half of each pool and projects the other. Without a project that has shares, users get all.
    fn divide(&mut self) {
        let policy = &self.world.settings.policy;
        let (mut users, mut projects) = (Vec::new(), Vec::new());
        for (account, standing) in &mut self.standings {
            if matches!(account, Account::User(_)) { &mut users } else { &mut projects }.push(standing);
        }
        let pool =
            |tickets: u32, has_projects: bool| f64::from(tickets) / if has_projects { 2.0 } else { 1.0 };
        let functional = pool(policy.functional_tickets, projects.iter().any(|project| project.fshare > 0.0));
        let fair_share = pool(policy.fair_share_tickets, projects.iter().any(|project| project.shares > 0.0));
        for mut peers in [users, projects] {
            let by_fshare = parts(peers.iter().map(|peer| peer.fshare));
            let long_term = parts(peers.iter().map(|peer| peer.shares));
            let short_term = parts(peers.iter().map(|peer| peer.shares * peer.shares / peer.usage.max(1.0)));
            let capped = parts(
                short_term.iter().zip(&long_term).map(|(short, long)| short.min(COMPENSATION_MAX * long)),
            );
            for (index, peer) in peers.iter_mut().enumerate() {
                (peer.functional, peer.fair_share) =
                    (functional * by_fshare[index], fair_share * capped[index]);
            }
        }
    }

    /// The functional and the fair-share tickets of the next job to start.
    fn of(&self, new: &NewJob) -> (f64, f64) {
        accounts(new).filter_map(|account| self.standings.get(&account)).fold((0.0, 0.0), |sum, standing| {
            let divisor = 2.0 * f64::from(standing.slots) + 1.0;
            (sum.0 + standing.functional / divisor, sum.1 + standing.fair_share / divisor)
        })
    }

    fn rank(&self, job: &Job) -> Rank {
        let (policy, (functional, fair_share)) = (&self.world.settings.policy, self.of(&job.new));
        let normalized = match self.most {
            0.0 => 0.0,
            _ if job.reserved => 1.0,
            most => (functional + fair_share) / most,
        };
        let own = f64::from(job.new.priority + 1024) / 2048.0;
        let qos = match self.highest_qos {
            0 => 0.0,
            highest => f64::from(self.world.settings.qos_of(&job.new).priority) / f64::from(highest),
        };
        let priority =
            policy.weight_priority * own + policy.weight_ticket * normalized + policy.weight_qos * qos;
        Rank { priority, normalized, functional, fair_share }
    }
}

fn standing(world: World<'_>, account: Account<'_>, owner: &str) -> Standing {
    let (settings, history) = (world.settings, &world.queue.history);
    let (fshare, shares, spent) = match account {
        Account::User(uid) => {
            let own = settings.users.get(owner);
            let fshare = own.and_then(|own| own.fshare).unwrap_or(settings.policy.user_fshare);
            (
                fshare,
                own.and_then(|own| own.shares).unwrap_or(settings.policy.user_shares),
                history.users.get(&uid),
            )
        }
        Account::Project(name) => {
            let (fshare, shares) = settings.projects.get(name).map_or((0, 0), |own| (own.fshare, own.shares));
            (fshare, shares, history.projects.get(name))
        }
    };
    let spent: Spent = spent.copied().unwrap_or_default();
    Standing {
        fshare: fshare.into(),
        shares: shares.into(),
        usage: spent.at(world.now_ms, settings.policy.half_life.as_secs()),
        last_served_ms: spent.at_ms,
        ..Standing::default()
    }
}

/// Each weight as a part of their sum.
fn parts(weights: impl Iterator<Item = f64> + Clone) -> Vec<f64> {
    let sum: f64 = weights.clone().sum();
    weights.map(|weight| if sum > 0.0 { weight / sum } else { 0.0 }).collect()
}

/// Orders the holders by their next jobs. The largest goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// Otherwise a job that it has evicted could start again in its place.
    has_preempted: bool,
    /// The bits of a float that is not negative sort as the float does.
    priority: u64,
    reserved: bool,
    /// Users who tie take turns, even on a single slot.
    last_served_ms: Reverse<i64>,
    job: Reverse<JobId>,
    holder: usize,
}

/// The waiting jobs of one user, project and QOS, or one job with a reservation.
struct Holder<'a> {
    jobs: Peekable<Box<dyn Iterator<Item = &'a Job> + 'a>>,
    examined: usize,
}

/// Hands out jobs. After each, the caller says what became of it.
pub(super) struct Order<'a> {
    tickets: Tickets<'a>,
    holders: Vec<Holder<'a>>,
    heap: BinaryHeap<Key>,
    /// The holder of the job that was handed out last.
    current: Option<usize>,
    examined: usize,
}

impl<'a> Order<'a> {
    pub fn new(world: World<'a>) -> Order<'a> {
        let queue = world.queue;
        let holder =
            |jobs: Box<dyn Iterator<Item = &'a Job> + 'a>| Holder { jobs: jobs.peekable(), examined: 0 };
        let pending =
            queue.pending().values().map(|turns| turns.iter().filter_map(|(_, id)| queue.jobs.get(id)));
        let reserved = queue.reserved().map(|job| holder(Box::new(std::iter::once(job))));
        let holders: Vec<Holder<'a>> = pending.map(|jobs| holder(Box::new(jobs))).chain(reserved).collect();
        let mut order = Order {
            tickets: Tickets::new(world),
            holders,
            heap: BinaryHeap::new(),
            current: None,
            examined: 0,
        };
        order.heap = (0..order.holders.len()).filter_map(|holder| order.key(holder)).collect();
        order
    }

    fn key(&mut self, holder: usize) -> Option<Key> {
        let job = *self.holders[holder].jobs.peek()?;
        let standing = self.tickets.standings.get(&Account::User(job.new.uid));
        Some(Key {
            has_preempted: job.preemptions > 0,
            priority: self.tickets.rank(job).priority.to_bits(),
            reserved: job.reserved,
            last_served_ms: Reverse(standing.map_or(0, |standing| standing.last_served_ms)),
            job: Reverse(job.new.id),
            holder,
        })
    }

    /// The job whose turn it is.
    pub fn next(&mut self) -> Option<&'a Job> {
        let last = self.current.take().and_then(|holder| self.key(holder));
        self.heap.extend(last);
        loop {
            // A start by another holder of the same user or project has made this key too large.
            let stored = self.heap.pop()?;
            let key = self.key(stored.holder)?;
            if key == stored {
                self.current = Some(key.holder);
                return self.holders[key.holder].jobs.peek().copied();
            }
            self.heap.push(key);
        }
    }

    /// A task of the job has started. The job keeps its place.
    pub fn charge(&mut self, slots: u32) {
        if let Some(job) = self.current.and_then(|holder| self.holders[holder].jobs.peek()) {
            self.tickets.charge(&job.new, slots, 0);
        }
    }

    pub fn skip_job(&mut self) {
        if let Some(holder) = self.current {
            self.holders[holder].jobs.next();
        }
    }

    /// The same for a job that counts against the window. When the window is used up, only the holders that have had
    /// less than an equal part of it go on, so that no user's jobs hide those of another.
    pub fn skip_examined_job(&mut self) {
        self.skip_job();
        let (Some(holder), window) = (self.current, self.tickets.world.settings.policy.window) else {
            return;
        };
        self.examined += 1;
        self.holders[holder].examined += 1;
        if self.examined >= window && self.holders[holder].examined >= window / self.holders.len() {
            self.skip_holder();
        }
    }

    pub fn skip_holder(&mut self) {
        self.current = None;
    }
}

/// The rank of each job that runs or waits without a hold, if the waiting ones started in their turn.
pub fn ranks(world: World<'_>) -> BTreeMap<JobId, Rank> {
    let mut order = Order::new(world);
    let mut ranks: BTreeMap<_, _> =
        world.queue.running().map(|job| (job.new.id, order.tickets.rank(job))).collect();
    while let Some(job) = order.next() {
        ranks.insert(job.new.id, order.tickets.rank(job));
        order.charge(job.new.request.slots().0);
        order.skip_job();
    }
    ranks
}

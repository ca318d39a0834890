//! The order in which waiting jobs get their turn. `docs/admin/policies.md` has the formula of a job's priority.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::iter::Peekable;

use super::World;
use super::tickets::{Rank, Tickets};
use crate::{Job, JobId, RunKey};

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
    /// The order if some runs had `ended`. The jobs `also` get a turn even if the queue has no waiting task of them.
    pub fn new<'b>(
        world: World<'a>,
        ended: &BTreeSet<RunKey>,
        also: impl IntoIterator<Item = &'b JobId>,
    ) -> Order<'a> {
        let queue = world.queue;
        let holder =
            |jobs: Box<dyn Iterator<Item = &'a Job> + 'a>| Holder { jobs: jobs.peekable(), examined: 0 };
        let pending =
            queue.pending().values().map(|turns| turns.iter().filter_map(|(_, id)| queue.jobs.get(id)));
        let also = also.into_iter().filter_map(|id| queue.jobs.get(id)).filter(|job| job.waiting.is_empty());
        let single = queue.reserved().chain(also).map(|job| holder(Box::new(std::iter::once(job))));
        let holders: Vec<Holder<'a>> = pending.map(|jobs| holder(Box::new(jobs))).chain(single).collect();
        let mut order = Order {
            tickets: Tickets::new(world, ended),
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

        Some(Key {
            has_preempted: job.preemptions > 0,
            priority: self.tickets.rank(job).priority.to_bits(),
            reserved: job.reserved,
            last_served_ms: Reverse(self.tickets.last_served_ms(&job.new)),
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
    pub fn charge(&mut self, billing: f64) {
        if let Some(job) = self.current.and_then(|holder| self.holders[holder].jobs.peek()) {
            self.tickets.charge(&job.new, billing);
        }
    }

    /// The same for a start that is only assumed.
    pub fn charge_least(&mut self) {
        if let Some(job) = self.current.and_then(|holder| self.holders[holder].jobs.peek()) {
            self.tickets.charge_least(&job.new);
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
    let mut order = Order::new(world, &BTreeSet::new(), []);
    let mut ranks: BTreeMap<_, _> =
        world.queue.running().map(|job| (job.new.id, order.tickets.rank(job))).collect();
    while let Some(job) = order.next() {
        ranks.insert(job.new.id, order.tickets.rank(job));
        order.charge_least();
        order.skip_job();
    }
    ranks
}

//! The leader's volatile state for write leases: the queues of waiting requests, and the recalls and glimpses for
//! holders.
//!
//! The holders are in the replicated state. A new leader starts empty, because waiting clients repeat their requests.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;
use wire::id::{DataVersion, Ino, SessionId};
use wire::job::Job;
use wire::meta::{LeaseRecalls, LockRecall, MAX_LEASE_BATCH, RecalledFor, Written};
use wire::version::Since;

/// How long a holder's report of overload counts. The holder repeats it with each repeated recall.
const OVERLOAD_COUNTS_FOR: Duration = Duration::from_secs(10);

/// The recalls, glimpses and jobs that the leader has yet to deliver to one session.
#[derive(Debug, Default)]
struct Outbox {
    leases: BTreeMap<Ino, (DataVersion, RecalledFor)>,
    glimpses: BTreeMap<u64, Ino>,
    jobs: BTreeMap<u64, Job>,
    locks: BTreeSet<LockRecall>,
    pages: BTreeMap<u64, Ino>,
    drains: Vec<u64>,
    /// When the session has last reported that overload delays its answers.
    overload_reported: Option<Instant>,
    /// See [`WriteLeases::is_turn_of_locks`].
    is_turn_of_locks: bool,
}

/// The queue of each file, the outbox of each session, and the unanswered glimpses.
#[derive(Debug, Default)]
pub struct WriteLeases {
    queues: HashMap<Ino, Weak<Mutex<()>>>,
    outboxes: HashMap<SessionId, Outbox>,
    /// The number of the last glimpse.
    glimpses: u64,
    awaited: HashMap<u64, (SessionId, oneshot::Sender<Option<Written>>)>,
    /// When a holder has last reported that overload delays a recall.
    overload_reported: Option<Instant>,
}

impl WriteLeases {
    /// The state of a new leader. No earlier leader has numbered a glimpse above `first`.
    pub fn new(first: u64) -> Self {
        Self { glimpses: first, ..Self::default() }
    }

    /// The queue in which requests for a file's write lease wait, first come first served.
    pub fn queue(&mut self, ino: Ino) -> Arc<Mutex<()>> {
        if self.queues.len() == self.queues.capacity() {
            self.queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let known = self.queues.entry(ino).or_default();
        let queue = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&queue);
        queue
    }

    /// Queues the recall of a grant.
    pub fn recall(&mut self, holder: SessionId, ino: Ino, grant: DataVersion, reason: RecalledFor) {
        let queued = self.outboxes.entry(holder).or_default().leases.entry(ino).or_insert((grant, reason));
        *queued = (grant, reason).max(*queued);
    }

    /// Queues the recall of a lock delegation.
    pub fn recall_locks(&mut self, holder: SessionId, recall: LockRecall) {
        self.outboxes.entry(holder).or_default().locks.insert(recall);
    }

    /// Asks a session to drop its pages of a file. The receiver gets the answer.
    pub fn recall_pages(&mut self, reader: SessionId, ino: Ino) -> oneshot::Receiver<Option<Written>> {
        let (number, answered) = self.new_glimpse(reader);
        self.outboxes.entry(reader).or_default().pages.insert(number, ino);
        answered
    }

    /// Asks a session to drain its buffers. The receiver gets the answer if they are small.
    pub fn drain(&mut self, holder: SessionId) -> oneshot::Receiver<Option<Written>> {
        let (number, answered) = self.new_glimpse(holder);
        let drains = &mut self.outboxes.entry(holder).or_default().drains;
        drains.retain(|number| self.awaited.get(number).is_some_and(|(_, answer)| !answer.is_closed()));
        drains.push(number);
        answered
    }

    /// Records a holder's report that overload delays a recall.
    pub fn note_overload(&mut self, holder: SessionId, now: Instant) {
        self.overload_reported = Some(now);
        self.outboxes.entry(holder).or_default().overload_reported = Some(now);
    }

    /// Whether a holder's writes are slow, but advance.
    pub fn is_overloaded(&self, holder: SessionId, now: Instant) -> bool {
        let reported = self.outboxes.get(&holder).and_then(|outbox| outbox.overload_reported);
        reported.is_some_and(|reported| now < reported + OVERLOAD_COUNTS_FOR)
    }

    /// Whether overload delays any recall.
    pub fn is_delayed_by_overload(&self, now: Instant) -> bool {
        self.overload_reported.is_some_and(|reported| now < reported + OVERLOAD_COUNTS_FOR)
    }

    /// Queues a job for its worker.
    pub fn send_job(&mut self, worker: SessionId, job: Job) {
        self.outboxes.entry(worker).or_default().jobs.insert(job.id, job);
    }

    /// Numbers a glimpse of a session's unflushed writes, for [`WriteLeases::send_glimpse`].
    pub fn new_glimpse(&mut self, holder: SessionId) -> (u64, oneshot::Receiver<Option<Written>>) {
        if self.awaited.len() == self.awaited.capacity() {
            self.forget_abandoned();
        }
        let (answer, answered) = oneshot::channel();
        self.glimpses += 1;
        self.awaited.insert(self.glimpses, (holder, answer));
        (self.glimpses, answered)
    }

    /// Queues a glimpse unless it is answered. A repeated glimpse keeps its number, so a slow answer still counts.
    pub fn send_glimpse(&mut self, number: u64, ino: Ino) {
        if let Some((holder, _)) = self.awaited.get(&number) {
            self.outboxes.entry(*holder).or_default().glimpses.insert(number, ino);
        }
    }

    fn forget_abandoned(&mut self) {
        self.awaited.retain(|_, (_, answer)| !answer.is_closed());
        for outbox in self.outboxes.values_mut() {
            outbox.glimpses.retain(|number, _| self.awaited.contains_key(number));
            outbox.pages.retain(|number, _| self.awaited.contains_key(number));
        }
    }

    /// Passes on a session's answer to a glimpse.
    pub fn glimpsed(&mut self, session: SessionId, number: u64, written: Option<Written>) {
        if self.awaited.get(&number).is_some_and(|(holder, _)| *holder == session)
            && let Some((_, answer)) = self.awaited.remove(&number)
        {
            // The `stat` may have timed out.
            let _ = answer.send(written);
        }
    }

    /// Alternates while a session has broken locks to release, so that neither their recalls nor the outbox starve.
    pub fn is_turn_of_locks(&mut self, session: SessionId) -> bool {
        let outbox = self.outboxes.entry(session).or_default();
        outbox.is_turn_of_locks = !outbox.is_turn_of_locks;
        outbox.is_turn_of_locks
    }

    /// Takes a session's recalls and glimpses, at most [`MAX_LEASE_BATCH`] of each, and its jobs.
    pub fn take(&mut self, session: SessionId) -> LeaseRecalls {
        let Some(outbox) = self.outboxes.get_mut(&session) else { return LeaseRecalls::default() };
        let leases = std::iter::from_fn(|| outbox.leases.pop_first()).take(MAX_LEASE_BATCH);
        let leases = leases.map(|(ino, (grant, reason))| (ino, grant, reason)).collect();
        let glimpses = std::iter::from_fn(|| outbox.glimpses.pop_first()).take(MAX_LEASE_BATCH).collect();
        let jobs: Vec<Job> = std::mem::take(&mut outbox.jobs).into_values().collect();
        let locks = Since(std::iter::from_fn(|| outbox.locks.pop_first()).take(MAX_LEASE_BATCH).collect());
        let pages = Since(std::iter::from_fn(|| outbox.pages.pop_first()).take(MAX_LEASE_BATCH).collect());
        let drains = Since(std::mem::take(&mut outbox.drains));
        LeaseRecalls { leases, glimpses, jobs: jobs.into(), locks, pages, drains }
    }

    /// Forgets a session. Requests that wait for its answer to a glimpse stop waiting.
    pub fn ended(&mut self, session: SessionId) {
        self.outboxes.remove(&session);
        self.awaited.retain(|_, (holder, _)| *holder != session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const FILE: Ino = Ino(7);

    #[test]
    fn holder_gets_one_recall_for_its_newest_grant() {
        let mut leases = WriteLeases::default();
        leases.recall(A, FILE, DataVersion(4), RecalledFor::Writer);
        leases.recall(A, FILE, DataVersion(4), RecalledFor::Reader);
        leases.recall(A, FILE, DataVersion(3), RecalledFor::Writer);
        assert!(leases.take(SessionId(2)).is_empty());
        assert_eq!(leases.take(A).leases, [(FILE, DataVersion(4), RecalledFor::Writer)]);
        assert!(leases.take(A).is_empty());
    }

    #[test]
    fn only_the_holder_answers_a_glimpse_of_this_leader() {
        let mut leases = WriteLeases::new(10);
        let (number, mut answer) = leases.new_glimpse(A);
        leases.send_glimpse(number, FILE);
        assert_eq!(leases.take(A).glimpses, [(11, FILE)]);
        leases.glimpsed(A, 1, None);
        leases.glimpsed(SessionId(2), 11, None);
        assert!(answer.try_recv().is_err());
        leases.glimpsed(A, 11, None);
        assert_eq!(answer.try_recv(), Ok(None));
    }

    #[test]
    fn report_of_overload_expires() {
        let mut leases = WriteLeases::default();
        let now = Instant::now();
        assert!(!leases.is_delayed_by_overload(now));
        leases.note_overload(SessionId(1), now);
        assert!(leases.is_delayed_by_overload(now + OVERLOAD_COUNTS_FOR / 2));
        assert!(!leases.is_delayed_by_overload(now + OVERLOAD_COUNTS_FOR));
    }

    #[test]
    fn queues_exist_only_while_requests_wait() {
        let mut leases = WriteLeases::default();
        let first = leases.queue(FILE);
        (100..10_000).for_each(|ino| drop(leases.queue(Ino(ino))));
        assert!(Arc::ptr_eq(&first, &leases.queue(FILE)));
        assert!(leases.queues.len() < 100);
    }
}

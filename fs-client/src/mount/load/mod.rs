//! Counts the kernel's requests for each job, VM and user, and reports their rates to the leader (`docs/admin/top.md`).
//!
//! 1. A request counts for its thread. A request of the page cache counts for the thread that opened the file.
//! 2. A thread's job or VM is looked up again after [`PID_UNUSED_FOR`]. That covers a reused number and a thread that has
//!    moved (`thread_is_classified_once_in_a_period`).
//! 3. A request is counted before its reply, so a job's totals are complete when its processes have ended (`tests`:
//!    `top_names_the_job_that_creates_files`).

mod changes;
mod kinds;
mod totals;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use wire::id::Ino;
use wire::meta::load::{
    Consumer, IoCounts, LoadReport, MAX_REPORTED_CONSUMERS, MAX_REPORTED_INODES, REPORT_EVERY, UsedInode,
    Workload, busiest,
};
use wire::status::FsError;

use self::changes::Changes;
pub(super) use self::changes::task_to_sync;
pub(super) use self::totals::Task;
use self::totals::Totals;
use super::kernel::{Operation, Request};
use super::tally::{Counted, Kind, Meter, Tally};
use super::workload::{self, Membership};
use crate::client::Client;
use crate::client::guards::Guard;
use crate::error::Error;
use crate::timing::PID_UNUSED_FOR;

const SHARDS: usize = 32;
/// A mount reports if its [weight](IoCounts::weight) per second reaches this. An agent's heartbeats stay below it.
const REPORTS_FROM_WEIGHT: u64 = 20;
/// A mount also reports if its requests wait this many microseconds in a second.
const REPORTS_FROM_WAIT_US: u64 = 100_000;

/// A thread that acts for a user. The kernel gives the number 0 to threads outside the mount's PID namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ThreadKey {
    number: u32,
    uid: u32,
}

#[derive(Debug)]
struct Thread {
    tally: Arc<Tally>,
    classified: Instant,
    /// The guard with the deadline of the thread's job.
    guard: Option<Arc<Guard>>,
    only_warms: bool,
    queries: kinds::Queries,
}

/// The counts that have left the tallies.
#[derive(Debug, Default)]
struct Sums {
    /// Since the last report.
    consumers: HashMap<Consumer, IoCounts>,
    /// Since the last report.
    inodes: HashMap<UsedInode, IoCounts>,
    totals: Totals,
    changes: Changes,
}

impl Sums {
    fn add(&mut self, consumer: &Consumer, counted: Counted) {
        if counted.total == IoCounts::default() {
            return;
        }
        *self.consumers.entry(consumer.clone()).or_default() += counted.total;
        for (ino, counts) in counted.inodes {
            *self.inodes.entry(UsedInode { uid: consumer.uid, ino }).or_default() += counts;
        }
        if let Workload::Job { job, task } = consumer.workload {
            self.totals.add(Task { job, task }, counted.total);
            self.changes.add(Task { job, task }, counted.changed);
        }
    }

    /// The rates since the last report. `None` if the mount was nearly idle.
    fn take_report(&mut self, interval: Duration) -> Option<LoadReport> {
        let consumers = std::mem::take(&mut self.consumers);
        let inodes = std::mem::take(&mut self.inodes);
        let mut total = IoCounts::default();
        consumers.values().for_each(|counts| total += *counts);
        let total = total.per_second(interval);
        let consumers = consumers.into_iter().map(|(key, counts)| (key, counts.per_second(interval)));
        let inodes = inodes.into_iter().map(|(key, counts)| (key, counts.per_second(interval)));
        (total.weight() >= REPORTS_FROM_WEIGHT || total.wait_us >= REPORTS_FROM_WAIT_US).then(|| LoadReport {
            consumers: busiest(consumers, MAX_REPORTED_CONSUMERS),
            inodes: busiest(inodes, MAX_REPORTED_INODES),
        })
    }
}

/// The counters of one mount.
#[derive(Debug, Default)]
pub(super) struct Load {
    threads: [Mutex<HashMap<ThreadKey, Thread>>; SHARDS],
    /// The file of each handle, and the tally of the thread that opened it.
    openers: RwLock<HashMap<u64, (Ino, Arc<Tally>)>>,
    /// The tallies that are in use or have counts. Locked last.
    tallies: Mutex<Vec<Arc<Tally>>>,
    sums: Mutex<Sums>,
    /// The inodes that have lost a change since [`Load::settle`]. No other lock is taken under this one.
    losses: Arc<Mutex<HashMap<Ino, Error>>>,
}

impl Load {
    /// Starts to measure a request about `ino`. `None` if it does not count.
    pub(super) fn begin(&self, request: &Request<'_>, ino: Ino) -> Option<Meter> {
        let kind = kinds::of(&request.operation)?;
        let started = Instant::now();
        let opener = |handle| self.openers.read().get(&handle).cloned();
        let changed = match request.operation {
            Operation::CopyRange { to, .. } => opener(to).map(|(file, _)| file),
            Operation::SetLock { .. } | Operation::LSeek { .. } => None,
            _ => matches!(kind, Kind::Write { .. } | Kind::Create | Kind::Change).then_some(ino),
        };
        if let Some((_, tally)) = kinds::cached_handle(&request.operation).and_then(opener) {
            return Some(Meter { tally, kind, ino, changed, started });
        }
        let key = ThreadKey { number: request.pid, uid: request.uid };
        Some(self.with_thread(key, started, workload::of, |thread| {
            let kind = thread.queries.record(request.node, &request.operation, kind);
            Meter { tally: thread.tally.clone(), kind, ino, changed, started }
        }))
    }

    /// The tally of the thread of a request.
    pub(super) fn tally_of(&self, request: &Request<'_>) -> Arc<Tally> {
        let key = ThreadKey { number: request.pid, uid: request.uid };
        self.with_thread(key, Instant::now(), workload::of, |thread| thread.tally.clone())
    }

    /// The guard with the deadline of a request's job.
    pub(super) fn guard_of(&self, request: &Request<'_>) -> Option<Arc<Guard>> {
        let key = ThreadKey { number: request.pid, uid: request.uid };
        self.with_thread(key, Instant::now(), workload::of, |thread| thread.guard.clone())
    }

    /// Whether a request's thread reads ahead for a job that waits.
    pub(super) fn only_warms(&self, request: &Request<'_>) -> bool {
        let key = ThreadKey { number: request.pid, uid: request.uid };
        self.with_thread(key, Instant::now(), workload::of, |thread| thread.only_warms)
    }

    /// Whether another user or job than that of `own` has a file open. It visits every handle.
    pub(super) fn is_open_for_others(&self, ino: Ino, own: &Tally) -> bool {
        let is_other = |tally: &Tally| tally.consumer.uid != own.consumer.uid || tally.job() != own.job();
        let openers = self.openers.read();
        openers.values().any(|(file, tally)| *file == ino && is_other(tally))
    }

    fn with_thread<T>(
        &self,
        key: ThreadKey,
        now: Instant,
        classify: impl FnOnce(u32) -> Option<Membership>,
        work: impl FnOnce(&mut Thread) -> T,
    ) -> T {
        let shard = &self.threads[key.number as usize % SHARDS];
        if let Some(thread) = shard.lock().get_mut(&key)
            && now.saturating_duration_since(thread.classified) < PID_UNUSED_FOR
        {
            return work(thread);
        }
        let Membership { workload, deadline, only_warms } = classify(key.number).unwrap_or_default();
        let consumer = Consumer { uid: key.uid, workload };
        let mut threads = shard.lock();
        let known = threads.remove(&key).filter(|thread| thread.tally.consumer == consumer);
        let thread = known.unwrap_or_else(|| {
            let tally = Arc::new(Tally::new(consumer));
            self.tallies.lock().push(tally.clone());
            Thread { tally, classified: now, guard: None, only_warms, queries: kinds::Queries::default() }
        });
        work(threads.entry(key).or_insert(Thread {
            classified: now,
            guard: deadline.map(Guard::until),
            only_warms,
            ..thread
        }))
    }

    /// Records the tally of the request that has opened a file.
    pub(super) fn opened(&self, handle: u64, ino: Ino, tally: Option<&Arc<Tally>>) {
        if let Some(tally) = tally {
            self.openers.write().insert(handle, (ino, tally.clone()));
        }
    }

    pub(super) fn closed(&self, handle: u64) {
        self.openers.write().remove(&handle);
    }

    /// Empties the tallies into the sums.
    fn collect(&self) -> MutexGuard<'_, Sums> {
        let mut sums = self.sums.lock();
        self.tallies.lock().retain(|tally| {
            // A tally without another owner gets no further counts.
            let is_in_use = Arc::strong_count(tally) > 1;
            sums.add(&tally.consumer, tally.take());
            is_in_use
        });
        sums
    }

    /// Reads an attribute with a job's totals on behalf of a user.
    pub(super) fn read_attribute(&self, name: &[u8], uid: u32) -> Result<Bytes, Error> {
        if uid != 0 && uid != rustix::process::geteuid().as_raw() {
            return Err(FsError::NotPermitted.into());
        }
        let mut sums = self.collect();
        if let Some((task, true)) = totals::parse(name) {
            // The task's next run must not get the loss of this one.
            sums.changes.forget(task);
        }
        sums.totals.read_attribute(name)
    }

    /// The totals for a successor process.
    pub(super) fn save(&self) -> Vec<(Task, IoCounts)> {
        self.collect().totals.all()
    }

    pub(super) fn restore(&self, saved: Vec<(Task, IoCounts)>) {
        let mut sums = self.sums.lock();
        saved.into_iter().for_each(|(task, counts)| sums.totals.add(task, counts));
    }

    /// Reports the rates, and forgets the threads that make no requests. It never returns.
    pub(super) async fn keep_reporting(self: Arc<Self>, client: Client) {
        let mut since = Instant::now();
        loop {
            tokio::time::sleep(REPORT_EVERY).await;
            for shard in &self.threads {
                shard.lock().retain(|_, thread| thread.classified.elapsed() < PID_UNUSED_FOR + REPORT_EVERY);
            }
            let interval = std::mem::replace(&mut since, Instant::now()).elapsed();
            let report = self.settle(&client).take_report(interval);
            if let Some(report) = report {
                client.report_load(report).await;
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn job(job: u64) -> Workload {
        Workload::Job { job, task: 1 }
    }

    /// Counts a flush of a thread that is in `workload` at the time `now`.
    fn flush(load: &Load, key: ThreadKey, now: Instant, workload: Workload) {
        let tally = load.with_thread(key, now, |_| Some(workload.into()), |thread| thread.tally.clone());
        Meter { tally, kind: Kind::Flush, ino: Ino(5), changed: None, started: Instant::now() }
            .finish(Some(0));
    }

    #[test]
    fn thread_is_classified_once_in_a_period() {
        let load = Load::default();
        let start = Instant::now();
        let key = ThreadKey { number: 40, uid: 7 };
        flush(&load, key, start, job(1));
        flush(&load, key, start + PID_UNUSED_FOR / 2, job(2));
        flush(&load, ThreadKey { uid: 8, ..key }, start, job(3));
        flush(&load, key, start + PID_UNUSED_FOR, job(4));
        let successor = Load::default();
        successor.restore(load.save());
        let flushes: Vec<_> =
            successor.save().iter().map(|(task, counts)| (task.job, counts.flushes)).collect();
        assert_eq!(flushes, [(1, 2), (3, 1), (4, 1)]);
        assert_eq!(load.tallies.lock().len(), 2, "the tally of job 1 is still listed");
    }

    #[test]
    fn only_another_user_or_job_shares_a_file() {
        let tally = |uid, workload| Arc::new(Tally::new(Consumer { uid, workload }));
        let load = Load::default();
        let own = tally(7, job(1));
        load.opened(1, Ino(5), Some(&tally(7, Workload::Job { job: 1, task: 2 })));
        load.opened(2, Ino(6), Some(&tally(8, job(2))));
        for other in [tally(8, job(1)), tally(7, job(2)), tally(7, Workload::Other)] {
            assert!(!load.is_open_for_others(Ino(5), &own));
            load.opened(3, Ino(5), Some(&other));
            assert!(load.is_open_for_others(Ino(5), &own));
            load.closed(3);
        }
    }

    #[test]
    fn only_a_busy_mount_reports() {
        let consumer = Consumer { uid: 7, workload: job(1) };
        let mut sums = Sums::default();
        let mut report = |total: IoCounts| {
            sums.add(&consumer, Counted { total, inodes: vec![(Ino(5), total)], changed: Vec::new() });
            sums.take_report(Duration::from_secs(2))
        };
        let few = IoCounts { metadata_ops: 10, ..IoCounts::default() };
        assert_eq!(report(few), None);
        assert!(report(IoCounts { wait_us: 1_000_000, ..few }).is_some());
        let busy = report(IoCounts { metadata_ops: 200, ..few }).unwrap();
        let rates = IoCounts { metadata_ops: 100, ..few };
        assert_eq!(busy.consumers, [(consumer.clone(), rates)]);
        assert_eq!(busy.inodes, [(UsedInode { uid: 7, ino: Ino(5) }, rates)]);
        assert_eq!(report(IoCounts::default()), None);
    }
}

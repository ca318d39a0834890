//! The disk threads of one brick.
//!
//! Tokio's blocking pool is shared by the whole process, so one slow disk would delay all others. Waking it also costs
//! more than a typical job (12 to 70 µs).
//!
//! 1. Bulk jobs never occupy all threads (`a_small_job_passes_bulk_jobs`).
//! 2. The pool knows how long a new job would wait, so that the brick can reject new work in time
//!    (`wait_follows_the_queue_and_the_time_of_jobs`).
//! 3. Requesters take turns, and each waits only as long as its own turns take (`users_take_turns_at_a_held_disk`).
//! 4. Bulk jobs wait while a small commit has [precedence](super::precedence) (`held_bulk_jobs_start_after_the_commit`).

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;
use wire::fair::{self, Requester};

use super::precedence::{Limit, Precedence};

#[cfg(test)]
type Delay = Box<dyn Fn() -> std::time::Duration + Send + Sync>;
type Job = Box<dyn FnOnce() + Send>;

/// How long a job may keep a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// It does not block, so the caller's own thread runs it.
    Memory,
    /// It may wait for the disk, and a heartbeat waits for it. It passes all other jobs.
    Urgent,
    /// It may wait for the disk.
    Small,
    /// It transfers at least [`wire::net::BULK_BYTES`].
    Bulk,
}

struct Waiting {
    cost: Cost,
    since: Instant,
    job: Job,
}

/// The state of a pool's queue.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backlog {
    /// How long the oldest job has waited.
    pub wait: Duration,
    /// The jobs that have ended so far.
    pub completed: u64,
}

#[derive(Default)]
struct Queue {
    urgent: VecDeque<Waiting>,
    jobs: fair::Queue<Waiting>,
    threads: u32,
    /// The moving average of the time that a job takes.
    job_time: Duration,
    completed: u64,
    /// How many threads may run bulk jobs.
    bulk_threads: usize,
    running_bulk_jobs: usize,
    precedence: Precedence,
    closed: bool,
}

impl Queue {
    /// The present limit on bulk jobs. A closed pool has none, so that its last jobs run.
    fn limit(&self) -> Option<Limit> {
        self.precedence.limit(Instant::now()).filter(|_| !self.closed)
    }

    /// Takes the next job that may start.
    fn next(&mut self, limit: Option<Limit>) -> Option<Waiting> {
        if let Some(urgent) = self.urgent.pop_front() {
            return Some(urgent);
        }
        let has_room = self.running_bulk_jobs < limit.map_or(self.bulk_threads, |limit| limit.jobs);
        let job = self.jobs.take(|job| job.cost != Cost::Bulk || has_room)?;
        self.running_bulk_jobs += usize::from(job.cost == Cost::Bulk);
        Some(job)
    }

    fn record_end(&mut self, cost: Cost, took: Duration) {
        self.running_bulk_jobs -= usize::from(cost == Cost::Bulk);
        self.job_time = (15 * self.job_time + took) / 16;
        self.completed += 1;
    }

    fn backlog(&self) -> Backlog {
        let waits = self.jobs.oldest_of_each().chain(self.urgent.front()).map(|job| job.since.elapsed());
        Backlog { wait: waits.max().unwrap_or_default(), completed: self.completed }
    }

    fn wait_of(&self, requester: Requester) -> Duration {
        let waited = self.jobs.oldest_of(requester).map_or(Duration::ZERO, |job| job.since.elapsed());
        let ahead = u32::try_from(self.jobs.ahead_of(requester)).unwrap_or(u32::MAX);
        waited.max(self.job_time.saturating_mul(ahead) / self.threads.max(1))
    }
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }
}

/// A bounded queue of jobs with its threads.
pub struct Pool {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    most: usize,
    /// Instead of threads: jobs become tasks that run after this long.
    #[cfg(test)]
    delay: Option<Delay>,
}

/// Gives a commit precedence over bulk jobs until it is dropped.
pub struct Hold<'a>(&'a Shared);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.lock().precedence.end_commit(Instant::now());
        self.0.wake.notify_one();
    }
}

/// A job was not carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolError {
    /// Too many wait, or the pool is closed.
    Full,
    /// It panicked.
    Panicked,
}

impl Pool {
    /// Starts the threads, and one more for small jobs. At most `most` jobs wait.
    pub fn start(name: &str, threads: usize, most: usize) -> std::io::Result<Pool> {
        let shared = Arc::new(Shared::default());
        let mut handles = Vec::new();
        let threads = threads.clamp(1, 64);
        *shared.lock() = Queue { bulk_threads: threads, threads: threads as u32 + 1, ..Queue::default() };
        for number in 0..=threads {
            let shared = shared.clone();
            let builder = std::thread::Builder::new().name(format!("{name}-{number}")).stack_size(1 << 20);
            handles.push(builder.spawn(move || work(&shared))?);
        }
        Ok(Pool {
            shared,
            threads: Mutex::new(handles),
            most,
            #[cfg(test)]
            delay: None,
        })
    }

    /// A pool without threads, for simulations: a job takes the time `delay` says, and nothing
    /// else runs while it does its work.
    #[cfg(test)]
    pub fn simulated(delay: impl Fn() -> std::time::Duration + Send + Sync + 'static) -> Pool {
        Pool {
            shared: Arc::default(),
            threads: Mutex::default(),
            most: usize::MAX,
            delay: Some(Box::new(delay)),
        }
    }

    /// Runs a small job on one of the threads, in the turn of the current requester. It runs even if the future is dropped.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        self.run_as(Cost::Small, job).await
    }

    /// The same for a job of any cost.
    pub async fn run_as<T: Send + 'static>(
        &self,
        cost: Cost,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        if cost == Cost::Memory && !self.shared.lock().closed {
            return catch_unwind(AssertUnwindSafe(job)).map_err(|_| PoolError::Panicked);
        }
        let _wait = wire::trace::wait("disk");
        let (give, take) = oneshot::channel();
        #[cfg(test)]
        if let Some(delay) = &self.delay {
            if self.shared.lock().closed {
                return Err(PoolError::Full);
            }
            let delay = delay();
            tokio::spawn(async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                let _ = give.send(job());
            });
            return take.await.map_err(|_| PoolError::Panicked);
        }
        {
            let mut queue = self.shared.lock();
            if queue.closed || (queue.jobs.len() >= self.most && cost != Cost::Urgent) {
                return Err(PoolError::Full);
            }
            let job = move || {
                // The caller may be gone.
                let _ = give.send(job());
            };
            let waiting = Waiting { cost, since: Instant::now(), job: Box::new(job) };
            if cost == Cost::Urgent {
                queue.urgent.push_back(waiting);
            } else {
                queue.jobs.push(Requester::current(), waiting);
            }
        }
        self.shared.wake.notify_one();
        take.await.map_err(|_| PoolError::Panicked)
    }

    /// Holds bulk jobs back for a small commit.
    pub fn hold_bulk_jobs(&self) -> Hold<'_> {
        self.shared.lock().precedence.begin_commit(Instant::now());
        Hold(&self.shared)
    }

    /// The state of the queue.
    pub fn backlog(&self) -> Backlog {
        self.shared.lock().backlog()
    }

    /// How long the current requester's oldest job has waited, or how long a new one would wait if that is longer.
    pub fn expected_wait(&self) -> Duration {
        self.shared.lock().wait_of(Requester::current())
    }

    /// Finishes the jobs that wait, then ends the threads.
    pub fn close(&self) {
        self.shared.lock().closed = true;
        self.shared.wake.notify_all();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            // The caller of a job that panicked already has its error.
            let _ = thread.join();
        }
    }
}

fn work(shared: &Shared) {
    let mut queue = shared.lock();
    loop {
        let limit = queue.limit();
        let Some(Waiting { cost, job, .. }) = queue.next(limit) else {
            // The threads that run bulk jobs take those that are left.
            if queue.closed {
                return;
            }
            match limit {
                Some(Limit { until, .. }) => drop(shared.wake.wait_until(&mut queue, until)),
                None => shared.wake.wait(&mut queue),
            }
            continue;
        };
        drop(queue);
        let begun = Instant::now();
        if catch_unwind(AssertUnwindSafe(job)).is_err() {
            tracing::error!("a job on a disk thread panicked");
        }
        let took = begun.elapsed();
        queue = shared.lock();
        queue.record_end(cost, took);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::disk::reads::tests::is_pending;

    /// Results come back, a panic is told to its caller alone, and a closed pool refuses.
    #[tokio::test]
    async fn a_panic_is_told_and_the_pool_goes_on() {
        let pool = Pool::start("test", 1, 4).unwrap();
        assert_eq!(pool.run(|| 7).await, Ok(7));
        assert_eq!(pool.run(|| panic!("on purpose")).await, Err::<(), _>(PoolError::Panicked));
        assert_eq!(
            pool.run_as(Cost::Memory, || panic!("on purpose")).await,
            Err::<(), _>(PoolError::Panicked)
        );
        assert_eq!(pool.run(|| 8).await, Ok(8));
        pool.close();
        for cost in [Cost::Memory, Cost::Small] {
            assert_eq!(pool.run_as(cost, || 9).await, Err(PoolError::Full));
        }
    }

    #[test]
    fn wait_follows_the_queue_and_the_time_of_jobs() {
        let mut queue = Queue { threads: 5, ..Queue::default() };
        (0..200).for_each(|_| queue.record_end(Cost::Small, Duration::from_secs(40)));
        assert_eq!(queue.wait_of(Requester::User(1)), Duration::ZERO);
        let waiting = || Waiting { cost: Cost::Small, since: Instant::now(), job: Box::new(|| {}) };
        (0..100).for_each(|_| queue.jobs.push(Requester::User(1), waiting()));
        assert_eq!(queue.wait_of(Requester::User(1)).as_secs(), 799);
        assert_eq!(queue.wait_of(Requester::User(2)).as_secs(), 7, "another user waits for one job");
    }

    /// The disk is held, so no job starts until the test takes it.
    #[test]
    fn users_take_turns_at_a_held_disk() {
        let shared = Arc::new(Shared::default());
        shared.lock().bulk_threads = 1;
        let pool = Pool { shared: shared.clone(), threads: Mutex::default(), most: 64, delay: None };
        let (started, order) = std::sync::mpsc::channel();
        let submit = |user: u32, cost: Cost, name: &'static str| {
            let started = started.clone();
            let job = pool.run_as(cost, move || started.send(name).unwrap());
            assert!(is_pending(&mut Box::pin(Requester::User(user).scope(job))));
        };
        (0..20).for_each(|_| submit(1, Cost::Small, "flood"));
        submit(2, Cost::Small, "small");
        submit(2, Cost::Bulk, "bulk");
        submit(1, Cost::Urgent, "urgent");
        shared.lock().closed = true;
        work(&shared);
        let order = Vec::from_iter(order.try_iter());
        assert_eq!(order[..6], ["urgent", "flood", "small", "flood", "bulk", "flood"]);
        assert_eq!(order.len(), 23);
    }

    #[tokio::test]
    async fn held_bulk_jobs_start_after_the_commit() {
        let mut queue = Queue { bulk_threads: 4, ..Queue::default() };
        for cost in [Cost::Bulk, Cost::Bulk, Cost::Bulk, Cost::Small] {
            queue
                .jobs
                .push(Requester::User(1), Waiting { cost, since: Instant::now(), job: Box::new(|| {}) });
        }
        let mut start = |jobs: Option<usize>| {
            let limit = jobs.map(|jobs| Limit { jobs, until: Instant::now() });
            Vec::from_iter(std::iter::from_fn(|| queue.next(limit)).map(|job| job.cost))
        };
        assert_eq!(start(Some(0)), [Cost::Small]);
        assert_eq!(start(Some(1)), [Cost::Bulk]);
        assert_eq!(start(None), [Cost::Bulk; 2]);

        // A commit that never ends does not stop the streams.
        let pool = Pool::start("test", 2, 16).unwrap();
        let _hold = pool.hold_bulk_jobs();
        assert_eq!(pool.run_as(Cost::Bulk, || 7).await, Ok(7));
    }

    #[tokio::test]
    async fn a_small_job_passes_bulk_jobs() {
        let (pool, disk) = (Pool::start("test", 2, 16).unwrap(), Arc::new(tokio::sync::RwLock::new(())));
        let busy = disk.write().await;
        let bulk = futures_util::future::join_all([(); 8].map(|()| {
            let disk = disk.clone();
            pool.run_as(Cost::Bulk, move || drop(disk.blocking_read()))
        }));
        let small = async {
            assert_eq!(pool.run(|| 7).await, Ok(7));
            drop(busy);
        };
        let (bulk, ()) = tokio::join!(biased; bulk, small);
        assert_eq!(bulk, [Ok(()); 8]);
    }
}

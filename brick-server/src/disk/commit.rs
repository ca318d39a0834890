//! The committer: one thread per brick that makes acknowledged writes durable. One commit serves all waiters. The
//! thread commits at least once per interval, and earlier if much is unstable. It also starts the store's periodic
//! write-back.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use store::{ChunkStore, Pressure, StoreError};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::metrics::Metrics;

type Waiter = oneshot::Sender<Result<(), StoreError>>;

#[derive(Default)]
struct Orders {
    waiters: Vec<Waiter>,
    hurry: bool,
    closed: bool,
}

struct Shared {
    orders: Mutex<Orders>,
    wake: Condvar,
    store: Arc<dyn ChunkStore>,
    metrics: Arc<Metrics>,
    interval: Duration,
    /// Since when commits have failed because the disk is full.
    refused_since: Mutex<Option<Instant>>,
}

impl Shared {
    fn new(store: Arc<dyn ChunkStore>, metrics: Arc<Metrics>, interval: Duration) -> Shared {
        let (orders, wake, refused_since) = Default::default();
        Shared { orders, wake, store, metrics, interval, refused_since }
    }

    fn lock(&self) -> MutexGuard<'_, Orders> {
        self.orders.lock()
    }
}

/// A handle of the committer thread.
pub struct Committer {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Committer {
    /// Starts the thread. It commits at least once per `interval`, and writes back once per `write_back_interval`.
    pub fn start(
        name: &str,
        store: Arc<dyn ChunkStore>,
        metrics: Arc<Metrics>,
        interval: Duration,
        write_back_interval: Duration,
    ) -> std::io::Result<Committer> {
        let shared = Arc::new(Shared::new(store, metrics, interval));
        let inner = shared.clone();
        let builder = std::thread::Builder::new().name(name.to_owned()).stack_size(1 << 20);
        let thread = builder.spawn(move || run(&inner, write_back_interval))?;
        Ok(Committer { shared, thread: Mutex::new(Some(thread)) })
    }

    /// A committer without a thread, for simulations: a task commits, after `delay` each time.
    #[cfg(test)]
    pub fn simulated(
        store: Arc<dyn ChunkStore>,
        metrics: Arc<Metrics>,
        interval: Duration,
        delay: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Committer {
        let shared = Arc::new(Shared::new(store, metrics, interval));
        let inner = Arc::downgrade(&shared);
        tokio::spawn(async move {
            let mut idle = Duration::ZERO;
            loop {
                let pause = delay().max(Duration::from_millis(1));
                tokio::time::sleep(pause).await;
                idle += pause;
                let Some(shared) = inner.upgrade() else { return };
                let (waiters, closed) = {
                    let mut orders = shared.lock();
                    if orders.waiters.is_empty() && !orders.hurry && !orders.closed && idle < interval {
                        continue;
                    }
                    orders.hurry = false;
                    (std::mem::take(&mut orders.waiters), orders.closed)
                };
                idle = Duration::ZERO;
                carry_out(&shared, waiters);
                if closed {
                    return;
                }
            }
        });
        Committer { shared, thread: Mutex::new(None) }
    }

    /// Returns when everything published before the call is durable.
    ///
    /// # Errors
    /// [`StoreError::NoSpace`], [`StoreError::Failed`].
    pub async fn commit(&self) -> Result<(), StoreError> {
        let (give, take) = oneshot::channel();
        {
            let mut orders = self.shared.lock();
            if orders.closed {
                return Err(StoreError::Failed("the brick is stopping".to_owned()));
            }
            orders.waiters.push(give);
        }
        self.shared.wake.notify_one();
        take.await.unwrap_or_else(|_| Err(StoreError::Failed("the committer ended".to_owned())))
    }

    /// Begins a commit soon, without waiting for it.
    pub fn hurry(&self) {
        self.shared.lock().hurry = true;
        self.shared.wake.notify_one();
    }

    /// For how long commits have failed because the disk is full; zero if the last one did not.
    pub fn refused_for(&self) -> Duration {
        let since = *self.shared.refused_since.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Ends the thread, and returns the result of a last commit.
    pub fn close(&self) -> Result<(), StoreError> {
        self.shared.lock().closed = true;
        self.shared.wake.notify_one();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // If the thread has panicked, the commit below reports the problem.
            let _ = thread.join();
        }
        self.shared.store.close()
    }
}

fn run(shared: &Shared, write_back_interval: Duration) {
    let mut written_back = Instant::now();
    loop {
        let (waiters, closed) = {
            let mut orders = shared.lock();
            if orders.waiters.is_empty() && !orders.hurry && !orders.closed {
                shared.wake.wait_for(&mut orders, shared.interval);
            }
            orders.hurry = false;
            (std::mem::take(&mut orders.waiters), orders.closed)
        };
        carry_out(shared, waiters);
        if closed {
            return;
        }
        if written_back.elapsed() >= write_back_interval {
            if let Err(error) = shared.store.write_back() {
                // The store has logged a disk failure itself, and a full disk may get space later.
                tracing::debug!(%error, "the journal was not written back");
            }
            written_back = Instant::now();
        }
    }
}

fn carry_out(shared: &Shared, waiters: Vec<Waiter>) {
    // After a failure, even an empty commit runs, to find out whether there is space again.
    let refused = shared.refused_since.lock().is_some();
    if waiters.is_empty() && !refused && shared.store.pressure() == Pressure::Clean {
        return;
    }
    let done = shared.store.commit();
    shared.metrics.group_commits.add(1);
    note(shared, matches!(&done, Err(StoreError::NoSpace)));
    for waiter in waiters {
        // A caller that is gone needs no answer.
        let _ = waiter.send(done.clone());
    }
}

/// Records whether the disk was full, and logs each change.
fn note(shared: &Shared, refused: bool) {
    let mut since = shared.refused_since.lock();
    match (refused, *since) {
        (true, None) => {
            tracing::warn!("the disk is full: writes cannot be committed; free some space");
            *since = Some(Instant::now());
        }
        (false, Some(begun)) => {
            tracing::info!(
                refused_ms = begun.elapsed().as_millis() as u64,
                "the disk has space to commit again"
            );
            *since = None;
        }
        _ => {}
    }
}

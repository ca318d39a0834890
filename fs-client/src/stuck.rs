//! Tracks running operations, so that the client can report why one hangs.
//!
//! Each operation of the library runs inside [`Operations::run`]. The retry loops record the cause of a wait through
//! [`waiting_for`]. An operation enters the table when it first waits (`only_waiting_operations_are_listed`).

use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use wire::fair::Requester;
use wire::id::Ino;

/// The log's text for an operation that has recorded no cause.
const UNANSWERED: &str =
    "a first reply, or an earlier operation; `brickyard status` shows which servers are down";
/// The number of parts of the table, each with its own lock.
const SHARDS: usize = 32;

tokio::task_local! {
    static CURRENT: Arc<Operation>;
}

/// An operation that has run for long.
#[derive(Debug, Clone)]
pub struct Stuck {
    /// The name of the operation.
    pub what: &'static str,
    /// Its inode.
    pub ino: Ino,
    /// Its running time, in milliseconds.
    pub since_ms: u64,
    /// The cause of the wait. It is empty while the operation waits for a reply and no attempt has failed.
    pub waiting_for: String,
}

#[derive(Debug)]
struct Operation {
    what: &'static str,
    ino: Ino,
    since: Instant,
    waiting_for: Mutex<String>,
    logged: AtomicBool,
}

type Shard = Mutex<HashMap<u64, Arc<Operation>>>;

/// The operations that have had to wait.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    next: AtomicU64,
    running: [Shard; SHARDS],
}

struct Entry<'a>(&'a Shard, u64);

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl Operations {
    /// Runs an operation under a name.
    pub(crate) fn run<T>(
        &self,
        what: &'static str,
        ino: Ino,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        // An operation's future has several KiB. Without the box, each wrapper here and in the callers would copy it.
        self.track(what, ino, Box::pin(work))
    }

    async fn track<T>(&self, what: &'static str, ino: Ino, work: impl Future<Output = T>) -> T {
        let operation = Arc::new(Operation {
            what,
            ino,
            since: Instant::now(),
            waiting_for: Mutex::default(),
            logged: AtomicBool::new(false),
        });
        let mut work =
            std::pin::pin!(wire::trace::request("mount", what, CURRENT.scope(operation.clone(), work)));
        let mut entry = None;
        poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if polled.is_pending() {
                entry.get_or_insert_with(|| self.enter(operation.clone()));
            }
            polled
        })
        .await
    }

    fn enter(&self, operation: Arc<Operation>) -> Entry<'_> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let shard = &self.running[id as usize % SHARDS];
        shard.lock().insert(id, operation);
        Entry(shard, id)
    }

    /// The operations that have run for at least `least`, oldest first.
    fn older_than(&self, least: Duration) -> Vec<Arc<Operation>> {
        let (mut old, now) = (Vec::new(), Instant::now());
        for shard in &self.running {
            old.extend(shard.lock().values().filter(|o| now.duration_since(o.since) >= least).cloned());
        }
        old.sort_by_key(|operation| operation.since);
        old
    }

    /// Operations that have run longer than `least`, oldest first.
    pub(crate) fn stuck(&self, least: Duration) -> Vec<Stuck> {
        self.older_than(least)
            .iter()
            .map(|o| Stuck {
                what: o.what,
                ino: o.ino,
                since_ms: o.since.elapsed().as_millis() as u64,
                waiting_for: o.waiting_for.lock().clone(),
            })
            .collect()
    }

    /// Logs each operation that hangs, once.
    pub(crate) fn log_hanging(&self, least: Duration) {
        for operation in self.older_than(least).iter().filter(|o| !o.logged.swap(true, Ordering::Relaxed)) {
            let noted = operation.waiting_for.lock().clone();
            let waiting_for = if noted.is_empty() { UNANSWERED } else { &noted };
            tracing::warn!(
                operation = operation.what,
                inode = %operation.ino,
                waiting_for,
                "an operation hangs"
            );
        }
    }
}

/// Wraps work that another task does for the current operation. Its waits are recorded for that operation, and it has
/// the same requester.
pub(crate) fn part_of_operation<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let current = CURRENT.try_with(Arc::clone).ok();
    Requester::current().scope(async move {
        match current {
            Some(operation) => CURRENT.scope(operation, work).await,
            None => work.await,
        }
    })
}

/// Records why the current operation waits.
pub(crate) fn waiting_for(what: impl FnOnce() -> String) {
    // Work outside any operation, such as a session renewal, records nothing.
    let _ = CURRENT.try_with(|operation| *operation.waiting_for.lock() = what());
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn only_waiting_operations_are_listed() {
        let (operations, mut context) = (Operations::default(), Context::from_waker(Waker::noop()));
        let listed = || Vec::from_iter(operations.stuck(Duration::ZERO).iter().map(|stuck| stuck.ino.0));
        let at_once = std::pin::pin!(operations.run("read", Ino(0), async { listed() }));
        assert_eq!(at_once.poll(&mut context), std::task::Poll::Ready(Vec::new()));
        let mut waiting = Vec::new();
        for number in 0..100 {
            let mut operation = Box::pin(operations.run("read", Ino(number), std::future::pending::<()>()));
            assert!(operation.as_mut().poll(&mut context).is_pending());
            waiting.push(operation);
        }
        assert_eq!(listed(), Vec::from_iter(0..100));
        drop(waiting);
        assert!(listed().is_empty());
    }
}

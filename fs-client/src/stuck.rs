//! Tracks running operations, so that the client can report why one hangs.
//!
//! Each operation of the library runs inside [`Operations::run`]. The retry loops record the cause of a wait through
//! [`waiting_for`]. An operation that never waits costs one entry in a map.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use wire::id::Ino;

use crate::locked;

/// The log's text for an operation that has recorded no cause.
const UNANSWERED: &str =
    "a first reply, or an earlier operation; `brickyard status` shows which servers are down";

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

/// The running operations.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    next: AtomicU64,
    running: Mutex<BTreeMap<u64, Arc<Operation>>>,
}

struct Entry<'a>(&'a Operations, u64);

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        locked(&self.0.running).remove(&self.1);
    }
}

impl Operations {
    /// Runs an operation under a name.
    pub(crate) async fn run<T>(&self, what: &'static str, ino: Ino, work: impl Future<Output = T>) -> T {
        let operation = Arc::new(Operation {
            what,
            ino,
            since: Instant::now(),
            waiting_for: Mutex::default(),
            logged: AtomicBool::new(false),
        });
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        locked(&self.running).insert(id, operation.clone());
        let _entry = Entry(self, id);
        wire::trace::request("mount", what, CURRENT.scope(operation, work)).await
    }

    /// Operations that have run longer than `least`, oldest first.
    pub(crate) fn stuck(&self, least: Duration) -> Vec<Stuck> {
        locked(&self.running)
            .values()
            .take_while(|o| o.since.elapsed() >= least)
            .map(|o| Stuck {
                what: o.what,
                ino: o.ino,
                since_ms: o.since.elapsed().as_millis() as u64,
                waiting_for: locked(&o.waiting_for).clone(),
            })
            .collect()
    }

    /// Logs each operation that hangs, once.
    pub(crate) fn log_hanging(&self, least: Duration) {
        let hanging: Vec<_> = locked(&self.running)
            .values()
            .take_while(|o| o.since.elapsed() >= least)
            .filter(|o| !o.logged.swap(true, Ordering::Relaxed))
            .cloned()
            .collect();
        for operation in hanging {
            let noted = locked(&operation.waiting_for).clone();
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

/// Wraps work that another task does for the current operation, so that its waits are recorded for that operation.
pub(crate) fn part_of_operation<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let current = CURRENT.try_with(Arc::clone).ok();
    async move {
        match current {
            Some(operation) => CURRENT.scope(operation, work).await,
            None => work.await,
        }
    }
}

/// Records why the current operation waits.
pub(crate) fn waiting_for(what: impl FnOnce() -> String) {
    // Work outside any operation, such as a session renewal, records nothing.
    let _ = CURRENT.try_with(|operation| *locked(&operation.waiting_for) = what());
}

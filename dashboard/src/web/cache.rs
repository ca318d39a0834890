//! What a request reads on demand from the mount or the namespace.
//!
//! 1. A read that hangs holds up a request for [`PATIENCE`] at most, and holds one of a fixed number of threads
//!    (`hanging_reads_hold_a_fixed_number_of_threads`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use health::Seen;

/// After this time a request gets the last value that was read. The read goes on, and serves a later request.
const PATIENCE: Duration = Duration::from_secs(3);
const ENTRIES_MAX: usize = 128;

type Entries<K, V> = BTreeMap<K, (Arc<V>, Instant)>;

/// The values that were read lately.
#[derive(Debug)]
pub(super) struct Cache<K, V> {
    entries: Arc<Mutex<Entries<K, V>>>,
    readers: Arc<Semaphore>,
    /// A value is served from memory for so long.
    fresh_for: Duration,
}

fn keep<K: Ord + Clone, V>(entries: &mut Entries<K, V>, key: K, value: V) {
    entries.insert(key, (Arc::new(value), Instant::now()));
    let oldest = entries.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| key.clone());
    if let Some(oldest) = oldest.filter(|_| entries.len() > ENTRIES_MAX) {
        entries.remove(&oldest);
    }
}

impl<K: Ord + Clone + Send + Sync + 'static, V: Send + Sync + 'static> Cache<K, V> {
    pub fn new(readers: usize, fresh_for: Duration) -> Self {
        Cache { entries: Arc::default(), readers: Arc::new(Semaphore::new(readers)), fresh_for }
    }

    fn last(&self, key: &K) -> Option<(Arc<V>, Instant)> {
        self.entries.lock().get(key).cloned()
    }

    fn is_fresh(&self, key: &K) -> bool {
        self.last(key).is_some_and(|(_, at)| at.elapsed() < self.fresh_for)
    }

    async fn refresh(
        &self,
        key: K,
        read: impl FnOnce() -> Result<V, String> + Send + 'static,
    ) -> Result<(), String> {
        let turn = self.readers.clone().acquire_owned().await;
        if self.is_fresh(&key) {
            return Ok(());
        }
        let entries = self.entries.clone();
        let work = move || {
            let _turn = turn;
            read().map(|value| keep(&mut entries.lock(), key, value))
        };
        tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.to_string()))
    }

    /// Calls `read` unless the value is fresh. `outage` is a known reason why a read would fail or hang.
    pub async fn get(
        &self,
        key: K,
        outage: Option<String>,
        read: impl FnOnce() -> Result<V, String> + Send + 'static,
    ) -> Seen<V> {
        let problem = if self.is_fresh(&key) {
            None
        } else if outage.is_some() {
            outage
        } else {
            let refreshed = tokio::time::timeout(PATIENCE, self.refresh(key.clone(), read)).await;
            refreshed.unwrap_or_else(|_| Err(format!("no answer within {} s", PATIENCE.as_secs()))).err()
        };
        Seen { last: self.last(&key), problem }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hanging_reads_hold_a_fixed_number_of_threads() {
        let cache = Cache::<u32, u32>::new(1, Duration::ZERO);
        assert_eq!(cache.get(1, None, || Ok(10)).await.current(), Some(&10));
        let (release, released) = std::sync::mpsc::channel();
        let (hung, queued) = tokio::join!(
            cache.get(1, None, move || Ok(released.recv().unwrap())),
            cache.get(2, None, || Ok(20))
        );
        assert_eq!((hung.any(), hung.current()), (Some(&10), None));
        assert_eq!((queued.any(), queued.problem.is_some()), (None, true));

        release.send(11).unwrap();
        let failed = cache.get(1, None, || Err("broken".into())).await;
        assert_eq!((failed.any(), failed.problem.as_deref()), (Some(&11), Some("broken")));
        let down = cache.get(1, Some("down".into()), || Ok(12)).await;
        assert_eq!((down.any(), down.problem.as_deref()), (Some(&11), Some("down")));
    }
}

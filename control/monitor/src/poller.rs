//! A thread for a measurement that can hang, so that it delays no other.

use std::sync::Arc;
use std::time::Instant;

use files::Stop;
use parking_lot::Mutex;

use crate::PERIOD;

/// The last result of a measurement, and when it has arrived.
#[derive(Debug, Clone)]
pub(crate) struct Poller<T>(Arc<Mutex<Option<(T, Instant)>>>);

impl<T: Clone + Send + 'static> Poller<T> {
    /// Calls `read` once in each period, until `done` is set. The thread is never joined.
    pub fn start(
        name: &str,
        done: &Stop,
        mut read: impl FnMut() -> T + Send + 'static,
    ) -> std::io::Result<Self> {
        let (poller, done) = (Poller(Arc::new(Mutex::new(None))), done.clone());
        let last = poller.0.clone();
        let poll = move || {
            loop {
                let value = read();
                *last.lock() = Some((value, Instant::now()));
                if done.wait(PERIOD) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name(name.into()).spawn(poll).map(|_| poller)
    }

    /// The last result, and whether the measurement hangs since then.
    pub fn latest(&self) -> Option<(T, bool)> {
        let last = self.0.lock();
        last.as_ref().map(|(value, at)| (value.clone(), at.elapsed() > 6 * PERIOD))
    }
}

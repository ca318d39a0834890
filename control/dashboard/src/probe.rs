//! A thread that polls one source. Readers of the result never wait for it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::lock;

/// A read that has taken so long counts as failed.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is known of one thing.
#[derive(Debug)]
pub struct Seen<T> {
    /// The result of the last read that succeeded, and when that was.
    pub last: Option<(Arc<T>, Instant)>,
    /// Why that result is not current. Both fields are `None` until the first read ends.
    pub problem: Option<String>,
}

impl<T> Clone for Seen<T> {
    fn clone(&self) -> Self {
        Seen { last: self.last.clone(), problem: self.problem.clone() }
    }
}

impl<T> Default for Seen<T> {
    fn default() -> Self {
        Seen { last: None, problem: None }
    }
}

impl<T, E: ToString> From<Result<T, E>> for Seen<T> {
    fn from(result: Result<T, E>) -> Self {
        match result {
            Ok(value) => Seen { last: Some((Arc::new(value), Instant::now())), problem: None },
            Err(error) => Seen { last: None, problem: Some(error.to_string()) },
        }
    }
}

impl<T> Seen<T> {
    /// The last result, however old it is.
    #[must_use]
    pub fn any(&self) -> Option<&T> {
        self.last.as_ref().map(|(value, _)| &**value)
    }

    /// The last result, unless a later read has failed.
    #[must_use]
    pub fn current(&self) -> Option<&T> {
        self.any().filter(|_| self.problem.is_none())
    }
}

#[derive(Debug)]
struct State<T> {
    seen: Seen<T>,
    reading_since: Option<Instant>,
}

/// The thread ends after this is dropped.
#[derive(Debug)]
pub struct Probe<T>(Arc<Mutex<State<T>>>);

impl<T: Send + Sync + 'static> Probe<T> {
    /// # Errors
    /// The process can have no more threads.
    pub fn start<E: ToString>(
        name: &str,
        period: Duration,
        mut read: impl FnMut() -> Result<T, E> + Send + 'static,
    ) -> std::io::Result<Probe<T>> {
        let state = Arc::new(Mutex::new(State { seen: Seen::default(), reading_since: None }));
        let shared = Arc::downgrade(&state);
        let run = move || {
            while let Some(state) = shared.upgrade() {
                let begun = Instant::now();
                lock(&state).reading_since = Some(begun);
                let Seen { last, problem } = read().into();
                let last = last.or_else(|| lock(&state).seen.last.clone());
                *lock(&state) = State { seen: Seen { last, problem }, reading_since: None };
                drop(state);
                std::thread::sleep(period);
            }
        };
        std::thread::Builder::new().name(format!("probe-{name}")).spawn(run)?;
        Ok(Probe(state))
    }

    /// What the thread knows now.
    #[must_use]
    pub fn seen(&self) -> Seen<T> {
        let state = lock(&self.0);
        let hangs = state.reading_since.is_some_and(|since| since.elapsed() >= PATIENCE);
        let problem = hangs.then(|| format!("no answer for more than {} s", PATIENCE.as_secs()));
        Seen { last: state.seen.last.clone(), problem: problem.or_else(|| state.seen.problem.clone()) }
    }
}

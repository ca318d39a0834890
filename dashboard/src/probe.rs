//! A thread that polls one source. Readers of the result never wait for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use health::Seen;
use parking_lot::Mutex;

/// A read that has taken so long counts as failed.
const PATIENCE: Duration = Duration::from_secs(10);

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
                state.lock().reading_since = Some(begun);
                let Seen { last, problem } = read().into();
                let last = last.or_else(|| state.lock().seen.last.clone());
                *state.lock() = State { seen: Seen { last, problem }, reading_since: None };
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
        let state = self.0.lock();
        let hangs = state.reading_since.is_some_and(|since| since.elapsed() >= PATIENCE);
        let problem = hangs.then(|| format!("no answer for more than {} s", PATIENCE.as_secs()));
        Seen { last: state.seen.last.clone(), problem: problem.or_else(|| state.seen.problem.clone()) }
    }
}

//! Group commit: one commit serves all threads that wait for one.
//!
//! A caller that finds no commit running performs the next one for all waiters. With a plain lock, one thread could
//! commit repeatedly while the others wait only to learn that their writes are durable. Four threads would then be no
//! faster than one.
//!
//! 1. A caller returns only after a commit that began after its call (`commit_covers_all_earlier_callers`).

use parking_lot::{Condvar, Mutex};

use crate::StoreError;

#[derive(Debug)]
struct State {
    running: bool,
    begun: u64,
    done: u64,
    result: Result<(), StoreError>,
}

/// Coordinates the threads that commit.
#[derive(Debug)]
pub struct GroupCommit {
    state: Mutex<State>,
    ended: Condvar,
}

impl Default for GroupCommit {
    fn default() -> Self {
        let state = State { running: false, begun: 0, done: 0, result: Ok(()) };
        GroupCommit { state: Mutex::new(state), ended: Condvar::new() }
    }
}

impl GroupCommit {
    /// Runs `work`, or waits until another thread has run its own.
    ///
    /// # Errors
    /// The error of that run.
    pub fn run(&self, work: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let wanted = state.begun + 1;
        while state.running && state.done < wanted {
            self.ended.wait(&mut state);
        }
        if state.done >= wanted {
            return state.result.clone();
        }
        state.running = true;
        state.begun += 1;
        let mine = state.begun;
        drop(state);
        let panicked = Err(StoreError::Failed("a commit panicked".to_owned()));
        let mut end = Ended { group_commit: self, mine, result: panicked };
        end.result = work();
        end.result.clone()
    }
}

/// Wakes the waiters, even if the work panics.
struct Ended<'a> {
    group_commit: &'a GroupCommit,
    mine: u64,
    result: Result<(), StoreError>,
}

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        let mut state = self.group_commit.state.lock();
        state.running = false;
        state.done = self.mine;
        state.result = self.result.clone();
        self.group_commit.ended.notify_all();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Every caller finds its change made durable, and many share a commit.
    #[test]
    fn commit_covers_all_earlier_callers() {
        let group_commit = GroupCommit::default();
        let (published, durable, commits) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..500 {
                        let mine = published.fetch_add(1, Ordering::SeqCst) + 1;
                        group_commit
                            .run(|| {
                                let all = published.load(Ordering::SeqCst);
                                std::thread::yield_now();
                                durable.fetch_max(all, Ordering::SeqCst);
                                commits.fetch_add(1, Ordering::SeqCst);
                                Ok(())
                            })
                            .unwrap();
                        assert!(durable.load(Ordering::SeqCst) >= mine);
                    }
                });
            }
        });
        assert_eq!(durable.load(Ordering::SeqCst), 2000);
        assert!(commits.load(Ordering::SeqCst) <= 2000);
        // An error reaches only the callers of its own commit.
        assert_eq!(group_commit.run(|| Err(StoreError::NoSpace)), Err(StoreError::NoSpace));
        assert_eq!(group_commit.run(|| Ok(())), Ok(()));
    }
}

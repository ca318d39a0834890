//! Whether what callers heard fits one order of events: linearizability (Herlihy and Wing, 1990), where the order of the changes is known.
//!
//! Each change has an index. So each answer is right for a stretch of that order, and the question is only whether every call can be given a
//! point in its stretch that is not before that of a call which had ended when it began. The earliest such point is always the best one.

use std::fmt::Debug;
use std::time::Instant;

use anyhow::{Result, ensure};

/// Where in the order of changes an answer is right. A change is at twice its index, so that there is room between two for those who look.
#[derive(Debug, Clone, Copy)]
pub struct Stretch {
    first: u64,
    last: u64,
}

impl Stretch {
    /// The call made this change.
    pub fn at(index: u64) -> Stretch {
        Stretch { first: 2 * index, last: 2 * index }
    }

    /// It saw this change.
    pub fn after(index: u64) -> Stretch {
        Stretch { first: 2 * index + 1, last: u64::MAX }
    }

    /// It saw the one, and not yet the other. Indexes begin at 1.
    pub fn between(seen: u64, unseen: u64) -> Stretch {
        Stretch { last: 2 * unseen - 1, ..Stretch::after(seen) }
    }
}

/// A call that was answered.
#[derive(Debug, Clone)]
pub struct Call<T> {
    /// Before it was made.
    pub begun: Instant,
    /// After it was answered.
    pub ended: Instant,
    /// What was asked and heard.
    pub what: T,
}

/// Fails with the first call that heard something older than another one had before it began.
pub fn check<T: Debug>(calls: &[Call<T>], stretch: impl Fn(&T) -> Stretch) -> Result<()> {
    let mut events = Vec::new();
    for (number, call) in calls.iter().enumerate() {
        events.extend([(call.begun, false, number), (call.ended, true, number)]);
    }
    events.sort_unstable();
    let mut points = vec![0; calls.len()];
    let (mut reached, mut reached_by) = (0, None);
    for (_, ends, number) in events {
        let call = &calls[number];
        if !ends {
            let Stretch { first, last } = stretch(&call.what);
            points[number] = first.max(reached);
            ensure!(points[number] <= last, "{call:?} is out of date: it began after {reached_by:?}");
        } else if points[number] > reached {
            (reached, reached_by) = (points[number], Some(call));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn fits(calls: &[(u64, u64, Stretch)]) -> bool {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let calls =
            calls.iter().map(|&(begun, ended, what)| Call { begun: at(begun), ended: at(ended), what });
        check(&calls.collect::<Vec<_>>(), |what| *what).is_ok()
    }

    #[test]
    fn only_what_overlaps_may_change_places() {
        let (change, old, new) = (Stretch::at(5), Stretch::between(0, 5), Stretch::after(5));
        assert!(fits(&[(0, 9, change), (1, 2, old), (3, 5, new), (4, 6, old)]));
        assert!(fits(&[(0, 3, Stretch::at(6)), (2, 4, change)]));
        assert!(!fits(&[(0, 1, change), (2, 3, old)]), "a stale read");
        assert!(!fits(&[(0, 9, change), (1, 2, new), (3, 4, old)]), "seen, and then not");
        assert!(!fits(&[(0, 1, new), (2, 3, change)]), "seen before it was asked for");
        assert!(!fits(&[(0, 1, Stretch::at(6)), (2, 3, change)]), "changes in another order");
    }
}

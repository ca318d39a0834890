//! The duration of a long poll. It grows while nothing happens, so an idle client sends few requests.
//!
//! The namespace holds a poll until its end even if the client has abandoned it. Polls therefore begin short.

use std::time::Duration;

/// The longest time for which the namespace holds a poll.
const LONGEST: Duration = Duration::from_secs(30);

/// The durations of consecutive polls for one kind of news.
#[derive(Debug)]
pub(crate) struct LongPoll {
    shortest: Duration,
    next: Duration,
}

impl LongPoll {
    pub(crate) const fn new(shortest: Duration) -> Self {
        Self { shortest, next: shortest }
    }

    /// The duration of the poll that begins. The following one is short, unless this one [is quiet](Self::was_quiet).
    pub(crate) fn begin(&mut self) -> Duration {
        std::mem::replace(&mut self.next, self.shortest)
    }

    /// Records that a poll of this duration has ended without news.
    pub(crate) fn was_quiet(&mut self, duration: Duration) {
        self.next = (duration * 4).min(LONGEST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quiet_polls_grow() {
        let mut poll = LongPoll::new(Duration::from_secs(2));
        let seconds = [true, true, true, false, true].map(|is_quiet| {
            let duration = poll.begin();
            if is_quiet {
                poll.was_quiet(duration);
            }
            duration.as_secs()
        });
        assert_eq!(seconds, [2, 8, 30, 30, 2]);
    }
}

//! Measures the age of [`Ticket`]s by the leader's monotonic clock, so that no wall clock can shorten a grace.
//!
//! 1. A ticket expires no sooner than the grace after it was issued. A new leader counts from the start of its term
//!    (`ticket_expires_a_grace_after_it_was_seen`).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::context::Context;
use crate::error::Error;
use crate::store::layers::Ticket;

/// Remembers how far the tickets had come at recent moments.
#[derive(Debug, Default)]
pub struct Grace {
    /// Each moment, with a ticket that is above all those issued before it.
    samples: VecDeque<(Instant, Ticket)>,
    expired_below: Ticket,
}

impl Grace {
    /// Takes a sample. Returns the ticket below which all have expired.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn expired_below(&mut self, ctx: &Context) -> Result<Ticket, Error> {
        // The counter is read before the clock, so that the sample is no older than its tickets.
        let next = Ticket(ctx.counters()?.next_ino);
        Ok(self.sample(next, Instant::now(), ctx.config.layer_grace))
    }

    fn sample(&mut self, next: Ticket, now: Instant, grace: Duration) -> Ticket {
        self.samples.push_back((now, next));
        while let Some((at, below)) = self.samples.front().copied()
            && at + grace <= now
        {
            self.expired_below = below;
            self.samples.pop_front();
        }
        self.expired_below
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_expires_a_grace_after_it_was_seen() {
        let (mut grace, start) = (Grace::default(), Instant::now());
        let mut at = |secs, next| {
            grace.sample(Ticket(next), start + Duration::from_secs(secs), Duration::from_secs(120)).0
        };
        assert_eq!(
            [at(0, 10), at(60, 20), at(119, 30), at(120, 40), at(179, 40), at(500, 50)],
            [0, 0, 0, 10, 10, 40]
        );
    }
}

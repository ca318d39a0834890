//! The in-flight writes at a head, by session.
//!
//! A replica that serves reads after a session has ended must know that no write of that session is in flight. Another
//! replica could already have the write and show it later.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wire::id::{ChainId, SessionId};

type Counts = Arc<Mutex<BTreeMap<(ChainId, SessionId), usize>>>;

/// The number of in-flight writes for each chain and session.
#[derive(Debug, Default)]
pub struct InFlightWrites {
    counts: Counts,
}

/// One in-flight write, until this is dropped.
#[derive(Debug)]
pub struct InFlightWrite {
    counts: Counts,
    key: (ChainId, SessionId),
}

impl InFlightWrites {
    /// Counts a write as in flight.
    pub fn begin(&self, chain: ChainId, session: SessionId) -> InFlightWrite {
        let key = (chain, session);
        *self.counts.lock().entry(key).or_insert(0) += 1;
        InFlightWrite { counts: self.counts.clone(), key }
    }

    /// Whether one of these sessions has a write in flight in a chain.
    pub fn has_of(&self, chain: ChainId, blocked: impl Fn(&SessionId) -> bool) -> bool {
        let of_chain = (chain, SessionId(0))..=(chain, SessionId(u64::MAX));
        self.counts.lock().range(of_chain).any(|((_, session), _)| blocked(session))
    }
}

impl Drop for InFlightWrite {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A session counts until its last write in that chain ends.
    #[test]
    fn the_last_one_ends_it() {
        let in_flight = InFlightWrites::default();
        let (chain, session) = (ChainId(1), SessionId(7));
        let first = in_flight.begin(chain, session);
        let second = in_flight.begin(chain, session);
        drop(first);
        assert!(in_flight.has_of(chain, |s| *s == session));
        assert!(!in_flight.has_of(ChainId(2), |s| *s == session));
        assert!(!in_flight.has_of(chain, |s| *s == SessionId(8)));
        drop(second);
        assert!(!in_flight.has_of(chain, |_| true));
    }
}

//! The sessions that have missed a recall. They get no leases for a while, because every mutation would wait for them
//! again. A busy host can miss one recall, so the first pause is short.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::SessionId;

/// The pause after a single missed recall.
pub(super) const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The pause grows up to this, while each miss comes within this time after the last pause.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
struct Pause {
    length: Duration,
    until: Instant,
}

/// The last pause of each session that has had one lately.
#[derive(Debug, Default)]
pub(super) struct Unresponsive(HashMap<SessionId, Pause>);

impl Unresponsive {
    /// Records that the leases of a session have lapsed at this time, with a recall unacknowledged.
    pub(super) fn record_miss(&mut self, session: SessionId, at: Instant) {
        self.0.retain(|_, pause| at < pause.until + LONGEST_PAUSE);
        let length = self.0.get(&session).map_or(FIRST_PAUSE, |last| (last.length * 4).min(LONGEST_PAUSE));
        self.0.insert(session, Pause { length, until: at + length });
    }

    pub(super) fn is_paused(&self, session: SessionId, now: Instant) -> bool {
        self.0.get(&session).is_some_and(|pause| now < pause.until)
    }
}

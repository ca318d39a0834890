//! Wakes the long poll of a session that has a recall or a glimpse, and not those of all sessions
//! (`only_the_notified_session_is_woken`).

use tokio::sync::watch;
use wire::id::SessionId;

/// With more sessions than this, some share a channel. A long poll that is woken in vain waits again.
const CHANNELS: usize = 256;

/// The channels that wake the long polls, indexed by session number.
#[derive(Debug)]
pub struct RecallNotifiers([watch::Sender<u64>; CHANNELS]);

impl Default for RecallNotifiers {
    fn default() -> Self {
        Self(std::array::from_fn(|_| watch::Sender::new(0)))
    }
}

impl RecallNotifiers {
    fn channel(&self, session: SessionId) -> &watch::Sender<u64> {
        &self.0[session.0 as usize % CHANNELS]
    }

    /// A receiver that changes at each notification of the session.
    pub fn subscribe(&self, session: SessionId) -> watch::Receiver<u64> {
        self.channel(session).subscribe()
    }

    /// Wakes the session's long poll.
    pub fn notify(&self, session: SessionId) {
        self.channel(session).send_modify(|n| *n += 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_notified_session_is_woken() {
        let notifiers = RecallNotifiers::default();
        let [one, other] = [1, 2].map(|number| notifiers.subscribe(SessionId(number)));
        notifiers.notify(SessionId(1));
        assert_eq!((one.has_changed().ok(), other.has_changed().ok()), (Some(true), Some(false)));
    }
}

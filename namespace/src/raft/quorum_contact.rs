//! Tracks a server's last contact with a quorum: a quorum's acknowledgement, or a message from another leader.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::meta::Downtime;

/// A server without such contact for this long is partitioned. An election ends much sooner.
const PARTITIONED_AFTER: Duration = Duration::from_secs(5);

/// The time at which the server started, and the time of its last contact with a quorum.
#[derive(Debug)]
pub struct QuorumContact(Mutex<(Instant, Option<Instant>)>);

impl Default for QuorumContact {
    fn default() -> Self {
        Self(Mutex::new((Instant::now(), None)))
    }
}

impl QuorumContact {
    /// Records a contact that happened `ago`.
    pub fn record(&self, ago: Duration) {
        let mut times = self.0.lock();
        times.1 = times.1.max(Instant::now().checked_sub(ago));
    }

    /// How long the server has been partitioned, if it is. Without any contact since the start, that is a lower bound.
    pub fn partitioned(&self) -> Option<Downtime> {
        let (started, last) = *self.0.lock();
        let silence = last.unwrap_or(started).elapsed();
        let ms = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
        (silence >= PARTITIONED_AFTER).then_some(Downtime { ms, at_least: last.is_none() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An earlier contact that is recorded late does not replace a later one.
    #[tokio::test(start_paused = true)]
    async fn server_without_quorum_contact_is_partitioned() {
        let contact = QuorumContact::default();
        assert_eq!(contact.partitioned(), None);
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(contact.partitioned(), Some(Downtime { ms: 6000, at_least: true }));
        contact.record(Duration::from_secs(1));
        contact.record(Duration::from_secs(3));
        assert_eq!(contact.partitioned(), None);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(contact.partitioned(), Some(Downtime { ms: 5000, at_least: false }));
    }
}

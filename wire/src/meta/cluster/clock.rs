//! The cluster's clock, which gives files their times. The leader keeps it, and each mount follows it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::meta::Timestamp;

/// The cluster's clock does not follow a system clock that steps back by up to this much. It runs slower until the two
/// meet. A larger step corrects a wrong clock, and takes effect at once.
pub const MAX_CLOCK_STEP: Duration = Duration::from_secs(60);

/// How far the cluster's clock advances in `elapsed` while it is ahead of the leader's system clock.
pub fn slewed(elapsed: Duration) -> Duration {
    elapsed - elapsed / 100
}

/// The two clocks of a namespace server at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The cluster's clock. It is later than `system` while it is [`slewed`].
    pub time: Timestamp,
    /// The server's system clock.
    pub system: Timestamp,
}

impl ClockReading {
    /// How many milliseconds the caller's system clock is at least ahead of the server's; negative if it is behind. The
    /// arguments are the caller's times at its request and at the reply, so a slow reply never counts as an offset.
    pub fn offset_ms(&self, asked: Timestamp, answered: Timestamp) -> i64 {
        let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        ms(asked.min(answered).since(self.system)) - ms(self.system.since(asked.max(answered)))
    }
}

/// A machine whose system clock differs from that of most others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockSkew {
    /// The host name of a mount, or the address of a namespace server.
    pub machine: String,
    /// How far its clock is ahead, in milliseconds; negative if it is behind.
    pub offset_ms: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reply_is_no_offset() {
        let at = |secs| Timestamp { secs, nanos: 0 };
        let reading = ClockReading { time: at(100), system: at(100) };
        assert_eq!(reading.offset_ms(at(90), at(130)), 0);
        assert_eq!(reading.offset_ms(at(105), at(130)), 5_000);
        assert_eq!(reading.offset_ms(at(90), at(95)), -5_000);
    }
}

//! When a member heard last that there is a majority: by being answered by one, or by another one that leads.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use wire::meta::Away;

use crate::sync::lock;

/// A member that has heard neither for so long is cut off: elections are long over by then.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// See the module's head.
#[derive(Debug)]
pub struct Heard(Mutex<(Instant, Option<Instant>)>);

impl Default for Heard {
    fn default() -> Self {
        Self(Mutex::new((Instant::now(), None)))
    }
}

impl Heard {
    /// There was one so long ago.
    pub fn note(&self, ago: Duration) {
        let mut heard = lock(&self.0);
        heard.1 = heard.1.max(Instant::now().checked_sub(ago));
    }

    /// For how long there was none, if that is long; at least, if there was none since the member was started.
    pub fn cut_off(&self) -> Option<Away> {
        let (started, last) = *lock(&self.0);
        let silence = last.unwrap_or(started).elapsed();
        let ms = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
        (silence >= CUT_OFF_AFTER).then_some(Away { ms, at_least: last.is_none() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is heard late of an earlier moment does not hide a later one.
    #[tokio::test(start_paused = true)]
    async fn a_member_is_cut_off_some_seconds_after_it_heard_others_last() {
        let heard = Heard::default();
        assert_eq!(heard.cut_off(), None);
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(heard.cut_off(), Some(Away { ms: 6000, at_least: true }));
        heard.note(Duration::from_secs(1));
        heard.note(Duration::from_secs(3));
        assert_eq!(heard.cut_off(), None);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(heard.cut_off(), Some(Away { ms: 5000, at_least: false }));
    }
}

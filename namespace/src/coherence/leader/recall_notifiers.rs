//! Where sessions hear that they are asked for something: nobody else is woken by that (`only_who_is_asked_is_woken`).

use tokio::sync::watch;
use wire::id::SessionId;

/// Where there are more sessions some share one: who is woken looks what it is asked for.
const BELLS: usize = 256;

/// See the module's head.
#[derive(Debug)]
pub struct Bells([watch::Sender<u64>; BELLS]);

impl Default for Bells {
    fn default() -> Self {
        Self(std::array::from_fn(|_| watch::Sender::new(0)))
    }
}

impl Bells {
    fn of(&self, session: SessionId) -> &watch::Sender<u64> {
        &self.0[session.0 as usize % BELLS]
    }

    /// Changes whenever the session is asked for something.
    pub fn hear(&self, session: SessionId) -> watch::Receiver<u64> {
        self.of(session).subscribe()
    }

    /// There is something that the session is asked for.
    pub fn ring(&self, session: SessionId) {
        self.of(session).send_modify(|n| *n += 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// See the module's head.
    #[test]
    fn only_who_is_asked_is_woken() {
        let bells = Bells::default();
        let [one, other] = [1, 2].map(|number| bells.hear(SessionId(number)));
        bells.ring(SessionId(1));
        assert_eq!((one.has_changed().ok(), other.has_changed().ok()), (Some(true), Some(false)));
    }
}

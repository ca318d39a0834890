//! The attributes that each thread's last lookup returned.
//!
//! Without a loan the kernel caches no attributes. For each component of a path it sends a lookup and then, in the
//! same system call, requests the attributes that the lookup just returned. This module answers the second request.
//!
//! 1. A result is used once, by the thread that did the lookup, if it is that thread's next request and arrives within
//!    [`SAME_CALL_WITHIN`] (`only_the_next_question_is_answered`). A change on another machine takes longer to be
//!    acknowledged, so no program can know of a change that the result lacks.

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::id::Ino;

use crate::timing::SAME_CALL_WITHIN;

/// The number of slots. If two threads share a slot, both fetch the attributes.
const PLACES: usize = 64;

#[derive(Debug)]
struct Answer<T> {
    thread: u32,
    ino: Ino,
    told: T,
    at: Instant,
}

/// The last lookup result of each thread.
#[derive(Debug)]
pub(in crate::mount) struct SameCall<T>([Mutex<Option<Answer<T>>>; PLACES]);

impl<T> Default for SameCall<T> {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl<T> SameCall<T> {
    fn place(&self, thread: u32) -> &Mutex<Option<Answer<T>>> {
        &self.0[thread as usize % PLACES]
    }

    /// Records the result of a lookup, before the reply. Threads that this process cannot distinguish have no number.
    pub(in crate::mount) fn tell(&self, thread: u32, ino: Ino, told: T) {
        if thread != 0 {
            *self.place(thread).lock() = Some(Answer { thread, ino, told, at: Instant::now() });
        }
    }

    /// Called for each request of a thread. Returns its last lookup result if the request is for the attributes of
    /// `ino`.
    pub(in crate::mount) fn take(&self, thread: u32, ino: Option<Ino>) -> Option<T> {
        let answer = self.place(thread).lock().take()?;
        let fits =
            answer.thread == thread && Some(answer.ino) == ino && answer.at.elapsed() < SAME_CALL_WITHIN;
        fits.then_some(answer.told)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Rule 1.
    #[tokio::test(start_paused = true)]
    async fn only_the_next_question_is_answered() {
        let (same, five) = (SameCall::default(), Ino(5));
        same.tell(7, five, "told");
        assert_eq!(same.take(7, Some(five)), Some("told"));
        assert_eq!(same.take(7, Some(five)), None, "once");
        for (thread, asks) in [(7, None), (7, Some(Ino(6))), (8, Some(five)), (7 + PLACES as u32, Some(five))]
        {
            same.tell(7, five, "told");
            assert_eq!(same.take(thread, asks), None);
            let is_left = thread == 8;
            assert_eq!(same.take(7, Some(five)).is_some(), is_left, "{thread} has asked for {asks:?}");
        }
        same.tell(0, five, "told");
        assert_eq!(same.take(0, Some(five)), None);
        same.tell(7, five, "told");
        tokio::time::advance(SAME_CALL_WITHIN).await;
        assert_eq!(same.take(7, Some(five)), None, "it may be another call");
    }
}

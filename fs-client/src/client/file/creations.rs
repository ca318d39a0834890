//! The requests in flight that create a file. Each may bring a write lease, whose recall can overtake the reply.
//!
//! 1. A recall waits only for the creations that began before it, and delays no later one
//!    (`only_earlier_creations_are_awaited`).

use std::collections::BTreeSet;

use tokio::sync::watch;

#[derive(Debug, Default)]
struct Numbers {
    next: u64,
    running: BTreeSet<u64>,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Creations(watch::Sender<Numbers>);

/// A creation, from its request until its lease is recorded.
#[derive(Debug)]
pub(crate) struct Creation<'a>(&'a Creations, u64);

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|numbers| _ = numbers.running.remove(&self.1));
    }
}

impl Creations {
    pub(crate) fn begin(&self) -> Creation<'_> {
        let mut number = 0;
        self.0.send_modify(|numbers| {
            number = numbers.next;
            numbers.next += 1;
            numbers.running.insert(number);
        });
        Creation(self, number)
    }

    /// Completes when the creations that run at this call have ended.
    pub(super) fn until_ended(&self) -> impl Future<Output = ()> + use<> {
        let mut numbers = self.0.subscribe();
        let later = numbers.borrow().next;
        async move {
            // Without the sender, no creation is left.
            let _ =
                numbers.wait_for(|numbers| numbers.running.first().is_none_or(|first| *first >= later)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    /// Rule 1.
    #[test]
    fn only_earlier_creations_are_awaited() {
        let creations = Creations::default();
        let (first, second) = (creations.begin(), creations.begin());
        let mut ended = pin!(creations.until_ended());
        let _later = creations.begin();
        drop(second);
        assert_eq!(ended.as_mut().now_or_never(), None);
        drop(first);
        assert_eq!(ended.now_or_never(), Some(()));
    }
}

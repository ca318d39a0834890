//! Reports delegated operations that were lost. It works like Linux's `errseq_t`.
//!
//! 1. Each file or directory of a lost step reports the loss at its next `fsync`. Each handle that was open then
//!    reports it once, and a later handle does if no other has (`a_loss_is_told_to_whom_it_concerns`).
//! 2. The next `fsync` of any file also reports it, as do all that are waiting then, because an `fsync` covers all
//!    earlier metadata operations (`a_name_that_is_lost_is_told_once`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wire::id::Ino;
use wire::meta::MAX_UNFLUSHED_STEPS;

/// At least this many recent losses are remembered with their inodes, and at most twice as many.
const REMEMBERED: u64 = 4 * MAX_UNFLUSHED_STEPS as u64;

/// How many steps had been lost when a handle was opened, or synced last.
#[derive(Debug)]
pub(crate) struct SeenLosses(AtomicU64);

impl SeenLosses {
    pub(crate) fn save(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn restore(seen: u64) -> SeenLosses {
        SeenLosses(AtomicU64::new(seen))
    }
}

/// The last lost step that was about an inode.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Loss {
    number: u64,
    is_told: bool,
}

/// A successor process gets this as it is.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Lost {
    count: u64,
    /// The number of losses at the last report.
    told: u64,
    of: HashMap<Ino, Loss>,
}

/// The lost steps of a client. No other lock is taken under this one.
#[derive(Debug, Default)]
pub(crate) struct Losses(Mutex<Lost>);

impl Losses {
    /// A step is lost that was about these.
    pub(super) fn note(&self, inodes: impl IntoIterator<Item = Ino>) {
        let mut lost = self.0.lock();
        lost.count += 1;
        let number = lost.count;
        lost.of.extend(inodes.into_iter().map(|ino| (ino, Loss { number, is_told: false })));
        if number.is_multiple_of(REMEMBERED) {
            lost.of.retain(|_, loss| loss.number + REMEMBERED > number);
        }
    }

    pub(super) fn save(&self) -> Lost {
        self.0.lock().clone()
    }

    pub(super) fn restore(&self, lost: Lost) {
        *self.0.lock() = lost;
    }

    /// For a handle that is opened now.
    pub(crate) fn seen(&self) -> SeenLosses {
        SeenLosses(AtomicU64::new(self.0.lock().count))
    }

    /// Whether a step about an inode was lost after `seen`.
    pub(super) fn concern(&self, ino: Ino, seen: &SeenLosses) -> bool {
        self.0.lock().of.get(&ino).is_some_and(|loss| loss.number > seen.save())
    }

    /// The number of reported losses.
    pub(crate) fn told(&self) -> u64 {
        self.0.lock().told
    }

    /// Whether an `fsync` must report a loss. `told` is the number of reported losses at its start, and `through` is
    /// its handle.
    pub(super) fn tell(&self, told: u64, through: Option<(Ino, &SeenLosses)>) -> bool {
        let mut lost = self.0.lock();
        lost.told = lost.count;
        let concerns = through.is_some_and(|(ino, seen)| {
            let seen = seen.0.swap(lost.count, Ordering::Relaxed);
            lost.of
                .get_mut(&ino)
                .is_some_and(|loss| !std::mem::replace(&mut loss.is_told, true) || loss.number > seen)
        });
        concerns || lost.count > told
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 1.
    #[test]
    fn a_loss_is_told_to_whom_it_concerns() {
        let (losses, [dir, file, elsewhere]) = (Losses::default(), [2, 3, 4].map(Ino));
        let twice = |ino, seen| [(); 2].map(|()| losses.tell(losses.told(), Some((ino, &seen))));
        let [first, second, third, fourth] = [(); 4].map(|()| losses.seen());
        losses.note([dir, file]);
        assert_eq!(twice(elsewhere, first), [true, false], "whoever comes next");
        assert_eq!(twice(elsewhere, second), [false, false]);
        assert_eq!([twice(dir, third), twice(dir, fourth)], [[true, false]; 2], "all who had it open");
        assert_eq!(twice(dir, losses.seen()), [false, false]);
        assert_eq!(twice(file, losses.seen()), [true, false], "nobody has heard of it yet");
    }

    #[test]
    fn old_losses_are_forgotten() {
        let losses = Losses::default();
        (0..3 * REMEMBERED).for_each(|number| losses.note([Ino(number)]));
        assert_eq!(losses.0.lock().of.keys().min(), Some(&Ino(2 * REMEMBERED)));
    }
}

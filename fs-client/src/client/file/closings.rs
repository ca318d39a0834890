//! Files whose last handle was closed, and whose attributes are not flushed yet.
//!
//! The kernel does not wait for the release of a handle. In `seq 9 > f; rm f`, the removal can therefore overtake the
//! flush. The file would then look empty, and the trash keeps no empty file.
//!
//! 1. A removal waits for the closes in progress, and not for later ones (`later_ones_are_not_waited_for`).
//! 2. It does not wait for a slow close, which may be waiting for bricks that are down
//!    (`who_takes_long_is_not_waited_for`).
//! 3. The removal may even arrive before the release. Before it removes or replaces an entry, the client therefore
//!    flushes the files that have their first data and a closed descriptor (`what_was_closed_is_not_removed_as_empty`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use wire::id::Ino;

use super::Files;
use super::handle::File;
use crate::config::Sharing;
use crate::locked;

/// See rule 2.
const PATIENCE: Duration = Duration::from_millis(200);

/// The closes in progress.
#[derive(Debug, Default)]
pub(crate) struct Closings {
    /// The last number issued, and the numbers of the unflushed closes with their start times.
    numbers: Mutex<(u64, BTreeMap<u64, Instant>)>,
    told: Notify,
    /// See rule 3.
    may_be_closed: Mutex<BTreeSet<Ino>>,
}

/// A file that is being closed, until this is dropped.
pub(crate) struct Closing<'a>(&'a Closings, u64);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        locked(&self.0.numbers).1.remove(&self.1);
        self.0.told.notify_waiters();
    }
}

impl Closings {
    /// A file is being closed.
    pub(crate) fn begin(&self) -> Closing<'_> {
        let mut numbers = locked(&self.numbers);
        numbers.0 += 1;
        let number = numbers.0;
        numbers.1.insert(number, Instant::now());
        Closing(self, number)
    }

    /// Records that a file is closed. If it needs a flush, [`Closings::begin`] comes first.
    pub(crate) fn note_closed(&self, ino: Ino) {
        locked(&self.may_be_closed).remove(&ino);
    }

    /// Whether any is being closed, or may be.
    pub(crate) fn is_any(&self) -> bool {
        // In the order in which files go from one to the other.
        !locked(&self.may_be_closed).is_empty() || !locked(&self.numbers).1.is_empty()
    }

    /// Waits until the closes that are in progress now have been flushed.
    async fn until_told(&self) {
        let last = locked(&self.numbers).0;
        let is_over = || {
            let numbers = locked(&self.numbers);
            numbers.1.range(..=last).all(|(_, begun)| begun.elapsed() >= PATIENCE)
        };
        let all = async {
            loop {
                let told = self.told.notified();
                tokio::pin!(told);
                told.as_mut().enable();
                if is_over() {
                    return;
                }
                told.await;
            }
        };
        // After that it is removed as it is.
        let _ = timeout(PATIENCE, all).await;
    }
}

impl Files {
    /// A descriptor of a file is closed, perhaps the last one. On a shared mount, the close flushes the size itself.
    pub(crate) fn note_close(&self, file: &File) {
        let seems_empty = {
            let state = file.inode.state();
            state.stored.attr.size == 0 && state.size() > 0
        };
        if seems_empty && file.options.write && self.rpc.config.sharing == Sharing::Sole {
            locked(&self.closings.may_be_closed).insert(file.ino());
        }
    }

    /// Waits until the namespace knows which closed files are empty. The caller is about to remove or replace a link.
    pub(crate) async fn flush_closings(self: &Arc<Self>) {
        let may_be_closed = locked(&self.closings.may_be_closed).clone();
        let inodes: Vec<_> = may_be_closed.iter().filter_map(|ino| self.table.get(*ino)).collect();
        if !inodes.is_empty() {
            let files = self.clone();
            let flushes = self.rpc.runtime.spawn(async move {
                for inode in inodes {
                    if let Err(error) = files.write_back(&inode).await {
                        tracing::debug!(inode = %inode.ino, %error, "its size is flushed later");
                    }
                }
            });
            // Rule 2. The task goes on.
            let _ = timeout(PATIENCE, flushes).await;
        }
        may_be_closed.into_iter().for_each(|ino| self.closings.note_closed(ino));
        self.closings.until_told().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 1.
    #[tokio::test(start_paused = true)]
    async fn later_ones_are_not_waited_for() {
        let (closings, start) = (Closings::default(), Instant::now());
        closings.until_told().await;
        let first = closings.begin();
        let later = async {
            tokio::time::sleep(PATIENCE / 4).await;
            let _later = closings.begin();
            drop(first);
            tokio::time::sleep(PATIENCE).await;
        };
        tokio::select! {
            () = closings.until_told() => {}
            () = later => {}
        }
        assert_eq!(start.elapsed(), PATIENCE / 4);
    }

    /// Rule 2.
    #[tokio::test(start_paused = true)]
    async fn who_takes_long_is_not_waited_for() {
        let (closings, start) = (Closings::default(), Instant::now());
        let _stuck = closings.begin();
        closings.until_told().await;
        let waited = start.elapsed();
        assert!(waited >= PATIENCE && waited < 2 * PATIENCE, "{waited:?}");
        closings.until_told().await;
        assert_eq!(start.elapsed(), waited, "and not again");
    }
}

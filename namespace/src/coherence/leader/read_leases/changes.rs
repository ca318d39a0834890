//! The recent changes and recalls of each inode. They decide whether a read may be leased.

use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;
use wire::timing::USE_REPORTED_WITHIN;

/// Inodes map to buckets by their number. A change of one inode counts as a change of all in its bucket.
const BUCKETS: usize = 1 << 16;
/// After a recall, an inode is not leased for a pause between this and [`MAX_PAUSE`]. The pause grows with each recall
/// that closely follows another.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(25);
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The recent changes and recalls of the inodes that share a bucket.
#[derive(Debug, Clone, Copy, Default)]
struct ChangeBucket {
    /// The number of the last change.
    changed: u64,
    /// The count of changes that are being written.
    writing: u32,
    /// The time of the last recall.
    recalled: Option<Instant>,
    /// How long after that recall no lease is granted.
    pause: Duration,
}

impl ChangeBucket {
    fn was_recalled_within(&self, time: Duration, now: Instant) -> bool {
        self.recalled.is_some_and(|at| now < at + time)
    }

    fn record_recall(&mut self, now: Instant) {
        // One change recalls the leases of several sessions at the same instant.
        if self.recalled != Some(now) {
            self.pause = if self.was_recalled_within(self.pause + MAX_PAUSE, now) {
                (self.pause * 4).min(MAX_PAUSE)
            } else {
                MIN_PAUSE
            };
            self.recalled = Some(now);
        }
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.was_recalled_within(self.pause, now)
    }
}

/// The changes of all inodes.
#[derive(Debug)]
pub(super) struct RecentChanges {
    /// The number of the last change.
    number: u64,
    buckets: Vec<ChangeBucket>,
}

impl Default for RecentChanges {
    fn default() -> Self {
        Self { number: 0, buckets: vec![ChangeBucket::default(); BUCKETS] }
    }
}

fn index(ino: Ino) -> usize {
    ino.0 as usize % BUCKETS
}

impl RecentChanges {
    /// The number of the last change.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Records that a write of the inode begins.
    pub(super) fn begin(&mut self, ino: Ino) {
        self.buckets[index(ino)].writing += 1;
    }

    /// Records that the write has ended.
    pub(super) fn end(&mut self, ino: Ino) {
        self.number += 1;
        let bucket = &mut self.buckets[index(ino)];
        bucket.writing = bucket.writing.saturating_sub(1);
        bucket.changed = self.number;
    }

    pub(super) fn record_recall(&mut self, ino: Ino, now: Instant) {
        self.buckets[index(ino)].record_recall(now);
    }

    pub(super) fn was_just_recalled(&self, ino: Ino, now: Instant) -> bool {
        self.buckets[index(ino)].was_recalled_within(USE_REPORTED_WITHIN, now)
    }

    pub(super) fn may_have_changed(&self, ino: Ino, read: u64) -> bool {
        let bucket = &self.buckets[index(ino)];
        bucket.writing > 0 || bucket.changed > read
    }

    pub(super) fn is_paused(&self, ino: Ino, now: Instant) -> bool {
        self.buckets[index(ino)].is_paused(now)
    }
}

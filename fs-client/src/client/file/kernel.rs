//! What the kernel's cached pages of an open file are known to be as new as.
//!
//! The kernel drops its pages when the attributes that it fetches before a read have changed. It ignores a reply that
//! crosses another thread's write or request, and then reads the old pages. The mount therefore drops them itself
//! before it replies (`three_mounts_are_linearizable`).

use std::sync::Mutex;

use tokio::sync::{RwLock, RwLockReadGuard};
use wire::meta::{Attr, Timestamp};

use crate::locked;

/// The attributes that change with a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) ctime: Timestamp,
    pub(super) mtime: Timestamp,
    pub(super) size: u64,
}

impl Stamp {
    fn of(attr: &Attr) -> Stamp {
        Stamp { ctime: attr.ctime, mtime: attr.mtime, size: attr.size }
    }
}

#[derive(Debug, Default)]
struct Known {
    /// No cached page is older than this.
    pages: Option<Stamp>,
    /// The size in the last reply before a read, unless the kernel may have learned another since.
    size: Option<u64>,
    /// A program has read the file since the last periodic check.
    was_read: bool,
    /// The number of failed writes whose data may still be in the pages.
    failed_writes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct KernelPages {
    known: Mutex<Known>,
    /// Shared by the requests for which the kernel may have locked a page.
    requests: RwLock<()>,
}

impl KernelPages {
    /// The first handle is opened. The kernel drops all pages that are older than this.
    pub(super) fn opened(&self, pages: Option<Stamp>) {
        let mut known = locked(&self.known);
        (known.pages, known.size) = (pages, None);
    }

    /// Whether the mount has to drop the pages before it answers the request that precedes a read.
    ///
    /// A drop makes the kernel ignore that answer. A new size has to reach the kernel, so the kernel's own check handles
    /// that case, and the mount drops the pages before the next read.
    pub(crate) fn are_stale(&self, attr: &Attr) -> bool {
        let mut known = locked(&self.known);
        known.was_read = true;
        let is_same_size = known.size.replace(attr.size) == Some(attr.size);
        known.failed_writes > 0 || (is_same_size && known.pages != Some(Stamp::of(attr)))
    }

    /// Whether the periodic check has to drop the pages.
    ///
    /// It leaves them to the readers while the file is being read, because a drop could cross a reply with a new size.
    pub(crate) fn are_behind_and_unread(&self, attr: &Attr) -> bool {
        let mut known = locked(&self.known);
        !std::mem::take(&mut known.was_read) && known.pages != Some(Stamp::of(attr))
    }

    /// The kernel may take this for the file's size.
    pub(crate) fn size_shown(&self, size: u64) {
        locked(&self.known).size.take_if(|known| *known != size);
    }

    /// The kernel raises its size to the end of a change.
    pub(crate) fn changed_up_to(&self, end: u64) {
        locked(&self.known).size.take_if(|known| *known < end);
    }

    /// A write has failed after the kernel copied its data into the pages.
    pub(crate) fn write_failed(&self) {
        locked(&self.known).failed_writes += 1;
    }

    /// The kernel has dropped the pages of one failed write.
    pub(crate) fn dropped_failed_write(&self) {
        locked(&self.known).failed_writes -= 1;
    }

    /// The kernel has dropped its pages after the file had these attributes.
    pub(crate) fn dropped(&self, attr: &Attr) {
        locked(&self.known).pages = Some(Stamp::of(attr));
    }

    /// Counts a read or write that waits for the network.
    pub(crate) async fn request(&self) -> RwLockReadGuard<'_, ()> {
        self.requests.read().await
    }

    /// Waits for those that are under way. A thread that waits for a locked page in the kernel cannot be killed.
    pub(crate) async fn until_unlocked(&self) {
        drop(self.requests.write().await);
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;
    use crate::client::lease::blank_attr;

    #[test]
    fn pages_are_stale_until_dropped_unless_the_size_is_new() {
        let attr = |size, secs| Attr { size, ctime: Timestamp { secs, nanos: 0 }, ..blank_attr(Ino(2)) };
        let pages = KernelPages::default();
        pages.opened(Some(Stamp::of(&attr(5, 1))));
        let stale = [attr(5, 1), attr(5, 1), attr(5, 2), attr(5, 2), attr(6, 3), attr(6, 3)]
            .map(|attr| pages.are_stale(&attr));
        assert_eq!(stale, [false, false, true, true, false, true]);
        pages.dropped(&attr(6, 3));
        assert!(!pages.are_stale(&attr(6, 3)));
    }

    #[test]
    fn the_periodic_check_skips_a_file_that_is_being_read() {
        let (attr, pages) = (blank_attr(Ino(2)), KernelPages::default());
        pages.are_stale(&attr);
        assert_eq!([(); 2].map(|()| pages.are_behind_and_unread(&attr)), [false, true]);
    }

    #[test]
    fn a_failed_write_keeps_pages_stale_across_an_open() {
        let (attr, pages) = (blank_attr(Ino(2)), KernelPages::default());
        pages.write_failed();
        pages.opened(Some(Stamp::of(&attr)));
        assert!(pages.are_stale(&attr));
        pages.dropped_failed_write();
        assert!(!pages.are_stale(&attr));
    }
}

//! The reads into the pages of one file that are in progress, and whether the kernel's size may rise meanwhile.
//!
//! A reader collects its pages first and checks the size afterwards. It can sleep on a later page in between, and no
//! drop takes the padded page from it. Such a later page exists only when the size has fallen under a read.
//!
//! 1. The size stays while a read past the end, or one that has padded a page, is unanswered
//!    (`a_read_past_the_end_holds_the_size`).
//! 2. It also stays until the readers of an overtaken read have run (`an_overtaken_read_holds_the_size_after_its_reply`).
//! 3. A read that may wait for the size to fall holds nothing, because a held write would prevent that fall (the same).

use std::ops::Range;

use tokio::time::Instant;

use super::page_start;
use crate::timing::SIZE_CHECKED_WITHIN;

#[derive(Debug)]
struct Read {
    range: Range<u64>,
    /// The kernel sent it for a larger size.
    is_overtaken: bool,
    /// Rule 1.
    holds_size: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    open: Vec<Read>,
    /// Rule 2.
    held_until: Option<Instant>,
}

impl Reads {
    /// A read has arrived, and the kernel's size is at most `size`.
    pub(super) fn begin(&mut self, range: Range<u64>, size: u64) {
        let (is_overtaken, holds_size) =
            (size <= page_start(range.end.saturating_sub(1)), size <= range.start);
        self.open.push(Read { range, is_overtaken, holds_size });
    }

    /// The upper bound of the kernel's size has fallen.
    pub(super) fn size_fell(&mut self, size: u64) {
        for read in &mut self.open {
            read.is_overtaken |= size < read.range.end;
            read.holds_size |= size <= read.range.start;
        }
    }

    /// The reply to a read is about to end early.
    pub(super) fn pads(&mut self, range: &Range<u64>) {
        self.open.iter_mut().filter(|read| read.range == *range).for_each(|read| read.holds_size = true);
    }

    /// The kernel has the reply to a read.
    pub(super) fn end(&mut self, range: &Range<u64>, now: Instant) {
        let index = self.open.iter().position(|read| read.range == *range);
        if index.is_some_and(|index| self.open.remove(index).is_overtaken) {
            self.held_until = Some(now + SIZE_CHECKED_WITHIN);
        }
    }

    /// Whether a reply that may raise the kernel's size has to wait.
    pub(super) fn hold_size(&self, now: Instant) -> bool {
        self.open.iter().any(|read| read.holds_size) || self.held_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::super::page_bytes;
    use super::*;

    /// Rule 1.
    #[test]
    fn a_read_past_the_end_holds_the_size() {
        let (now, page) = (Instant::now(), page_bytes());
        for size_at_arrival in [9 * page, 10] {
            let mut reads = Reads::default();
            reads.begin(page..2 * page, size_at_arrival);
            assert_eq!(reads.hold_size(now), size_at_arrival == 10);
            reads.size_fell(10);
            let much_later = now + 100 * SIZE_CHECKED_WITHIN;
            assert!(reads.hold_size(much_later));
            reads.end(&(page..2 * page), much_later);
            assert!(reads.hold_size(much_later) && !reads.hold_size(much_later + SIZE_CHECKED_WITHIN));
        }
    }

    /// Rules 2 and 3.
    #[test]
    fn an_overtaken_read_holds_the_size_after_its_reply() {
        let (now, range, mut reads) = (Instant::now(), 0..page_bytes(), Reads::default());
        reads.begin(range.clone(), 20);
        reads.size_fell(10);
        assert!(!reads.hold_size(now));
        reads.end(&range, now);
        assert!(reads.hold_size(now) && !reads.hold_size(now + SIZE_CHECKED_WITHIN));
    }

    #[test]
    fn a_plain_read_of_the_last_page_holds_the_size_only_until_its_reply() {
        let (now, range, mut reads) = (Instant::now(), 0..page_bytes(), Reads::default());
        reads.begin(range.clone(), 10);
        assert!(!reads.hold_size(now));
        reads.pads(&range);
        assert!(reads.hold_size(now));
        reads.end(&range, now);
        assert!(!reads.hold_size(now));
    }
}

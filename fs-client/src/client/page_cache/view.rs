//! What the kernel may have of one open file. It does no I/O: the caller passes in the replies and the time.
//!
//! The kernel ignores the size in a reply that crosses another reply, a write or a notification. The view therefore
//! keeps bounds of the kernel's size, which only a measurement narrows.
//!
//! 1. A read starts only with the current size and pages (`a_read_waits_for_the_size_and_the_pages`).
//! 2. A page is padded only past the upper bound (`a_page_is_padded_only_past_the_largest_size`).
//! 3. The size rises only after the page at the old end is dropped (`the_last_page_goes_before_the_size_rises`).
//! 4. A page that is read during its write is dropped (`a_page_that_is_read_during_its_write_is_dropped`).
//! 5. Only a correction lowers the size after another client's truncation (`only_a_correction_lowers_the_size`).
//! 6. The upper bound covers a change until its call has released the inode's lock
//!    (`a_change_keeps_the_upper_bound_until_its_call_has_ended`).
//! 7. A `SETATTR` or `LINK` that does not truncate *pins* the size in its reply. The kernel takes no other one until that
//!    call has released the inode's lock (`a_pinned_size_stays_until_its_call_has_ended`).

use std::ops::Range;

use tokio::time::Instant;

use super::reads::Reads;
use super::{page_bytes, page_start};
use crate::client::file::{Content, ContentToken, Progress};
use crate::timing::READ_CONTINUES_WITHIN;

/// The smallest and the largest size that the kernel may have, now or when it has applied the replies so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bounds {
    low: u64,
    high: u64,
}

impl Bounds {
    pub(super) const UNKNOWN: Bounds = Bounds { low: 0, high: u64::MAX };

    pub(super) fn exactly(size: u64) -> Bounds {
        Bounds { low: size, high: size }
    }

    pub(super) fn with(self, size: u64) -> Bounds {
        Bounds { low: self.low.min(size), high: self.high.max(size) }
    }
}

/// An operation of this kernel that has succeeded. The kernel applies its effect on the size without a check, at any time
/// until the call releases the inode's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// A write through the pages. The offset of an append is where the kernel expects the data.
    Write { offset: u64, end: u64, appends: bool },
    /// A write past the pages, or a copy.
    Direct { end: u64 },
    /// `fallocate`. The end is 0 if it keeps the size.
    Allocate { end: u64 },
    /// `SETATTR` or `LINK`, with the size in its reply.
    Attributes { size: u64, truncates: bool },
}

impl Change {
    /// The size that the kernel has afterwards, unless it had a larger one and the change is a write.
    fn end(self) -> u64 {
        let (Change::Write { end, .. }
        | Change::Direct { end }
        | Change::Allocate { end }
        | Change::Attributes { size: end, .. }) = self;
        end
    }
}

/// A drop of the pages in a range, after which the kernel may take a size.
#[derive(Debug, Clone, Copy)]
pub(super) struct Purge {
    pub(super) from: u64,
    pub(super) to: u64,
    size: u64,
    fills: u64,
    changes: u64,
}

#[derive(Debug)]
pub(super) struct KernelView {
    /// No page is older than this content, with `others_write`, after so many `changes`.
    pages: Option<(ContentToken, bool, u64)>,
    /// [`Progress::foreign_writes`] when the pages were last current.
    pages_at: Option<u64>,
    /// Counts this kernel's changes. A page that is reread during a write can have the old data.
    changes: u64,
    /// The kernel has finished an open, so it has dropped the pages that it was not to keep.
    is_confirmed: bool,
    /// No page has data from this offset on.
    filled_to: u64,
    /// Counts the requests that fill pages.
    fills: u64,
    /// Spans the reads into pages since the last call began to write.
    reread: Option<Range<u64>>,
    sizes: Bounds,
    /// The last size that the kernel was allowed to take, or was measured to have.
    allowed: u64,
    /// The change that the kernel may have yet to apply. No notification voids it.
    unapplied: Option<Change>,
    /// A write has bypassed the pages, as an append does.
    has_direct_writes: bool,
    /// [`Progress::foreign_writes`] when the size was last right. While that count stays, the size lacks only changes
    /// that are in progress.
    size_at: Option<u64>,
    /// The file's size after the last write. An append can end past the place that the kernel gave it.
    written_to: u64,
    /// The largest end of a write since the kernel's size was last set or measured, or that size. It lies past the file's
    /// size if another client has truncated the file under a write.
    raised_to: u64,
    read_at: Option<Instant>,
    reads: Reads,
}

impl KernelView {
    pub(super) fn unknown() -> KernelView {
        KernelView {
            pages: None,
            pages_at: None,
            changes: 0,
            is_confirmed: true,
            filled_to: u64::MAX,
            fills: 0,
            reread: None,
            sizes: Bounds::UNKNOWN,
            allowed: 0,
            unapplied: None,
            has_direct_writes: false,
            size_at: None,
            written_to: 0,
            raised_to: 0,
            read_at: None,
            reads: Reads::default(),
        }
    }

    /// At the first open. Without `has_pages`, the kernel is about to drop them all.
    pub(super) fn opened(
        token: Option<ContentToken>,
        has_pages: bool,
        sizes: Bounds,
        now: Progress,
    ) -> KernelView {
        KernelView {
            pages: token.map(|token| (token, false, 0)),
            pages_at: Some(now.foreign_writes),
            is_confirmed: has_pages,
            filled_to: if has_pages { u64::MAX } else { 0 },
            sizes,
            allowed: sizes.low,
            size_at: (sizes == Bounds::exactly(now.size)).then_some(now.foreign_writes),
            ..KernelView::unknown()
        }
    }

    /// The change that may outlast all handles, because its call needs none.
    pub(super) fn unapplied_attributes(&self) -> Option<Change> {
        self.unapplied.filter(|change| matches!(change, Change::Attributes { .. }))
    }

    /// Takes over such a change from before the first open.
    pub(super) fn after(self, unapplied: Option<Change>) -> KernelView {
        KernelView { unapplied, ..self }
    }

    /// The kernel has used a handle.
    pub(super) fn confirm_open(&mut self) {
        self.is_confirmed = true;
    }

    /// The content for which an open may keep the pages.
    pub(super) fn token(&self) -> Option<ContentToken> {
        let (token, others_write, changes) = self.pages.filter(|_| self.is_confirmed && self.has_pages())?;
        (!others_write && changes == self.changes).then_some(token)
    }

    pub(super) fn sizes(&self) -> Bounds {
        self.sizes
    }

    pub(super) fn has_pages(&self) -> bool {
        self.filled_to > 0
    }

    /// Rule 1. Returns whether a read may start.
    pub(super) fn may_read(&mut self, content: &Content, now: Instant) -> bool {
        (self.is_confirmed, self.read_at) = (true, Some(now));
        let size = content.token.size;
        if !self.has_size(size, content.foreign_writes) {
            return false;
        }
        self.size_is_right(content);
        self.are_pages_current(content) && self.show(size)
    }

    /// Whether the kernel has this size, or lacks only its own changes in progress.
    pub(super) fn has_size(&self, size: u64, foreign_writes: Option<u64>) -> bool {
        self.sizes.high <= size && self.reaches(size, foreign_writes)
    }

    /// The same, or the kernel has a larger size.
    pub(super) fn reaches(&self, size: u64, foreign_writes: Option<u64>) -> bool {
        let was_right = foreign_writes.is_some() && self.size_at == foreign_writes;
        size <= self.sizes.low || (was_right && self.written_to <= self.sizes.low)
    }

    /// Rule 5. Whether a reply with this size may lower the kernel's. The thread that applies it then clears the rest of
    /// the last page at an unknown time, when the file may have grown again.
    pub(super) fn would_shrink(&self, size: u64, file: Progress) -> bool {
        let was_right = size == file.size && self.size_at == Some(file.foreign_writes);
        size < self.sizes.high && (!was_right || size < self.raised_to)
    }

    /// The kernel's size is at least as new as this content.
    pub(super) fn size_is_right(&mut self, content: &Content) {
        self.size_at = content.foreign_writes;
    }

    pub(super) fn are_pages_current(&mut self, content: &Content) -> bool {
        let is_current =
            !self.has_pages() || self.pages == Some((content.token, content.others_write, self.changes));
        if is_current {
            self.note_pages(content, self.changes);
        }
        is_current
    }

    /// Whether the pages may lack a write of another client.
    pub(super) fn lack_foreign_writes(&mut self, content: &Content) -> bool {
        !self.are_pages_current(content)
            && content.foreign_writes.is_none_or(|count| self.pages_at != Some(count))
    }

    /// Whether the pages or the size may lack a write of another client.
    pub(super) fn is_behind(&mut self, content: &Content) -> bool {
        self.lack_foreign_writes(content) || !self.has_size(content.token.size, content.foreign_writes)
    }

    fn note_pages(&mut self, content: &Content, changes: u64) {
        self.pages = Some((content.token, content.others_write, changes));
        self.pages_at = content.foreign_writes;
    }

    /// Rule 3. Records a size before its reply, and returns whether the kernel may take it.
    pub(super) fn show(&mut self, size: u64) -> bool {
        self.sizes = self.sizes.with(size);
        let is_allowed =
            !self.would_expose_padding(size) && self.pinned().is_none_or(|pinned| pinned == size);
        if is_allowed {
            self.allowed = size;
        }
        is_allowed
    }

    pub(super) fn would_expose_padding(&self, size: u64) -> bool {
        size > self.allowed && self.filled_to > page_start(self.allowed)
    }

    pub(super) fn allowed(&self) -> u64 {
        self.allowed
    }

    /// A call is about to write. The kernel has not copied its data yet.
    pub(super) fn begin_change(&mut self) {
        self.reread = None;
    }

    /// A read into the pages has arrived.
    pub(super) fn read_pages(&mut self, range: Range<u64>) {
        self.confirm_open();
        self.fill(range.end);
        self.reads.begin(range.clone(), self.sizes.high);
        let before = self.reread.take().unwrap_or(range.clone());
        self.reread = Some(before.start.min(range.start)..before.end.max(range.end));
    }

    /// The kernel has the reply to that read.
    pub(super) fn end_read(&mut self, range: &Range<u64>, now: Instant) {
        self.reads.end(range, now);
    }

    fn fill(&mut self, end: u64) {
        self.filled_to = self.filled_to.max(end);
        self.fills += 1;
    }

    /// Rule 2. Whether a reply to a read may end early, at `end`.
    pub(super) fn may_pad(&self, end: u64) -> bool {
        self.sizes.high <= end
    }

    /// Like [`KernelView::may_pad`], before such a reply to the read of `range`.
    pub(super) fn pad(&mut self, range: &Range<u64>, end: u64) -> bool {
        let may_pad = self.may_pad(end);
        if may_pad {
            self.reads.pads(range);
        }
        may_pad
    }

    /// Whether a reader may have a padded page, and has yet to check the size. The size must not rise then.
    pub(super) fn is_size_held(&self, now: Instant) -> bool {
        self.reads.hold_size(now)
    }

    /// Whether a change has to wait for that reader before it is recorded.
    pub(super) fn holds(&self, change: Change, now: Instant) -> bool {
        change.end() > self.sizes.low && self.is_size_held(now)
    }

    /// Begins a drop.
    pub(super) fn purge(&self, from: u64, size: u64) -> Purge {
        Purge { from, to: u64::MAX, size, fills: self.fills, changes: self.changes }
    }

    /// Ends a drop. It has removed all pages if `content` is given, and began after the file had that content.
    pub(super) fn purged(&mut self, purge: Purge, content: Option<&Content>) {
        if self.fills == purge.fills && purge.to == u64::MAX {
            self.filled_to = self.filled_to.min(purge.from);
        }
        self.allowed = purge.size.min(self.sizes.high);
        if let Some(content) = content {
            self.note_pages(content, purge.changes);
        }
    }

    /// The kernel has this size, and the replies so far are void. No page is padded below that size.
    pub(super) fn measured(&mut self, size: u64) {
        let high = self.unapplied.map_or(size, |change| change.end().max(size));
        if high < self.sizes.high {
            self.reads.size_fell(high);
        }
        self.sizes = Bounds { low: size, high }.with(self.pinned().unwrap_or(size));
        self.allowed = size;
        self.raised_to = high;
    }

    /// A write has failed after the kernel copied its data into the pages.
    pub(super) fn write_failed(&mut self) {
        self.changes += 1;
    }

    /// Rule 3. Records a change before its reply, and returns the drop that has to precede the reply.
    pub(super) fn changed(&mut self, change: Change, file: Progress, now: Instant) -> Option<Purge> {
        let was_right = self.size_at == Some(file.foreign_writes);
        let end = change.end();
        let is_hole = matches!(change, Change::Allocate { .. } | Change::Attributes { truncates: true, .. });
        // The padding is right for a hole that begins at the kernel's size.
        let mut from =
            (self.would_expose_padding(end) && !(is_hole && was_right)).then(|| page_start(self.allowed));
        let size = if let Change::Attributes { truncates, .. } = change {
            if truncates && end <= self.sizes.low {
                self.size_at = Some(file.foreign_writes);
            }
            self.changes += u64::from(truncates);
            self.written_to = self.written_to.min(end);
            self.raised_to = end;
            self.sizes = self.sizes.with(end);
            end
        } else {
            (self.changes, self.written_to) = (self.changes + 1, file.size);
            self.raised_to = self.raised_to.max(end);
            let low = if was_right { self.sizes.low.max(end) } else { self.sizes.low };
            self.sizes = Bounds { low, high: self.sizes.high.max(end) };
            self.allowed.max(end)
        };
        // Direct writes can run in parallel. Any other change has the inode's lock alone, so earlier calls have ended.
        let is_direct = matches!(change, Change::Direct { .. });
        self.has_direct_writes |= is_direct;
        if !(is_direct && self.may_exceed(end)) {
            self.unapplied = Some(change);
        }
        let mut to = u64::MAX;
        if let Change::Write { offset, appends, .. } = change {
            if end - offset >= page_bytes() {
                self.fill(page_start(end));
            }
            // The kernel has put an append at its own end of the file. A later read drops those pages by itself.
            let is_being_read = self.read_at.is_some_and(|at| now < at + READ_CONTINUES_WITHIN);
            if appends && file.size != end && is_being_read && self.filled_to > page_start(offset) {
                from = Some(page_start(offset.min(self.allowed)));
            }
            // Rule 4. A mapping would keep the old data.
            if self.reread.as_ref().is_some_and(|reread| reread.start < end && offset < reread.end) {
                to = if from.is_some() { to } else { end };
                from = Some(from.unwrap_or(u64::MAX).min(page_start(offset)));
            }
        }
        if from.is_none() {
            self.allowed = size;
        }
        from.map(|from| Purge { to, ..self.purge(from, size) })
    }

    /// Whether a change may still raise the kernel's size past this one.
    fn may_exceed(&self, size: u64) -> bool {
        self.unapplied.is_some_and(|change| change.end() > size)
    }

    /// Whether a correction to this size has to wait for the end of a call.
    pub(super) fn awaits_change(&self, size: u64) -> bool {
        self.may_exceed(size) || self.pinned().is_some()
    }

    fn pinned(&self) -> Option<u64> {
        let Some(Change::Attributes { size, truncates: false }) = self.unapplied else { return None };
        Some(size)
    }

    /// Pins the kernel's size and returns it, if it is known exactly (rule 7).
    pub(super) fn pin(&mut self) -> Option<u64> {
        let size = (self.sizes.low == self.sizes.high).then_some(self.sizes.low)?;
        self.unapplied = Some(Change::Attributes { size, truncates: false });
        Some(size)
    }

    /// The call that has pinned the size has had the time to end.
    pub(super) fn unpin(&mut self) {
        self.unapplied = self.unapplied.filter(|_| self.pinned().is_none());
    }

    /// Whether the correction for this content needs the inode's lock. After another client's truncation, an append that
    /// has not arrived yet may have its offset from the old size. It then counts as a change in progress.
    pub(super) fn needs_lock(&mut self, content: &Content) -> bool {
        let (size, high) = (content.token.size, self.sizes.high);
        let is_foreign = content.foreign_writes.is_none() || self.size_at != content.foreign_writes;
        if self.has_direct_writes && is_foreign && size < high {
            self.unapplied = Some(Change::Direct { end: high });
        }
        self.awaits_change(size)
    }

    /// Rule 6. No call that changes the file is in progress.
    pub(super) fn changes_have_ended(&mut self) {
        self.unapplied = None;
    }
}

#[cfg(test)]
mod tests {
    use wire::id::DataVersion;
    use wire::meta::Timestamp;

    use super::*;
    use crate::timing::SIZE_CHECKED_WITHIN;

    /// The content after so many grants to other clients.
    fn content(version: u64, size: u64) -> Content {
        let token = ContentToken { version: DataVersion(version), mtime: Timestamp::default(), size };
        Content { token, others_write: false, foreign_writes: Some(version) }
    }

    fn progress(foreign_writes: u64, size: u64) -> Progress {
        Progress { foreign_writes, size }
    }

    /// A file of 10 bytes in version 1, which has been read.
    fn read_file(now: Instant) -> KernelView {
        let mut view =
            KernelView::opened(Some(content(1, 10).token), false, Bounds::exactly(10), progress(1, 10));
        assert!(view.may_read(&content(1, 10), now));
        view.fill(page_bytes());
        view
    }

    /// Another client has truncated the file under two reads. A reader has the first page, and sleeps on the second.
    #[test]
    fn an_append_waits_for_the_reader_of_a_padded_page() {
        let (now, page) = (Instant::now(), page_bytes());
        let mut view = KernelView::opened(None, true, Bounds::exactly(2 * page), progress(1, 2 * page));
        let (first, second, append) = (0..page, page..2 * page, Change::Direct { end: page + 1 });
        view.read_pages(first.clone());
        view.read_pages(second.clone());
        assert!(!view.pad(&first, 10));
        view.measured(10);
        assert!(view.pad(&first, 10));
        view.end_read(&first, now);
        let later = now + 10 * SIZE_CHECKED_WITHIN;
        assert!(view.holds(append, later) && !view.holds(Change::Direct { end: 10 }, later));
        view.end_read(&second, later);
        assert!(view.holds(append, later) && !view.holds(append, later + SIZE_CHECKED_WITHIN));
    }

    /// Rule 6. Another client has truncated the file. The writer waits for the page of the read that is to be padded.
    #[test]
    fn a_change_keeps_the_upper_bound_until_its_call_has_ended() {
        let now = Instant::now();
        for change in [
            Change::Direct { end: 90 },
            Change::Write { offset: 80, end: 90, appends: false },
            Change::Allocate { end: 90 },
            Change::Attributes { size: 90, truncates: false },
        ] {
            let mut view = read_file(now);
            view.changed(change, progress(2, 8), now);
            // The kernel may have had the same size before the change.
            for size in [8, 90, 8] {
                view.measured(size);
                assert!(view.may_exceed(8) && !view.may_pad(8), "{change:?}");
            }
            view.changes_have_ended();
            assert!(!view.may_pad(8), "the kernel may have applied the change since the measurement");
            view.measured(8);
            assert!(view.may_pad(8));
        }
    }

    /// Another client appends while the kernel applies the reply to a `chmod`.
    #[test]
    fn a_pinned_size_stays_until_its_call_has_ended() {
        let mut view = KernelView::opened(None, false, Bounds::exactly(10), progress(1, 10));
        assert_eq!(view.pin(), Some(10));
        assert!(view.awaits_change(20) && !view.show(20) && view.show(10));
        view.changes_have_ended();
        assert!(!view.awaits_change(20) && view.show(20));
        assert_eq!(view.pin(), None, "the kernel has one of two sizes");
    }

    #[test]
    fn a_correction_needs_the_lock_only_after_another_client_has_truncated_under_an_appender() {
        let now = Instant::now();
        let mut view = read_file(now);
        assert!(!view.needs_lock(&content(2, 5)), "nobody appends");
        view.changed(Change::Direct { end: 20 }, progress(1, 20), now);
        view.changed(Change::Attributes { size: 5, truncates: true }, progress(1, 5), now);
        assert!(!view.needs_lock(&content(1, 5)) && !view.needs_lock(&content(2, 30)));
        view.changes_have_ended();
        assert!(view.needs_lock(&content(2, 5)));
    }

    /// Rule 6. A truncation waits for the pages of a read while it holds the lock.
    #[test]
    fn only_a_call_that_has_the_lock_alone_ends_earlier_changes() {
        let now = Instant::now();
        let mut view = read_file(now);
        view.changed(Change::Direct { end: 90 }, progress(1, 90), now);
        view.changed(Change::Direct { end: 8 }, progress(1, 90), now);
        assert!(view.may_exceed(89) && view.unapplied_attributes().is_none());
        view.changed(Change::Attributes { size: 5, truncates: true }, progress(1, 5), now);
        let reopened = read_file(now).after(view.unapplied_attributes());
        assert!([view, reopened].iter().all(|view| view.may_exceed(4) && !view.may_exceed(5)));
    }

    /// Rule 1.
    #[test]
    fn a_read_waits_for_the_size_and_the_pages() {
        let now = Instant::now();
        let mut view = read_file(now);
        assert!(view.may_read(&content(1, 10), now));
        for next in [content(2, 10), content(3, 20), content(4, 5)] {
            assert!(!view.may_read(&next, now));
            view.show(next.token.size);
            view.purged(view.purge(0, next.token.size), Some(&next));
            assert_eq!(view.may_read(&next, now), next.token.size == 10, "the kernel may ignore a size");
            view.measured(next.token.size);
            assert!(view.may_read(&next, now));
            view.fill(page_bytes());
        }
    }

    #[test]
    fn own_writes_keep_the_size_right_until_another_client_writes() {
        let now = Instant::now();
        let mut view = read_file(now);
        view.changed(Change::Direct { end: 20 }, progress(1, 20), now);
        assert!(view.has_size(20, Some(1)) && view.has_size(30, Some(1)));
        view.changed(Change::Direct { end: 15 }, progress(1, 25), now);
        assert!(
            !view.has_size(25, Some(1)),
            "the kernel chose the offset of this append before a correction"
        );
        view.changed(Change::Direct { end: 90 }, progress(2, 90), now);
        assert!(!view.has_size(90, Some(2)), "the writer may not have run yet");
    }

    /// Rule 2.
    #[test]
    fn a_page_is_padded_only_past_the_largest_size() {
        let now = Instant::now();
        let mut view = read_file(now);
        assert!(view.changed(Change::Attributes { size: 0, truncates: true }, progress(1, 0), now).is_none());
        assert!(view.may_pad(10) && !view.may_pad(0));
        view.measured(0);
        assert!(view.may_pad(0));
    }

    /// Rule 3.
    #[test]
    fn the_last_page_goes_before_the_size_rises() {
        let now = Instant::now();
        let append = |offset| Change::Write { offset, end: offset + 5, appends: true };
        let truncation = Change::Attributes { size: 15, truncates: true };
        for (change, file, drops) in [
            (append(10), progress(1, 15), true),
            (Change::Direct { end: 15 }, progress(1, 15), true),
            (Change::Direct { end: 10 }, progress(1, 10), false),
            (Change::Attributes { size: 15, truncates: false }, progress(1, 10), true),
            (truncation, progress(1, 15), false),
            (truncation, progress(2, 15), true),
            (append(0), progress(2, 15), true),
        ] {
            let purge = read_file(now).changed(change, file, now);
            assert_eq!(purge.map(|purge| purge.from), drops.then_some(0), "{change:?}, {file:?}");
        }
        let mut view = read_file(now);
        assert!(!view.show(15) && !view.show(15), "each reply waits");
        view.purged(view.purge(0, 15), None);
        assert!(view.show(15) && view.changed(append(15), progress(1, 20), now).is_none());
    }

    /// Another client has truncated the file and extended it again. A read of the last page prevents any drop.
    #[test]
    fn a_size_below_the_measured_one_needs_no_drop() {
        let mut view = read_file(Instant::now());
        assert!(view.show(5) && !view.show(8), "the kernel may have taken the first size");
        view.measured(10);
        assert!(view.show(8) && !view.show(9));
    }

    /// Rule 4.
    #[test]
    fn a_page_that_is_read_during_its_write_is_dropped() {
        let (now, page) = (Instant::now(), page_bytes());
        let mut view = read_file(now);
        for (read, drops) in [(0..page, true), (page..2 * page, false)] {
            view.begin_change();
            view.read_pages(read);
            let purge =
                view.changed(Change::Write { offset: 2, end: 5, appends: false }, progress(1, 10), now);
            assert_eq!(purge.map(|purge| purge.from..purge.to), drops.then_some(0..5));
        }
    }

    /// Rule 5.
    #[test]
    fn only_a_correction_lowers_the_size() {
        let now = Instant::now();
        let mut view = read_file(now);
        assert!(!view.would_shrink(10, progress(2, 10)) && view.would_shrink(5, progress(2, 5)));
        assert!(view.would_shrink(5, progress(1, 10)), "the reply is newer than the stored state");
        view.changed(Change::Attributes { size: 5, truncates: true }, progress(1, 5), now);
        assert!(!view.would_shrink(5, progress(1, 5)), "the kernel applies its own truncation under a lock");
        view.changed(Change::Direct { end: 9 }, progress(1, 7), now);
        assert!(view.would_shrink(7, progress(1, 7)), "the kernel has placed an append past the file's end");
    }

    #[test]
    fn an_open_keeps_only_pages_that_are_certainly_current() {
        let (now, token) = (Instant::now(), Some(content(1, 10).token));
        let mut view = KernelView::opened(token, false, Bounds::exactly(10), progress(1, 10));
        view.fill(page_bytes());
        assert_eq!(view.token(), None, "the first open may not have dropped the old pages yet");
        view.confirm_open();
        assert_eq!(view.token(), token);
        view.write_failed();
        assert!(view.token().is_none() && !view.may_read(&content(1, 10), now));
        assert!(!view.lack_foreign_writes(&content(1, 10)) && view.lack_foreign_writes(&content(2, 10)));
        assert!(!KernelView::unknown().may_read(&content(1, 10), now));
    }
}

//! Unflushed attributes: the size, mtime and space of writes that the namespace has not stored yet.

use wire::meta::{Attr, AttrChanges, DeferredSetAttr, SetTime, Timestamp, Written};

/// The writes to a file up to some moment. An operation that waits for them does not wait for later ones.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Barrier {
    /// The number of the last write.
    pub(super) write: u64,
    end: u64,
    mtime: Timestamp,
}

/// Attribute changes that go with the next flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Deferred {
    late: DeferredSetAttr,
    /// They come after this write.
    after: u64,
}

/// The content of one attribute flush.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Flushing {
    pub(super) write: u64,
    pub(crate) written: Option<Written>,
    pub(crate) deferred: Option<DeferredSetAttr>,
}

#[derive(Debug, Default)]
pub(super) struct Unflushed {
    /// All writes so far. `end` is that of the furthest unflushed one.
    pub(super) all: Barrier,
    /// The number of the last write that is flushed or discarded.
    flushed: u64,
    /// The end of the furthest unflushed write that the bricks have. A write that failed does not extend the file.
    acknowledged_end: u64,
    allocated_delta_bytes: i64,
    deferred: Option<Deferred>,
}

/// Two attribute changes, one after the other, as one.
pub(crate) fn joined(older: &AttrChanges, newer: &AttrChanges) -> AttrChanges {
    AttrChanges {
        mode: newer.mode.or(older.mode),
        uid: newer.uid.or(older.uid),
        gid: newer.gid.or(older.gid),
        size: newer.size.or(older.size),
        atime: newer.atime.or(older.atime),
        // A truncation sets the mtime.
        mtime: newer.mtime.or(older.mtime.filter(|_| newer.size.is_none())),
    }
}

impl Unflushed {
    /// Whether anything up to a barrier is unflushed.
    pub(super) fn has(&self, barrier: &Barrier) -> bool {
        self.flushed < barrier.write || self.has_deferred()
    }

    pub(super) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    pub(super) fn deferred_changes(&self) -> AttrChanges {
        self.deferred.map(|deferred| deferred.late.changes).unwrap_or_default()
    }

    pub(super) fn end(&self) -> u64 {
        self.all.end
    }

    /// Counts a write, and returns its number. Each write gets a later mtime, by which other kernels notice it.
    pub(super) fn wrote(&mut self, end: u64, now: Timestamp) -> u64 {
        let Barrier { write, end: before, mtime } = self.all;
        self.all = Barrier { write: write + 1, end: before.max(end), mtime: now.max(mtime.next()) };
        self.deferred.iter_mut().for_each(|deferred| deferred.late.changes.mtime = None);
        self.all.write
    }

    /// The bricks have data up to `end`.
    pub(super) fn acknowledged(&mut self, end: u64, allocated_delta_bytes: i64) {
        self.acknowledged_end = self.acknowledged_end.max(end);
        self.allocated_delta_bytes += allocated_delta_bytes;
    }

    pub(super) fn is_any_acknowledged(&self) -> bool {
        self.acknowledged_end > 0
    }

    pub(super) fn defer(&mut self, changes: &AttrChanges, at: Timestamp) {
        let fixed = |time| if time == SetTime::Now { SetTime::To(at) } else { time };
        let newer =
            AttrChanges { atime: changes.atime.map(fixed), mtime: changes.mtime.map(fixed), ..*changes };
        let changes = self.deferred.map_or(newer, |older| joined(&older.late.changes, &newer));
        self.deferred = Some(Deferred { late: DeferredSetAttr { changes, at }, after: self.all.write });
    }

    pub(super) fn drop_deferred(&mut self) {
        self.deferred = None;
    }

    /// The effect of all unflushed writes.
    pub(super) fn written(&self) -> Option<Written> {
        let Barrier { write, end, mtime } = self.all;
        (self.flushed < write).then_some(Written {
            end,
            mtime,
            allocated_delta_bytes: self.allocated_delta_bytes,
        })
    }

    /// The mtime that was set after the unflushed writes.
    pub(super) fn later_mtime(&self) -> Option<Timestamp> {
        match self.deferred?.late.changes.mtime? {
            SetTime::To(time) => Some(time),
            SetTime::Now => None,
        }
    }

    /// Adds everything that is unflushed to stored attributes.
    pub(super) fn apply_to(&self, attr: &mut Attr) {
        if let Some(written) = self.written() {
            written.apply_to(attr);
        }
        let Some(Deferred { late: DeferredSetAttr { changes, at }, .. }) = self.deferred else { return };
        let set = |time, old| if let Some(SetTime::To(time)) = time { time } else { old };
        attr.mode = changes.mode.unwrap_or(attr.mode);
        attr.uid = changes.uid.unwrap_or(attr.uid);
        attr.gid = changes.gid.unwrap_or(attr.gid);
        attr.atime = set(changes.atime, attr.atime);
        attr.mtime = set(changes.mtime, attr.mtime);
        attr.ctime = attr.ctime.max(at);
    }

    /// What to flush for the writes up to a barrier.
    pub(super) fn flushing(&self, barrier: &Barrier) -> Flushing {
        let end = barrier.end.min(self.acknowledged_end);
        let written = self.written().filter(|_| self.flushed < barrier.write);
        let deferred = self.deferred.map(|Deferred { mut late, after }| {
            // The flush of later writes would replace the mtime, so it goes with that flush.
            late.changes.mtime = late.changes.mtime.filter(|_| after <= barrier.write);
            late
        });
        let written = written.map(|all| Written { end, mtime: barrier.mtime, ..all });
        Flushing { write: barrier.write, written, deferred }
    }

    /// The namespace has stored a flush.
    pub(super) fn flushed(&mut self, flushing: &Flushing) {
        self.deferred.take_if(|deferred| Some(deferred.late) == flushing.deferred);
        if flushing.write <= self.flushed {
            return;
        }
        self.flushed = flushing.write;
        self.allocated_delta_bytes -= flushing.written.map_or(0, |written| written.allocated_delta_bytes);
        if self.flushed == self.all.write {
            (self.all.end, self.acknowledged_end) = (0, 0);
        }
    }

    /// The file was truncated to `size`. Later writes reach `later_end`.
    pub(super) fn truncated(&mut self, size: u64, later_end: u64) {
        self.all.end = self.all.end.min(size).max(later_end);
        self.acknowledged_end = self.acknowledged_end.min(size);
    }

    pub(super) fn discard(&mut self) {
        *self = Self { all: Barrier { end: 0, ..self.all }, flushed: self.all.write, ..Self::default() };
    }
}

//! The client's side of one file's write lease. It does no I/O: the caller passes in replies, recalls and the time.
//!
//! ```text
//!            granted                  the session ends, or a flush has an unknown outcome
//!   none ───────────────> held ──────────────────────────────────────────────────────────> lost
//!     ^ <──────────────── │  ^ <──────────── resumed: no other client had the lease ──────── │
//!     │     released                                                                         │
//!     └──────────────────────────────── superseded: the writes are discarded ────────────────┘
//! ```
//!
//! `writeback::simulation` checks this machine together with the write buffer.

use std::time::Duration;

use tokio::time::Instant;
use wire::id::{DataVersion, SessionId};
use wire::meta::{RecalledFor, WriteMode};

use crate::timing::{APPEND_ENDS_WITHIN, NEXT_PART_WITHIN};

/// A holder keeps a new lease for so long, so that two writers do not spend all their time on hand-overs.
const MIN_HOLD: Duration = Duration::from_millis(10);
/// For so long after another writer's recall, the file counts as contended.
const CONTENDED_FOR: Duration = Duration::from_secs(1);
/// Smaller writes to a contended file take turns, because one turn batches many and a shared write commits each.
const MIN_SHARED_WRITE_BYTES: u64 = 64 << 10;

/// One grant of the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) session: SessionId,
    pub(crate) version: DataVersion,
    pub(crate) mode: WriteMode,
}

/// What an operation needs the lease for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// A write of so many bytes at a fixed offset.
    Write(u64),
    /// An append, a truncation, or anything else that depends on the file's present content.
    Exclusive,
}

/// What an operation has to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// It can go ahead under this grant.
    Proceed(Grant),
    /// It has to ask the namespace, and resume a grant if one is given.
    Acquire(WriteMode, Option<DataVersion>),
    /// It has to release the lease first. Two holders that kept a shared one would wait for each other, and a recall
    /// would wait for one append after another.
    Release,
}

/// What to do about a recall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecallStep {
    /// Keep the lease until then, and decide again.
    KeepUntil(Instant),
    /// Write everything back and release the lease.
    Release,
    /// The client does not use that grant, and can release it at once.
    Unused,
    /// The client is resuming the lease. The leader will recall the new grant.
    Ignore,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    None,
    Held {
        grant: Grant,
        since: Instant,
    },
    Lost(DataVersion),
}

/// See the module's documentation.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteLease {
    phase: Phase,
    used: Option<Instant>,
    /// The rest of an append may arrive until then.
    next_part_until: Option<Instant>,
    /// The client has asked the kernel for the end of that append.
    is_end_requested: bool,
    /// That end has come, so the grant serves no further operation.
    is_spent: bool,
    contended_until: Option<Instant>,
    /// The other holders of the shared lease have released it.
    is_alone: bool,
}

impl WriteLease {
    /// The grant, while the lease is held.
    pub(crate) fn grant(&self) -> Option<Grant> {
        if let Phase::Held { grant, .. } = self.phase { Some(grant) } else { None }
    }

    /// Whether the lease is held in this mode.
    pub(crate) fn is(&self, mode: WriteMode) -> bool {
        self.grant().is_some_and(|grant| grant.mode == mode)
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.phase, Phase::Lost(_))
    }

    pub(crate) fn is_none(&self) -> bool {
        self.phase == Phase::None
    }

    /// Whether the lease has not been used for so long.
    pub(crate) fn is_idle_for(&self, time: Duration, now: Instant) -> bool {
        self.used.is_none_or(|used| used + time <= now)
    }

    /// Whether the rest of an append may still arrive.
    pub(crate) fn awaits_next_part(&self, now: Instant) -> bool {
        self.next_part_until.is_some_and(|until| now < until)
    }

    /// Whether to ask the kernel for the end of an append now. It is true once for a grant, after the minimum hold.
    pub(crate) fn request_end_of_append(&mut self, now: Instant) -> bool {
        matches!(self.phase, Phase::Held { since, .. } if since + MIN_HOLD <= now)
            && self.awaits_next_part(now)
            && !std::mem::replace(&mut self.is_end_requested, true)
    }

    /// No handle is left that could continue an append. Returns whether a part was expected.
    pub(crate) fn expect_no_part(&mut self) -> bool {
        self.next_part_until.take().is_some()
    }

    /// The kernel is between two calls of `write`.
    pub(crate) fn end_append(&mut self) {
        (self.next_part_until, self.is_spent) = (None, self.is_end_requested);
    }

    /// What an operation has to do before it may write.
    pub(crate) fn next(&self, need: Need, now: Instant) -> Next {
        let is_contended = self.contended_until.is_some_and(|until| now < until);
        match (self.phase, need) {
            (Phase::Held { .. }, _) if self.is_spent => Next::Release,
            (Phase::Held { grant, .. }, _) if grant.mode == WriteMode::Exclusive => Next::Proceed(grant),
            (Phase::Held { grant, .. }, Need::Write(_)) if !self.is_alone => Next::Proceed(grant),
            (Phase::Held { .. }, _) => Next::Release,
            (Phase::Lost(version), _) => Next::Acquire(WriteMode::Exclusive, Some(version)),
            (Phase::None, Need::Write(bytes)) if is_contended && bytes >= MIN_SHARED_WRITE_BYTES => {
                Next::Acquire(WriteMode::Shared, None)
            }
            (Phase::None, _) => Next::Acquire(WriteMode::Exclusive, None),
        }
    }

    /// The namespace has granted the lease.
    pub(crate) fn granted(&mut self, grant: Grant, now: Instant) {
        *self = Self { phase: Phase::Held { grant, since: now }, used: Some(now), ..Self::default() };
    }

    /// Something was written. `goes_on` says that it was an append whose next part may follow.
    pub(crate) fn used(&mut self, goes_on: bool, now: Instant) {
        self.used = Some(now);
        self.next_part_until = goes_on.then(|| now + NEXT_PART_WITHIN);
    }

    /// The reply to a flush has said whether other clients hold the lease too.
    pub(crate) fn flushed(&mut self, others_write: bool) {
        self.is_alone = !others_write;
    }

    /// Decides on a recall that arrived at `asked`.
    pub(crate) fn recall(
        &mut self,
        version: DataVersion,
        by: RecalledFor,
        asked: Instant,
        now: Instant,
    ) -> RecallStep {
        match self.phase {
            Phase::Held { grant, since } if grant.version == version => {
                let append_ends = self.next_part_until.unwrap_or(since).min(asked + APPEND_ENDS_WITHIN);
                let until = if now < since + MIN_HOLD { since + MIN_HOLD } else { append_ends };
                if by == RecalledFor::Writer {
                    self.contended_until = Some(now + CONTENDED_FOR);
                }
                if now < until { RecallStep::KeepUntil(until) } else { RecallStep::Release }
            }
            Phase::Held { .. } | Phase::Lost(_) => RecallStep::Ignore,
            Phase::None => RecallStep::Unused,
        }
    }

    /// The grant cannot be relied on any more. Returns whether it can be resumed: shared grants cannot.
    pub(crate) fn lose(&mut self) -> bool {
        if let Some(grant) = self.grant() {
            self.phase =
                if grant.mode == WriteMode::Exclusive { Phase::Lost(grant.version) } else { Phase::None };
        }
        self.is_lost()
    }

    /// The client stops using the lease.
    pub(crate) fn end(&mut self) {
        self.phase = Phase::None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: DataVersion = DataVersion(4);
    const LARGE: Need = Need::Write(1 << 20);

    fn held(mode: WriteMode, now: Instant) -> WriteLease {
        let mut lease = WriteLease::default();
        lease.granted(Grant { session: SessionId(1), version: VERSION, mode }, now);
        lease
    }

    #[test]
    fn a_recall_waits_for_the_minimum_hold_and_for_the_rest_of_an_append() {
        let start = Instant::now();
        let mut lease = held(WriteMode::Exclusive, start);
        let recall = |lease: &mut WriteLease, now| lease.recall(VERSION, RecalledFor::Reader, start, now);
        assert_eq!(recall(&mut lease, start), RecallStep::KeepUntil(start + MIN_HOLD));
        assert_eq!(recall(&mut lease, start + MIN_HOLD), RecallStep::Release);
        lease.used(true, start);
        assert_eq!(recall(&mut lease, start + MIN_HOLD), RecallStep::KeepUntil(start + NEXT_PART_WITHIN));
        lease.used(true, start + APPEND_ENDS_WITHIN);
        assert_eq!(recall(&mut lease, start + APPEND_ENDS_WITHIN), RecallStep::Release);
    }

    #[test]
    fn no_write_follows_the_end_of_an_append_under_a_recalled_grant() {
        let start = Instant::now();
        let (mut lease, now) = (held(WriteMode::Exclusive, start), start + MIN_HOLD);
        assert!(!lease.request_end_of_append(now), "no append is under way");
        lease.end_append();
        assert!(matches!(lease.next(Need::Exclusive, now), Next::Proceed(_)), "nobody waits for the lease");
        lease.used(true, start);
        assert_eq!([start, now, now].map(|now| lease.request_end_of_append(now)), [false, true, false]);
        assert!(matches!(lease.next(Need::Exclusive, now), Next::Proceed(_)), "the next part");
        lease.end_append();
        assert_eq!(lease.next(Need::Exclusive, now), Next::Release);
        assert_eq!(lease.recall(VERSION, RecalledFor::Writer, start, now), RecallStep::Release);
    }

    #[test]
    fn only_large_writes_to_a_contended_file_share_the_lease() {
        let now = Instant::now();
        for (by, need, later, mode) in [
            (RecalledFor::Writer, LARGE, Duration::ZERO, WriteMode::Shared),
            (RecalledFor::Reader, LARGE, Duration::ZERO, WriteMode::Exclusive),
            (RecalledFor::Writer, Need::Write(4096), Duration::ZERO, WriteMode::Exclusive),
            (RecalledFor::Writer, Need::Exclusive, Duration::ZERO, WriteMode::Exclusive),
            (RecalledFor::Writer, LARGE, CONTENDED_FOR, WriteMode::Exclusive),
        ] {
            let mut lease = held(WriteMode::Exclusive, now);
            lease.recall(VERSION, by, now, now);
            lease.end();
            assert_eq!(lease.next(need, now + later), Next::Acquire(mode, None));
        }
    }

    #[test]
    fn a_shared_lease_is_released_for_an_append_and_by_its_last_holder() {
        let now = Instant::now();
        let mut lease = held(WriteMode::Shared, now);
        assert!(matches!(lease.next(Need::Write(1), now), Next::Proceed(_)));
        assert_eq!(lease.next(Need::Exclusive, now), Next::Release);
        lease.flushed(false);
        assert_eq!(lease.next(LARGE, now), Next::Release);
    }

    #[test]
    fn only_an_exclusive_grant_is_resumed() {
        let now = Instant::now();
        let mut lease = held(WriteMode::Exclusive, now);
        assert!(lease.lose() && !held(WriteMode::Shared, now).lose());
        assert_eq!(lease.next(LARGE, now), Next::Acquire(WriteMode::Exclusive, Some(VERSION)));
        assert_eq!(lease.recall(VERSION, RecalledFor::Writer, now, now), RecallStep::Ignore);
    }
}

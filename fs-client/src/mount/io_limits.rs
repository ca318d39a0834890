//! Decides how long a request waits for the [limits](wire::io_limit) of its job and its user.
//!
//! Each request uses up some time of each rate, and waits until the earlier requests and itself are paid for.
//!
//! 1. A request that locks a directory may run further ahead than others. A program therefore waits in its `open`,
//!    `close` and `stat`, and leaves the directory to other users (`directory_requests_wait_last`).
//! 2. No request waits longer than [`LONGEST_WAIT`] (`waits_are_bounded`).
//! 3. A new limit forgives what the old one has counted (`only_a_changed_limit_starts_afresh`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::io_limit::{IoLimit, IoTarget};
use wire::map::ClusterMap;

use super::kernel::Operation;

/// How far a request may run ahead of a limit.
const BURST: Duration = Duration::from_millis(100);
/// How far a request that locks a directory may run ahead.
const BURST_IN_DIRECTORY: Duration = Duration::from_secs(1);
/// The kernel reports a process that waits twice as long as hung.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// What a request counts for, besides one operation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Charge {
    bytes: u64,
    burst: Duration,
}

impl Charge {
    /// `None` for a request that never waits. Others may depend on such a request, or no process waits for it.
    pub(super) fn of(operation: &Operation<'_>) -> Option<Charge> {
        use Operation as O;
        let (bytes, burst) = match operation {
            O::Read { size, .. } => (u64::from(*size), BURST),
            O::Write { data, how, .. } if !how.of_pages => (data.len() as u64, BURST),
            O::Open { .. } | O::OpenDir | O::Flush { .. } | O::Fsync { .. } | O::ReadLink => (0, BURST),
            O::GetAttr { .. } | O::StatX | O::SetAttr(_) | O::FAllocate { .. } | O::CopyRange { .. } => {
                (0, BURST)
            }
            O::Lookup { .. }
            | O::ReadDir { .. }
            | O::ReadDirPlus { .. }
            | O::Create { .. }
            | O::TmpFile { .. }
            | O::MkNod { .. }
            | O::MkDir { .. }
            | O::Symlink { .. }
            | O::Link { .. }
            | O::Rename { .. }
            | O::Unlink { .. }
            | O::RmDir { .. } => (0, BURST_IN_DIRECTORY),
            _ => return None,
        };
        Some(Charge { bytes, burst })
    }
}

/// A limit, and until when the requests so far have used up each of its rates.
#[derive(Debug)]
struct Account {
    limit: IoLimit,
    bytes_until: Instant,
    operations_until: Instant,
}

impl Account {
    /// Counts a request, and returns when it is paid for.
    fn charge(&mut self, bytes: u64, now: Instant) -> Instant {
        let spend = |until: &mut Instant, amount: u64, rate: Option<u64>| {
            // An amount is at most the size of a request, so the product fits.
            let Some(rate) = rate.filter(|_| amount > 0) else { return now };
            let time = Duration::from_nanos(amount * 1_000_000_000 / rate.max(1));
            *until = (now.max(*until) + time).min(now + LONGEST_WAIT);
            *until
        };
        let for_bytes = spend(&mut self.bytes_until, bytes, self.limit.bytes_per_second);
        for_bytes.max(spend(&mut self.operations_until, 1, self.limit.operations_per_second))
    }
}

/// The limits of one mount.
#[derive(Debug, Default)]
pub(super) struct IoLimits {
    has_any: AtomicBool,
    /// Rises when a limit is changed or removed.
    generation: AtomicU64,
    accounts: Mutex<BTreeMap<IoTarget, Account>>,
}

impl IoLimits {
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// A wait is void when this number has changed.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// Applies the limits of each new map.
    pub(super) async fn follow(&self, mut maps: watch::Receiver<Arc<ClusterMap>>) {
        loop {
            let map = maps.borrow_and_update().clone();
            self.set(&map.io_limits);
            if maps.changed().await.is_err() {
                return;
            }
        }
    }

    /// Replaces all limits.
    pub(super) fn set(&self, limits: &[IoLimit]) {
        let mut accounts = self.accounts.lock();
        let before = accounts.len();
        accounts.retain(|_, account| limits.contains(&account.limit));
        if accounts.len() < before {
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
        let now = Instant::now();
        for &limit in limits {
            accounts.entry(limit.target).or_insert(Account {
                limit,
                bytes_until: now,
                operations_until: now,
            });
        }
        self.has_any.store(!limits.is_empty(), Ordering::Relaxed);
    }

    /// Counts a request of a user, who may run it in a job. Returns until when it waits, if it does.
    pub(super) fn charge(&self, uid: u32, job: Option<u64>, charge: Charge) -> Option<Instant> {
        let now = Instant::now();
        let mut accounts = self.accounts.lock();
        let targets = job.map(IoTarget::Job).into_iter().chain([IoTarget::User(uid)]);
        let paid =
            targets.filter_map(|target| Some(accounts.get_mut(&target)?.charge(charge.bytes, now))).max()?;
        (paid > now + charge.burst).then(|| paid - charge.burst)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const USER: IoLimit =
        IoLimit { target: IoTarget::User(7), bytes_per_second: Some(1 << 20), operations_per_second: None };
    const JOB: IoLimit =
        IoLimit { target: IoTarget::Job(3), bytes_per_second: None, operations_per_second: Some(2) };
    const READ: Operation<'static> =
        Operation::Read { handle: 1, offset: 0, size: 1 << 20, flags: 0, past_pages: false };

    fn limited() -> IoLimits {
        let limits = IoLimits::default();
        limits.set(&[JOB, USER]);
        limits
    }

    fn wait_ms(limits: &IoLimits, uid: u32, job: Option<u64>, operation: &Operation<'_>) -> u128 {
        let until = limits.charge(uid, job, Charge::of(operation).unwrap());
        until.map_or(0, |until| (until - Instant::now()).as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn request_waits_for_the_stricter_of_its_limits() {
        let limits = limited();
        assert_eq!([(); 2].map(|()| wait_ms(&limits, 7, Some(3), &READ)), [900, 1900]);
        assert_eq!(wait_ms(&limits, 8, Some(3), &READ), 1400);
        assert_eq!(wait_ms(&limits, 8, Some(4), &READ), 0);
        assert_eq!(wait_ms(&limits, 7, None, &Operation::StatX), 0, "only bytes are limited");
        assert!(Charge::of(&Operation::Release { handle: 1 }).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn directory_requests_wait_last() {
        let limits = limited();
        let lookup = Operation::Lookup { name: b"a" };
        let waits = [&lookup, &lookup, &Operation::StatX, &lookup].map(|it| wait_ms(&limits, 8, Some(3), it));
        assert_eq!(waits, [0, 0, 1400, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_are_bounded() {
        let limits = limited();
        assert_eq!((0..100).map(|_| wait_ms(&limits, 7, None, &READ)).max(), Some(59_900));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_changed_limit_starts_afresh() {
        let limits = limited();
        wait_ms(&limits, 7, Some(3), &READ);
        limits.set(&[JOB, USER]);
        assert_eq!(limits.generation(), 0);
        limits.set(&[IoLimit { operations_per_second: Some(1), ..JOB }, USER]);
        assert_eq!(limits.generation(), 1);
        assert_eq!(wait_ms(&limits, 8, Some(3), &READ), 900);
        assert_eq!(wait_ms(&limits, 7, None, &READ), 1900);
    }
}

//! The limit on dirty and in-flight bytes. A part of it is reserved for files with little data, so that streams never
//! make their writers wait (`a_small_write_passes_a_full_window`).

use wire::fair::{Permit, Semaphore};

use super::elastic::{BYTES_PER_SECOND, Elastic};
use super::stalled::{Stalled, StalledPart};

/// The smallest window, in bytes.
const MIN_BYTES: usize = 2 << 20;
/// The reserve is this fraction of the window.
const RESERVE_DIVISOR: usize = 16;

/// Window space for one write. It is returned unless it is spent.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    permit: Permit<'a>,
    is_reserved: bool,
}

impl Room<'_> {
    pub(super) fn is_reserved(&self) -> bool {
        self.is_reserved
    }

    /// Splits off `len` bytes, if the reservation has that many.
    pub(crate) fn split(&mut self, len: usize) -> Option<Self> {
        Some(Self { permit: self.permit.split(len)?, is_reserved: self.is_reserved })
    }
}

/// One file's share of the window.
#[derive(Debug, Default)]
pub(super) struct Share {
    pub(super) bytes: u64,
    /// The part of it that comes from the reserve.
    reserved: u64,
    /// What the file holds outside the window.
    pub(super) stalled: StalledPart,
}

impl Share {
    pub(super) fn add(&mut self, Room { permit, is_reserved }: Room<'_>) {
        self.bytes += permit.num_permits() as u64;
        self.reserved += if is_reserved { permit.num_permits() as u64 } else { 0 };
        permit.forget();
    }
}

/// The window of a client.
#[derive(Debug)]
pub(super) struct Window {
    /// All but the reserve.
    pub(super) common: Elastic,
    /// What files hold outside the window.
    pub(super) stalled: Stalled,
    reserve: Semaphore,
    bytes: usize,
}

impl Window {
    pub(super) fn new(bytes: usize, max_growth: u16) -> Self {
        let bytes = bytes.max(MIN_BYTES);
        let reserve = bytes / RESERVE_DIVISOR;
        let common = Elastic::new(bytes - reserve, BYTES_PER_SECOND, max_growth);
        Self { common, stalled: Stalled::default(), reserve: Semaphore::new(reserve), bytes }
    }

    /// The free bytes outside the reserve.
    pub(super) fn available(&self) -> usize {
        self.common.permits.available_permits()
    }

    /// Whether buffered data should be sent early to free space.
    pub(super) fn is_low(&self) -> bool {
        self.available() < self.bytes / 4
    }

    pub(super) fn try_take_reserved(&self, len: usize) -> Option<Room<'_>> {
        Some(Room { permit: self.reserve.try_acquire(len)?, is_reserved: true })
    }

    pub(super) fn try_take(&self, len: usize) -> Option<Room<'_>> {
        Some(Room { permit: self.common.permits.try_acquire(len)?, is_reserved: false })
    }

    /// Waits for space. Users take turns.
    pub(super) async fn take(&self, len: usize) -> Room<'_> {
        Room { permit: self.common.permits.acquire(len).await, is_reserved: false }
    }

    /// Takes back what a file has beyond the `needed` bytes. The reserve gets its part first.
    pub(super) fn settle(&self, share: &mut Share, needed: u64) {
        let freed = std::mem::replace(&mut share.bytes, needed).saturating_sub(needed);
        let reserved = freed.min(share.reserved);
        share.reserved -= reserved;
        self.reserve.add_permits(reserved as usize);
        self.common.release((freed - reserved) as usize);
    }
}

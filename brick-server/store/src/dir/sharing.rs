//! The bricks on one filesystem share its free space. A process counts its own, and the namespace counts the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// A random text that is the same for all processes and containers of one running kernel.
const KERNEL_BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// One open brick on a filesystem.
#[derive(Debug)]
pub(super) struct Sharing {
    /// The number of this process's open bricks on the filesystem.
    pub(super) count: Arc<AtomicU64>,
    /// See [`super::LockedDir::filesystem`].
    pub(super) filesystem: u64,
}

impl Sharing {
    pub(super) fn join(device: u64) -> Sharing {
        static BRICKS: Mutex<Option<HashMap<u64, Arc<AtomicU64>>>> = Mutex::new(None);
        let count = BRICKS.lock().get_or_insert_default().entry(device).or_default().clone();
        count.fetch_add(1, Ordering::Relaxed);
        Sharing { count, filesystem: filesystem_id(device) }
    }
}

impl Drop for Sharing {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The filesystem's UUID would not do, because machines that were installed from one image have the same.
fn filesystem_id(device: u64) -> u64 {
    match std::fs::read(KERNEL_BOOT_ID) {
        Ok(boot) => twox_hash::XxHash3_64::oneshot_with_seed(device, &boot),
        Err(error) => {
            tracing::warn!(%error, "cannot read {KERNEL_BOOT_ID}; a disk that processes share counts repeatedly");
            0
        }
    }
}

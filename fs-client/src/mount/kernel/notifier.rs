//! Notifications to the kernel.

use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;

use super::abi::{self, OUT_HEAD, Output};
use super::device::Device;

/// Sends notifications for one mount. The kernel ignores those about objects that it has dropped.
#[derive(Debug, Clone)]
pub(in crate::mount) struct Notifier(pub(super) Arc<Device>);

impl Notifier {
    /// Wakes the pollers of an open file, by the kernel's poll handle.
    pub(in crate::mount) fn wake(&self, polled: u64) {
        self.tell(abi::NOTIFY_POLL, Output::default().u64(polled));
    }

    /// Invalidates the attributes and ACLs of an inode before it returns.
    pub(in crate::mount) fn forget_attributes(&self, node: u64) {
        // A negative offset leaves the pages alone, because dropping them could block.
        self.tell(abi::NOTIFY_INVAL_INODE, Output::default().u64(node).u64(u64::MAX).u64(0));
    }

    /// The same, and the kernel drops the pages in a range. It blocks while one of them is locked or being written back.
    pub(in crate::mount) fn forget_pages(&self, node: u64, range: Range<u64>) {
        // Length 0 reaches to the end of the file.
        let (offset, len) = (range.start, if range.end == u64::MAX { 0 } else { range.end - range.start });
        let _running = self.0.gate.invalidation();
        self.tell(abi::NOTIFY_INVAL_INODE, Output::default().u64(node).u64(offset).u64(len));
    }

    fn tell(&self, code: u32, what: &Output) {
        let mut head = Output::default();
        // A few bytes long. No request has number 0.
        head.u32((OUT_HEAD + what.0.len()) as u32).u32(code).u64(0);
        self.0.write(&[IoSlice::new(&head.0), IoSlice::new(&what.0)]);
    }
}

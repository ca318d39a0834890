//! Notifications to the kernel.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use rustix::io::Errno;

use super::abi::{self, OUT_HEAD, Output};
use super::device::Device;

/// A directory entry that the kernel is to drop.
#[derive(Debug)]
pub(in crate::mount) struct StaleEntry {
    pub(in crate::mount) name: Vec<u8>,
    /// The kernel has it as absent. A lookup may replace it with a directory that must stay attached.
    pub(in crate::mount) is_absent: bool,
    /// It has expired by then, and a later notification would hit its successor.
    pub(in crate::mount) until: Instant,
}

fn message(code: u32, what: &Output) -> Output {
    let mut message = Output::default();
    // At most a name long. No request has number 0.
    message.u32((OUT_HEAD + what.0.len()) as u32).u32(code).u64(0).0.extend_from_slice(&what.0);
    message
}

fn invalidate_entry(device: &Device, dir: u64, name: &[u8], flags: u32) -> Result<(), Errno> {
    let mut what = Output::default();
    what.u64(dir).u32(name.len() as u32).u32(flags).0.extend_from_slice(name);
    let sent = rustix::io::write(device, &message(abi::NOTIFY_INVAL_ENTRY, what.zeros(1)).0);
    sent.map(drop)
        .map_err(|error| if error == Errno::INVAL && device.has_ended() { Errno::NOENT } else { error })
}

/// Sends notifications for one mount. The kernel ignores those about objects that it has dropped.
#[derive(Debug, Clone)]
pub(in crate::mount) struct Notifier(pub(super) Arc<Device>);

impl Notifier {
    /// Wakes the pollers of an open file, by the kernel's poll handle.
    pub(in crate::mount) fn wake(&self, polled: u64) {
        self.tell(abi::NOTIFY_POLL, Output::default().u64(polled));
    }

    /// Invalidates the attributes and ACLs of an inode before it returns. Returns whether the kernel has the inode.
    pub(in crate::mount) fn forget_attributes(&self, node: u64) -> bool {
        // A negative offset leaves the pages alone, because dropping them could block.
        self.tell(abi::NOTIFY_INVAL_INODE, Output::default().u64(node).u64(u64::MAX).u64(0))
    }

    /// The same, and the kernel drops the pages in a range. It blocks while one of them is locked or being written back.
    pub(in crate::mount) fn forget_pages(&self, node: u64, range: Range<u64>) {
        // Length 0 reaches to the end of the file.
        let (offset, len) = (range.start, if range.end == u64::MAX { 0 } else { range.end - range.start });
        let _running = self.0.gate.invalidation();
        self.tell(abi::NOTIFY_INVAL_INODE, Output::default().u64(node).u64(offset).u64(len));
    }

    /// Invalidates entries of a directory. It blocks while a call holds the directory's lock.
    pub(in crate::mount) fn forget_entries(&self, dir: u64, entries: &[StaleEntry]) -> io::Result<()> {
        self.on_own_thread(|device| {
            for entry in entries.iter().filter(|entry| Instant::now() < entry.until) {
                let flags = u32::from(entry.is_absent) * abi::ENTRY_EXPIRE_ONLY;
                match invalidate_entry(device, dir, &entry.name, flags) {
                    Ok(()) | Err(Errno::NOENT) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Ok(())
        })
    }

    /// Blocks until the calls that hold the locks of these inodes have released them. It invalidates nothing.
    pub(in crate::mount) fn wait_for_locks(&self, nodes: &[u64]) -> io::Result<()> {
        // The kernel takes the lock before it checks that the inode is a directory. No entry has a slash in its name.
        self.on_own_thread(|device| {
            nodes.iter().try_for_each(|node| match invalidate_entry(device, *node, b"/", 0) {
                Ok(()) | Err(Errno::NOENT | Errno::NOTDIR) => Ok(()),
                Err(error) => Err(error.into()),
            })
        })
    }

    /// Sends notifications that wait for the lock of an inode.
    ///
    /// A thread cannot be killed in that wait. It therefore keeps none of the descriptors from which requests are read,
    /// and the end of this process fails the request that holds the lock.
    fn on_own_thread(&self, send: impl FnOnce(&Device) -> io::Result<()> + Send) -> io::Result<()> {
        self.0.gate.lock_waits.enter();
        let sent = std::thread::scope(|scope| {
            let send = move || send(&self.0.leave_other_descriptors()?);
            let thread = std::thread::Builder::new().spawn_scoped(scope, send)?;
            thread.join().map_err(|_| io::Error::other("the thread has panicked"))?
        });
        self.0.gate.lock_waits.leave();
        sent
    }

    fn tell(&self, code: u32, what: &Output) -> bool {
        self.0.write(&[IoSlice::new(&message(code, what).0)])
    }
}

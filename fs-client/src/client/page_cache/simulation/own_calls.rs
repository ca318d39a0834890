//! The mount's notifications and its calls on itself, as in `mount/kernel/pages.rs`.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use wire::id::Ino;

use super::kernel::Linux;
use super::mount::Asker;
use super::schedule::Step;
use super::{to_bytes, to_cells};
use crate::client::page_cache::{Blocking, Kernel, POLL_PERIOD, Probe};

#[derive(Debug)]
pub(super) struct OwnCalls(pub(super) Weak<Linux>);

impl OwnCalls {
    fn linux(&self) -> Arc<Linux> {
        self.0.upgrade().unwrap()
    }
}

impl Linux {
    /// `INVAL_INODE` with a range.
    async fn forget_pages(&self, range: Range<u64>, is_blocked: &AtomicBool) {
        let cells = to_cells(range.start)..to_cells(range.end);
        self.schedule().note("notified", &cells);
        self.attributes.lock().void();
        self.pages.invalidate(self.schedule(), cells, is_blocked).await;
    }

    /// Opens the file through the private directory.
    async fn open_privately(&self, ino: Ino) -> io::Result<()> {
        self.schedule().before(Step::OwnThread).await;
        self.mount.cache.get(ino).ok_or(io::ErrorKind::NotFound)?.void_lookup();
        Ok(())
    }
}

impl Kernel for OwnCalls {
    fn void_replies(&self, _: Ino) {
        self.linux().attributes.lock().void();
    }

    fn drop_pages(&self, _: Ino, range: Range<u64>) -> Blocking<'_, ()> {
        Box::pin(async move { self.linux().forget_pages(range, &AtomicBool::default()).await })
    }

    fn drop_unlocked_pages(&self, _: Ino, range: Range<u64>, patience: Duration) -> Blocking<'_, ()> {
        Box::pin(async move {
            let (done, mut outcome) = oneshot::channel();
            let is_blocked = Arc::new(AtomicBool::default());
            let flag = is_blocked.clone();
            let linux = self.linux();
            self.linux().schedule().spawn(async move {
                linux.forget_pages(range, &flag).await;
                // The caller need not wait for this message.
                let _ = done.send(());
            });
            let begun = Instant::now();
            while timeout(POLL_PERIOD, &mut outcome).await.is_err()
                && (begun.elapsed() < patience || !is_blocked.load(Ordering::Relaxed))
            {}
        })
    }

    fn probe(&self, ino: Ino) -> Blocking<'_, io::Result<Box<dyn Probe + '_>>> {
        Box::pin(async move {
            self.linux().open_privately(ino).await?;
            let probe: Box<dyn Probe> = Box::new(OwnCalls(self.0.clone()));
            Ok(probe)
        })
    }

    fn lock_inode(&self, ino: Ino) -> Receiver<()> {
        let linux = self.linux();
        self.linux().schedule().spawn(async move {
            if linux.open_privately(ino).await.is_ok() {
                let _lock = linux.inode_lock.lock().await;
                linux.schedule().note("locked the inode", ());
                linux.request(linux.mount.removexattr()).await;
            }
        });
        channel().1
    }
}

impl Probe for OwnCalls {
    fn size(&self) -> io::Result<u64> {
        Ok(to_bytes(self.linux().size()))
    }

    fn fetch(&self) -> Blocking<'static, io::Result<u64>> {
        let (done, outcome) = oneshot::channel();
        let linux = self.linux();
        let is_awaited = Arc::new(AtomicBool::default());
        let flag = is_awaited.clone();
        self.linux().schedule().spawn(async move {
            linux.schedule().before(Step::OwnThread).await;
            let asker = if flag.load(Ordering::Relaxed) { Asker::Probe } else { Asker::UnawaitedProbe };
            drop(done.send(linux.getattr(asker).await.map(to_bytes)));
        });
        Box::pin(async move {
            is_awaited.store(true, Ordering::Relaxed);
            outcome.await.map_err(io::Error::other)?
        })
    }
}

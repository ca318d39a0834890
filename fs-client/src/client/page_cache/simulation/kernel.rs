//! The kernel's attributes of the file, and the calls that change them (`fs/fuse/` of Linux 6.12).

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::meta::Timestamp;

use super::cluster::{Cluster, Edit};
use super::judge::ChangeId;
use super::mount::{Asker, AttrReply, Mount, Path};
use super::pages::{ALL_CELLS, Pages};
use super::schedule::{Schedule, Step};
use super::{INO, PAGE_CELLS, to_cells};

#[derive(Debug, Default)]
pub(super) struct Attributes {
    pub(super) size: usize,
    mtime: Timestamp,
    /// Rises with each reply, write and notification. The kernel ignores the reply to a request of an older version.
    pub(super) version: u64,
    /// A truncation or an extending write is in progress.
    is_size_unstable: bool,
    valid_until: Option<Instant>,
}

impl Attributes {
    pub(super) fn void(&mut self) {
        self.version += 1;
        self.valid_until = None;
    }

    pub(super) fn accepts(&self, version: u64) -> bool {
        self.version == version && !self.is_size_unstable
    }

    fn take(&mut self, reply: &AttrReply) {
        self.version += 1;
        self.size = to_cells(reply.attr.size);
        self.mtime = reply.attr.mtime;
        self.valid_until = reply.valid_until;
    }
}

#[derive(Debug)]
pub(super) struct Linux {
    pub(super) cluster: Arc<Cluster>,
    pub(super) mount: Mount,
    pub(super) attributes: Mutex<Attributes>,
    pub(super) pages: Pages,
    pub(super) inode_lock: tokio::sync::Mutex<()>,
}

impl Linux {
    pub(super) fn schedule(&self) -> &Schedule {
        &self.cluster.schedule
    }

    pub(super) fn size(&self) -> usize {
        self.attributes.lock().size
    }

    pub(super) async fn invalidate(&self, cells: Range<usize>) {
        self.pages.invalidate(self.schedule(), cells, &AtomicBool::default()).await;
    }

    pub(super) async fn request<T>(&self, handler: impl Future<Output = T>) -> T {
        self.schedule().before(Step::Request).await;
        let reply = handler.await;
        self.schedule().before(Step::Reply).await;
        reply
    }

    /// Requests the attributes, unless a program asks and they are lent. Returns the size that the caller gets.
    pub(super) async fn getattr(&self, asker: Asker) -> io::Result<usize> {
        let is_lent = self.attributes.lock().valid_until.is_some_and(|until| Instant::now() < until);
        if is_lent && matches!(asker, Asker::Read | Asker::Stat) {
            self.schedule().note("used a loan", asker);
            return Ok(self.size());
        }
        let version = self.attributes.lock().version;
        self.schedule().before(Step::Request).await;
        let reply = self.mount.getattr(asker).await.map_err(io::Error::other)?;
        let size = to_cells(reply.attr.size);
        let is_open = self.mount.cache.get(INO).is_some();
        self.schedule().note("replied with size", format_args!("{size} to {asker:?}"));
        self.schedule().before(Step::ApplyAttributes).await;
        if !self.attributes.lock().accepts(version) {
            self.schedule().note("ignored size", size);
            return Ok(size);
        }
        self.schedule().note("took size", size);
        let old_size = self.size();
        let old_mtime = self.attributes.lock().mtime;
        self.attributes.lock().take(&reply);
        // The thread holds no lock here, and other calls already use the new size.
        if size < old_size && is_open && asker != Asker::UnawaitedProbe {
            let step = if asker == Asker::Probe { Step::ClearPages } else { Step::ClearPagesInProgram };
            self.schedule().before(step).await;
            self.pages.clear(self.schedule(), size..usize::MAX).await;
            self.schedule().before(step).await;
        }
        if size != old_size || reply.attr.mtime != old_mtime {
            self.invalidate(ALL_CELLS).await;
        }
        Ok(size)
    }

    /// `truncate`, or `chmod` without a size.
    pub(super) async fn setattr(&self, change: ChangeId, size: Option<usize>) {
        let _lock = self.inode_lock.lock().await;
        let truncates = size.is_some();
        if truncates {
            self.request(self.mount.get_capabilities()).await;
            self.attributes.lock().is_size_unstable = true;
        }
        self.schedule().before(Step::Request).await;
        let reply = self.mount.setattr(change, size).await;
        // A correction waits only a limited time for a `chmod` (`docs/limits.md`, "After a stall or a suspend").
        self.schedule().before(if truncates { Step::ApplyChange } else { Step::WakeReader }).await;
        let old_size = self.size();
        self.attributes.lock().take(&reply);
        let size = self.size();
        self.schedule().note("set size", size);
        if size < old_size && truncates {
            self.schedule().before(Step::ClearPages).await;
        }
        if size < old_size || (size != old_size && !truncates) {
            self.pages.clear(self.schedule(), size..usize::MAX).await;
        }
        if size != old_size {
            self.invalidate(ALL_CELLS).await;
        }
        self.attributes.lock().is_size_unstable = false;
    }

    /// A write through the pages.
    pub(super) async fn write(&self, change: ChangeId, cells: Range<usize>) {
        let _lock = self.inode_lock.lock().await;
        self.request(self.mount.get_capabilities()).await;
        let extends = self.size() < cells.end;
        self.attributes.lock().is_size_unstable = extends;
        self.cluster.judge.lock().copied(change, cells.clone());
        let mut part = cells.start..cells.start;
        while part.end < cells.end {
            let last = self.pages.lock_or_add(part.end / PAGE_CELLS).await;
            self.schedule().note("copied into page", last.page.index);
            let is_whole = last.page.fill(&cells, change);
            last.page.data.lock().is_up_to_date |= is_whole;
            part.end = last.page.cells().end.min(cells.end);
            // A page that lacks its other cells ends the request, and stays locked until the reply.
            let kept = Some(last).filter(|last| !last.page.is_up_to_date());
            if kept.is_some() || part.end == cells.end {
                let edit = Edit::Write { offset: part.start, len: part.len() };
                self.request(self.mount.write(change, edit, part.clone(), Path::Pages)).await;
                part.start = part.end;
            }
        }
        self.end_write(cells.end).await;
    }

    /// A write past the pages. Without an offset, it appends.
    pub(super) async fn write_direct(&self, change: ChangeId, offset: Option<usize>, len: usize) {
        let _lock = self.inode_lock.lock().await;
        let start = offset.unwrap_or_else(|| self.size());
        let cells = start..start + len;
        let edit = offset.map_or(Edit::Append { len }, |offset| Edit::Write { offset, len });
        self.invalidate(cells.clone()).await;
        self.request(self.mount.write(change, edit, cells.clone(), Path::Direct)).await;
        self.invalidate(cells.clone()).await;
        self.end_write(cells.end).await;
    }

    async fn end_write(&self, end: usize) {
        self.schedule().before(Step::ApplyChange).await;
        let mut attributes = self.attributes.lock();
        attributes.void();
        attributes.size = attributes.size.max(end);
        attributes.is_size_unstable = false;
        self.schedule().note("ended a write at size", attributes.size);
    }
}

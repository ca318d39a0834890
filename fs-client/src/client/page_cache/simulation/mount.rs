//! The handlers of `mount/fs/` around the real [`PageCache`], and the loan of the file's attributes.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::time::Instant;
use wire::meta::Attr;
use wire::timing::LEASE;

use super::cluster::{Cluster, Edit, attr_of};
use super::judge::ChangeId;
use super::schedule::Step;
use super::{INO, to_bytes};
use crate::client::file::ContentToken;
use crate::client::lease::blank_attr;
use crate::client::page_cache::{Change, Kernel, PageCache, PendingChange};
use crate::error::Error;
use crate::timing::LOAN_MARGIN;

/// The reason for a request for the attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asker {
    Read,
    Stat,
    Lookup,
    Probe,
    /// A fetch whose end the mount does not await.
    UnawaitedProbe,
}

/// The way of a write through the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Pages,
    Direct,
}

pub(super) struct AttrReply {
    pub(super) attr: Attr,
    pub(super) valid_until: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Mount {
    cluster: Arc<Cluster>,
    kernel: Arc<dyn Kernel>,
    pub(super) cache: Arc<PageCache<Arc<Cluster>>>,
    is_lent: AtomicBool,
}

impl Mount {
    pub(super) fn new(cluster: Arc<Cluster>, kernel: Arc<dyn Kernel>) -> Self {
        let cache = Arc::new(PageCache::new(cluster.clone(), kernel.clone()));
        // The kernel has its inode from an earlier reply.
        cache.show(&blank_attr(INO));
        Self { cluster, kernel, cache, is_lent: AtomicBool::new(false) }
    }

    pub(super) async fn getattr(&self, asker: Asker) -> Result<AttrReply, Error> {
        if asker == Asker::Read {
            let file = self.cache.get(INO).unwrap();
            return Ok(self.lend(match file.try_start_read() {
                Some(attr) => attr,
                None => file.start_read().await?,
            }));
        }
        let attr = attr_of(self.cluster.getattr().await);
        if matches!(asker, Asker::Probe | Asker::UnawaitedProbe) {
            self.cache.show_fetched(&attr);
            return Ok(AttrReply { attr, valid_until: None });
        }
        if asker == Asker::Lookup {
            self.cache.show(&attr);
        } else if let Some(file) = self.cache.show_if_closed(&attr) {
            file.show(attr.size).await?;
        }
        Ok(self.lend(attr))
    }

    fn lend(&self, attr: Attr) -> AttrReply {
        let is_at_rest = self.cluster.inode.state().writers == 0;
        let is_leased = self.cluster.leased().is_some_and(|token| attr_of(token) == attr);
        let is_lent = is_at_rest && self.cache.may_lend(&attr) && is_leased;
        self.is_lent.fetch_or(is_lent, Ordering::Relaxed);
        AttrReply { attr, valid_until: is_lent.then(|| Instant::now() + LEASE - LOAN_MARGIN) }
    }

    fn take_back(&self) {
        if self.is_lent.swap(false, Ordering::Relaxed) {
            self.cache.voiding(INO);
            self.kernel.void_replies(INO);
        }
    }

    /// Ends the lease. After a long append, the client also asks for the end of that call.
    pub(super) fn recall(&self) {
        self.take_back();
        if self.cluster.end_lease() && self.cluster.schedule.one_in(4) {
            drop(self.kernel.lock_inode(INO));
        }
    }

    /// Returns whether the kernel is to keep its pages.
    pub(super) async fn open(&self, writes: bool, may_keep: bool) -> bool {
        let token: ContentToken = self.cluster.make_current().await;
        self.cluster.inode.state().handles += 1;
        self.cluster.inode.state().writers += usize::from(writes);
        let is_kept = self.cache.opened(&self.cluster.inode, Some(token), may_keep);
        if writes {
            self.take_back();
        }
        is_kept
    }

    pub(super) fn release(&self, writes: bool) {
        self.cache.closed(INO, true);
        self.cluster.inode.state().handles -= 1;
        self.cluster.inode.state().writers -= usize::from(writes);
    }

    pub(super) async fn read(&self, cells: Range<usize>) -> io::Result<Bytes> {
        let file = self.cache.get(INO).unwrap();
        let read = file.begin_read(to_bytes(cells.start), to_bytes(cells.len()) as u32);
        let bytes = match file.try_fill(&(), &read) {
            Some(bytes) => bytes,
            None => {
                file.fill(&(), &read).await.map_err(io::Error::other)?.ok_or(io::ErrorKind::Interrupted)?
            }
        };
        self.cluster.schedule.before(if bytes.is_empty() { Step::EmptyReply } else { Step::Reply }).await;
        Ok(bytes)
    }

    /// The request for `security.capability` that precedes a truncation or a write through the pages.
    pub(super) async fn get_capabilities(&self) {
        if let Some(file) = self.cache.get(INO) {
            file.begin_change(0);
            file.until_updated().await;
        }
    }

    /// `cells` is the place that the kernel has chosen.
    pub(super) async fn write(&self, change: ChangeId, edit: Edit, cells: Range<usize>, path: Path) {
        let file = self.cache.get(INO).unwrap();
        if path == Path::Direct {
            file.until_updated().await;
        }
        if self.cluster.leased().is_some() && self.cluster.schedule.one_in(2) {
            self.cluster.change(change, edit).await;
        } else {
            let _request = file.request().await;
            self.cluster.change(change, edit).await;
        }
        let end = to_bytes(cells.end);
        let change = match path {
            Path::Pages => Change::Write { offset: to_bytes(cells.start), end, appends: false },
            Path::Direct => Change::Direct { end },
        };
        PendingChange::new(file, change).ready().await;
    }

    pub(super) async fn setattr(&self, change: ChangeId, size: Option<usize>) -> AttrReply {
        let attr = attr_of(match size {
            Some(size) => self.cluster.change(change, Edit::Truncate { size }).await,
            None => self.cluster.getattr().await,
        });
        self.take_back();
        AttrReply { attr: self.cache.show_unchecked(attr, size.is_some()).await, valid_until: None }
    }

    /// The request of one of the mount's own threads, which has the inode's lock.
    pub(super) async fn removexattr(&self) {
        if let Some(file) = self.cache.get(INO) {
            file.changes_have_ended();
            file.until_updated().await;
        }
    }

    /// What precedes the reply to a lock.
    pub(super) async fn after_grant(&self) -> Result<(), Error> {
        match self.cache.get(INO).filter(|file| file.may_be_behind()) {
            Some(file) => file.catch_up().await,
            None => Ok(()),
        }
    }
}

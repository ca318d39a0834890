//! Drops the kernel's pages of one open file, and corrects its size, before a reply.
//!
//! 1. A request that holds a locked page never waits for the turn, and waits only a limited time for the kernel.
//! 2. A read whose size cannot be corrected fails (`tests`: `reads_are_right_on_mounts_of_an_ordinary_user`).
//! 3. A page is padded only when no change can raise the size past its data
//!    (`tests`: `an_append_that_waits_for_a_read_shows_no_padding`).

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, RwLock, RwLockReadGuard};
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::Attr;
use wire::status::FsError;

use super::source::Source;
use super::view::{Change, KernelView, Purge};
use super::{Kernel, POLL_PERIOD, Probe, page_start};
use crate::client::api::Client;
use crate::client::file::{Content, Inode};
use crate::error::Error;

/// A read waits at most so long for the kernel to take a new size.
const CORRECTION_LIMIT: Duration = Duration::from_secs(60);
/// The waits of a read that ends early for the kernel to lower its size, in milliseconds.
const LOWERING_WAITS_MS: [u64; 9] = [5, 10, 20, 40, 80, 160, 160, 250, 250];
/// A correction checks so often for the inode's lock, and then does without. `lseek` holds it while it waits for the size.
const INODE_LOCK_POLLS: usize = 100;
/// A change waits so long for a page that another request has locked.
const LOCKED_PAGE_WAIT: Duration = Duration::from_millis(100);

/// The kernel's cache of one open file.
#[derive(Debug)]
pub(crate) struct CachedFile<S: Source = Client> {
    client: S,
    kernel: Arc<dyn Kernel>,
    inode: Arc<Inode>,
    view: Mutex<KernelView>,
    /// Held during an update. New changes wait for it, because the kernel takes no size while one is in progress.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Shared by the requests that wait for the network, and for which the kernel may have locked a page.
    requests: RwLock<()>,
    /// The thread whose direct write has just failed.
    failed_writer: Mutex<Option<u32>>,
}

/// A read into the pages. It is dropped after its reply.
#[derive(Debug)]
pub(crate) struct PageRead<S: Source> {
    file: Arc<CachedFile<S>>,
    range: Range<u64>,
}

impl<S: Source> PageRead<S> {
    fn len(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    /// Whether these bytes may be the reply.
    fn accepts(&self, bytes: &Bytes) -> bool {
        bytes.len() == self.len() || self.file.view().pad(&self.range, self.range.start + bytes.len() as u64)
    }
}

impl<S: Source> Drop for PageRead<S> {
    fn drop(&mut self) {
        self.file.view().end_read(&self.range, Instant::now());
    }
}

impl<S: Source> CachedFile<S> {
    pub(super) fn new(client: S, kernel: Arc<dyn Kernel>, inode: Arc<Inode>, view: KernelView) -> Self {
        let (turn, requests, failed_writer) = Default::default();
        Self { client, kernel, inode, view: Mutex::new(view), turn, requests, failed_writer }
    }

    pub(crate) fn ino(&self) -> Ino {
        self.inode.ino
    }

    pub(super) fn view(&self) -> MutexGuard<'_, KernelView> {
        self.view.lock()
    }

    /// Runs work that blocks in the kernel. It outlives a caller that is dropped, so it has to own the turn that it needs.
    async fn blocking<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(Arc<Self>) -> F,
    ) -> Result<T, Error> {
        self.client.spawn_blocking(work(self.clone())).await.map_err(|_| Error::Stopping)
    }

    /// Counts a read or write while it waits for the network.
    pub(crate) async fn request(&self) -> RwLockReadGuard<'_, ()> {
        self.requests.read().await
    }

    /// Waits for those that are under way. A thread that waits for a locked page in the kernel cannot be killed.
    async fn until_unlocked(&self) {
        drop(self.requests.write().await);
    }

    /// Whether a new change has to wait for [`CachedFile::until_updated`].
    pub(crate) fn is_updating(&self) -> bool {
        self.turn.try_lock().is_err()
    }

    pub(crate) async fn until_updated(&self) {
        drop(self.turn.lock().await);
    }

    /// The attributes for the request that precedes a read, if the read may start at once.
    pub(crate) fn try_start_read(&self) -> Option<Attr> {
        let (attr, content) = self.client.known_content(&self.inode)?;
        self.view().may_read(&content, Instant::now()).then_some(attr)
    }

    /// The same after any update that the read needs.
    pub(crate) async fn start_read(self: &Arc<Self>) -> Result<Attr, Error> {
        let (begun, mut turn, mut has_locked) = (Instant::now(), None, false);
        let deadline = begun + CORRECTION_LIMIT;
        loop {
            let (attr, content) = self.client.content(&self.inode).await?;
            if self.view().may_read(&content, Instant::now()) {
                return Ok(attr);
            }
            let Some(held) = turn.take().or_else(|| self.turn.clone().try_lock_owned().ok()) else {
                // The running update may be for a newer content.
                turn = Some(self.turn.clone().lock_owned().await);
                continue;
            };
            if !has_locked && self.view().needs_lock(&content) {
                (turn, has_locked) = (Some(self.lock_inode(held, attr.size).await), true);
                continue;
            }
            match self.update(held, attr.size, Some(content), deadline).await? {
                Ok(()) => {
                    self.view().size_is_right(&content);
                    return Ok(attr);
                }
                // The probe may have waited for a call that waited for the turn.
                Err(error) if error.kind() == io::ErrorKind::TimedOut && Instant::now() < deadline => {
                    has_locked = false
                }
                Err(error) => return Err(self.uncorrected(begun, &error)),
            }
        }
    }

    /// Lets the changes in progress end, and keeps the inode's lock until the turn ends. An append that waited for the
    /// turn instead would keep its offset, and raise the corrected size again.
    async fn lock_inode(&self, mut turn: OwnedMutexGuard<()>, size: u64) -> OwnedMutexGuard<()> {
        let mut call = None;
        for _ in 0..INODE_LOCK_POLLS {
            if !self.awaits_change(size, &mut call) {
                break;
            }
            drop(turn);
            turn = self.turn.clone().lock_owned().await;
            self.until_unlocked().await;
            tokio::time::sleep(POLL_PERIOD).await;
        }
        self.view().unpin();
        turn
    }

    /// Whether a change may still raise the kernel's size past this one, or has pinned it. The first such answer starts `call`.
    fn awaits_change(&self, size: u64, call: &mut Option<Receiver<()>>) -> bool {
        let is_awaited = self.view().awaits_change(size);
        if is_awaited && call.get_or_insert_with(|| self.kernel.lock_inode(self.inode.ino)).try_recv().is_ok()
        {
            self.changes_have_ended();
        }
        is_awaited
    }

    /// Keeps the kernel's size where it is, for a call that holds the inode's lock. Returns that size, if it can be known.
    pub(super) async fn pin_size(self: &Arc<Self>) -> Option<u64> {
        self.changes_have_ended();
        let turn = self.turn.clone().lock_owned().await;
        if let Some(size) = self.view().pin() {
            return Some(size);
        }
        let measured = self.blocking(move |file| async move {
            let _turn = turn;
            let probe = file.kernel.probe(file.inode.ino).await?;
            let mut view = file.view();
            file.measure(&mut view, &*probe).map(|_| view.pin())
        });
        let log = |error: &io::Error| tracing::debug!(%error, "could not read the kernel's size of a file");
        measured.await.ok()?.inspect_err(log).ok()?
    }

    /// Takes the turn, when the size is not pinned.
    async fn turn_to_resize(&self) -> OwnedMutexGuard<()> {
        self.lock_inode(self.turn.clone().lock_owned().await, u64::MAX).await
    }

    /// Rule 3. One of the mount's own threads has the inode's lock.
    pub(crate) fn changes_have_ended(&self) {
        self.view().changes_have_ended();
    }

    /// Rule 2.
    fn uncorrected(&self, begun: Instant, error: &io::Error) -> Error {
        // The file was closed or freed meanwhile. The caller can be a lock, which updates the files of other programs too.
        if error.kind() == io::ErrorKind::NotFound {
            return Error::Fs(FsError::Stale);
        }
        tracing::warn!(inode = %self.inode.ino, %error, "a read fails, because the kernel may have a wrong size of the file");
        let (what, waited_ms) = ("the kernel to take a file's size".to_owned(), begun.elapsed().as_millis());
        Error::Deadline { what, waited_ms: waited_ms as u64, last: error.to_string() }
    }

    /// The attributes for the lookup of a probe. The kernel ignores them, because it would wait for pages otherwise.
    pub(crate) fn void_lookup(&self) -> Attr {
        self.kernel.void_replies(self.inode.ino);
        self.inode.state().view()
    }

    /// [`Content::foreign_writes`] for a size from any reply.
    fn foreign_writes(&self, size: u64) -> Option<u64> {
        let progress = self.inode.state().progress();
        (size <= progress.size).then_some(progress.foreign_writes)
    }

    pub(super) fn show_or_void(&self, size: u64, may_shrink: bool) {
        let progress = self.inode.state().progress();
        let is_allowed = {
            let mut view = self.view();
            view.show(size) && (may_shrink || !view.would_shrink(size, progress))
        };
        if !is_allowed {
            self.kernel.void_replies(self.inode.ino);
        }
    }

    /// Records the size for a `stat`. Returns false if that needs [`CachedFile::show`].
    pub(crate) fn try_show(&self, size: u64) -> bool {
        let (foreign_writes, progress) = (self.foreign_writes(size), self.inode.state().progress());
        let mut view = self.view();
        view.reaches(size, foreign_writes) && !view.would_shrink(size, progress) && view.show(size)
    }

    /// Corrects the kernel's size before the reply to a `stat`, unless a write in progress prevents that.
    pub(crate) async fn show(self: &Arc<Self>, size: u64) -> Result<(), Error> {
        if !self.try_show(size) {
            let turn = self.turn_to_resize().await;
            // The next `stat` then needs no correction.
            self.awaits_change(size, &mut None);
            if let Err(error) = self.update(turn, size, None, Instant::now()).await? {
                tracing::debug!(%error, "could not correct the kernel's size of a file");
            }
        }
        Ok(())
    }

    /// Runs blocking work that makes the kernel request the attributes, while new changes wait. The work gets a function
    /// that lets the kernel take a size.
    pub(crate) async fn between_changes<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&dyn Fn(u64)) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let turn = self.turn_to_resize().await;
        self.until_unlocked().await;
        let file = self.clone();
        let task = self.client.runtime().spawn_blocking(move || {
            let _turn = turn;
            work(&|size| file.client.runtime().block_on(file.drop_stale_pages(size, None)))
        });
        task.await.map_err(|_| Error::Stopping)
    }

    /// Gives the kernel a size, and the pages of `content` if a read is waiting.
    async fn update(
        self: &Arc<Self>,
        turn: OwnedMutexGuard<()>,
        size: u64,
        content: Option<Content>,
        deadline: Instant,
    ) -> Result<io::Result<()>, Error> {
        self.until_unlocked().await;
        self.blocking(move |file| async move {
            let _turn = turn;
            file.correct(size, content.as_ref(), deadline).await
        })
        .await
    }

    async fn correct(&self, mut size: u64, content: Option<&Content>, deadline: Instant) -> io::Result<()> {
        let foreign_writes =
            content.map_or_else(|| self.foreign_writes(size), |content| content.foreign_writes);
        let has_size = {
            // A write that was in progress may have ended since.
            let view = self.view();
            let progress = self.inode.state().progress();
            size = if foreign_writes == Some(progress.foreign_writes) { progress.size } else { size };
            view.has_size(size, foreign_writes)
        };
        self.drop_stale_pages(size, content).await;
        if has_size && content.is_some() {
            return Ok(());
        }
        let probe = self.kernel.probe(self.inode.ino).await?;
        let mut has_fetched = false;
        // The waiting reply is void now. If it was for a permission check, the kernel gets the mode from the fetch.
        while self.measure(&mut self.view(), &*probe)? != size || (content.is_none() && !has_fetched) {
            if std::mem::replace(&mut has_fetched, true) {
                if Instant::now() >= deadline {
                    return Err(io::Error::other("a write to the file is in progress"));
                }
                self.client.pause().await;
            }
            size = probe.fetch().await?;
            self.drop_stale_pages(size, content).await;
        }
        Ok(())
    }

    /// Returns the kernel's size. No reply changes the bounds meanwhile.
    fn measure(&self, view: &mut KernelView, probe: &dyn Probe) -> io::Result<u64> {
        self.kernel.void_replies(self.inode.ino);
        let size = probe.size()?;
        view.measured(size);
        Ok(size)
    }

    /// Drops all pages if they are older than `content`, or if the kernel may not take `size` with them.
    async fn drop_stale_pages(&self, size: u64, content: Option<&Content>) {
        let purge = {
            let mut view = self.view();
            if view.show(size) && content.is_none_or(|content| view.are_pages_current(content)) {
                return;
            }
            view.purge(0, size)
        };
        self.kernel.drop_pages(self.inode.ino, 0..u64::MAX).await;
        while self.view().is_size_held(Instant::now()) {
            self.client.pause().await;
        }
        self.view().purged(purge, content);
    }

    /// Whether a program may have stored into the pages through a mapping.
    pub(crate) fn may_have_stores(&self) -> bool {
        self.inode.pages.lock().is_some() && self.view().has_pages()
    }

    /// Makes the kernel write back the stores of mappings, by dropping all pages.
    pub(crate) async fn drop_pages(self: &Arc<Self>) -> Result<(), Error> {
        self.drop_range(0..u64::MAX).await
    }

    async fn drop_range(self: &Arc<Self>, range: Range<u64>) -> Result<(), Error> {
        self.until_unlocked().await;
        self.blocking(move |file| async move { file.kernel.drop_pages(file.inode.ino, range).await }).await
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.view().has_pages()
    }

    /// Whether any handle can read the file.
    pub(super) fn is_read(&self) -> bool {
        let has_readers = {
            let state = self.inode.state();
            state.handles > state.writers
        };
        has_readers || self.inode.pages.lock().is_some()
    }

    /// Whether [`CachedFile::catch_up`] may have something to do.
    pub(super) fn may_be_behind(&self) -> bool {
        self.is_read()
            && self
                .client
                .known_content(&self.inode)
                .is_none_or(|(_, content)| !self.confirm_current(&content))
    }

    /// Gives the kernel the pages and the size after all writes that have returned on other clients.
    pub(super) async fn catch_up(self: &Arc<Self>) -> Result<(), Error> {
        let (_, content) = self.client.content(&self.inode).await?;
        if !self.confirm_current(&content) {
            self.start_read().await?;
            self.note_current(&content);
        }
        Ok(())
    }

    /// Whether the kernel has the writes of other clients up to this content.
    fn confirm_current(&self, content: &Content) -> bool {
        let is_current = !self.view().is_behind(content);
        if is_current {
            self.note_current(content);
        }
        is_current
    }

    /// Spares the write-back of mapped pages their comparison, which this client's own partial writes would fail.
    fn note_current(&self, content: &Content) {
        if let Some(hashes) = self.inode.pages.lock().as_mut().filter(|_| !content.others_write) {
            hashes.are_current(content.token.version);
        }
    }

    /// Renews the lease, and drops the pages if another client has written.
    pub(super) async fn renew(self: &Arc<Self>) -> Result<(), Error> {
        let (_, content) = self.client.content(&self.inode).await?;
        if !self.view().lack_foreign_writes(&content) {
            return Ok(());
        }
        let turn = self.turn.clone().lock_owned().await;
        self.until_unlocked().await;
        self.blocking(move |file| async move {
            let _turn = turn;
            let size = file.view().allowed();
            file.drop_stale_pages(size, Some(&content)).await;
        })
        .await
    }

    /// Records the arrival of a read into the pages.
    pub(crate) fn begin_read(self: &Arc<Self>, offset: u64, len: u32) -> PageRead<S> {
        let range = offset..offset.saturating_add(len.into());
        self.view().read_pages(range.clone());
        PageRead { file: self.clone(), range }
    }

    /// The data for that read, if memory has it and the reply need not wait.
    pub(crate) fn try_fill(&self, file: &S::File, read: &PageRead<S>) -> Option<Bytes> {
        let bytes = self.client.try_read_pages(file, read.range.start, read.len())?;
        read.accepts(&bytes).then_some(bytes)
    }

    /// The same in any case. The kernel pads a short reply with zeros, so such a reply waits until the kernel's size
    /// has fallen. Returns `None` if it may not stay there: a write that waits for one of these pages prevents that.
    pub(crate) async fn fill(
        self: &Arc<Self>,
        file: &S::File,
        read: &PageRead<S>,
    ) -> Result<Option<Bytes>, Error> {
        let (offset, len) = (read.range.start, read.len());
        let (begun, mut waits) = (Instant::now(), LOWERING_WAITS_MS.into_iter().map(Duration::from_millis));
        loop {
            let request = self.request().await;
            let bytes = self.client.read_pages(file, offset, len).await?;
            drop(request);
            let end = offset + bytes.len() as u64;
            if read.accepts(&bytes) {
                return Ok(Some(bytes));
            }
            if self.inode.state().size() > end {
                continue;
            }
            let Some(wait) = waits.next() else { return Ok(None) };
            let turn = self.turn.clone().try_lock_owned().ok();
            let (lowered, _turn) =
                self.blocking(move |file| async move { (file.lower_size(end, wait).await, turn) }).await?;
            match lowered {
                Err(error) if error.kind() != io::ErrorKind::TimedOut => {
                    return Err(self.uncorrected(begun, &error));
                }
                Ok(()) | Err(_) => {}
            }
            if read.accepts(&bytes) {
                return Ok(Some(bytes));
            }
        }
    }

    async fn lower_size(&self, end: u64, wait: Duration) -> io::Result<()> {
        let probe = self.kernel.probe(self.inode.ino).await?;
        // The kernel may have ignored a size below `end`. The fetch would then seem to raise the size, and be voided until
        // a drop, which waits for this read.
        if self.view().would_expose_padding(end) {
            self.measure(&mut self.view(), &*probe)?;
        }
        // The fetch cannot be awaited. After it has set the size, it waits for the pages of this read.
        let (until, mut fetch, mut call) = (Instant::now() + wait, None, None);
        loop {
            self.awaits_change(end, &mut call);
            if probe.size()? > end {
                fetch.get_or_insert_with(|| probe.fetch());
            } else {
                self.measure(&mut self.view(), &*probe)?;
            }
            if self.view().may_pad(end) || Instant::now() >= until {
                return Ok(());
            }
            self.client.pause().await;
        }
    }

    /// Records a change, unless a reader holds the size. Returns the drop that has to precede the reply.
    pub(super) fn try_record(&self, change: Change) -> Poll<Option<Purge>> {
        let progress = self.inode.state().progress();
        let mut view = self.view();
        let now = Instant::now();
        if view.holds(change, now) {
            return Poll::Pending;
        }
        Poll::Ready(view.changed(change, progress, now))
    }

    /// Runs that drop.
    pub(super) async fn purge(self: &Arc<Self>, change: Change, purge: Purge) {
        if let Err(error) = self.blocking(move |file| async move { file.drop_for(change, purge).await }).await
        {
            tracing::debug!(%error, "could not drop the last pages of a file");
        }
    }

    /// Rule 1. The kernel keeps the last page of a write locked until the reply, if it lacks the rest of that page.
    async fn drop_for(&self, change: Change, purge: Purge) {
        let (ino, from) = (self.inode.ino, purge.from);
        let last =
            if let Change::Write { end, .. } = change { page_start(end - 1).max(from) } else { u64::MAX };
        for (range, patience) in [(from..last, LOCKED_PAGE_WAIT), (last..purge.to, Duration::ZERO)] {
            if !range.is_empty() {
                self.kernel.drop_unlocked_pages(ino, range, patience).await;
            }
        }
        self.view().purged(purge, None);
    }

    /// Records a failed write before its reply, and drops the pages into which the kernel has copied its data.
    /// `direct_writer` is the thread of a write past the pages.
    pub(crate) fn write_failed(self: &Arc<Self>, range: Range<u64>, direct_writer: Option<u32>) {
        self.view().write_failed();
        if direct_writer.is_some() {
            *self.failed_writer.lock() = direct_writer;
        }
        let file = self.clone();
        self.client.runtime().spawn(async move {
            if let Err(error) = file.drop_range(range).await {
                tracing::debug!(%error, "could not drop the pages of a failed write");
            }
        });
    }

    /// A thread's call is about to write or to truncate.
    pub(crate) fn begin_change(&self, thread: u32) {
        self.view().begin_change();
        self.failed_writer.lock().take_if(|writer| *writer == thread);
    }

    /// Whether a truncation is the kernel's own. After a failed direct write, the kernel truncates the file to the size
    /// that it knows. Other clients may have written past that size.
    pub(crate) fn is_cleanup(&self, thread: u32, size: u64) -> bool {
        let sizes = self.view().sizes();
        self.failed_writer.lock().take_if(|writer| *writer == thread).is_some() && sizes.with(size) == sizes
    }
}

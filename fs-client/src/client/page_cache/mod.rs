//! Keeps the kernel's pages and sizes of files right (`docs/internals/caching.md`, "Pages and sizes").
//!
//! | module | job |
//! |---|---|
//! | `view` | what the kernel may have of one open file; it does no I/O |
//! | `reads` | the reads in progress, which can keep the size from rising |
//! | `file` | drops pages and corrects the size before a reply |
//! | `change` | delays the reply to a change until the kernel may apply it |
//! | `doubts` | the open files that a lock has to refresh |
//! | `source` | what those ask of the client |
//!
//! 1. A read starts only when the kernel has the size and the pages of the data version that the file's lease names
//!    (`tests`: `slow::coherence::races`).
//! 2. The kernel's size never covers a zero with which it has padded a page (`slow::coherence::page_cache`).
//! 3. An open keeps the pages of an unchanged file (`an_unchanged_file_is_read_again_without_a_brick_call`).

mod change;
mod doubts;
mod file;
mod reads;
#[cfg(test)]
mod simulation;
mod source;
mod view;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use wire::id::Ino;
use wire::meta::{Attr, FileKind};

pub(crate) use change::PendingChange;
use doubts::Doubts;
pub(crate) use file::CachedFile;
use source::Source;
pub(crate) use view::Change;
use view::{Bounds, KernelView};

use super::api::Client;
use super::file::{ContentToken, Inode};
use crate::timing::CHECK_PAGES_EVERY;

/// The number of slots for the sizes of closed files. A file that has lost its slot has an unknown size, unless the
/// kernel keeps its pages.
const SIZE_SLOTS: usize = 4096;
/// The pause between two checks of the kernel's size, or of whether it may rise.
const POLL_PERIOD: Duration = Duration::from_millis(1);

fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

fn page_start(offset: u64) -> u64 {
    offset - offset % page_bytes()
}

/// A call that waits for the kernel. It may block the thread that polls it, so only the work of
/// [`Source::spawn_blocking`] awaits one.
pub(crate) type Blocking<'a, T> = BoxFuture<'a, T>;

/// The means to change the kernel's cache. Each call makes the kernel ignore the attributes in replies to earlier
/// requests, except in those to `SETATTR`, `LINK` and `CREATE`.
pub(crate) trait Kernel: std::fmt::Debug + Send + Sync {
    /// Does nothing else, and never blocks.
    fn void_replies(&self, ino: Ino);

    /// Drops the pages that overlap a range. It blocks while one of them is locked.
    fn drop_pages(&self, ino: Ino, range: Range<u64>) -> Blocking<'_, ()>;

    /// The same, but it returns if it finds a page locked after `patience`. The drop then ends in the background.
    fn drop_unlocked_pages(&self, ino: Ino, range: Range<u64>, patience: Duration) -> Blocking<'_, ()>;

    /// Opens a file through the mount. It blocks, and fails with `TimedOut` while the kernel cannot walk the path.
    fn probe(&self, ino: Ino) -> Blocking<'_, io::Result<Box<dyn Probe + '_>>>;

    /// Has a thread take the inode's lock, which each change holds, and send a request with it. The mount then calls
    /// [`Client::end_append`] and [`CachedFile::changes_have_ended`]. It never blocks.
    ///
    /// The receiver gets a message if the kernel refuses the call without a request, as on a read-only mount.
    fn lock_inode(&self, ino: Ino) -> Receiver<()>;
}

/// A file that the mount has opened through itself.
pub(crate) trait Probe: Send + Sync {
    /// The kernel's size. This sends no request.
    fn size(&self) -> io::Result<u64>;

    /// Makes the kernel request the attributes, even if nobody awaits the result. That is the size in the reply, which the
    /// kernel may have ignored.
    fn fetch(&self) -> Blocking<'static, io::Result<u64>>;
}

/// The sizes that the kernel may have of a closed file. Replies only widen them, because the kernel may ignore any reply.
#[derive(Debug, Clone, Copy)]
struct Slot {
    ino: Ino,
    sizes: Bounds,
    unapplied: Option<Change>,
}

#[derive(Debug)]
struct Table<S: Source> {
    /// Each with the number of its handles.
    open: HashMap<Ino, (Arc<CachedFile<S>>, usize)>,
    /// The content of which the kernel may have pages. The kernel has had no other size of the file since its close. An
    /// entry ends with the kernel's inode, so the kernel's memory bounds their number.
    closed: HashMap<Ino, ContentToken>,
    slots: Vec<Option<Slot>>,
}

impl<S: Source> Table<S> {
    /// The slot of a file. A file that has none takes it from another, and starts with `sizes`.
    fn slot(&mut self, ino: Ino, sizes: Bounds) -> &mut Slot {
        let slot = &mut self.slots[ino.0 as usize % SIZE_SLOTS];
        slot.take_if(|slot| slot.ino != ino);
        slot.get_or_insert(Slot { ino, sizes, unapplied: None })
    }
}

/// What one kernel caches of regular files.
#[derive(Debug)]
pub(crate) struct PageCache<S: Source = Client> {
    client: S,
    kernel: Arc<dyn Kernel>,
    /// Locked before a view, which is locked before an inode's state.
    table: Mutex<Table<S>>,
    /// No other lock is taken under this one.
    doubts: Mutex<Doubts>,
}

impl<S: Source> PageCache<S> {
    pub(crate) fn new(client: S, kernel: Arc<dyn Kernel>) -> Self {
        let table = Table { open: HashMap::new(), closed: HashMap::new(), slots: vec![None; SIZE_SLOTS] };
        Self { client, kernel, table: Mutex::new(table), doubts: Mutex::default() }
    }

    /// A file that is open.
    pub(crate) fn get(&self, ino: Ino) -> Option<Arc<CachedFile<S>>> {
        self.table.lock().open.get(&ino).map(|(file, _)| file.clone())
    }

    /// The inodes of the open files.
    pub(crate) fn open_files(&self) -> Vec<Ino> {
        self.table.lock().open.keys().copied().collect()
    }

    /// The open files that pass a test.
    pub(crate) fn files_that(&self, test: impl Fn(&CachedFile<S>) -> bool) -> Vec<Arc<CachedFile<S>>> {
        let mut files: Vec<_> = self.table.lock().open.values().map(|(file, _)| file.clone()).collect();
        files.retain(|file| test(file));
        files
    }

    /// Records attributes before a reply that does not wait. The kernel ignores them if it may not take their size yet.
    pub(crate) fn show(&self, attr: &Attr) {
        if let Some(file) = self.show_if_closed(attr) {
            file.show_or_void(attr.size, false);
        }
    }

    /// The same for the reply to [`Probe::fetch`], which may lower the size.
    pub(crate) fn show_fetched(&self, attr: &Attr) {
        if let Some(file) = self.show_if_closed(attr) {
            file.show_or_void(attr.size, true);
        }
    }

    /// Records attributes before a reply, unless they are those of an open file. Returns that file.
    pub(crate) fn show_if_closed(&self, attr: &Attr) -> Option<Arc<CachedFile<S>>> {
        self.record_if_closed(attr, None)
    }

    /// Records the attributes for a reply to `SETATTR` or `LINK`, which the kernel applies without a check. Returns those to
    /// send: unless the call truncates, an open file keeps the size that the kernel has. No program sees that size, because
    /// the kernel does not cache the reply.
    pub(crate) async fn show_unchecked(&self, attr: Attr, truncates: bool) -> Attr {
        let change = Change::Attributes { size: attr.size, truncates };
        let Some(file) = self.record_if_closed(&attr, Some(change)) else { return attr };
        if !truncates && let Some(size) = file.pin_size().await {
            return Attr { size, ..attr };
        }
        PendingChange::new(file, change).ready().await;
        attr
    }

    fn record_if_closed(&self, attr: &Attr, change: Option<Change>) -> Option<Arc<CachedFile<S>>> {
        if attr.kind != FileKind::File {
            return None;
        }
        let mut table = self.table.lock();
        if let Some((file, _)) = table.open.get(&attr.ino) {
            return Some(file.clone());
        }
        if table.closed.get(&attr.ino).is_some_and(|token| token.size != attr.size) {
            table.closed.remove(&attr.ino);
        }
        let slot = table.slot(attr.ino, Bounds::exactly(attr.size));
        (slot.sizes, slot.unapplied) = (slot.sizes.with(attr.size), change.or(slot.unapplied));
        None
    }

    /// Whether the kernel may cache these attributes. It then starts reads without a request.
    pub(crate) fn may_lend(&self, attr: &Attr) -> bool {
        self.get(attr.ino).is_none_or(|file| file.try_start_read().is_some_and(|known| known == *attr))
    }

    /// Records a notification about a file before it is sent. The kernel may ignore the size in the next reply.
    pub(crate) fn voiding(&self, ino: Ino) {
        self.table.lock().slot(ino, Bounds::UNKNOWN);
    }

    /// Counts a new handle, which was opened at `content`. Returns whether the kernel is to keep its pages, which it
    /// never does without `may_keep`.
    pub(crate) fn opened(&self, inode: &Arc<Inode>, content: Option<ContentToken>, may_keep: bool) -> bool {
        let ino = inode.ino;
        let token = content.filter(|_| may_keep);
        let mut table = self.table.lock();
        self.doubts.lock().opened(ino);
        if let Some((cached, handles)) = table.open.get_mut(&ino) {
            *handles += 1;
            let cached = cached.clone();
            drop(table);
            return token.is_some() && cached.view().token() == token;
        }
        let is_kept = table.closed.remove(&ino).is_some_and(|closed| Some(closed) == token);
        let Slot { sizes, unapplied, .. } = *table.slot(ino, Bounds::UNKNOWN);
        let sizes = token.filter(|_| is_kept).map_or(sizes, |token| Bounds::exactly(token.size));
        let view = KernelView::opened(content, is_kept, sizes, inode.state().progress());
        table.open.insert(ino, (self.cached_file(inode, view.after(unapplied)), 1));
        is_kept
    }

    /// Counts a handle that another process has opened. The kernel may have any pages and any size.
    pub(crate) fn adopt(&self, inode: &Arc<Inode>) {
        let unknown = || (self.cached_file(inode, KernelView::unknown()), 0);
        self.table.lock().open.entry(inode.ino).or_insert_with(unknown).1 += 1;
        self.doubts.lock().opened(inode.ino);
    }

    fn cached_file(&self, inode: &Arc<Inode>, view: KernelView) -> Arc<CachedFile<S>> {
        Arc::new(CachedFile::new(self.client.clone(), self.kernel.clone(), inode.clone(), view))
    }

    /// Stops counting a handle. `was_delivered` says that the kernel has had it.
    pub(crate) fn closed(&self, ino: Ino, was_delivered: bool) {
        let mut table = self.table.lock();
        let Some((file, handles)) = table.open.get_mut(&ino) else { return };
        *handles -= 1;
        let is_last = *handles == 0;
        let mut view = file.view();
        if was_delivered {
            view.confirm_open();
        }
        let token = view.token();
        let sizes = view.sizes();
        let unapplied = view.unapplied_attributes();
        drop(view);
        if !is_last {
            return;
        }
        table.open.remove(&ino);
        self.doubts.lock().closed(ino);
        *table.slot(ino, sizes) = Slot { ino, sizes, unapplied };
        if let Some(token) = token.filter(|token| sizes == Bounds::exactly(token.size)) {
            table.closed.insert(ino, token);
        }
    }

    /// The kernel has dropped an inode with its pages.
    pub(crate) fn forget(&self, ino: Ino) {
        self.table.lock().closed.remove(&ino);
    }

    /// Renews the leases of the open files that have pages, and never returns.
    ///
    /// The kernel asks nothing before it uses pages for a mapping, `sendfile`, `splice` or `copy_file_range`.
    pub(crate) async fn keep_leases(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_PAGES_EVERY).await;
            for file in self.files_that(|file| file.view().has_pages()) {
                if let Err(error) = file.renew().await {
                    tracing::debug!(%error, "could not check an open file for changes");
                }
            }
        }
    }
}

//! The kernel's pages of the file, and the two ways in which it drops them (`mm/truncate.c`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::PAGE_CELLS;
use super::judge::CLEARED;
use super::schedule::{Schedule, Step};

pub(super) const ALL_CELLS: Range<usize> = 0..usize::MAX;

#[derive(Debug, Default)]
pub(super) struct Data {
    pub(super) cells: [u8; PAGE_CELLS],
    pub(super) is_up_to_date: bool,
}

/// A reader can keep a page that has left the cache.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) index: usize,
    pub(super) data: Mutex<Data>,
    lock: Arc<tokio::sync::Mutex<()>>,
}

impl Page {
    pub(super) fn cells(&self) -> Range<usize> {
        self.index * PAGE_CELLS..(self.index + 1) * PAGE_CELLS
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.data.lock().is_up_to_date
    }

    /// Sets those of these cells that the page has. Returns whether that was the whole page.
    pub(super) fn fill(&self, cells: &Range<usize>, value: u8) -> bool {
        let mut data = self.data.lock();
        self.cells()
            .filter(|cell| cells.contains(cell))
            .for_each(|cell| data.cells[cell % PAGE_CELLS] = value);
        self.cells().all(|cell| cells.contains(&cell))
    }
}

#[derive(Debug)]
pub(super) struct LockedPage {
    pub(super) page: Arc<Page>,
    _guard: OwnedMutexGuard<()>,
}

#[derive(Debug, Default)]
pub(super) struct Pages(Mutex<BTreeMap<usize, Arc<Page>>>);

impl Pages {
    pub(super) fn get(&self, index: usize) -> Option<Arc<Page>> {
        self.0.lock().get(&index).cloned()
    }

    /// Adds a locked page, unless the cache has one.
    pub(super) fn add(&self, index: usize) -> Option<LockedPage> {
        let page = Arc::new(Page { index, data: Mutex::default(), lock: Arc::default() });
        self.0.lock().entry(index).or_insert(page.clone());
        self.try_lock(&page)
    }

    /// Fails if the page is locked, or has left the cache.
    pub(super) fn try_lock(&self, page: &Arc<Page>) -> Option<LockedPage> {
        self.if_cached(page, page.lock.clone().try_lock_owned().ok()?)
    }

    /// Fails if the page has left the cache.
    pub(super) async fn lock(&self, page: &Arc<Page>) -> Option<LockedPage> {
        self.if_cached(page, page.lock.clone().lock_owned().await)
    }

    fn if_cached(&self, page: &Arc<Page>, guard: OwnedMutexGuard<()>) -> Option<LockedPage> {
        let page = self.get(page.index).filter(|cached| Arc::ptr_eq(cached, page))?;
        Some(LockedPage { page, _guard: guard })
    }

    pub(super) async fn lock_or_add(&self, index: usize) -> LockedPage {
        loop {
            let found = match self.get(index) {
                Some(page) => self.lock(&page).await,
                None => self.add(index),
            };
            if let Some(found) = found {
                return found;
            }
        }
    }

    /// The first page that overlaps these cells.
    fn first_in(&self, cells: Range<usize>) -> Option<Arc<Page>> {
        let overlaps = |page: &&Arc<Page>| page.cells().any(|cell| cells.contains(&cell));
        self.0.lock().values().find(overlaps).cloned()
    }

    /// Drops the pages that overlap these cells. `is_blocked` shows when it waits for a locked one.
    pub(super) async fn invalidate(
        &self,
        schedule: &Schedule,
        mut cells: Range<usize>,
        is_blocked: &AtomicBool,
    ) {
        schedule.before(Step::DropPages).await;
        while let Some(page) = self.first_in(cells.clone()) {
            is_blocked.store(true, Ordering::Relaxed);
            if let Some(_locked) = self.lock(&page).await {
                schedule.note("dropped page", page.index);
                self.0.lock().remove(&page.index);
            }
            is_blocked.store(false, Ordering::Relaxed);
            cells.start = page.cells().end;
            if schedule.one_in(4) {
                schedule.before(Step::DropPages).await;
            }
        }
    }

    /// Drops the pages that lie within these cells, and clears the cells in the other pages.
    ///
    /// The model clears pages only after a truncation or a `chmod`, and after a reply that has lowered the size of an open
    /// file. The kernel also does so after a larger size, a reply about a closed file and the fetch for a short `READ`,
    /// and before a write past its size. The mount cannot wait for those steps. The model assumes that they clear no
    /// data that a reader then sees (`docs/limits.md`, "What Linux does not tell the mount").
    pub(super) async fn clear(&self, schedule: &Schedule, mut cells: Range<usize>) {
        while let Some(page) = self.first_in(cells.clone()) {
            let Some(_locked) = self.lock(&page).await else { continue };
            schedule.note("cleared page", format_args!("{} from cell {}", page.index, cells.start));
            if page.cells().all(|cell| cells.contains(&cell)) {
                self.0.lock().remove(&page.index);
            } else {
                page.fill(&cells, CLEARED);
            }
            cells.start = page.cells().end;
        }
    }
}

//! The kernel's reads and page faults (`mm/filemap.c`).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use tokio::sync::RwLock;

use super::kernel::Linux;
use super::mount::Asker;
use super::pages::{Data, LockedPage, Page};
use super::schedule::Step;
use super::{PAGE_CELLS, to_bytes, to_cells};

/// An open file. Each read-ahead shares it, so that `RELEASE` comes last.
pub(super) type OpenFile = Arc<RwLock<()>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Completion {
    /// The thread of the reply unlocks the pages of a read-ahead.
    InReply,
    /// The thread that has sent the request wakes up first.
    ByReader,
}

impl Linux {
    /// Sends a `READ` for consecutive pages.
    async fn fill(&self, pages: Vec<LockedPage>, completion: Completion) -> io::Result<()> {
        let start = pages[0].page.cells().start;
        let cells = start..start + pages.len() * PAGE_CELLS;
        let version = self.attributes.lock().version;
        self.schedule().note("sent a READ", &cells);
        self.schedule().before(Step::Request).await;
        let reply = self.mount.read(cells.clone()).await;
        let bytes = reply.inspect_err(|error| self.schedule().note("failed a READ", error))?;
        let data: Vec<u8> =
            (0..to_cells(bytes.len() as u64)).map(|cell| bytes[to_bytes(cell) as usize]).collect();
        let event = if data.len() < cells.len() { "padded a READ" } else { "filled a READ" };
        self.schedule().note(event, format_args!("{cells:?} with {data:?}"));
        if completion == Completion::ByReader {
            self.schedule().before(Step::WakeReader).await;
        }
        let end = start + data.len();
        let mut attributes = self.attributes.lock();
        if end < cells.end && end < attributes.size && attributes.accepts(version) {
            attributes.version += 1;
            attributes.size = end;
        }
        for LockedPage { page, .. } in &pages {
            let cell = |at: usize| data.get(page.cells().start + at - start).copied().unwrap_or(0);
            *page.data.lock() = Data { cells: std::array::from_fn(cell), is_up_to_date: true };
        }
        Ok(())
    }

    /// Starts to read the missing pages from `first` on. The size may fall after the kernel has looked at it.
    async fn read_ahead(self: &Arc<Self>, file: &OpenFile, first: usize) {
        let end = self.size().div_ceil(PAGE_CELLS).min(first + 1 + self.schedule().below(6));
        self.schedule().before(Step::AddPages).await;
        let mut index = first;
        while index < end {
            let most = if self.schedule().one_in(2) { 1 } else { 1 + self.schedule().below(3) };
            let pages: Vec<_> = (index..end).take(most).map_while(|index| self.pages.add(index)).collect();
            index += pages.len().max(1);
            if !pages.is_empty() {
                let linux = self.clone();
                let file = file.clone().read_owned().await;
                self.schedule().spawn(async move {
                    let _file = file;
                    // A reader requests the pages of a failed read-ahead again.
                    drop(linux.fill(pages, Completion::InReply).await);
                });
            }
        }
    }

    /// Consecutive pages, up to the first that is not up to date.
    fn batch(&self, indexes: Range<usize>) -> Vec<Arc<Page>> {
        let mut batch: Vec<_> = indexes.map_while(|index| self.pages.get(index)).collect();
        batch.truncate(1 + batch.iter().take_while(|page| page.is_up_to_date()).count());
        batch
    }

    /// Collects at least one page. The reader keeps the earlier pages while it waits for the last one.
    async fn collect(self: &Arc<Self>, file: &OpenFile, indexes: Range<usize>) -> io::Result<Vec<Arc<Page>>> {
        loop {
            if self.pages.get(indexes.start).is_none() {
                self.read_ahead(file, indexes.start).await;
            }
            drop(self.pages.add(indexes.start));
            let mut batch = self.batch(indexes.clone());
            let last = batch.pop().unwrap();
            let mut unread = None;
            if last.is_up_to_date() {
                batch.push(last);
            } else if let Some(page) = self.pages.try_lock(&last) {
                unread = Some(page);
            } else {
                self.schedule()
                    .note("waits for page", format_args!("{} after {} pages", last.index, batch.len()));
                // The reader keeps the lock of its only page. Two readers would otherwise pass it to each other for ever.
                unread = self.pages.lock(&last).await.filter(|_| batch.is_empty() && !last.is_up_to_date());
                self.schedule().before(Step::WakeReader).await;
            }
            if let Some(unread) = unread {
                let page = unread.page.clone();
                match self.fill(vec![unread], Completion::ByReader).await {
                    Ok(()) => batch.push(page),
                    Err(error) if batch.is_empty() => return Err(error),
                    Err(_) => {}
                }
            }
            if !batch.is_empty() {
                return Ok(batch);
            }
        }
    }

    /// Appends the cells that it reads to `seen`. They end early at the end of the file, or with an error.
    pub(super) async fn read(
        self: &Arc<Self>,
        file: &OpenFile,
        cells: Range<usize>,
        seen: &mut Vec<u8>,
    ) -> io::Result<()> {
        self.getattr(Asker::Read).await?;
        loop {
            self.schedule().before(Step::CollectPages).await;
            let next = cells.start + seen.len();
            if next >= self.size().min(cells.end) {
                return Ok(());
            }
            let batch = self.collect(file, next / PAGE_CELLS..cells.end.div_ceil(PAGE_CELLS)).await?;
            // Assumes that a reader that is awake keeps its processor until it has checked the size. No request shows a
            // stall here, so a write could raise the size over a padded page (`docs/limits.md`, "After a stall or a
            // suspend").
            let size = self.size();
            self.schedule().note("checked size", size);
            self.schedule().before(Step::CopyPages).await;
            for page in batch {
                let copied = page.cells().filter(|cell| (next..size.min(cells.end)).contains(cell));
                seen.extend(copied.map(|cell| page.data.lock().cells[cell % PAGE_CELLS]));
            }
            if cells.start + seen.len() >= size {
                return Ok(());
            }
        }
    }

    /// A load through a mapping. `None` is the `SIGBUS` past the last page.
    pub(super) async fn load(self: &Arc<Self>, file: &OpenFile, cell: usize) -> io::Result<Option<u8>> {
        let index = cell / PAGE_CELLS;
        while index * PAGE_CELLS < self.size() {
            if let Some(page) = self.pages.get(index).filter(|page| page.is_up_to_date()) {
                return Ok(Some(page.data.lock().cells[cell % PAGE_CELLS]));
            }
            self.collect(file, index..index + 1).await?;
        }
        Ok(None)
    }
}

//! Directory listings. The kernel reads small parts, and the mount fetches large pages from the namespace.

use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use wire::id::{DirCookie, Ino};
use wire::meta::FileKind;

use crate::client::{Client, Listed, ListedEntry, OpenDir, SeenLosses};
use crate::error::Error;

/// Positions before the first entry: after `.` and after `..`.
const DOTS: u64 = 2;

/// An open directory.
#[derive(Debug)]
pub(crate) struct DirHandle {
    pub(crate) ino: Ino,
    pub(crate) seen_losses: SeenLosses,
    page: tokio::sync::Mutex<Page>,
    _open: OpenDir,
}

/// The cached page of the listing.
#[derive(Debug, Default)]
struct Page {
    /// The cookie after which the page starts. `None` before the first fetch.
    after: Option<DirCookie>,
    entries: Vec<ListedEntry>,
    end: bool,
    /// The request for the next page, with the cookie after which that starts.
    next: Option<(DirCookie, JoinHandle<Result<Listed, Error>>)>,
}

/// One entry of a reply to the kernel.
#[derive(Debug)]
pub(crate) struct Line<'a> {
    pub(crate) ino: Ino,
    /// Position after it.
    pub(crate) position: u64,
    pub(crate) name: &'a [u8],
    /// The entry, unless it is `.` or `..`.
    pub(crate) entry: Option<&'a ListedEntry>,
}

impl<'a> Line<'a> {
    fn of(entry: &'a ListedEntry) -> Self {
        let position = entry.cookie.0.saturating_add(DOTS);
        Self { ino: entry.ino, position, name: entry.name.as_bytes(), entry: Some(entry) }
    }

    pub(crate) fn kind(&self) -> FileKind {
        self.entry.map_or(FileKind::Directory, |entry| entry.kind)
    }
}

impl Page {
    /// Replaces the entries with those after a cookie. Returns the parent of the directory.
    async fn fetch(&mut self, client: &Client, dir: Ino, after: DirCookie) -> Result<Ino, Error> {
        let ahead = match self.next.take().filter(|(start, _)| *start == after) {
            Some((_, request)) => request.await.ok().and_then(Result::ok),
            None => None,
        };
        // After a failure the program gets the result of a request of its own.
        let Listed { parent, entries, end } = match ahead {
            Some(listed) => listed,
            None => client.list(dir, after).await?,
        };
        // Many programs read only the start of a directory.
        let last = entries.last().filter(|_| !end && after != DirCookie(0));
        let next = last.map(|last| (last.cookie, client.list_ahead(dir, last.cookie)));
        *self = Page { after: Some(after), entries, end, next };
        Ok(parent)
    }

    /// The index of the entry that follows a cookie, if this page determines it.
    fn index_after(&self, cookie: DirCookie) -> Option<usize> {
        if self.after? == cookie {
            return Some(0);
        }
        self.entries.binary_search_by_key(&cookie, |entry| entry.cookie).ok().map(|at| at + 1)
    }
}

/// An open directory on its way to a successor process. The kernel has its position.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedDir {
    ino: Ino,
    seen_losses: u64,
}

impl DirHandle {
    pub(super) fn save(&self) -> SavedDir {
        let DirHandle { ino, seen_losses, page: _, _open: _ } = self;
        SavedDir { ino: *ino, seen_losses: seen_losses.save() }
    }

    pub(super) fn restore(client: &Client, saved: &SavedDir) -> Self {
        Self { seen_losses: SeenLosses::restore(saved.seen_losses), ..Self::new(client, saved.ino) }
    }

    pub(crate) fn new(client: &Client, ino: Ino) -> Self {
        let (seen_losses, page) = (client.seen_losses(), tokio::sync::Mutex::default());
        Self { ino, seen_losses, page, _open: client.open_dir(ino) }
    }

    /// Passes the entries after `position` to `take`, until it returns `true` (full) or the listing ends. A listing
    /// from the start never uses the cached page.
    pub(crate) async fn list(
        &self,
        client: &Client,
        position: u64,
        mut take: impl FnMut(Line<'_>) -> bool,
    ) -> Result<(), Error> {
        let mut page = self.page.lock().await;
        if position == 0 {
            *page = Page::default();
            if take(Line { ino: self.ino, position: 1, name: b".", entry: None }) {
                return Ok(());
            }
        }
        if position <= 1 {
            let parent = page.fetch(client, self.ino, DirCookie(0)).await?;
            if take(Line { ino: parent, position: DOTS, name: b"..", entry: None }) {
                return Ok(());
            }
        }
        let mut after = DirCookie(position.saturating_sub(DOTS));
        let mut any = false;
        loop {
            let index = match page.index_after(after) {
                Some(index) if index < page.entries.len() || page.end => index,
                _ => {
                    // The reply is not empty, so the kernel requests the rest later.
                    if any {
                        return Ok(());
                    }
                    page.fetch(client, self.ino, after).await?;
                    0
                }
            };
            for entry in &page.entries[index..] {
                if take(Line::of(entry)) {
                    return Ok(());
                }
                any = true;
                after = entry.cookie;
            }
            if page.end || page.entries.is_empty() {
                return Ok(());
            }
        }
    }
}

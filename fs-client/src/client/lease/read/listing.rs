//! Cached listings. One page brings the names of a directory, and read leases on their inodes.
//!
//! 1. A listing is cached with the attributes of its directory, so every change of the directory drops it
//!    (`a_cached_listing_shows_changes_of_other_mounts`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{DirCookie, Ino};
use wire::meta::{
    Attr, DirEntry, FileKind, FileVersions, FsReply, FsRequest, LeasedPage, List, Name, Page, PageStart,
    ReadLeaseGrant, Timestamp,
};
use wire::status::Status;
use wire::version::Added;

use super::super::Namespace;
use super::State;
use crate::client::rpc::{SnapshotDir, is_virtual};
use crate::error::Error;

/// The entries of a first page that comes with their attributes. Attributes cost the leader ten times as much as names,
/// so a directory that is known to be larger gets none.
const FIRST_PAGE: u32 = 256;
/// The entries of any other page. They get attributes only if a program looks them up.
const LATER_PAGE: u32 = 1024;
/// A page without attributes adds no names to the cache if its directory has more entries. Most programs that list so
/// many look none up, and a lookup fetches the names with their attributes.
const MAX_INDEXED_ENTRIES: u64 = 4096;
/// After this time the client stops waiting for a batch of listings, and asks for the one that it needs.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// An entry of a listing, without attributes.
#[derive(Debug, Clone)]
pub(crate) struct ListedEntry {
    pub(crate) name: Name,
    pub(crate) ino: Ino,
    pub(crate) kind: FileKind,
    pub(crate) cookie: DirCookie,
}

/// Consecutive entries of a directory, without attributes.
#[derive(Debug, Clone)]
pub(crate) struct Listed {
    pub(crate) parent: Ino,
    pub(crate) entries: Vec<ListedEntry>,
    /// No entry follows.
    pub(crate) end: bool,
}

impl Listed {
    fn of(page: &Page) -> Self {
        Self::new(page.parent, &page.entries, page.end)
    }

    fn new(parent: Ino, entries: &[DirEntry], end: bool) -> Self {
        let entries = entries.iter().map(|entry| ListedEntry {
            name: entry.name.clone(),
            ino: entry.ino,
            kind: entry.kind,
            cookie: entry.cookie,
        });
        Self { parent, entries: entries.collect(), end }
    }
}

/// The first entries of a directory, as they are while it has this `ctime`.
#[derive(Debug, Clone)]
pub(crate) struct Listing {
    pub(crate) ctime: Timestamp,
    pub(crate) listed: Listed,
}

impl Listing {
    /// Adds a page to a listing, if it begins or continues one.
    pub(crate) fn extend(listing: &mut Option<Box<Self>>, page: &Page) {
        match listing.as_deref_mut().filter(|listing| listing.ctime == page.dir.ctime) {
            Some(Self { listed, .. }) => {
                if listed.entries.last().is_some_and(|last| last.cookie == page.after) {
                    listed.entries.append(&mut Listed::of(page).entries);
                    listed.end = page.end;
                }
            }
            None => {
                let is_first = page.after == DirCookie(0);
                *listing =
                    is_first.then(|| Box::new(Self { ctime: page.dir.ctime, listed: Listed::of(page) }));
            }
        }
    }

    /// The page after a cookie, if the listing reaches that far.
    pub(crate) fn page(&self, after: DirCookie) -> Option<Listed> {
        let Listed { parent, entries, end } = &self.listed;
        let rest = &entries[entries.partition_point(|entry| entry.cookie <= after)..];
        let page = &rest[..rest.len().min(LATER_PAGE as usize)];
        let end = *end && page.len() == rest.len();
        (end || !page.is_empty()).then(|| Listed { parent: *parent, entries: page.to_vec(), end })
    }
}

/// The place of a regular file in a page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    dir: Ino,
    /// The next regular file of the page. In a page with the whole directory, the first one follows the last.
    next: Option<Ino>,
}

impl State {
    /// Caches what a page grants leases on. `asked` is [`State::forgets`] at the request.
    pub(super) fn keep_page(&mut self, page: &Page, leased: &ReadLeaseGrant, asked: u64) {
        let dir = page.dir.ino;
        let is_whole = page.after == DirCookie(0) && page.end;
        let first = page.entries.iter().find(|entry| entry.kind == FileKind::File && entry.attr.is_some());
        let mut next = first.filter(|_| is_whole).map(|entry| entry.ino);
        let mut versions = leased.versions.iter().rev();
        for attr in page.entries.iter().rev().filter_map(|entry| entry.attr.as_ref()) {
            let is_file = attr.kind == FileKind::File;
            // The versions are in the order of the entries.
            let of_file = if is_file { versions.find(|(ino, _)| *ino == attr.ino) } else { None };
            if self.may_keep(attr.ino, asked, 0) {
                let known = self.keep(attr, of_file.map(|(_, versions)| *versions));
                known.position = is_file.then(|| Position { dir, next: next.replace(attr.ino) });
            }
        }
        if !leased.inodes.contains(&page.dir) || !self.may_keep(dir, asked, 0) {
            return;
        }
        let known = self.keep(&page.dir, None);
        let before = known.weight();
        Listing::extend(&mut known.listing, page);
        let (after, is_complete) =
            (known.weight(), known.listing.as_ref().is_some_and(|listing| listing.listed.end));
        self.count = self.count + after - before;
        if page.dir.size <= MAX_INDEXED_ENTRIES || page.entries.iter().any(|entry| entry.attr.is_some()) {
            let names = self.add_names(dir, page.entries.iter().map(|entry| (&entry.name, entry.ino)));
            names.whole |= is_complete && names.known.len() as u64 == page.dir.size;
        }
    }

    /// The same for the pages of a batch.
    pub(super) fn keep_pages(&mut self, pages: &[LeasedPage], asked: u64) {
        for LeasedPage { page, grant } in pages {
            if let Some(grant) = grant.as_ref().filter(|grant| grant.generation == self.row) {
                self.keep_page(page, grant, asked);
            }
        }
    }
}

fn subdirs(page: &Page) -> impl DoubleEndedIterator<Item = Ino> {
    page.entries.iter().filter(|entry| entry.kind == FileKind::Directory).map(|entry| entry.ino)
}

impl Namespace {
    /// The entries of a directory after a cookie, from the cache or from the namespace.
    pub(crate) async fn list(self: &Arc<Self>, dir: Ino, after: DirCookie) -> Result<Listed, Error> {
        if is_virtual(dir) {
            return Box::pin(self.list_virtual(dir, after)).await;
        }
        let is_walk = after == DirCookie(0) && self.leases.walks.lock().enter(dir);
        let cached = || self.leases.read().known(dir)?.listing.as_ref()?.page(after);
        if let Some(listed) = self.list_here(dir, after).or_else(|| self.used(cached())) {
            return Ok(listed);
        }
        // A delegation that is under way brings the listing.
        if self.until_taken(dir).await
            && let Some(listed) = self.list_here(dir, after)
        {
            return Ok(listed);
        }
        if is_walk && let Some(listed) = self.list_with_next_dirs(dir).await {
            return Ok(listed);
        }
        let is_small = || self.last_size(dir).is_none_or(|size| size <= u64::from(FIRST_PAGE));
        let with_attrs = after == DirCookie(0) && self.caches_entries_of(dir) && is_small();
        let max = if with_attrs { FIRST_PAGE } else { LATER_PAGE };
        let page = self.fetch_page(List { dir, start: PageStart::After(after), max, with_attrs }).await?;
        self.leases.walks.lock().add(subdirs(&page));
        Ok(Listed::of(&page))
    }

    /// The same in a snapshot, whose attributes the client caches without a lease.
    async fn list_virtual(&self, ino: Ino, after: DirCookie) -> Result<Listed, Error> {
        // Each snapshot in a snapshot directory would cost a request.
        let with_attrs = SnapshotDir::of(ino).is_none();
        let page = self.fs(FsRequest::ReadDir { ino, after, max: FIRST_PAGE, with_attrs });
        match tokio::try_join!(page, self.fs(FsRequest::LookupParent { ino }))? {
            (FsReply::Entries { entries, end }, FsReply::Attr(parent)) => {
                Ok(Listed::new(parent.ino, &entries, end))
            }
            _ => Err(Error::unexpected("the namespace", "entries and their parent")),
        }
    }

    /// Fetches the first page of a directory, with those of the directories that a walk will reach next. `None` if the
    /// caller has to ask for that page alone.
    async fn list_with_next_dirs(&self, dir: Ino) -> Option<Listed> {
        // The namespace has the present state of a directory, unless this client changes it under a delegation.
        let is_current = |dir| !self.is_own(dir) && self.is_known(dir);
        if !self.leases.read().is_valid() || !is_current(dir) {
            return None;
        }
        let is_cached =
            |dir| self.leases.read().inodes.get(&dir).is_some_and(|known| known.listing.is_some());
        let mut dirs = self.leases.walks.lock().next(|dir| !is_cached(dir) && is_current(dir));
        if dirs.is_empty() {
            return None;
        }
        dirs.insert(0, dir);
        let pages =
            match self.fs_until(FsRequest::ListDirs(Added(dirs)), Instant::now() + BATCH_TIMEOUT).await {
                Ok(FsReply::Pages(Added(pages))) => pages,
                answer => {
                    tracing::debug!(%dir, error = ?answer.err(), "could not list directories ahead");
                    return None;
                }
            };
        self.leases.walks.lock().add(pages.iter().flat_map(|leased| subdirs(&leased.page)));
        pages.first().filter(|leased| leased.page.dir.ino == dir).map(|leased| Listed::of(&leased.page))
    }

    /// Fetches the neighbours of a name that is not cached, if programs are going through its directory. Returns whether
    /// it asked for them.
    pub(crate) async fn look_ahead(&self, dir: Ino, name: &Name) -> Result<bool, Error> {
        let entries = self.last_size(dir);
        let wanted = self.caches_entries_of(dir).then(|| self.leases.scans.lock().missed(dir, entries));
        let Some(max) = wanted.flatten() else { return Ok(false) };
        let list = List { dir, start: PageStart::Near(name.clone()), max, with_attrs: true };
        let fetched = match self.fetch_page(list).await {
            Ok(page) => page.entries.len() as u32,
            // A restricted client may look names up in a directory that it may not list.
            Err(Error::Refused { status: Status::Denied, .. }) => 0,
            Err(error) => return Err(error),
        };
        self.leases.scans.lock().fetched(dir, fetched);
        Ok(true)
    }

    /// Whether read leases on the entries of a directory are of any use.
    fn caches_entries_of(&self, dir: Ino) -> bool {
        self.leases.wanted.load(Ordering::Relaxed) && !self.is_new_here(dir)
    }

    pub(crate) async fn fetch_page(&self, list: List) -> Result<Box<Page>, Error> {
        match self.fs(FsRequest::List(list)).await? {
            FsReply::Page(page) => Ok(page),
            _ => Err(Error::unexpected("the namespace", "a page of a listing")),
        }
    }

    /// The cached listing of a directory. Its lease may have lapsed.
    pub(in crate::client::lease) fn last_listing(&self, dir: Ino) -> Option<Box<Listing>> {
        self.leases.read().inodes.get(&dir)?.listing.clone()
    }

    /// The number of entries that a directory had when it was cached.
    pub(in crate::client::lease) fn last_size(&self, dir: Ino) -> Option<u64> {
        Some(self.leases.read().inodes.get(&dir)?.attr.size)
    }

    /// The directory in which a file was listed.
    pub(crate) fn directory_of(&self, file: Ino) -> Option<Ino> {
        Some(self.leases.read().known(file)?.position?.dir)
    }

    /// Up to `most` cached regular files that follow one in its listing.
    pub(crate) fn files_after(&self, file: Ino, most: usize) -> Vec<(Attr, FileVersions)> {
        let state = self.leases.read();
        let files = std::iter::successors(state.known(file), |known| {
            state.inodes.get(&known.position?.next?).map(Box::as_ref)
        });
        let others = files.skip(1).take_while(|known| known.attr.ino != file);
        others.take(most).filter_map(|known| Some((known.attr.clone(), known.versions?))).collect()
    }
}

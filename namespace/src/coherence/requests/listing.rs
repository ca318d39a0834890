//! Listings that grant read leases on a directory and its entries.
//!
//! 1. An entry has attributes only if it is leased (`listing_leases_only_entries_without_a_holder`).
//! 2. A batch recalls no delegation, and its reply fits a frame (`batch_of_listings_skips_what_it_cannot_lease`,
//!    `delegations_come_with_their_listings`).

use tokio::time::Instant;
use wire::id::{DirCookie, Ino, SessionId};
use wire::meta::{
    Attr, FileVersions, FsReply, FsRequest, LeasedPage, List, MAX_DIR_ENTRIES, MAX_DIRECTORY_BATCH,
    MAX_NAME_BYTES, Page, PageStart, ReadLeaseGrant,
};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::coherence::Coherence;
use crate::coherence::requests::dispatch::RequestHeader;
use crate::coherence::requests::read_leases::Granted;

/// The entries of all pages in a reply take about this many bytes at most. A frame also has space for one more entry
/// and the attributes of each directory.
const BATCH_BYTES: usize = 640 << 10;
/// An upper bound of an entry's size with its attributes and versions, without its name and its ranges of data and holes.
const ENTRY_BYTES: usize = 220;
/// An upper bound of the size of such a range.
const RANGE_BYTES: usize = 18;
/// The entries of a page that no program has asked for yet.
const PAGE_AHEAD: u32 = 256;

/// The state of an inode that no other session writes. Only a regular file has versions.
type Leasable = (Attr, Option<(Ino, FileVersions)>);

/// The pages of one reply.
#[derive(Default)]
struct Pages {
    pages: Vec<LeasedPage>,
    bytes: usize,
}

impl Pages {
    /// How many more entries are sure to fit.
    fn space(&self) -> u32 {
        (BATCH_BYTES.saturating_sub(self.bytes) / (ENTRY_BYTES + MAX_NAME_BYTES)) as u32
    }

    fn push(&mut self, page: LeasedPage) {
        for entry in &page.page.entries {
            let ranges = entry.attr.as_ref().map_or(0, |attr| attr.data.len() + attr.known_holes.len());
            self.bytes += ENTRY_BYTES + entry.name.as_bytes().len() + ranges * RANGE_BYTES;
        }
        self.pages.push(page);
    }

    /// The grant for the reply's payload.
    fn grant(&self) -> Option<ReadLeaseGrant> {
        let generation = self.pages.iter().rev().find_map(|page| page.grant.as_ref())?.generation;
        Some(ReadLeaseGrant { generation, ..ReadLeaseGrant::default() })
    }
}

impl Coherence {
    /// Lists a page. `requester` is the session and its count of cache invalidations.
    pub(super) async fn list_under_lease(&self, requester: (SessionId, u64), list: &List) -> Granted {
        self.before_listing(requester.0).await?;
        let LeasedPage { page, grant } = self.leased_page(requester, list)?;
        Ok((FsReply::Page(Box::new(page)), grant))
    }

    /// Lists the first pages of those directories that can be leased.
    pub(super) async fn list_dirs(&self, requester: (SessionId, u64), dirs: &[Ino]) -> Granted {
        if dirs.len() > MAX_DIRECTORY_BATCH {
            return Err(Status::Malformed);
        }
        self.before_listing(requester.0).await?;
        let mut pages = Pages::default();
        for &dir in dirs {
            if pages.space() < PAGE_AHEAD {
                break;
            }
            if !self.leader.delegations.lock().is_delegated(dir)
                && let Some(page) = self.first_page(requester, dir, PAGE_AHEAD).await?
                && page.grant.is_some()
            {
                pages.push(page);
            }
        }
        let grant = pages.grant();
        Ok((FsReply::Pages(Added(pages.pages)), grant))
    }

    /// Acquires several delegations, and adds the first page of each to the reply.
    pub(super) async fn delegate_with_listings(
        &self,
        header: RequestHeader,
        requester: (SessionId, u64),
        request: FsRequest,
    ) -> Granted {
        let FsReply::Delegations(Added(mut delegated)) = self.fs(header, request).await? else {
            return Err(Status::Malformed);
        };
        // The reply to a retry can name a delegation that has ended since.
        delegated.dirs.retain(|dir| self.leader.delegations.lock().is_held_by(requester.0, *dir));
        for &dir in &delegated.dirs {
            self.leader.read_leases.lock().recall_for_delegation(dir, requester.0, Instant::now());
        }
        self.before_listing(requester.0).await?;
        let mut pages = Pages::default();
        for &dir in &delegated.dirs {
            if let Some(page) =
                self.first_page(requester, dir, pages.space().clamp(1, MAX_DIR_ENTRIES)).await?
            {
                pages.push(page);
            }
        }
        let grant = pages.grant();
        delegated.pages = pages.pages;
        Ok((FsReply::Delegations(Added(delegated)), grant))
    }

    async fn before_listing(&self, session: SessionId) -> Result<(), Status> {
        self.until_leasable(self.session(Some(session))?).await;
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        Ok(())
    }

    /// The first page of a directory in a batch. `None` if it is no directory any more.
    async fn first_page(
        &self,
        requester: (SessionId, u64),
        dir: Ino,
        max: u32,
    ) -> Result<Option<LeasedPage>, Status> {
        // A batch takes milliseconds, and other requests share this thread.
        tokio::task::yield_now().await;
        match self.leased_page(
            requester,
            &List { dir, start: PageStart::After(DirCookie(0)), max, with_attrs: true },
        ) {
            Ok(page) => Ok(Some(page)),
            Err(Status::Fs(_)) => Ok(None),
            Err(status) => Err(status),
        }
    }

    fn leased_page(&self, requester: (SessionId, u64), list: &List) -> Result<LeasedPage, Status> {
        let session = requester.0;
        let read = self.leader.read_leases.lock().change_number();
        let FsReply::Page(mut page) = self.query_local(&FsRequest::List(list.clone()))? else {
            return Err(Status::Malformed);
        };
        let is_delegated = self.leader.delegations.lock().is_held_by(session, list.dir);
        if !is_delegated && !self.leader.read_leases.lock().can_lease(session, list.dir, read, Instant::now())
        {
            // The client has to look each entry up anyway.
            return Ok(LeasedPage { page: *page, grant: None });
        }
        let wanted = page.entries.iter().filter(|_| list.with_attrs);
        let states = wanted.map(|entry| self.leasable(session, entry.ino)).collect::<Result<_, _>>()?;
        let grant = self.lease_page(requester, &mut page, states, read);
        Ok(LeasedPage { page: *page, grant })
    }

    fn leasable(&self, session: SessionId, ino: Ino) -> Result<Option<Leasable>, Status> {
        match self.tree.get_attr(ino) {
            Ok(FsReply::Attr(attr)) => {
                Ok(self.versions_if_leasable(session, &attr).map(|versions| (attr, versions)))
            }
            Ok(_) | Err(Status::Fs(FsError::Stale)) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Leases the directory and those entries that have not changed since `read`, and adds their attributes to the page.
    fn lease_page(
        &self,
        requester: (SessionId, u64),
        page: &mut Page,
        mut states: Vec<Option<Leasable>>,
        read: u64,
    ) -> Option<ReadLeaseGrant> {
        // A delegation that is granted after this recalls the leases.
        let delegations = self.leader.delegations.lock();
        let (mut leases, now) = (self.leader.read_leases.lock(), Instant::now());
        let is_quiet = |ino| {
            !delegations.is_delegated(ino)
                && delegations.none_held_by_others(requester.0, &[ino])
                && leases.can_lease(requester.0, ino, read, now)
        };
        let dir = is_quiet(page.dir.ino).then(|| page.dir.clone());
        states.iter_mut().for_each(|state| _ = state.take_if(|(attr, _)| !is_quiet(attr.ino)));
        let attrs = dir.iter().chain(states.iter().flatten().map(|(attr, _)| attr));
        let inodes: Vec<Ino> = attrs.map(|attr| attr.ino).collect();
        let generation = leases.grant(requester, &inodes, read, now)?;
        let mut grant =
            ReadLeaseGrant { generation, inodes: dir.into_iter().collect(), ..ReadLeaseGrant::default() };
        for (entry, state) in page.entries.iter_mut().zip(states) {
            if let Some((attr, versions)) = state {
                entry.attr = Some(attr);
                grant.versions.extend(versions);
            }
        }
        Some(grant)
    }
}

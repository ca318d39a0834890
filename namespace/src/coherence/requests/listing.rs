//! Listings that grant read leases on a directory and its entries.
//!
//! 1. An entry has attributes only if it is leased (`listing_leases_only_entries_without_a_holder`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{Attr, FileVersions, FsReply, FsRequest, List, Page, ReadLeaseGrant};
use wire::status::{FsError, Status};

use crate::coherence::Coherence;
use crate::sync::lock;

/// The state of an inode that no other session writes. Only a regular file has versions.
type Leasable = (Attr, Option<(Ino, FileVersions)>);

impl Coherence {
    /// Lists a page. `requester` is the session and its count of cache invalidations.
    pub(super) async fn list_under_lease(
        &self,
        requester: (SessionId, u64),
        list: &List,
    ) -> Result<(Box<Page>, Option<ReadLeaseGrant>), Status> {
        let session = self.session(Some(requester.0))?;
        // A session gets no lease while it has an unacknowledged recall, and the reply would wait for that anyway.
        self.until_recalls_acknowledged(&[]).await;
        let read = lock(&self.leader.read_leases).change_number();
        let FsReply::Page(mut page) = self.query(&FsRequest::List(list.clone())).await? else {
            return Err(Status::Malformed);
        };
        let is_delegated = lock(&self.leader.delegations).is_held_by(session, list.dir);
        if !is_delegated && !lock(&self.leader.read_leases).can_lease(session, list.dir, read, Instant::now())
        {
            // The client has to look each entry up anyway.
            return Ok((page, None));
        }
        let wanted = page.entries.iter().filter(|_| list.with_attrs);
        let states = wanted.map(|entry| self.leasable(session, entry.ino)).collect::<Result<_, _>>()?;
        let grant = self.lease_page(requester, &mut page, states, read);
        Ok((page, grant))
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
        let delegations = lock(&self.leader.delegations);
        let (mut leases, now) = (lock(&self.leader.read_leases), Instant::now());
        let mut is_quiet =
            |ino| !delegations.is_delegated(ino) && leases.can_lease(requester.0, ino, read, now);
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

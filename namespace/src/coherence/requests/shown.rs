//! Finds the inodes that a reply shows. The reply waits for their recalls, and for no others
//! (`stopped_holder_delays_only_what_shows_its_inodes`).

use wire::id::Ino;
use wire::meta::{DirEntry, FsReply, FsRequest, LeaseRequest, LeasedPage, ReadLeaseGrant};
use wire::status::{FsError, Status};

/// What a reply shows.
#[derive(Debug)]
pub(super) struct Shown {
    /// The inodes. A mutation also shows those that it changes without naming them, but they all wait for the same
    /// recalls.
    pub(super) inodes: Vec<Ino>,
    /// Whether the reply may depend on any inode, as a total or a path does.
    pub(super) is_everything: bool,
    is_mutation: bool,
}

impl Shown {
    /// The inodes that a request names.
    pub(super) fn by(request: &FsRequest) -> Self {
        use FsRequest as F;
        let mut inodes: Vec<Ino> = request.changed_dirs().chain(request.inode()).collect();
        match request {
            F::TakeDelegation { dir, .. } => inodes.push(*dir),
            F::FlushDelegated { steps, .. } | F::LegacyFlushDelegated { steps, .. } => {
                inodes.extend(steps.iter().flat_map(|step| step.op.inodes()));
            }
            F::Lease(LeaseRequest::Release(grants)) => inodes.extend(grants.iter().map(|(ino, _)| *ino)),
            _ => {}
        }
        let is_everything = matches!(
            request,
            F::StatFs
                | F::PoolSpace(_)
                | F::StatFsAt { .. }
                | F::GetQuota(_)
                | F::ListQuotas
                | F::ListTrashes { .. }
        );
        Self { inodes, is_everything, is_mutation: request.is_mutation() }
    }

    /// Adds the inodes that the reply and its grant describe.
    pub(super) fn add(&mut self, reply: &Result<FsReply, Status>, grant: Option<&ReadLeaseGrant>) {
        self.inodes.extend(grant.iter().flat_map(|grant| &grant.inodes).map(|attr| attr.ino));
        match reply {
            Ok(FsReply::Entries { entries, .. }) => self.add_entries(entries),
            Ok(FsReply::Page(page)) => self.add_entries(&page.entries),
            Ok(FsReply::Pages(pages)) => self.add_pages(&pages.0),
            Ok(FsReply::Delegations(delegated)) => self.add_pages(&delegated.0.pages),
            Ok(FsReply::Changes(page)) => {
                self.inodes.extend(page.changes.iter().map(|(_, change)| change.ino))
            }
            Ok(reply) => self.inodes.extend(reply.attr().map(|attr| attr.ino)),
            // These depend only on the inodes in the request.
            Err(Status::Fs(FsError::Exists | FsError::NotFound | FsError::NoAttribute)) => {}
            // The cause may be a child, an ancestor or a quota.
            Err(Status::Fs(_)) => self.is_everything |= self.is_mutation,
            Err(_) => {}
        }
    }

    fn add_entries(&mut self, entries: &[DirEntry]) {
        self.inodes.extend(entries.iter().filter(|entry| entry.attr.is_some()).map(|entry| entry.ino));
    }

    fn add_pages(&mut self, pages: &[LeasedPage]) {
        for LeasedPage { page, .. } in pages {
            self.inodes.push(page.dir.ino);
            self.add_entries(&page.entries);
        }
    }
}

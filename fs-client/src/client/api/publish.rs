//! The data that a rename, a link or a removal waits for (`docs/internals/durability.md`).
//!
//! 1. A rename or link never becomes durable before the data that it publishes, whichever client wrote that
//!    (`a_rename_waits_for_its_data`, `a_rename_waits_for_the_data_of_another_client`).
//! 2. It waits for no other data (`a_directory_rename_waits_for_no_file_elsewhere`).
//! 3. The namespace knows that a file has data before the file loses a link, because the trash keeps no empty file that
//!    has a writer (`what_was_closed_is_not_removed_as_empty`).

use wire::id::Ino;
use wire::meta::{Attr, FileKind, FsRequest, LeaseRequest, Name};
use wire::version::Added;

use super::Client;
use crate::config::Sharing;
use crate::error::Error;

impl Client {
    /// Rule 1 for the inode of an entry.
    pub(super) async fn sync_entry_before_publishing(&self, parent: Ino, name: &Name) -> Result<(), Error> {
        if !self.may_wait_for_others() && !self.files.table.is_any_active() {
            return Ok(());
        }
        match self.inode_of_entry(parent, name).await? {
            Some(Attr { ino, kind: FileKind::File, size: 1.., .. }) => self.sync_before_publishing(ino).await,
            Some(Attr { ino, kind: FileKind::Directory, size: 1.., .. }) => self.sync_below(ino).await,
            _ => Ok(()),
        }
    }

    /// Rule 1 for an inode that is not a directory.
    pub(super) async fn sync_before_publishing(&self, ino: Ino) -> Result<(), Error> {
        self.sync_own(&[ino]).await?;
        let namespace = self.namespace();
        // Each of these excludes the write leases of other clients.
        let has_no_other_writer = !self.may_wait_for_others()
            || namespace.is_own(ino)
            || self.files.table.get(ino).is_some_and(|inode| self.files.owns(&inode))
            || namespace.known_file(ino).is_some();
        if has_no_other_writer { Ok(()) } else { self.recall_tree(ino).await }
    }

    async fn sync_below(&self, dir: Ino) -> Result<(), Error> {
        if let Some(files) = self.namespace().own_files_below(dir) {
            return self.sync_own(&files).await;
        }
        self.sync_without_recall().await?;
        self.recall_tree(dir).await
    }

    /// Makes durable what the leader cannot recall. It knows neither a lease that was lost, nor one whose file is not
    /// created yet.
    pub(super) async fn sync_without_recall(&self) -> Result<(), Error> {
        let mut lost = self.files.table.active();
        lost.retain(|inode| self.files.update(inode, |state| state.writeback.lease.is_lost()));
        self.files.sync(lost).await?;
        self.namespace().until_all_known().await
    }

    /// Makes this client's writes to some files durable. Inline data that is a delegated operation precedes later ones.
    async fn sync_own(&self, files: &[Ino]) -> Result<(), Error> {
        let mut inodes: Vec<_> = files.iter().filter_map(|ino| self.files.table.get(*ino)).collect();
        inodes.retain(|inode| {
            self.files.write_delegated(inode);
            !inode.state().writeback.is_clean()
        });
        self.files.sync(inodes).await
    }

    fn may_wait_for_others(&self) -> bool {
        self.sharing() == Sharing::Shared
    }

    async fn recall_tree(&self, top: Ino) -> Result<(), Error> {
        match self.done(FsRequest::Lease(LeaseRequest::RecallTree(Added(top)))).await {
            // The operation itself reports that.
            Err(error) if error.is_gone() => Ok(()),
            recalled => recalled,
        }
    }

    /// Rule 3.
    pub(super) async fn flush_before_removal(&self, parent: Ino, name: &Name) -> Result<(), Error> {
        if self.files.does_any_seem_empty()
            && let Some(attr) = self.inode_of_entry(parent, name).await?
            && let Some(inode) = self.files.table.get(attr.ino)
        {
            self.files.write_delegated(&inode);
            let seems_empty = inode.state().seems_empty();
            if seems_empty {
                self.files.write_back_briefly(vec![inode]).await;
            }
        }
        Ok(())
    }

    /// The inode of an entry that an operation is about to change. The operation itself reports a missing entry.
    pub(super) async fn inode_of_entry(&self, parent: Ino, name: &Name) -> Result<Option<Attr>, Error> {
        if let Some(known) = self.known_name(parent, name) {
            return Ok(known);
        }
        match self.look_up(parent, name.clone()).await {
            Err(error) if error.is_gone() => Ok(None),
            found => found.map(Some),
        }
    }
}

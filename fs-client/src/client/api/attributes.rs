//! `stat` and `setattr`.
//!
//! 1. A reply that is older than a flush of this client never hides that flush
//!    (`an_old_answer_does_not_hide_a_report`).
//! 2. A new size or mtime comes after all earlier writes.
//! 3. An exclusive mount sends attribute changes of a file that it is writing with the next flush
//!    (`attributes_of_a_written_file_are_told_with_its_writes`).
//! 4. An mtime that is set after unflushed writes goes with their flush, and the call waits for no commit
//!    (`no_size_or_mtime_is_stored_before_the_commit`). It waits for a flush in flight
//!    (`an_mtime_that_is_set_during_a_flush_is_visible_at_once`).

use std::sync::Arc;

use tokio::time::Instant;
use wire::chunk::MAX_FILE_BYTES;
use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::{Attr, AttrChanges, FsReply, FsRequest, Name, Ownership, SetTime, StatFs};
use wire::status::FsError;

use super::Client;
use crate::client::file::{Content, ContentToken, File, Inode};
use crate::client::lease::Cover;
use crate::error::Error;

/// Whether the namespace is certain to accept changes, so that they can be sent later.
fn can_wait(changes: &AttrChanges) -> bool {
    let valid =
        |time: Option<SetTime>| !matches!(time, Some(SetTime::To(time)) if time.nanos >= 1_000_000_000);
    changes.size.is_none() && valid(changes.atime) && valid(changes.mtime)
}

fn with_content(inode: &Inode, attr: Attr, version: DataVersion, others_write: bool) -> (Attr, Content) {
    let (token, state) = (ContentToken { version, mtime: attr.mtime, size: attr.size }, inode.state());
    let is_stored = (state.stored.versions.data, state.stored.others_write) == (version, others_write);
    let foreign_writes = is_stored.then_some(state.foreign_writes);
    (attr, Content { token, others_write, foreign_writes })
}

impl Client {
    /// Attributes, with every write that has returned on any client.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn getattr(&self, ino: Ino) -> Result<Attr, Error> {
        self.run("getattr", ino, self.get_attr(ino)).await
    }

    /// The same without a request, if a lease or a delegation covers the inode.
    pub(crate) fn known_inode(&self, ino: Ino) -> Option<Attr> {
        self.namespace().known_inode(ino).map(|attr| self.files.view(attr))
    }

    /// The same for a directory entry, which may be known to be absent.
    pub(crate) fn known_name(&self, parent: Ino, name: &Name) -> Option<Option<Attr>> {
        Some(self.namespace().known_name(parent, name)?.map(|attr| self.files.view(attr)))
    }

    /// Offers cached attributes to a borrower, with the end of their lease. Returns whether it took them.
    pub(crate) fn lend(&self, attr: &Attr, takes: impl FnMut(Instant) -> bool) -> bool {
        self.namespace().lend(attr, takes)
    }

    /// The same for an entry that names `ino`, or for its absence.
    pub(crate) fn lend_entry(
        &self,
        entry: (Ino, &Name),
        ino: Option<Ino>,
        takes: impl FnMut(Cover) -> bool,
    ) -> bool {
        self.namespace().lend_entry(entry, ino, takes)
    }

    /// The lease or the delegation that covers an inode, if it shows this mode, owner and group.
    pub(crate) fn cover_of(&self, attr: &Attr) -> Option<Cover> {
        self.namespace().cover_of(attr)
    }

    /// Whether a file is not open for writing here, and has no unflushed change.
    pub(crate) fn is_at_rest(&self, ino: Ino) -> bool {
        self.files.table.get(ino).is_none_or(|inode| {
            let state = inode.state();
            state.writers == 0 && !state.writeback.is_unflushed()
        })
    }

    /// Whether this client has the exclusive write lease of a file, or its delegation.
    pub(crate) fn is_sole_writer(&self, ino: Ino) -> bool {
        self.files.table.get(ino).is_some_and(|inode| self.files.owns(&inode)) || self.namespace().is_own(ino)
    }

    /// Identifies the read leases, if they are valid.
    pub(crate) fn lease_generation(&self) -> Option<(u64, u64)> {
        self.namespace().lease_generation()
    }

    /// Tries to resume the read leases, and identifies them if they are valid then.
    pub(crate) async fn resume_leases(&self) -> Option<(u64, u64)> {
        self.namespace().resume_leases().await
    }

    /// Counts this client's attribute flushes and delegated operations.
    pub(crate) fn changes(&self) -> u64 {
        self.namespace().changes()
    }

    /// Whether an inode is open here, or has a write lease.
    pub(crate) fn is_in_use(&self, ino: Ino) -> bool {
        self.files.table.get(ino).is_some()
    }

    /// The attributes and the content of an open file, if a lease or a delegation shows them.
    pub(crate) fn known_content(&self, inode: &Inode) -> Option<(Attr, Content)> {
        if inode.state().writeback.lease.is_lost() {
            return None;
        }
        let (attr, version) = match self.namespace().known_file(inode.ino) {
            Some((attr, versions)) => (attr, versions.data),
            None if self.files.is_current(inode) => {
                let attr = self.namespace().known_inode(inode.ino)?;
                (attr, inode.state().stored.versions.data)
            }
            None => return None,
        };
        Some(with_content(inode, self.merged(attr), version, false))
    }

    /// The same in any case. The namespace recalls the write leases of other clients for that.
    pub(crate) async fn content(&self, inode: &Arc<Inode>) -> Result<(Attr, Content), Error> {
        if let Some(known) = self.known_content(inode) {
            return Ok(known);
        }
        let work = async {
            let is_fetched = match self.files.make_current(inode).await {
                // Other clients can change the owner and the mode under this client's write lease.
                Ok(()) => !self.files.owns(inode),
                // A server without a majority may not know of a new file.
                Err(error) if error.is_gone() && self.rpc().is_leaderless() => false,
                Err(error) => return Err(error),
            };
            let stored = inode.state().stored.clone();
            let attr = if is_fetched { self.merged(stored.attr) } else { self.get_attr(inode.ino).await? };
            Ok(with_content(inode, attr, stored.versions.data, stored.others_write))
        };
        self.run("getattr", inode.ino, work).await
    }

    /// Sends a request that is answered with attributes.
    pub(super) async fn attr_of(&self, request: FsRequest) -> Result<Attr, Error> {
        self.attr_in(self.namespace().fs(request).await?)
    }

    fn attr_in(&self, reply: FsReply) -> Result<Attr, Error> {
        let FsReply::Attr(attr) = reply else { return Err(Error::unexpected("the namespace", "attributes")) };
        Ok(self.merged(attr))
    }

    /// Adds this client's delegated operations and unflushed writes to a reply.
    pub(super) fn merged(&self, attr: Attr) -> Attr {
        self.files.view(self.namespace().attr_here(attr.ino).unwrap_or(attr))
    }

    pub(super) async fn get_attr(&self, ino: Ino) -> Result<Attr, Error> {
        // Rule 1: the inode stays in memory until the reply is here.
        let inode = self.files.table.enter(ino);
        match self.attr_of(FsRequest::GetAttr { ino }).await {
            // A server without a majority may not know of a new file.
            Err(error) if error.is_gone() && self.rpc().is_leaderless() && inode.state().handles > 0 => {
                Ok(inode.state().view())
            }
            found => found,
        }
    }

    /// Changes attributes; a change of size or time comes after all writes before it.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn setattr(&self, ino: Ino, changes: AttrChanges) -> Result<Attr, Error> {
        self.run("setattr", ino, self.set_attr(None, ino, changes)).await
    }

    /// The same for an inode that still has the ownership against which the caller was checked.
    pub(crate) async fn setattr_checked(
        &self,
        ino: Ino,
        changes: AttrChanges,
        checked: Option<Ownership>,
    ) -> Result<Attr, Error> {
        self.run("setattr", ino, self.set_attr_in((None, checked), None, ino, changes)).await
    }

    /// Changes attributes through an open file: nothing if it has lost a lock.
    ///
    /// # Errors
    /// As [`Client::lookup`]; [`Error::LockLost`].
    pub async fn setattr_through(&self, file: &Arc<File>, changes: AttrChanges) -> Result<Attr, Error> {
        self.run("setattr", file.ino(), self.set_attr(Some(file), file.ino(), changes)).await
    }

    /// Sets attributes on an exclusive mount, where no other client can see a delay. A change to a file that is being
    /// written goes with its next attribute flush, at `fsync` or at the last close, which saves a request. Until then
    /// it is as durable as the writes.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn setattr_behind(&self, ino: Ino, changes: AttrChanges) -> Result<Attr, Error> {
        self.rpc().may_change()?;
        let inode = self.files.table.get(ino).filter(|_| can_wait(&changes) && !self.namespace().is_own(ino));
        match inode.filter(|inode| inode.state().writers > 0) {
            Some(inode) if self.defer(&inode, None, &changes)? => Ok(inode.state().view()),
            _ => self.setattr(ino, changes).await,
        }
    }

    /// Adds changes to the flush of a file's writes. Returns false if no flush is to come.
    fn defer(
        &self,
        inode: &Arc<Inode>,
        through: Option<&File>,
        changes: &AttrChanges,
    ) -> Result<bool, Error> {
        let Ok(_order) = inode.order.try_read() else { return Ok(false) };
        let now = self.now();
        self.files.update(inode, |state| {
            let may_wait = state.may_defer();
            if may_wait {
                state.admit(through)?;
                let at = now.max(state.view().ctime.next());
                state.writeback.defer(changes, at);
            }
            Ok(may_wait)
        })
    }

    /// Rule 4. Returns the changes that are left. They still go to the namespace if there are none, because other
    /// clients have to see a new ctime.
    async fn defer_mtime(
        &self,
        inode: &Arc<Inode>,
        through: Option<&File>,
        changes: AttrChanges,
    ) -> Result<AttrChanges, Error> {
        let is_possible = match changes.mtime {
            None => false,
            Some(SetTime::Now) => true,
            // A glimpse cannot show a time in the future.
            Some(SetTime::To(time)) => time <= self.now(),
        };
        if !is_possible || !can_wait(&changes) || !inode.state().may_defer() {
            return Ok(changes);
        }
        // A flush in flight may take the last unflushed write, and a glimpse would then miss the mtime.
        let _gate = inode.between_flushes().await;
        let mtime = AttrChanges { mtime: changes.mtime, ..AttrChanges::default() };
        let is_deferred = self.defer(inode, through, &mtime)?;
        Ok(if is_deferred { AttrChanges { mtime: None, ..changes } } else { changes })
    }

    pub(super) async fn set_attr(
        &self,
        through: Option<&File>,
        ino: Ino,
        changes: AttrChanges,
    ) -> Result<Attr, Error> {
        self.set_attr_in((None, None), through, ino, changes).await
    }

    /// With a session, the changes depend on data that was read in it. They fail with [`Error::SessionOver`] in another
    /// one. The ownership is no condition under a delegation, which excludes other clients, nor for a size or an mtime
    /// that goes with a flush.
    pub(super) async fn set_attr_in(
        &self,
        (session, checked): (Option<SessionId>, Option<Ownership>),
        through: Option<&File>,
        ino: Ino,
        changes: AttrChanges,
    ) -> Result<Attr, Error> {
        self.rpc().may_change()?;
        if through.is_some() && self.files.depends_on_lock(through) {
            self.files.until_trusted(through).await?;
        }
        through.map_or(Ok(()), File::not_lost)?;
        if changes.size.is_some_and(|size| size > MAX_FILE_BYTES) {
            return Err(FsError::TooLarge.into());
        }
        self.namespace().until_fewer_steps().await;
        let inode = self.files.table.enter(ino);
        if changes.size.is_none() {
            self.files.write_delegated(&inode);
        }
        let changes = self.defer_mtime(&inode, through, changes).await?;
        let follows_writes = {
            let writeback = &inode.state().writeback;
            let is_any_waiting =
                AttrChanges { mtime: None, ..writeback.deferred() } != AttrChanges::default();
            is_any_waiting || (changes.mtime.is_some() && writeback.is_unflushed())
        };
        if changes.size.is_some() || follows_writes {
            let turn = self.files.lease_alone(&inode).await?;
            if let Some(size) = changes.size {
                Box::pin(self.files.uncount_from(&inode, size)).await?;
            }
            self.files.change_attributes((&inode, &turn), through, &changes).await?;
            let state = inode.state();
            return Ok(state.view_of(&state.stored.attr));
        }
        if let Some(attr) = self.namespace().set_attr_here(ino, &changes) {
            return Ok(self.files.view(attr));
        }
        let request = FsRequest::SetAttr { ino, changes, checked: checked.into() };
        let answer = self.namespace().call(request, session, self.rpc().deadline()).await?;
        self.attr_in(answer.reply)
    }

    /// Space and inodes of the whole filesystem, or of the quota of a directory above the inode.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn statfs(&self, ino: Ino) -> Result<StatFs, Error> {
        self.run("statfs", ino, self.room(FsRequest::StatFsAt { ino })).await
    }

    pub(super) async fn room(&self, request: FsRequest) -> Result<StatFs, Error> {
        match self.namespace().fs(request).await? {
            FsReply::StatFs(space) => Ok(space),
            _ => Err(Error::unexpected("the namespace", "space")),
        }
    }
}

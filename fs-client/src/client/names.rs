//! Names and attributes: calls to the namespace, and what local, unreported writes change in
//! the answers.
//!
//! 1. A rename or link never becomes durable before the data it publishes: what this client
//!    has written to the inode is made durable first (`a_rename_waits_for_its_data`).
//! 2. An answer that is older than a report of this client is never the last word
//!    (`an_old_answer_does_not_hide_a_report`).
//! 3. Attributes changed behind the namespace's back are seen here at once, and told with the writes before
//!    them, in one call, at the last close or fsync (`attributes_of_a_written_file_are_told_with_its_writes`).
//! 4. Beside other mounts what was written is told before a file is cut, in a call of its own: were the answer to both lost, it would be written
//!    again, and come after the cut (`a_file_is_not_cut_again_in_another_session`).

use std::sync::Arc;

use bytes::Bytes;
use wire::id::{DirCookie, Ino, SessionId};
use wire::meta::{
    ACL_ACCESS, Attr, AttrChanges, DirEntry, FileKind, FsReply, FsRequest, Name, NewInode, RenameMode,
    SetTime, StatFs, XattrMode,
};

use super::again::Order;
use super::inode::OpenInode;
use super::open::{File, Occasion};
use super::table::User;
use super::{Client, SeenLosses, Shared, guards};
use crate::config::Sharing;
use crate::error::Error;
use crate::locked;
use crate::stuck::part_of_operation;

/// A part of a listing.
#[derive(Debug, Clone, Default)]
pub struct DirPage {
    /// In order.
    pub entries: Vec<DirEntry>,
    /// Nothing comes after the last one.
    pub end: bool,
}

/// Whether a change of attributes can be told later: it must not fail then.
fn can_wait(changes: &AttrChanges) -> bool {
    let valid =
        |time: Option<SetTime>| !matches!(time, Some(SetTime::To(time)) if time.nanos >= 1_000_000_000);
    changes.size.is_none() && valid(changes.atime) && valid(changes.mtime)
}

fn wrong(wanted: &str) -> Error {
    Error::unexpected("the namespace", wanted)
}

impl Shared {
    /// A call that is answered with attributes.
    async fn attr_of(&self, request: FsRequest) -> Result<Attr, Error> {
        self.attr_in(self.fs(request).await?)
    }

    fn attr_in(&self, reply: FsReply) -> Result<Attr, Error> {
        match reply {
            FsReply::Attr(attr) => Ok(self.merged(attr)),
            _ => Err(wrong("attributes")),
        }
    }

    /// What the namespace says and what was done and written here since.
    fn merged(&self, attr: Attr) -> Attr {
        if let Some(own) = self.attr_here(attr.ino) {
            return own;
        }
        match self.in_use(attr.ino) {
            None => attr,
            Some(inode) => {
                let mut state = locked(&inode.state);
                state.absorb(&attr);
                state.view()
            }
        }
    }

    pub(crate) async fn get_attr(&self, ino: Ino) -> Result<Attr, Error> {
        // What is told of the inode meanwhile is not forgotten before an older answer is here.
        let user = User::enter(self, ino);
        let found = self.attr_of(FsRequest::GetAttr { ino }).await;
        if found.as_ref().is_err_and(Error::is_gone) && self.is_leaderless() {
            // Who is left may not have heard of a file that was made a moment before.
            let state = locked(&user.inode.state);
            if state.readers + state.writers > 0 {
                return Ok(state.view());
            }
        }
        found
    }

    pub(crate) async fn look_up(&self, parent: Ino, name: Name) -> Result<Attr, Error> {
        if let Some(Some(ino)) = self.look_up_here(parent, &name) {
            // What was there before is known on under a lease of its own: what is asked of an estate is not.
            match self.get_attr(ino).await {
                // The name may stand for something else by now.
                Err(error) if error.is_gone() => {}
                found => return found,
            }
        }
        let reports = self.table.reports();
        let attr = self.attr_of(FsRequest::Lookup { parent, name }).await?;
        let is_outdated = attr.kind == FileKind::File && self.table.reports() != reports;
        if is_outdated || !(self.is_own(attr.ino) || self.is_known(attr.ino)) {
            // It may be this file that was told of, and forgotten, since the question was answered.
            return self.get_attr(attr.ino).await;
        }
        Ok(attr)
    }

    pub(crate) async fn set_attr(self: &Arc<Self>, ino: Ino, changes: AttrChanges) -> Result<Attr, Error> {
        self.set_attr_through(None, ino, changes, None).await
    }

    /// `known_in`: the changes rest on what others may change, as it was in this session; [`Error::SessionOver`] in another one.
    pub(super) async fn set_attr_through(
        self: &Arc<Self>,
        file: Option<Arc<File>>,
        ino: Ino,
        changes: AttrChanges,
        known_in: Option<SessionId>,
    ) -> Result<Attr, Error> {
        self.may_change()?;
        if let Some(file) = &file {
            self.until_trusted(file).await?;
        }
        self.until_fewer_steps().await;
        let inode = self.in_use(ino);
        if changes.size.is_none() {
            inode.iter().for_each(|inode| self.write_here(inode));
        }
        // Writes that are not told come before it.
        let is_clean = inode.as_ref().is_none_or(|inode| locked(&inode.state).is_clean());
        if is_clean && let Some(attr) = self.set_attr_here(ino, &changes) {
            inode.iter().for_each(|inode| locked(&inode.state).absorb(&attr));
            return Ok(attr);
        }
        let orders = changes.size.is_some() || changes.mtime.is_some();
        let inode = inode.filter(|inode| orders || locked(&inode.state).late.is_some());
        let Some(inode) = inode else {
            let request = FsRequest::SetAttr { ino, changes };
            return match known_in {
                Some(session) => self.attr_in(self.fs_in(session, request).await?),
                None => self.attr_of(request).await,
            };
        };
        // Goes on when the caller does not wait: what it cuts here and there belongs together.
        let shared = self.clone();
        let work = async move { shared.set_attr_in_order(file.as_deref(), &inode, &changes).await };
        self.runtime.spawn(part_of_operation(guards::inherit(work))).await.map_err(|_| Error::Stopping)?
    }

    async fn set_attr_in_order(
        self: &Arc<Self>,
        file: Option<&File>,
        inode: &Arc<OpenInode>,
        changes: &AttrChanges,
    ) -> Result<Attr, Error> {
        // Writes before it must not come after it, in bytes as in times.
        let _alone = inode.order.write().await;
        guards::before_write(inode)?;
        file.map_or(Ok(()), File::not_lost)?;
        if changes.size.is_none()
            && let Some(attr) = self.keep(inode, Occasion::Set(changes)).await?
        {
            return Ok(attr);
        }
        self.flush_inode(inode).await;
        if changes.size.is_some() && self.outside.config.sharing == Sharing::Shared {
            // Rule 4.
            self.report_in(inode, Order::Alone).await?;
        }
        file.map_or(Ok(()), File::not_lost)?;
        let done = self.report_and_set(inode, changes).await;
        let mut state = locked(&inode.state);
        if changes.size.is_some() && matches!(&done, Err(error) if !matches!(error, Error::Fs(_))) {
            state.cut_in_doubt = true;
        }
        done?;
        if let Some(size) = changes.size {
            state.cut_in_doubt = false;
            let kept = state.held.cost();
            state.held.cut(size, u64::MAX);
            self.account_held(kept, state.held.cost());
            // What of an append comes now was asked for by somebody who is gone.
            state.gaps.clear();
            state.version += 1;
        }
        // Nothing was written meanwhile: all there is to know is in the answer.
        let writes = state.writes;
        state.settle_pending(writes);
        Ok(state.view())
    }

    /// The same; if writes before it are to be reported still, it is told together with them, when they are made
    /// durable or the file is closed.
    async fn set_attr_behind(self: &Arc<Self>, ino: Ino, changes: AttrChanges) -> Result<Attr, Error> {
        self.may_change()?;
        match self.in_use(ino) {
            Some(inode) if can_wait(&changes) => {
                self.write_here(&inode);
                match self.put_late(&inode, &changes).await {
                    Some(attr) => Ok(attr),
                    None => self.set_attr(ino, changes).await,
                }
            }
            _ => self.set_attr(ino, changes).await,
        }
    }

    /// Notes a change of attributes, unless there is nothing it could be told with.
    async fn put_late(self: &Arc<Self>, inode: &Arc<OpenInode>, changes: &AttrChanges) -> Option<Attr> {
        if !locked(&inode.state).may_be_late() {
            return None;
        }
        let most_kept = self.most_kept();
        let _alone = match changes.mtime {
            // It goes with them in one call.
            Some(_) if locked(&inode.state).may_be_kept(most_kept) => None,
            // Writes before it must not come after it.
            Some(_) => {
                let alone = inode.order.write().await;
                self.flush_inode(inode).await;
                Some(alone)
            }
            None => None,
        };
        let mut state = locked(&inode.state);
        // The file may have been closed meanwhile.
        if !state.may_be_late() {
            return None;
        }
        state.put_late(changes);
        let attr = state.view();
        let list = !std::mem::replace(&mut state.listed, true);
        drop(state);
        if list {
            self.note_dirty(inode);
        }
        Some(attr)
    }

    /// Makes durable what was written here to an inode that is about to get a name, or has it told before that.
    async fn sync_before_publishing(self: &Arc<Self>, ino: Ino) -> Result<(), Error> {
        let Some(inode) = self.in_use(ino) else { return Ok(()) };
        self.write_here(&inode);
        let is_clean = locked(&inode.state).is_clean();
        if is_clean { Ok(()) } else { self.sync_inode(&inode).await }
    }

    async fn sync_name_before_publishing(self: &Arc<Self>, parent: Ino, name: &Name) -> Result<(), Error> {
        if self.dirty_inodes().is_empty() {
            return Ok(());
        }
        let found = match self.look_up_here(parent, name) {
            Some(None) => return Ok(()),
            Some(Some(ino)) => self.attr_here(ino),
            None => None,
        };
        let found = match found {
            Some(attr) => Ok(attr),
            None => self.look_up(parent, name.clone()).await,
        };
        match found {
            // Any file with unstable data may be below it. Names that are lost are no matter of who renames something.
            Ok(attr) if attr.kind == FileKind::Directory => self.sync_data().await,
            Ok(attr) => self.sync_before_publishing(attr.ino).await,
            // The rename itself finds the right words.
            Err(error) if error.is_gone() => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn rename(
        self: &Arc<Self>,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
    ) -> Result<(), Error> {
        self.may_change()?;
        if matches!(mode, RenameMode::Replace | RenameMode::Whiteout) {
            self.tell_closings().await;
        }
        self.sync_name_before_publishing(parent, &name).await?;
        if mode == RenameMode::Exchange {
            self.sync_name_before_publishing(new_parent, &new_name).await?;
        }
        let _entry = self.enter_dirs([parent, new_parent]).await;
        if let Some(renamed) = self.rename_here((parent, &name), (new_parent, &new_name), mode) {
            return renamed;
        }
        self.done(FsRequest::Rename { parent, name, new_parent, new_name, mode }).await
    }

    async fn link(self: &Arc<Self>, ino: Ino, parent: Ino, name: Name) -> Result<Attr, Error> {
        self.may_change()?;
        self.sync_before_publishing(ino).await?;
        let _entry = self.enter_dirs([parent; 2]).await;
        if self.is_own(ino) && self.attr_here(ino).is_none() {
            // How it is since it was written. Asking for the link itself would give the directory up.
            self.get_attr(ino).await?;
        }
        match self.link_here(ino, (parent, &name)) {
            Some(linked) => linked.map(|attr| self.merged(attr)),
            None => self.attr_of(FsRequest::Link { ino, parent, name }).await,
        }
    }

    /// What there is room for.
    pub(super) async fn room(&self, ino: Ino) -> Result<StatFs, Error> {
        match self.fs(FsRequest::Room { ino }).await? {
            FsReply::StatFs(space) => Ok(space),
            _ => Err(wrong("space")),
        }
    }

    /// A call that is answered with nothing.
    async fn done(&self, request: FsRequest) -> Result<(), Error> {
        match self.fs(request).await? {
            FsReply::Done | FsReply::Attr(_) => Ok(()),
            _ => Err(wrong("done")),
        }
    }

    async fn read_dir(
        &self,
        ino: Ino,
        after: DirCookie,
        max: u32,
        with_attrs: bool,
    ) -> Result<DirPage, Error> {
        match self.fs(FsRequest::ReadDir { ino, after, max, with_attrs }).await? {
            FsReply::Entries { mut entries, end } => {
                for entry in &mut entries {
                    entry.attr = entry.attr.take().map(|attr| self.merged(attr));
                }
                Ok(DirPage { entries, end })
            }
            _ => Err(wrong("entries")),
        }
    }

    /// After a change of extended attributes: how many there are now.
    async fn recount_xattrs(&self, ino: Ino) {
        if let Some(inode) = self.in_use(ino) {
            let mut state = locked(&inode.state);
            // Unknown until somebody looks: then nobody skips asking for one that exists.
            state.attr.xattrs = u32::MAX;
            state.harmless_xattrs = None;
        }
    }

    /// Before an access control list is looked at or changed: permission bits that are still to be told are
    /// a part of it.
    async fn tell_mode(self: &Arc<Self>, ino: Ino, name: &[u8]) -> Result<(), Error> {
        match self.in_use(ino) {
            Some(inode) if name == ACL_ACCESS && locked(&inode.state).late.is_some() => {
                self.sync_inode(&inode).await
            }
            _ => Ok(()),
        }
    }

    /// After one was changed: the permission bits are others.
    async fn learn_mode(&self, ino: Ino, name: &[u8]) -> Result<(), Error> {
        match self.in_use(ino) {
            Some(_) if name == ACL_ACCESS => self.get_attr(ino).await.map(drop),
            _ => Ok(()),
        }
    }
}

/// The same at once, where nothing has to be waited for; `None` if something has.
impl Client {
    pub(crate) fn try_mkdir(&self, parent: Ino, name: &Name, new: &NewInode) -> Option<Result<Attr, Error>> {
        if self.shared.works_here() { self.shared.mkdir_here(parent, name, new) } else { None }
    }

    pub(crate) fn try_unlink(&self, parent: Ino, name: &Name) -> Option<Result<(), Error>> {
        let is_free = self.shared.works_here() && !self.shared.closings.is_any();
        if is_free { self.shared.unlink_here(parent, name) } else { None }
    }

    pub(crate) fn try_rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
    ) -> Option<Result<(), Error>> {
        let is_clean = self.shared.works_here() && self.shared.dirty_inodes().is_empty();
        if is_clean { self.shared.rename_here(from, to, mode) } else { None }
    }

    /// For a directory that is opened now: see [`Client::sync_dir`].
    pub(crate) fn seen_losses(&self) -> SeenLosses {
        self.shared.estates.losses.seen()
    }

    /// `fsync` of an open directory: returns when all names that were changed through this client are durable.
    ///
    /// # Errors
    /// [`Error::Deadline`], and what came of changes that were lost with a session.
    pub(crate) async fn sync_dir(&self, ino: Ino, seen: &SeenLosses) -> Result<(), Error> {
        let work = self.shared.sync_names(self.shared.estates.losses.told(), Some((ino, seen)));
        self.shared.operations.run("fsync", ino, work).await
    }
}

impl Client {
    /// The inode of a name.
    ///
    /// # Errors
    /// As of every call here: what the namespace says, or that it can't be reached.
    pub async fn lookup(&self, parent: Ino, name: Name) -> Result<Attr, Error> {
        self.shared.operations.run("lookup", parent, self.shared.look_up(parent, name)).await
    }

    /// How often the namespace was told something of an inode from here.
    pub(crate) fn reports(&self) -> u64 {
        self.shared.table.reports()
    }

    /// Whether nothing was done here to an inode that its attributes don't say, which were asked for when there were so many reports.
    pub(crate) fn knows_no_more(&self, ino: Ino, reports: u64) -> bool {
        self.shared.table.reports() == reports && !self.is_in_use(ino)
    }

    /// Whether an inode is open here, or something is still to be done for it.
    pub(crate) fn is_in_use(&self, ino: Ino) -> bool {
        self.shared.in_use(ino).is_some()
    }

    /// Whether a file that is in use here may have been written to, though its time of modification does not say so.
    pub(crate) fn is_mtime_in_doubt(&self, ino: Ino) -> bool {
        self.shared.in_use(ino).is_some_and(|inode| locked(&inode.state).mtime_in_doubt)
    }

    /// The parent of a directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn lookup_parent(&self, ino: Ino) -> Result<Attr, Error> {
        let work = self.shared.attr_of(FsRequest::LookupParent { ino });
        self.shared.operations.run("lookup", ino, work).await
    }

    /// Attributes, with what was written here and not reported yet.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn getattr(&self, ino: Ino) -> Result<Attr, Error> {
        self.shared.operations.run("getattr", ino, self.shared.get_attr(ino)).await
    }

    /// Changes attributes; a change of size or time comes after all writes before it.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn setattr(&self, ino: Ino, changes: AttrChanges) -> Result<Attr, Error> {
        self.shared.operations.run("setattr", ino, self.shared.set_attr(ino, changes)).await
    }

    /// The same through an open file: nothing if it has lost a lock.
    ///
    /// # Errors
    /// As [`Client::lookup`]; [`Error::LockLost`].
    pub async fn setattr_through(&self, file: &Arc<File>, changes: AttrChanges) -> Result<Attr, Error> {
        let work = self.shared.set_attr_through(Some(file.clone()), file.ino(), changes, None);
        self.shared.operations.run("setattr", file.ino(), work).await
    }

    /// The same for the only mount of a cluster: nobody else can see whether the namespace knows it yet. A change
    /// of a file that is being written waits until its writes are reported, at the next fsync or at the last
    /// close, and saves a call of its own; until then it is as durable as they are.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn setattr_behind(&self, ino: Ino, changes: AttrChanges) -> Result<Attr, Error> {
        self.shared.operations.run("setattr", ino, self.shared.set_attr_behind(ino, changes)).await
    }

    /// Makes a directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn mkdir(&self, parent: Ino, name: Name, new: NewInode) -> Result<Attr, Error> {
        let work = async {
            let _entry = self.shared.enter_dirs([parent; 2]).await;
            match self.shared.mkdir_here(parent, &name, &new) {
                Some(made) => made,
                None => self.shared.attr_of(FsRequest::Mkdir { parent, name, new }).await,
            }
        };
        self.shared.operations.run("mkdir", parent, work).await
    }

    /// Makes a regular file without opening it, a pipe, a socket or a device.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn mknod(
        &self,
        parent: Ino,
        name: Name,
        new: NewInode,
        kind: FileKind,
        rdev: u32,
    ) -> Result<Attr, Error> {
        let work = async {
            let _entry = self.shared.enter_dirs([parent; 2]).await;
            match self.shared.mknod_here(parent, &name, &new, kind) {
                Some(made) => made,
                None => self.shared.attr_of(FsRequest::Mknod { parent, name, new, kind, rdev }).await,
            }
        };
        self.shared.operations.run("mknod", parent, work).await
    }

    /// Makes a symbolic link.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn symlink(
        &self,
        parent: Ino,
        name: Name,
        target: Bytes,
        new: NewInode,
    ) -> Result<Attr, Error> {
        let work = async {
            let _entry = self.shared.enter_dirs([parent; 2]).await;
            match self.shared.symlink_here(parent, &name, &target, &new) {
                Some(made) => made,
                None => self.shared.attr_of(FsRequest::Symlink { parent, name, target, new }).await,
            }
        };
        self.shared.operations.run("symlink", parent, work).await
    }

    /// Where a symbolic link points.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn readlink(&self, ino: Ino) -> Result<Bytes, Error> {
        self.shared
            .operations
            .run("readlink", ino, async {
                match self.shared.fs(FsRequest::Readlink { ino }).await? {
                    FsReply::Target(target) => Ok(target),
                    _ => Err(wrong("a target")),
                }
            })
            .await
    }

    /// Gives an inode one more name; its data is durable before.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn link(&self, ino: Ino, parent: Ino, name: Name) -> Result<Attr, Error> {
        self.shared.operations.run("link", ino, self.shared.link(ino, parent, name)).await
    }

    /// Removes a name that is not a directory's.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn unlink(&self, parent: Ino, name: Name) -> Result<(), Error> {
        let work = async {
            self.shared.tell_closings().await;
            let _entry = self.shared.enter_dirs([parent; 2]).await;
            match self.shared.unlink_here(parent, &name) {
                Some(removed) => removed,
                None => self.shared.done(FsRequest::Unlink { parent, name }).await,
            }
        };
        self.shared.operations.run("unlink", parent, work).await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn rmdir(&self, parent: Ino, name: Name) -> Result<(), Error> {
        let work = async {
            let _entry = self.shared.enter_dirs([parent; 2]).await;
            match self.shared.rmdir_here(parent, &name) {
                Some(removed) => removed,
                None => self.shared.done(FsRequest::Rmdir { parent, name }).await,
            }
        };
        self.shared.operations.run("rmdir", parent, work).await
    }

    /// Renames; the data of what gets the new name is durable before.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn rename(
        &self,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
    ) -> Result<(), Error> {
        let work = self.shared.rename(parent, name, new_parent, new_name, mode);
        self.shared.operations.run("rename", parent, work).await
    }

    /// A part of a listing, without `.` and `..`, after a cookie (0: from the start).
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn readdir(
        &self,
        ino: Ino,
        after: DirCookie,
        max: u32,
        with_attrs: bool,
    ) -> Result<DirPage, Error> {
        let work = self.shared.read_dir(ino, after, max, with_attrs);
        self.shared.operations.run("readdir", ino, work).await
    }

    /// The value of an extended attribute.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn getxattr(&self, ino: Ino, name: Bytes) -> Result<Bytes, Error> {
        self.shared
            .operations
            .run("getxattr", ino, async {
                self.shared.tell_mode(ino, &name).await?;
                match self.shared.fs(FsRequest::GetXattr { ino, name }).await? {
                    FsReply::Value(value) => Ok(value),
                    _ => Err(wrong("a value")),
                }
            })
            .await
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn setxattr(&self, ino: Ino, name: Bytes, value: Bytes, mode: XattrMode) -> Result<(), Error> {
        let work = async {
            self.shared.tell_mode(ino, &name).await?;
            self.shared.recount_xattrs(ino).await;
            let request = FsRequest::SetXattr { ino, name: name.clone(), value, mode };
            let done = self.shared.done(request).await;
            self.shared.recount_xattrs(ino).await;
            done.and(self.shared.learn_mode(ino, &name).await)
        };
        self.shared.operations.run("setxattr", ino, work).await
    }

    /// Names of extended attributes.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn listxattr(&self, ino: Ino) -> Result<Vec<Bytes>, Error> {
        self.shared
            .operations
            .run("listxattr", ino, async {
                match self.shared.fs(FsRequest::ListXattr { ino }).await? {
                    FsReply::Names(names) => Ok(names),
                    _ => Err(wrong("names")),
                }
            })
            .await
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn removexattr(&self, ino: Ino, name: Bytes) -> Result<(), Error> {
        let work = async {
            self.shared.tell_mode(ino, &name).await?;
            let done = self.shared.done(FsRequest::RemoveXattr { ino, name }).await;
            self.shared.recount_xattrs(ino).await;
            done
        };
        self.shared.operations.run("removexattr", ino, work).await
    }

    /// Whether it is known without asking that an inode has no extended attributes.
    pub(crate) fn has_no_xattrs(&self, ino: Ino) -> bool {
        self.shared.in_use(ino).is_some_and(|inode| locked(&inode.state).attr.xattrs == 0)
    }

    /// Space and inodes: of the whole filesystem, or what a directory above the inode may hold.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn statfs(&self, ino: Ino) -> Result<StatFs, Error> {
        self.shared.operations.run("statfs", ino, self.shared.room(ino)).await
    }
}

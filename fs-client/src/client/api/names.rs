//! Metadata operations on directory entries.

use bytes::Bytes;
use tokio::task::JoinHandle;
use wire::id::{DirCookie, Ino};
use wire::meta::{
    Attr, DirEntry, FileKind, FsReply, FsRequest, KernelCheck, Name, NewInode, Ownership, RenameMode,
    TRASH_NAME,
};
use wire::status::FsError;
use wire::version::Since;

use super::Client;
use crate::client::lease::{Listed, Need, OpenDir};
use crate::client::rpc::is_virtual;
use crate::error::Error;

/// A part of a listing.
#[derive(Debug, Clone, Default)]
pub struct DirPage {
    /// In order.
    pub entries: Vec<DirEntry>,
    /// Nothing comes after the last one.
    pub end: bool,
}

impl Client {
    /// The inode of a name.
    ///
    /// # Errors
    /// The namespace rejects the request or is unreachable. This holds for every operation of the client.
    pub async fn lookup(&self, parent: Ino, name: Name) -> Result<Attr, Error> {
        self.run("lookup", parent, self.look_up(parent, name)).await
    }

    /// The parent of a directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn lookup_parent(&self, ino: Ino) -> Result<Attr, Error> {
        self.run("lookup", ino, self.attr_of(FsRequest::LookupParent { ino })).await
    }

    /// Makes a directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn mkdir(&self, parent: Ino, name: Name, new: NewInode) -> Result<Attr, Error> {
        let work = async {
            let _entry = self.namespace().enter_dirs([parent; 2]).await;
            match self.namespace().mkdir_here(parent, &name, &new) {
                Some(made) => made,
                None => self.attr_of(FsRequest::Mkdir { parent, name, new }).await,
            }
        };
        self.run("mkdir", parent, work).await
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
            let _entry = self.namespace().enter_dirs([parent; 2]).await;
            match self.namespace().mknod_here(parent, &name, &new, kind) {
                Some(made) => made,
                None => self.attr_of(FsRequest::Mknod { parent, name, new, kind, rdev }).await,
            }
        };
        self.run("mknod", parent, work).await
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
            let _entry = self.namespace().enter_dirs([parent; 2]).await;
            match self.namespace().symlink_here(parent, &name, &target, &new) {
                Some(made) => made,
                None => self.attr_of(FsRequest::Symlink { parent, name, target, new }).await,
            }
        };
        self.run("symlink", parent, work).await
    }

    /// Where a symbolic link points.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn readlink(&self, ino: Ino) -> Result<Bytes, Error> {
        self.run("readlink", ino, async {
            match self.namespace().fs(FsRequest::Readlink { ino }).await? {
                FsReply::Target(target) => Ok(target),
                _ => Err(Error::unexpected("the namespace", "a target")),
            }
        })
        .await
    }

    /// Gives an inode one more name; its data is durable before.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn link(&self, ino: Ino, parent: Ino, name: Name) -> Result<Attr, Error> {
        self.link_checked(ino, (parent, name), None).await
    }

    /// The same for an inode that still has the ownership against which the caller was checked.
    pub(crate) async fn link_checked(
        &self,
        ino: Ino,
        (parent, name): (Ino, Name),
        checked: Option<Ownership>,
    ) -> Result<Attr, Error> {
        self.run("link", ino, self.add_link(ino, parent, name, checked)).await
    }

    /// Removes a name that is not a directory's.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn unlink(&self, parent: Ino, name: Name) -> Result<(), Error> {
        self.unlink_checked(parent, name, None).await
    }

    /// The same after the kernel has checked the permissions.
    pub(crate) async fn unlink_checked(
        &self,
        parent: Ino,
        name: Name,
        checked: Option<KernelCheck>,
    ) -> Result<(), Error> {
        let checked = Since(checked.map(Box::new));
        let work = async {
            self.flush_before_removal(parent, &name).await?;
            self.namespace().before_removal(parent);
            let _entry = self.namespace().enter_dirs([parent; 2]).await;
            self.namespace().before_file_change(parent, &name).await;
            match self.namespace().unlink_here(parent, &name, checked.0.as_deref()) {
                Some(removed) => removed,
                None => self.done(FsRequest::Unlink { parent, name, checked }).await,
            }
        };
        self.run("unlink", parent, work).await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn rmdir(&self, parent: Ino, name: Name) -> Result<(), Error> {
        self.rmdir_checked(parent, name, None).await
    }

    /// The same after the kernel has checked the permissions.
    pub(crate) async fn rmdir_checked(
        &self,
        parent: Ino,
        name: Name,
        checked: Option<KernelCheck>,
    ) -> Result<(), Error> {
        let checked = Since(checked.map(Box::new));
        let work = async {
            self.keep_snapshot_dir(parent, &name).await?;
            self.namespace().before_removal(parent);
            self.namespace().before_subdir_change(parent, &name).await;
            let _entry = self.namespace().enter_dirs([parent; 2]).await;
            match self.namespace().rmdir_here(parent, &name, checked.0.as_deref()) {
                Some(removed) => removed,
                None => self.done(FsRequest::Rmdir { parent, name, checked }).await,
            }
        };
        self.run("rmdir", parent, work).await
    }

    /// Renames an entry, after making the data at or below it durable, whichever client wrote it.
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
        self.rename_checked((parent, name), (new_parent, new_name), mode, None).await
    }

    /// The same after the kernel has checked the permissions.
    pub(crate) async fn rename_checked(
        &self,
        (parent, name): (Ino, Name),
        (new_parent, new_name): (Ino, Name),
        mode: RenameMode,
        checked: Option<KernelCheck>,
    ) -> Result<(), Error> {
        let work = self.move_link(parent, name, new_parent, new_name, mode, checked);
        self.run("rename", parent, work).await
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
        let work = self.read_dir(ino, after, max, with_attrs);
        self.run("readdir", ino, work).await
    }
}

impl Client {
    pub(super) async fn look_up(&self, parent: Ino, name: Name) -> Result<Attr, Error> {
        if is_virtual(parent) {
            return self.attr_of(FsRequest::Lookup { parent, name }).await;
        }
        if let Some(dir) = self.snapshot_dir_at(parent, &name).await? {
            return Ok(dir);
        }
        let namespace = self.namespace();
        if name.as_bytes() == TRASH_NAME {
            // A removal under a delegation adds an entry to the trash when the namespace applies it.
            namespace.until_all_known().await?;
        }
        let is_known_here = namespace
            .look_up_here(parent, &name)
            .is_some_and(|ino| ino.is_none_or(|ino| namespace.is_own(ino)));
        if !is_known_here
            && namespace.look_ahead(parent, &name).await?
            && let Some(known) = self.known_name(parent, &name)
        {
            return known.ok_or(FsError::NotFound.into());
        }
        if let Some(Some(ino)) = namespace.look_up_here(parent, &name) {
            // An inode that is older than the delegation gets a read lease of its own this way.
            match self.get_attr(ino).await {
                // The entry may have changed meanwhile.
                Err(error) if error.is_gone() => {}
                found => return found,
            }
        }
        let changes = namespace.changes();
        let attr = self.attr_of(FsRequest::Lookup { parent, name }).await?;
        if attr.kind == FileKind::File {
            namespace.note_file_lookup(parent);
        }
        // The client may have flushed this file and forgotten it while the reply was under way.
        let may_be_old = attr.kind == FileKind::File && namespace.changes() != changes;
        if may_be_old || !(namespace.is_own(attr.ino) || namespace.is_known(attr.ino)) {
            return self.get_attr(attr.ino).await;
        }
        Ok(attr)
    }

    /// The entries after a cookie, without attributes. The client caches them under a read lease.
    pub(crate) async fn list(&self, ino: Ino, after: DirCookie) -> Result<Listed, Error> {
        self.run("readdir", ino, self.namespace().list(ino, after)).await
    }

    /// The same in the background, for a page that a program is about to read.
    pub(crate) fn list_ahead(&self, ino: Ino, after: DirCookie) -> JoinHandle<Result<Listed, Error>> {
        let client = self.clone();
        self.rpc().runtime.spawn(async move { client.list(ino, after).await })
    }

    /// Records that a program has a directory open.
    pub(crate) fn open_dir(&self, ino: Ino) -> OpenDir {
        self.namespace().open_dir(ino)
    }

    async fn move_link(
        &self,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
        checked: Option<KernelCheck>,
    ) -> Result<(), Error> {
        let checked = Since(checked.map(Box::new));
        self.rpc().may_change()?;
        self.keep_snapshot_dir(parent, &name).await?;
        self.keep_snapshot_dir(new_parent, &new_name).await?;
        if matches!(mode, RenameMode::Replace | RenameMode::Whiteout) {
            self.flush_before_removal(new_parent, &new_name).await?;
        }
        self.sync_entry_before_publishing(parent, &name).await?;
        if mode == RenameMode::Exchange {
            self.sync_entry_before_publishing(new_parent, &new_name).await?;
        }
        if parent == new_parent {
            self.namespace().before_subdir_change(parent, &name).await;
        }
        let _entry = self.namespace().enter_dirs([parent, new_parent]).await;
        if parent == new_parent {
            self.namespace().before_file_change(parent, &name).await;
            self.namespace().before_file_change(parent, &new_name).await;
        }
        match self.namespace().rename_here(
            (parent, &name),
            (new_parent, &new_name),
            mode,
            checked.0.as_deref(),
        ) {
            Some(renamed) => renamed,
            None => self.done(FsRequest::Rename { parent, name, new_parent, new_name, mode, checked }).await,
        }
    }

    async fn add_link(
        &self,
        ino: Ino,
        parent: Ino,
        name: Name,
        checked: Option<Ownership>,
    ) -> Result<Attr, Error> {
        self.rpc().may_change()?;
        self.sync_before_publishing(ino).await?;
        // The namespace gives a first link only to a file whose write lease the client holds.
        let unnamed = self.files.table.get(ino).filter(|inode| {
            Some(inode.state()).is_some_and(|state| state.writers > 0 && state.latest.nlink == 0)
        });
        let _turn = match &unnamed {
            Some(inode) => Some(self.files.lease(inode, Need::Exclusive).await?),
            None => None,
        };
        let namespace = self.namespace();
        let _entry = namespace.enter_dirs([parent; 2]).await;
        if namespace.is_own(ino) && namespace.attr_here(ino).is_none() {
            // The delegation needs the attributes. A request for the link itself would end it.
            self.get_attr(ino).await?;
        }
        match namespace.link_here(ino, (parent, &name)) {
            Some(linked) => linked.map(|attr| self.merged(attr)),
            None => self.attr_of(FsRequest::Link { ino, parent, name, checked: checked.into() }).await,
        }
    }

    async fn read_dir(
        &self,
        ino: Ino,
        after: DirCookie,
        max: u32,
        with_attrs: bool,
    ) -> Result<DirPage, Error> {
        if with_attrs {
            // The request itself follows only the delegated operations on the directory, and not those on its entries.
            self.namespace().until_all_known().await?;
        }
        let FsReply::Entries { mut entries, end } =
            self.namespace().fs(FsRequest::ReadDir { ino, after, max, with_attrs }).await?
        else {
            return Err(Error::unexpected("the namespace", "entries"));
        };
        for entry in &mut entries {
            entry.attr = entry.attr.take().map(|attr| self.merged(attr));
        }
        Ok(DirPage { entries, end })
    }
}

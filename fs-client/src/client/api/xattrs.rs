//! Extended attributes, and the flags of `chattr`, which are stored as one.

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{ACL_ACCESS, FLAGS_XATTR, FileFlags, FsReply, FsRequest, Ownership, XattrMode};
use wire::status::FsError;

use super::Client;
use crate::error::Error;

impl Client {
    /// The value of an extended attribute.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn getxattr(&self, ino: Ino, name: Bytes) -> Result<Bytes, Error> {
        let work = async {
            self.flush_mode(ino, &name).await?;
            self.namespace().fetch_xattr(ino, name).await?.ok_or(FsError::NoAttribute.into())
        };
        self.run("getxattr", ino, work).await
    }

    /// The same without a request, if a lease or a delegation covers the attribute or its absence.
    pub(crate) fn known_xattr(&self, ino: Ino, name: &[u8]) -> Option<Result<Bytes, Error>> {
        Some(self.namespace().known_xattr(ino, name)?.ok_or(FsError::NoAttribute.into()))
    }

    /// Whether a file that is in use had no extended attributes when the namespace last answered about it.
    pub(crate) fn has_no_xattrs(&self, ino: Ino) -> bool {
        self.files.table.get(ino).is_some_and(|inode| inode.state().latest.xattrs == 0)
    }

    /// Names of extended attributes.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn listxattr(&self, ino: Ino) -> Result<Vec<Bytes>, Error> {
        if self.namespace().known_inode(ino).is_some_and(|attr| attr.xattrs == 0) {
            return Ok(Vec::new());
        }
        match self.run("listxattr", ino, self.namespace().fs(FsRequest::ListXattr { ino })).await? {
            FsReply::Names(names) => Ok(names),
            _ => Err(Error::unexpected("the namespace", "names")),
        }
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn setxattr(&self, ino: Ino, name: Bytes, value: Bytes, mode: XattrMode) -> Result<(), Error> {
        self.setxattr_checked(ino, (name, value), mode, None).await
    }

    /// The same for an inode that still has the ownership against which the caller was checked.
    pub(crate) async fn setxattr_checked(
        &self,
        ino: Ino,
        (name, value): (Bytes, Bytes),
        mode: XattrMode,
        checked: Option<Ownership>,
    ) -> Result<(), Error> {
        let request = FsRequest::SetXattr { ino, name: name.clone(), value, mode, checked: checked.into() };
        self.run("setxattr", ino, self.change_xattr(ino, &name, request)).await
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn removexattr(&self, ino: Ino, name: Bytes) -> Result<(), Error> {
        self.removexattr_checked(ino, name, None).await
    }

    /// The same for an inode that still has the ownership against which the caller was checked.
    pub(crate) async fn removexattr_checked(
        &self,
        ino: Ino,
        name: Bytes,
        checked: Option<Ownership>,
    ) -> Result<(), Error> {
        let request = FsRequest::RemoveXattr { ino, name: name.clone(), checked: checked.into() };
        self.run("removexattr", ino, self.change_xattr(ino, &name, request)).await
    }

    /// The immutable and append-only flags of a file or directory.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn flags(&self, ino: Ino) -> Result<FileFlags, Error> {
        let value = match self.known_xattr(ino, FLAGS_XATTR) {
            Some(known) => known,
            None => self.getxattr(ino, Bytes::from_static(FLAGS_XATTR)).await,
        };
        match value {
            Err(Error::Fs(FsError::NoAttribute)) => Ok(FileFlags::default()),
            value => {
                FileFlags::decode(&value?).ok_or_else(|| Error::unexpected("the namespace", "valid flags"))
            }
        }
    }

    /// Sets them. They apply on all clients when this returns, also to files that are open.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn set_flags(&self, ino: Ino, flags: FileFlags) -> Result<(), Error> {
        let name = Bytes::from_static(FLAGS_XATTR);
        let set = match flags.any() {
            true => self.setxattr(ino, name, Bytes::copy_from_slice(&flags.encode()), XattrMode::Any).await,
            false => self.removexattr(ino, name).await,
        };
        if matches!(set, Err(Error::Fs(FsError::NoAttribute))) { Ok(()) } else { set }
    }

    async fn change_xattr(&self, ino: Ino, name: &[u8], request: FsRequest) -> Result<(), Error> {
        self.flush_mode(ino, name).await?;
        let inode = self.files.table.enter(ino);
        // The next grant of the write lease brings the new flags.
        let _alone = if name == FLAGS_XATTR { Some(inode.order.write().await) } else { None };
        if name == FLAGS_XATTR {
            self.files.release(&inode).await?;
        }
        let forget_count = || {
            let mut state = inode.state();
            (state.latest.xattrs, state.harmless_xattrs) = (u32::MAX, None);
        };
        forget_count();
        let done = self.done(request).await;
        forget_count();
        if name == ACL_ACCESS && inode.state().handles > 0 {
            // The permission bits have changed with it.
            return done.and(self.get_attr(ino).await.map(drop));
        }
        done
    }

    /// Flushes a deferred change of the permission bits, which are a part of the access control list.
    async fn flush_mode(&self, ino: Ino, name: &[u8]) -> Result<(), Error> {
        match self.files.table.get(ino) {
            Some(inode) if name == ACL_ACCESS && inode.state().writeback.deferred().mode.is_some() => {
                self.files.write_back(&inode).await
            }
            _ => Ok(()),
        }
    }
}

//! Opening and creating files.
//!
//! 1. Under a lease, an open for reading needs no request. The client reports it a moment later
//!    (`the_namespace_knows_what_is_open`).
//! 2. A file that has just lost its last link can be opened until it is freed (`what_was_found_by_its_name_is_opened`).

use std::sync::Arc;
use std::time::Duration;

use wire::id::{DataVersion, Ino, SessionId};
use wire::meta::{Access, Attr, AttrChanges, FileFlags, FileKind, FsReply, FsRequest, Name, NewInode};
use wire::status::FsError;

use super::Client;
use crate::client::file::{ContentToken, File, Inode, OpenOptions};
use crate::client::lease::guards;
use crate::client::rpc::Answer;
use crate::error::Error;

/// Another client that has written a file within this time is expected to write it again.
const WRITES_AGAIN_WITHIN: Duration = Duration::from_secs(60);

/// A file made (or found) and opened.
#[derive(Debug)]
pub struct Created {
    /// The handle.
    pub file: Arc<File>,
    /// Its attributes.
    pub attr: Attr,
    /// It did not exist.
    pub new: bool,
}

fn check_flags(flags: FileFlags, options: OpenOptions) -> Result<(), Error> {
    let only_appends = options.append && !options.truncate;
    let is_refused =
        (options.write || options.truncate) && (flags.immutable || (flags.append_only && !only_appends));
    if is_refused { Err(FsError::NotPermitted.into()) } else { Ok(()) }
}

impl Client {
    /// Opens a file that was just found by its name.
    ///
    /// # Errors
    /// Among others [`FsError::NotFound`] and [`FsError::IsDirectory`].
    pub async fn open(&self, ino: Ino, options: OpenOptions) -> Result<Arc<File>, Error> {
        self.open_for(options.access(), ino, options).await
    }

    /// The same for any access. No other client can write to a file while it is open for [`Access::Execute`].
    pub(crate) async fn open_for(
        &self,
        access: Access,
        ino: Ino,
        options: OpenOptions,
    ) -> Result<Arc<File>, Error> {
        let work = async {
            if options.write {
                self.rpc().may_change()?;
            }
            let file = match self.try_open(access, ino, options) {
                Some(file) => file,
                None => self.open_at_namespace(access, ino, options).await?,
            };
            if options.truncate
                && let Err(error) = self
                    .set_attr(Some(&file), ino, AttrChanges { size: Some(0), ..AttrChanges::default() })
                    .await
            {
                self.files.close_handle(&file);
                return Err(error);
            }
            Ok(file)
        };
        self.run("open", ino, work).await
    }

    /// Opens a file without a request, if the leases allow that. It does not truncate.
    pub(crate) fn try_open(&self, access: Access, ino: Ino, options: OpenOptions) -> Option<Arc<File>> {
        // Counted first: an unlink that recalls the lease after the check must see this open.
        let (inode, opening) = (self.files.table.enter(ino), self.files.begin_open(ino, access, false));
        let owns = self.files.owns(&inode);
        let (attr, version) = match (access, self.namespace().known_file(ino)) {
            (Access::Execute, _) => return None,
            (Access::Read, Some((attr, versions))) if !inode.state().writeback.lease.is_lost() => {
                (attr, versions.data)
            }
            (Access::Read, None) if self.files.is_current(&inode) => self.own_state(&inode)?,
            (Access::Write, _) if owns && check_flags(inode.state().stored.flags, options).is_ok() => {
                self.own_state(&inode)?
            }
            _ => return None,
        };
        let attr = Some(self.files.view(attr)).filter(|attr| attr.nlink > 0)?;
        let token = ContentToken { version, mtime: attr.mtime, size: attr.size };
        Some(self.files.handle((inode, opening), options, Some(token)))
    }

    /// Whether another client holds the write lease of a file that was just opened, or has lately taken it.
    pub(crate) fn is_written_elsewhere(&self, file: &File) -> bool {
        let Some(token) = file.token else { return true };
        let known = self.namespace().known_file(file.ino());
        let versions = known.map_or_else(|| file.inode.state().stored.versions, |(_, versions)| versions);
        versions.writer.is_some_and(|writer| writer != self.session())
            && self.now().since(token.mtime) < WRITES_AGAIN_WITHIN
    }

    /// The attributes and the data version of a file that no other client writes, if its links are known too.
    fn own_state(&self, inode: &Inode) -> Option<(Attr, DataVersion)> {
        Some((self.namespace().known_inode(inode.ino)?, inode.state().stored.versions.data))
    }

    async fn open_at_namespace(
        &self,
        access: Access,
        ino: Ino,
        options: OpenOptions,
    ) -> Result<Arc<File>, Error> {
        let inode = self.files.table.enter(ino);
        let (stored, opening) = self.files.fetch_by_open(&inode, access).await?;
        check_flags(stored.flags, options)?;
        let attr = {
            let mut state = inode.state();
            state.is_full = if access == Access::Write { stored.is_full } else { state.is_full };
            state.view_of(&stored.attr)
        };
        let token = ContentToken { version: stored.versions.data, mtime: attr.mtime, size: attr.size };
        Ok(self.files.handle((inode, opening), options, (!stored.others_write).then_some(token)))
    }

    fn create_delegated(
        &self,
        entry: (Ino, &Name),
        new: &NewInode,
        options: OpenOptions,
    ) -> Option<Result<Created, Error>> {
        self.namespace().create_here(entry, new, |attr, session| self.open_new(attr, Some(session), options))
    }

    /// Opens a new file. Its write lease came with it if a session is given.
    fn open_new(&self, attr: Attr, leased_in: Option<SessionId>, options: OpenOptions) -> Created {
        let opening = self.files.begin_open(attr.ino, options.access(), leased_in.is_none());
        let inode = self.files.created(attr.clone(), leased_in);
        Created { file: self.files.handle((inode, opening), options, None), attr, new: true }
    }

    /// Makes a regular file and opens it; an existing one is only opened unless `exclusive`.
    ///
    /// # Errors
    /// Among others [`FsError::Exists`].
    pub async fn create(
        &self,
        parent: Ino,
        name: Name,
        new: NewInode,
        exclusive: bool,
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let work = async {
            let mut retry = self.rpc().retry();
            loop {
                match self.create_new((parent, &name), &new, options).await {
                    Err(Error::Fs(FsError::Exists) | Error::InDoubt) if !exclusive => {
                        guards::in_session(self.rpc().session.id())?
                    }
                    // A namespace without space rejects a create even if the file exists.
                    Err(full @ Error::Fs(FsError::NoSpace)) if !exclusive => {
                        let opened = self.open_existing((parent, &name), options).await;
                        return opened.map_err(|error| if error.is_gone() { full } else { error });
                    }
                    created => {
                        return created
                            .inspect(|created| created.file.inode.state().created_in = Some(parent));
                    }
                }
                match self.open_existing((parent, &name), options).await {
                    Err(error) if error.is_gone() => {
                        retry.pause("the file", "other clients keep creating and removing it").await?
                    }
                    opened => return opened,
                }
            }
        };
        self.run("create", parent, work).await
    }

    async fn create_new(
        &self,
        (parent, name): (Ino, &Name),
        new: &NewInode,
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let _entry = self.namespace().enter_dirs([parent; 2]).await;
        if let Some(created) = self.create_delegated((parent, name), new, options) {
            return created;
        }
        let (name, new, access) = (name.clone(), new.clone(), options.access());
        self.create_by(FsRequest::Create { parent, name, new, exclusive: true, access }, options).await
    }

    async fn open_existing(
        &self,
        (parent, name): (Ino, &Name),
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let found = self.look_up(parent, name.clone()).await?;
        match found.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(FsError::IsDirectory.into()),
            _ => return Err(FsError::Exists.into()),
        }
        let file = self.open(found.ino, options).await?;
        Ok(Created { attr: self.files.view(found), file, new: false })
    }

    /// Makes a regular file without a name, as if in `parent`, and opens it for reading and writing; [`Client::link`] gives it a
    /// name.
    ///
    /// # Errors
    /// [`FsError::NotFound`] if the directory is gone.
    pub async fn create_unnamed(
        &self,
        parent: Ino,
        new: NewInode,
        options: OpenOptions,
    ) -> Result<Created, Error> {
        let options = OpenOptions { write: true, truncate: false, ..options };
        let work = async {
            let _entry = self.namespace().enter_dirs([parent; 2]).await;
            self.create_by(FsRequest::CreateUnnamed { parent, new }, options).await
        };
        self.run("create", parent, work).await
    }

    async fn create_by(&self, request: FsRequest, options: OpenOptions) -> Result<Created, Error> {
        let _creation = self.files.creations.begin();
        match self.namespace().call(request, None, self.rpc().deadline()).await? {
            Answer { reply: FsReply::Created { attr, .. }, session, .. }
                if attr.kind == FileKind::File && attr.layout.is_valid() =>
            {
                Ok(self.open_new(attr, options.write.then_some(session), options))
            }
            _ => Err(Error::unexpected("the namespace", "a new file with a valid layout")),
        }
    }
}

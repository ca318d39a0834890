//! Keeps a file's stored state current, so that a read sees every write that has returned on any client.

use std::sync::Arc;

use wire::meta::{Access, Attr, FileKind, FileState, FsReply, FsRequest, LeaseRequest};

use super::Files;
use super::handle::{ContentToken, Opening};
use super::inode::{Inode, State};
use crate::client::rpc::{RequestTime, is_virtual};
use crate::config::Sharing;
use crate::error::Error;

/// A file's content, with every write that has returned on any client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Content {
    pub(crate) token: ContentToken,
    /// Another client holds a write lease, so it may write under the same token.
    pub(crate) others_write: bool,
    /// [`State::foreign_writes`], if the stored state is that of this content.
    pub(crate) foreign_writes: Option<u64>,
}

/// How far the stored state and this client's writes have come.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    /// See [`State::foreign_writes`].
    pub(crate) foreign_writes: u64,
    pub(crate) size: u64,
}

impl State {
    pub(crate) fn progress(&self) -> Progress {
        Progress { foreign_writes: self.foreign_writes, size: self.size() }
    }
}

impl Files {
    /// Attributes from the namespace or a lease, with this client's unflushed writes.
    pub(crate) fn view(&self, attr: Attr) -> Attr {
        let Some(inode) = self.table.get(attr.ino).filter(|_| attr.kind == FileKind::File) else {
            return attr;
        };
        let mut state = inode.state();
        state.saw(&attr);
        state.view_of(&attr)
    }

    /// Whether this client holds the exclusive lease and can rely on it.
    pub(crate) fn owns(&self, inode: &Inode) -> bool {
        let session = self.rpc.session.id();
        let is_held = {
            let state = inode.state();
            state.is_exclusive()
                && state.writeback.lease.grant().is_some_and(|grant| grant.session == session)
        };
        is_held && !self.is_untrusted(None)
    }

    /// Whether a lease or a delegation shows that no other client has written since the stored state.
    pub(crate) fn is_current(&self, inode: &Inode) -> bool {
        if self.owns(inode) {
            return true;
        }
        let (is_known, is_lost) = {
            let state = inode.state();
            (state.is_known, state.writeback.lease.is_lost())
        };
        if is_lost {
            return false;
        }
        let has_no_other_writer = self.rpc.config.sharing == Sharing::Sole || is_virtual(inode.ino);
        if is_known && (has_no_other_writer || self.namespace.attr_here(inode.ino).is_some()) {
            return true;
        }
        let Some((attr, versions)) = self.namespace.known_file(inode.ino) else { return false };
        let mut state = inode.state();
        let is_same = |stored: &FileState| {
            (stored.versions, stored.attr.change_id(), stored.others_write)
                == (versions, attr.change_id(), false)
        };
        if !is_same(&state.stored) && !attr.kept && !attr.layered.0 {
            let file = FileState {
                versions,
                flags: state.stored.flags,
                reserved: state.stored.reserved.clone(),
                ..FileState::of(attr.clone())
            };
            state.learn(file, None);
        }
        is_same(&state.stored)
    }

    /// Makes the stored state current. The namespace recalls the write leases of other clients for that.
    pub(crate) async fn make_current(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        while !self.is_current(inode) {
            let is_lost =
                || !self.rpc.is_leaderless() && self.update(inode, |state| state.writeback.lease.is_lost());
            if is_lost() {
                Box::pin(self.send(inode)).await?;
                continue;
            }
            Box::pin(self.fetch(inode, LeaseRequest::Read { ino: inode.ino })).await?;
            if !is_lost() {
                break;
            }
        }
        Ok(())
    }

    /// How often the file has been truncated, including a truncation by this client that is under way.
    pub(crate) async fn truncations(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<u64, Error> {
        if inode.state().is_restructuring {
            drop(inode.gate.lock().await);
        }
        self.make_current(inode).await?;
        Ok(inode.state().stored.versions.truncations)
    }

    /// Whether [`Files::truncations`] would return this count. It may answer false if that is not certain.
    pub(crate) fn has_truncations(&self, inode: &Inode, count: u64) -> bool {
        self.is_current(inode) && {
            let state = inode.state();
            !state.is_restructuring && state.stored.versions.truncations == count
        }
    }

    /// Opens a file at the namespace, and returns its state. The namespace keeps the file until the client reports the end of
    /// the [`Opening`].
    pub(crate) async fn fetch_by_open(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        access: Access,
    ) -> Result<(FileState, Opening<'_>), Error> {
        let opening = self.begin_open(inode.ino, access, true);
        Ok((self.fetch(inode, LeaseRequest::Open { ino: inode.ino, access }).await?, opening))
    }

    /// Sends a request that returns the file's state and grants no write lease.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        request: LeaseRequest,
    ) -> Result<FileState, Error> {
        let (asked, asked_at) = (inode.state().version, RequestTime::now());
        let FsReply::File(file) = self.namespace.fs(FsRequest::Lease(request)).await? else {
            return Err(Error::unexpected("the namespace", "a file"));
        };
        if !file.attr.layout.is_valid() {
            return Err(Error::unexpected("the namespace", "a file with a valid layout"));
        }
        // A server without a majority may know less than this client.
        let asked = (!self.rpc.is_leaderless()).then_some(asked);
        self.update(inode, |state| {
            state.learn((*file).clone(), asked);
            state.confirm_layers(&file, asked_at);
        });
        Ok(*file)
    }
}

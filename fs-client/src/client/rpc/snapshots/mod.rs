//! Translates the requests about [virtual inodes](numbers) into queries of snapshots, and the replies back. The layers
//! above therefore read a snapshot as they read live files (`docs/internals/snapshot-mounts.md`).
//!
//! 1. No virtual number reaches the namespace, and no reply has a real number of a snapshot's inode.
//! 2. A request that would change a snapshot fails without being sent (`changes_of_a_snapshot_are_refused`).

mod directory;
mod numbers;
mod search;

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use wire::grant::GrantRequest;
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::{SnapshotQuery, SnapshotRead, SnapshotRef};
use wire::meta::{Access, Attr, FsReply, FsRequest, LeaseRequest, Name};
use wire::status::FsError;
use wire::version::Added;

use directory::LiveDir;
pub(crate) use directory::{MAX_PARALLEL_SNAPSHOTS, RAW_NAME};
use numbers::Numbers;
pub(crate) use numbers::{Origin, SnapshotDir, Style, View, is_virtual};
pub(crate) use search::Ancestor;

use super::Rpc;
use crate::error::Error;
use crate::saved::{Attachments, HandoverError, Span};

/// The most entries of each cache.
const MAX_CACHED: usize = 1 << 15;

/// Adds an entry to a cache. A full cache is emptied first.
fn cache<K: Eq + Hash, V>(entries: &Mutex<HashMap<K, V>>, key: K, value: V) {
    let mut entries = entries.lock();
    if entries.len() >= MAX_CACHED {
        entries.clear();
    }
    entries.insert(key, value);
}

/// What the client knows of snapshots. No other lock is taken under one of these.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    numbers: Mutex<Numbers>,
    /// The snapshots of each volume, as last listed.
    names: Mutex<HashMap<Ino, HashMap<Name, SnapshotId>>>,
    /// Attributes by virtual number. They need no lease, because they never change.
    attrs: Mutex<HashMap<Ino, Attr>>,
    live_dirs: Mutex<HashMap<Ino, LiveDir>>,
    /// The parents that directories have in snapshots.
    parents: Mutex<HashMap<(SnapshotRef, Ino), Arc<Ancestor>>>,
}

impl Snapshots {
    /// The virtual number of an inode.
    pub(crate) fn number(&self, origin: Origin) -> Ino {
        self.numbers.lock().number(origin)
    }

    /// What a virtual number stands for, unless its snapshot is known to be deleted.
    pub(crate) fn origin(&self, ino: Ino) -> Option<Origin> {
        self.numbers.lock().origin(ino)
    }

    /// The numbers for a successor process, whose kernel still uses them.
    pub(crate) fn save(&self, attachments: &mut Attachments) -> Result<Span, HandoverError> {
        let Snapshots { numbers, names: _, attrs: _, live_dirs: _, parents: _ } = self;
        attachments.encode(&numbers.lock().save())
    }

    pub(crate) fn restore(&self, numbers: Span, attachments: &Attachments) -> Result<(), HandoverError> {
        *self.numbers.lock() = Numbers::restore(attachments.decode(numbers)?);
        Ok(())
    }

    /// Gives attributes their virtual number, and caches them.
    fn adopt(&self, view: View, attr: &mut Attr) {
        attr.ino = self.number(Origin { view, ino: attr.ino });
        // The root of a snapshot has no snapshots.
        attr.is_volume = false.into();
        cache(&self.attrs, attr.ino, attr.clone());
    }

    /// Rule 1 for the reply to a query in a view.
    fn renumber(&self, view: View, reply: &mut FsReply) {
        let number = |ino| self.number(Origin { view, ino });
        let adopt = |attr: &mut Attr| self.adopt(view, attr);
        match reply {
            FsReply::Attr(attr) => adopt(attr),
            FsReply::File(file) => adopt(&mut file.attr),
            FsReply::Entries { entries, .. } => {
                for entry in entries {
                    entry.ino = number(entry.ino);
                    entry.attr.iter_mut().for_each(adopt);
                }
            }
            _ => {}
        }
    }
}

/// The first virtual inode that a request is about.
pub(super) fn virtual_inode(request: &FsRequest) -> Option<Ino> {
    request.inode().into_iter().chain(request.changed_dirs()).find(|ino| is_virtual(*ino))
}

/// Rule 2. A rename or a link out of a snapshot fails as one out of another filesystem does, so that programs copy.
fn refusal(request: &FsRequest) -> Option<FsError> {
    use FsRequest as F;
    match request {
        F::Link { parent, .. } | F::Rename { new_parent: parent, .. } if !is_virtual(*parent) => {
            Some(FsError::CrossesVolume(Added(())))
        }
        F::Lease(LeaseRequest::Open { access: Access::Write, .. })
        | F::Grant(Added(GrantRequest { write: true, .. })) => Some(FsError::ReadOnly),
        request => request.is_mutation().then_some(FsError::ReadOnly),
    }
}

/// The query that answers a request. A snapshot's file needs no open and has no writer to recall.
fn query_for(request: &FsRequest) -> Option<SnapshotQuery> {
    use {FsRequest as F, LeaseRequest as L, SnapshotQuery as Q};
    Some(match request.clone() {
        F::Lookup { name, .. } => Q::Lookup(name),
        F::LookupParent { .. } => Q::LookupParent,
        F::GetAttr { .. } | F::Lease(L::RecallTree(_)) => Q::GetAttr,
        F::Readlink { .. } => Q::Readlink,
        F::ReadDir { after, max, with_attrs, .. } => Q::ReadDir { after, max, with_attrs },
        F::GetXattr { name, .. } => Q::GetXattr(name),
        F::ListXattr { .. } => Q::ListXattr,
        F::Lease(L::Open { .. } | L::Read { .. } | L::Layers(_)) => Q::Layers,
        F::Grant(_) => Q::Grant,
        _ => return None,
    })
}

impl Rpc {
    /// The attributes of a virtual inode, if they need no request.
    pub(crate) fn known_virtual(&self, ino: Ino) -> Option<Attr> {
        match SnapshotDir::of(ino) {
            Some(dir) => Some(self.snapshot_dir_attr(dir)),
            None if is_virtual(ino) => self.snapshots.attrs.lock().get(&ino).cloned(),
            None => None,
        }
    }

    /// Answers a request about the virtual inode `ino`.
    pub(super) async fn call_virtual(
        &self,
        ino: Ino,
        request: &FsRequest,
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        if let Some(refusal) = refusal(request) {
            return Err(refusal.into());
        }
        if let Some(dir) = SnapshotDir::of(ino) {
            return self.call_snapshot_dir(dir, request, deadline).await;
        }
        let origin = self.snapshots.origin(ino).ok_or(FsError::Stale)?;
        let dir = origin.view.dir;
        match request {
            FsRequest::LookupParent { .. } if origin.ino == origin.view.top => {
                Ok(FsReply::Attr(self.snapshot_dir_attr(dir)))
            }
            FsRequest::StatFsAt { .. } => {
                self.ask_live(FsRequest::StatFsAt { ino: dir.live }, deadline).await
            }
            request => {
                self.ask_snapshot(origin, query_for(request).ok_or(FsError::NotSupported)?, deadline).await
            }
        }
    }

    /// Queries an inode of a snapshot.
    ///
    /// # Errors
    /// Among others [`FsError::Stale`] if the snapshot is deleted, or does not have the inode.
    pub(crate) async fn ask_snapshot(
        &self,
        origin: Origin,
        query: SnapshotQuery,
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        let mut reply = self.read_snapshot(origin.view.snapshot, origin.ino, query, deadline).await?;
        self.snapshots.renumber(origin.view, &mut reply);
        Ok(reply)
    }

    /// Queries an inode of a snapshot, and leaves the real numbers in the reply.
    async fn read_snapshot(
        &self,
        snapshot: SnapshotRef,
        ino: Ino,
        query: SnapshotQuery,
        deadline: Instant,
    ) -> Result<FsReply, Error> {
        let read = SnapshotRead { snapshot, ino, query };
        self.ask_live(FsRequest::InSnapshot(Added(Box::new(read))), deadline).await
    }

    /// Sends a query that has only real numbers, and asks for no lease.
    async fn ask_live(&self, request: FsRequest, deadline: Instant) -> Result<FsReply, Error> {
        self.call_namespace((&request, Bytes::new()), deadline, |_| Ok(())).await.map(|answer| answer.reply)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::{RenameMode, WriteMode};

    use super::*;

    /// Rule 2.
    #[test]
    fn changes_of_a_snapshot_are_refused() {
        let live = Ino(2);
        let frozen = SnapshotDir::new(live).ino();
        let name = || Name::new("a").unwrap();
        let link = |ino, parent| FsRequest::Link { ino, parent, name: name(), checked: Default::default() };
        let rename = |parent, new_parent| {
            let (mode, checked) = (RenameMode::Replace, Default::default());
            FsRequest::Rename { parent, name: name(), new_parent, new_name: name(), mode, checked }
        };
        let open = |access| FsRequest::Lease(LeaseRequest::Open { ino: frozen, access });
        let acquire = LeaseRequest::Acquire { ino: frozen, mode: WriteMode::Exclusive, resume: None };
        let (read_only, crosses) = (Some(FsError::ReadOnly), Some(FsError::CrossesVolume(Added(()))));
        for (request, expected) in [
            (link(frozen, live), crosses),
            (link(live, frozen), read_only),
            (rename(frozen, live), crosses),
            (rename(live, frozen), read_only),
            (rename(frozen, frozen), read_only),
            (open(Access::Write), read_only),
            (open(Access::Execute), None),
            (FsRequest::Lease(acquire), read_only),
            (FsRequest::Grant(Added(GrantRequest { ino: frozen, write: true })), read_only),
        ] {
            assert_eq!((virtual_inode(&request), refusal(&request)), (Some(frozen), expected), "{request:?}");
        }
        assert_eq!(virtual_inode(&rename(live, live)), None);
    }
}

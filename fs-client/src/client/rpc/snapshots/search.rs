//! Finds a live directory in a snapshot, and the directories that were above it. It checks no user.
//!
//! 1. A snapshot shows the same inode, wherever that was. If it lacks the inode, it shows the directory that had the
//!    same path below the nearest ancestor that it has (`tests`: `every_directory_shows_its_snapshots`).

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use wire::id::{DirCookie, Ino, SnapshotId};
use wire::meta::volume::{SnapshotQuery, SnapshotRef};
use wire::meta::{ACL_ACCESS, Attr, DirEntry, FileKind, FsReply, FsRequest, Name, Place};
use wire::status::{FsError, Status};
use wire::version::Added;

use super::super::Rpc;
use super::{Origin, SnapshotDir, View, cache};
use crate::error::Error;

/// The most directories between a snapshot directory and its volume's root.
const MAX_DEPTH: usize = 4096;
/// An ancestor with a larger ACL is not cached.
const MAX_CACHED_ACL_BYTES: usize = 1024;

/// Whether the restrictions of the client's credential forbid a request.
pub(super) fn is_denied(error: &Error) -> bool {
    matches!(error, Error::Refused { status: Status::Denied, .. })
}

/// A directory of a snapshot, under its real number.
#[derive(Debug)]
pub(crate) struct Ancestor {
    pub(crate) attr: Attr,
    /// Its access ACL, or nothing.
    pub(crate) acl: Bytes,
}

/// The search for one live directory, in any number of snapshots.
pub(super) struct Search<'a> {
    rpc: &'a Rpc,
    dir: SnapshotDir,
    volume: Ino,
    deadline: Instant,
    /// The present places of the directory and of its ancestors, upwards.
    places: OnceCell<Vec<Place>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(rpc: &'a Rpc, dir: SnapshotDir, volume: Ino, deadline: Instant) -> Self {
        Self { rpc, dir, volume, deadline, places: OnceCell::new() }
    }

    /// The directory in a snapshot, under its virtual number. `None` if the snapshot lacks it or is deleted, or if the
    /// directory was then out of the client's reach.
    pub(super) async fn top(&self, id: SnapshotId) -> Result<Option<Attr>, Error> {
        let snapshot = SnapshotRef { volume: self.volume, id };
        let mut found = match self.find(snapshot).await {
            Err(error) if is_denied(&error) && self.dir.live != self.volume => None,
            found => found?,
        };
        if let Some(attr) = &mut found {
            self.rpc.snapshots.adopt(View { snapshot, dir: self.dir, top: attr.ino }, attr);
        }
        Ok(found)
    }

    /// The entry of a snapshot in a listing, if [`Search::top`] finds one.
    pub(super) async fn entry(
        &self,
        name: &Name,
        id: SnapshotId,
        with_attrs: bool,
    ) -> Result<Option<DirEntry>, Error> {
        let entry = |ino, attr| DirEntry {
            name: name.clone(),
            ino,
            kind: FileKind::Directory,
            cookie: DirCookie(id.0),
            attr,
        };
        // Every snapshot has the volume's root.
        if self.dir.live == self.volume && !with_attrs {
            let view =
                View { snapshot: SnapshotRef { volume: self.volume, id }, dir: self.dir, top: self.volume };
            return Ok(Some(entry(self.rpc.snapshots.number(Origin { view, ino: self.volume }), None)));
        }
        Ok(self.top(id).await?.map(|attr| entry(attr.ino, with_attrs.then_some(attr))))
    }

    /// Rule 1.
    async fn find(&self, snapshot: SnapshotRef) -> Result<Option<Attr>, Error> {
        if let Some(same) = self.directory(snapshot, self.dir.live, SnapshotQuery::GetAttr).await? {
            return Ok(Some(same));
        }
        let places = self.places.get_or_try_init(|| self.live_places()).await?;
        for (depth, place) in places.iter().enumerate() {
            let Some(mut found) = self.directory(snapshot, place.parent, SnapshotQuery::GetAttr).await?
            else {
                continue;
            };
            for below in places[..=depth].iter().rev() {
                match self.directory(snapshot, found.ino, SnapshotQuery::Lookup(below.name.clone())).await? {
                    Some(next) => found = next,
                    None => return Ok(None),
                }
            }
            return Ok(Some(found));
        }
        Ok(None)
    }

    /// The reply to a query, if it is a directory.
    async fn directory(
        &self,
        snapshot: SnapshotRef,
        ino: Ino,
        query: SnapshotQuery,
    ) -> Result<Option<Attr>, Error> {
        match self.rpc.read_snapshot(snapshot, ino, query, self.deadline).await {
            Ok(FsReply::Attr(attr)) => Ok((attr.kind == FileKind::Directory).then_some(attr)),
            Ok(_) => Err(Error::unexpected("the namespace", "attributes")),
            Err(error) if error.is_gone() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The places end at the volume's root, or at the highest directory that the client may list.
    async fn live_places(&self) -> Result<Vec<Place>, Error> {
        let mut places = Vec::new();
        let mut at = self.dir.live;
        while at != self.volume && at != Ino::ROOT && places.len() < MAX_DEPTH {
            match self.rpc.ask_live(FsRequest::EntryOf(Added(at)), self.deadline).await {
                Ok(FsReply::Place(Added(place))) => {
                    at = place.parent;
                    places.push(place);
                }
                Ok(_) => return Err(Error::unexpected("the namespace", "a place")),
                Err(error) if error.is_gone() || is_denied(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(places)
    }
}

impl Rpc {
    /// The directories that were above the top of a view, up to the volume's root. `None` if the snapshot is deleted, or
    /// if the client cannot read them all.
    pub(crate) async fn ancestors(&self, view: View) -> Result<Option<Vec<Arc<Ancestor>>>, Error> {
        let deadline = self.deadline();
        let mut ancestors = Vec::new();
        let mut at = view.top;
        while at != view.snapshot.volume && ancestors.len() < MAX_DEPTH {
            match self.parent_in(view.snapshot, at, deadline).await {
                Ok(parent) => {
                    at = parent.attr.ino;
                    ancestors.push(parent);
                }
                Err(error) if error.is_gone() || is_denied(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok((at == view.snapshot.volume).then_some(ancestors))
    }

    async fn parent_in(
        &self,
        snapshot: SnapshotRef,
        dir: Ino,
        deadline: Instant,
    ) -> Result<Arc<Ancestor>, Error> {
        let known = self.snapshots.parents.lock().get(&(snapshot, dir)).cloned();
        if let Some(parent) = known {
            return Ok(parent);
        }
        let FsReply::Attr(attr) =
            self.read_snapshot(snapshot, dir, SnapshotQuery::LookupParent, deadline).await?
        else {
            return Err(Error::unexpected("the namespace", "attributes"));
        };
        let mut acl = Bytes::new();
        if attr.xattrs > 0 {
            let query = SnapshotQuery::GetXattr(Bytes::from_static(ACL_ACCESS));
            match self.read_snapshot(snapshot, attr.ino, query, deadline).await {
                // The value would keep the buffer of its message.
                Ok(FsReply::Value(value)) => acl = Bytes::copy_from_slice(&value),
                Ok(_) => return Err(Error::unexpected("the namespace", "a value")),
                Err(Error::Fs(FsError::NoAttribute)) => {}
                Err(error) => return Err(error),
            }
        }
        let parent = Arc::new(Ancestor { attr, acl });
        if parent.acl.len() <= MAX_CACHED_ACL_BYTES {
            cache(&self.snapshots.parents, (snapshot, dir), parent.clone());
        }
        Ok(parent)
    }
}

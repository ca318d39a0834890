//! Volumes and snapshots. The other operations read a snapshot below `.snapshots` in the root of its volume.
//!
//! 1. A snapshot has every operation of its own client that returned before the request. The leader's recalls see to
//!    that, except for what the client kept when it lost a session.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::{
    SNAPSHOTS_NAME, SnapshotQuery, SnapshotRef, VolumeInfo, VolumeReply, VolumeRequest,
};
use wire::meta::{Attr, FsReply, FsRequest, Name};
use wire::status::FsError;
use wire::version::Added;

use super::Client;
use crate::client::file::{File, OpenOptions};
use crate::client::rpc::{Ancestor, Origin, SnapshotDir, Style, View, is_virtual};
use crate::error::Error;

/// A handle for reading, which is closed when this is dropped.
struct Reading<'a>(&'a Client, Arc<File>);

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.try_release(&self.1);
    }
}

fn origin_in(volume: Ino, id: SnapshotId, ino: Ino) -> Origin {
    Origin { view: View::whole(SnapshotRef { volume, id }, Style::Raw), ino }
}

impl Client {
    /// Sends a request about volumes or snapshots. It checks no user. [`VolumeRequest::Take`] first makes all clients
    /// write back what they have buffered in the volume.
    ///
    /// # Errors
    /// [`FsError::NotSupported`] if the cluster version has no snapshots, and [`FsError::Invalid`] for the name of a
    /// snapshot that begins with a dot. Otherwise as [`Client::lookup`]. Most reasons come as [`VolumeReply::Rejected`].
    pub async fn volume_request(&self, request: VolumeRequest) -> Result<VolumeReply, Error> {
        self.run("volume", request.inode().unwrap_or(Ino::ROOT), self.send_volume_request(request)).await
    }

    async fn send_volume_request(&self, request: VolumeRequest) -> Result<VolumeReply, Error> {
        if request.inode().is_some_and(is_virtual) {
            return Err(FsError::Invalid.into());
        }
        if request.is_mutation() {
            self.rpc().may_change()?;
        }
        if let VolumeRequest::Take(new) = &request {
            // Such names are for the entries that the client itself adds to `.snapshots`.
            if new.name.as_bytes().starts_with(b".") {
                return Err(FsError::Invalid.into());
            }
            // Rule 1.
            self.sync_without_recall().await?;
        } else if let Some(ino) = request.inode() {
            // The directory may have been created under a delegation.
            self.namespace().until_known(ino).await?;
        }
        let changed_root = match request {
            VolumeRequest::Create { dir } | VolumeRequest::Remove { volume: dir } => Some(dir),
            _ => None,
        };
        let reply = self.namespace().fs(FsRequest::Volume(Added(Box::new(request)))).await;
        changed_root.into_iter().for_each(|dir| self.namespace().forget(dir));
        match reply? {
            FsReply::Volume(Added(reply)) => Ok(*reply),
            _ => Err(Error::unexpected("the namespace", "a reply about volumes")),
        }
    }

    /// What a virtual inode number stands for.
    pub(crate) fn origin(&self, ino: Ino) -> Option<Origin> {
        self.rpc().snapshots.origin(ino)
    }

    /// The volume that contains a live inode.
    pub(crate) async fn find_volume(&self, ino: Ino) -> Result<Option<VolumeInfo>, Error> {
        // The directory may have been created or renamed under a delegation.
        self.namespace().until_all_known().await?;
        self.rpc().find_volume(ino, self.rpc().deadline()).await
    }

    /// The volume whose snapshots a directory lists.
    pub(crate) async fn listed_volume(&self, dir: SnapshotDir) -> Result<Ino, Error> {
        self.rpc().listed_volume(dir, self.rpc().deadline()).await
    }

    /// The directories that were above the top of a view, if the client can read them all.
    pub(crate) async fn ancestors(&self, view: View) -> Result<Option<Vec<Arc<Ancestor>>>, Error> {
        self.rpc().ancestors(view).await
    }

    /// The attributes of the snapshot directory of any directory in a volume. [`Client::lookup`] finds only that of a
    /// volume's root, because any other needs a check of the user.
    pub(crate) async fn look_up_snapshot_dir(&self, dir: SnapshotDir) -> Result<Attr, Error> {
        let shows_it = |volume: &VolumeInfo| dir.has_long_name || !*volume.is_name_free;
        let volume = self.find_volume(dir.live).await?.filter(shows_it).ok_or(FsError::NotFound)?.root;
        let live = match self.known_inode(dir.live) {
            Some(known) => known,
            None => self.getattr(dir.live).await?,
        };
        self.rpc().note_live_dir(&live, volume);
        Ok(self.rpc().snapshot_dir_attr(dir))
    }

    /// Looks an entry up as a mount does. A stored `.snapshots` hides the snapshot directory.
    pub(crate) async fn look_up_with_snapshots(&self, parent: Ino, name: Name) -> Result<Attr, Error> {
        let is_snapshots = name.as_bytes() == SNAPSHOTS_NAME && !is_virtual(parent);
        match self.lookup(parent, name).await {
            Err(Error::Fs(FsError::NotFound)) if is_snapshots => {
                Box::pin(self.look_up_snapshot_dir(SnapshotDir::new(parent))).await
            }
            found => found,
        }
    }

    /// The attributes of the snapshot directory in a volume's root, if an entry is that.
    pub(super) async fn snapshot_dir_at(&self, parent: Ino, name: &Name) -> Result<Option<Attr>, Error> {
        if name.as_bytes() != SNAPSHOTS_NAME {
            return Ok(None);
        }
        let dir = match self.known_inode(parent) {
            Some(known) => known,
            None => Box::pin(self.get_attr(parent)).await?,
        };
        if !dir.is_volume.0 {
            return Ok(None);
        }
        self.rpc().note_live_dir(&dir, parent);
        Ok(Some(self.rpc().snapshot_dir_attr(SnapshotDir::new(parent))))
    }

    /// Refuses to remove, move or replace the snapshot directory. The namespace would not find it.
    pub(super) async fn keep_snapshot_dir(&self, parent: Ino, name: &Name) -> Result<(), Error> {
        if name.as_bytes() != SNAPSHOTS_NAME {
            return Ok(());
        }
        match Box::pin(self.look_up_with_snapshots(parent, name.clone())).await {
            Ok(attr) if is_virtual(attr.ino) => Err(FsError::ReadOnly.into()),
            Ok(_) | Err(Error::Fs(FsError::NotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The paths of all links that an inode has in a snapshot.
    ///
    /// # Errors
    /// Among others [`FsError::Stale`] if the snapshot is deleted.
    pub(crate) async fn paths_in_snapshot(
        &self,
        (volume, id): (Ino, SnapshotId),
        ino: Ino,
    ) -> Result<Vec<Bytes>, Error> {
        let (rpc, origin, mut paths) = (self.rpc(), origin_in(volume, id, ino), Vec::new());
        loop {
            let query = SnapshotQuery::Paths { skip: paths.len() as u32 };
            match rpc.ask_snapshot(origin, query, rpc.deadline()).await {
                Ok(FsReply::Names(page)) if page.is_empty() => return Ok(paths),
                Ok(FsReply::Names(page)) => paths.extend(page),
                Ok(_) => return Err(Error::unexpected("the namespace", "paths")),
                // The namespace has one error for a missing inode and for a missing snapshot.
                Err(error) if error.is_gone() => {
                    let root = origin_in(volume, id, volume);
                    return rpc
                        .ask_snapshot(root, SnapshotQuery::GetAttr, rpc.deadline())
                        .await
                        .map(|_| paths);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// [`Client::changed_ranges`] of one inode in two snapshots of a volume.
    pub(crate) async fn changed_between(
        &self,
        (volume, from, to): (Ino, SnapshotId, SnapshotId),
        ino: Ino,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>, Error> {
        let open =
            |id| self.open(self.rpc().snapshots.number(origin_in(volume, id, ino)), OpenOptions::read_only());
        let old = Reading(self, open(from).await?);
        let new = Reading(self, open(to).await?);
        self.changed_ranges(&old.1, &new.1, bytes).await
    }
}

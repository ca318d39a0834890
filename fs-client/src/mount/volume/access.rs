//! Which users may make which requests about volumes. The namespace checks credentials, and cannot identify users.
//!
//! | request | users |
//! |---|---|
//! | find a volume, list or measure its snapshots | all who can search the directory |
//! | take a snapshot | root and the owner of the volume's root; all for a name that begins with `job-`, without a hold |
//! | delete a snapshot | root and the user who took it |
//! | hold or release a snapshot | root, and the owner of the volume's root if the owner took it or a running command reads it |
//! | free or reserve the name `.snapshots` | root and the owner of the volume's root |
//! | any other | root |
//!
//! 1. Only root gets a reply with paths below a volume's root, because no permission is checked along them (`tests`:
//!    `users_manage_only_their_own_snapshots`).
//! 2. A snapshot records the user whom the kernel names, whatever the request says (the same test).
//! 3. Other users than root and the owner cannot keep a snapshot from being deleted (`a_user_cannot_pin_a_snapshot`).

use wire::id::Ino;
use wire::meta::Name;
use wire::meta::volume::{
    NewSnapshot, SnapshotInfo, SnapshotRef, VolumeRejection, VolumeReply, VolumeRequest, is_tag_of_command,
    is_tag_of_undo,
};
use wire::status::FsError;
use wire::version::Added;

use super::{Allowed, VolumeError};
use crate::client::Client;
use crate::error::Error;

/// Every user may take a snapshot whose name begins with this. The namespace limits their number and their age.
pub(in crate::mount) const JOB_PREFIX: &str = "job-";

/// A user of a mount.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct User<'a> {
    pub(in crate::mount) client: &'a Client,
    pub(in crate::mount) uid: u32,
}

impl User<'_> {
    /// Sends a request if the user may make it. A rejection is an error.
    pub(super) async fn request(self, mut request: VolumeRequest) -> Result<VolumeReply, VolumeError> {
        if let VolumeRequest::Take(new) = &mut request {
            new.uid = self.uid;
        }
        if self.uid != 0 {
            self.check(&request).await?;
        }
        self.send(request).await
    }

    /// Takes a snapshot that stays until it is deleted.
    pub(in crate::mount) async fn take(self, volume: Ino, name: Name) -> Result<(), VolumeError> {
        let new = NewSnapshot { volume, name, uid: self.uid, hold: None, is_temporary: false };
        self.request(VolumeRequest::Take(new)).await.map(drop)
    }

    /// Deletes the snapshot that has a name.
    pub(in crate::mount) async fn delete(self, volume: Ino, name: &Name) -> Result<(), VolumeError> {
        let id = self.find(volume, |info| info.name == *name).await?.id;
        self.request(VolumeRequest::Delete(SnapshotRef { volume, id })).await.map(drop)
    }

    /// Makes `.snapshots` an ordinary name below a volume's root.
    pub(in crate::mount) async fn free_name(self, volume: Ino) -> Result<(), VolumeError> {
        self.request(VolumeRequest::FreeName(Added((volume, true)))).await.map(drop)
    }

    /// Refuses any user but root.
    pub(super) fn require_root(self) -> Result<(), VolumeError> {
        if self.uid == 0 { Ok(()) } else { Err(VolumeError::NotPermitted(Allowed::Root)) }
    }

    /// The rules for a user other than root.
    async fn check(self, request: &VolumeRequest) -> Result<(), VolumeError> {
        use VolumeRequest as V;
        match request {
            V::Find { .. } | V::Snapshots { .. } => Ok(()),
            V::Take(new) if new.hold.is_none() && new.name.as_bytes().starts_with(JOB_PREFIX.as_bytes()) => {
                Ok(())
            }
            V::Take(new) => self.require_owner(new.volume).await,
            V::FreeName(Added((volume, _))) => self.require_owner(*volume).await,
            V::Delete(snapshot) => self.require_taker(*snapshot).await,
            V::Hold(snapshot, tag) | V::Release(snapshot, tag)
                if is_tag_of_command(tag) && !is_tag_of_undo(tag) =>
            {
                self.require_owner(snapshot.volume).await
            }
            V::Hold(snapshot, _) | V::Release(snapshot, _) => {
                self.require_owner(snapshot.volume).await?;
                self.require_taker(*snapshot).await
            }
            V::Create { .. }
            | V::Remove { .. }
            | V::Schedule { .. }
            | V::List { .. }
            | V::Diff(_)
            | V::Unchanged(_)
            | V::Families(_) => self.require_root(),
        }
    }

    async fn require_owner(self, volume: Ino) -> Result<(), VolumeError> {
        let owner = self.client.getattr(volume).await?.uid;
        if owner == self.uid { Ok(()) } else { Err(VolumeError::NotPermitted(Allowed::Owner)) }
    }

    async fn require_taker(self, snapshot: SnapshotRef) -> Result<(), VolumeError> {
        let taker = self.find(snapshot.volume, |info| info.id == snapshot.id).await?.uid;
        if taker == self.uid { Ok(()) } else { Err(VolumeError::NotPermitted(Allowed::Taker)) }
    }

    async fn find(
        self,
        volume: Ino,
        is_it: impl Fn(&SnapshotInfo) -> bool,
    ) -> Result<SnapshotInfo, VolumeError> {
        self.snapshots(volume).await?.into_iter().find(is_it).ok_or(VolumeRejection::NoSnapshot.into())
    }

    async fn snapshots(self, volume: Ino) -> Result<Vec<SnapshotInfo>, VolumeError> {
        match self.send(VolumeRequest::Snapshots { volume }).await? {
            VolumeReply::Snapshots(snapshots) => Ok(snapshots),
            _ => Err(Error::unexpected("the namespace", "a list of snapshots").into()),
        }
    }

    async fn send(self, request: VolumeRequest) -> Result<VolumeReply, VolumeError> {
        let is_take = matches!(request, VolumeRequest::Take(_));
        match self.client.volume_request(request).await {
            Ok(VolumeReply::Rejected(rejection)) => Err(rejection.into()),
            Err(Error::Fs(FsError::QuotaExceeded)) if is_take => Err(VolumeError::TooManyJobSnapshots),
            reply => Ok(reply?),
        }
    }
}

//! The space that the deletion of each snapshot frees. A program gets only the sums, so every user may ask.

use std::collections::BTreeMap;

use rustix::io::Errno;
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::{FamiliesRequest, SavedVersion, VolumeReply, VolumeRequest};
use wire::version::Added;

use super::messages::{Answer, Call, Outcome};
use super::{User, Volume, VolumeError, invalid_reply};
use crate::error::Error;

impl Volume {
    /// For each snapshot, the bytes of file data in one copy that its deletion alone frees. A snapshot without an entry
    /// frees nothing. The figures cover the whole volume.
    pub fn space(&self) -> Result<BTreeMap<SnapshotId, u64>, VolumeError> {
        let mut sums: BTreeMap<SnapshotId, u64> = BTreeMap::new();
        let mut cursor = Some(SavedVersion::default());
        while let Some(from) = cursor {
            match self.root.call(&Call::Space { from })? {
                Answer::Space { frees_bytes, next } => {
                    for (snapshot, bytes) in frees_bytes {
                        let sum = sums.entry(snapshot).or_default();
                        *sum = sum.saturating_add(bytes);
                    }
                    cursor = next;
                }
                other => return Err(invalid_reply(other)),
            }
        }
        Ok(sums)
    }
}

pub(super) fn refusal(errno: Errno, text: &str) -> VolumeError {
    VolumeError::Failed { errno: errno.raw_os_error(), text: text.to_owned() }
}

/// Measures one page of the volume that contains `dir`.
pub(super) async fn measure(user: User<'_>, dir: Ino, from: SavedVersion) -> Outcome {
    let client = user.client;
    if client.hides_files() {
        return Err(refusal(
            Errno::ACCESS,
            "this needs a mount whose credential has neither --dir nor --no-root",
        ));
    }
    let VolumeReply::Volume(info) = user.request(VolumeRequest::Find { ino: dir }).await? else {
        return Err(Error::unexpected("the namespace", "a volume").into());
    };
    let request = VolumeRequest::Families(Added(FamiliesRequest { volume: info.root, from }));
    match client.volume_request(request).await? {
        VolumeReply::Families(Added(page)) => {
            Ok(Answer::Space { frees_bytes: client.sole_bytes(&page.families).await?, next: page.next })
        }
        VolumeReply::Rejected(rejection) => Err(rejection.into()),
        _ => Err(Error::unexpected("the namespace", "a page of layers").into()),
    }
}

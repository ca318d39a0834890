//! The messages between a program and a [control file](super::control). The two may be of different releases, so a new
//! variant goes last.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use wire::id::{Ino, SnapshotId};
use wire::meta::load::ClusterLoad;
use wire::meta::volume::{SavedVersion, VolumeReply, VolumeRequest};
use wire::meta::{JobFiles, MAX_NAME_BYTES};
use wire::version::Added;

use super::VolumeError;
use crate::mount::kernel::VOLUME_CALL_BYTES;

/// The name of the control file. No stored name is as long.
pub(in crate::mount) const CONTROL_NAME: &[u8] = &[b'%'; MAX_NAME_BYTES + 1];
/// A second name of each `.snapshots`. No stored name is as long, so none hides it.
pub(in crate::mount) const LONG_SNAPSHOTS_NAME: &[u8] = &[b'@'; MAX_NAME_BYTES + 1];
/// The volume's inode number. Only a snapshot directory has this attribute, so it tells one from a stored directory.
/// Removing the attribute frees the name below the volume's root.
pub(in crate::mount) const MARKER: &[u8] = b"user.brickyard.snapshots";

/// A call about the directory that has the control file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::mount) enum Call {
    /// -> `Volume`
    Volume(VolumeRequest),
    /// -> `Paths`
    Paths { snapshot: SnapshotId, ino: Ino },
    /// -> `Ranges`
    ChangedRanges { from: SnapshotId, to: SnapshotId, ino: Ino, bytes: Range<u64> },
    /// -> `Space`
    Space { from: SavedVersion },
    /// -> `Load`
    Load,
    /// The job, and the inode after which the page begins. -> `JobFiles`
    JobFiles(Added<6, (u64, Ino)>),
}

/// The reply to a call that has succeeded.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::mount) enum Answer {
    Volume(VolumeReply),
    Paths(Vec<Bytes>),
    Ranges(Vec<Range<u64>>),
    Space { frees_bytes: BTreeMap<SnapshotId, u64>, next: Option<SavedVersion> },
    Load(Box<ClusterLoad>),
    JobFiles(Added<6, JobFiles>),
}

/// What a program reads from the control file after its call.
pub(in crate::mount) type Outcome = Result<Answer, VolumeError>;

impl Call {
    /// Whether it needs a control file that is open for writing.
    pub(in crate::mount) fn is_change(&self) -> bool {
        matches!(self, Call::Volume(request) if request.is_mutation())
    }

    /// The argument of the ioctl: a length of two bytes, the encoded call, and zeros. `None` if it does not fit.
    pub(in crate::mount) fn to_argument(&self) -> Option<[u8; VOLUME_CALL_BYTES]> {
        let encoded = wire::codec::encode(self).ok()?;
        let framed = [&u16::try_from(encoded.len()).ok()?.to_le_bytes()[..], &encoded[..]].concat();
        let mut argument = [0; VOLUME_CALL_BYTES];
        argument.get_mut(..framed.len())?.copy_from_slice(&framed);
        Some(argument)
    }

    /// `None` if the argument is no call of this release.
    pub(in crate::mount) fn of_argument(argument: &[u8]) -> Option<Call> {
        let (len, rest) = argument.split_first_chunk()?;
        wire::codec::decode(rest.get(..usize::from(u16::from_le_bytes(*len)))?).ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::volume::DiffRequest;

    use super::*;

    fn diff(cursor_bytes: usize) -> Call {
        let (from, to, cursor) = (SnapshotId(3), SnapshotId(4), vec![7; cursor_bytes].into());
        Call::Volume(VolumeRequest::Diff(DiffRequest { volume: Ino(2), from, to, cursor }))
    }

    /// A command and a mount can be of different releases.
    #[test]
    fn calls_and_outcomes_are_pinned() {
        let pinned = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("pinned");
        wire::schema::assert_pinned(&pinned, "volume-control", wire::schema::Schema::add::<(Call, Outcome)>);
    }

    #[test]
    fn only_a_whole_call_is_decoded() {
        let argument = diff(1000).to_argument().unwrap();
        assert_eq!(Call::of_argument(&argument), Some(diff(1000)));
        assert!(diff(VOLUME_CALL_BYTES).to_argument().is_none());
        for invalid in [&[][..], &argument[..500], &[0xff; VOLUME_CALL_BYTES], &[1, 0, 99]] {
            assert_eq!(Call::of_argument(invalid), None);
        }
    }
}

//! Protocol versions, and the two types that gate what a version has added.
//!
//! The *cluster version* is the protocol version in the cluster map. It rises only when the administrator finalizes an
//! upgrade. Until then, programs send and store only what the previous release can read.
//!
//! 1. A released field or variant is never removed, moved or changed (`pinned::every_message_is_pinned`).
//! 2. A new field is a [`Since`]. A new variant goes to the end of its enum and contains an [`Added`].
//! 3. A sender sets such a field, or uses such a variant, only if the cluster version allows it.

pub(crate) mod context;

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The newest protocol version, which this program offers first. All changes up to the next release share it.
pub const PROTOCOL_VERSION: u16 = 6;
/// The version of the last release. Its encodings are frozen.
pub const RELEASED_VERSION: u16 = 5;
/// The oldest version that this program speaks and serves at. A leader raises a lower cluster version to it.
pub const OLDEST_VERSION: u16 = 5;
/// The version of a value without a marker, and of a map that names none. The numbers of stored formats count from it, so
/// it never changes.
pub const FORMAT_BASE: u16 = 3;

/// From this cluster version on, a [trash rule](crate::meta::TrashRule) or a volume can allow early deletion.
pub const FREES_EARLY: u16 = 6;
/// From this cluster version on, join tokens record their [purpose](crate::meta::TokenPurpose), and can be listed and
/// revoked.
pub const TOKEN_REVOCATION: u16 = 6;
/// From this cluster version on, a flush can keep a file's ctime and raise its [change counter](crate::meta::Attr::changes).
pub const CHANGE_COUNTER: u16 = 6;
/// From this cluster version on, a volume can [free the name](crate::meta::volume::VolumeInfo::is_name_free) `.snapshots`.
pub const FREE_NAME: u16 = 6;
/// From this cluster version on, a file knows its [last writer](crate::meta::FileVersions::writer).
pub const LAST_WRITER: u16 = 6;
/// From this cluster version on, mounts learn of [all removed inodes](crate::meta::Moves::removed).
pub const REMOVAL_NEWS: u16 = 6;
/// From this cluster version on, a mount can hold a [lock delegation](crate::meta::LockKind::Delegation).
pub const LOCK_DELEGATIONS: u16 = 6;
/// From this cluster version on, the leader takes [deposits](crate::meta::Deposit) of delegated operations.
pub const DEPOSITS: u16 = 6;
/// From this cluster version on, a writer can have other mounts [drop their pages](crate::meta::LeaseRequest::DropPages).
pub const PAGE_RECALLS: u16 = 6;
/// From this cluster version on, mounts [drain their buffers](crate::meta::LeaseRecalls::drains) before a snapshot.
pub const DRAINS: u16 = 6;
/// From this cluster version on, a job knows where its layers have no data, and can be [stalled](crate::job::JobOutcome::Stalled).
pub const JOB_EXTENTS: u16 = 6;
/// From this cluster version on, a [rollback](crate::meta::volume::ROLLBACK_PREFIX) can exceed quotas, and the hold of a
/// [command](crate::meta::volume::IN_USE_PREFIX) lapses.
pub const SAFE_ROLLBACKS: u16 = 6;
/// From this cluster version on, bricks report their [devices](crate::meta::Device), a credential follows its host's name, and
/// the credential of a removed or replaced disk is revoked.
pub const HOST_EVENTS: u16 = 6;
/// From this cluster version on, the administrator can [accept findings](crate::meta::DesiredState::accepted), the status
/// names credentials that will expire, and data can get its second copy by itself.
pub const VERDICT: u16 = 6;
/// From this cluster version on, a small commit can [go first](crate::brick::BrickCall::goes_first) at the disk.
pub const COMMITS_FIRST: u16 = 6;
/// From this cluster version on, one request can write [separate blocks](crate::brick::Scatter).
pub const SCATTERED_WRITES: u16 = 6;
/// From this cluster version on, a file records the [job that has created it](crate::meta::Creator).
pub const JOB_FILES: u16 = 6;

/// A cluster version below [`OLDEST_VERSION`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster version is {0}, and this program needs {OLDEST_VERSION}: run `brickyard upgrade finalize` with the program of \
     0.4.0, or follow \"Offline upgrade\" in docs/admin/upgrades.md"
)]
pub struct TooOld(pub u16);

/// The release that speaks this version as its newest.
pub fn release_of(version: u16) -> Option<&'static str> {
    match version {
        5 => Some("0.4.0"),
        PROTOCOL_VERSION => Some(env!("CARGO_PKG_VERSION")),
        _ => None,
    }
}

/// Serializes a value that names a cluster version. The value needs that version, so that an older program rejects
/// the files that store it.
///
/// # Errors
/// The encoder is in an older version. [`crate::codec`] then starts again.
pub fn serialize_naming<S: Serializer>(
    version: u16,
    value: &impl Serialize,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let needed = version.min(PROTOCOL_VERSION);
    if serializer.is_human_readable() || context::version() >= needed {
        value.serialize(serializer)
    } else {
        Err(context::require(needed))
    }
}

/// A field that exists since protocol version `N`. In older versions it takes no bytes, and reads as the default.
///
/// A value with a `Since` that is not the default needs version `N` (see [`crate::codec`]). Formats with field names, such as
/// JSON, see only the inner value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Since<const N: u16, T>(pub T);

impl<const N: u16, T: Serialize + Default + PartialEq> Serialize for Since<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() || context::version() >= N {
            self.0.serialize(serializer)
        } else if self.0 == T::default() {
            serializer.serialize_unit()
        } else {
            Err(context::require(N))
        }
    }
}

impl<'de, const N: u16, T: Deserialize<'de> + Default> Deserialize<'de> for Since<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() || context::version() >= N {
            T::deserialize(deserializer).map(Since)
        } else {
            Ok(Since::default())
        }
    }
}

impl<const N: u16, T> Deref for Since<N, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<const N: u16, T> DerefMut for Since<N, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<const N: u16, T> From<T> for Since<N, T> {
    fn from(value: T) -> Self {
        Since(value)
    }
}

/// The content of a variant that protocol version `N` has added. A value that contains it needs that version.
///
/// A variant without content holds `Added<N, ()>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
pub struct Added<const N: u16, T>(pub T);

impl<const N: u16, T: Serialize> Serialize for Added<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() || context::version() >= N {
            self.0.serialize(serializer)
        } else {
            Err(context::require(N))
        }
    }
}

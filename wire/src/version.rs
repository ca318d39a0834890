//! Protocol versions, and the two types that gate what a version has added.
//!
//! The *cluster version* is the protocol version in the cluster map. It rises only when the administrator finalizes an
//! upgrade. Until then, programs send and store only what the previous release can read.
//!
//! | version | release | what it adds |
//! |---|---|---|
//! | 1 | 0.1.0 | the first |
//! | 2 | none | file leases and clones |
//! | 3 | 0.2.0 | changes of the map, compact tables, revocation |
//! | 4 | 0.3.0 | the cluster version, and every [`Since<4, _>`](Since) and [`Added<4, _>`](Added) |
//! | 5 | 0.4.0 | every [`Since<5, _>`](Since) and [`Added<5, _>`](Added) |
//! | 6 | 0.5.0 | every [`Since<6, _>`](Since) and [`Added<6, _>`](Added) |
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
/// The oldest version that this program speaks.
pub const OLDEST_VERSION: u16 = 3;
/// The version of a value without a marker, and of a map that names none. The numbers of stored formats count from it, so
/// it never changes.
pub const FORMAT_BASE: u16 = 3;
/// From this cluster version on, the trash keeps removed directories.
pub const TRASH_KEEPS_DIRECTORIES: u16 = 4;
/// Since this version a rename waits for the data of other clients, and the loss of a writer changes the file's ctime.
pub const ORDERED_DATA: u16 = 4;

/// From this version on, mounts follow the leader's clock, and the status names clocks that are off.
pub const CLUSTER_CLOCK: u16 = 4;
/// From this version on, the reply to a session's renewal has the leader's clock and the namespace servers.
pub const RENEWAL_NEWS: u16 = 4;
/// From this version on, `fallocate` reserves quota.
pub const RESERVATIONS: u16 = 4;

/// From this cluster version on, bricks demand [access grants](crate::grant) from restricted clients.
pub const ACCESS_GRANTS: u16 = 4;
/// From this cluster version on, a removal or rename carries a [`KernelCheck`](crate::meta::KernelCheck).
pub const CHECKED_REMOVALS: u16 = 4;
/// From this cluster version on, a change of an inode can depend on its [`Ownership`](crate::meta::Ownership).
pub const CHECKED_OWNERSHIP: u16 = 4;
/// From this cluster version on, a recall names the [changed entries](crate::meta::ChangedEntries) of a directory, and
/// a lookup can lease only the entry.
pub const NAMED_RECALLS: u16 = 4;
/// From this cluster version on, one request lists or delegates many directories, and a grant leaves the requester its
/// read lease.
pub const DIRECTORY_BATCHES: u16 = 4;
/// From this cluster version on, files can have [layers](crate::layer), and a client cancels the writes that it has
/// abandoned before it releases its lease.
pub const LAYERS: u16 = 4;
/// From this cluster version on, directories can be [volumes](crate::meta::volume), which have snapshots.
pub const SNAPSHOTS: u16 = 4;
/// From this cluster version on, a cluster can have several [pools](crate::map::Pool), and storage classes.
pub const POOLS: u16 = 4;
/// From this cluster version on, files know [where they have data](crate::meta::Attr::data), and the map knows
/// [which writes a chain has missed](crate::map::MissedWrites).
pub const LOSS_DETECTION: u16 = 5;
/// From this cluster version on, a rebuild writes the decodable blocks of a stripe that has lost others, and a chain
/// keeps its job while it is [incomplete](crate::job::JobStatus::incomplete).
pub const PARTIAL_REBUILDS: u16 = 5;
/// From this cluster version on, only a [forced](crate::meta::DesiredState::forced) drain moves data so that it survives
/// the loss of fewer hosts.
pub const KEPT_HOSTS: u16 = 5;
/// From this cluster version on, a coded layer has [holes](crate::layer::Holes), and the bricks free the bytes of a sealed
/// layer that [no user shows](crate::job::PruneTask).
pub const LEAN_LAYERS: u16 = 5;
/// From this cluster version on, bricks and namespace servers report the health of their disks, and a service can answer
/// [`Overloaded`](crate::status::Status::Overloaded).
pub const DISK_HEALTH: u16 = 5;
/// From this cluster version on, the namespace accepts [orders](crate::meta::Order) for hosts and for background work.
pub const ORDERS: u16 = 5;
/// From this cluster version on, large bricks get more chains, and a new file is striped over a limited number of them.
pub const SMALL_CHAINS: u16 = 5;
/// From this cluster version on, repairs and the change journal scale with the size of the namespace.
pub const SCALED_UPKEEP: u16 = 5;
/// From this cluster version on, a mount reports the inodes that its kernel holds without an open file, and follows
/// [moved directories](crate::meta::Move).
pub const HELD_INODES: u16 = 5;
/// From this cluster version on, a brick reports its [`DiskShare`](crate::meta::DiskShare).
pub const DISK_SHARES: u16 = 5;
/// From this cluster version on, an [`Ownership`](crate::meta::Ownership) can name the permission bits.
pub const CHECKED_PERMISSIONS: u16 = 5;
/// From this cluster version on, the trash keeps the times and the `user.*` attributes of directories.
pub const TRASH_KEEPS_ATTRIBUTES: u16 = 5;
/// From this cluster version on, every namespace server knows [host tokens](crate::host_token).
pub const HOST_TOKENS: u16 = 5;
/// From this cluster version on, a class can [keep small files](crate::meta::Class::keep_below) in its pool for new data.
pub const SMALL_FILE_RULE: u16 = 5;
/// From this cluster version on, a mount can measure the [space of snapshots](crate::meta::volume::Descent), and a
/// snapshot inherits no data of a file that it lacks.
pub const SNAPSHOT_SPACE: u16 = 5;
/// From this cluster version on, mounts and bricks report their [load](crate::meta::load).
pub const LOAD: u16 = 5;
/// From this cluster version on, a request names the [user](crate::fair::Requester) that it serves.
pub const USER_TURNS: u16 = 5;
/// From this cluster version on, a [trash rule](crate::meta::TrashRule) or a volume can allow early deletion.
pub const FREES_EARLY: u16 = 6;
/// From this cluster version on, join tokens record their [purpose](crate::meta::TokenPurpose), and can be listed and
/// revoked.
pub const TOKEN_REVOCATION: u16 = 6;

/// The release that speaks this version as its newest.
pub fn release_of(version: u16) -> Option<&'static str> {
    match version {
        1 => Some("0.1.0"),
        3 => Some("0.2.0"),
        4 => Some("0.3.0"),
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

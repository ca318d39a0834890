//! The cluster versions up to [`OLDEST_VERSION`](wire::version::OLDEST_VERSION) at which a command's effect has changed.
//!
//! No leader serves below that version, but a start replays the log that an older release has left. Each of its commands must
//! have the effect that it had then. A new rule would, for example, give a file other chains than those with its data.
//!
//! Only the state machine asks for these versions (`stored_logs`).

/// From this cluster version on, the trash keeps removed directories.
pub const TRASH_KEEPS_DIRECTORIES: u16 = 4;
/// Since this version a rename waits for the data of other clients, and the loss of a writer changes the file's ctime.
pub const ORDERED_DATA: u16 = 4;
/// From this cluster version on, one request lists or delegates many directories, and a grant leaves the requester its
/// read lease.
pub const DIRECTORY_BATCHES: u16 = 4;
/// From this cluster version on, files can have [layers](wire::layer), and a client cancels the writes that it has
/// abandoned before it releases its lease.
pub const LAYERS: u16 = 4;
/// From this cluster version on, directories can be [volumes](wire::meta::volume), which have snapshots.
pub const SNAPSHOTS: u16 = 4;
/// From this cluster version on, a cluster can have several [pools](wire::map::Pool), and storage classes.
pub const POOLS: u16 = 4;
/// From this cluster version on, files know [where they have data](wire::meta::Attr::data), and the map knows
/// [which writes a chain has missed](wire::map::MissedWrites).
pub const LOSS_DETECTION: u16 = 5;
/// From this cluster version on, a rebuild writes the decodable blocks of a stripe that has lost others, and a chain
/// keeps its job while it is [incomplete](wire::job::JobStatus::incomplete).
pub const PARTIAL_REBUILDS: u16 = 5;
/// From this cluster version on, only a [forced](wire::meta::DesiredState::forced) drain moves data so that it survives
/// the loss of fewer hosts.
pub const KEPT_HOSTS: u16 = 5;
/// From this cluster version on, a coded layer has [holes](wire::layer::Holes), and the bricks free the bytes of a sealed
/// layer that [no user shows](wire::job::PruneTask).
pub const LEAN_LAYERS: u16 = 5;
/// From this cluster version on, large bricks get more chains, and a new file is striped over a limited number of them.
pub const SMALL_CHAINS: u16 = 5;
/// From this cluster version on, repairs and the change journal scale with the size of the namespace.
pub const SCALED_UPKEEP: u16 = 5;
/// From this cluster version on, the trash keeps the times and the `user.*` attributes of directories.
pub const TRASH_KEEPS_ATTRIBUTES: u16 = 5;
/// From this cluster version on, a class can [keep small files](wire::meta::Class::keep_below) in its pool for new data.
pub const SMALL_FILE_RULE: u16 = 5;
/// From this cluster version on, a mount can measure the [space of snapshots](wire::meta::volume::Descent), and a
/// snapshot inherits no data of a file that it lacks.
pub const SNAPSHOT_SPACE: u16 = 5;

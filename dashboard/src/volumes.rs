//! Quotas, volumes and snapshots, as plain data.

/// The most rows of each list of an [`Inventory`].
pub const ROWS_MAX: usize = 500;

/// Asks the namespace. Its methods block, and the dashboard calls them on a bounded number of threads.
pub trait ReadVolumes: std::fmt::Debug + Send + Sync {
    /// The quotas and the volumes.
    ///
    /// # Errors
    /// The namespace does not answer, or the credential may not list them.
    fn inventory(&self) -> Result<Inventory, String>;

    /// The snapshots of the volume with this [`Volume::root`]. `None` if there is no such volume.
    ///
    /// # Errors
    /// The namespace does not answer, or the credential may not list them.
    fn snapshots(&self, root: u64) -> Result<Option<VolumeSnapshots>, String>;
}

/// The quotas and the volumes of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    /// The directories that have limits, the fullest first.
    pub directories: Vec<Quota>,
    /// The users who have files or limits, the fullest first.
    pub users: Vec<Quota>,
    /// By their paths.
    pub volumes: Vec<Volume>,
}

/// The usage and the limits of a directory tree or a user.
#[derive(Debug, Clone)]
pub struct Quota {
    /// A path from the root of the filesystem, or a user's name.
    pub subject: String,
    /// The bytes of one replica.
    pub bytes: u64,
    /// Their limit.
    pub bytes_max: Option<u64>,
    /// Files and directories.
    pub files: u64,
    /// Their limit.
    pub files_max: Option<u64>,
}

/// A volume.
#[derive(Debug, Clone)]
pub struct Volume {
    /// The inode of its root directory.
    pub root: u64,
    /// Its path from the root of the filesystem.
    pub path: String,
    /// Whether its creation is complete.
    pub is_ready: bool,
    /// As `brickyard snapshot schedule` shows it.
    pub schedule: String,
    /// The number of its snapshots.
    pub snapshots: u32,
}

/// A volume with its snapshots.
#[derive(Debug, Clone)]
pub struct VolumeSnapshots {
    /// The volume.
    pub volume: Volume,
    /// The newest first.
    pub snapshots: Vec<Snapshot>,
}

/// A snapshot.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// Its name.
    pub name: String,
    /// When it was taken, in seconds since 1970.
    pub taken_s: u64,
    /// Who has taken it.
    pub user: String,
    /// Such as `manual` or `hourly`.
    pub kind: &'static str,
    /// The size of its files that were written or removed before the next snapshot.
    pub changed_bytes: u64,
    /// The tags of its holds.
    pub holds: Vec<String>,
}

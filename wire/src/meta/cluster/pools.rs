//! The administrator's requests about pools, disk classes and storage classes (`docs/internals/pools.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{BrickId, Ino, PoolId};
use crate::map::{Code, DEFAULT_NAME, MAX_COPIES, MAX_POOLS, Redundancy, Tolerance};
use crate::version::Since;

/// The most storage classes, besides `default`.
pub const MAX_CLASSES: usize = 64;
/// The most directories with a class of their own.
pub const MAX_CLASS_SETTINGS: usize = 1024;
/// The longest name of a pool, storage class or disk class, in bytes.
pub const MAX_CLASS_NAME_BYTES: usize = 32;
/// A new pool must not take the encoded map past this size.
pub const MAX_MAP_BYTES: u64 = 768 << 10;

/// Where a class keeps files that have not changed for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cold {
    /// The pool.
    pub pool: PoolId,
    /// The age of the `ctime` from which a file is cold, in seconds.
    pub after_s: u64,
}

/// A storage class.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Class {
    /// The name.
    pub name: String,
    /// The replicated pool for new data.
    pub pool: PoolId,
    /// The pool for cold data.
    pub cold: Option<Cold>,
    /// A file with fewer bytes than this belongs in the pool for new data, whatever its age.
    pub keep_below: Since<5, u64>,
}

impl Default for Class {
    /// The class of files without a setting above them.
    fn default() -> Self {
        Self { name: DEFAULT_NAME.to_owned(), pool: PoolId::DEFAULT, cold: None, keep_below: Since(0) }
    }
}

impl Class {
    /// Whether the class keeps new or cold data in this pool.
    pub fn uses(&self, pool: PoolId) -> bool {
        self.pool == pool || self.cold.is_some_and(|cold| cold.pool == pool)
    }

    /// The class as it applies to a file with so many bytes. A small file has no pool for cold data.
    #[must_use]
    pub fn for_size(self, bytes: u64) -> Self {
        Self { cold: self.cold.filter(|_| bytes >= *self.keep_below), ..self }
    }
}

/// A directory with a class of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassSetting {
    /// The directory.
    pub dir: Ino,
    /// Its absolute path in the filesystem.
    pub path: Bytes,
    /// The name of the class.
    pub class: String,
}

/// A request about pools and classes. The pools themselves are in the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolRequest {
    /// -> `Done` or `Rejected`
    Change(PoolChange),
    /// Lists the classes and their directories. -> `Classes`
    Classes,
    /// Finds the class of a file or directory. -> `Class`
    ClassOf(Ino),
}

/// A change of pools or classes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolChange {
    /// Creates a pool with its chains.
    CreatePool {
        /// The name.
        name: String,
        /// The disk class of its bricks. `None` accepts every brick.
        disks: Option<String>,
        /// Its copies or its code. If all bricks are on one host, the namespace lifts the limit for one host.
        redundancy: Redundancy,
    },
    /// Changes a pool. The namespace then moves, adds or drops replicas. `None` leaves a setting unchanged.
    SetPool {
        /// The name.
        name: String,
        /// The copies of a replicated pool.
        copies: Option<u8>,
        /// The most chains of a coded pool's group on one host.
        per_host: Option<u8>,
        /// The disk class. `Some(None)` accepts every brick.
        disks: Option<Option<String>>,
    },
    /// Removes the pool with this name, if no class and no file uses it.
    RemovePool(String),
    /// Sets or clears the disk class of bricks. Their replicas then leave the pools that no longer accept them.
    SetDiskClass {
        /// The bricks.
        bricks: Vec<BrickId>,
        /// The disk class.
        class: Option<String>,
    },
    /// Gives up the data that only this dead brick has. The brick can then be removed.
    LoseData(BrickId),
    /// Creates or changes a class.
    PutClass {
        /// The name.
        name: String,
        /// The name of the pool for new data.
        pool: String,
        /// The name of the pool for cold data, and [`Cold::after_s`].
        cold: Option<(String, u64)>,
        /// Whether the class must exist. Otherwise it must not.
        exists: bool,
        /// See [`Class::keep_below`].
        keep_below: Since<5, u64>,
    },
    /// Removes the class with this name, if no directory has it.
    RemoveClass(String),
    /// Sets the class of a directory and of everything below it.
    SetClass {
        /// The directory.
        dir: Ino,
        /// The name of the class. With `None`, the directory has its parent's class.
        class: Option<String>,
    },
    /// As `LoseData`, for the chains of these pools.
    LoseDataIn(crate::version::Added<5, (BrickId, Vec<PoolId>)>),
}

/// The replies to [`PoolRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolReply {
    /// The change is made.
    Done,
    /// Nothing was changed.
    Rejected(PoolRejection),
    /// The classes and their directories.
    Classes {
        /// All classes, `default` first.
        classes: Vec<Class>,
        /// The directories with a class of their own.
        settings: Vec<ClassSetting>,
    },
    /// The class of an inode.
    Class {
        /// The class.
        class: Class,
        /// The directory whose setting applies.
        from: Option<Ino>,
    },
}

/// Why the namespace rejected a [`PoolChange`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PoolRejection {
    /// The cluster version is too low.
    #[error("pools and classes need a finalized upgrade; see `brickyard upgrade`")]
    NotFinalized,
    /// The name is not allowed.
    #[error(
        "{0:?} is not a valid name: use 1 to {max} letters, digits, '-' and '_', and begin with a letter or digit",
        max = MAX_CLASS_NAME_BYTES
    )]
    BadName(String),
    /// A pool has this name.
    #[error("the pool {0} exists already")]
    PoolExists(String),
    /// No pool has this name.
    #[error("no pool is named {0:?}; see `brickyard pool list`")]
    UnknownPool(String),
    /// A class has this name.
    #[error("the class {0} exists already")]
    ClassExists(String),
    /// No class has this name.
    #[error("no class is named {0:?}; see `brickyard class list`")]
    UnknownClass(String),
    /// No brick has this id.
    #[error("the cluster has no brick {0}")]
    UnknownBrick(BrickId),
    /// The pool `default` cannot be removed, and the class `default` cannot be changed or removed.
    #[error("`default` is built in, and does not allow this")]
    BuiltIn,
    /// The number of copies is out of range.
    #[error("a pool has 1 to {max} copies, not {0}", max = MAX_COPIES)]
    BadCopies(u8),
    /// The code is out of range.
    #[error(
        "the code {0} is too wide or too narrow: k must be 2 to {k}, and m 1 to {m} and at most k",
        k = crate::coded::MAX_DATA,
        m = crate::coded::MAX_PARITY
    )]
    BadCode(Code),
    /// The limit for one host is out of range.
    #[error("with the code {code}, --per-host must be 1 to {m}, or one host could take too many fragments with it", m = .code.parity)]
    BadPerHost {
        /// The code.
        code: Code,
    },
    /// The request needs a replicated pool.
    #[error("the pool {0} is erasure-coded: it has no copies, and takes only cold data")]
    Coded(String),
    /// The request needs a coded pool.
    #[error("the pool {0} has copies, and --per-host applies only to a code")]
    NotCoded(String),
    /// A class names one pool for both new and cold data.
    #[error("the pool for cold data must differ from the pool for new data")]
    SamePool,
    /// The pool would have too few bricks.
    #[error(
        "the pool {pool} needs {needed} bricks{class}, and would have {found}",
        class = of_class(.disks.as_deref())
    )]
    TooFewBricks {
        /// The pool.
        pool: String,
        /// Its disk class.
        disks: Option<String>,
        /// The bricks of a chain or group.
        needed: u32,
        /// The bricks that could hold its data.
        found: u32,
    },
    /// The pool's bricks would be on too few hosts.
    #[error(
        "the pool {pool} needs {needed} bricks with at most {per_host} on each machine, and its {hosts} machines \
         give {found}"
    )]
    TooFewHosts {
        /// The pool.
        pool: String,
        /// The bricks of a chain or group.
        needed: u32,
        /// The most of them on one host.
        per_host: u8,
        /// The hosts that have bricks for the pool.
        hosts: u32,
        /// The bricks that those hosts can give to one chain or group.
        found: u32,
    },
    /// The cluster has [`MAX_POOLS`] pools, or has used up their numbers.
    #[error("a cluster has at most {max} pools", max = MAX_POOLS)]
    TooManyPools,
    /// The cluster has [`MAX_CLASSES`] classes.
    #[error("a cluster has at most {max} classes", max = MAX_CLASSES)]
    TooManyClasses,
    /// The cluster has [`MAX_CLASS_SETTINGS`] settings.
    #[error("at most {max} directories can have a class of their own", max = MAX_CLASS_SETTINGS)]
    TooManySettings,
    /// The map would have this many bytes.
    #[error("the pool would take the cluster map to {0} bytes, and the limit is {max}", max = MAX_MAP_BYTES)]
    MapTooLarge(u64),
    /// A class uses the pool.
    #[error("the pool {pool} is in use by the class {class}; change or remove the class first")]
    UsedByClass {
        /// The pool.
        pool: String,
        /// The class.
        class: String,
    },
    /// Files, snapshots or jobs use the pool.
    #[error(
        "the pool {0} is in use; convert its files with `brickyard class apply`; snapshots and the trash are not \
         converted, so delete the older snapshots and empty the trash; the data is freed 2 minutes later"
    )]
    HoldsData(String),
    /// Directories have the class.
    #[error("the class {class} is set on directories ({directories}); see `brickyard class list`")]
    ClassInUse {
        /// The class.
        class: String,
        /// The number of directories.
        directories: u32,
    },
    /// The brick is alive.
    #[error("brick {0} is alive; drain it instead")]
    Alive(BrickId),
    /// Data of this pool would have to move to fewer hosts.
    #[error(
        "the pool {pool} would have its bricks on too few machines, so that its data would survive the loss of fewer \
         machines than now; add a brick on another machine",
        pool = .0 .0
    )]
    FewerHosts(crate::version::Added<5, String>),
}

fn of_class(disks: Option<&str>) -> String {
    disks.map(|class| format!(" of the disk class {class}")).unwrap_or_default()
}

/// The space and the health of a pool. Pools that share bricks share their space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolStatus {
    /// The pool.
    pub pool: PoolId,
    /// The bytes of files that its bricks hold if they hold nothing else.
    pub total_bytes: u64,
    /// The bytes of files that it can still store.
    pub free_bytes: u64,
    /// The bytes of one copy of its data, without parity, as far as the bricks have reported them.
    pub stored_bytes: u64,
    /// See [`ClusterMap::tolerance`](crate::map::ClusterMap::tolerance).
    pub tolerance: Option<Tolerance>,
}

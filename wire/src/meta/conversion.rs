//! The requests behind `brickyard class status` and `brickyard class apply` (`docs/internals/conversion.md`).

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::id::{Ino, PoolId};
use crate::meta::{Name, Timestamp};

/// The most entries of [`ScanCounts::failures`].
pub const MAX_FAILURES: usize = 16;

/// The position of a walk: each directory from the root of the walk down, with its last visited entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeCursor(pub Vec<(Ino, Option<Name>)>);

impl TreeCursor {
    /// The start of the walk of a directory, or of a single file.
    pub fn at(root: Ino) -> Self {
        Self(vec![(root, None)])
    }
}

/// What a scan does with a file that is not where its class wants it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanAction {
    /// It counts the file.
    Count,
    /// It also starts a conversion. After a failure it does so only when a pause has passed.
    Convert,
    /// It forgets the failures, and starts a conversion.
    Retry,
}

/// Asks for one page of a walk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeScan {
    /// Where the page begins.
    pub cursor: TreeCursor,
    /// Whether conversions start. A page then ends early while their queue is full.
    pub action: ScanAction,
    /// A file whose ctime is not after this time counts as cold, whatever the age of its class.
    pub cold_until: Option<Timestamp>,
}

/// Some files and their bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCount {
    /// The number of files.
    pub files: u64,
    /// Their size, in bytes.
    pub bytes: u64,
}

impl AddAssign for FileCount {
    fn add_assign(&mut self, other: Self) {
        self.files = self.files.saturating_add(other.files);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// The regular files of a tree, by state. Each counts in one of the first four fields, once for each of its links.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanCounts {
    /// The files that need no conversion.
    pub placed: FileCount,
    /// The files that need one and have none yet.
    pub waiting: FileCount,
    /// The files that have one.
    pub converting: FileCount,
    /// The files whose conversion has failed three times, or whose pool takes no data.
    pub failed: FileCount,
    /// The files that survive fewer failures than their class until they are converted.
    pub underprotected: FileCount,
    /// The bytes that the running conversions have copied.
    pub copied_bytes: u64,
    /// For each pool, the files with a layer there, and the sizes of those files. Inline files are in no pool.
    pub pools: BTreeMap<PoolId, FileCount>,
    /// The first [`MAX_FAILURES`] failed files, with the reasons.
    pub failures: Vec<(Ino, String)>,
}

impl ScanCounts {
    /// Adds the counts of another page.
    pub fn add(&mut self, page: ScanCounts) {
        self.placed += page.placed;
        self.waiting += page.waiting;
        self.converting += page.converting;
        self.failed += page.failed;
        self.underprotected += page.underprotected;
        self.copied_bytes = self.copied_bytes.saturating_add(page.copied_bytes);
        for (pool, count) in page.pools {
            *self.pools.entry(pool).or_default() += count;
        }
        self.failures.extend(page.failures);
        self.failures.truncate(MAX_FAILURES);
    }
}

/// One page of a walk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanPage {
    /// Its files.
    pub counts: ScanCounts,
    /// Where the next page begins, unless this is the last.
    pub next: Option<TreeCursor>,
}

//! What backups and mirrors need from a volume: its snapshots, and the differences between two of them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use trees::Node;

/// The bytes of a file whose changes one request asks for at first.
const WINDOW_BYTES: u64 = 4 << 30;

/// A volume on a mount, as root sees it. The filesystem must never reuse an inode number.
pub trait Volume {
    /// The path of its root directory, without symbolic links.
    fn root(&self) -> &Path;

    /// The snapshots that root has taken, oldest first.
    fn snapshots(&self) -> Result<Vec<Snapshot>>;

    /// Takes a snapshot. One with a hold is deleted when its last hold is released.
    fn take(&self, name: &str, hold: Option<&str>) -> Result<Snapshot>;

    /// Adds a hold, unless the snapshot has it.
    fn hold(&self, snapshot: &Snapshot, tag: &str) -> Result<()>;

    /// Releases a hold.
    fn release(&self, snapshot: &Snapshot, tag: &str) -> Result<()>;

    /// The directory that shows a snapshot with all its attributes, including set-ID bits.
    fn path(&self, snapshot: &Snapshot) -> Result<PathBuf>;

    /// The number that an entry below [`Volume::path`] has in the volume.
    fn inode(&self, entry: &Metadata) -> u64 {
        entry.ino()
    }

    /// The differences between two snapshots.
    fn diff(&self, old: &Snapshot, new: &Snapshot) -> Result<Diff>;

    /// The paths of all links that an inode has in a snapshot, relative to the volume's root.
    fn links(&self, snapshot: &Snapshot, inode: u64) -> Result<Vec<PathBuf>>;

    /// The ranges within `bytes` in which a file may differ. Elsewhere, its new version equals the old one after a
    /// truncation or an extension to the new size.
    fn changed_ranges(
        &self,
        old: &Snapshot,
        new: &Snapshot,
        inode: u64,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>>;
}

/// A snapshot of a [`Volume`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// Its number. A later snapshot has a higher one.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The tags of its holds.
    pub holds: BTreeSet<String>,
}

/// The differences between two snapshots. It says nothing about the entries of new directories.
#[derive(Debug, Default)]
pub struct Diff {
    /// The inodes that both snapshots have, and that have changed. A move and a new link are changes.
    pub changed: BTreeMap<u64, Change>,
    /// The new inodes that old directories have got.
    pub created: HashSet<u64>,
    /// The old inodes that have lost a directory entry.
    pub detached: HashSet<u64>,
}

/// A changed inode. Its paths are relative to the volume's root, and name any one of its links.
#[derive(Debug, Default)]
pub struct Change {
    /// Its path in the old snapshot.
    pub old_path: PathBuf,
    /// Its path in the new snapshot.
    pub new_path: PathBuf,
    /// Whether it is a directory.
    pub is_directory: bool,
    /// The names in a directory that were added or removed, or that refer to another inode.
    pub names: BTreeSet<OsString>,
    /// The old and the new size of a regular file whose bytes may differ.
    pub sizes: Option<(u64, u64)>,
}

/// The changes of a volume from one snapshot to another.
pub(crate) struct Changes<'a> {
    pub volume: &'a dyn Volume,
    old: &'a Snapshot,
    pub new: &'a Snapshot,
    /// The top directory of the old snapshot.
    pub old_root: Node,
    pub diff: Diff,
}

impl<'a> Changes<'a> {
    pub fn between(volume: &'a dyn Volume, old: &'a Snapshot, new: &'a Snapshot) -> Result<Changes<'a>> {
        let diff =
            volume.diff(old, new).with_context(|| format!("cannot list the changes since {}", old.name))?;
        Ok(Changes { volume, old, new, old_root: open(volume, old)?, diff })
    }

    /// [`Volume::changed_ranges`] of a whole file. `None` if neither its bytes nor its size have changed.
    pub fn ranges(&self, inode: u64) -> Result<Option<Vec<Range<u64>>>> {
        let Some((_, size)) = self.diff.changed.get(&inode).and_then(|change| change.sizes) else {
            return Ok(None);
        };
        let (mut ranges, mut start, mut window) = (Vec::new(), 0, WINDOW_BYTES);
        while start < size {
            let end = size.min(start.saturating_add(window));
            let found = self.volume.changed_ranges(self.old, self.new, inode, start..end)?;
            // A sparse file can have exabytes.
            window = if found.len() <= 1 { window.saturating_mul(2) } else { WINDOW_BYTES };
            ranges.extend(found);
            start = end;
        }
        Ok(Some(ranges))
    }
}

/// The top directory of a snapshot.
pub(crate) fn open(volume: &dyn Volume, snapshot: &Snapshot) -> Result<Node> {
    Node::open_directory(&volume.path(snapshot)?)
}

/// Eight random hexadecimal digits.
pub(crate) fn random_digits() -> String {
    format!("{:08x}", RandomState::new().hash_one(()) as u32)
}

/// A name that no other snapshot of any cluster has, such as `mirror-20270131T160000Z-3fa9c2d1`.
pub(crate) fn unique_name(prefix: &str) -> String {
    format!("{prefix}-{}-{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"), random_digits())
}

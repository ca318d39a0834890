//! What a backup needs from the change journal.

use std::path::PathBuf;

use anyhow::Result;

/// The change journal of the filesystem that holds the source. Inode numbers are those that `stat` returns.
pub trait Journal {
    /// The ID of the cluster.
    fn cluster(&self) -> String;

    /// The index of the newest event, or 0.
    fn newest(&self) -> Result<u64>;

    /// Returns when the source shows every change that the journal had at the time of the call.
    fn wait_until_visible(&self);

    /// Consecutive events from index `after + 1` on: at least one, if there is one. `None` if the journal does not
    /// reach that index.
    fn read(&self, after: u64) -> Result<Option<Vec<Event>>>;

    /// The absolute path of each directory within the filesystem, or `None` for a deleted one.
    fn paths(&self, directories: &[u64]) -> Result<Vec<Option<PathBuf>>>;
}

/// A change to a directory entry or to its inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The inode number of the directory that has the entry.
    pub directory: u64,
    /// The name of the entry.
    pub name: PathBuf,
    /// The inode number of the entry.
    pub inode: u64,
    /// What changed.
    pub kind: EventKind,
    /// What happened to the entry itself.
    pub action: Action,
    /// When it changed. The time tells apart two events that got the same index before and after a rollback.
    pub time_ns: i128,
}

/// How much a backup must compare after an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// Any change to an entry that is not a directory. It affects every hard link of the inode.
    File,
    /// The attributes of a directory changed.
    DirectoryAttributes,
    /// A directory was created, removed or renamed.
    DirectoryEntry,
}

/// What an event did to a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// It added the entry for a new inode.
    Create,
    /// It added the entry for an existing inode, by a rename or a link.
    Arrive,
    /// It removed the entry, by a rename or a deletion.
    Leave,
    /// It changed only the inode.
    Modify,
}

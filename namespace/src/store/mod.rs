//! The namespace's state on disk. This module knows no rule of the filesystem.
//!
//! ```text
//! DIR/namespace.json   the identity: magic, format and cluster
//! DIR/CURRENT-DB       the name of the database's directory, if the database came from a snapshot
//! DIR/db/, DIR/db-N/   RocksDB with one column family; a key is a tag byte and big-endian numbers:
//!
//!   I ino               -> Inode              attributes; a directory's parent and next cookie; a symlink's target
//!   D parent name       -> Entry              a directory entry, with its cookie
//!   R parent cookie     -> Listed             the same entry by cookie, in the order of a listing
//!   P ino               -> BackLink           the directory and cookie of the newest name
//!   Y ino parent cookie -> ()                 the back link of another name
//!   G dir               -> TreeUsage          recursive usage, quota and parent of a directory
//!   Z uid               -> UserUsage          usage and quota of a user; the highest number has the default quota
//!   X ino name          -> value              an extended attribute
//!   N ino               -> InlineRecord       the inline data of a small file
//!   O ino               -> ()                 an orphan: an inode without a name, to be freed after its last close
//!   S session           -> Session            the session's client
//!   V session           -> SessionClass       the session's class, unless it is the standard one
//!   d dir               -> SessionId          the holder of a directory delegation
//!   e session           -> Timestamp          when a live session's delegations were revoked; its flushes arrive late
//!   A session           -> CallSeq            the session has received all replies below this number
//!   U session seq       -> Answer             the reply to a request, for its retry
//!   W ino session       -> ()                 the session holds the write lease
//!   v ino               -> FileLease          versions and grants; missing until the first `Acquire` or truncation
//!   L ino kind          -> [LockHeld]         the locks of one kind on a file
//!   H session ino       -> ()                 the session holds locks on the inode
//!   B session ino       -> [handle]           the open files that still hold a broken lock
//!   J index             -> Ino                the change journal: the directory of each entry
//!   E dir index         -> Change             the change event, sorted by directory
//!   Q ino               -> LegacyTruncation   a truncation under protocol 1, until the writers of that time have closed
//!   T ino               -> PendingTruncation  the bricks that have yet to truncate the file's chunks
//!   F ino               -> ExpectedFree       the bricks must report how much that truncation frees
//!   f data              -> Ino                that truncation also fences an evicted writer of this file
//!   b ino               -> Stack              the writable layer and the backing layer of a layered file
//!   l layer             -> SealedLayer        a layer that nothing writes
//!   a data              -> User               the file or the layer that has the chunks with this data number
//!   m layer n snapshot  -> User               a user of a layer: a file, a higher layer, or a file in a snapshot
//!   g ticket layer      -> ()                 the layer has lost a user, and may be freed or merged after the grace
//!   j queue number      -> JobRecord          a merge, a conversion or a rebuild
//!   r id                -> Assignment         the worker of a job, and its order
//!   y ticket            -> Replacement        a finished conversion that the conversion log on the bricks lacks
//!   z ino               -> u64                a file or a tree that may be outside its class, with a mark
//!   o root              -> Volume             a volume: its schedule and its newest snapshot
//!   s root snapshot     -> Snapshot           a snapshot
//!   x ticket            -> SnapshotRef        a deleted snapshot, whose history is pruned after the grace
//!   h key 0 snapshot    -> Option<bytes>      the history: the value of a key in a snapshot
//!   u snapshot key      -> ()                 the same record, by snapshot
//!   n ino               -> (Ino, SessionId)   reserved inode numbers, by the last: the next unused one, and the mount
//!   K hash              -> TokenRecord        a join token: role, expiry and uses
//!   k hash              -> Restrictions       the restrictions of the credentials that a token issues, if any
//!   i node              -> CredentialInfo     a credential that was issued or seen
//!   c session           -> NodeId             the credential that opened the session; missing for sessions of 0.1.0
//!   t client            -> DedupRecord        the last delegated operation that a mount flushed, until it unmounts
//!   C "map"             -> ClusterMap         the cluster map
//!   C "counters"        -> Counters           the next ids, and the object counts
//!   C "applied"         -> LogIndex           the last applied command
//!   C "clock"           -> Timestamp          the latest time at which tokens were checked for expiry
//!   C "wishes"          -> DesiredState       the desired state of the bricks; missing in old directories
//!   C "journal"         -> Journal            the bounds of the change journal; missing in old directories
//!   C "trash"           -> Trashes            the trash rules; missing until the first one is set
//!   C "classes"         -> Classes            the storage classes and their directories; missing until the first
//!   C "snapshotsessions" -> Pools             session numbers that are set aside for snapshots; missing until the first
//!   C "tallies"         -> u64                how many repairs have corrected counts or usage; missing until the first
//!   C "usage"           -> ()                 usage is recorded; missing in old directories until they are opened
//!   C "limited"         -> {Ino}              the directories that have a quota
//!   C "compact"         -> ()                 new chain tables may be compact; missing until a leader sets it
//!   C "flags"           -> ()                 an inode has had the immutable or append-only flag
//!   C "estateslost"     -> Timestamp          the last revocation of delegations; missing until the first
//!   C "segment"         -> u64                the last segment of the conversion log; missing until the first
//!   C "garbage"         -> GarbageCursor      the position of garbage collection; missing in a small cluster
//!   C "raft"            -> (LogId, servers)   the last applied entry of the Raft log; missing without Raft
//! ```
//!
//! [`identity`] owns the identity file, and [`keys`] lists every key. Each value begins with the version of its own
//! format. [`records`], [`layers`], [`jobs`] and [`volumes`] define the values, and their golden tests pin the bytes. `T` and `F`
//! are keyed by a data number, which is the inode number of a file without layers.

pub mod cached;
pub mod db;
pub mod hold;
pub mod identity;
pub mod jobs;
pub mod keys;
pub mod layers;
pub mod maps;
pub mod overlay;
mod recent;
pub mod records;
mod resident;
pub mod usage;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use wire::id::{Ino, SessionId};
use wire::meta::{ChangedEntries, MAX_RECALLED_NAMES, Name};

use crate::error::Error;

/// The key and value of one record.
pub type Pair = (Vec<u8>, Vec<u8>);

/// Changes by key. `None` deletes the key.
pub type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A callback that receives each key with its value, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Error> + 'a;

/// Readable state: the database, a snapshot of it, or a transaction on top of it.
pub trait Read {
    /// The value of a key.
    ///
    /// # Errors
    /// The disk fails.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// Visits the keys in `from..to` in order, until `visit` breaks.
    ///
    /// # Errors
    /// The disk fails, or `visit` returns an error.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error>;

    /// All records whose key begins with `prefix`. Use it only for ranges that are known to be small.
    ///
    /// # Errors
    /// The disk fails.
    fn all(&self, prefix: &[u8]) -> Result<Vec<Pair>, Error> {
        let mut pairs = Vec::new();
        self.scan(prefix, &keys::after(prefix), &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(pairs)
    }

    /// The first `max` records in `from..to`.
    ///
    /// # Errors
    /// The disk fails.
    fn page(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>, Error> {
        let mut pairs = Vec::new();
        if max > 0 && from < to {
            self.scan(from, to, &mut |key, value| {
                pairs.push((key.to_vec(), value.to_vec()));
                Ok(if pairs.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
        }
        Ok(pairs)
    }

    /// Whether any key begins with `prefix`.
    ///
    /// # Errors
    /// The disk fails.
    fn any(&self, prefix: &[u8]) -> Result<bool, Error> {
        let mut found = false;
        self.scan(prefix, &keys::after(prefix), &mut |_, _| {
            found = true;
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }
}

/// The inodes that one command has used.
#[derive(Debug, Clone, Default)]
pub struct Footprint {
    /// The session that sent the command. `None` is the namespace itself.
    pub author: Option<SessionId>,
    /// The inodes whose attributes or entries it has changed, in ascending order.
    pub written: Vec<Ino>,
    /// The directories that it has read, such as the ancestors of a moved directory.
    pub read: Vec<Ino>,
}

/// A batch as its observer sees it.
#[derive(Debug)]
pub struct Batch<'a> {
    changes: &'a Changes,
    /// The inodes whose attributes or entries it changes.
    pub inodes: BTreeSet<Ino>,
    /// The commands that change them, in order.
    pub commands: &'a [Footprint],
}

impl<'a> Batch<'a> {
    /// The batch that these commands have produced.
    pub fn new(changes: &'a Changes, commands: &'a [Footprint]) -> Self {
        let of = |tag: &[u8]| changes.range(tag.to_vec()..keys::after(tag));
        let inodes = of(b"D").chain(of(b"I")).filter_map(|(key, _)| keys::first(key).map(Ino)).collect();
        Self { changes, inodes, commands }
    }

    /// The author of each command that changes an inode.
    pub fn authors(&self, ino: Ino) -> impl Iterator<Item = Option<SessionId>> {
        let commands =
            self.commands.iter().filter(move |command| command.written.binary_search(&ino).is_ok());
        commands.map(|command| command.author)
    }

    /// The entries of a directory that the batch changes, if there are any.
    pub fn entries(&self, dir: Ino) -> Option<ChangedEntries> {
        let prefix = keys::names(dir);
        let changed = self.changes.range(prefix.clone()..keys::after(&prefix)).take(MAX_RECALLED_NAMES + 1);
        match changed.map(|(key, _)| Name::new(keys::rest(key).to_vec())).collect::<Result<Vec<_>, _>>() {
            Ok(names) if names.is_empty() => None,
            Ok(names) if names.len() <= MAX_RECALLED_NAMES => Some(ChangedEntries::Named(names)),
            _ => Some(ChangedEntries::All),
        }
    }
}

/// Observes which inodes a write changes, in their attributes or their entries.
pub trait WriteObserver: Send + Sync {
    /// Called before a reader can see the write.
    fn changing(&self, batch: &Batch<'_>);

    /// Called after the write. It is also called after a failed write, whose outcome is unknown.
    fn changed(&self, batch: &Batch<'_>);
}

/// Writable state. A batch is atomic, and is durable when the write returns.
pub trait Write: Read {
    /// Writes a batch.
    ///
    /// # Errors
    /// The disk fails. Its content is then unknown.
    fn write(&self, changes: &Changes) -> Result<(), Error>;

    /// Writes a batch, and shows its commands to the store's [`WriteObserver`], if it has one.
    ///
    /// # Errors
    /// See [`Write::write`].
    fn write_commands(&self, changes: &Changes, _commands: &[Footprint]) -> Result<(), Error> {
        self.write(changes)
    }
}

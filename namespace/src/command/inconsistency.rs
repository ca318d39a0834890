//! The repairable inconsistencies that a scan ([`crate::fsck::scan`]) reports.
//!
//! 1. The encoding of an inconsistency never changes, because the log stores it (`flaws_are_golden`). New variants go
//!    at the end.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::id::{BrickId, DirCookie, Ino, JournalIndex, SessionId};
use wire::meta::{Name, Timestamp};

/// A directory and the name of an entry in it.
pub type Named = (Ino, Name);

/// An inconsistency as a scan saw it. The state machine verifies it again before the repair.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Flaw {
    /// Not an inconsistency: creates the lost+found directory, identically on all servers.
    LostFound,
    /// The number of this inode is not below the next number to allocate.
    NextIno(Ino),
    /// A directory is missing, although it has entries or an entry refers to it.
    Dir(LostDir),
    /// An entry refers to a missing inode, has the wrong kind, or disagrees with the listing.
    Entry {
        /// The directory.
        parent: Ino,
        /// The entry's name.
        name: Name,
    },
    /// A listing record whose cookie no entry has.
    Listed {
        /// The directory.
        parent: Ino,
        /// The record's cookie.
        cookie: DirCookie,
        /// The inode's `ctime` at the scan, if its link count then exceeded the number of its entries.
        short: Option<Timestamp>,
    },
    /// An orphan record of an inode that does not exist.
    Orphan(Ino),
    /// Extended attributes of an inode that does not exist.
    Xattrs(Ino),
    /// An inode has wrong totals of its extended attributes, or inconsistent times.
    Inode(Ino),
    /// A directory has more than one link.
    Extra {
        /// The directory.
        ino: Ino,
        /// The surplus link.
        name: Named,
        /// The link that the directory keeps. `None` for the root.
        keep: Option<Named>,
    },
    /// An inode's link count, size or parent disagrees with the entries.
    Names(Count),
    /// A directory is its own ancestor.
    Loop {
        /// The directory.
        ino: Ino,
        /// The directory's link.
        name: Named,
    },
    /// The back link of an inode is wrong. It should refer to the inode's newest entry.
    Place {
        /// The inode.
        ino: Ino,
        /// An entry that refers to the inode.
        named: Option<Named>,
    },
    /// A session's index of locked inodes disagrees with the locks on an inode.
    Holds {
        /// The session.
        session: SessionId,
        /// The inode.
        ino: Ino,
    },
    /// An empty lock record, or locks on an inode that does not exist.
    Locks(Ino),
    /// A lock on this inode has a generation that was never allocated.
    LockGeneration(Ino),
    /// A lock recall names open files that hold no lock.
    Recalled {
        /// The session.
        session: SessionId,
        /// The inode.
        ino: Ino,
    },
    /// A session has ended but still has records.
    Session(SessionId),
    /// A writer record of an inode that is missing or not a regular file.
    Writer {
        /// The inode.
        ino: Ino,
        /// The session.
        session: SessionId,
    },
    /// A truncation record of a file without writers, or a lease record of an inode that does not exist.
    Cut(Ino),
    /// A pending truncation that names no brick.
    Trim(Ino),
    /// The change journal has gaps, or entries beyond its end.
    Journal {
        /// The index from which the journal has no gaps.
        first: JournalIndex,
        /// The index after the last entry.
        next: JournalIndex,
    },
    /// A batch of entries before the start of the change journal. The number distinguishes the batches.
    OldChanges(u32),
    /// A directory's change event that the change journal does not list.
    Change {
        /// The directory.
        dir: Ino,
        /// The event's index.
        index: JournalIndex,
    },
    /// The global counters are wrong.
    Tally(Tally),
    /// Back links, or the usage totals of directories and users, are wrong.
    Usage,
    /// An inode disagrees with its record of inline data.
    Content(Ino),
}

impl Flaw {
    /// The phase of the repair. Lower phases come first, because the checks of later ones depend on their results.
    pub fn phase(&self) -> u8 {
        match self {
            Flaw::LostFound | Flaw::NextIno(_) => 0,
            Flaw::Dir(_) | Flaw::Entry { .. } | Flaw::Listed { .. } => 1,
            Flaw::Orphan(_) | Flaw::Xattrs(_) | Flaw::Content(_) | Flaw::Inode(_) | Flaw::Extra { .. } => 2,
            Flaw::Names(_) => 3,
            Flaw::Loop { .. } => 4,
            Flaw::Place { .. } | Flaw::Holds { .. } | Flaw::Locks(_) | Flaw::LockGeneration(_) => 5,
            Flaw::Recalled { .. } | Flaw::Session(_) | Flaw::Writer { .. } => 6,
            Flaw::Cut(_) | Flaw::Trim(_) | Flaw::Journal { .. } => 7,
            Flaw::OldChanges(_) | Flaw::Change { .. } => 8,
            Flaw::Tally(_) => 9,
            Flaw::Usage => 10,
        }
    }

    /// Whether the repair may need [`crate::tree::replicated::lost_found::LOST_FOUND`].
    pub fn needs_lost_found(&self) -> bool {
        match self {
            Flaw::Dir(lost) => lost.named.is_none() && lost.ino != Ino::ROOT,
            Flaw::Names(count) => count.names == 0 && count.ino != Ino::ROOT,
            Flaw::Loop { .. } => true,
            _ => false,
        }
    }
}

/// A missing directory. No command can change its entries, so the counts of the scan stay valid.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LostDir {
    /// The directory's inode number.
    pub ino: Ino,
    /// An entry that refers to the directory.
    pub named: Option<Named>,
    /// The number of its entries.
    pub entries: u64,
    /// The number of its subdirectories.
    pub subdirs: u32,
    /// A cookie above those of all its entries.
    pub next_cookie: DirCookie,
}

/// The counts of a scan for one inode. They stay valid while its `ctime` is the same, because every change of a link or
/// an entry advances it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Count {
    /// The inode.
    pub ino: Ino,
    /// The inode's `ctime` at the scan.
    pub ctime: Timestamp,
    /// The number of entries that refer to the inode.
    pub names: u32,
    /// The number of entries in the directory.
    pub entries: u64,
    /// The number of its subdirectories.
    pub subdirs: u32,
    /// For a directory, the parent that has its entry.
    pub parent: Ino,
}

/// The amounts to add to the global counters. Commands change the records and the counters alike, so the amounts stay
/// valid until the repair.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Tally {
    /// The number of earlier corrections. The state machine ignores this one if it has applied another since.
    pub seen: u64,
    /// The correction to the number of inodes.
    pub inodes: i64,
    /// The correction to the number of orphans.
    pub orphans: i64,
    /// The correction to the number of files with pending truncations.
    pub trims: i64,
    /// The correction to the number of pending truncations of each brick.
    pub owed: BTreeMap<BrickId, i64>,
}

/// One action of a repair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mended {
    /// The action in words.
    pub what: String,
    /// The inode whose path the report shows.
    pub at: Option<Ino>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Invariant 1.
    #[test]
    fn flaws_are_golden() {
        let name = Name::new(&b"ab"[..]).unwrap();
        let named = (Ino(1), name.clone());
        let ctime = Timestamp { secs: 1, nanos: 5 };
        let (ino, session, index) = (Ino(300), SessionId(7), JournalIndex(9));
        let lost =
            LostDir { ino, named: Some(named.clone()), entries: 2, subdirs: 1, next_cookie: DirCookie(18) };
        let count = Count { ino, ctime, names: 2, entries: 3, subdirs: 4, parent: Ino(5) };
        let owed = BTreeMap::from([(BrickId(3), -1)]);
        let golden = [
            (Flaw::LostFound, "00"),
            (Flaw::NextIno(ino), "01ac02"),
            (Flaw::Dir(lost), "02ac020101026162020112"),
            (Flaw::Entry { parent: ino, name }, "03ac02026162"),
            (Flaw::Listed { parent: ino, cookie: DirCookie(17), short: Some(ctime) }, "04ac0211010205"),
            (Flaw::Orphan(ino), "05ac02"),
            (Flaw::Xattrs(ino), "06ac02"),
            (Flaw::Inode(ino), "07ac02"),
            (Flaw::Extra { ino, name: named.clone(), keep: Some(named.clone()) }, "08ac02010261620101026162"),
            (Flaw::Names(count), "09ac02020502030405"),
            (Flaw::Loop { ino, name: named.clone() }, "0aac0201026162"),
            (Flaw::Place { ino, named: Some(named) }, "0bac020101026162"),
            (Flaw::Holds { session, ino }, "0c07ac02"),
            (Flaw::Locks(ino), "0dac02"),
            (Flaw::LockGeneration(ino), "0eac02"),
            (Flaw::Recalled { session, ino }, "0f07ac02"),
            (Flaw::Session(session), "1007"),
            (Flaw::Writer { ino, session }, "11ac0207"),
            (Flaw::Cut(ino), "12ac02"),
            (Flaw::Trim(ino), "13ac02"),
            (Flaw::Journal { first: index, next: JournalIndex(10) }, "14090a"),
            (Flaw::OldChanges(1), "1501"),
            (Flaw::Change { dir: ino, index }, "16ac0209"),
            (Flaw::Tally(Tally { seen: 1, inodes: -1, orphans: 1, trims: 0, owed }), "170101020001 0301"),
            (Flaw::Usage, "18"),
            (Flaw::Content(ino), "19ac02"),
        ];
        for (inconsistency, hex) in golden {
            let bytes = postcard::to_allocvec(&inconsistency).unwrap();
            let found: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
            assert_eq!(found, hex.replace(' ', ""), "{inconsistency:?}");
            assert_eq!(postcard::from_bytes::<Flaw>(&bytes).unwrap(), inconsistency);
        }
    }
}

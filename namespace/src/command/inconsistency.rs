//! The repairable inconsistencies that a scan ([`crate::fsck::scan`]) reports.
//!
//! 1. The encoding of an inconsistency never changes, because the log stores it (`inconsistency_encodings_are_pinned`). New variants go
//!    at the end.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use wire::id::{BrickId, DirCookie, Ino, JournalIndex, SessionId};
use wire::meta::{Name, Timestamp};
use wire::version::Added;

use crate::store::usage::Delta;

/// A directory and the name of an entry in it.
pub type EntryName = (Ino, Name);

/// An inconsistency as a scan saw it. The state machine verifies it again before the repair.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Inconsistency {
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
        missing_link_at: Option<Timestamp>,
    },
    /// An orphan record of an inode that does not exist.
    Orphan(Ino),
    /// Extended attributes of an inode that does not exist.
    Xattrs(Ino),
    /// An inode has wrong totals of its extended attributes, or inconsistent times.
    Inode(Ino),
    /// A directory has more than one link.
    ExtraLink {
        /// The directory.
        ino: Ino,
        /// The surplus link.
        name: EntryName,
        /// The link that the directory keeps. `None` for the root.
        keep: Option<EntryName>,
    },
    /// An inode's link count, size or parent disagrees with the entries.
    LinkCounts(InodeCounts),
    /// A directory is its own ancestor.
    Loop {
        /// The directory.
        ino: Ino,
        /// The directory's link.
        name: EntryName,
    },
    /// The back link of an inode is wrong. It should refer to the inode's newest entry.
    BackLink {
        /// The inode.
        ino: Ino,
        /// An entry that refers to the inode.
        named: Option<EntryName>,
    },
    /// A session's index of locked inodes disagrees with the locks on an inode.
    LockIndex {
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
    LegacyTruncation(Ino),
    /// A pending truncation that names no brick.
    PendingTruncation(Ino),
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
    Counters(CounterCorrection),
    /// Back links, or the usage totals of directories and users, are wrong. Its repair holds all inodes in memory, so
    /// only stored logs have it.
    Usage,
    /// An inode disagrees with its record of inline data.
    InlineData(Ino),
    /// The record with this key lacks one that derives from it. It is a stack, a layer, a snapshot or a value of the
    /// history.
    MissingIndex(Added<4, Bytes>),
    /// The record with this key keeps a layer or a snapshot that nothing needs. Its repair can free data, so a scan
    /// lists it only if all other records are consistent.
    Leftover(Added<4, Bytes>),
    /// An entry lacks its back link, or a back link other than the newest has no entry.
    EntryLink(Added<5, EntryLink>),
    /// The usage record with this inode number is missing or superfluous, or names the wrong parent.
    UsageRecord(Added<5, Ino>),
    /// The usage totals of directories and users are wrong.
    UsageTotals(Added<5, UsageCorrection>),
}

impl Inconsistency {
    /// The phase of the repair. Lower phases come first, because the checks of later ones depend on their results.
    pub fn phase(&self) -> u8 {
        match self {
            Inconsistency::LostFound | Inconsistency::NextIno(_) => 0,
            Inconsistency::Dir(_) | Inconsistency::Entry { .. } | Inconsistency::Listed { .. } => 1,
            Inconsistency::Orphan(_)
            | Inconsistency::Xattrs(_)
            | Inconsistency::InlineData(_)
            | Inconsistency::Inode(_)
            | Inconsistency::ExtraLink { .. } => 2,
            Inconsistency::LinkCounts(_) => 3,
            Inconsistency::Loop { .. } => 4,
            Inconsistency::BackLink { .. }
            | Inconsistency::LockIndex { .. }
            | Inconsistency::Locks(_)
            | Inconsistency::LockGeneration(_) => 5,
            Inconsistency::Recalled { .. } | Inconsistency::Session(_) | Inconsistency::Writer { .. } => 6,
            Inconsistency::LegacyTruncation(_)
            | Inconsistency::PendingTruncation(_)
            | Inconsistency::Journal { .. } => 7,
            Inconsistency::OldChanges(_) | Inconsistency::Change { .. } => 8,
            Inconsistency::Counters(_) => 9,
            Inconsistency::Usage
            | Inconsistency::EntryLink(_)
            | Inconsistency::UsageRecord(_)
            | Inconsistency::UsageTotals(_) => 10,
            Inconsistency::MissingIndex(_) => 11,
            Inconsistency::Leftover(_) => 12,
        }
    }

    /// Whether the repair may need [`crate::tree::replicated::lost_found::LOST_FOUND`].
    pub fn needs_lost_found(&self) -> bool {
        match self {
            Inconsistency::Dir(lost) => lost.named.is_none() && lost.ino != Ino::ROOT,
            Inconsistency::LinkCounts(count) => count.links == 0 && count.ino != Ino::ROOT,
            Inconsistency::Loop { .. } => true,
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
    pub named: Option<EntryName>,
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
pub struct InodeCounts {
    /// The inode.
    pub ino: Ino,
    /// The inode's `ctime` at the scan.
    pub ctime: Timestamp,
    /// The number of entries that refer to the inode.
    pub links: u32,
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
pub struct CounterCorrection {
    /// The number of earlier corrections. The state machine ignores this one if it has applied another since.
    pub earlier_corrections: u64,
    /// The correction to the number of inodes.
    pub inodes: i64,
    /// The correction to the number of orphans.
    pub orphans: i64,
    /// The correction to the number of files with pending truncations.
    pub truncations: i64,
    /// The correction to the number of pending truncations of each brick.
    pub pending: BTreeMap<BrickId, i64>,
}

/// A position in a directory's listing, and the inode that may have an entry there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryLink {
    /// The inode.
    pub ino: Ino,
    /// The directory.
    pub parent: Ino,
    /// The position.
    pub cookie: DirCookie,
}

/// The amounts to add to usage totals. Commands change the inodes and the totals alike, so the amounts stay valid until
/// the repair.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct UsageCorrection {
    /// See [`CounterCorrection::earlier_corrections`].
    pub earlier_corrections: u64,
    /// For each directory, the amount by which its entries and the totals of its subdirectories exceed its own total. The
    /// repair adds it to the directory and to its ancestors.
    pub trees: BTreeMap<Ino, Delta>,
    /// The amount for each user, by the number of its record.
    pub users: BTreeMap<u64, Delta>,
}

/// One action of a repair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairAction {
    /// The action in words.
    pub description: String,
    /// The inode whose path the report shows.
    pub at: Option<Ino>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Invariant 1.
    #[test]
    fn inconsistency_encodings_are_pinned() {
        let name = Name::new(&b"ab"[..]).unwrap();
        let named = (Ino(1), name.clone());
        let ctime = Timestamp { secs: 1, nanos: 5 };
        let (ino, session, index) = (Ino(300), SessionId(7), JournalIndex(9));
        let lost =
            LostDir { ino, named: Some(named.clone()), entries: 2, subdirs: 1, next_cookie: DirCookie(18) };
        let count = InodeCounts { ino, ctime, links: 2, entries: 3, subdirs: 4, parent: Ino(5) };
        let owed = BTreeMap::from([(BrickId(3), -1)]);
        let golden = [
            (Inconsistency::LostFound, "00"),
            (Inconsistency::NextIno(ino), "01ac02"),
            (Inconsistency::Dir(lost), "02ac020101026162020112"),
            (Inconsistency::Entry { parent: ino, name }, "03ac02026162"),
            (
                Inconsistency::Listed { parent: ino, cookie: DirCookie(17), missing_link_at: Some(ctime) },
                "04ac0211010205",
            ),
            (Inconsistency::Orphan(ino), "05ac02"),
            (Inconsistency::Xattrs(ino), "06ac02"),
            (Inconsistency::Inode(ino), "07ac02"),
            (
                Inconsistency::ExtraLink { ino, name: named.clone(), keep: Some(named.clone()) },
                "08ac02010261620101026162",
            ),
            (Inconsistency::LinkCounts(count), "09ac02020502030405"),
            (Inconsistency::Loop { ino, name: named.clone() }, "0aac0201026162"),
            (Inconsistency::BackLink { ino, named: Some(named) }, "0bac020101026162"),
            (Inconsistency::LockIndex { session, ino }, "0c07ac02"),
            (Inconsistency::Locks(ino), "0dac02"),
            (Inconsistency::LockGeneration(ino), "0eac02"),
            (Inconsistency::Recalled { session, ino }, "0f07ac02"),
            (Inconsistency::Session(session), "1007"),
            (Inconsistency::Writer { ino, session }, "11ac0207"),
            (Inconsistency::LegacyTruncation(ino), "12ac02"),
            (Inconsistency::PendingTruncation(ino), "13ac02"),
            (Inconsistency::Journal { first: index, next: JournalIndex(10) }, "14090a"),
            (Inconsistency::OldChanges(1), "1501"),
            (Inconsistency::Change { dir: ino, index }, "16ac0209"),
            (
                Inconsistency::Counters(CounterCorrection {
                    earlier_corrections: 1,
                    inodes: -1,
                    orphans: 1,
                    truncations: 0,
                    pending: owed,
                }),
                "170101020001 0301",
            ),
            (Inconsistency::Usage, "18"),
            (Inconsistency::InlineData(ino), "19ac02"),
            (Inconsistency::MissingIndex(Added("ab".into())), "1a026162"),
            (Inconsistency::Leftover(Added("ab".into())), "1b026162"),
        ];
        for (inconsistency, hex) in golden {
            let bytes = wire::codec::in_version(4, || postcard::to_vec(&inconsistency)).unwrap();
            let found: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
            assert_eq!(found, hex.replace(' ', ""), "{inconsistency:?}");
            assert_eq!(postcard::from_bytes::<Inconsistency>(&bytes).unwrap(), inconsistency);
        }
    }
}

//! The events of the namespace's change journal, which watches read.
//!
//! 1. The encoding never changes, because the namespace also stores it on disk (`encoding_is_stable`).

use serde::{Deserialize, Serialize};

use crate::id::{Ino, JournalIndex};
use crate::meta::{FileKind, Name, Timestamp};

/// The virtual file in every directory that streams the directory's change events. The name is reserved.
pub const WATCH_NAME: &[u8] = b".brickyard.watch";

/// The kind of a change event. A new variant goes at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum What {
    /// A regular file was created.
    Create,
    /// A directory was created.
    Mkdir,
    /// A named pipe, socket or device was created.
    Mknod,
    /// A symbolic link was created.
    Symlink,
    /// A hard link was added to an inode, which may have had none before.
    Link,
    /// The entry was removed.
    Unlink,
    /// The entry was removed, and it was a directory.
    Rmdir,
    /// The entry was the source of a rename.
    RenameFrom {
        /// The target directory, which may be the same one.
        dir: Ino,
        /// The new name.
        name: Name,
    },
    /// The entry was the target of a rename. Any inode that it referred to before has lost this link.
    RenameTo {
        /// The source directory, which may be the same one.
        dir: Ino,
        /// The old name.
        name: Name,
    },
    /// Owner, mode or times were set.
    SetAttr,
    /// The size was set.
    Truncate,
    /// An extended attribute or an access control list was set or removed.
    SetXattr,
    /// A client flushed the attributes of a written file: at `fsync`, at `close`, or some seconds after the write.
    Write,
}

/// A change event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The time, by the clock of the leader at that time. A later event may have an earlier time.
    pub at: Timestamp,
    /// The directory entry.
    pub name: Name,
    /// The inode to which the entry refers, or referred until this event.
    pub ino: Ino,
    /// The inode's type.
    pub kind: FileKind,
    /// The kind of event.
    pub what: What,
}

/// A page of one directory's change events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The events, in order. It is empty after a timeout, and if `lost` is set.
    pub changes: Vec<(JournalIndex, Change)>,
    /// The page covers the directory's events up to this index. The next request continues after it.
    pub until: JournalIndex,
    /// Events may be missing: the journal has dropped some after the requested index, or never assigned that index.
    /// `until` is then the current end of the journal.
    pub lost: bool,
    /// The directory was deleted, so no further events follow.
    pub gone: bool,
}

/// Consecutive entries of the whole journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPage {
    /// The journal's current range and limits.
    pub journal: Journal,
    /// The entries, each with its directory. There are none unless the journal [covers](Journal::covers) the index.
    pub entries: Vec<(Ino, Change)>,
}

/// The range and the limits of the change journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// The index of the oldest retained entry, if there is any.
    pub first: JournalIndex,
    /// The index of the next entry.
    pub next: JournalIndex,
    /// The most entries to retain. The oldest are dropped first.
    pub max_entries: u64,
    /// The age at which entries are dropped, in seconds.
    pub max_age_s: u64,
}

impl Journal {
    /// The index of the newest entry, or 0 if there has never been one.
    pub fn newest(&self) -> JournalIndex {
        JournalIndex(self.next.0.saturating_sub(1))
    }

    /// Whether the journal retains all entries after this index.
    pub fn covers(&self, after: JournalIndex) -> bool {
        after.0.saturating_add(1) >= self.first.0 && after < self.next
    }
}

/// New limits for the change journal. `None` leaves a limit unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JournalLimits {
    /// See [`Journal::max_entries`].
    pub max_entries: Option<u64>,
    /// See [`Journal::max_age_s`].
    pub max_age_s: Option<u64>,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::meta::{ClusterReply, ClusterRequest, FsReply, FsRequest};
    use serde::de::DeserializeOwned;

    fn golden<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(value: &T, expected: &[u8]) {
        let bytes = postcard::to_vec(value).unwrap();
        assert_eq!(bytes, expected, "{value:?}");
        assert_eq!(&postcard::from_bytes::<T>(&bytes).unwrap(), value);
        for len in 0..bytes.len() {
            assert!(postcard::from_bytes::<T>(&bytes[..len]).is_err());
        }
    }

    fn change(what: What) -> Change {
        let name = Name::new(&b"ab"[..]).unwrap();
        Change { at: Timestamp { secs: 1, nanos: 5 }, name, ino: Ino(300), kind: FileKind::File, what }
    }

    #[test]
    fn encoding_is_stable() {
        let name = Name::new(&b"c"[..]).unwrap();
        let kinds = [
            What::Create,
            What::Mkdir,
            What::Mknod,
            What::Symlink,
            What::Link,
            What::Unlink,
            What::Rmdir,
            What::RenameFrom { dir: Ino(9), name: name.clone() },
            What::RenameTo { dir: Ino(9), name },
            What::SetAttr,
            What::Truncate,
            What::SetXattr,
            What::Write,
        ];
        for (number, what) in kinds.into_iter().enumerate() {
            let mut bytes = vec![2, 5, 2, b'a', b'b', 0xac, 2, 0, number as u8];
            if matches!(what, What::RenameFrom { .. } | What::RenameTo { .. }) {
                bytes.extend([9, 1, b'c']);
            }
            golden(&change(what), &bytes);
        }
        let (first, next) = (JournalIndex(1), JournalIndex(300));
        golden(&Journal { first, next, max_entries: 2, max_age_s: 3 }, &[1, 0xac, 2, 2, 3]);
        let request = FsRequest::Watch { dir: Ino(9), after: Some(JournalIndex(7)), max: 2, wait_ms: 300 };
        golden(&request, &[29, 9, 1, 7, 2, 0xac, 2]);
        let changes = vec![(JournalIndex(8), change(What::Unlink))];
        let page = Changes { changes, until: JournalIndex(9), lost: false, gone: true };
        golden(&FsReply::Changes(page), &[11, 1, 8, 2, 5, 2, b'a', b'b', 0xac, 2, 0, 5, 9, 0, 1]);
        let limits = JournalLimits { max_entries: Some(2), max_age_s: None };
        golden(&ClusterRequest::Journal(limits), &[26, 1, 2, 0]);
        let journal = Journal { first, next, max_entries: 2, max_age_s: 3 };
        golden(&ClusterReply::Journal(journal), &[13, 1, 0xac, 2, 2, 3]);
    }

    /// An empty journal covers only its newest index. No journal covers an index past its end.
    #[test]
    fn journal_covers_indexes_from_its_first_entry() {
        let journal = |first, next| Journal {
            first: JournalIndex(first),
            next: JournalIndex(next),
            max_entries: 1,
            max_age_s: 1,
        };
        let covered = |first, next| {
            (0..7).filter(|after| journal(first, next).covers(JournalIndex(*after))).collect::<Vec<_>>()
        };
        assert_eq!(covered(1, 1), [0]);
        assert_eq!(covered(1, 4), [0, 1, 2, 3]);
        assert_eq!(covered(3, 5), [2, 3, 4]);
        assert_eq!(covered(5, 5), [4]);
        assert_eq!(journal(2, 2).newest(), JournalIndex(1));
        assert!(!journal(1, u64::MAX).covers(JournalIndex(u64::MAX)));
    }
}

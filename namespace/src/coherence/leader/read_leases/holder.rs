//! The leases and the unacknowledged recalls of one session.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{ChangedEntries, MAX_RECALLED_NAMES};
use wire::timing::LEASE_RESUMABLE;

/// The most inodes in one reply. The rest follows its acknowledgement.
pub(super) const INODES_PER_REPLY: usize = 4096;
/// A reply takes no further recall once it has this many names.
const NAMES_PER_REPLY: usize = 2048;
/// A session with more unacknowledged recalls gets no leases, which bounds their memory.
const MAX_UNACKNOWLEDGED: usize = 4 * INODES_PER_REPLY;

/// The recall of one inode.
#[derive(Debug)]
pub(super) struct Recall {
    /// It rises with each recall of any session.
    pub(super) number: u64,
    pub(super) ino: Ino,
    /// The changed entries of a directory, if there are any.
    pub(super) entries: Option<Arc<ChangedEntries>>,
    /// The serial number of a lease that is evicted. That lease ends only with the acknowledgement.
    pub(super) evicts: Option<u64>,
}

/// The oldest unacknowledged recalls of a session.
#[derive(Debug, Default)]
pub struct Recalls {
    /// The number that acknowledges them.
    pub number: u64,
    /// The inodes, each once.
    pub inodes: Vec<Ino>,
    /// The changed entries of the directories among them.
    pub entries: Vec<(Ino, ChangedEntries)>,
}

/// The leases of one session.
#[derive(Debug)]
pub(super) struct Holder {
    /// The counter in [`wire::meta::ReadLeaseGrant::generation`], or 0 without leases.
    pub(super) generation: u64,
    /// When the leases lapse.
    pub(super) until: Instant,
    /// Leases with lower serial numbers belong to earlier generations.
    pub(super) first_serial: u64,
    /// The leased inodes by serial number, so the least recently granted comes first. Evicted ones are missing.
    pub(super) by_age: BTreeMap<u64, Ino>,
    /// The unacknowledged recalls, in order.
    pub(super) recalls: VecDeque<Recall>,
    /// No recall up to this number is pending.
    pub(super) acknowledged: u64,
    /// The number of the last recall that has ended a lease.
    pub(super) last_ended: u64,
    /// The number of the last recall for which a change has to wait.
    pub(super) last_awaited: u64,
    /// Wakes the session's request that waits for recalls.
    pub(super) recalled: Arc<Notify>,
}

impl Holder {
    /// A session without leases. `serial` is the last number that a lease or a recall has got.
    pub(super) fn new(serial: u64, now: Instant, recalled: Arc<Notify>) -> Self {
        Self {
            generation: 0,
            until: now,
            first_serial: serial + 1,
            by_age: BTreeMap::new(),
            recalls: VecDeque::new(),
            acknowledged: serial,
            last_ended: 0,
            last_awaited: 0,
            recalled,
        }
    }

    /// Whether a change has had to wait for an unacknowledged recall.
    pub(super) fn is_awaited(&self) -> bool {
        self.last_awaited > self.acknowledged
    }

    /// Whether the leases may be extended. That would also extend those that the session has yet to drop.
    pub(super) fn may_extend(&self) -> bool {
        self.last_ended <= self.acknowledged && self.recalls.len() <= MAX_UNACKNOWLEDGED
    }

    /// Whether its leases have lapsed and cannot be resumed.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        let is_resumable = self.generation != 0 && !self.is_awaited();
        now >= self.until + if is_resumable { LEASE_RESUMABLE } else { Duration::ZERO }
    }

    pub(super) fn send(&mut self, recall: Recall) {
        self.recalls.push_back(recall);
        self.recalled.notify_one();
    }

    /// As many of the unacknowledged recalls as fit into a reply.
    pub(super) fn pending(&self) -> Recalls {
        let (mut pending, mut entries, mut names) = (Recalls::default(), BTreeMap::new(), 0);
        for recall in self.recalls.iter().take(INODES_PER_REPLY) {
            pending.number = recall.number;
            pending.inodes.push(recall.ino);
            let Some(changed) = recall.entries.as_deref() else { continue };
            add_entries(entries.entry(recall.ino).or_insert(ChangedEntries::Named(Vec::new())), changed);
            if let ChangedEntries::Named(more) = changed {
                names += more.len();
            }
            if names >= NAMES_PER_REPLY {
                break;
            }
        }
        pending.inodes.sort_unstable();
        pending.inodes.dedup();
        Recalls { entries: entries.into_iter().collect(), ..pending }
    }
}

fn add_entries(sum: &mut ChangedEntries, more: &ChangedEntries) {
    if let (ChangedEntries::Named(names), ChangedEntries::Named(more)) = (&mut *sum, more) {
        for name in more {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        if names.len() <= MAX_RECALLED_NAMES {
            return;
        }
    }
    *sum = ChangedEntries::All;
}

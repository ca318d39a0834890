//! The recalls for which a reply about each inode has to wait.
//!
//! A command is atomic, so each inode that it writes shows all its changes. It also shows the earlier changes of every
//! inode that the command has used. Each written inode therefore waits for the recalls of all of those.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tokio::time::Instant;
use wire::id::{Ino, SessionId};

use crate::store::Footprint;

/// The table is not pruned below this many inodes.
const MIN_PRUNED: usize = 1024;

/// The wait until a session has acknowledged its recalls up to a number, or its leases have lapsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    pub(super) session: SessionId,
    pub(super) number: u64,
    pub(super) until: Instant,
}

/// The waits of each inode. Some may be over.
#[derive(Debug, Default)]
pub(super) struct Waits {
    by_inode: HashMap<Ino, Arc<[Wait]>>,
    /// The count of inodes after the last pruning.
    pruned: usize,
    /// By this time all waits are over.
    until: Option<Instant>,
}

/// Keeps the last wait for each session.
fn merged(waits: impl Iterator<Item = Wait>) -> Vec<Wait> {
    let mut last: BTreeMap<SessionId, Wait> = BTreeMap::new();
    for wait in waits {
        let known = last.entry(wait.session).or_insert(wait);
        (known.number, known.until) = (known.number.max(wait.number), known.until.max(wait.until));
    }
    last.into_values().collect()
}

impl Waits {
    /// Whether no reply has to wait.
    pub(super) fn are_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    /// The pending waits of these inodes.
    pub(super) fn of<'a>(
        &self,
        inodes: impl IntoIterator<Item = &'a Ino>,
        is_pending: impl Fn(&Wait) -> bool,
    ) -> Vec<Wait> {
        let waits =
            inodes.into_iter().filter_map(|ino| self.by_inode.get(ino)).flat_map(|waits| waits.iter());
        merged(waits.copied().filter(is_pending))
    }

    /// Adds the waits for an inode's own recalls.
    pub(super) fn add(&mut self, ino: Ino, waits: Vec<Wait>, is_pending: impl Fn(&Wait) -> bool) {
        self.until = self.until.max(waits.iter().map(|wait| wait.until).max());
        let waits = merged(self.of([&ino], is_pending).into_iter().chain(waits));
        self.by_inode.insert(ino, waits.into());
    }

    /// Passes the waits of all inodes that a command has used to those that it has written.
    pub(super) fn spread(&mut self, command: &Footprint, is_pending: impl Fn(&Wait) -> bool) {
        if self.by_inode.is_empty() {
            return;
        }
        let waits = self.of(command.written.iter().chain(&command.read), is_pending);
        if !waits.is_empty() {
            let waits: Arc<[Wait]> = waits.into();
            self.by_inode.extend(command.written.iter().map(|ino| (*ino, waits.clone())));
        }
    }

    /// Drops waits that are over, in amortised constant time.
    pub(super) fn prune(&mut self, now: Instant, is_pending: impl Fn(&Wait) -> bool) {
        if self.until.is_some() && self.are_over(now) {
            *self = Self::default();
        } else if self.by_inode.len() > MIN_PRUNED.max(2 * self.pruned) {
            self.by_inode.retain(|_, waits| waits.iter().any(&is_pending));
            self.pruned = self.by_inode.len();
        }
    }
}

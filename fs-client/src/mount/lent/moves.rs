//! Moves the kernel's entry of a directory that another machine has moved.
//!
//! The kernel does that itself when a lookup finds the directory under a new parent. It needs a lock that every rename
//! between two directories holds. Such a rename therefore fails with `ESTALE`, and the kernel repeats it once.
//!
//! 1. The repeated call waits at the gate of the new parent, before it takes a lock. One of the mount's own threads looks
//!    the name up meanwhile (`tests`: `a_renamed_name_stays_coherent`).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, Name, Place};

use super::Lent;
use crate::mount::root::node_of;

/// The longest time for which a move closes a gate.
pub(super) const MOVE_LIMIT: Duration = Duration::from_secs(1);

impl Lent {
    /// Records the place of a directory before a reply with its entry. Returns whether the kernel has it under another
    /// parent.
    pub(super) fn place(&self, attr: &Attr, parent: Ino, name: &Name) -> bool {
        let set = || self.places.lock().set(attr.ino, Place { parent, name: name.clone() });
        attr.kind == FileKind::Directory && set().is_some_and(|before| before != parent)
    }

    /// Rule 1, before the reply to a lookup.
    pub(super) fn close_if_moved(self: &Arc<Self>, (dir, name): (Ino, &Name), attr: &Attr) {
        if self.place(attr, dir, name) {
            let (mut shard, until) = (self.shard(dir), Instant::now() + MOVE_LIMIT);
            shard.directories.entry(dir).or_default().close_for_move(self.next_obstacle(), name, until);
            self.take_back(&mut shard, dir);
            drop(shard);
            self.start_sweeping();
        }
    }

    /// Looks the name up, and clears its obstacle. Blocks.
    pub(super) fn follow_move(&self, (dir, name): (Ino, &Name), obstacle: u64, until: Instant) {
        if let Err(error) =
            self.calls.look_up(node_of(dir, self.root), name.as_bytes().to_vec(), until.into())
        {
            tracing::debug!(%dir, %error, "could not look up a directory that another machine has moved");
        }
        self.clear_obstacle(dir, obstacle);
    }
}

//! Directories that this mount has removed. A process that still has one open, or as its working directory, sees the
//! same attributes as on a local filesystem. The namespace has deleted the inode, because it does not track open
//! directories.

use std::collections::VecDeque;
use std::sync::Mutex;

use wire::id::Ino;
use wire::meta::{Attr, Timestamp};

use crate::locked;

/// The number of most recently removed directories that are remembered.
const MOST: usize = 4096;

/// The attributes of recently removed directories.
#[derive(Debug, Default)]
pub(super) struct Removed(Mutex<VecDeque<Attr>>);

impl Removed {
    /// Records the removal of a directory with these attributes.
    pub(super) fn note(&self, attr: Attr, now: Timestamp) {
        let ctime = now.max(attr.ctime.next());
        let mut all = locked(&self.0);
        if all.len() >= MOST {
            all.pop_front();
        }
        all.push_back(Attr { nlink: 0, size: 0, ctime, ..attr });
    }

    pub(super) fn save(&self) -> VecDeque<Attr> {
        locked(&self.0).clone()
    }

    pub(super) fn restore(&self, saved: VecDeque<Attr>) {
        *locked(&self.0) = saved;
    }

    /// The attributes of a removed directory.
    pub(super) fn get(&self, ino: Ino) -> Option<Attr> {
        locked(&self.0).iter().find(|attr| attr.ino == ino).cloned()
    }
}

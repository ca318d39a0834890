//! The inodes in use.
//!
//! An inode stays in memory while a handle or an operation refers to it, while it is active, and while it has an error
//! that no handle has reported. An inode is active while it has a write lease.
//!
//! A file that was created under a delegation stays for a moment after its close. The namespace may not have it yet, so
//! opening it there would wait for a commit (`tests`: `reading_a_new_file_back_needs_no_rpc`).

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use wire::id::Ino;

use super::inode::{Inode, State};
use crate::error::Error;

/// The most inodes that are kept for an unreported error.
const MAX_FAILED: usize = 1024;
/// The most closed files that are kept for another open.
const MAX_CLOSED: usize = 64;

/// No other lock is taken under one of these.
#[derive(Debug, Default)]
pub(crate) struct Table {
    inodes: Mutex<HashMap<Ino, Weak<Inode>>>,
    active: Mutex<HashMap<Ino, Arc<Inode>>>,
    failed: Mutex<VecDeque<Arc<Inode>>>,
    /// The delegated files that were closed since the last tick, and in the tick before.
    closed: Mutex<[VecDeque<Arc<Inode>>; 2]>,
}

impl Table {
    /// Takes an inode into use.
    pub(crate) fn enter(&self, ino: Ino) -> Arc<Inode> {
        let mut inodes = self.inodes.lock();
        if let Some(inode) = inodes.get(&ino).and_then(Weak::upgrade) {
            return inode;
        }
        if inodes.len() == inodes.capacity() {
            inodes.retain(|_, inode| inode.strong_count() > 0);
            let live = inodes.len();
            inodes.reserve(live);
        }
        let inode = Arc::new(Inode::new(ino));
        inodes.insert(ino, Arc::downgrade(&inode));
        inode
    }

    /// An inode, if it is in use.
    pub(crate) fn get(&self, ino: Ino) -> Option<Arc<Inode>> {
        self.inodes.lock().get(&ino)?.upgrade()
    }

    pub(super) fn all(&self) -> Vec<Arc<Inode>> {
        self.inodes.lock().values().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn active(&self) -> Vec<Arc<Inode>> {
        self.active.lock().values().cloned().collect()
    }

    pub(crate) fn is_any_active(&self) -> bool {
        !self.active.lock().is_empty()
    }

    /// The inodes with writes that are not durable yet.
    pub(crate) fn unclean(&self) -> Vec<Arc<Inode>> {
        let mut inodes = self.active();
        inodes.retain(|inode| !inode.state().writeback.is_clean());
        inodes
    }

    pub(super) fn set_active(&self, inode: &Arc<Inode>, is_active: bool) {
        let mut active = self.active.lock();
        if is_active {
            active.insert(inode.ino, inode.clone())
        } else {
            active.remove(&inode.ino)
        };
    }

    /// Keeps a closed file until the second call of [`Table::forget_closed`].
    pub(super) fn keep_closed(&self, inode: &Arc<Inode>) {
        let [newer, _] = &mut *self.closed.lock();
        newer.truncate(MAX_CLOSED - 1);
        newer.push_front(inode.clone());
    }

    pub(super) fn forget_closed(&self) {
        let [newer, older] = &mut *self.closed.lock();
        *older = std::mem::take(newer);
    }

    /// Keeps an inode until a handle has reported its error.
    pub(super) fn keep_failed(&self, inode: &Arc<Inode>) {
        let mut failed = self.failed.lock();
        if !failed.iter().any(|other| Arc::ptr_eq(other, inode)) {
            failed.truncate(MAX_FAILED - 1);
            failed.push_front(inode.clone());
        }
    }

    /// Returns the loss of a file's data that no handle has reported. Each user gets it once from the directory `dir` in
    /// which the file was created, and once without a directory from the mount.
    pub(crate) fn report_losses(&self, uid: u32, dir: Option<Ino>) -> Result<(), Error> {
        let mut result = Ok(());
        let failed = self.failed.lock().clone();
        for inode in failed {
            let State { failures, created_in, .. } = &mut *inode.state();
            let is_covered = dir.is_none() || dir == *created_in;
            if is_covered && failures.is_unreported && !failures.told.contains(&(uid, dir)) {
                failures.told.push((uid, dir));
                result = failures.last.clone().filter(|error| !error.is_gone()).map_or(result, Err);
            }
        }
        result
    }

    pub(super) fn forget_reported(&self) {
        let failed = self.failed.lock().clone();
        for inode in failed {
            let state = inode.state();
            if !state.failures.is_unreported {
                self.failed.lock().retain(|other| !Arc::ptr_eq(other, &inode));
            }
        }
    }
}

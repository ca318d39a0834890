//! Passes the open files, their locks and their guards to a successor process.
//!
//! 1. No inode has a write lease, so none has cached writes.
//! 2. The successor has each inode's stored state. It therefore does not take its predecessor's writes for another
//!    client's, which would fail the write-back of mapped pages (`tests`: `programs_notice_no_handover`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wire::id::{Ino, LockHandle};
use wire::meta::{Access, Timestamp};
use wire::status::FsError;

use super::Files;
use super::handle::{File, OpenOptions, SyncMode};
use super::inode::{Failures, Inode, State};
use super::locks::SavedLock;
use super::pages::{PageHashes, SavedHashes};
use crate::client::lease::SeenLosses;
use crate::client::lease::guards::{Guard, SavedGuard};
use crate::error::Error;
use crate::saved::{Attachments, HandoverError, Span, entry};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedFiles {
    last_handle: u64,
    inodes: Vec<SavedInode>,
    files: Vec<SavedFile>,
    locks: Vec<SavedLock>,
    /// All guards. The other fields name them by their index.
    guards: Vec<SavedGuard>,
    /// The guards whose locks the namespace may still count as held.
    live_guards: Vec<usize>,
    /// See [`InUse::guards`].
    used_guards: Vec<usize>,
}

/// The objects that the client's user refers to. The successor gets them in the same order.
#[derive(Debug)]
pub(crate) struct InUse {
    pub(crate) files: Vec<Arc<File>>,
    pub(crate) guards: Vec<Arc<Guard>>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedInode {
    ino: Ino,
    /// [`State::stored`] and [`State::latest`].
    attributes: Span,
    is_known: bool,
    foreign_writes: u64,
    is_full: bool,
    own_mtime: Option<Timestamp>,
    failures: Option<SavedFailures>,
    pages: Option<SavedHashes>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedFailures {
    count: u64,
    is_unreported: bool,
    /// The last error, if it is one of these. Programs see every other one as `EIO`.
    rule: Option<FsError>,
    text: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedFile {
    ino: Ino,
    handle: LockHandle,
    access: Access,
    /// Read, write, append, truncate, direct and sync.
    options: [bool; 6],
    /// The errors that its fsyncs, its writes and its closes have passed.
    failures: [u64; 3],
    seen_losses: u64,
    is_stream: bool,
    is_lost: bool,
    is_mappable: bool,
    guards: Vec<usize>,
}

/// Gives each guard one index, however many objects share it.
#[derive(Default)]
struct GuardTable {
    guards: Vec<Arc<Guard>>,
    indexes: HashMap<*const Guard, usize>,
}

impl GuardTable {
    fn indexes_of(&mut self, guards: &[Arc<Guard>]) -> Vec<usize> {
        let index_of = |guard: &Arc<Guard>| {
            *self.indexes.entry(Arc::as_ptr(guard)).or_insert_with(|| {
                self.guards.push(guard.clone());
                self.guards.len() - 1
            })
        };
        guards.iter().map(index_of).collect()
    }
}

fn guards_at(table: &[Arc<Guard>], indexes: &[usize]) -> Result<Vec<Arc<Guard>>, HandoverError> {
    indexes.iter().map(|index| entry(table, *index).cloned()).collect()
}

impl SavedFailures {
    fn of(Failures { count, last, is_unreported, told: _ }: &Failures) -> Option<Self> {
        let last = last.as_ref()?;
        let rule = if let Error::Fs(rule) = last { Some(*rule) } else { None };
        Some(SavedFailures { count: *count, is_unreported: *is_unreported, rule, text: last.to_string() })
    }

    fn restore(self) -> Failures {
        let SavedFailures { count, is_unreported, rule, text } = self;
        let last = rule.map_or(Error::Unwritten { bytes: 0, files: 1, changes: 0, why: text }, Error::Fs);
        Failures { count, last: Some(last), is_unreported, told: Vec::new() }
    }
}

impl Inode {
    /// `None` if the inode is neither open nor has an unreported error.
    fn save(&self, attachments: &mut Attachments) -> Result<Option<SavedInode>, HandoverError> {
        let Inode { ino, pages, state: _, changed: _, order: _, gate: _ } = self;
        let pages = pages.lock().as_ref().map(|pages| pages.save(attachments));
        let State {
            stored,
            latest,
            is_known,
            foreign_writes,
            is_full,
            own_mtime,
            failures,
            handles,
            // The successor counts the handles.
            writers: _,
            // Rule 1.
            writeback: _,
            is_restructuring: _,
            is_inline_declined: _,
            guards: _,
            upkeep: _,
            // These belong to caches.
            version: _,
            created_in: _,
            harmless_xattrs: _,
            open_elsewhere_at: _,
            layers_confirmed: _,
        } = &*self.state();
        if *handles == 0 && !failures.is_unreported {
            return Ok(None);
        }
        Ok(Some(SavedInode {
            ino: *ino,
            attributes: attachments.encode(&(stored, latest))?,
            is_known: *is_known,
            foreign_writes: *foreign_writes,
            is_full: *is_full,
            own_mtime: *own_mtime,
            failures: SavedFailures::of(failures),
            pages,
        }))
    }
}

impl File {
    fn save(&self, table: &mut GuardTable) -> SavedFile {
        let File {
            inode,
            options: OpenOptions { read, write, append, truncate, direct, sync },
            access,
            failures_at_sync,
            failures_at_write,
            failures_at_close,
            seen_losses,
            stream,
            handle,
            lost,
            is_mappable,
            guards,
            // Without a token, the next open drops the kernel's pages.
            token: _,
            readahead: _,
            closed: _,
            may_initialise: _,
        } = self;
        let syncs = match sync {
            SyncMode::None => false,
            SyncMode::Each => true,
        };
        SavedFile {
            ino: inode.ino,
            handle: *handle,
            access: *access,
            options: [*read, *write, *append, *truncate, *direct, syncs],
            failures: [failures_at_sync, failures_at_write, failures_at_close]
                .map(|at| at.load(Ordering::Relaxed)),
            seen_losses: seen_losses.save(),
            is_stream: stream.get().is_some(),
            is_lost: lost.load(Ordering::Acquire),
            is_mappable: is_mappable.load(Ordering::Relaxed),
            guards: table.indexes_of(guards),
        }
    }
}

impl Files {
    /// What a handover still has to wait for.
    pub(crate) fn unsettled(&self) -> Option<&'static str> {
        if self.table.is_any_active() {
            return Some("written data to become durable");
        }
        self.locks.is_any_recalled().then_some("the release of a broken lock")
    }

    /// The files on which the rest of an append may be about to arrive. It asks the kernel for the end of each.
    pub(crate) fn appending(&self) -> Vec<Ino> {
        let now = tokio::time::Instant::now();
        let active = self.table.active().into_iter().inspect(|inode| self.request_end_of_append(inode));
        active
            .filter(|inode| inode.state().writeback.lease.awaits_next_part(now))
            .map(|inode| inode.ino)
            .collect()
    }

    pub(crate) fn save(
        &self,
        in_use: &InUse,
        attachments: &mut Attachments,
    ) -> Result<SavedFiles, HandoverError> {
        let Files {
            table,
            locks,
            guards,
            handles,
            rpc: _,
            namespace: _,
            // Rule 1.
            backlog: _,
            drain: _,
            jobs: _,
            merges: _,
            creations: _,
            recalls: _,
            report_end_of_write: _,
            follow_loss: _,
            mappings: _,
            lock_delegations: _,
            window: _,
            flight_slots: _,
            small_flight_slots: _,
            flush_slots: _,
            seeming_empty: _,
            commit_wanted: _,
            committed: _,
            // Caches.
            readahead_window: _,
            streams: _,
            next_files: _,
        } = self;
        let mut inodes = Vec::new();
        for inode in table.all() {
            inodes.extend(inode.save(attachments)?);
        }
        let mut guard_table = GuardTable::default();
        Ok(SavedFiles {
            last_handle: handles.load(Ordering::Relaxed),
            inodes,
            files: in_use.files.iter().map(|file| file.save(&mut guard_table)).collect(),
            locks: locks.save(),
            live_guards: guard_table.indexes_of(&guards.0.lock()),
            used_guards: guard_table.indexes_of(&in_use.guards),
            guards: guard_table.guards.iter().map(|guard| guard.save()).collect(),
        })
    }

    pub(crate) fn restore(
        &self,
        saved: SavedFiles,
        attachments: &Attachments,
    ) -> Result<InUse, HandoverError> {
        let SavedFiles { last_handle, inodes, files, locks, guards, live_guards, used_guards } = saved;
        self.handles.store(last_handle, Ordering::Relaxed);
        let guards: Vec<_> = guards.iter().map(Guard::restore).collect();
        *self.guards.0.lock() = guards_at(&guards, &live_guards)?;
        // The table does not keep them until their handles exist.
        let _inodes = inodes
            .into_iter()
            .map(|inode| self.restore_inode(inode, attachments))
            .collect::<Result<Vec<_>, _>>()?;
        let files =
            files.iter().map(|file| self.restore_file(file, &guards)).collect::<Result<Vec<_>, _>>()?;
        self.locks.restore(locks, &files);
        Ok(InUse { files, guards: guards_at(&guards, &used_guards)? })
    }

    fn restore_inode(
        &self,
        saved: SavedInode,
        attachments: &Attachments,
    ) -> Result<Arc<Inode>, HandoverError> {
        let inode = self.table.enter(saved.ino);
        *inode.pages.lock() =
            saved.pages.map(|pages| PageHashes::restore(&pages, attachments)).transpose()?;
        let mut state = inode.state();
        (state.stored, state.latest) = attachments.decode(saved.attributes)?;
        state.is_known = saved.is_known;
        state.foreign_writes = saved.foreign_writes;
        state.is_full = saved.is_full;
        state.own_mtime = saved.own_mtime;
        state.failures = saved.failures.map(SavedFailures::restore).unwrap_or_default();
        if state.failures.is_unreported {
            self.table.keep_failed(&inode);
        }
        drop(state);
        Ok(inode)
    }

    fn restore_file(&self, saved: &SavedFile, guards: &[Arc<Guard>]) -> Result<Arc<File>, HandoverError> {
        let inode = self.table.get(saved.ino).ok_or_else(|| HandoverError::invalid("a file has no inode"))?;
        let [read, write, append, truncate, direct, syncs] = saved.options;
        let sync = if syncs { SyncMode::Each } else { SyncMode::None };
        let [failures_at_sync, failures_at_write, failures_at_close] = saved.failures.map(AtomicU64::new);
        {
            let mut state = inode.state();
            state.handles += 1;
            state.writers += usize::from(write);
        }
        self.namespace.notices.opened(saved.ino, saved.access, false);
        let stream = saved.is_stream.then(|| self.streams.begin(saved.ino, u64::MAX)).flatten();
        let file = Arc::new(File {
            inode,
            options: OpenOptions { read, write, append, truncate, direct, sync },
            access: saved.access,
            token: None,
            failures_at_sync,
            failures_at_write,
            failures_at_close,
            seen_losses: SeenLosses::restore(saved.seen_losses),
            readahead: Mutex::default(),
            stream: stream.map_or_else(OnceLock::new, OnceLock::from),
            handle: saved.handle,
            lost: AtomicBool::new(saved.is_lost),
            closed: AtomicBool::new(false),
            is_mappable: AtomicBool::new(false),
            may_initialise: AtomicBool::new(false),
            guards: guards_at(guards, &saved.guards)?,
        });
        if saved.is_mappable {
            file.hash_pages();
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreported_error_keeps_its_number() {
        for error in [Error::Fs(FsError::NoSpace), Error::Overtaken, Error::LockLost] {
            let failures =
                Failures { count: 3, last: Some(error.clone()), is_unreported: true, told: Vec::new() };
            let restored = SavedFailures::of(&failures).map(SavedFailures::restore).unwrap_or_default();
            assert_eq!((restored.count, restored.is_unreported), (3, true));
            assert_eq!(restored.last.map(|last| last.errno()), Some(error.errno()));
        }
    }
}

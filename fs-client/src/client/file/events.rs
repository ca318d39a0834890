//! What the files do when the namespace ends the session, recalls something, or answers delegated operations.

use std::sync::Arc;

use wire::id::{Ino, SessionId};
use wire::layout::FileLayout;
use wire::meta::{Access, LeaseRecalls, LockRecall};

use super::Files;
use crate::client::lease::{Observer, blank_attr};
use crate::client::rpc::Listener;
use crate::error::Error;

impl Listener for Files {
    fn session_ended(self: Arc<Self>, next: SessionId) {
        self.namespace.session_ended(next);
        // Writes under a lost lock are discarded before anything can be resumed.
        self.lose_locks();
        for inode in self.table.all() {
            self.update(&inode, |state| {
                self.lose_lease(state);
                state.is_known = false;
            });
        }
    }

    fn session_began(self: Arc<Self>) {
        self.namespace.notices.report_all();
        for inode in self.table.unclean() {
            self.update(&inode, |state| self.write_back_later(&inode, state));
        }
    }

    fn renewed_late(&self) {
        self.namespace.give_all_delegations();
    }

    fn open_files(&self) -> Vec<(Ino, Access)> {
        self.namespace.notices.open_files()
    }

    fn recalled(self: Arc<Self>, session: SessionId, files: LeaseRecalls, dirs: &[Ino]) {
        if !dirs.is_empty() {
            self.namespace.want_delegations(dirs);
        }
        files.jobs.iter().for_each(|job| self.start_job(session, job));
        for LockRecall { ino, handle } in files.locks.iter().copied() {
            self.rpc.runtime.spawn(self.clone().return_recalled_locks(ino, handle));
        }
        for (number, ino) in files.pages.iter().copied() {
            self.rpc.runtime.spawn(self.clone().drop_pages(number, ino));
        }
        self.answer(files);
    }

    fn locks_broken(self: Arc<Self>, recalls: Vec<LockRecall>) {
        self.release_broken(recalls);
    }
}

impl Observer for Files {
    fn placed(self: Arc<Self>, ino: Ino, layout: FileLayout) {
        let Some(inode) = self.table.get(ino) else { return };
        self.update(&inode, |state| {
            if !state.stored.attr.layout.is_valid() {
                state.stored.attr.layout = layout;
            }
        });
    }

    fn step_lost(&self, ino: Ino) {
        self.note_loss(ino, &Error::SessionOver);
    }

    fn not_stored(self: Arc<Self>, ino: Ino) {
        let Some(inode) = self.table.get(ino) else { return };
        self.update(&inode, |state| {
            // The stored state was this client's prediction, so the next reply has to replace it.
            state.writeback.discard();
            self.lose_lease(state);
            (state.stored.attr.ctime, state.latest.ctime) = (blank_attr(ino).ctime, blank_attr(ino).ctime);
            state.is_known = false;
            state.fail(Error::SessionOver);
        });
    }
}

//! Releases broken locks.
//!
//! 1. The open file accepts no change from the moment that the client learns of the break. Its earlier writes reach the
//!    bricks before the lock is released (`who_holds_a_broken_lock_writes_no_more`). A client that is too slow loses
//!    its session, and the bricks fence it.

use std::sync::Arc;

use wire::id::SessionId;
use wire::meta::LockRecall;

use super::AGAIN;
use crate::client::file::{File, Files};
use crate::client::lease::guards::Ending;
use crate::error::Error;

impl Files {
    /// Releases the locks of the open files that hold a broken lock.
    pub(in crate::client::file) fn release_broken(self: &Arc<Self>, recalls: Vec<LockRecall>) {
        let session = self.rpc.session.id();
        for recall in recalls.into_iter().filter(|recall| self.locks.begin_recall(*recall)) {
            self.rpc.runtime.spawn(self.clone().give_up_broken(recall, session));
        }
    }

    async fn give_up_broken(self: Arc<Self>, recall: LockRecall, session: SessionId) {
        let file = self.locks.file_of(recall);
        if let Some(file) = &file {
            self.locks.note_lost(file);
        }
        self.end_guards(Ending::Broken, recall.ino, |lock| lock.handle == recall.handle).await;
        while self.rpc.session.id() == session {
            let Err(error) = self.give_up(recall, file.as_ref()).await else { break };
            tracing::debug!(inode = %recall.ino, %error, "could not release a broken lock yet");
            if !self.rpc.sleep_unless_stopping(AGAIN).await {
                break;
            }
        }
        self.locks.end_recall(recall);
    }

    async fn give_up(self: &Arc<Self>, recall: LockRecall, file: Option<&Arc<File>>) -> Result<(), Error> {
        let LockRecall { ino, handle } = recall;
        // Waits for the file's running operations. Later ones check whether the lock is lost.
        let _alone = match file {
            Some(file) => Some(file.inode.order.write().await),
            None => None,
        };
        if let Some(file) = file.filter(|file| file.options.write) {
            self.write_back(&file.inode).await?;
        }
        self.release_handle(ino, handle).await
    }
}

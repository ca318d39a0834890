//! Closing files. A program's `close` waits until the bricks have the data in memory, and so reports a failed write. The
//! commit and the attribute flush follow in the background, and the write lease outlives the handle.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Client;
use crate::client::file::File;
use crate::config::Sharing;
use crate::error::Error;

/// A handle that is being closed. It is closed even if the operation is cancelled.
struct Closing<'a>(&'a Client, &'a File);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.files.close_handle(self.1);
    }
}

impl Client {
    /// Implements `close`: the bricks have the data in memory when it returns, and other clients see its size. For
    /// durability, see [`Client::fsync`].
    ///
    /// # Errors
    /// A write-behind error that this handle has not reported yet.
    pub async fn flush(&self, file: &File) -> Result<(), Error> {
        let work = async {
            let flushed = if self.has_nothing_to_flush(file) {
                Ok(())
            } else {
                self.files.send(&file.inode).await.map(drop)
            };
            self.files.refresh_other_mappings(&file.inode).await;
            file.report_to_close().and(flushed)
        };
        self.run("flush", file.ino(), work).await
    }

    /// Whether [`Client::flush`] has nothing to do.
    pub fn is_flushed(&self, file: &File) -> bool {
        self.has_nothing_to_flush(file)
            && !file.has_error_for_close()
            && file.inode.state().open_elsewhere_at.is_none()
    }

    fn has_nothing_to_flush(&self, file: &File) -> bool {
        self.files.write_delegated(&file.inode);
        let is_done = {
            let (limit, state) = (self.rpc().inline_limit(), file.inode.state());
            // An exclusive mount stores an inline file with its last handle, in one request.
            let is_stored_later = self.sharing() == Sharing::Sole && state.fits_inline(limit);
            is_stored_later || state.writeback.has_sent(&state.writeback.barrier())
        };
        is_done || self.files.write_back_after_close(&file.inode)
    }

    /// Closes a handle, after its writes are committed and their size is flushed. A file that was created under a
    /// delegation is written back in the background instead.
    ///
    /// # Errors
    /// As [`Client::flush`]. The handle is closed even so.
    pub async fn release(&self, file: Arc<File>) -> Result<(), Error> {
        let closed = self.run("release", file.ino(), self.close(&file, true)).await;
        file.report_to_close().and(closed)
    }

    /// Releases a handle when no program receives the result, as after the last `close` has returned. The file is written
    /// back in the background. Its next open reports any write-behind error that appears now.
    ///
    /// # Errors
    /// The request to the namespace fails. The client retries it later.
    pub async fn release_unheard(&self, file: Arc<File>) -> Result<(), Error> {
        self.run("release", file.ino(), self.close(&file, false)).await
    }

    /// Closes a handle for reading that holds no lock, which needs no waiting. Returns false for any other handle.
    pub(crate) fn try_release(&self, file: &File) -> bool {
        let is_plain = !file.options.write && !self.has_locks(file);
        if is_plain && !file.closed.swap(true, Ordering::AcqRel) {
            self.files.close_handle(file);
        }
        is_plain
    }

    async fn close(&self, file: &Arc<File>, waits: bool) -> Result<(), Error> {
        if file.closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let closing = Closing(self, file);
        let (files, inode) = (&self.files, &file.inode);
        let is_due = file.options.write && self.needs_write_back(file);
        let flushed = match (is_due, waits) {
            (true, true) => files.write_back(inode).await,
            (true, false) => files.send(inode).await.map(drop),
            (false, _) => Ok(()),
        };
        let unlocked = self.files.drop_locks(file).await;
        drop(closing);
        if is_due && !waits {
            files.update(inode, |state| files.write_back_later(inode, state));
        }
        let reports_at_once = self.rpc().config.closes_every.is_zero() && !self.rpc().is_leaderless();
        let reported =
            if reports_at_once && flushed.is_ok() { self.namespace().send_notices().await } else { Ok(()) };
        flushed.and(unlocked).and(reported)
    }

    /// Whether a file that is being closed has unflushed writes that the backlog does not take.
    fn needs_write_back(&self, file: &File) -> bool {
        self.files.write_delegated(&file.inode);
        let is_unflushed = file.inode.state().writeback.is_unflushed();
        is_unflushed && !self.rpc().is_leaderless() && !self.files.write_back_after_close(&file.inode)
    }
}

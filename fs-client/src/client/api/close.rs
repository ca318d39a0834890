//! Closing files. A close sends the data to the bricks and waits for no commit. The write lease outlives it. A file that was
//! created under a delegation is written back after its close.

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
    /// Implements `close`: the bricks have the data in memory when it returns. With [`Sharing::Shared`] the namespace
    /// also has the size. Otherwise it gets the size when the last handle is released. For durability, see
    /// [`Client::fsync`].
    ///
    /// # Errors
    /// A write-behind error that this handle has not reported yet.
    pub async fn flush(&self, file: &File) -> Result<(), Error> {
        let work = async {
            let flushed = match self.sharing() {
                _ if self.has_nothing_to_flush(file) => Ok(()),
                Sharing::Shared => self.files.write_back(&file.inode).await,
                Sharing::Sole => self.files.send(&file.inode).await.map(drop),
            };
            file.report_to_close().and(flushed)
        };
        self.run("flush", file.ino(), work).await
    }

    /// Whether [`Client::flush`] has nothing to do.
    pub fn is_flushed(&self, file: &File) -> bool {
        self.has_nothing_to_flush(file) && !file.has_error_for_close()
    }

    fn has_nothing_to_flush(&self, file: &File) -> bool {
        self.files.write_delegated(&file.inode);
        if self.sharing() == Sharing::Shared {
            return !self.needs_write_back(file);
        }
        let (limit, state) = (self.rpc().inline_limit(), file.inode.state());
        // An inline file is stored with its last handle, in one request.
        state.fits_inline(limit) || state.writeback.has_sent(&state.writeback.barrier())
    }

    /// Whether a close has to write the file back itself.
    fn needs_write_back(&self, file: &File) -> bool {
        let is_unflushed = file.inode.state().writeback.is_unflushed();
        is_unflushed && !self.files.write_back_after_close(&file.inode)
    }

    /// Records that a descriptor of a file was closed, perhaps the last one. On a shared mount [`Client::flush`] sends
    /// everything itself.
    pub fn note_close(&self, file: &File) {
        self.files.note_close(file);
    }

    /// Closes a handle, after everything was flushed.
    ///
    /// # Errors
    /// As [`Client::flush`]. The handle is closed even so.
    pub async fn release(&self, file: Arc<File>) -> Result<(), Error> {
        let closed = self.run("release", file.ino(), self.close(&file)).await;
        file.report_to_close().and(closed)
    }

    /// Releases a handle when no program receives the result, as after the last `close` has returned. The next open of
    /// the file reports any write-behind error that appears now.
    ///
    /// # Errors
    /// The request to the namespace fails. The client retries it later.
    pub async fn release_unheard(&self, file: Arc<File>) -> Result<(), Error> {
        self.run("release", file.ino(), self.close(&file)).await
    }

    /// Closes a handle for reading that holds no lock, which needs no waiting. Returns false for any other handle.
    pub(crate) fn try_release(&self, file: &File) -> bool {
        let is_plain = !file.options.write && !self.has_locks(file);
        if is_plain && !file.closed.swap(true, Ordering::AcqRel) {
            self.files.close_handle(file);
        }
        is_plain
    }

    async fn close(&self, file: &Arc<File>) -> Result<(), Error> {
        if file.closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let closing = Closing(self, file);
        let flushed = if file.options.write { self.flush_at_close(file).await } else { Ok(()) };
        let unlocked = self.files.drop_locks(file).await;
        drop(closing);
        let reports_at_once = self.rpc().config.closes_every.is_zero() && !self.rpc().is_leaderless();
        let reported =
            if reports_at_once && flushed.is_ok() { self.namespace().send_notices().await } else { Ok(()) };
        flushed.and(unlocked).and(reported)
    }

    async fn flush_at_close(&self, file: &File) -> Result<(), Error> {
        let files = &self.files;
        files.write_delegated(&file.inode);
        let is_due = self.needs_write_back(file) && !self.rpc().is_leaderless();
        let _closing = is_due.then(|| files.closings.begin());
        files.closings.note_closed(file.ino());
        if is_due { files.write_back(&file.inode).await } else { Ok(()) }
    }
}

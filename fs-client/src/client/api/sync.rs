//! `fsync` of files and directories, and of everything.

use wire::id::Ino;
use wire::meta::WriteMode;

use super::Client;
use crate::client::file::File;
use crate::client::lease::SeenLosses;
use crate::error::Error;
use crate::metrics::add;

impl Client {
    /// Makes the file's earlier writes and its size durable, whichever client wrote them.
    ///
    /// # Errors
    /// The sync fails, or an earlier write failed and this handle has not reported it yet.
    /// [`FsError::NoSpace`](wire::status::FsError::NoSpace) means that a required brick was full until the deadline.
    /// The client then keeps the data and retries.
    pub async fn fsync(&self, file: &File) -> Result<(), Error> {
        add(&self.rpc().metrics.fsyncs, 1);
        let work = async {
            let reported = self.namespace().delegations.losses.told();
            let synced = self.sync_all_writers(file).await;
            file.report_to_sync()?;
            file.not_lost()?;
            synced?;
            // The file's link is as durable as its data.
            self.namespace().sync_names(reported, Some((file.ino(), &file.seen_losses))).await
        };
        self.run("fsync", file.ino(), work).await
    }

    async fn sync_all_writers(&self, file: &File) -> Result<(), Error> {
        let (files, inode) = (&self.files, &file.inode);
        let lease = inode.state().writeback.lease.clone();
        if lease.is_none() || lease.is(WriteMode::Shared) {
            // The recall makes another holder commit its writes and flush their size.
            files
                .make_current(inode)
                .await
                .or_else(|error| if error.is_gone() { Ok(()) } else { Err(error) })?;
        }
        let is_foreign = files.may_have_foreign_unstable(inode);
        files.sync(vec![inode.clone()]).await?;
        if is_foreign { files.commit_all_bricks(inode).await } else { Ok(()) }
    }

    /// Makes everything written through this client durable.
    ///
    /// # Errors
    /// The first failure; the rest is tried all the same.
    pub async fn sync_all(&self) -> Result<(), Error> {
        let work = async {
            let reported = self.namespace().delegations.losses.told();
            self.sync_data().await.and(self.namespace().sync_names(reported, None).await)
        };
        self.run("sync", Ino::ROOT, work).await
    }

    pub(super) async fn sync_data(&self) -> Result<(), Error> {
        self.files.sync(self.files.table.unclean()).await
    }

    /// For a directory that is opened now: see [`Client::sync_dir`].
    pub(crate) fn seen_losses(&self) -> SeenLosses {
        self.namespace().delegations.losses.seen()
    }

    /// `fsync` of an open directory. It returns when all metadata operations of this client are durable.
    ///
    /// # Errors
    /// [`Error::Deadline`], and the loss of delegated operations with a session.
    pub(crate) async fn sync_dir(&self, ino: Ino, seen: &SeenLosses) -> Result<(), Error> {
        let namespace = self.namespace();
        self.run("fsync", ino, namespace.sync_names(namespace.delegations.losses.told(), Some((ino, seen))))
            .await
    }
}

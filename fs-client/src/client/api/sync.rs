//! `fsync` of files and directories, and of everything.

use std::sync::Arc;

use wire::id::Ino;
use wire::meta::WriteMode;

use super::Client;
use crate::client::file::{File, Inode};
use crate::client::lease::SeenLosses;
use crate::config::Sharing;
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
            self.files.refresh_other_mappings(&file.inode).await;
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

    /// [`Client::sync_all`] for a program. It also tells each user once that a file has lost data which no handle has reported.
    ///
    /// # Errors
    /// The first failure, or that loss.
    pub async fn sync_mount(&self, uid: u32) -> Result<(), Error> {
        self.sync_all().await.and_then(|()| self.files.table.report_losses(uid, None))
    }

    /// Makes the changes of some files and directories durable. [`Client::follow_losses`] reports those that are lost.
    pub(crate) async fn sync_inodes(&self, inodes: &[Ino]) -> Result<(), Error> {
        let work = async {
            self.files.sync(inodes.iter().filter_map(|ino| self.unclean(*ino)).collect()).await?;
            for ino in inodes {
                self.namespace().until_known(*ino).await?;
            }
            Ok(())
        };
        self.run("sync", Ino::ROOT, work).await
    }

    /// Whether each change of a file or a directory by this client is durable or lost.
    pub(crate) fn is_synced(&self, ino: Ino) -> bool {
        self.unclean(ino).is_none() && self.namespace().is_known(ino)
    }

    fn unclean(&self, ino: Ino) -> Option<Arc<Inode>> {
        self.files.table.get(ino).filter(|inode| !inode.state().writeback.is_clean())
    }

    /// Has `follow` called for each inode that loses a change. It must not call the client. The first mount counts.
    pub(crate) fn follow_losses(&self, follow: impl Fn(Ino, &Error) + Send + Sync + 'static) {
        self.files.follow_loss.get_or_init(|| Box::new(follow));
    }

    pub(super) async fn sync_data(&self) -> Result<(), Error> {
        self.files.sync(self.files.table.unclean()).await
    }

    /// For a directory that is opened now: see [`Client::sync_dir`].
    pub(crate) fn seen_losses(&self) -> SeenLosses {
        self.namespace().delegations.losses.seen()
    }

    /// Follows the exclusive creation of an entry, which began after `seen`. No other client can get that name afterwards.
    pub(crate) async fn secure_entries(&self, dir: Ino, seen: &SeenLosses) -> Result<(), Error> {
        if self.sharing() == Sharing::Sole {
            return Ok(());
        }
        self.run("create", dir, self.namespace().secure_entries(dir, seen)).await
    }

    /// `fsync` of an open directory. It returns when all metadata operations of this client are durable, and the data of
    /// the files that it has created there.
    ///
    /// # Errors
    /// [`Error::Deadline`], the loss of delegated operations with a session, and the loss of such a file's data.
    pub(crate) async fn sync_dir(&self, ino: Ino, uid: u32, seen: &SeenLosses) -> Result<(), Error> {
        let work = async {
            let reported = self.namespace().delegations.losses.told();
            let mut created = self.files.table.unclean();
            created.retain(|inode| inode.state().created_in == Some(ino));
            self.files.sync(created).await?;
            let names = self.namespace().sync_names(reported, Some((ino, seen))).await;
            names.and(self.files.table.report_losses(uid, Some(ino)))
        };
        self.run("fsync", ino, work).await
    }
}

//! Clears set-ID bits and capabilities. The caller decides which bits go. A write always clears capabilities: the kernel
//! sends its own request for that, except at a direct write, and for those that another machine has just set.
//!
//! 1. The content changes only after the privileges are cleared.
//! 2. The next change by a user other than root clears privileges that another machine has set
//!    (`privileges_from_another_machine_go_too`). A client that is writing learns of them at its next attribute flush,
//!    within a second.
//! 3. The namespace sets only whole modes. The client therefore reads the mode just before it clears bits, in the same
//!    session (`privileges_are_taken_from_the_mode_as_it_is`). The bits that it keeps reach no other owner.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, AttrChanges, Ownership};
use wire::status::FsError;

use super::Client;
use crate::client::file::File;
use crate::error::Error;

/// The extended attribute with the capabilities of programs that are run from a file.
pub(crate) const CAPABILITIES: &[u8] = b"security.capability";

impl Client {
    /// Whether the attributes of a file are neither known under a lease, nor about to come with the answer to a report.
    fn is_out_of_touch(&self, file: &File) -> bool {
        let is_at_rest = !file.inode.state().writeback.is_unflushed();
        is_at_rest && self.known_inode(file.ino()).is_none()
    }

    /// Whether a file may have capabilities, or privileges that this client has not heard of.
    pub(crate) fn may_miss_privileges(&self, file: &File) -> bool {
        self.may_have_capabilities(file) || self.is_out_of_touch(file)
    }

    /// Clears capabilities, and the bits that `kept` leaves out, on whichever machine they were set (rule 2).
    pub(crate) async fn drop_privileges(
        &self,
        file: &Arc<File>,
        kept: impl Fn(&Attr) -> u16 + Sync,
    ) -> Result<(), Error> {
        if self.is_out_of_touch(file) {
            self.getattr(file.ino()).await?;
        }
        let known = file.inode.state().view();
        if kept(&known) != known.mode {
            self.drop_bits(Some(file), file.ino(), &kept).await?;
        }
        if self.may_have_capabilities(file) { self.drop_capabilities(file).await } else { Ok(()) }
    }

    /// Clears bits of the present mode. `kept` gives the new mode for the present attributes.
    ///
    /// # Errors
    /// As [`Client::setattr_through`].
    pub async fn drop_bits(
        &self,
        file: Option<&Arc<File>>,
        ino: Ino,
        kept: &(dyn Fn(&Attr) -> u16 + Sync),
    ) -> Result<(), Error> {
        let deadline = self.rpc().deadline();
        let work = async {
            loop {
                if let Some(file) = file {
                    // That may take long.
                    self.files.until_trusted(Some(file)).await?;
                }
                let session = self.rpc().session.id();
                let attr = self.get_attr(ino).await?;
                let mode = kept(&attr);
                let checked = Ownership::with_permissions(&attr);
                if mode == attr.mode {
                    return Ok(());
                }
                let changes = AttrChanges { mode: Some(mode), ..AttrChanges::default() };
                match self
                    .set_attr_in((Some(session), Some(checked)), file.map(Arc::as_ref), ino, changes)
                    .await
                {
                    Err(Error::Fs(FsError::OwnershipChanged(_))) if Instant::now() < deadline => {}
                    Err(Error::SessionOver | Error::InDoubt) if self.rpc().session.id() != session => {}
                    set => return set.map(drop),
                }
            }
        };
        self.run("setattr", ino, work).await
    }

    /// Whether a file may have capabilities, as far as is known here.
    pub fn may_have_capabilities(&self, file: &File) -> bool {
        let state = file.inode.state();
        let attributes = state.latest.xattrs;
        attributes != 0 && (attributes == u32::MAX || state.harmless_xattrs != Some(attributes))
    }

    /// Clears the capabilities, before a write.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn drop_capabilities(&self, file: &File) -> Result<(), Error> {
        let ino = file.ino();
        let attributes = self.getattr(ino).await?.xattrs;
        let name = Bytes::from_static(CAPABILITIES);
        let dropped = loop {
            let dropped = match self.getxattr(ino, name.clone()).await {
                Ok(_) => self.removexattr(ino, name.clone()).await,
                Err(error) => Err(error),
            };
            // A retry is safe even if it clears newer capabilities, because the write is still to come.
            if !matches!(dropped, Err(Error::InDoubt)) {
                break dropped;
            }
        };
        match dropped {
            // Not asked for with the next write again: disks of virtual machines have other attributes.
            Err(Error::Fs(FsError::NoAttribute)) => {
                file.inode.state().harmless_xattrs = Some(attributes);
                Ok(())
            }
            dropped => dropped,
        }
    }
}

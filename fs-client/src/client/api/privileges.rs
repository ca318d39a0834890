//! Clears set-ID bits and capabilities where the kernel leaves that to the filesystem: at a direct write, and when an
//! ACL is set. A write clears the bits if the writer may not keep them, and always clears capabilities. In other cases
//! the kernel sends its own request, but it misses privileges that another machine has set since the file was opened.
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
use wire::meta::{AttrChanges, Ownership};
use wire::status::FsError;

use super::Client;
use crate::client::file::File;
use crate::error::Error;

const SET_USER_ID: u16 = 0o4000;
const SET_GROUP_ID: u16 = 0o2000;
const GROUP_MAY_EXECUTE: u16 = 0o010;
/// The extended attribute with the capabilities of programs that are run from a file.
pub(crate) const CAPABILITIES: &[u8] = b"security.capability";

/// A mode without the bits that give rights. Where the group may not execute, the set-group-id bit gives none.
pub(crate) fn without_privileges(mode: u16) -> u16 {
    let group = if mode & GROUP_MAY_EXECUTE == 0 { 0 } else { SET_GROUP_ID };
    mode & !(SET_USER_ID | group)
}

impl Client {
    /// Whether the attributes of a file are neither known under a lease, nor about to come with the answer to a report.
    fn is_out_of_touch(&self, file: &File) -> bool {
        let is_at_rest = !file.inode.state().writeback.is_unflushed();
        is_at_rest && self.known_inode(file.ino()).is_none()
    }

    /// Whether [`Client::drop_all_privileges`] may have something to do.
    pub(crate) fn may_have_privileges(&self, file: &File) -> bool {
        self.is_privileged(file) || self.may_have_capabilities(file) || self.is_out_of_touch(file)
    }

    /// Clears set-ID bits and capabilities, on whichever machine they were set (rule 2).
    pub(crate) async fn drop_all_privileges(&self, file: &Arc<File>) -> Result<(), Error> {
        if self.is_out_of_touch(file) {
            self.getattr(file.ino()).await?;
        }
        if self.is_privileged(file) {
            self.drop_privileges(file).await?;
        }
        if self.may_have_capabilities(file) { self.drop_capabilities(file).await } else { Ok(()) }
    }

    /// Whether a file has bits in its mode that programs get rights from, as far as is known here.
    pub fn is_privileged(&self, file: &File) -> bool {
        let mode = file.inode.state().view().mode;
        without_privileges(mode) != mode
    }

    /// Clears the set-ID bits, before a write by a user who may not keep them.
    ///
    /// # Errors
    /// As [`Client::setattr_through`].
    pub async fn drop_privileges(&self, file: &Arc<File>) -> Result<(), Error> {
        self.drop_bits(Some(file), file.ino(), without_privileges).await
    }

    /// Clears bits of the present mode.
    pub(crate) async fn drop_bits(
        &self,
        file: Option<&Arc<File>>,
        ino: Ino,
        without: fn(u16) -> u16,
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
                let mode = attr.mode;
                let checked = Ownership::with_permissions(&attr);
                if without(mode) == mode {
                    return Ok(());
                }
                let changes = AttrChanges { mode: Some(without(mode)), ..AttrChanges::default() };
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

    /// Clears the set-group-ID bit.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn drop_group_id(&self, ino: Ino) -> Result<(), Error> {
        self.drop_bits(None, ino, |mode| mode & !SET_GROUP_ID).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_that_give_rights_go() {
        for (mode, without) in [
            (0o6644, 0o2644),
            (0o6744, 0o2744),
            (0o6654, 0o654),
            (0o2755, 0o755),
            (0o2644, 0o2644),
            (0o1777, 0o1777),
        ] {
            assert_eq!(without_privileges(mode), without, "{mode:o}");
        }
    }
}

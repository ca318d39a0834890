//! Trash rules. They are set on directories, and the namespace applies them to files that lose their last link.

use wire::id::Ino;
use wire::meta::{FsReply, FsRequest, TrashRule, TrashSetting};

use super::Client;
use crate::error::Error;

impl Client {
    /// Sets the rule for files that lose their last link in or below a directory.
    ///
    /// # Errors
    /// [`FsError::Exists`](wire::status::FsError::Exists) if something else has the name of its trash,
    /// [`FsError::Invalid`](wire::status::FsError::Invalid) in a trash.
    pub async fn set_trash(&self, ino: Ino, rule: TrashRule) -> Result<(), Error> {
        let work = async {
            let _entry = self.namespace().enter_dirs([ino; 2]).await;
            match self.namespace().fs(FsRequest::SetTrash { ino, rule }).await? {
                FsReply::Done => Ok(()),
                _ => Err(Error::unexpected("the namespace", "done")),
            }
        };
        self.run("set-trash", ino, work).await
    }

    /// Lists the directories that have a rule, or only the directory `of`.
    ///
    /// # Errors
    /// If the namespace does not answer.
    pub async fn trashes(&self, of: Option<Ino>) -> Result<Vec<TrashSetting>, Error> {
        let work = async {
            match self.namespace().fs(FsRequest::ListTrashes { of }).await? {
                FsReply::Trashes(trashes) => Ok(trashes),
                _ => Err(Error::unexpected("the namespace", "trashes")),
            }
        };
        self.run("list-trashes", of.unwrap_or(Ino::ROOT), work).await
    }
}

//! The change events of a directory.

use std::time::Duration;

use wire::id::{Ino, JournalIndex};
use wire::meta::{Changes, FsReply, FsRequest};

use super::Client;
use crate::error::Error;

/// Entries asked for at a time.
const MOST: u32 = 256;
/// The limit on concurrent long polls. It is far below the namespace's limit for one connection, so that other requests
/// get through. Further watchers poll periodically.
pub(crate) const WAITS: usize = 256;
/// How often those do.
const LOOK: Duration = Duration::from_millis(250);

impl Client {
    /// Returns a directory's events after a journal index, as soon as there is one or the wait times out. Without an
    /// index it returns the current end of the journal at once. A caller that continues from [`Changes::until`] gets
    /// every event once, across changes of leader and of session. Cancelling loses no event.
    ///
    /// # Errors
    /// If it is no directory, or the namespace does not answer.
    pub async fn watch(
        &self,
        dir: Ino,
        after: Option<JournalIndex>,
        wait: Duration,
    ) -> Result<Changes, Error> {
        let place = if wait.is_zero() { None } else { self.watches.try_acquire().ok() };
        let wait_there = if place.is_some() { wait } else { Duration::ZERO };
        let wait_ms = u32::try_from(wait_there.as_millis()).unwrap_or(u32::MAX);
        let deadline = self.rpc().deadline() + Duration::from_millis(u64::from(wait_ms));
        let FsReply::Changes(told) =
            self.namespace().fs_until(FsRequest::Watch { dir, after, max: MOST, wait_ms }, deadline).await?
        else {
            return Err(Error::unexpected("the namespace", "changes"));
        };
        let is_news = !told.changes.is_empty() || told.lost || told.gone || after.is_none();
        if !is_news && wait_there < wait {
            tokio::time::sleep(wait.min(LOOK)).await;
        }
        Ok(told)
    }
}

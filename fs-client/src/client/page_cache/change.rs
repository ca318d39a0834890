//! Delays the reply to a change until the kernel may apply it.
//!
//! 1. A change is recorded only when no reader holds the size. The view lets reads end early until then.

use std::sync::Arc;
use std::task::Poll;

use super::POLL_PERIOD;
use super::file::CachedFile;
use super::source::Source;
use super::view::{Change, Purge};
use crate::client::api::Client;

/// A change that has succeeded, and has no reply yet.
#[derive(Debug)]
#[must_use]
pub(crate) struct PendingChange<S: Source = Client> {
    file: Arc<CachedFile<S>>,
    change: Change,
    /// Ready when the view has the change, with the drop that is still to be done.
    purge: Poll<Option<Purge>>,
}

impl<S: Source> PendingChange<S> {
    pub(crate) fn new(file: Arc<CachedFile<S>>, change: Change) -> Self {
        Self { purge: file.try_record(change), file, change }
    }

    /// Whether the reply may be sent at once.
    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.purge, Poll::Ready(None))
    }

    /// Waits until the reply may be sent.
    pub(crate) async fn ready(mut self) {
        while self.purge.is_pending() {
            tokio::time::sleep(POLL_PERIOD).await;
            self.purge = self.file.try_record(self.change);
        }
        if let Poll::Ready(Some(purge)) = self.purge {
            self.file.purge(self.change, purge).await;
        }
    }
}

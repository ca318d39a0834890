//! Fetches change events, and holds them back until this machine's kernel shows their changes.
//!
//! On an exclusive mount an event can arrive before the changing thread has applied its reply, such as the new size of a
//! truncated file. That thread holds the lock of the directory or of the inode until then.
//!
//! 1. A call that begins after an event sees its change. A call that begins after the open of a watch sees every change
//!    before the watch's position (`tests`: `a_change_is_visible_when_its_event_arrives`).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use wire::id::{Ino, JournalIndex};
use wire::meta::{Changes, What};

use crate::client::Client;
use crate::config::Sharing;
use crate::error::Error;
use crate::mount::kernel::Notifier;
use crate::mount::root::Root;
use crate::mount::root::node_of;

/// The longest wait for the kernel's locks. A later call, such as a write that waits for bricks, may hold one for long.
const LOCK_WAIT: Duration = Duration::from_secs(5);

/// The change events as the programs on one mount get them.
#[derive(Debug, Clone)]
pub(in crate::mount) struct Source {
    pub(in crate::mount) client: Client,
    pub(in crate::mount) kernel: Notifier,
    /// The mount's root directory.
    pub(in crate::mount) root: Root,
}

impl Source {
    /// As [`Client::watch`].
    pub(in crate::mount) async fn events(
        &self,
        dir: Ino,
        after: Option<JournalIndex>,
        wait: Duration,
    ) -> Result<Changes, Error> {
        let page = self.client.watch(dir, after, wait).await?;
        let is_news = !page.changes.is_empty() || page.lost || page.gone || after.is_none();
        if is_news && self.client.sharing() == Sharing::Sole {
            let changed = page.changes.iter().map(|(_, change)| match change.what {
                What::SetAttr | What::SetXattr | What::Truncate | What::Write => change.ino,
                _ => dir,
            });
            self.until_applied(changed.chain([dir]).collect()).await;
        }
        Ok(page)
    }

    async fn until_applied(&self, inodes: BTreeSet<Ino>) {
        let nodes: Vec<u64> = inodes.into_iter().map(|ino| node_of(ino, self.root)).collect();
        let kernel = self.kernel.clone();
        let waiting = self.client.runtime().spawn_blocking(move || kernel.wait_for_locks(&nodes));
        match timeout(LOCK_WAIT, waiting).await {
            Ok(Ok(Ok(()))) => {}
            outcome => {
                tracing::debug!(?outcome, "could not wait for the kernel before sending change events")
            }
        }
    }
}

//! Brings a client to rest, and passes it to a successor process. The caller runs no operation meanwhile.
//!
//! 1. A frozen client changes nothing in the namespace, and opens no session. It still renews its session.
//! 2. A time limit cancels no request, because a flush without a reply would cost its lease.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{Instant, timeout_at};
use wire::id::Ino;
use wire::net::Endpoint;

use super::Client;
use crate::client::file::{Files, InUse, SavedFiles};
use crate::client::lease::SavedNamespace;
use crate::client::rpc::{Contact, Rpc, SavedRpc};
use crate::config::ClientConfig;
use crate::error::Error;
use crate::saved::{Attachments, HandoverError, Span};

/// The pause between two attempts to freeze.
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedClient {
    rpc: SavedRpc,
    namespace: SavedNamespace,
    files: SavedFiles,
    /// The virtual inode numbers.
    snapshots: Span,
}

/// A client without write leases, delegations and requests in flight. Dropping this lets it go on.
pub(crate) struct Frozen<'a> {
    client: &'a Client,
    _paused_merges: Arc<OwnedRwLockWriteGuard<()>>,
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.client.rpc().session.thaw();
    }
}

impl Frozen<'_> {
    pub(crate) fn save(
        &self,
        in_use: &InUse,
        attachments: &mut Attachments,
    ) -> Result<SavedClient, HandoverError> {
        let Client { files, watches: _, clone_budget: _ } = self.client;
        Ok(SavedClient {
            rpc: files.rpc.save(),
            namespace: files.namespace.save(),
            files: files.save(in_use, attachments)?,
            snapshots: files.rpc.snapshots.save(attachments)?,
        })
    }

    /// Ends the renewals and the other background work. The session stays open, and this client stays frozen.
    pub(crate) fn leave_session(self) {
        self.client.rpc().begin_stopping();
        std::mem::forget(self);
    }
}

impl Client {
    pub(crate) fn config(&self) -> &ClientConfig {
        &self.rpc().config
    }

    /// The known namespace servers.
    pub(crate) fn servers(&self) -> Vec<Endpoint> {
        self.rpc().servers()
    }

    /// The files on which the rest of an append may be about to arrive.
    pub(crate) fn appending(&self) -> Vec<Ino> {
        self.files.appending()
    }

    /// Refuses a handover that could not finish, or whose successor could not rely on the session.
    pub(crate) fn may_hand_over(&self) -> Result<(), HandoverError> {
        let rpc = self.rpc();
        let problem = if rpc.is_leaderless() {
            "the namespace has no leader"
        } else if rpc.session.is_in_jeopardy() {
            "the mount cannot renew its session"
        } else if self.files.table.active().iter().any(|inode| inode.state().writeback.lease.is_lost()) {
            "the mount has lost the write lease of a file with unwritten data"
        } else {
            return Ok(());
        };
        Err(HandoverError::Unhealthy(problem))
    }

    /// Returns all lock delegations, and takes none until [`Client::resume_lock_delegations`]. The mount must be serving.
    pub(crate) async fn suspend_lock_delegations(&self, deadline: Instant) -> Result<(), HandoverError> {
        self.files.lock_delegations.is_suspended.store(true, Ordering::SeqCst);
        let files = self.files.clone();
        let work = async move {
            files.return_all_locks().await;
            Ok(())
        };
        self.finish_by(deadline, "the namespace to take the locks", work).await
    }

    pub(crate) fn resume_lock_delegations(&self) {
        self.files.lock_delegations.is_suspended.store(false, Ordering::SeqCst);
    }

    /// Makes the writes so far durable. Unlike [`Client::sync_all`], it takes no error away from programs.
    pub(crate) async fn flush_until(&self, deadline: Instant) -> Result<(), HandoverError> {
        let client = self.clone();
        let flush = async move {
            client.sync_data().await?;
            let files = client.files.table.active();
            join_all(files.iter().map(|inode| client.files.refresh_other_mappings(inode))).await;
            client.namespace().until_all_known().await
        };
        self.finish_by(deadline, "written data to become durable", flush).await
    }

    /// Commits all writes, releases all write leases and delegations, and freezes the client (rule 1).
    pub(crate) async fn freeze(&self, deadline: Instant) -> Result<Frozen<'_>, HandoverError> {
        let paused = timeout_at(deadline, self.files.merges.pause()).await;
        let paused = Arc::new(paused.map_err(|_| HandoverError::Timeout("the bricks to merge layers"))?);
        loop {
            self.flush_until(deadline).await?;
            self.files.table.active().iter().for_each(|inode| self.files.release_if_clean(inode));
            self.namespace().release_delegations();
            let namespace = self.namespace().clone();
            self.finish_by(deadline, "the namespace", async move { namespace.drain_notices().await }).await?;
            let frozen =
                self.rpc().session.freeze().then(|| Frozen { client: self, _paused_merges: paused.clone() });
            let awaited = match (frozen, self.files.unsettled().or_else(|| self.namespace().unsettled())) {
                (Some(frozen), None) => return self.may_hand_over().map(|()| frozen),
                (_, awaited) => awaited.unwrap_or("the namespace"),
            };
            if Instant::now() >= deadline {
                return Err(HandoverError::Timeout(awaited));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Rule 2.
    async fn finish_by(
        &self,
        deadline: Instant,
        awaited: &'static str,
        work: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Result<(), HandoverError> {
        match timeout_at(deadline, self.runtime().spawn(work)).await {
            Ok(Ok(done)) => Ok(done?),
            Ok(Err(panic)) => Err(std::io::Error::other(panic).into()),
            Err(_) => Err(HandoverError::Timeout(awaited)),
        }
    }

    /// Builds the successor's client. It uses the session only after [`Client::enter_session`].
    pub(crate) async fn restore(
        contact: Contact,
        SavedClient { rpc, namespace, files: saved_files, snapshots }: SavedClient,
        attachments: &Attachments,
        deadline: Instant,
    ) -> Result<(Client, InUse), HandoverError> {
        let files = Files::new(Rpc::restore(contact, rpc, deadline).await?);
        files.rpc.snapshots.restore(snapshots, attachments)?;
        let in_use = files.restore(saved_files, attachments)?;
        files.namespace.restore(namespace);
        Ok((Client::of(files), in_use))
    }

    /// Starts the background work of a restored client.
    pub(crate) fn enter_session(&self) {
        self.files.start();
        self.namespace().leases.inherit();
        self.files.drop_locks_of_closed_files();
        self.rpc().session.hurry.notify_one();
    }

    /// See [`Rpc::renew_now`]. The renewal shows the leader this program's protocol version.
    pub(crate) async fn renew_now(&self, deadline: Instant) -> bool {
        self.rpc().renew_now(deadline).await
    }
}
